//! Reads the journal after a crash, to replay or to inspect it. Replay runs before any log is opened:
//!
//! 1. Check the commits from the journal's start offset, and list the writes of each file. A
//!    release discards the file's earlier writes.
//! 2. Read the commits again, in rounds that bound the memory. Write each round's bytes at their
//!    recorded positions, and sync the files.
//! 3. Delete the journal.
//!
//! Invariant: the journal stays until every file is synced, so an interrupted replay can be repeated.
//! Damage or a missing file stops the replay, unless the operator accepts the loss or the missing
//! file has copies elsewhere.

mod apply;
mod contents;
mod directory;

use std::io;
use std::path::Path;
use std::sync::Arc;

use sq_sim::{FileLock, FileSystem, InMemoryFileSystem};

use self::apply::{Applier, missing};
use self::contents::{Contents, Progress, Writes};
use super::config::{ACCEPT_LOSS, JOURNAL_DIR, JournalConfig};
use super::file::Lease;
use super::fs::{Journal, JournaledFileSystem};
use super::log::LOG;
use super::store::{self, Found, LINK_DIR, Link, found, list};
use crate::log::Executor;

/// Writes the entries that a crash left in the journal to their files, then deletes the journal.
/// Does nothing if there is none. An interrupted replay is safe to repeat.
///
/// # Errors
/// An I/O error, or `InvalidData` if the journal is damaged, is another directory's, or refers to a
/// missing file. The journal is kept, and the message names the remedy.
pub async fn replay(fs: Arc<dyn FileSystem>, config: &JournalConfig) -> io::Result<()> {
    if config.own_dir.is_some() {
        return Box::pin(replay_once(&fs, config, &Executor::Inline)).await;
    }
    let mut config = config.clone();
    config.recover(fs, None, &Executor::Inline).await.map(drop)
}

impl JournalConfig {
    /// Like [`replay`], with concurrent writes on `executor`. Then moves the journal to `dir`, or else
    /// into the data directory. Hold the returned lock while the journal runs.
    #[doc(hidden)]
    pub async fn recover(
        &mut self,
        fs: Arc<dyn FileSystem>,
        dir: Option<&Path>,
        executor: &Executor,
    ) -> io::Result<Option<Box<dyn FileLock>>> {
        let dir = dir.map(directory::absolute).transpose()?;
        let result = Box::pin(self.recover_once(&fs, dir.as_deref(), executor)).await;
        if let (Err(error), Some(reserve)) = (&result, &self.reserve)
            && reserve.give_back_for(error).await
        {
            return Box::pin(self.recover_once(&fs, dir.as_deref(), executor)).await;
        }
        result
    }

    async fn recover_once(
        &mut self,
        fs: &Arc<dyn FileSystem>,
        wanted: Option<&Path>,
        executor: &Executor,
    ) -> io::Result<Option<Box<dyn FileLock>>> {
        let links = self.data_dir.join(LINK_DIR);
        if found(fs.list_dir(&links).await)?.is_some() {
            // A link that a crashed process removed must not reappear.
            fs.sync_dir(&links).await?;
        }
        let mut last = directory::find(&**fs, self, wanted).await?;
        self.own_dir = last.as_ref().map(|last| last.path.clone());
        replay_once(fs, self, executor).await?;
        if let Some(old) = last.take_if(|last| wanted != Some(&last.path)) {
            tracing::info!(target: "sq_storage::journal", dir = ?old.path, "leaving the previous journal.dir");
            directory::leave(&**fs, &self.data_dir, old).await?;
        }
        self.own_dir = wanted.map(Path::to_owned);
        let current = match (last, wanted) {
            (Some(last), _) => last,
            (None, Some(wanted)) => directory::claim(&**fs, &self.data_dir, wanted).await?,
            (None, None) => return Ok(None),
        };
        directory::record(&**fs, self, &current.path).await?;
        Ok(current.lock)
    }
}

