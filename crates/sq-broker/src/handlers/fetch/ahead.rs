//! Reading ahead for a consumer that catches up.
//!
//! Such a consumer asks for the next batches once it has taken apart the last ones, and in between the
//! broker would do nothing for it. So where an answer was filled from one partition, the broker reads
//! on from its end once the answer is sent, and the next fetch finds its batches read. Not before: on a
//! processor that the client needs, it would hold up the client that takes the answer.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sq_sim::{Clock, FileSystem};
use tokio::sync::oneshot;

use crate::cluster::metadata::TopicId;
use crate::partition::{PartitionReader, StoredBatch};
use crate::util::budget::{Budget, MemoryPermit};

/// How long memory is held for an answer that is still being sent, and then for a fetch that does not come.
const PATIENCE: Duration = Duration::from_secs(1);

/// An answer below this is not worth the effort, in bytes.
const LEAST_BYTES: usize = 128 << 10;

/// What is read ahead, and with which limit. A topic that takes the name of a deleted one has an id of
/// its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) topic: TopicId,
    pub(super) partition: i32,
    pub(super) offset: u64,
    /// Bytes that the fetch has room for.
    pub(super) room: usize,
}

/// Frames, and the part of the fetch memory that they take.
type Ready = (Vec<StoredBatch>, MemoryPermit);

/// What is read ahead for a connection: one place at most.
#[derive(Debug, Default)]
pub struct ReadAhead(Mutex<Option<Planned>>);

/// Dropped, nothing is read, or what was read is forgotten.
#[derive(Debug)]
struct Planned {
    place: Place,
    /// Has it begin; `None` once it did.
    go: Option<oneshot::Sender<()>>,
    /// Asks for what was read.
    call: oneshot::Sender<oneshot::Sender<Ready>>,
}

impl ReadAhead {
    /// Whether a fetch that had `bytes` of its `room` filled will want more of the same at once.
    pub(super) fn is_worth_it(bytes: usize, room: usize) -> bool {
        bytes >= LEAST_BYTES && bytes >= room / 2
    }

    /// Is going to read at a place [in time](Self::go), and forgets what was read at another. Does nothing where
    /// memory is short.
    pub(super) fn plan<F: FileSystem>(
        &self,
        place: Place,
        reader: PartitionReader<F>,
        memory: &Budget,
        clock: Arc<dyn Clock>,
    ) {
        if memory.is_wanted() {
            return;
        }
        let Some(held) = memory.try_take(place.room) else {
            return;
        };
        let (call, called) = oneshot::channel();
        let (go, begins) = oneshot::channel();
        *self.lock() = Some(Planned {
            place,
            go: Some(go),
            call,
        });
        tokio::spawn(async move {
            let begins = tokio::select! {
                biased;
                // An error means that the connection is gone, or reads elsewhere.
                begins = begins => begins.is_ok(),
                () = clock.sleep(PATIENCE) => false,
            };
            if !begins {
                return;
            }
            let end = reader.high_watermark();
            // A fetch that meets the error itself reports it.
            let Ok(batches) = reader.read(place.offset, place.room).await else {
                return;
            };
            let next = batches.last().map_or(end, |batch| batch.end_offset);
            let called = async {
                // An error means that the connection is gone, or reads elsewhere.
                let Ok(answer) = called.await else {
                    return;
                };
                // Where the log has grown beyond what was all of it, the fetch gets more if it reads by itself.
                if next < end || next == reader.high_watermark() {
                    let _ = answer.send((batches, held));
                } else {
                    // The memory is free before the fetch looks for some.
                    drop((batches, held));
                }
            };
            tokio::select! {
                biased;
                () = called => {}
                () = clock.sleep(PATIENCE) => {}
            }
        });
    }

    /// The answer is sent: has what is planned begin.
    pub fn go(&self) {
        if let Some(go) = self.lock().as_mut().and_then(|planned| planned.go.take()) {
            // An error means that the runtime ends.
            let _ = go.send(());
        }
    }

    /// What was read ahead at this place, if anything was.
    pub(super) async fn take(&self, place: Place) -> Option<Ready> {
        // The fetch was sent before the last answer had arrived.
        self.go();
        let planned = self.lock().take_if(|planned| planned.place == place)?;
        let call = planned.call;
        let (answer, answered) = oneshot::channel();
        call.send(answer).ok()?;
        answered.await.ok()
    }

    /// Forgets what none of these places is about.
    pub(super) fn forget_unless(&self, wanted: impl FnOnce(&Place) -> bool) {
        let mut ahead = self.lock();
        if ahead
            .as_ref()
            .is_some_and(|planned| !wanted(&planned.place))
        {
            *ahead = None;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Planned>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
