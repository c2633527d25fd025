//! Reads the journal after a crash, to replay or to inspect it. Replay runs before any log is opened:
//!
//! 1. Check the commits from the journal's start offset, and list the writes of each file. A
//!    release discards the file's earlier writes.
//! 2. Read the commits again, in rounds that bound the memory. Write each round's bytes at their
//!    recorded positions, and sync the files.
//! 3. Delete the journal.
//! 4. Do the same with what is left of the [cache](super::cache).
//!
//! Invariant: the journal stays until every file is synced, so an interrupted replay can be repeated.
//!
//! An I/O error makes the replay start again, a few times. Damage, a bad sector of the journal or a
//! missing file stops it, unless the operator accepts the loss or the missing file has copies
//! elsewhere. Even then it gives up only what an attempt has just failed on.

mod apply;
mod contents;
mod directory;
mod failure;
mod sectors;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sq_sim::task::{Boxed, boxed};
use sq_sim::{FileLock, FileSystem, InMemoryFileSystem};

use self::apply::{Applier, missing};
use self::contents::{Contents, Progress, Writes};
pub use self::failure::offers_loss;
use self::failure::{Loss, Refusal};
use self::sectors::SectorReader;
use super::config::{ACCEPT_LOSS, JOURNAL_DIR, JournalConfig};
use super::file::Lease;
use super::fs::{Journal, JournaledFileSystem};
use super::log::LOG;
use super::missing::{found, list};
use super::ring::leftover::Leftover;
use super::store::{self, Found, LINK_DIR, Link};
use crate::log::Executor;

/// How often a replay starts again after an I/O error.
const RETRIES: u32 = 5;

