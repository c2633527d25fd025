//! Groups queued operations into batches, so that they share a log entry and its sync.

use tokio::sync::{mpsc, oneshot};

use crate::codec::operation::encode;
use crate::state::operation::{MAX_BATCH_DEPTH, Operation};
use crate::state::outcome::Rejection;

/// The maximum encoded size of an operation passed to [`MetaLog::propose`](crate::MetaLog::propose).
pub const MAX_OPERATION_BYTES: usize = 8 << 20;

/// Further callers wait for room in the queue, in order.
pub const MAX_QUEUED: usize = 4096;
/// A batch takes no more operations once it has this size.
const BATCH_BYTES: usize = 128 << 10;

/// A queued operation, whose caller waits for an `R`.
#[derive(Debug)]
pub struct Pending<R> {
    operation: Operation,
    bytes: usize,
    reply: oneshot::Sender<R>,
}

/// The encoded size of an operation, if it leaves room for an enclosing batch. One that does not
/// would fail its neighbors.
pub(crate) fn size_in_batch(operation: &Operation) -> Option<usize> {
    let fits = operation.fits_depth(MAX_BATCH_DEPTH - 1);
    let bytes = fits.then(|| encode(operation).len());
    bytes.filter(|bytes| bytes + 2 * BATCH_BYTES <= MAX_OPERATION_BYTES)
}

impl<R> Pending<R> {
    /// Returns the entry for the queue and the receiver of its reply.
    ///
    /// # Errors
    /// [`Rejection::TooLarge`] if the operation does not fit a batch.
    pub fn new(operation: Operation) -> Result<(Self, oneshot::Receiver<R>), Rejection> {
        let bytes = size_in_batch(&operation).ok_or(Rejection::TooLarge)?;
        Ok(Self::of_size(operation, bytes))
    }

    pub(crate) fn of_size(operation: Operation, bytes: usize) -> (Self, oneshot::Receiver<R>) {
        let (reply, receiver) = oneshot::channel();
        let pending = Self {
            operation,
            bytes,
            reply,
        };
        (pending, receiver)
    }
}

/// Waits for at least one operation whose caller still waits, and takes those queued behind it.
/// `None` once the queue is closed.
pub async fn next_batch<R>(
    queue: &mut mpsc::Receiver<Pending<R>>,
) -> Option<(Vec<Operation>, Vec<oneshot::Sender<R>>)> {
    let (mut operations, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
    while operations.is_empty() {
        let first = queue.recv().await?;
        let queued = std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok()));
        for pending in queued.filter(|pending| !pending.reply.is_closed()) {
            operations.push(pending.operation);
            replies.push(pending.reply);
            bytes += pending.bytes;
            if bytes >= BATCH_BYTES {
                break;
            }
        }
    }
    Some((operations, replies))
}
