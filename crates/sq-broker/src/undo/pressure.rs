//! Ends holds early, so that they never cost this broker a write, a repair or a new topic.
//!
//! Rules:
//! - A new limit that held data counts toward needs a release here, or a deletion would make no room.
//!   Checked by `a_held_topic_blocks_neither_a_new_one_nor_a_drain` and
//!   `a_disk_that_runs_short_gives_up_records_before_a_topic`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use sq_meta::{PartitionId, UndoChange};
use sq_partition::Partition;
use sq_replication::membership::Cluster;
use sq_sim::task::timeout;
use sq_sim::{Clock, Instant};
use sq_storage::wal::Shortage;
use sq_util::log_throttle::LogThrottle;

use super::plan::{self, Need, Rank, Victim};
use super::{ROUND, allow_compaction, held_topics, propose, release_topics, wait_for_holds};
use crate::topics::{TopicMap, Topics};

/// Released files take about this long to start going.
const SETTLE: Duration = Duration::from_secs(5);
/// How long the size of the stored records is reused, and a search that found nothing to release.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// How long holds stay for the sake of logs that are still opening.
const OPENING_WAIT: Duration = Duration::from_mins(1);
/// A disk that fills fast must keep room for this many rounds.
const ROUNDS_AHEAD: u64 = 8;

#[derive(Default)]
struct Pressure {
    /// At the last round.
    free_bytes: Option<u64>,
    stored: Option<(Instant, u64)>,
    /// Until when to let the last release take effect, and the free space at which to stop waiting.
    waiting: Option<(Instant, u64)>,
    /// Since when a release has waited for logs to open.
    opening_since: Option<Instant>,
    /// The topics that the limits on partitions were last checked for.
    checked: Option<(u64, usize)>,
}

pub(super) async fn run(topics: &Weak<Topics>, clock: &dyn Clock) -> Option<()> {
    let (mut pressure, errors) = (Pressure::default(), LogThrottle::default());
    loop {
        if wait_for_holds(topics).await? {
            pressure = Pressure::default();
        }
        let this = topics.upgrade()?;
        let relieved = pressure.relieve_disk(&this, clock).await;
        if let Err(error) = relieved.and(pressure.relieve_partitions(&this).await)
            && let Some(suppressed) = errors.should_log(clock.now())
        {
            tracing::warn!(%error, suppressed, "cannot release deleted records to make room; will retry");
        }
        drop(this);
        clock.sleep(ROUND).await;
    }
}

impl Pressure {
    async fn relieve_partitions(&mut self, topics: &Arc<Topics>) -> Result<()> {
        let (state, current) = (topics.metadata().applied().keep(), topics.current());
        let open = state
            .undo()
            .topics
            .keys()
            .filter(|id| current.stored(**id).is_some());
        let counts = Some((current.partitions(), open.count()));
        if counts == self.checked {
            return Ok(());
        }
        // The last in this list go first.
        let (empty, filled): (Vec<_>, Vec<_>) =
            held_topics(&state).into_iter().partition(|(id, held)| {
                let partitions = state.topic(*id).map(|topic| topic.partitions.len());
                partitions == Some(held.contents.len())
                    && held.contents.values().all(|contents| contents.offsets == 0)
                    && state.undo().ranges_of(*id).next().is_none()
            });
        let held: Vec<_> = filled.into_iter().chain(empty).map(|(id, _)| id).collect();
        let excess = topics.beyond_limits(&held);
        for held in excess.iter().filter_map(|id| state.undo().topics.get(id)) {
            tracing::warn!(topic = %held.name,
                "a deleted topic can no longer be brought back, because other topics need its share of the limit on partitions");
        }
        drop((state, current));
        release_topics(topics, &excess).await?;
        topics
            .undo
            .partition_releases
            .fetch_add(excess.len() as u64, Relaxed);
        self.checked = counts;
        Ok(())
    }

