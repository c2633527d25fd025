//! Collects the replicas' answers for one segment, and wakes the leader only when it can act.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_meta::{BrokerId, ReplicaSet};

use super::LeaderCell;
use crate::context::Context;
use crate::model::messages::ReplicaError;
use crate::peer::{Answer, Recipient};
use crate::progress::Progress;

/// The token of an append is its end offset.
pub(super) struct Acks {
    context: Arc<Context>,
    leader: Arc<LeaderCell>,
    pub(super) state: Mutex<State>,
}

pub(super) struct State {
    pub(super) replicas: Vec<Replica>,
    /// Those that the leader has yet to see.
    pub(super) failures: Vec<(BrokerId, ReplicaError)>,
    /// When a replica that holds back the commit last reported that its queue moves.
    pub(super) queue_moved_at: Duration,
}

pub(super) struct Replica {
    pub(super) broker: BrokerId,
    pub(super) synced: u64,
    /// When it was first seen behind the leader's own copy, without an answer since.
    pub(super) lagging_since: Option<Duration>,
    pub(super) progress: Progress,
}

impl State {
    /// The end of what every replica has synced.
    pub(super) fn durable(&self) -> Option<u64> {
        self.replicas.iter().map(|replica| replica.synced).min()
    }

    pub(super) fn synced_by(&self, broker: BrokerId) -> Option<u64> {
        let replica = self.replicas.iter().find(|r| r.broker == broker);
        replica.map(|replica| replica.synced)
    }
}

impl Acks {
    pub(super) fn new(
        context: &Arc<Context>,
        leader: &Arc<LeaderCell>,
        replicas: &ReplicaSet,
        synced: u64,
    ) -> Self {
        let replica = |broker| Replica {
            broker,
            synced,
            lagging_since: None,
            progress: context.progress(broker),
        };
        Self {
            context: Arc::clone(context),
            leader: Arc::clone(leader),
            state: Mutex::new(State {
                replicas: replicas.iter().map(replica).collect(),
                failures: Vec::new(),
                queue_moved_at: Duration::ZERO,
            }),
        }
    }

    /// Records that a replica has synced up to `end`, or else that its queue has moved. Returns
    /// whether more is durable.
    fn advance(&self, broker: BrokerId, end: Option<u64>) -> bool {
        let (now, state) = (self.context.node.now(), &mut *self.state.lock());
        let durable = state.durable();
        if let Some(replica) = state.replicas.iter_mut().find(|r| r.broker == broker) {
            replica.lagging_since = None;
            replica.progress.record(now);
            if end.is_none() {
                replica.progress.record_backlog(now);
            }
            match end {
                Some(end) => replica.synced = replica.synced.max(end),
                None if Some(replica.synced) == durable => state.queue_moved_at = now,
                None => {}
            }
        }
        state.durable() > durable
    }
}

impl Recipient for Acks {
    fn receive(&self, from: BrokerId, end: u64, answer: Answer) {
        let is_plain = matches!(&answer, Answer::Final(Ok(response)) if response.is_empty());
        let is_news = match answer {
            Answer::Queued => self.advance(from, None),
            Answer::Final(_) if is_plain => self.advance(from, Some(end)),
            Answer::Final(response) => match self.context.read_response(from, response) {
                Ok(_) => self.advance(from, Some(end)),
                Err(error) => {
                    self.state.lock().failures.push((from, error));
                    true
                }
            },
        };
        #[cfg(feature = "mutants")]
        let is_news = is_news || crate::mutants::Mutant::ReadLocalEnd.is_planted();
        if is_news && is_plain {
            self.leader.acknowledge();
        } else if is_news {
            self.leader.wake_task.notify_one();
        }
    }
}
