//! A group-committed log that all replicas of a broker share, with its live contents in memory.

use std::collections::VecDeque;

use parking_lot::Mutex;
use prost::Message;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Batch, DamageReason, ReadError, WalWriter};
use tokio::sync::oneshot;

use super::disk::append_all;
use crate::model::messages::ReplicaError;

/// A group takes no more records beyond this size, so that a long queue shows progress.
const GROUP_BYTES: usize = 1 << 20;
/// What large records add to a group whose small ones wait for them.
const BESIDE_SMALL_BYTES: usize = 128 << 10;

pub(super) trait State {
    type Record: Message + Clone + Default + std::fmt::Debug;

    /// A record may be applied twice.
    fn apply(&mut self, record: Self::Record);

    /// Whether later records may pass it.
    fn is_large(_record: &Self::Record) -> bool {
        false
    }
}

type Waiter = oneshot::Sender<Result<(), ReplicaError>>;
type Queue<S> = VecDeque<(<S as State>::Record, Waiter)>;

#[derive(Debug)]
pub(super) struct SharedLog<S: State> {
    /// Records are applied once they are durable, while the writer is held.
    pub(super) contents: Mutex<S>,
    /// The small records, and the large ones.
    queues: Mutex<(Queue<S>, Queue<S>)>,
    pub(super) writer: tokio::sync::Mutex<WalWriter<JournaledFileSystem>>,
}

impl<S: State> SharedLog<S> {
    pub(super) fn new(writer: WalWriter<JournaledFileSystem>, contents: S) -> Self {
        Self {
            contents: Mutex::new(contents),
            queues: Mutex::default(),
            writer: writer.into(),
        }
    }

    /// Makes a record durable. Concurrent calls share one sync.
    pub(super) async fn write(&self, record: S::Record) -> Result<(), ReplicaError> {
        let mut outcome = self.enqueue(record.clone());
        loop {
            tokio::select! {
                biased;
                written = &mut outcome => match written {
                    Ok(written) => return written,
                    // The caller that took the record was cancelled, which is no fault of the disk.
                    Err(_) => outcome = self.enqueue(record.clone()),
                },
                mut writer = self.writer.lock() => Box::pin(self.write_group(&mut writer)).await,
            }
        }
    }

    fn enqueue(&self, record: S::Record) -> oneshot::Receiver<Result<(), ReplicaError>> {
        let (waiter, outcome) = oneshot::channel();
        let (small, large) = &mut *self.queues.lock();
        let queue = if S::is_large(&record) { large } else { small };
        queue.push_back((record, waiter));
        outcome
    }

    /// Every group has records of both kinds, so that neither waits for a flood of the other.
    fn next_group(&self) -> Vec<(S::Record, Waiter)> {
        let (small, large) = &mut *self.queues.lock();
        let large_bytes = if small.is_empty() {
            GROUP_BYTES
        } else {
            BESIDE_SMALL_BYTES
        };
        let mut group = Vec::new();
        for (queue, mut left) in [(small, GROUP_BYTES), (large, large_bytes)] {
            while let Some((record, waiter)) = queue.pop_front_if(|_| left > 0) {
                left = left.saturating_sub(record.encoded_len());
                group.push((record, waiter));
            }
        }
        group
    }

    async fn write_group(&self, writer: &mut WalWriter<JournaledFileSystem>) {
        let group = self.next_group();
        let batches: Vec<_> = group.iter().map(|(record, _)| to_batch(record)).collect();
        writer.allow_writes();
        let written = append_all(writer, &batches).await;
        for (record, waiter) in group {
            if written.is_ok() {
                self.contents.lock().apply(record);
            }
            let _ = waiter.send(written.clone());
        }
    }
}

fn to_batch(record: &impl Message) -> Batch {
    Batch {
        payload: vec![record.encode_to_vec().into()],
        record_count: 1,
        max_timestamp_ms: -1,
        leader_epoch: 0,
    }
}

/// Passes each record to `visit`, and `None` in place of damaged ones.
pub(super) async fn replay<R: Message + Default>(
    writer: &WalWriter<JournaledFileSystem>,
    mut visit: impl FnMut(Option<R>),
) -> Result<(), ReplicaError> {
    let reader = writer.reader();
    let mut offset = reader.start_offset();
    while offset < reader.end_offset() {
        match reader.read(offset, 1 << 20).await {
            Err(ReadError::Damaged(error)) => {
                tracing::warn!(%error, "skipping damaged records of the replica catalog");
                offset = reader.skip_damage(offset).await?.max(offset + 1);
                visit(None);
            }
            frames => {
                for frame in frames? {
                    // Decoding from a slice copies, so that no read buffer stays pinned.
                    let record = R::decode(&*frame.payload.to_bytes());
                    visit(Some(record.map_err(ReplicaError::unavailable)?));
                    offset = frame.end_offset();
                }
            }
        }
    }
    if has_lost_end(writer) {
        visit(None);
    }
    Ok(())
}

/// Whether the log's last file is missing, and nothing tells how many records that had.
pub(super) fn has_lost_end(writer: &WalWriter<JournaledFileSystem>) -> bool {
    let mut damage = writer.recovery_report().damage.iter();
    damage.any(|d| d.reason == DamageReason::Missing && d.offsets.start == writer.next_offset())
}

/// Appends `records`, and then drops all earlier ones.
pub(super) async fn rewrite(
    writer: &mut WalWriter<JournaledFileSystem>,
    records: Vec<impl Message>,
) -> Result<(), ReplicaError> {
    writer.close_active_segment().await?;
    let (start, mut batches, mut bytes) = (writer.next_offset(), Vec::new(), 0);
    for record in records {
        bytes += record.encoded_len();
        batches.push(to_batch(&record));
        if bytes >= GROUP_BYTES {
            append_all(writer, &std::mem::take(&mut batches)).await?;
            bytes = 0;
        }
    }
    append_all(writer, &batches).await?;
    Ok(writer.purge_to(start).await?)
}

pub(super) fn log_bytes(writer: &WalWriter<JournaledFileSystem>) -> u64 {
    writer.reader().segments().iter().map(|s| s.bytes).sum()
}
