//! Copies the partitions that this broker leads.
//!
//! 1. A [`Slot`] is opened for each of them.
//! 2. The source's metadata gives a slot its route. Any error takes it away again.
//! 3. One fetch at a time goes to each broker of the source, for all slots that are routed there.
//! 4. Each slot stores its answer, and then the failures and final ends of the fetch are committed together.
//!
//! A slot is either idle or owned by one job. One that has failed is only probed, in case its topic returns at the source.
//!
//! Rules:
//! - Only the copy writes to a mirrored topic, at an expected offset, and never past its final end. Any other write
//!   would shift the offsets.
//!   Checked by `a_copy_refuses_what_its_mirror_owns_until_it_is_promoted`.
//! - Store what a fetch passes over before appending it. The log keeps no trace of missed offsets.
//!   Checked by `missed_records_outlast_a_crash_and_need_consent`.

pub(crate) mod batch;
pub(crate) mod cursor;
mod failure;
pub(crate) mod fetch;
pub(crate) mod outcomes;
mod slot;
#[cfg(test)]
mod tests;
mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use failure::Failure;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use slot::{Lane, Order, Route, Slot};
use sq_meta::{CopyReport, Mirror, MirrorChange, MirrorPhase, Operation, PartitionId};
use sq_storage::TopicName;

use crate::context::{Context, TICK};
use crate::source::{Link, OtherCluster, Source};

const MIN_FETCH_BYTES: i32 = 4 << 10;
const FETCH_TIMEOUT: Duration = Duration::from_mins(1);
/// The shortest and the longest time between two looks at the source's metadata.
const MIN_BACKOFF_MS: u64 = 250;
const MAX_BACKOFF_MS: u64 = 4_000;
/// A broker of the source may not know of a new topic yet. After this long, the topic is gone.
const MISSING_LIMIT_MS: u64 = 10_000;
const PROBE_INTERVAL_MS: u64 = 5_000;
/// sq's producer ids follow the clock in microseconds. It will not reach those that are further ahead.
const PRODUCER_ID_HORIZON_MS: u64 = 86_400_000;

/// What a job gives back beside its slots.
enum Returned {
    Nothing,
    Source(Box<Source>),
    /// The lane, its link unless it failed, and the bytes that were fetched.
    Link(Lane, Option<Box<Link>>, usize),
}

struct Copier<'a> {
    cx: &'a Context,
    /// The partitions that have a slot.
    open: BTreeSet<PartitionId>,
    idle: Vec<Slot>,
    jobs: FuturesUnordered<BoxFuture<'a, (Vec<Slot>, Returned)>>,
    /// `None` while a job has it.
    source: Option<Box<Source>>,
    /// `None` while a job has it.
    links: BTreeMap<Lane, Option<Box<Link>>>,
    route_at_ms: u64,
    backoff_ms: u64,
    probe_at_ms: u64,
    /// The time at which the rate limit allows the next fetch, and that limit.
    fetch_at_ms: u64,
    bytes_per_second: u64,
}

pub(crate) async fn run(cx: &Context) -> Result<()> {
    let mut copier = Copier {
        cx,
        open: BTreeSet::new(),
        idle: Vec::new(),
        jobs: FuturesUnordered::new(),
        source: Some(Box::default()),
        links: BTreeMap::new(),
        route_at_ms: 0,
        backoff_ms: 0,
        probe_at_ms: 0,
        fetch_at_ms: 0,
        bytes_per_second: 0,
    };
    let mut open_at_ms = 0;
    loop {
        let (mirror, now_ms) = (cx.mirror()?, cx.env.now_ms());
        if now_ms >= open_at_ms {
            open_at_ms = now_ms + u64::from(TICK.subsec_millis());
            copier.open_slots(&mirror);
        }
        copier.start_jobs(&mirror, now_ms);
        drop(mirror);
        let throttled = copier.fetch_at_ms.checked_sub(now_ms).filter(|ms| *ms > 0);
        let wait = throttled.map_or(TICK, |ms| Duration::from_millis(ms).min(TICK));
        tokio::select! {
            biased;
            Some((slots, returned)) = copier.jobs.next() => copier.finish_job(slots, returned),
            () = cx.env.clock.sleep(wait) => {}
        }
    }
}

