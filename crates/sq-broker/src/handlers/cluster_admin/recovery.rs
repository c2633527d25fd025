//! Lists offline partitions, and recovers one that lost an open segment.

use anyhow::Context;
use futures_util::StreamExt;
use sq_meta::{PartitionId, TopicId};
use sq_protocol::admin::cluster::{OfflinePartition, RecoveredPartition};
use sq_replication::{RecoveryError, Replicator};

use super::local_recovery;
use super::segments::find_topic;
use crate::broker::Broker;

const CONCURRENT_CHECKS: usize = 32;

/// The partitions without a live leader, those of internal topics included.
pub(super) async fn list(this: &Broker) -> anyhow::Result<Vec<OfflinePartition>> {
    let Some(replicator) = this.replicator() else {
        return Ok(local_recovery::list(this).await);
    };
    this.topics.catch_up().await;
    let liveness = replicator.cluster().liveness().borrow().clone();
    anyhow::ensure!(liveness.in_session, "the broker cannot reach a controller");
    let mut checks = Vec::new();
    for topic in this.meta.applied().topics().filter(|t| !t.name.is_held()) {
        for (partition, chain) in (0..).zip(&topic.partitions) {
            if !chain.elected || !liveness.alive.contains(&chain.leader) {
                let (name, topic) = (topic.name.to_string(), topic.id);
                checks.push(check(replicator, name, PartitionId { topic, partition }));
            }
        }
    }
    let checks = futures_util::stream::iter(checks).buffered(CONCURRENT_CHECKS);
    let mut offline: Vec<_> = checks.collect().await;
    offline.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    Ok(offline)
}

async fn check(replicator: &Replicator, topic: String, id: PartitionId) -> OfflinePartition {
    let outcome = match replicator.find_log(id) {
        Some(log) => Some(Box::pin(log.check_lost()).await),
        None => None,
    };
    let (state, waiting_for) = match outcome {
        Some(Ok(())) => ("lost", Vec::new()),
        Some(Err(RecoveryError::MayReturn(ids))) => ("waiting", ids.iter().map(|b| b.0).collect()),
        Some(Err(RecoveryError::NotNeeded)) => ("electing", Vec::new()),
        Some(Err(RecoveryError::Failed(_))) | None => ("unknown", Vec::new()),
    };
    OfflinePartition {
        topic,
        partition: id.partition,
        state: state.to_owned(),
        waiting_for,
        reason: None,
    }
}

pub(super) async fn recover(
    this: &Broker,
    topic: String,
    partition: u32,
    dry_run: bool,
) -> anyhow::Result<RecoveredPartition> {
    let Some(replicator) = this.replicator() else {
        return local_recovery::recover(this, topic, partition, dry_run).await;
    };
    this.topics.catch_up().await;
    let state = this.meta.applied().keep();
    let id = PartitionId {
        topic: find_topic(&state, &topic)?.id,
        partition,
    };
    let (chain, log) = (state.partition(id).zip(replicator.find_log(id)))
        .with_context(|| format!("topic {topic} has no partition {partition}"))?;
    state.check_may_lose(id.topic).map_err(anyhow::Error::msg)?;
    let recovery = log.recover(dry_run).await.map_err(|error| {
        let is_online = error == RecoveryError::NotNeeded;
        let losses = is_online.then(|| super::losses::mention(&state, id));
        let losses = losses.unwrap_or_default();
        anyhow::anyhow!("cannot recover {topic}/{partition}: {error}{losses}")
    })?;

    let live = chain.sealed.iter().filter(|s| s.end > chain.log_start);
    let lost_sealed = (state.archived(id).chain(live))
        .filter(|s| s.base < s.end && s.segment.replicas.iter().all(|b| state.is_removed(b)));
    Ok(RecoveredPartition {
        topic,
        partition,
        dry_run,
        leader_epoch: recovery.epoch,
        next_offset: recovery.lost.last().map_or(0, |lost| lost.end),
        lost: recovery.lost,
        lost_sealed: lost_sealed.map(|s| s.base..s.end).collect(),
        state_log: state_log(this, id.topic),
        reason: None,
    })
}

/// The coordinator whose state log the topic is.
pub(super) fn state_log(this: &Broker, topic: TopicId) -> Option<String> {
    let topics = this.topics.current();
    [("groups", "group"), ("transactions", "transaction")]
        .into_iter()
        .find(|(kind, _)| topics.internal(kind).map(|log| log.record.id) == Some(topic))
        .map(|(_, name)| name.to_owned())
}
