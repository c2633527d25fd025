//! Write caching. The **leader** lets the **replicas** acknowledge entries from their write caches.
//!
//! 1. Choose. A segment is cached or not from its start, so a change of the setting is a planned roll. If caching is
//!    turned off, appends are synced at once.
//! 2. Append. Each replica durably marks itself before its first such answer, and syncs in the background. After an
//!    unclean stop, the mark makes it [unverified](crate::replica).
//! 3. Sync. Before anything durable refers to an offset, the leader has the replicas sync up to it. That applies to a
//!    seal, a handover and a state snapshot. The switch itself waits for nothing.
//!
//! Invariant: some replica has synced all of a sealed segment. Any other will do so, or knows that it may be short.
//!
//! Rules:
//! - Sync before a seal. A power loss could otherwise leave sealed offsets that no replica has.
//!   Checked by the planted bug `SealUnsynced`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use sq_sim::task::timeout;
use tokio::sync::oneshot;

use super::{Leader, Stream};
use crate::context::BACKLOG_TIMEOUT;
use crate::log::api::LogError;
use crate::model::entry::Entry;
use crate::model::messages::{Call, ReplicaError};

/// How long a seal waits for the other replicas once one has synced.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

pub(super) type Synced = BoxFuture<'static, Result<(), ReplicaError>>;

/// What a cached segment has yet to sync.
#[derive(Default)]
pub(super) struct Cache {
    /// The end of the last entry that was sent without a sync.
    end: u64,
    /// Some replica has synced up to here.
    synced: Arc<AtomicU64>,
}

impl Leader {
    /// Whether a new segment with this many replicas is cached.
    pub(super) fn new_cache(&self, replicas: usize) -> Option<Cache> {
        let interval = self.config.sync_interval_ms(replicas);
        interval.map(|_| Cache::default())
    }

    /// Whether the active segment needs a roll to follow the setting.
    pub(super) fn is_in_wrong_mode(&self) -> bool {
        let wanted = self.new_cache(self.active.location.replicas.len());
        self.active.cache.is_some() != wanted.is_some()
    }

    /// Changes the mode of a segment to which nothing has been sent.
    pub(super) fn choose_mode_if_empty(&mut self) {
        if self.sent == self.active.location.offsets.start && self.is_in_wrong_mode() {
            self.active.cache = self.new_cache(self.active.location.replicas.len());
        }
    }

    /// The interval with which these entries go to the active segment, unless they must be synced.
    pub(super) fn cache(&mut self, entries: &[Entry]) -> Option<u32> {
        let (cache, machine) = (self.active.cache.as_mut()?, &self.log.machine);
        let replicas = self.active.location.replicas.len();
        let interval = self.config.sync_interval_ms(replicas)?;
        let last = entries.last()?;
        entries.iter().all(|e| machine.may_cache(e)).then(|| {
            cache.end = last.end();
            interval
        })
    }

    /// The end of a segment's committed entries, if some may not be synced.
    fn unsynced<'a>(&self, stream: &'a Stream) -> Option<(&'a Cache, u64)> {
        let (cache, offsets) = (stream.cache.as_ref()?, &stream.location.offsets);
        let end = cache.end.min(self.roll.committed()).min(offsets.end);
        (end > cache.synced.load(Relaxed).max(offsets.start)).then_some((cache, end))
    }

    pub(super) fn has_unsynced(&self) -> bool {
        let mut streams = self.old.iter().chain([&self.active]);
        streams.any(|stream| self.unsynced(stream).is_some())
    }

    /// Succeeds once a replica has synced, and the others have answered or `patience` has passed.
    fn sync_segment(&self, stream: &Stream, patience: Duration) -> Option<Synced> {
        let (cache, end) = self.unsynced(stream)?;
        let (context, synced) = (Arc::clone(&self.context), Arc::clone(&cache.synced));
        let location = &stream.location;
        let replies = context.broadcast(&location.replicas, location.key, &Call::Sync(()));
        let mut replies: FuturesUnordered<_> = replies.into_iter().map(|(_, r)| r).collect();
        Some(Box::pin(async move {
            let mut outcome = Err(ReplicaError::Closed(()));
            while outcome.is_err()
                && let Some(reply) = replies.next().await
            {
                outcome = reply.map(drop);
            }
            outcome?;
            if !patience.is_zero() {
                timeout(&*context.clock, patience, replies.count()).await;
            }
            synced.fetch_max(end, Relaxed);
            Ok(())
        }))
    }

    /// Makes all committed entries durable. `None` if they are.
    fn sync_all(&self, patience: Duration) -> Option<Synced> {
        let streams = self.old.iter().chain([&self.active]);
        let syncs: Vec<_> = streams
            .filter_map(|stream| self.sync_segment(stream, patience))
            .collect();
        let is_needed = !syncs.is_empty();
        is_needed.then(|| Box::pin(async { try_join_all(syncs).await.map(drop) }) as Synced)
    }

    pub(super) fn sync_before_seal(&self) -> Option<Synced> {
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::SealUnsynced.is_planted() {
            return None;
        }
        self.sync_segment(self.old.as_ref()?, STRAGGLER_WAIT)
    }

    /// Starts `work` once all entries that are committed now are durable.
    pub(super) fn when_synced<T, W>(
        &self,
        work: impl FnOnce() -> W + Send + 'static,
    ) -> BoxFuture<'static, Result<T, ReplicaError>>
    where
        W: Future<Output = Result<T, ReplicaError>> + Send + 'static,
    {
        match self.sync_all(Duration::ZERO) {
            None => Box::pin(work()),
            Some(synced) => Box::pin(async {
                synced.await?;
                work().await
            }),
        }
    }

    /// Begins a sync for which nothing waits, because the entries' own interval may be long.
    pub(super) fn hasten_sync(&mut self) {
        if let Some(synced) = self.sync_all(Duration::ZERO) {
            self.calls.push(Box::pin(synced.map(|_| None)));
        }
    }

    /// Syncs for a writer that relies on every replica.
    pub(super) fn sync_for(&mut self, reply: oneshot::Sender<Result<(), LogError>>) {
        let synced = self.sync_all(BACKLOG_TIMEOUT);
        self.calls.push(Box::pin(async {
            let outcome = futures_util::future::OptionFuture::from(synced).await;
            let _ = reply.send(outcome.transpose().map(drop).map_err(LogError::from));
            None
        }));
    }
}
