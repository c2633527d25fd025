//! Time limits that tell a broker with a backlog from one that hangs.
//!
//! After the loss of a leader of many partitions, the queues on the replicas are long. A fixed time
//! limit would count a working broker as failed, and the retry would queue behind the abandoned call.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{BrokerId, ReplicaSet};
use sq_sim::task::timeout;
use tokio::sync::mpsc;

use crate::context::{BACKLOG_TIMEOUT, Context};
use crate::model::messages::{Append, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::peer::{Answer, Ticket};
use crate::progress::RECENT_PROGRESS;

/// The time limit of a call to a broker that shows no backlog.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A call that succeeds after this long has waited in a queue.
const QUEUED_CALL: Duration = Duration::from_secs(1);

impl Context {
    /// The time since the threads at either end of a call to `broker` were busy.
    pub(crate) fn since_busy(&self, broker: BrokerId) -> Duration {
        let own = self.cluster.since_busy(self.cluster.id());
        own.min(self.cluster.since_busy(broker))
    }

    /// Whether calls to `broker` have lately waited in a queue that moves.
    pub(crate) fn has_backlog(&self, broker: BrokerId) -> bool {
        self.progress(broker).has_backlog(self.node.now())
            || self.since_busy(broker) < RECENT_PROGRESS
    }

    pub(crate) fn record_answer(&self, broker: BrokerId, began: Duration) {
        let now = self.node.now();
        if now >= began + QUEUED_CALL {
            self.progress(broker).record_backlog(now);
        }
    }

    /// Completes when a call to `broker` that begins now has taken too long.
    pub(crate) async fn call_timeout(&self, broker: BrokerId) {
        let deadline = self.node.now() + BACKLOG_TIMEOUT;
        self.clock.sleep(CALL_TIMEOUT).await;
        while self.has_backlog(broker) && self.node.now() < deadline {
            self.clock.sleep(RECENT_PROGRESS).await;
        }
    }

    /// Writes to a segment that no leader task drives: a copied tail, or an archive segment. Waits
    /// for each replica while its broker completes other appends.
    pub(crate) fn append_all(
        self: &Arc<Self>,
        replicas: &ReplicaSet,
        key: SegmentKey,
        append: Append,
    ) -> impl Future<Output = Result<(), ReplicaError>> + Send + use<> {
        let (tickets, answers): (Vec<_>, Vec<_>) = replicas
            .iter()
            .map(|broker| {
                let (recipient, answers) = mpsc::unbounded_channel::<(u64, Answer)>();
                (
                    Ticket::new(broker, Some(Arc::new(recipient)), 0),
                    (broker, answers),
                )
            })
            .unzip();
        self.append(key, append, tickets);
        let context = Arc::clone(self);
        async move {
            let waits: Vec<_> = answers
                .into_iter()
                .map(|(broker, answers)| context.await_append(broker, answers))
                .collect();
            join_all(waits).await.into_iter().collect()
        }
    }

    async fn await_append(
        &self,
        broker: BrokerId,
        mut answers: mpsc::UnboundedReceiver<(u64, Answer)>,
    ) -> Result<(), ReplicaError> {
        let (mut since, mut wait) = (self.node.now(), CALL_TIMEOUT);
        let progress = self.progress(broker);
        while !wait.is_zero() {
            match timeout(&*self.clock, wait, answers.recv()).await.flatten() {
                Some((_, Answer::Final(response))) => {
                    return self
                        .read_response(broker, response)
                        .map(|_| progress.record(self.node.now()))
                        .inspect_err(|error| self.report_failure(broker, error));
                }
                Some((_, Answer::Queued)) => (since, wait) = (self.node.now(), CALL_TIMEOUT),
                None => {
                    let moved_at = if self.has_backlog(broker) {
                        self.node.now()
                    } else {
                        progress.last()
                    };
                    let until = (since + BACKLOG_TIMEOUT).min(moved_at + RECENT_PROGRESS);
                    wait = until.saturating_sub(self.node.now());
                }
            }
        }
        let error = ReplicaError::unavailable("the write timed out");
        self.report_failure(broker, &error);
        Err(error)
    }
}
