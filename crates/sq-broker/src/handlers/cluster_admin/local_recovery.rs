//! Lists a standalone broker's offline partitions, and brings back one that lost files.

use anyhow::{Context, bail};
use sq_partition::local::offline::OpenOutcome;
use sq_protocol::admin::cluster::{OfflinePartition, RecoveredPartition};

use super::recovery::state_log;
use super::segments::find_topic;
use crate::broker::Broker;

/// The partitions whose logs are not open, those of internal topics included.
pub(super) async fn list(this: &Broker) -> Vec<OfflinePartition> {
    let topics: Vec<_> = this.topics.current().in_use().cloned().collect();
    let mut offline = Vec::new();
    for topic in topics {
        for (partition, log) in (0..).zip(topic.partitions()) {
            let (state, reason) = match log.last_open().await {
                OpenOutcome::Online | OpenOutcome::GaveUp(_) => continue,
                OpenOutcome::Lost(loss) => ("lost", loss.reason),
                OpenOutcome::Failed(reason) => ("failed", reason),
                OpenOutcome::Opening => ("opening", "its log is being read".to_owned()),
            };
            offline.push(OfflinePartition {
                topic: topic.record.name.to_string(),
                partition,
                state: state.to_owned(),
                waiting_for: Vec::new(),
                reason: Some(reason),
            });
        }
    }
    offline.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    offline
}

/// Tries to open the log first, so that nothing is given up if its files have returned.
pub(super) async fn recover(
    this: &Broker,
    topic: String,
    partition: u32,
    dry_run: bool,
) -> anyhow::Result<RecoveredPartition> {
    let id = find_topic(&this.meta.applied(), &topic)?.id;
    let may_lose = this.meta.applied().check_may_lose(id);
    let stored = (this.topics.current().in_use())
        .find(|stored| stored.record.id == id)
        .cloned();
    let log = stored
        .and_then(|stored| stored.partitions().get(partition as usize).cloned())
        .with_context(|| format!("topic {topic} has no partition {partition}"))?;
    let loss = match log.retry_open(!dry_run && may_lose.is_ok()).await {
        OpenOutcome::Online => {
            let id = sq_meta::PartitionId {
                topic: id,
                partition,
            };
            let losses = super::losses::mention(&this.meta.applied(), id);
            bail!("{topic}/{partition} is online, so there is nothing to recover{losses}")
        }
        OpenOutcome::Opening => bail!("{topic}/{partition} is still opening; try again"),
        OpenOutcome::Failed(reason) => bail!("cannot recover {topic}/{partition}: {reason}"),
        OpenOutcome::GaveUp(loss) => loss,
        OpenOutcome::Lost(loss) => {
            may_lose.map_err(anyhow::Error::msg)?;
            anyhow::ensure!(
                dry_run,
                "cannot recover {topic}/{partition}: {}",
                loss.reason
            );
            loss
        }
    };
    let offsets = Some(loss.offsets).filter(|offsets| !offsets.is_empty());
    Ok(RecoveredPartition {
        topic,
        partition,
        dry_run,
        leader_epoch: log.leader_epoch().unsigned_abs() + u32::from(dry_run),
        next_offset: (log.reader_now()).map_or(loss.end_offset, |reader| reader.end_offset()),
        lost: Vec::from_iter(offsets),
        lost_sealed: Vec::new(),
        state_log: state_log(this, id),
        reason: Some(loss.reason),
    })
}
