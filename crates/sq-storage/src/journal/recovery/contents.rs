//! Reads the journal's log: once to find the writes that still apply, and again for their bytes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use sq_sim::{Clock, FileSystem, Instant};

use crate::error::{Action, ReadError};
use crate::journal::config::JournalConfig;
use crate::journal::format;
use crate::journal::fs::Journal;
use crate::journal::log::{LOG, Store, to_io};
use crate::journal::missing::list;
use crate::journal::pending::Pending;
use crate::wal::manifest::{MANIFEST_NAME, knows_start};

const READ_BYTES: u64 = 4 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Logs how far a step of the replay has come.
pub(super) struct Progress {
    clock: Arc<dyn Clock>,
    logged_at: Instant,
    steps: Arc<AtomicU64>,
}

impl Progress {
    pub(super) fn new(config: &JournalConfig) -> Self {
        Self {
            clock: Arc::clone(&config.clock),
            logged_at: config.clock.now(),
            steps: Arc::clone(&config.replay_steps),
        }
    }

    pub(super) fn report(&mut self, step: &str, done: u64, total: u64) {
        self.steps.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.now();
        if now - self.logged_at >= PROGRESS_INTERVAL {
            self.logged_at = now;
            let percent = (done.saturating_mul(100) / total.max(1)).min(100);
            tracing::info!(step, percent, "replaying the journal");
        }
    }
}

/// A file's writes since its last release.
pub(super) struct Writes {
    /// The commit's offset and the entry's index of the first one.
    first: (u64, usize),
    /// The file position after the last one.
    pub(super) end: u64,
    /// Those that are loaded.
    pub(super) pending: Pending,
}

#[derive(Default)]
pub(super) struct Contents {
    pub(super) files: BTreeMap<String, Writes>,
    /// The size of all commits.
    pub(super) bytes: usize,
    /// Set if commits are unreadable.
    pub(super) damage: Option<String>,
    store: Option<Store>,
    next_offset: u64,
}

impl Contents {
    /// Checks every commit and lists the files. Keeps none of their bytes.
    pub(super) async fn scan(
        fs: Arc<dyn FileSystem>,
        config: &JournalConfig,
        accepts_loss: bool,
        mut on_progress: impl FnMut(u64, u64),
    ) -> io::Result<Self> {
        let mut contents = Self::default();
        // Entries before the start offset were checkpointed, and their files may have changed since.
        // Checked first, because opening the log may replace its manifest.
        let dir = config.dir().join(LOG).join("0");
        if !knows_start(&*fs, &dir).await? {
            let path = dir.join(MANIFEST_NAME);
            let hint = if config.own_dir.is_none() && list(&*fs, &dir).await?.is_empty() {
                " (if @journal-dir was deleted after a crash, move the directory log from journal.dir into @journal)"
            } else {
                ""
            };
            contents.damage = Some(format!("{} is missing or damaged{hint}", path.display()));
            if !accepts_loss {
                return Ok(contents);
            }
        }
        let fs = Arc::new(Journal::default().wrap(fs));
        let store = match Box::pin(Store::open(&fs, config, accepts_loss)).await {
            Err(error) if error.action() == Action::Repair => {
                contents.damage = Some(error.to_string());
                return Ok(contents);
            }
            opened => opened.map_err(to_io)?,
        };
        let reader = store.log.reader();
        let (start, end) = (reader.start_offset(), reader.end_offset());
        if end == 0 {
            contents.damage = Some("its log is missing".into());
        }
        (contents.store, contents.next_offset) = (Some(store), start);
        while let Some(commits) = contents.read(READ_BYTES).await? {
            for (offset, payload) in commits {
                contents.list(offset, &payload);
            }
            on_progress(contents.next_offset - start, end - start);
        }
        contents.next_offset = start;
        Ok(contents)
    }

    /// The next readable commits with their offsets. `None` at the end.
    async fn read(&mut self, max_bytes: u64) -> io::Result<Option<Vec<(u64, Bytes)>>> {
        let Some(reader) = self.store.as_ref().map(|store| store.log.reader()) else {
            return Ok(None);
        };
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        while self.next_offset < reader.end_offset() {
            let reason = match reader.read(self.next_offset, max_bytes).await {
                Ok(frames) if !frames.is_empty() => {
                    self.next_offset += frames.len() as u64;
                    let commits = frames
                        .iter()
                        .map(|frame| (frame.base_offset, frame.payload.to_bytes()));
                    return Ok(Some(commits.collect()));
                }
                Ok(_) => "a commit is unreadable".into(),
                Err(ReadError::Io { source, .. }) => return Err(source),
                Err(error) => error.to_string(),
            };
            self.damage.get_or_insert(reason);
            self.next_offset += 1;
        }
        Ok(None)
    }

    fn list(&mut self, offset: u64, payload: &Bytes) {
        self.bytes += payload.len();
        let Some(entries) = format::decode(payload) else {
            self.damage
                .get_or_insert("a commit has an unknown format".into());
            return;
        };
        for (index, entry) in entries.into_iter().enumerate() {
            match (entry.write, self.files.get_mut(entry.name)) {
                (None, _) => drop(self.files.remove(entry.name)),
                (Some(write), Some(writes)) if writes.end == write.position => {
                    writes.end += write.data.len() as u64;
                }
                (Some(_), Some(_)) => {
                    self.damage
                        .get_or_insert_with(|| format!("the entries of {} have a gap", entry.name));
                }
                (Some(write), None) => {
                    let writes = Writes {
                        first: (offset, index),
                        end: write.position + write.data.len() as u64,
                        pending: Pending::new(write.position),
                    };
                    self.files.insert(entry.name.into(), writes);
                }
            }
        }
    }

    /// Loads the writes in about `max_bytes` of further commits. Returns whether there were any commits.
    pub(super) async fn load(&mut self, max_bytes: u64) -> io::Result<bool> {
        let mut loaded = 0;
        while loaded <= max_bytes
            && let Some(commits) = self.read(READ_BYTES.min(max_bytes - loaded)).await?
        {
            for (offset, payload) in commits {
                loaded += payload.len() as u64;
                for (index, entry) in format::decode(&payload).into_iter().flatten().enumerate() {
                    if let (Some(write), Some(writes)) =
                        (entry.write, self.files.get_mut(entry.name))
                        && (offset, index) >= writes.first
                        && write.position == writes.pending.end()
                    {
                        writes.pending.push(write);
                    }
                }
            }
        }
        Ok(loaded > 0)
    }
}
