//! A pass's read of a replicated or tiered partition, which may need another broker or the bucket.

use std::sync::Arc;
use std::time::Duration;

use sq_partition::{PartitionReader, ReadError};
use sq_sim::Instant;
use sq_util::budget::MemoryPermit;

use super::ahead::ReadAhead;
use super::background::{Finished, State, size_bytes};
use super::read::{Found, Pass};
use super::request::ReadPosition;
use super::sleep_until;
use crate::broker::Broker;

/// The least time that a read of a local replica gets before it moves to the background. It turns
/// to another broker if it finds damage.
const LOCAL_WAIT: Duration = Duration::from_millis(100);

impl Pass {
    /// The limit of one remote read, and of those in flight before another starts. A slow one must
    /// leave memory for the other partitions.
    pub(super) fn remote_bytes(&self, broker: &Broker) -> usize {
        self.max_bytes.min(broker.fetch_memory.total_bytes() / 4)
    }

    /// The limit of one partition's read.
    pub(super) fn max_read_bytes(&self, broker: &Broker, is_remote: bool) -> usize {
        if is_remote {
            self.remote_bytes(broker)
        } else {
            self.max_bytes
        }
    }

    /// Reads a local replica, or leaves the read to the background. May lower the room of `place`.
    pub(super) async fn read_replicated(
        &mut self,
        broker: &Broker,
        ahead: &ReadAhead,
        reader: &PartitionReader,
        place: &mut ReadPosition,
        deadline: Instant,
    ) -> Result<Found, ReadError> {
        let (background, is_first) = (&ahead.background, self.bytes == 0);
        let (is_download, room) = (reader.needs_download(place.offset), place.room);
        let is_remote = is_download || reader.is_remote(place.offset);
        place.room = room.min(self.max_read_bytes(broker, is_remote));
        match background.state(place) {
            State::Finished(finished) => return self.use_finished(finished, room),
            State::Running => return Ok(Found::Later),
            State::Absent if room == 0 && !is_first => return Ok(Found::NoRoom),
            State::Absent if is_remote && background.is_full(self.remote_bytes(broker)) => {
                return Ok(Found::Later);
            }
            State::Absent => {}
        }
        let (place, planned) = (*place, ahead.claim(*place));
        let mut held = None;
        if planned.is_none() && !is_download {
            // The memory may be held by this connection's own reads, which only a response frees.
            let has_others = is_remote && !background.is_empty();
            let (bytes, waits) = (self.reservation(&place), is_first && !has_others);
            held = self.find_memory(broker, bytes, waits, deadline).await;
            if held.is_none() {
                return Ok(if has_others {
                    Found::Later
                } else {
                    Found::NoRoom
                });
            }
        }
        let (source, memory) = (reader.clone(), self.budget.clone());
        let limiter = Arc::clone(&broker.large_reads);
        let mut read = Box::pin(async move {
            if let Some(planned) = planned
                && let Some(ready) = planned.await
            {
                return Ok(ready);
            }
            if is_download {
                // Fills the cache first, so that a slow bucket holds no fetch memory.
                source.read(place.offset, 1).await?;
            }
            let held = match held {
                Some(held) => held,
                None => memory.take(place.room).await,
            };
            Ok((place.read(&source, &limiter).await?, held))
        });
        if !is_remote {
            let too_long = async {
                sleep_until(broker, deadline.max(broker.clock.now() + LOCAL_WAIT)).await;
            };
            tokio::select! {
                biased;
                ready = &mut read => {
                    return self.read_batches(broker, reader, place, Some(ready?), deadline).await;
                }
                () = too_long => {}
            }
        }
        let (memory, clock) = (self.budget.clone(), Arc::clone(&broker.clock));
        background.start(place, read, reader.clone(), memory, clock);
        Ok(Found::Later)
    }

    fn use_finished(&mut self, finished: Arc<Finished>, room: usize) -> Result<Found, ReadError> {
        let batches = finished.batches.clone();
        if self.bytes > 0 && batches.as_ref().is_ok_and(|all| size_bytes(all) > room) {
            return Ok(Found::NoRoom);
        }
        self.background.push(finished);
        Ok(Found::Batches((batches?, MemoryPermit::nothing())))
    }
}
