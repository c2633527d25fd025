//! Read-ahead for consumers that are catching up.
//!
//! When one partition fills a response, the next batches are read while it is sent and the client processes it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use sq_partition::PartitionReader;
use sq_util::budget::Budget;
use tokio::sync::oneshot;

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

/// Smaller responses do not trigger a read-ahead.
const MIN_BYTES: usize = 128 << 10;

/// A connection's read-ahead, its reads from other brokers, its fetch session, its redirects and its positions.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// At most one for each partition.
    planned: Mutex<Vec<Planned>>,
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
    call: oneshot::Sender<oneshot::Sender<Ready>>,
}

impl ReadAhead {
    /// Whether a fetch that filled `bytes` of its `room` is likely to be followed by another at once.
    pub(super) fn is_worth_it(bytes: usize, room: usize) -> bool {
        bytes >= MIN_BYTES && bytes >= room / 2
    }

    /// Starts a read. Skipped if memory is short, or the partition has one.
    pub(super) fn plan(
        &self,
        broker: &Broker,
        place: ReadPosition,
        reader: PartitionReader,
        memory: &Budget,
    ) {
        let mut planned = self.planned.lock();
        if memory.is_wanted() || planned.iter().any(|p| p.place.is_same_partition(&place)) {
            return;
        }
        let Some(mut held) = memory.try_take(place.room) else {
            return;
        };
        let (call, called) = oneshot::channel();
        planned.push(Planned { place, call });
        let (reads, clock) = (Arc::clone(&broker.large_reads), Arc::clone(&broker.clock));
        let memory = memory.clone();
        sq_sim::task::spawn(async move {
            let end = reader.high_watermark();
            // A fetch that meets the error itself reports it.
            let Ok(batches) = place.read(&reader, &reads).await else {
                return;
            };
            // The first batch may exceed the room.
            if !top_up(&mut held, size_bytes(&batches), &memory) {
                return;
            }
            let next = batches.last().map_or(end, |batch| batch.end_offset);
            let called = async {
                // An error means that the connection closed or moved to another position.
                let Ok(answer) = called.await else {
                    return;
                };
                // If the read reached the end and the log has grown since, a fresh read returns more.
                if next < end || next == reader.high_watermark() {
                    let _ = answer.send((batches, held));
                } else {
                    // Release the memory before the fetch tries to reserve its own.
                    drop((batches, held));
                }
            };
            tokio::select! {
                biased;
                () = called => {}
                () = clock.sleep(HOLD_TIME) => {}
            }
        });
    }

    /// Takes the batches read ahead at `place`, if any.
    pub(super) async fn take(&self, place: ReadPosition) -> Option<Ready> {
        self.claim(place)?.await.ok()
    }

    /// Asks for the batches read ahead at `place`, if any. The read may still fail.
    pub(super) fn claim(&self, place: ReadPosition) -> Option<oneshot::Receiver<Ready>> {
        let mut planned = self.planned.lock();
        let call = planned.extract_if(.., |p| p.place == place).next()?.call;
        let (answer, answered) = oneshot::channel();
        call.send(answer).ok()?;
        Some(answered)
    }

    /// Discards the reads whose positions are not `wanted`.
    pub(super) fn forget_unless(&self, wanted: impl Fn(&ReadPosition) -> bool) {
        self.planned.lock().retain(|planned| wanted(&planned.place));
    }
}
