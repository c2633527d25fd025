//! Reads that start before a pass needs them, and keep their batches for it.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use sq_partition::PartitionReader;
use sq_sim::task;
use sq_util::budget::Budget;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::background::{BackgroundReads, Ready, size_bytes, top_up};
use super::rack::Redirects;
use super::request::ReadPosition;
use super::session::SessionSlot;
use super::short_polls::ShortPolls;
use crate::broker::Broker;
use crate::lag::Fetcher;
use crate::wakeups::SharedTimer;

/// How long the batches are kept for the next fetch.
const HOLD_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A small read, which starts at once.
    ThisPass,
    /// These take turns. Several large reads at once would make a fast disk pass for a slow one.
    NextFetch,
}

/// What a connection's reads for its next fetch share.
#[derive(Debug, Default)]
struct NextFetch {
    turn: tokio::sync::Mutex<()>,
    used: AtomicUsize,
}

/// A connection's read-ahead, its reads from other brokers, its fetch session, its redirects and its positions.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// At most one for each partition.
    planned: Mutex<Vec<Planned>>,
    next_fetch: Arc<NextFetch>,
    /// For the wait of a long poll.
    pub(super) timer: SharedTimer,
    pub(super) background: BackgroundReads,
    pub(super) session: SessionSlot,
    pub(super) redirects: Redirects,
    pub(super) fetcher: OnceLock<Arc<Fetcher>>,
    pub(in crate::handlers) short_polls: ShortPolls,
}

/// Dropping this discards the result.
#[derive(Debug)]
struct Planned {
    place: ReadPosition,
    /// Requests the result.
    call: oneshot::Sender<()>,
    task: JoinHandle<Option<Ready>>,
}

impl ReadAhead {
    /// How many reads for a next fetch have been used since the last call.
    pub(super) fn take_used(&self) -> usize {
        self.next_fetch.used.swap(0, Relaxed)
    }

    /// Starts a read. Skipped if memory is short, or the partition has one.
    pub(super) fn plan(
        &self,
        broker: &Broker,
        place: ReadPosition,
        reader: PartitionReader,
        memory: &Budget,
        purpose: Purpose,
    ) {
        let mut planned = self.planned.lock();
        if memory.is_wanted() || planned.iter().any(|p| p.place.is_same_partition(&place)) {
            return;
        }
        let Some(mut held) = memory.try_take(place.room) else {
            return;
        };
        let (call, mut called) = oneshot::channel();
        let (reads, clock) = (Arc::clone(&broker.large_reads), Arc::clone(&broker.clock));
        let memory = memory.clone();
        let shared = (purpose == Purpose::NextFetch).then(|| Arc::clone(&self.next_fetch));
        // Not in the rounds, where it would wait while the response is copied into the socket.
        let task = task::spawn(async move {
            let mut turn = None;
            if let Some(shared) = &shared {
                tokio::select! {
                    biased;
                    // A fetch must not wait for the slow read of another partition. An error means that none will come.
                    call = &mut called => call.ok()?,
                    taken = shared.turn.lock() => turn = Some(taken),
                }
            }
            let end = reader.high_watermark();
            // A fetch that meets the error itself reports it.
            let batches = place.read(&reader, &reads).await.ok()?;
            drop(turn);
            // The first batch may exceed the room.
            top_up(&mut held, size_bytes(&batches), &memory).then_some(())?;
            if !called.is_terminated() {
                task::timeout(&*clock, HOLD_TIME, called).await?.ok()?;
            }
            if let Some(shared) = shared {
                shared.used.fetch_add(1, Relaxed);
            }
            // If the read reached the end and the log has grown since, a fresh read returns more.
            let next = batches.last().map_or(end, |batch| batch.end_offset);
            (next < end || next == reader.high_watermark()).then_some((batches, held))
        });
        planned.push(Planned { place, call, task });
    }

    /// Takes the batches read ahead at `place`, if any.
    pub(super) async fn take(&self, place: ReadPosition) -> Option<Ready> {
        self.claim(place)?.await
    }

    /// Asks for the batches read ahead at `place`, if any. The read may still fail.
    pub(super) fn claim(
        &self,
        place: ReadPosition,
    ) -> Option<impl Future<Output = Option<Ready>> + use<>> {
        let mut planned = self.planned.lock();
        let Planned { call, task, .. } = planned.extract_if(.., |p| p.place == place).next()?;
        call.send(()).ok()?;
        Some(async { task.await.ok()? })
    }

    /// Discards the reads whose positions are not `wanted`.
    pub(super) fn forget_unless(&self, wanted: impl Fn(&ReadPosition) -> bool) {
        self.planned.lock().retain(|planned| wanted(&planned.place));
    }
}
