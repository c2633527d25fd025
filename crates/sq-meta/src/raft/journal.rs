//! The log, its positions and the snapshot, as records in a log of sq-storage.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ::bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::{Action, Batch, LogReader, ReadError, Reserve, TopicName, WalConfig, WalWriter};
use tokio::sync::Mutex;

use super::record::{Body, Piece, Record};
use super::view::{StoredSnapshot, View};
use super::{Entry, LogId, SnapshotMeta, StoreConfig};
use crate::codec::Damage;

/// The journal's subdirectory name.
const TOPIC: &str = "log";

/// Snapshots are written in chunks of this size, so that entries can interleave.
const PIECE_LEN: usize = 256 << 10;

/// More than this is deleted in the background, because Raft sends no heartbeat while it purges.
const INLINE_DELETION_BYTES: u64 = 4 << 20;

/// The read size during replay.
const READ_LEN: usize = 4 << 20;

/// Attempts per write. A failed sync ends a file and the retry uses a new one, so only repeated failures are fatal.
const MAX_TRIES: u32 = 3;

/// Why the journal can't be read or written.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A storage operation failed.
    #[error(transparent)]
    Storage(#[from] sq_storage::Error),
    /// A part of it can't be read back.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A record is invalid.
    #[error("{dir}: the record at offset {offset} of the metadata journal: {damage}")]
    Damaged {
        /// The node's directory.
        dir: PathBuf,
        /// The record's offset.
        offset: u64,
        /// The decoding error.
        damage: Damage,
    },
    /// The journal was closed.
    #[error("the metadata journal is closed")]
    Retired,
    /// Purged entries are not covered by a snapshot.
    #[error("{dir}: the log was purged up to entry {purged}, but its snapshot is missing")]
    SnapshotLost {
        /// The node's directory.
        dir: PathBuf,
        /// The last purged index.
        purged: u64,
    },
}

/// The journal. Cheap to clone: clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Journal {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Held from writing a record until it is applied to the view. `None` once the journal is closed.
    writer: Mutex<Option<WalWriter<JournaledFileSystem>>>,
    /// Serializes snapshot writes: interleaved chunks would lose one snapshot.
    keeping: Mutex<()>,
    view: RwLock<View>,
    /// Released when the disk is full.
    reserve: Option<Reserve>,
}

impl Journal {
    /// Opens a node's journal and replays it.
    ///
    /// # Errors
    /// [`JournalError`]: nothing was changed.
    pub(crate) async fn open(
        fs: Arc<JournaledFileSystem>,
        config: &StoreConfig,
    ) -> Result<Self, JournalError> {
        let wal = WalConfig {
            max_segment_bytes: config.segment_bytes,
            max_segment_age: Duration::MAX,
            segment_ids: config.segment_ids.clone(),
            ..WalConfig::new(&config.dir)
        };
        let topic = TopicName::new(TOPIC).map_err(|_| JournalError::Damaged {
            dir: config.dir.clone(),
            offset: 0,
            damage: Damage::Content("no such name"),
        })?;
        let clock = Arc::clone(&config.clock);
        let writer = open_wal(fs, wal, (topic, None), 0, clock, None).await?;
        let view = read_all(&writer.reader(), config).await?;
        let held = view.snapshot.as_ref().and_then(|s| s.meta.last_log_id);
        if let Some(purged) = view.purged()
            && held < Some(purged)
        {
            return Err(JournalError::SnapshotLost {
                dir: config.dir.clone(),
                purged: purged.index,
            });
        }
        Ok(Self {
            inner: Arc::new(Inner {
                dir: config.dir.clone(),
                writer: Mutex::new(Some(writer)),
                keeping: Mutex::default(),
                view: RwLock::new(view),
                reserve: config.reserve.clone(),
            }),
        })
    }

    /// A corruption error at the snapshot's offset.
    pub(super) fn damaged(&self, damage: Damage) -> JournalError {
        JournalError::Damaged {
            dir: self.inner.dir.clone(),
            offset: self.view().snapshot.as_ref().map_or(0, |s| s.first),
            damage,
        }
    }

    pub(super) fn reserve(&self) -> Option<&Reserve> {
        self.inner.reserve.as_ref()
    }

