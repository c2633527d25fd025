//! Reports lost replicas, whether or not anyone reads them: this broker's missing files, and the
//! segments whose replicas were all decommissioned.

use std::sync::Arc;
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState, PartitionId, Segment};

use super::{Replicator, ReplicatorConfig};
use crate::context::Context;
use crate::model::messages::Call;
use crate::model::segment::{SegmentKey, lost_offsets};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPEAT_AFTER: Duration = Duration::from_hours(1);
/// The most partitions that one round names.
const MAX_LINES: usize = 100;

impl Replicator {
    /// Like [`damaged_replicas`](Self::damaged_replicas), once the start-up search for missing
    /// files has ended.
    pub fn checked_damage(&self) -> Option<usize> {
        self.store.totals.checked_damage()
    }

    /// Asks a broker whether it has all its replicas, as far as it knows. `None` without an answer.
    #[boxed]
    pub async fn is_intact(&self, broker: BrokerId) -> Option<bool> {
        if broker == self.cluster().id() {
            return Some(self.unverified_replicas() == 0 && self.checked_damage() == Some(0));
        }
        // A roll of an unknown segment does nothing, but its response carries the peer's report.
        let call = self
            .context
            .call(broker, SegmentKey::default(), &Call::Roll(()));
        let report = call.await.ok()?.report;
        Some(report.is_none_or(|report| !report.may_lack_replicas))
    }

    /// On a new member, ends the repair delay of those that are down, as its peers did when it joined.
    pub fn succeed_down_members(&self) {
        self.context.succeed_down_members();
    }

    /// The settings that it was opened with.
    pub fn config(&self) -> &ReplicatorConfig {
        &self.config
    }
}

pub(super) async fn log_lost_segments(context: Arc<Context>) {
    let (mut known, mut repeat_at) = (0, Duration::MAX);
    loop {
        context.clock.sleep(CHECK_INTERVAL).await;
        let (state, now) = (context.cluster.applied(), context.node.now());
        let removed = state.members().filter(|m| state.is_removed(m.id)).count();
        if removed > known || now >= repeat_at {
            (known, repeat_at) = (removed, now + REPEAT_AFTER);
            log(&state);
        }
    }
}

fn log(state: &MetaState) {
    let is_lost = |segment: &Segment| segment.replicas.iter().all(|id| state.is_removed(id));
    let topics = state.topics().filter(|topic| !topic.name.is_held());
    let chains = topics.flat_map(|topic| {
        let indexed = (0..).zip(&topic.partitions);
        indexed.map(move |(partition, chain)| (topic, partition, chain))
    });
    let losses = chains.filter_map(|(topic, partition, chain)| {
        let live = chain.sealed.iter();
        let live = live.filter(|s| s.base.max(chain.log_start) < s.end);
        let archived = state.archived(PartitionId {
            topic: topic.id,
            partition,
        });
        let mut segments = archived.chain(live).filter(|s| is_lost(&s.segment));
        let loss = if chain.open_segments().any(is_lost) {
            format!(
                "an open segment is lost, because all its replicas were decommissioned; the \
                 partition stays offline until you run `sq topic recover {} --partition {partition}`",
                topic.name
            )
        } else {
            let first = segments.next()?;
            let more = match segments.count() {
                0 => String::new(),
                count => format!("; {count} later segments are lost too, see `sq topic segments TOPIC`"),
            };
            lost_offsets(&(first.base..first.end)) + &more
        };
        Some((topic, partition, loss))
    });
    for (topic, partition, loss) in losses.take(MAX_LINES) {
        tracing::error!(topic = %topic.name, partition, "{loss}");
    }
}
