//! Rebuilds a log's state on a broker that does not lead it, and so keeps none.
//!
//! 1. Ask one **replica** of each open segment for its offsets and its state snapshot. The call is
//!    a fence in the current epoch, which stops no current **leader**.
//! 2. Apply the entries after the snapshot, as a failover does. The last ones may be uncommitted,
//!    because a replica learns the high watermark only with the next append.

use std::time::Duration;

use sq_macros::boxed;
use sq_meta::Partition;
use sq_sim::task::timeout;

use super::ReplicatedLog;
use super::api::StateMachine;
use super::failover::{self, Unreadable};
use super::shared::Shared;
use crate::model::election::Ballot;
use crate::model::messages::{Call, ReplicaError};
use crate::model::segment::SegmentKey;

/// How long a replica may take before the next one is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl ReplicatedLog {
    /// Resets `machine` to the state at the end of the log. Works in any role and writes nothing.
    ///
    /// # Errors
    /// An open segment has no intact replica that answers.
    #[boxed]
    pub async fn replay_into(&self, machine: &dyn StateMachine) -> Result<(), ReplicaError> {
        let log = &self.shared;
        if attempt(log, machine).await.is_ok() {
            return Ok(());
        }
        // The log may have rolled or changed its leader.
        let caught_up = log.context.cluster.catch_up().await;
        caught_up.map_err(ReplicaError::unavailable)?;
        attempt(log, machine).await
    }
}

async fn attempt(log: &Shared, machine: &dyn StateMachine) -> Result<(), ReplicaError> {
    let deleted = || ReplicaError::unavailable("the partition is deleted");
    let chain = log.chain().ok_or_else(deleted)?;
    let ballot = ask_replicas(log, &chain).await;
    let decision = ballot.decide(&chain).map_err(ReplicaError::unavailable)?;
    failover::replay(log, machine, &chain, &decision, &ballot.snapshot).await?;
    for entry in failover::read_tail(log, &chain, &decision, &mut Unreadable::new()).await? {
        machine.apply(&entry);
    }
    Ok(())
}

/// Collects one intact answer for each open segment, from this broker's own replica if possible.
async fn ask_replicas(log: &Shared, chain: &Partition) -> Ballot {
    let (context, mut ballot) = (&log.context, Ballot::default());
    let (me, health) = (context.cluster.id(), context.health());
    // The successor comes first: once it has begun, the active segment has reached its end.
    for segment in chain.prepared.iter().chain([&chain.active.segment]) {
        let key = SegmentKey::of(log.id, segment);
        let mut brokers: Vec<_> = segment.replicas.iter().collect();
        brokers.retain(|broker| health.is_alive(*broker));
        brokers.sort_by_key(|broker| *broker != me);
        for broker in brokers {
            let reply = context.call(broker, key, &Call::Fence(chain.epoch));
            if let Some(Ok(response)) = timeout(&*context.clock, ANSWER_TIMEOUT, reply).await
                && response.extent.is_some_and(|extent| !extent.damaged)
            {
                ballot.record(chain, key.id, broker, response);
                break;
            }
        }
    }
    ballot
}
