//! Writes entries to a segment that no leader task drives: a copied tail, or an archive segment.
//!
//! The first write creates the replica, and queues with all others that do. After the loss of a leader
//! of many partitions, that queue is long. A fixed time limit would then count a working broker as
//! failed, and the retry would queue behind the abandoned write.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{BrokerId, ReplicaSet};
use tokio::sync::mpsc;

use crate::context::{BACKLOG_TIMEOUT, Context, RECENT_PROGRESS};
use crate::model::messages::{Append, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::peer::{Answer, Ticket};

/// The time limit while the broker completes no other append.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

impl Context {
    /// Sends entries to every replica, and waits for each while its broker completes other appends.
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
        let (mut since, mut wait) = (self.node.now(), APPEND_TIMEOUT);
        let progress = self.progress(broker);
        while !wait.is_zero() {
            match self.within(wait, answers.recv()).await.flatten() {
                Some((_, Answer::Final(response))) => {
                    return self
                        .read_response(broker, response)
                        .map(|_| progress.record(self.node.now()))
                        .inspect_err(|error| self.report_failure(broker, error));
                }
                Some((_, Answer::Queued)) => (since, wait) = (self.node.now(), APPEND_TIMEOUT),
                None => {
                    let until = (since + BACKLOG_TIMEOUT).min(progress.last() + RECENT_PROGRESS);
                    wait = until.saturating_sub(self.node.now());
                }
            }
        }
        let error = ReplicaError::unavailable("the write timed out");
        self.report_failure(broker, &error);
        Err(error)
    }
}