impl Copier<'_> {
    fn open_slots(&mut self, mirror: &Mirror) {
        let (cx, state, mut slots) = (self.cx, self.cx.env.state(), Vec::new());
        let topics = mirror.topics.iter();
        for (name, listed) in topics.filter(|(_, topic)| topic.phase == MirrorPhase::Copying) {
            let (topic, stored) = (listed.id, state.topic(listed.id));
            for partition in (0..).take(stored.map_or(0, |stored| stored.partitions.len())) {
                let id = PartitionId { topic, partition };
                if !self.open.contains(&id) {
                    slots.extend(Slot::open(cx, id, name, listed.source_id));
                }
            }
        }
        if !slots.is_empty() {
            self.open.extend(slots.iter().map(|slot| slot.id));
            self.jobs.push(Box::pin(async move {
                for slot in &mut slots {
                    slot.measure_pause(cx).await;
                }
                (slots, Returned::Nothing)
            }));
        }
    }

    fn start_jobs(&mut self, mirror: &Mirror, now_ms: u64) {
        let rate = mirror.config.bytes_per_second;
        if std::mem::replace(&mut self.bytes_per_second, rate) != rate {
            self.fetch_at_ms = 0;
        }
        let may_route = self.source.is_some() && now_ms >= self.route_at_ms;
        let (mut unrouted, mut forced, mut probed) = (Vec::new(), Vec::new(), Vec::new());
        let mut fetches = BTreeMap::<_, Vec<_>>::new();
        for mut slot in std::mem::take(&mut self.idle) {
            match (slot.begin(mirror, self.open.len()), slot.route) {
                (Order::Leave, _) => {
                    self.open.remove(&slot.id);
                    self.cx.progress.lock().partitions.remove(&slot.id);
                }
                (Order::Force(promotion), _) => forced.push((slot, promotion)),
                (Order::Probe, _) if now_ms >= self.probe_at_ms => probed.push(slot),
                (Order::Copy(..), None) if may_route => unrouted.push(slot),
                (Order::Copy(..), Some(route)) if now_ms >= self.fetch_at_ms => {
                    match self.links.get(&route.lane) {
                        Some(Some(_)) => fetches.entry(route.lane).or_default().push(slot),
                        Some(None) => self.idle.push(slot),
                        None => {
                            slot.reroute();
                            self.idle.push(slot);
                        }
                    }
                }
                (Order::Copy(..) | Order::Wait | Order::Probe, _) => self.idle.push(slot),
            }
        }
        for (lane, slots) in fetches {
            self.start_fetch(lane, slots);
        }
        if !forced.is_empty() {
            self.jobs.push(Box::pin(force(self.cx, forced)));
        }
        if !probed.is_empty() {
            self.probe_at_ms = now_ms + PROBE_INTERVAL_MS;
            self.jobs.push(Box::pin(probe(self.cx, probed)));
        }
        if let Some(source) = self.source.take_if(|_| !unrouted.is_empty()) {
            self.jobs.push(Box::pin(route(self.cx, source, unrouted)));
        }
    }

    fn start_fetch(&mut self, lane: Lane, mut slots: Vec<Slot>) {
        let Some(mut link) = self.links.get_mut(&lane).and_then(Option::take) else {
            return self.idle.extend(slots);
        };
        let most = self.cx.env.settings.fetch_bytes;
        let max_bytes = match i32::try_from(self.bytes_per_second / 4) {
            Ok(bytes) if self.bytes_per_second > 0 => bytes.min(most).max(MIN_FETCH_BYTES),
            _ => most,
        };
        let cx = self.cx;
        self.jobs.push(Box::pin(async move {
            let returned = match fetch::run(cx, &mut link, lane, &mut slots, max_bytes).await {
                Ok(bytes) => Returned::Link(lane, Some(link), bytes),
                Err(error) => {
                    for slot in &mut slots {
                        slot.fail(cx, &error);
                    }
                    Returned::Link(lane, None, 0)
                }
            };
            (report(cx, slots).await, returned)
        }));
    }

    fn finish_job(&mut self, slots: Vec<Slot>, returned: Returned) {
        let now_ms = self.cx.env.now_ms();
        match returned {
            Returned::Nothing => {}
            Returned::Source(source) => {
                for route in slots.iter().filter_map(|slot| slot.route) {
                    if !self.links.contains_key(&route.lane)
                        && let Some(mut link) = source.new_link(route.lane.broker)
                    {
                        link.set_timeout(FETCH_TIMEOUT);
                        self.links.insert(route.lane, Some(Box::new(link)));
                    }
                }
                // The backoff grows while one look follows another.
                let is_repeat = now_ms < self.route_at_ms + 2 * self.backoff_ms;
                let backoff_ms = if is_repeat { 2 * self.backoff_ms } else { 0 };
                self.backoff_ms = backoff_ms.clamp(MIN_BACKOFF_MS, MAX_BACKOFF_MS);
                (self.source, self.route_at_ms) = (Some(source), now_ms + self.backoff_ms);
            }
            Returned::Link(lane, Some(link), bytes) => {
                self.links.insert(lane, Some(link));
                if let Some(ms) = (bytes as u64 * 1000).checked_div(self.bytes_per_second) {
                    self.fetch_at_ms = self.fetch_at_ms.max(now_ms) + ms;
                }
            }
            Returned::Link(lane, None, _) => {
                self.links.remove(&lane);
                // The file may have new credentials.
                self.source.iter_mut().for_each(|s| s.disconnect());
            }
        }
        let observations = slots
            .iter()
            .map(|slot| (slot.id, slot.observation(self.cx)));
        self.cx.progress.lock().partitions.extend(observations);
        self.idle.extend(slots);
    }
}

