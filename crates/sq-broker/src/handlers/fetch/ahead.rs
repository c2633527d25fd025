//! Read-ahead for consumers that are catching up.
//!
//! When one partition fills a response, the next batches are read while the client processes it. The
//! read starts after the response is sent, so that it does not compete with the send.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, FileSystem};
use tokio::sync::oneshot;

use crate::cluster::metadata::TopicId;
use crate::partition::{PartitionReader, StoredBatch};
use crate::util::budget::{Budget, MemoryPermit};

/// How long memory is held for an answer that is still being sent, and then for a fetch that does not come.
const HOLD_TIME: Duration = Duration::from_secs(1);

/// An answer below this is not worth the effort, in bytes.
const MIN_BYTES: usize = 128 << 10;

/// The position and size of a read. The topic id tells a recreated topic from the deleted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadPosition {
    pub(super) topic: TopicId,
    pub(super) partition: i32,
    pub(super) offset: u64,
    /// Bytes that the fetch has room for.
    pub(super) room: usize,
}

/// Frames, and the part of the fetch memory that they take.
type Ready = (Vec<StoredBatch>, MemoryPermit);

/// A connection's read-ahead, for at most one position.
#[derive(Debug, Default)]
pub struct ReadAhead(Mutex<Option<Planned>>);

/// Dropped, nothing is read, or what was read is forgotten.
#[derive(Debug)]
struct Planned {
    place: ReadPosition,
    /// Has it begin; `None` once it did.
    go: Option<oneshot::Sender<()>>,
    /// Asks for what was read.
    call: oneshot::Sender<oneshot::Sender<Ready>>,
}

impl ReadAhead {
    /// Whether a fetch that had `bytes` of its `room` filled will want more of the same at once.
    pub(super) fn is_worth_it(bytes: usize, room: usize) -> bool {
        bytes >= MIN_BYTES && bytes >= room / 2
    }

    /// Plans a read that starts with [`go`](Self::go), replacing any other. Skipped if memory is short.
    pub(super) fn plan<F: FileSystem>(
        &self,
        place: ReadPosition,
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
        *self.0.lock() = Some(Planned {
            place,
            go: Some(go),
            call,
        });
        tokio::spawn(async move {
            let begins = tokio::select! {
                biased;
                // An error means that the connection is gone, or reads elsewhere.
                begins = begins => begins.is_ok(),
                () = clock.sleep(HOLD_TIME) => false,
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
                () = clock.sleep(HOLD_TIME) => {}
            }
        });
    }

    /// Starts the planned read. Call once the response is sent.
    pub fn go(&self) {
        if let Some(go) = self.0.lock().as_mut().and_then(|planned| planned.go.take()) {
            // An error means that the runtime ends.
            let _ = go.send(());
        }
    }

    /// What was read ahead at this place, if anything was.
    pub(super) async fn take(&self, place: ReadPosition) -> Option<Ready> {
        // The fetch was sent before the last answer had arrived.
        self.go();
        let planned = self.0.lock().take_if(|planned| planned.place == place)?;
        let call = planned.call;
        let (answer, answered) = oneshot::channel();
        call.send(answer).ok()?;
        answered.await.ok()
    }

    /// Discards the read-ahead unless its position is `wanted`.
    pub(super) fn forget_unless(&self, wanted: impl FnOnce(&ReadPosition) -> bool) {
        let mut ahead = self.0.lock();
        if ahead
            .as_ref()
            .is_some_and(|planned| !wanted(&planned.place))
        {
            *ahead = None;
        }
    }
}
