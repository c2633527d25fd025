//! Reads the journal after a crash, to replay or to inspect it. Replay runs before any log is opened:
//!
//! 1. Read the commits from the journal's start offset, and collect the writes of each file. A
//!    release discards the file's earlier writes.
//! 2. Write and sync each file's bytes at their recorded positions.
//! 3. Delete the journal.
//!
//! Invariant: the journal stays until every file is synced, so an interrupted replay can be repeated.
//! Damage or a missing file stops the replay, unless the operator accepts the loss or the missing
//! file has copies elsewhere.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use sq_sim::{FileHandle, FileSystem, InMemoryFileSystem};

use super::config::JournalConfig;
use super::file::Lease;
use super::format;
use super::fs::{Journal, JournaledFileSystem};
use super::log::{LOG, Store, to_io};
use super::pending::Pending;
use super::store::{self, Found, found, list};
use crate::error::{Action, ReadError};
use crate::wal::manifest::{MANIFEST_NAME, knows_start};

/// An operator creates this file in the journal's directory to start without the lost records.
const ACCEPT_LOSS: &str = "accept-data-loss";
const READ_BYTES: usize = 4 << 20;

#[derive(Default)]
struct Contents {
    files: BTreeMap<String, Pending>,
    bytes: usize,
    /// Set if commits are unreadable.
    damage: Option<String>,
}

impl Contents {
    async fn read(
        fs: Arc<dyn FileSystem>,
        config: &JournalConfig,
        state: Found,
        accepts_loss: bool,
    ) -> io::Result<Self> {
        let mut contents = Self::default();
        if state != Found::InUse {
            contents.damage = (state == Found::Foreign).then(|| store::FOREIGN.into());
            return Ok(contents);
        }
        // Entries before the start offset were checkpointed, and their files may have changed since.
        // Checked first, because opening the log may replace its manifest.
        let dir = config.dir().join(LOG).join("0");
        if !knows_start(&*fs, &dir).await? {
            let path = dir.join(MANIFEST_NAME);
            contents.damage = Some(format!("{} is missing or damaged", path.display()));
            if !accepts_loss {
                return Ok(contents);
            }
        }
        let store = match Box::pin(Store::open(
            &Arc::new(Journal::default().wrap(fs)),
            config,
            accepts_loss,
        ))
        .await
        {
            Err(error) if error.action() == Action::Repair => {
                contents.damage = Some(error.to_string());
                return Ok(contents);
            }
            opened => opened.map_err(to_io)?,
        };
        let reader = store.log.reader();
        let mut offset = reader.start_offset();
        if reader.end_offset() == 0 {
            contents.damage = Some("its log is missing".into());
        }
        while offset < reader.end_offset() {
            match reader.read(offset, READ_BYTES).await {
                Ok(frames) if !frames.is_empty() => {
                    offset += frames.len() as u64;
                    for frame in frames {
                        contents.add(&frame.payload.to_bytes());
                    }
                }
                Err(ReadError::Io { source, .. }) => return Err(source),
                result => {
                    let reason = result
                        .err()
                        .map_or("a commit is unreadable".into(), |error| error.to_string());
                    contents.damage.get_or_insert(reason);
                    offset += 1;
                }
            }
        }
        Ok(contents)
    }

    fn add(&mut self, payload: &Bytes) {
        self.bytes += payload.len();
        let Some(entries) = format::decode(payload) else {
            self.damage
                .get_or_insert("a commit has an unknown format".into());
            return;
        };
        for entry in entries {
            match (entry.write, self.files.get_mut(entry.name)) {
                (None, _) => drop(self.files.remove(entry.name)),
                (Some(write), Some(pending)) if pending.end() == write.position => {
                    pending.push(write);
                }
                (Some(_), Some(_)) => {
                    self.damage
                        .get_or_insert_with(|| format!("the entries of {} have a gap", entry.name));
                }
                (Some(write), None) => {
                    let pending = self.files.entry(entry.name.into());
                    pending.or_insert(Pending::new(write.position)).push(write);
                }
            }
        }
    }
}

/// Opens a file that entries belong to. `None` if another process deleted or truncated it.
async fn open_target(
    fs: &dyn FileSystem,
    path: &Path,
    pending: &Pending,
    writable: bool,
) -> io::Result<Option<Box<dyn FileHandle>>> {
    let opened = if writable {
        fs.open(path).await
    } else {
        fs.open_read_only(path).await
    };
    Ok(match found(opened)? {
        Some(file) if file.len().await? >= pending.range().start => Some(file),
        _ => None,
    })
}

fn missing(path: &Path) -> String {
    format!(
        "it holds records of {}, which is missing or truncated",
        path.display()
    )
}