/// The source's metadata for these topics, by name and with the partitions in order.
async fn look_up(
    cx: &Context,
    source: &mut Source,
    names: BTreeSet<TopicName>,
) -> Result<BTreeMap<String, MetadataResponseTopic>> {
    let names: Vec<_> = names.iter().map(TopicName::as_str).collect();
    let (config, mut by_name) = (cx.mirror()?.config.clone(), BTreeMap::new());
    for mut topic in source.topics(&cx.env, &config, Some(&names)).await? {
        topic.partitions.sort_by_key(|p| p.partition_index);
        let name = topic.name.as_ref().map(|name| name.as_str().to_owned());
        by_name.extend(name.map(|name| (name, topic)));
    }
    Ok(by_name)
}

fn names_of(slots: &[Slot]) -> BTreeSet<TopicName> {
    slots.iter().map(|slot| slot.topic.clone()).collect()
}

/// Resumes the mirror if a topic has returned. It has a connection of its own, so that it delays no other slot.
async fn probe(cx: &Context, mut slots: Vec<Slot>) -> (Vec<Slot>, Returned) {
    let topics = look_up(cx, &mut Source::default(), names_of(&slots)).await;
    let (topics, mut has_returned) = (topics.unwrap_or_default(), false);
    for slot in &mut slots {
        let topic = topics.get(slot.topic.as_str());
        has_returned |= topic.is_some_and(|topic| slot.has_returned(cx, topic));
    }
    if has_returned && cx.mirror().is_ok_and(|mirror| !mirror.is_paused) {
        tracing::info!(
            mirror = cx.name,
            "a deleted topic has returned at the source"
        );
        // After an error, the next probe finds the same.
        cx.propose(MirrorChange::Resume).await.ok();
    }
    (slots, Returned::Nothing)
}

/// Looks up where the source serves each slot.
async fn route(
    cx: &Context,
    mut source: Box<Source>,
    mut slots: Vec<Slot>,
) -> (Vec<Slot>, Returned) {
    match look_up(cx, &mut source, names_of(&slots)).await {
        Ok(topics) => {
            let now_ms = cx.env.now_ms();
            for slot in &mut slots {
                let topic = topics.get(slot.topic.as_str());
                match locate((&cx.name, slot), topic, source.may_drop_markers, now_ms) {
                    Ok(route) => slot.route = Some(route),
                    Err(error) => slot.fail(cx, &error),
                }
            }
        }
        Err(error) => {
            for slot in &mut slots {
                let end = slot.position.offsets.end;
                match error.downcast_ref::<OtherCluster>() {
                    Some(other) => {
                        slot.fail(cx, &Failure::OtherCluster(end, other.to_string()).into());
                    }
                    None => slot.fail(cx, &error),
                }
            }
        }
    }
    (report(cx, slots).await, Returned::Source(source))
}

