//! Batches this broker's proposals and forwards them to the controller, one batch at a time.
//!
//! 1. The **proposer** takes the queued operations and gives the batch an id: broker, session and
//!    sequence number.
//! 2. It sends the batch to the **controller**, which appends it to the metadata log. After a
//!    failure or a change of controller, it sends it again with the same id.
//! 3. The **local state machine** reports the outcomes as it applies the entry, so they never cross
//!    the network.
//!
//! An entry that arrives inside a Raft snapshot has no outcome. Those of its operations that are
//! safe to repeat are then proposed under a new id.
//!
//! Invariant: an id is applied at most once, and a caller gets an outcome only after the local state
//! includes its operation.

use std::time::Duration;

use bytes::Bytes;
use sq_meta::codec::operation::encode;
use sq_meta::internal::Change;
use sq_meta::{MAX_BATCH_DEPTH, MAX_OPERATION_BYTES, Operation, Outcome, ProposalId, Rejection};
use sq_sim::FileSystem;
use tokio::sync::{mpsc, oneshot};

use super::messages::{Forward, Request, Response};
use super::service::Service;
use super::{Cluster, TICK};

pub(super) const MAX_QUEUED: usize = 4096;
/// A batch takes no more operations once it has this size.
const BATCH_BYTES: usize = 128 << 10;
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

type Decision = Result<Outcome, Rejection>;

pub(super) struct Pending {
    operation: Operation,
    bytes: usize,
    reply: oneshot::Sender<Decision>,
}

impl Pending {
    pub(super) fn new(
        operation: Operation,
    ) -> Result<(Self, oneshot::Receiver<Decision>), Rejection> {
        // Leaves room for the enclosing batch, so that one operation cannot fail its neighbors.
        let bytes = operation
            .fits_depth(MAX_BATCH_DEPTH - 1)
            .then(|| encode(&operation).len());
        let bytes = bytes
            .filter(|bytes| bytes + 2 * BATCH_BYTES <= MAX_OPERATION_BYTES)
            .ok_or(Rejection::TooLarge)?;
        let (reply, outcome) = oneshot::channel();
        Ok((
            Self {
                operation,
                bytes,
                reply,
            },
            outcome,
        ))
    }
}

impl<F: FileSystem> Service<F> {
    pub(super) async fn run_proposer(self, session: u64, mut queue: mpsc::Receiver<Pending>) {
        let mut id = ProposalId {
            broker: self.cluster.id(),
            session,
            sequence: 0,
        };
        while let Some(first) = queue.recv().await {
            let (mut operations, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
            let queued = std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok()));
            for pending in queued.filter(|pending| !pending.reply.is_closed()) {
                operations.push(pending.operation);
                replies.push(pending.reply);
                bytes += pending.bytes;
                if bytes >= BATCH_BYTES {
                    break;
                }
            }
            let abandoned = async {
                for reply in &mut replies {
                    reply.closed().await;
                }
            };
            let decisions = tokio::select! {
                biased;
                () = abandoned => continue,
                decisions = self.commit(&mut id, operations) => decisions,
            };
            for (reply, decision) in replies.into_iter().zip(decisions) {
                // A dropped reply reports an unknown outcome.
                if let Some(decision) = decision {
                    let _ = reply.send(decision);
                }
            }
        }
    }

    /// Returns a decision for each operation, or `None` where it is unknown.
    async fn commit(
        &self,
        id: &mut ProposalId,
        operations: Vec<Operation>,
    ) -> Vec<Option<Decision>> {
        let mut decisions = vec![None; operations.len()];
        let mut open: Vec<_> = decisions.iter_mut().zip(operations).collect();
        while !open.is_empty() {
            let operations = open.iter().map(|(_, operation)| operation.clone());
            let batch = encode(&Operation::Batch(operations.collect()));
            id.sequence += 1;
            let mut outcome = self.log.outcome_of(*id);
            let outcome = tokio::select! {
                biased;
                outcome = &mut outcome => outcome.ok(),
                () = self.cluster.forward(*id, &batch) => outcome.try_recv().ok(),
            };
            if let Some(Ok(Outcome::Batch(decided))) = outcome {
                for ((slot, _), decision) in open.iter_mut().zip(decided) {
                    **slot = Some(decision);
                }
                break;
            }
            // There is no outcome if the entry arrived inside a snapshot. Repeating an operation
            // yields it, but repeating an overwrite would undo the changes made since.
            if self.cluster.state().has_applied(*id) {
                open.retain_mut(|(slot, operation)| match operation {
                    Operation::ChangeAccess(_) => {
                        **slot = Some(Ok(Outcome::Done));
                        false
                    }
                    Operation::SetTopicConfigs { .. }
                    | Operation::Internal(Change::Guarded(..) | Change::PauseBalancing(_)) => false,
                    _ => true,
                });
            }
        }
        decisions
    }
}

impl Cluster {
    /// Sends a batch until it commits, then waits for the local state to include it.
    async fn forward(&self, id: ProposalId, batch: &Bytes) {
        let request = Request::Forward(Forward {
            session: id.session,
            sequence: id.sequence,
            operation: batch.clone(),
        });
        loop {
            let controller = self.controller();
            let sending = async {
                let Some(to) = controller else {
                    return std::future::pending().await;
                };
                while !matches!(self.ask(to, request.clone()).await, Ok(Response::Done(()))) {
                    self.clock().sleep(RETRY_BACKOFF).await;
                }
            };
            tokio::select! {
                biased;
                () = sending => break,
                () = self.controller_changed(controller) => {}
            }
        }
        while !self.inner.state.borrow().has_applied(id) {
            self.clock().sleep(TICK).await;
        }
    }
}