    async fn relieve_disk(&mut self, topics: &Arc<Topics>, clock: &dyn Clock) -> Result<()> {
        let now = clock.now();
        let Some((need, free_bytes)) = self.shortage(topics, now).await else {
            return Ok(());
        };
        if need.urgent_bytes > 0 {
            end_delays(topics, free_bytes).await?;
        }
        let mut victims = plan::choose(victims(topics).await, need, free_bytes);
        let pause = if victims.is_empty() {
            SURVEY_INTERVAL
        } else {
            SETTLE
        };
        self.waiting = Some((now + pause, free_bytes / 2));
        if victims.is_empty() {
            return Ok(());
        }
        if self.waits_for_logs(topics, now) {
            self.waiting = None;
            return Ok(());
        }
        let Some(need) = reclaim(topics, clock, need, free_bytes).await else {
            self.waiting = None;
            return Ok(());
        };
        victims = plan::choose(victims, need, 0);
        if victims.is_empty() {
            return Ok(());
        }
        // No released segment may become a spare file.
        timeout(clock, SETTLE, discard_spares(&topics.current())).await;
        let (whole, records): (Vec<_>, Vec<_>) = victims
            .iter()
            .partition::<Vec<&Victim>, _>(|v| v.rank == Rank::Topic);
        let ids: Vec<_> = whole.iter().map(|victim| victim.id.topic).collect();
        let partitions: BTreeSet<_> = records.iter().map(|victim| victim.id).collect();
        tracing::warn!(
            free_bytes,
            bytes = victims.iter().map(|victim| victim.bytes).sum::<u64>(),
            partitions = partitions.len(),
            topics = ids.len(),
            "the disk is short of space, so some deleted records can no longer be brought back"
        );
        let changes = records
            .iter()
            .map(|victim| UndoChange::Release(victim.id, victim.end));
        propose(topics.metadata(), changes.collect()).await?;
        release_topics(topics, &ids).await?;
        topics
            .undo
            .disk_releases
            .fetch_add((partitions.len() + ids.len()) as u64, Relaxed);
        Ok(())
    }

    /// Whether holds stay for the unused space of logs that are still opening.
    fn waits_for_logs(&mut self, topics: &Topics, now: Instant) -> bool {
        let is_opening = topics.has_opening_logs() || !topics.is_clustered() && topics.has_moving();
        self.opening_since = is_opening.then(|| self.opening_since.unwrap_or(now));
        self.opening_since
            .is_some_and(|since| now < since + OPENING_WAIT)
    }

    /// What to free now, and the bytes that are free.
    async fn shortage(&mut self, topics: &Topics, now: Instant) -> Option<(Need, u64)> {
        if topics.is_disk_full().await {
            let is_waiting = self
                .waiting
                .is_some_and(|(until, least)| now < until && least == 0);
            return (!is_waiting).then_some((Need::EVERYTHING, 0));
        }
        let (total_bytes, free_bytes) = topics.disk_space().await?;
        let before = self.free_bytes.replace(free_bytes).unwrap_or(free_bytes);
        if let Some((until, least_bytes)) = &mut self.waiting
            && now < *until
            && free_bytes >= *least_bytes
        {
            // The files are still going.
            if free_bytes > before {
                *until = now + SETTLE;
            }
            return None;
        }
        if free_bytes >= total_bytes / 2 {
            return None;
        }
        let stored = self.stored.filter(|(at, _)| now < *at + SURVEY_INTERVAL);
        let (_, stored_bytes) = *self
            .stored
            .insert(stored.unwrap_or_else(|| (now, stored_bytes(topics))));
        let ahead = before
            .saturating_sub(free_bytes)
            .saturating_mul(ROUNDS_AHEAD);
        let repairs = topics.metadata().of_replicas(|all| all.shortfall().bytes);
        let need = Need::of((total_bytes, free_bytes), stored_bytes, ahead).at_least(repairs);
        (need.wanted_bytes > 0).then_some((need, free_bytes))
    }
}

/// Lets compaction begin in the topics that wait for it, if that could make a difference here.
async fn end_delays(topics: &Topics, free_bytes: u64) -> Result<()> {
    let (current, mut large) = (topics.current(), BTreeSet::new());
    let waiting: Vec<_> = topics
        .metadata()
        .applied()
        .undo()
        .delays
        .keys()
        .copied()
        .collect();
    let compacted = waiting.iter().filter_map(|id| current.by_id(*id));
    for topic in compacted.filter(|topic| topic.compaction.is_some()) {
        let (topic, partitions, mut bytes) = (topic.record.id, topic.record.partitions, 0);
        for partition in 0..partitions {
            let id = PartitionId { topic, partition };
            let segments = segments_below(topics, &current, id, u64::MAX).await;
            bytes += segments.iter().map(|(_, bytes)| bytes).sum::<u64>();
        }
        large.extend((bytes > free_bytes / 10).then_some(topic));
    }
    let changes = allow_compaction(&topics.metadata().applied(), |id, _| large.contains(&id));
    if !changes.is_empty() {
        tracing::warn!(
            free_bytes,
            topics = changes.len(),
            "the disk is short of space, so the first compaction of some topics no longer waits"
        );
        topics
            .undo
            .disk_releases
            .fetch_add(changes.len() as u64, Relaxed);
    }
    propose(topics.metadata(), changes).await
}