/// The partitions of `topic` are in order.
fn locate(
    (mirror, slot): (&str, &mut Slot),
    topic: Option<&MetadataResponseTopic>,
    may_drop_markers: bool,
    now_ms: u64,
) -> Result<Route> {
    let (end, unknown) = (
        slot.position.offsets.end,
        ResponseError::UnknownTopicOrPartition.code(),
    );
    let missing_since_ms = slot.missing_since_ms.take().unwrap_or(now_ms);
    let topic = match topic {
        Some(topic) if topic.error_code == 0 || topic.error_code == unknown => topic,
        Some(topic) => return Err(fetch::refusal(topic.error_code)),
        None => anyhow::bail!("the source's metadata leaves the topic out"),
    };
    let has_ids = !slot.source_id.is_nil() && !topic.topic_id.is_nil();
    if has_ids && topic.topic_id != slot.source_id {
        return Err(Failure::Recreated(end).into());
    }
    let partitions = &topic.partitions;
    let found = partitions.binary_search_by_key(&slot.index(), |p| p.partition_index);
    match found.ok().and_then(|at| partitions.get(at)) {
        // A broker that is cut off from its controller still serves its old log.
        Some(partition) if (0..slot.source_epoch).contains(&partition.leader_epoch) => {
            anyhow::bail!("the source's metadata names a former leader")
        }
        Some(partition) if partition.leader_id.0 >= 0 => {
            slot.source_epoch = partition.leader_epoch;
            Ok(Route {
                lane: Lane {
                    broker: partition.leader_id.0,
                    may_drop_markers,
                },
                epoch: partition.leader_epoch,
                topic_id: topic.topic_id,
            })
        }
        Some(_) => Err(fetch::refusal(ResponseError::LeaderNotAvailable.code())),
        None if now_ms - missing_since_ms >= MISSING_LIMIT_MS => {
            Err(Failure::Deleted(end, format!("{mirror} --topic {}", slot.topic)).into())
        }
        None => {
            slot.missing_since_ms = Some(missing_since_ms);
            Err(fetch::refusal(unknown))
        }
    }
}

async fn force(cx: &Context, slots: Vec<(Slot, u64)>) -> (Vec<Slot>, Returned) {
    let forced = slots.into_iter().map(|(mut slot, promotion)| async move {
        if let Err(error) = slot.force(cx, promotion).await {
            slot.fail(cx, &error);
        }
        slot
    });
    let slots = report(cx, join_all(forced).await).await;
    // After an error, the same order is due at once.
    cx.env.clock.sleep(TICK).await;
    (slots, Returned::Nothing)
}

/// Commits what the slots have to report. A report that is lost is made again, since its cause remains.
async fn report(cx: &Context, mut slots: Vec<Slot>) -> Vec<Slot> {
    let horizon_ms = cx.env.clock.wall_ms() + PRODUCER_ID_HORIZON_MS;
    let horizon = horizon_ms.saturating_mul(1000).cast_signed();
    let (mut changes, mut highest) = (Vec::new(), None);
    for slot in &mut slots {
        let change = slot.take_report();
        if let Some(MirrorChange::Report(_, _, CopyReport::Ended { .. })) = change {
            highest = highest.max(slot.log.highest_producer_id(horizon));
        }
        changes.extend(change);
    }
    let committing = async {
        // A new producer with the id of a copied one would have its first batches taken for duplicates.
        if let Some(id) = highest.filter(|id| *id >= cx.env.state().next_producer_id()) {
            let skip = Operation::SkipProducerIds { below: id + 1 };
            cx.env.host.propose(skip).await?;
        }
        cx.propose_all(changes).await
    };
    if let Err(error) = committing.await {
        tracing::warn!(mirror = cx.name, %error, "cannot record the state of the copy; will retry");
        cx.env.clock.sleep(TICK).await;
    }
    slots
}
