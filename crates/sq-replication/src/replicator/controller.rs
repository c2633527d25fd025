//! Tasks that act only on the metadata leader: nominating and balancing partition leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use sq_meta::{BrokerId, PartitionId};
use sq_sim::CollectMap;
use sq_sim::task::timeout;

use crate::context::Context;
use crate::model::leadership::{Rates, failovers, rebalance, return_to_pins};
use crate::model::messages::{Call, ReplicaError};
use crate::model::segment::SegmentKey;

const FAILOVER_INTERVAL: Duration = Duration::from_millis(250);
/// Leaders move only after every broker's health has been stable for this long.
const BALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a partition must have been busy before its rate moves it. A burst is over by then.
const SUSTAINED: Duration = Duration::from_mins(1);
/// How long a busy partition that has moved stays where it is, whatever its rate.
const REST: Duration = Duration::from_mins(5);
pub(super) const CONCURRENT_TRANSFERS: usize = 64;

pub(super) async fn replace_dead_leaders(context: Arc<Context>) {
    let mut changes = context.health.subscribe();
    loop {
        timeout(&*context.clock, FAILOVER_INTERVAL, changes.changed()).await;
        let health = context.health();
        let is_dead_leader = |broker: &BrokerId| {
            !health.is_alive(*broker) && context.cluster.applied().load(*broker).leaderships > 0
        };
        if !context.cluster.is_controller()
            || !health.in_session
            || !health.brokers.keys().any(is_dead_leader)
        {
            continue;
        }
        let operations = failovers(&context.cluster.applied(), &health);
        if !operations.is_empty() {
            tracing::info!(
                partitions = operations.len(),
                "leader is down; starting failover"
            );
            context
                .cluster
                .count_incident(|counts| counts.failovers += operations.len() as u64);
            // The next round repeats whatever fails.
            join_all(
                operations
                    .into_iter()
                    .map(|operation| context.cluster.propose(operation)),
            )
            .await;
        }
    }
}

pub(super) async fn balance_leaders(context: Arc<Context>) {
    let mut changes = context.health.subscribe();
    let mut rests_until = BTreeMap::new();
    // The revision at which a cluster without busy partitions needed no transfer.
    let mut settled = None;
    loop {
        let news = timeout(&*context.clock, BALANCE_INTERVAL, changes.changed()).await;
        if news.is_some() || !context.cluster.is_controller() {
            rests_until.clear();
            settled = None;
            continue;
        }
        let Ok(rates) = rates(&context).await else {
            continue;
        };
        let idle_at = rates
            .is_empty()
            .then(|| context.cluster.applied().revision());
        if idle_at.is_some() && idle_at == settled {
            continue;
        }
        let now = context.node.now();
        rests_until.retain(|id, until| now < *until || rates.contains_key(id));
        for id in rates.keys() {
            rests_until.entry(*id).or_insert(now + SUSTAINED);
        }
        let is_resting = |id| rests_until.get(&id).is_some_and(|until| now < *until);
        // Only now, so that the wait for a sustained rate does not begin again after a pause.
        let transfers = if context.cluster.applied().is_balancing_paused() {
            return_to_pins(&context.cluster.applied(), &context.health())
        } else {
            rebalance(
                &context.cluster.applied(),
                &context.health(),
                &rates,
                is_resting,
            )
        };
        settled = idle_at.filter(|_| transfers.is_empty());
        let busy = transfers.iter().filter(|(id, _)| rates.contains_key(id));
        rests_until.extend(busy.map(|(id, _)| (*id, now + REST)));
        for group in transfers.chunks(CONCURRENT_TRANSFERS) {
            if changes.has_changed().unwrap_or(true) {
                break;
            }
            tracing::info!(partitions = group.len(), "rebalancing leaders");
            join_all(
                group
                    .iter()
                    .map(|(id, to)| transfer(&context, *id, *to, BALANCE_INTERVAL)),
            )
            .await;
        }
    }
}

/// Asks the leaders how busy their partitions are.
async fn rates(context: &Arc<Context>) -> Result<Rates, ReplicaError> {
    let health = context.health();
    let ask = |broker| context.call(broker, SegmentKey::default(), &Call::Rates(()));
    let answers = try_join_all(health.fit_to_lead().map(ask)).await?;
    let rates = answers.into_iter().flat_map(|answer| answer.amounts);
    Ok(rates
        .map(|rate| (rate.key.partition(), rate.value))
        .collect_map())
}

/// Asks the leader to drain and hand over. Returns whether `to` leads within `timeout`.
pub(super) async fn transfer(
    context: &Arc<Context>,
    id: PartitionId,
    to: BrokerId,
    timeout: Duration,
) -> bool {
    let mut metadata = context.cluster.watch();
    let moved = async {
        let chain = context.cluster.applied().partition(id).cloned()?;
        if chain.leader != to {
            context
                .call(
                    chain.leader,
                    SegmentKey::of(id, &chain.active.segment),
                    &Call::Transfer(to.0),
                )
                .await
                .ok()?;
        }
        let moved = metadata.wait_for(|state| {
            state
                .partition(id)
                .is_some_and(|chain| chain.elected && chain.leader == to)
        });
        moved.await.ok().map(drop)
    };
    sq_sim::task::timeout(&*context.clock, timeout, moved)
        .await
        .flatten()
        .is_some()
}