/// Whether any broker's disk is so full that it gives up deleted topics and trimmed records.
pub(super) async fn is_any_disk_short(topics: &Topics) -> bool {
    let is_short = |space, stored_bytes| Need::of(space, stored_bytes, 0).urgent_bytes > 0;
    let usage = topics.metadata().of_cluster(Cluster::usage);
    let mut others = usage.values();
    if others.any(|u| is_short((u.total_bytes, u.free_bytes), u.stored_bytes)) {
        return true;
    }
    let own = topics.disk_space().await;
    // Measuring visits every partition, so first see whether any result could make the disk short.
    own.is_some_and(|space| is_short(space, space.0) && is_short(space, stored_bytes(topics)))
}

/// Frees unused space. Returns what of the `need` the holds must still give, or `None` to measure again.
async fn reclaim(topics: &Topics, clock: &dyn Clock, need: Need, free_bytes: u64) -> Option<Need> {
    let was_full = need == Need::EVERYTHING;
    let shortage = if was_full {
        Shortage::Full
    } else {
        Shortage::Low
    };
    let pass = timeout(clock, SETTLE, topics.reclaim(shortage, need.wanted_bytes))
        .await
        .unwrap_or_default();
    if was_full {
        let is_progressing = pass.has_more && pass.bytes > 0;
        return (!is_progressing && topics.is_disk_full().await).then_some(need);
    }
    // Another pass may have come first, and some file systems report freed space late.
    let space = topics.disk_space().await;
    let gained_bytes = space.map_or(0, |(_, free)| free.saturating_sub(free_bytes));
    let is_progressing = pass.has_more && gained_bytes > 0;
    (!is_progressing).then(|| need.less(gained_bytes.max(pass.bytes)))
}

async fn discard_spares(current: &TopicMap) {
    let partitions = current.all().flat_map(|topic| topic.partitions());
    futures_util::future::join_all(
        partitions
            .map(Partition::discard_spares)
            .collect::<Vec<_>>(),
    )
    .await;
}

fn stored_bytes(topics: &Topics) -> u64 {
    if let Some(cluster) = topics.metadata().cluster() {
        return cluster
            .usage()
            .get(&cluster.id())
            .map_or(0, |usage| usage.stored_bytes);
    }
    let current = topics.current();
    let partitions = current.all().flat_map(|topic| topic.partitions());
    partitions
        .filter_map(|p| Some(p.try_stored().ok()?.size_bytes()))
        .sum()
}

/// The end offset and the size of each segment here that ends by `offset`.
async fn segments_below(
    topics: &Topics,
    current: &TopicMap,
    id: PartitionId,
    offset: u64,
) -> Vec<(u64, u64)> {
    if let Some(replicator) = topics.metadata().replicator() {
        return replicator.sizes_below(id, offset).await;
    }
    let partition = current
        .stored(id.topic)
        .and_then(|t| t.partition(id.partition.cast_signed()));
    let Some(reader) = partition.and_then(|partition| partition.try_stored().ok()) else {
        return Vec::new();
    };
    let (live, view) = (
        reader.live_segments().await.unwrap_or_default(),
        reader.view(),
    );
    let all = view
        .segments(live)
        .into_iter()
        .map(|s| (s.offsets.end, s.bytes));
    all.filter(|(end, _)| *end <= offset).collect()
}

async fn victims(topics: &Topics) -> Vec<Victim> {
    let (undo, current) = (topics.metadata().applied().undo().clone(), topics.current());
    let mut victims = Vec::new();
    for (id, hidden) in undo
        .ranges
        .iter()
        .filter(|(id, _)| !undo.topics.contains_key(&id.topic))
    {
        let segments = segments_below(topics, &current, *id, hidden.end())
            .await
            .into_iter();
        let held = segments.filter(|(end, _)| *end > hidden.released);
        victims.extend(held.map(|(end, bytes)| Victim::segment(*id, hidden, end, bytes)));
    }
    let mut replica_bytes = BTreeMap::<_, u64>::new();
    if let Some(replicator) = topics
        .metadata()
        .replicator()
        .filter(|_| !undo.topics.is_empty())
    {
        for (id, bytes) in replicator.sizes().await {
            *replica_bytes.entry(id.topic).or_default() += bytes;
        }
    }
    for (&topic, held) in &undo.topics {
        let bytes = if topics.is_clustered() {
            replica_bytes.get(&topic).copied().unwrap_or(0)
        } else {
            // By its files, since its partitions may not be open.
            let dir = topics.data_dir().topic_path(&topic.held_name());
            topics.data_dir().weigh(&dir).await.unwrap_or(0)
        };
        victims.push(Victim {
            rank: Rank::Topic,
            at_ms: held.revision,
            id: PartitionId {
                topic,
                partition: 0,
            },
            end: u64::MAX,
            bytes,
        });
    }
    victims
}