async fn replay_once(
    fs: &Arc<dyn FileSystem>,
    config: &JournalConfig,
    executor: &Executor,
) -> io::Result<()> {
    let accepts_loss = store::accepts_loss(&**fs, config).await?;
    match Found::on(&**fs, config).await? {
        // Accepting loss here would delete another broker's records.
        Found::Foreign => return Err(io::Error::new(io::ErrorKind::InvalidData, store::FOREIGN)),
        Found::Nothing => {}
        Found::Obsolete => store::remove(&**fs, config).await?,
        Found::InUse => {
            let (began, mut progress) = (config.clock.now(), Progress::new(config));
            tracing::info!(target: "sq_storage::journal", dir = ?config.dir(), "replaying the journal");
            let on_progress = |done, total| progress.report("read", done, total);
            let contents =
                Contents::scan(Arc::clone(fs), config, accepts_loss, on_progress).await?;
            let (bytes, files) = (contents.bytes, contents.files.len());
            let applier = Arc::new(Applier {
                fs: Arc::clone(fs),
                config: config.clone(),
                executor: executor.clone(),
                accepts_loss,
            });
            applier.apply(contents, progress).await?;
            store::remove(&**fs, config).await?;
            let elapsed_ms =
                u64::try_from((config.clock.now() - began).as_millis()).unwrap_or(u64::MAX);
            tracing::info!(target: "sq_storage::journal", bytes, files, elapsed_ms, "replayed the journal");
        }
    }
    if accepts_loss {
        store::set_flag(
            &**fs,
            &config.data_dir.join(JOURNAL_DIR),
            ACCEPT_LOSS,
            false,
        )
        .await?;
    }
    Ok(())
}

/// Returns a view, for reading only, of the files as [`replay`] would leave them, and the problems
/// that it would report. Writes nothing.
///
/// # Errors
/// An I/O error.
pub async fn inspect(
    fs: Arc<dyn FileSystem>,
    config: &JournalConfig,
) -> io::Result<(JournaledFileSystem, Vec<String>)> {
    let (journal, mut config) = (Journal::default(), config.clone());
    if let Some(link) = Link::read(&*fs, &config.data_dir).await?
        && store::is_in_use(&*fs, &config.data_dir).await?
    {
        if let Err(mismatch) = directory::check(&*fs, &config.data_dir, &link).await {
            let problem = format!("the journal in {} {mismatch}", link.dir.display());
            return Ok((journal.wrap(fs), vec![problem]));
        }
        config.own_dir = Some(link.dir);
    }
    let copy = Arc::new(copy_log(&*fs, &config).await?);
    let mut contents = match Found::on(&*fs, &config).await? {
        Found::InUse => Contents::scan(copy, &config, false, |_, _| {}).await?,
        Found::Foreign => return Ok((journal.wrap(fs), vec![store::FOREIGN.into()])),
        Found::Nothing | Found::Obsolete => Contents::default(),
    };
    contents.load(u64::MAX).await?;
    let mut problems = Vec::from_iter(contents.damage);
    for (name, Writes { mut pending, .. }) in contents.files {
        // A running broker may have appended more since.
        pending.drop_padding();
        let path = config.data_dir.join(&name);
        match (found(fs.open_read_only(&path).await)?, journal.track(&path)) {
            (Some(target), Some(file)) if target.len().await? >= pending.range().start => {
                file.state.lock().lease = Some(Lease::new(name.into(), None, pending));
                journal.0.inspected.lock().push(file);
            }
            _ => problems.push(missing(&path)),
        }
    }
    Ok((journal.wrap(fs), problems))
}

/// Opening a log writes to it, so an inspection opens a copy.
async fn copy_log(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<InMemoryFileSystem> {
    let (copy, dir) = (InMemoryFileSystem::new(0), config.dir().join(LOG).join("0"));
    // Newest first, so that nothing copied refers to what a running broker writes later.
    let mut files = Vec::new();
    for entry in list(fs, &dir).await?.into_iter().rev() {
        let path = dir.join(entry.name);
        if path
            .extension()
            .is_none_or(|extension| extension != "spare")
            && let Some(file) = found(fs.open_read_only(&path).await)?
        {
            files.push((path, file));
        }
    }
    for (path, file) in files {
        copy.write_file(path, file.read_at(0, usize::MAX).await?)?;
    }
    Ok(copy)
}