    fn view(&self) -> RwLockReadGuard<'_, View> {
        self.inner.view.read()
    }

    /// The term of the last entry, purge or snapshot.
    pub(super) fn last_term(&self) -> u64 {
        let view = self.view();
        let held = view.snapshot.as_ref().and_then(|s| s.meta.last_log_id);
        let last = view.last_log_id().max(held);
        last.map_or(0, |id| id.leader_id.term)
    }

    pub(super) fn purged(&self) -> Option<LogId> {
        self.view().purged()
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.view().last_log_id()
    }

    pub(super) fn committed(&self) -> Option<LogId> {
        self.view().committed
    }

    /// Sets the commit position, which is written with the next record.
    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        self.inner.view.write().committed = committed;
    }

    pub(super) fn snapshot(&self) -> Option<StoredSnapshot> {
        self.view().snapshot.clone()
    }

    pub(super) fn entries(&self, from: u64, to: Option<u64>) -> Vec<Entry> {
        self.view().entries(from, to)
    }

    pub(super) async fn append(&self, entries: Vec<Entry>) -> Result<(), JournalError> {
        // openraft never appends here. The entries would leave a durable gap that fails every later start.
        let awaits_snapshot = self.view().awaits_snapshot();
        if let Some(purged) = awaits_snapshot {
            return Err(JournalError::SnapshotLost {
                dir: self.inner.dir.clone(),
                purged: purged.index,
            });
        }
        let checked = self.view().check_append(&entries);
        checked.map_err(|damage| self.damaged(damage))?;
        self.write(entries.into_iter().map(Body::Entry).collect())
            .await
    }

    pub(super) async fn truncate(&self, since: u64) -> Result<(), JournalError> {
        self.write(vec![Body::Truncated { since }]).await
    }

    /// Purges entries once a snapshot covers them. openraft requests this while a received snapshot is still being
    /// written; if that write fails, the entries survive a reopen.
    pub(super) async fn purge(&self, upto: LogId) -> Result<(), JournalError> {
        self.inner.view.write().begin_to_purge(upto);
        self.purge_what_is_due().await
    }

    async fn purge_what_is_due(&self) -> Result<(), JournalError> {
        let due = self.view().purge_due();
        if let Some(upto) = due {
            self.write(vec![Body::Purged { upto }]).await?;
        }
        self.trim().await;
        Ok(())
    }

    /// Deletes obsolete files. The next call retries after a failure.
    async fn trim(&self) {
        let mut writer = self.inner.writer.lock().await;
        let Some(writer) = writer.as_mut() else {
            return;
        };
        let needed = self.view().needed_from(writer.next_offset());
        let segments = writer.reader().segments();
        if segments.iter().all(|s| s.end_offset > needed) {
            return;
        }
        let obsolete = segments.iter().filter(|s| s.end_offset <= needed);
        let removal = writer.removal();
        let is_slow =
            removal.is_pending() || obsolete.map(|s| s.bytes).sum::<u64>() > INLINE_DELETION_BYTES;
        let purged = writer.purge_to(needed).await;
        let deletion = async move {
            let deleted = match purged {
                Ok(()) => removal.run().await,
                failed => failed,
            };
            if let Err(error) = deleted {
                tracing::warn!(%error, "cannot delete obsolete metadata journal files");
            }
        };
        if is_slow {
            sq_sim::task::spawn(deletion);
        } else {
            deletion.await;
        }
    }

    /// Saves a snapshot, which makes the previous one and any entries awaiting a purge obsolete.
    pub(super) async fn save_snapshot(
        &self,
        meta: &SnapshotMeta,
        bytes: &Bytes,
    ) -> Result<(), JournalError> {
        let _turn = self.inner.keeping.lock().await;
        let count = bytes.len().div_ceil(PIECE_LEN).max(1);
        let of = u32::try_from(count).unwrap_or(u32::MAX);
        let mut first = 0;
        for number in 0..of {
            let from = (number as usize).saturating_mul(PIECE_LEN);
            let to = from.saturating_add(PIECE_LEN).min(bytes.len());
            let mut writer = self.inner.writer.lock().await;
            let writer = writer.as_mut().ok_or(JournalError::Retired)?;
            if number == 0 {
                first = writer.next_offset();
            }
            let body = Body::Snapshot(Piece {
                first,
                number,
                of,
                meta: (number == 0).then(|| meta.clone()),
                bytes: bytes.slice(from..to),
            });
            self.write_with(writer, vec![body]).await?;
        }
        self.purge_what_is_due().await
    }

    /// Closes the journal so that it can be reopened. Persists in-memory state first, so the next open needs no
    /// recovery.
    ///
    /// # Errors
    /// As for any write. Acknowledged records are safe, and the journal is closed anyway.
    pub(super) async fn retire(&self) -> Result<(), JournalError> {
        let mut slot = self.inner.writer.lock().await;
        let Some(mut writer) = slot.take() else {
            return Ok(());
        };
        if self.committed().is_some() {
            self.write_with(&mut writer, vec![Body::Committed]).await?;
        }
        writer.close().await?;
        Ok(())
    }

    /// Closes the journal without writing anything.
    pub(crate) async fn abandon(&self) {
        self.inner.writer.lock().await.take();
    }

    pub(super) async fn write(&self, bodies: Vec<Body>) -> Result<(), JournalError> {
        let mut writer = self.inner.writer.lock().await;
        let writer = writer.as_mut().ok_or(JournalError::Retired)?;
        self.write_with(writer, bodies).await
    }

    /// Writes and syncs records, then applies them to the view.
    async fn write_with(
        &self,
        writer: &mut WalWriter<JournaledFileSystem>,
        bodies: Vec<Body>,
    ) -> Result<(), JournalError> {
        let committed = self.committed();
        let records = bodies.into_iter().map(|body| Record { committed, body });
        let mut records: Vec<_> = records.collect();
        let mut batches: Vec<_> = records.iter().map(batch).collect();
        while !batches.is_empty() {
            let offset = writer.next_offset();
            let written = append(writer, &batches, self.reserve()).await?;
            batches.drain(..written);
            let mut view = self.inner.view.write();
            for (record, offset) in records.drain(..written).zip(offset..) {
                view.follow(record, offset)
                    .and_then(|()| view.check_begin())
                    .map_err(|damage| JournalError::Damaged {
                        dir: self.inner.dir.clone(),
                        offset,
                        damage,
                    })?;
            }
        }
        // Without a marker, damage to the last record would look like a torn write and drop it.
        if let Err(error) = writer.mark().await {
            tracing::warn!(%error, "cannot write a sync marker to the metadata journal");
        }
        Ok(())
    }
}