/// Writes the entries that a crash left in the journal to their files, then deletes the journal.
/// Does nothing if there is none. An interrupted replay is safe to repeat.
///
/// # Errors
/// An I/O error, or `InvalidData` if the journal is damaged, is another directory's, or refers to a
/// missing file. The journal is kept, and the message names the remedy.
pub async fn replay(fs: Arc<dyn FileSystem>, config: &JournalConfig) -> io::Result<()> {
    if config.own_dir.is_some() {
        return Box::pin(replay_once(&fs, config, &Executor::Inline, Loss::Nothing)).await;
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
        self.recover_with(fs, dir, executor, boxed(async { Ok(()) }))
            .await
    }

    /// Like [`recover`](Self::recover). Gives up nothing before `before_loss` has succeeded, and
    /// runs that only if there is something to give up.
    #[doc(hidden)]
    pub async fn recover_with(
        &mut self,
        fs: Arc<dyn FileSystem>,
        dir: Option<&Path>,
        executor: &Executor,
        before_loss: Boxed<'_, io::Result<()>>,
    ) -> io::Result<Option<Box<dyn FileLock>>> {
        let dir = dir.map(directory::absolute).transpose()?;
        let mut before_loss = Some(before_loss);
        let mut allowed = Loss::Nothing;
        loop {
            let error = match self
                .recover_retrying(&fs, dir.as_deref(), executor, allowed)
                .await
            {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };
            let needed = failure::loss_in(&error);
            if needed <= allowed || !store::accepts_loss(&*fs, self).await? {
                return Err(failure::with_remedy(error));
            }
            if let Some(before_loss) = before_loss.take() {
                before_loss.await.map_err(failure::with_remedy)?;
            }
            tracing::warn!(loss = ?needed, "{ACCEPT_LOSS} exists; replaying what is left of the journal");
            allowed = needed;
        }
    }

    async fn recover_retrying(
        &mut self,
        fs: &Arc<dyn FileSystem>,
        wanted: Option<&Path>,
        executor: &Executor,
        allowed: Loss,
    ) -> io::Result<Option<Box<dyn FileLock>>> {
        let mut reserve = self.reserve.clone();
        let mut retries = 0;
        loop {
            self.replay_steps.fetch_add(1, Ordering::Relaxed);
            let error = match Box::pin(self.recover_once(fs, wanted, executor, allowed)).await {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };
            if let Some(held) = &reserve
                && held.give_back_for(&error).await
            {
                reserve = None;
                continue;
            }
            if retries == RETRIES || !failure::may_pass(&error) {
                return Err(error);
            }
            let pause = self.retry_pause * (1 << retries);
            retries += 1;
            // A refusal's advice does not apply while the error may still pass.
            let error = (error.kind() != io::ErrorKind::InvalidData).then(|| error.to_string());
            tracing::warn!(
                error,
                ?pause,
                "a disk error interrupted the journal's recovery; will retry"
            );
            if !pause.is_zero() {
                self.clock.sleep(pause).await;
            }
        }
    }

    async fn recover_once(
        &mut self,
        fs: &Arc<dyn FileSystem>,
        wanted: Option<&Path>,
        executor: &Executor,
        allowed: Loss,
    ) -> io::Result<Option<Box<dyn FileLock>>> {
        let links = self.data_dir.join(LINK_DIR);
        if found(fs.list_dir(&links).await)?.is_some() {
            // A link that a crashed process removed must not reappear.
            fs.sync_dir(&links).await?;
        }
        let mut last = directory::find(&**fs, self, wanted, allowed).await?;
        self.own_dir = last.as_ref().map(|last| last.path.clone());
        replay_once(fs, self, executor, allowed).await?;
        if let Some(old) = last.take_if(|last| wanted != Some(&last.path)) {
            tracing::info!(dir = ?old.path, "leaving the previous journal.dir");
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
    allowed: Loss,
) -> io::Result<()> {
    let accepts_loss = store::accepts_loss(&**fs, config).await?;
    match Found::on(&**fs, config).await? {
        // Accepting loss here would delete another broker's records.
        Found::Foreign => return Err(io::Error::new(io::ErrorKind::InvalidData, store::FOREIGN)),
        Found::Nothing => {}
        Found::Obsolete => store::remove(&**fs, config).await?,
        Found::InUse => {
            let applier = Applier {
                fs: Arc::clone(fs),
                config: config.clone(),
                executor: executor.clone(),
                accepts_loss: allowed >= Loss::Damage,
                may_lack_commits: accepts_loss,
            };
            let journal = SectorReader::new(Arc::clone(fs), allowed >= Loss::BadSectors);
            let replayed = replay_log(applier, journal.clone()).await;
            replayed.map_err(|error| blame_sector(config, &journal, error))?;
        }
    }
    Box::pin(replay_cache(fs, config, executor)).await?;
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

/// Writes what is left of the cache's entries to their files, and deletes the cache.
async fn replay_cache(
    fs: &Arc<dyn FileSystem>,
    config: &JournalConfig,
    executor: &Executor,
) -> io::Result<()> {
    let Some(mut left) = Leftover::read(&**fs, &config.data_dir).await? else {
        return Ok(());
    };
    let applier = Arc::new(Applier {
        fs: Arc::clone(fs),
        config: config.clone(),
        executor: executor.clone(),
        accepts_loss: true,
        may_lack_commits: true,
    });
    let (files, mut bytes) = (std::mem::take(&mut left.files), 0);
    let on_written = |written| {
        bytes += written;
        config.replay_steps.fetch_add(1, Ordering::Relaxed);
    };
    applier.write_round(files, on_written).await?;
    if let Some(run) = left.whole_run {
        let _ = config.resumed.set(run);
    }
    let is_whole = config.resumed.get().is_some();
    tracing::info!(bytes, is_whole, "replayed the cached writes");
    left.remove(&**fs, &config.data_dir).await
}

async fn replay_log(applier: Applier, journal: SectorReader) -> io::Result<()> {
    let applier = Arc::new(applier);
    let config = &applier.config;
    let began = config.clock.now();
    let mut progress = Progress::new(config);
    tracing::info!(dir = ?config.dir(), "replaying the journal");
    let on_progress = |done, total| progress.report("read", done, total);
    let contents =
        Contents::scan(Arc::new(journal), config, applier.accepts_loss, on_progress).await?;
    let bytes = contents.bytes;
    let files = contents.files.len();
    Arc::clone(&applier).apply(contents, progress).await?;
    store::remove(&*applier.fs, config).await?;
    let elapsed_ms = u64::try_from((config.clock.now() - began).as_millis()).unwrap_or(u64::MAX);
    tracing::info!(bytes, files, elapsed_ms, "replayed the journal");
    Ok(())
}

/// Describes the bad sector of the journal, if a replay has failed on one.
fn blame_sector(config: &JournalConfig, journal: &SectorReader, error: io::Error) -> io::Error {
    let Some((path, position)) = journal.failed_page() else {
        return error;
    };
    let message = format!(
        "cannot replay the journal: every read of {} fails at byte {position} ({error}). If its disk was \
         unavailable, start the broker again. If it has a bad sector, create {} to start without the \
         affected records",
        path.display(),
        config.accept_loss_path().display()
    );
    Refusal {
        message,
        loss: Loss::BadSectors,
        may_pass: true,
    }
    .into()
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
    let cached = Leftover::read(&*fs, &config.data_dir).await?;
    let journaled = contents.files.into_iter();
    let journaled = journaled.map(|(name, Writes { pending, .. })| (name, pending));
    for (name, mut pending) in journaled.chain(cached.into_iter().flat_map(|left| left.files)) {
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
