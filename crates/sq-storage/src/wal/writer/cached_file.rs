//! A segment file that is synced in the background, with the frames that it has yet to make durable.
//!
//! Rules:
//! - Every sync of the file goes through [`CachedFile::guarded`]. The kernel reports a failure to only one of them, and
//!   any other would then confirm lost writes.
//!   Checked by `a_failed_write_back_loses_no_record`.
//! - Keep a successor's frames until its predecessor is durable, because a failure there rewrites both.
//!   Checked by `a_failed_sync_before_a_switch_rewrites_the_successor_too`.
//! - Leave a sync little to write. It sends all dirty pages to the disk at once, ahead of other logs' appends.
//!   Checked by `a_sync_has_little_to_write_whenever_appends_arrive` and `a_large_synced_write_is_not_left_to_a_sync`.
//! - Sync large files one after another. Side by side, none would catch up with its appends before the budget is spent.
//!   All room would then come free at once, after seconds.
//!   Checked by `large_files_are_synced_in_turn_and_small_ones_at_once`.
//! - Keep the backlog of large files short. The kernel writes it all back at once after 30 seconds, or if memory is short.
//!   Checked by `large_files_share_a_short_backlog_and_leave_room_for_others`.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{DurableWriteError, FileHandle, Instant, task};
use tokio::sync::{Notify, OwnedMutexGuard};

use super::framed::FrameContent;
use super::previous::SegmentSync;
use super::write_back::{Share, WriteBack};
use crate::scheduler::IoClass;
use crate::wal::config::MAX_UNSYNCED_BYTES;
use crate::wal::segment::Extent;

/// The most unsynced offsets in one segment.
pub(super) const MAX_OFFSETS: u64 = 1 << 19;
/// A file is due once it has gathered this part of either limit.
const DUE_DIVISOR: u64 = 4;
/// The memory that a write takes besides its frames' bytes.
const WRITE_OVERHEAD_BYTES: u64 = 256;
/// A sync writes up to this much by itself, without the scheduler's chunks.
const SMALL_BYTES: u64 = 64 << 10;
/// Appends go on beside a sync until it could have this much to write.
const BESIDE_SYNC_BYTES: u64 = 2 * SMALL_BYTES;

/// The active segment of a log that caches its writes.
#[derive(Debug)]
pub struct CachedFile {
    pub(super) id: u64,
    inner: Box<dyn FileHandle>,
    write_back: WriteBack,
    /// Held during a sync, and true until that has succeeded.
    syncing: tokio::sync::Mutex<bool>,
    /// Keeps large writes and the sync itself apart. A sync locks it after `syncing`.
    large_writes: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
    /// Notified after each sync.
    synced: Notify,
}

#[derive(Debug)]
struct State {
    writes: VecDeque<Write>,
    /// The extent before `writes`.
    durable: Extent,
    /// The bytes before this position were sent to the disk.
    written_back: u64,
    /// The end when a round last took the file.
    taken: Extent,
    due: Option<Instant>,
    predecessor: Option<SegmentSync>,
    has_failed: bool,
}

#[derive(Debug)]
struct Write {
    frames: Vec<FrameContent>,
    end: Extent,
    at: Instant,
    _share: Share,
}

/// Lets one write stay unsynced. It must be dropped before its holder syncs the file.
pub(super) struct Permit {
    share: Share,
    _guard: Option<OwnedMutexGuard<()>>,
}

/// How far a file is durable.
#[derive(Clone, Copy)]
pub(super) struct Durable {
    pub(super) extent: Extent,
    /// When the first write after it was acknowledged, if there is one.
    pub(super) unsynced_since: Option<Instant>,
}

impl State {
    fn end(&self) -> Extent {
        self.writes.back().map_or(self.durable, |write| write.end)
    }

    /// The bytes that were not sent to the disk yet.
    fn dirty(&self) -> Range<u64> {
        self.written_back.max(self.durable.bytes)..self.end().bytes
    }
}

fn failed() -> io::Error {
    io::Error::other("an earlier sync of the file has failed")
}

