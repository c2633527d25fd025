//! Frames a busy log's small appends straight into the journal or its cache.
//!
//! A batch that passes its log's queue, roll and writer touches about forty allocations twice, which costs far more than its bytes.
//!
//! 1. After an append, the **writer** opens a bypass for its next bytes, and does nothing until it has closed it.
//! 2. The **owner** of the bypass appends. Each frame joins the file's pending bytes and the next commit at once.
//! 3. The **commit task** tells the owner, which makes the frames readable and acknowledges them.
//! 4. For anything else the owner stops appending and waits for those calls. The writer then takes the frames over.
//!
//! Invariant: a frame is shown only once it and all before it are as durable as the log promises.
//!
//! Rules:
//! - After a failed or refused commit, release the file before a frame is shown. A replay would write the padding of an
//!   earlier entry over it. Checked by `frames_that_the_journal_does_not_take_survive_its_replay`.
//! - A lease lasts while a frame is in flight. Checked by `a_checkpoint_keeps_the_frames_in_flight`.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use sq_sim::Instant;

use super::fs::JournaledFileSystem;
use super::handle::{Handle, SMALL_BYTES};
use crate::error::Result;
use crate::wal::{Batch, Extension, Placed, WalWriter};

/// Holds a [`Bypass`].
pub trait BypassOwner: Debug + Send + Sync {
    /// Called once for each append. Pass the arguments to [`Bypass::note`].
    fn written(&self, end: u64, at: Option<Instant>);
}

/// Tells an owner the outcome of an append. Dropping it reports a failure, so do that without a lock.
#[derive(Debug)]
pub(super) struct Receipt {
    owner: Arc<dyn BypassOwner>,
    pub(super) end: u64,
    written_at: Option<Instant>,
}

impl Receipt {
    pub(super) fn new(owner: Arc<dyn BypassOwner>, end: u64) -> Self {
        Self {
            owner,
            end,
            written_at: None,
        }
    }

    pub(super) fn confirm(mut self, now: Instant) {
        self.written_at = Some(now);
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.owner.written(self.end, self.written_at);
    }
}

/// The way past a writer. Each append carries a `T`, which comes back with its outcome.
#[derive(Debug)]
pub struct Bypass<T> {
    extension: Extension,
    file: Handle,
    in_flight: VecDeque<(Placed, Bytes, T)>,
    /// The calls of [`BypassOwner::written`] that are still to come.
    awaited: usize,
    /// The frames up to this position may be shown.
    written: u64,
    has_failed: bool,
}

impl<T> Bypass<T> {
    /// The offset of the next append.
    pub fn next_offset(&self) -> u64 {
        self.extension.next_offset()
    }

    /// The end of the appends that have come back.
    pub fn end_offset(&self) -> u64 {
        self.extension.shown_offset()
    }

    /// Their bytes and records.
    pub fn size(&self) -> (u64, u64) {
        self.extension.size()
    }

    /// Whether the owner has been told of every append.
    pub fn is_settled(&self) -> bool {
        self.awaited == 0
    }

    /// Starts an append, unless it needs the writer. `now_ms` counts from the Unix epoch.
    pub fn append(
        &mut self,
        mut batch: Batch,
        now_ms: u64,
        owner: Arc<dyn BypassOwner>,
        tag: impl FnOnce() -> T,
    ) -> Option<()> {
        let is_small = !self.has_failed && batch.frame_len() as u64 <= SMALL_BYTES;
        let service = self
            .file
            .service()
            .filter(|s| is_small && !s.is_disk_full())?;
        let (placed, padding) = self.extension.lay_out(&mut batch, now_ms)?;
        let (position, data) = (placed.position, batch.payload.as_slice());
        let bytes = if self.extension.is_cached() {
            service.cache_ahead(&self.file, position, data, padding, owner)
        } else {
            service.commit_ahead(&self.file, position, data, padding, owner)
        }?;
        self.extension.extend(&placed);
        self.in_flight.push_back((placed, bytes, tag()));
        self.awaited += 1;
        Some(())
    }

    /// Records a call of [`BypassOwner::written`]. Returns `false` if the bypass has to be closed.
    pub fn note(&mut self, end: u64, at: Option<Instant>) -> bool {
        self.awaited -= 1;
        self.has_failed |= at.is_none();
        if !self.has_failed {
            self.written = self.written.max(end);
        }
        !self.has_failed
    }

    /// Those of the appends that have not come back.
    pub fn tags_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.in_flight.iter_mut().map(|(.., tag)| tag)
    }

    /// Makes the oldest append readable, if it is written.
    pub fn pop_written(&mut self, now: Instant) -> Option<T> {
        let is_written = |(placed, ..): &mut (Placed, _, _)| placed.end <= self.written;
        let (placed, bytes, tag) = self.in_flight.pop_front_if(is_written)?;
        if self.in_flight.is_empty() {
            // The next append then uses the same memory.
            self.in_flight.clear();
        }
        self.extension.show(&placed, &bytes, now);
        Some(tag)
    }
}

impl WalWriter<JournaledFileSystem> {
    /// Opens a bypass for up to `bytes`, which must fit the segment. `None` if the next append needs the writer.
    /// Otherwise, call nothing but [`close_bypass`](Self::close_bypass) next.
    #[doc(hidden)]
    pub fn open_bypass<T>(&mut self, bytes: u64) -> Option<Bypass<T>> {
        let file = self.active_file().filter(|file| file.is_journaled())?;
        Some(Bypass {
            file: file.as_any()?.downcast_ref::<Handle>()?.clone(),
            extension: self.begin_extension(bytes)?,
            in_flight: VecDeque::with_capacity(1),
            awaited: 0,
            written: 0,
            has_failed: false,
        })
    }

    /// Takes over from a [settled](Bypass::is_settled) bypass. Returns the appends that have not come back.
    ///
    /// # Errors
    /// Those appends have failed, and the segment takes no more.
    #[doc(hidden)]
    pub async fn close_bypass<T>(&mut self, bypass: &mut Bypass<T>) -> (Vec<T>, Result<()>) {
        self.end_extension(&mut bypass.extension);
        if bypass.in_flight.is_empty() {
            return (Vec::new(), Ok(()));
        }
        let (synced, mut tags) = (self.sync_extension().await, Vec::new());
        if synced.is_ok() {
            let now = self.clock().now();
            bypass.written = u64::MAX;
            tags.extend(std::iter::from_fn(|| bypass.pop_written(now)));
            self.end_extension(&mut bypass.extension);
        }
        tags.extend(bypass.in_flight.drain(..).map(|(.., tag)| tag));
        (tags, synced)
    }
}