async fn append(
    writer: &mut WalWriter<JournaledFileSystem>,
    batches: &[Batch],
    reserve: Option<&Reserve>,
) -> Result<usize, sq_storage::Error> {
    let mut tries = 1;
    loop {
        match writer.append_batches(batches).await {
            Err(error) if error.action() == Action::Retry && tries < MAX_TRIES => {
                tracing::warn!(%error, tries, "metadata journal write failed; retrying");
                tries += 1;
                if let Some(reserve) = reserve.filter(|_| error.is_out_of_space()) {
                    reserve.give_back().await;
                }
            }
            outcome => return outcome,
        }
    }
}

fn batch(record: &Record) -> Batch {
    Batch {
        payload: vec![record.encode()],
        record_count: 1,
        max_timestamp_ms: -1,
        leader_epoch: 0,
    }
}

async fn read_all(
    reader: &LogReader<JournaledFileSystem>,
    config: &StoreConfig,
) -> Result<View, JournalError> {
    let mut view = View::default();
    let mut next = reader.start_offset();
    let damaged = |offset, damage| JournalError::Damaged {
        dir: config.dir.clone(),
        offset,
        damage,
    };
    while next < reader.end_offset() {
        for frame in reader.read(next, READ_LEN).await? {
            let offset = frame.base_offset;
            let record = Record::decode(&frame.payload.to_bytes());
            record
                .and_then(|record| view.follow(record, offset))
                .map_err(|damage| damaged(offset, damage))?;
            next = frame.end_offset();
        }
    }
    view.check_begin().map_err(|damage| damaged(next, damage))?;
    Ok(view)
}
