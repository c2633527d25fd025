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
pub(super) use sq_meta::MAX_QUEUED;
use sq_meta::codec::operation::encode;
use sq_meta::{Operation, Outcome, ProposalId, Rejection, next_batch};
use sq_sim::task::timeout;
use tokio::sync::mpsc;

use super::messages::{Forward, Request, Response};
use super::service::Service;
use super::{Cluster, PROPOSE_TIMEOUT, TICK};

/// How often a caller looks at the progress of the queue within [`PROPOSE_TIMEOUT`].
const PROGRESS_CHECKS: u32 = 10;
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

type Decision = Result<Outcome, Rejection>;

pub(super) type Pending = sq_meta::Pending<Decision>;

impl Service {
    pub(super) async fn run_proposer(self, session: u64, mut queue: mpsc::Receiver<Pending>) {
        let mut id = ProposalId {
            broker: self.cluster.id(),
            session,
            sequence: 0,
        };
        while let Some((operations, mut replies)) = next_batch(&mut queue).await {
            let abandoned = async {
                for reply in &mut replies {
                    reply.closed().await;
                }
            };
            let decisions = tokio::select! {
                biased;
                () = abandoned => continue,
                decisions = sq_sim::task::isolate(self.commit(&mut id, operations)) => decisions,
            };
            for (reply, decision) in replies.into_iter().zip(decisions.unwrap_or_default()) {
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
            if self.cluster.applied().has_applied(*id) {
                open.retain_mut(|(slot, operation)| match operation {
                    Operation::ChangeAccess(_) => {
                        **slot = Some(Ok(Outcome::Done));
                        false
                    }
                    Operation::SetTopicConfigs { .. }
                    | Operation::Guarded(..)
                    | Operation::PauseBalancing(_) => false,
                    _ => true,
                });
            }
        }
        decisions
    }
}

impl Cluster {
    /// Waits for a queued proposal. `None` once no batch of this broker has committed for
    /// [`PROPOSE_TIMEOUT`]: a caller that gave up on a moving queue would only join it again.
    pub(super) async fn while_queue_moves<T>(&self, queued: impl Future<Output = T>) -> Option<T> {
        let mut queued = std::pin::pin!(queued);
        let progress = || self.inner.state.borrow().last_proposal(self.id());
        let (mut last, mut idle) = (progress(), 0);
        while idle < PROGRESS_CHECKS {
            let done = timeout(self.clock(), PROPOSE_TIMEOUT / PROGRESS_CHECKS, &mut queued).await;
            if done.is_some() {
                return done;
            }
            let before = std::mem::replace(&mut last, progress());
            idle = if last == before { idle + 1 } else { 0 };
        }
        None
    }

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