impl CachedFile {
    pub(super) fn new(
        inner: Box<dyn FileHandle>,
        write_back: &WriteBack,
        durable: Extent,
        predecessor: Option<SegmentSync>,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: write_back.next_id(),
            inner,
            write_back: write_back.clone(),
            syncing: false.into(),
            large_writes: Arc::default(),
            state: Mutex::new(State {
                writes: VecDeque::new(),
                durable,
                written_back: durable.bytes,
                taken: durable,
                due: None,
                predecessor,
                has_failed: false,
            }),
            synced: Notify::new(),
        })
    }

    /// Makes all writes so far durable, while appends go on. Cancelling is safe.
    ///
    /// # Errors
    /// This or an earlier sync has failed, so the file may lack acknowledged records.
    pub async fn sync(self: Arc<Self>) -> io::Result<()> {
        let runtime = self.write_back.runtime().clone();
        let syncing = IoClass::Recovery.scope(self.sync_in_turn());
        let synced = runtime.spawn(task::child(syncing)).await;
        synced.map_err(io::Error::other)?
    }

    async fn sync_in_turn(self: Arc<Self>) -> io::Result<()> {
        if self.dirty_bytes() <= BESIDE_SYNC_BYTES {
            return self.sync_writes().await;
        }
        let end = self.state.lock().end().bytes;
        let _permit = self.write_back.admit_request().await;
        if self.durable().extent.bytes >= end && !self.has_failed() {
            return Ok(());
        }
        self.sync_writes().await
    }

    /// Whether the file may lack acknowledged records.
    pub fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    pub(super) fn durable(&self) -> Durable {
        let state = self.state.lock();
        Durable {
            extent: state.durable,
            unsynced_since: state.writes.front().map(|write| write.at),
        }
    }

    /// Waits until a write of this size may stay unsynced. `None` if it never may.
    pub(super) async fn make_room(&self, bytes: u64, offsets: u64) -> Option<Permit> {
        if bytes > MAX_UNSYNCED_BYTES / 2 || offsets > MAX_OFFSETS / 2 {
            return None;
        }
        let unsynced_bytes = loop {
            let synced = self.synced.notified();
            {
                let state = self.state.lock();
                let (end, durable) = (state.end(), state.durable);
                let bytes = end.bytes - durable.bytes + bytes;
                if state.has_failed {
                    return None;
                }
                if bytes <= MAX_UNSYNCED_BYTES
                    && end.end_offset - durable.end_offset + offsets <= MAX_OFFSETS
                {
                    break bytes;
                }
            }
            synced.await;
        };
        let room_bytes = bytes + WRITE_OVERHEAD_BYTES;
        let share = self
            .write_back
            .take_share(room_bytes, unsynced_bytes)
            .await?;
        let guard = if self.dirty_bytes() + bytes > BESIDE_SYNC_BYTES {
            Some(Arc::clone(&self.large_writes).lock_owned().await)
        } else {
            None
        };
        Some(Permit {
            share,
            _guard: guard,
        })
    }

    fn dirty_bytes(&self) -> u64 {
        let dirty = self.state.lock().dirty();
        dirty.end.saturating_sub(dirty.start)
    }

    /// Takes over the frames of a write that has extended the segment over `extents`.
    pub(super) fn add(
        self: &Arc<Self>,
        frames: Vec<FrameContent>,
        extents: Range<Extent>,
        (at, interval): (Instant, Duration),
        permit: Permit,
    ) {
        let (mut state, end) = (self.state.lock(), extents.end);
        if state.writes.is_empty() {
            (state.durable, state.taken) = (extents.start, extents.start);
            state.written_back = extents.start.bytes;
        }
        let is_scarce = permit.share.is_scarce();
        state.writes.push_back(Write {
            frames,
            end,
            at,
            _share: permit.share,
        });
        let is_large = end.bytes - state.taken.bytes >= MAX_UNSYNCED_BYTES / DUE_DIVISOR
            || end.end_offset - state.taken.end_offset >= MAX_OFFSETS / DUE_DIVISOR;
        let due = match state.due {
            _ if is_large || is_scarce => at,
            Some(_) => at + interval,
            None => at + self.write_back.delay(interval),
        };
        if state.due.is_none_or(|earlier| due < earlier) {
            let earlier = state.due.replace(due);
            drop(state);
            self.write_back.enqueue(self, due, earlier);
        }
        self.write_back.hurry_if_short();
    }

    /// Ends the use of the file, and returns its durable extent with the frames after it.
    pub(super) fn take_frames(&self) -> (Extent, Vec<FrameContent>) {
        let mut state = self.state.lock();
        state.has_failed |= !state.writes.is_empty();
        let frames = state.writes.drain(..).flat_map(|write| write.frames);
        let frames = frames.collect();
        (state.durable, frames)
    }

    /// Notes that the file has left the queue. Returns the bytes that it has gathered there.
    pub(super) fn begin_round(&self) -> u64 {
        let mut state = self.state.lock();
        let end = state.end();
        state.due = None;
        end.bytes
            - std::mem::replace(&mut state.taken, end)
                .bytes
                .min(end.bytes)
    }

    /// Runs an operation that may report a failed write-back. That makes every later one fail, as does a cancellation.
    async fn guarded<T>(&self, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut is_in_doubt = self.syncing.lock().await;
        let result = if std::mem::replace(&mut *is_in_doubt, true) {
            Err(failed())
        } else {
            operation.await
        };
        *is_in_doubt = result.is_err();
        self.state.lock().has_failed |= result.is_err();
        self.synced.notify_waiters();
        result
    }

    async fn write_back_dirty(&self) -> io::Result<()> {
        let range = self.state.lock().dirty();
        if !range.is_empty() {
            let write = self.inner.write_back(range.clone());
            if range.end - range.start > SMALL_BYTES {
                self.write_back.watch(write).await?;
            } else {
                write.await?;
            }
            self.state.lock().written_back = range.end;
        }
        Ok(())
    }

    pub(super) async fn write_back(&self) -> io::Result<()> {
        self.guarded(self.write_back_dirty()).await
    }

    /// Runs `sync`, and frees the writes that it covers.
    async fn confirm<S>(&self, sync: impl FnOnce() -> S) -> io::Result<()>
    where
        S: Future<Output = io::Result<()>>,
    {
        let predecessor = self.state.lock().predecessor.take();
        if let Some(predecessor) = predecessor
            && !predecessor.run().await
        {
            return Err(failed());
        }
        // The limit on unsynced bytes ends the loop.
        let _guard = loop {
            let guard = self.large_writes.lock().await;
            if self.dirty_bytes() <= SMALL_BYTES {
                break guard;
            }
            drop(guard);
            self.write_back_dirty().await?;
        };
        let end = self.state.lock().end();
        sync().await?;
        let state = &mut *self.state.lock();
        // The writer has taken the frames meanwhile, and has cut them off this file.
        if state.has_failed {
            return Err(failed());
        }
        while let Some(write) = state.writes.pop_front_if(|w| w.end.bytes <= end.bytes) {
            state.durable = write.end;
        }
        Ok(())
    }

    /// Syncs, unless all writes are durable.
    pub(super) async fn sync_writes(&self) -> io::Result<()> {
        let sync = async {
            // Read first, because a file whose frames were taken looks synced too.
            let is_synced = self.durable().unsynced_since.is_none();
            if self.has_failed() {
                return Err(failed());
            }
            if is_synced {
                return Ok(());
            }
            self.confirm(|| self.inner.sync_data_in_background()).await
        };
        self.guarded(sync).await
    }
}