/// Writes the entries that a crash left in the journal to their files, then deletes the journal.
/// Does nothing if there is none. An interrupted replay is safe to repeat.
///
/// # Errors
/// An I/O error, or `InvalidData` if the journal is damaged, is another directory's, or refers to a
/// missing file. The journal is kept, and the message names the remedy.
pub async fn replay(fs: Arc<dyn FileSystem>, config: &JournalConfig) -> io::Result<()> {
    let result = replay_once(&fs, config).await;
    if let (Err(error), Some(reserve)) = (&result, &config.reserve)
        && reserve.give_back_for(error).await
    {
        return replay_once(&fs, config).await;
    }
    result
}

async fn replay_once(fs: &Arc<dyn FileSystem>, config: &JournalConfig) -> io::Result<()> {
    let (dir, began) = (config.dir(), config.clock.now());
    let accepts_loss = list(&**fs, &dir)
        .await?
        .iter()
        .any(|entry| entry.name == ACCEPT_LOSS);
    let state = Found::on(&**fs, config).await?;
    // Accepting loss here would delete another broker's records.
    if state == Found::Foreign {
        return Err(io::Error::new(io::ErrorKind::InvalidData, store::FOREIGN));
    }
    if state != Found::Nothing {
        let contents = Contents::read(Arc::clone(fs), config, state, accepts_loss).await?;
        let (bytes, files) = (contents.bytes, contents.files.len());
        tracing::info!(target: "sq_storage::journal", files, "replaying the journal");
        apply(&**fs, config, contents, accepts_loss).await?;
        store::remove(&**fs, config).await?;
        let elapsed_ms =
            u64::try_from((config.clock.now() - began).as_millis()).unwrap_or(u64::MAX);
        tracing::info!(target: "sq_storage::journal", bytes, files, elapsed_ms, "replayed the journal");
    }
    if accepts_loss {
        store::set_flag(&**fs, &dir, ACCEPT_LOSS, false).await?;
    }
    Ok(())
}

async fn apply(
    fs: &dyn FileSystem,
    config: &JournalConfig,
    contents: Contents,
    accepts_loss: bool,
) -> io::Result<()> {
    let report = |problem: &str, is_accepted: bool| {
        if is_accepted {
            tracing::error!(
                problem,
                "skipping part of the journal; acknowledged records are lost from this disk"
            );
            return Ok(());
        }
        let accept = config.dir().join(ACCEPT_LOSS);
        let message = format!(
            "cannot replay the journal: {problem}; restore the file, or create {} to start without the affected records",
            accept.display()
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    };
    if let Some(damage) = &contents.damage {
        report(damage, accepts_loss)?;
    }
    for (name, mut pending) in contents.files {
        let path = config.data_dir.join(&name);
        if accepts_loss {
            // The file's release may be among the lost commits, and newer records may follow these.
            pending.drop_padding();
        }
        let written = match open_target(fs, &path, &pending, true).await {
            Ok(Some(file)) => pending.write_to(&*file).await,
            Ok(None) => {
                let has_copies = config.is_replicated(name.as_ref());
                report(&missing(&path), accepts_loss || has_copies)?;
                // The entries show recovery how far a truncated file reached.
                match found(fs.open(&path).await)? {
                    Some(file) => pending.write_to(&*file).await,
                    None => continue,
                }
            }
            Err(error) => Err(error),
        };
        match written {
            Err(error) if crate::reserve::is_out_of_space(&error) => return Err(error),
            Err(error) => report(&error.to_string(), accepts_loss)?,
            Ok(()) => {}
        }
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
    // Recovery writes to a log, so it runs on a copy.
    let (copy, dir) = (InMemoryFileSystem::new(0), config.dir().join(LOG).join("0"));
    // Newest first, so that nothing copied refers to what a running broker writes later.
    let mut files = Vec::new();
    for entry in list(&*fs, &dir).await?.into_iter().rev() {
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
    let state = Found::on(&*fs, config).await?;
    let contents = Contents::read(Arc::new(copy), config, state, false).await?;
    let (journal, mut problems) = (Journal::default(), Vec::from_iter(contents.damage));
    for (name, mut pending) in contents.files {
        // A running broker may have appended more since.
        pending.drop_padding();
        let path = config.data_dir.join(&name);
        match (
            open_target(&*fs, &path, &pending, false).await?,
            journal.track(&path),
        ) {
            (Some(_), Some(file)) => {
                file.state.lock().lease = Some(Lease::new(name.into(), None, pending));
                journal.0.inspected.lock().push(file);
            }
            _ => problems.push(missing(&path)),
        }
    }
    Ok((journal.wrap(fs), problems))
}