/// The writer's handle of a [`CachedFile`].
#[derive(Debug)]
pub(super) struct SharedFile(pub(super) Arc<CachedFile>);

#[async_trait]
impl FileHandle for SharedFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.0.inner.read_at(offset, len).await
    }

    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        if self.0.has_failed() {
            return Err(failed());
        }
        self.0.inner.write_at(offset, data).await
    }

    async fn write_and_sync_at(
        &self,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DurableWriteError> {
        let file = &self.0;
        let is_synced = || file.durable().unsynced_since.is_none();
        if !is_synced() && data.iter().map(Bytes::len).sum::<usize>() as u64 > SMALL_BYTES {
            // Only a write with a sync of its own goes to the disk in the scheduler's chunks.
            self.sync_data().await.map_err(DurableWriteError::Sync)?;
        }
        if is_synced() && !file.has_failed() {
            // Only the writer adds writes, so no sync can run beside this one.
            return file.inner.write_and_sync_at(offset, data).await;
        }
        let written = self.write_at(offset, data).await;
        written.map_err(DurableWriteError::Write)?;
        self.sync_data().await.map_err(DurableWriteError::Sync)
    }

    async fn sync_data(&self) -> io::Result<()> {
        let file = &self.0;
        file.guarded(file.confirm(|| file.inner.sync_data())).await
    }

    async fn sync_data_in_background(&self) -> io::Result<()> {
        let file = &self.0;
        let sync = || file.inner.sync_data_in_background();
        file.guarded(file.confirm(sync)).await
    }

    async fn sync_all(&self) -> io::Result<()> {
        let file = &self.0;
        file.guarded(file.confirm(|| file.inner.sync_all())).await
    }

    fn is_journaled(&self) -> bool {
        self.0.inner.is_journaled()
    }

    fn set_write_caching(&self, is_on: bool) {
        self.0.inner.set_write_caching(is_on);
    }

    async fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.0.inner.allocate(offset, len).await
    }

    async fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        self.0.inner.zero_range(offset, len).await
    }

    async fn len(&self) -> io::Result<u64> {
        self.0.inner.len().await
    }

    async fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        self.0.inner.allocated_bytes().await
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.inner.set_len(len).await
    }
}

#[cfg(test)]
mod tests;
