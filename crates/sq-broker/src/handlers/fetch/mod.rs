//! `Fetch`: returns stored batches unchanged.
//!
//! A fetch that finds less than `min_bytes` releases its memory, waits for appends or its deadline,
//! and reads again where it may find something. A partition that is still opening counts as empty
//! while it waits, and so does one that is being read from another broker.

mod ahead;
mod background;
#[cfg(test)]
mod cold_tests;
mod look_ahead;
mod next_reads;
mod offsets_view;
mod partitions;
mod rack;
mod read;
mod records;
mod replicated;
mod request;
mod session;
mod short_polls;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use partitions::Partitions;
use read::{Offsets, Outcome, Pass};
use request::{Fetch, Request, TopicKey};
use session::Session;
use sq_protocol::{FetchResponse, FetchedPartition, FetchedTopic, ResponseError};
use sq_sim::Instant;
use sq_util::budget::MemoryPermit;
use sq_util::request_memory::SMALL_BYTES;

use super::authorizer::Authorizer;
use super::leader_hints::Hints;
use super::{Caller, wire_offset};
use crate::broker::Broker;
use crate::quota::Meter;

pub(crate) use ahead::ReadAhead;
pub(super) use read::fair_share;
pub(crate) use request::FetchCursor;
pub(crate) use request::{BY_ID, Client};
pub(super) use session::NO_SESSION;

/// How long a fetch without a `max_wait` gives opening partitions and remote reads, if it has
/// nothing else to return. It is a single read rather than a poll, and they are part of that read.
const OPEN_WAIT: Duration = Duration::from_secs(1);

const LEAST_WAIT: Duration = Duration::from_millis(1);

/// How often a waiting fetch checks whether request memory is short.
const MEMORY_CHECK: Duration = Duration::from_secs(1);

/// A fetch that waits until all earlier responses are written. If it read at once, the fetches queued after a waiting
/// one could hold all of the node's fetch memory.
pub(crate) struct Queued {
    fetch: Fetch,
    request: Request,
    deadline: Instant,
    _memory: MemoryPermit,
}

impl Queued {
    pub(crate) fn new(
        broker: &Broker,
        client: Client<'_>,
        (version, request): (i16, FetchRequest),
        mut memory: MemoryPermit,
    ) -> Self {
        let fetch = Fetch::new(broker, &request, client);
        let request = Request::new(version, request);
        // The fetch may wait a long time and keeps only copies of the topic names. Names of valid
        // length are already charged as elements.
        memory.shrink_to(match request.name_bytes() {
            0..=SMALL_BYTES => 0,
            long => long,
        });
        Self {
            deadline: broker.clock.now() + fetch.max_wait,
            fetch,
            request,
            _memory: memory,
        }
    }

    /// Returns the response and the fetch memory that its batches hold.
    pub(crate) async fn answer(
        &mut self,
        broker: &Broker,
        caller: &Caller,
        client: Client<'_>,
    ) -> (FetchResponse, MemoryPermit) {
        let (fetch, request) = (&mut self.fetch, &self.request);
        let authorizer = || fetch.authorizer(broker);
        let mut session = match begin(broker, caller, client.user, request, authorizer) {
            Ok(session) => session,
            Err(error) => {
                let response = FetchResponse {
                    error_code: error.code(),
                    ..FetchResponse::default()
                };
                return (response, MemoryPermit::nothing());
            }
        };
        let (partitions, now) = (&mut session.partitions, broker.clock.now());
        if fetch.max_wait.is_zero() || fetch.min_bytes == 0 {
            partitions.make_all_due();
        }
        partitions.resolve(&broker.topics.current(), request.version, now);
        let listener = client.session.and_then(|s| s.listener.as_deref());
        let (fetchers, own) = (broker.lag.fetchers(), &caller.ahead.fetcher);
        if let Some(fetcher) = client.session.and_then(|session| fetchers.of(own, session)) {
            fetcher.begin(fetch.is_committed, client.meter);
        }
        let client = (caller, client.meter.map(|meter| &**meter));
        let mut pass = serve_within_quota(broker, client, fetch, partitions, self.deadline).await;
        record_locality(broker, caller, fetch, &pass);
        if broker.metrics.is_some() {
            partitions.count_traffic(&pass.outcomes);
        }
        for sent in std::mem::take(&mut pass.background) {
            pass.memory.merge(caller.ahead.background.remove(&sent));
        }
        let mut answer = respond(partitions, request.is_full(), pass.outcomes);
        answer.session_id = session.id;
        Hints::new(broker, listener).add_to_fetch(request.version, &mut answer);
        caller.ahead.session.keep(session, &broker.clock);
        (answer, pass.memory)
    }
}

#[cfg(test)]
pub(crate) async fn handle(
    broker: &Broker,
    (caller, client): (&Caller, Client<'_>),
    request: (i16, FetchRequest),
    memory: MemoryPermit,
) -> (FetchResponse, MemoryPermit) {
    let mut queued = Queued::new(broker, client, request, memory);
    queued.answer(broker, caller, client).await
}

/// Takes the connection's session and applies the request to it.
fn begin(
    broker: &Broker,
    caller: &Caller,
    user: &str,
    request: &Request,
    authorizer: impl FnOnce() -> Option<Authorizer>,
) -> Result<Box<Session>, ResponseError> {
    let session = Session::advance(
        caller.ahead.session.take(),
        request,
        &broker.fetch_session_memory.of(user),
    )?;
    if !request.is_full()
        && let Some(auth) = authorizer()
    {
        let topics = broker.topics.current();
        let is_allowed = |key: &TopicKey| match key.find(&topics, request.version) {
            Ok(topic) => auth.may_read(topic.client_name()),
            // The topic may be created later.
            Err(_) => request.version < BY_ID && auth.may_read(&key.name),
        };
        if !session.partitions.topics().all(is_allowed) {
            return Err(ResponseError::FetchSessionIdNotFound);
        }
    }
    Ok(session)
}

/// Reads, and charges the result. Fetches that share a debt take turns, and hold no records meanwhile.
async fn serve_within_quota(
    broker: &Broker,
    (caller, meter): (&Caller, Option<&Meter>),
    fetch: &mut Fetch,
    partitions: &mut Partitions,
    deadline: Instant,
) -> Pass {
    let Some(meter) = meter else {
        return serve(broker, caller, fetch, partitions, deadline).await;
    };
    if meter.try_fetch(0) {
        let pass = serve(broker, caller, fetch, partitions, deadline).await;
        if pass.bytes == 0 || meter.try_fetch(pass.bytes) {
            return pass;
        }
    }
    Box::pin(async {
        let mut hurry = caller.hurry.clone();
        let mut turn = tokio::select! {
            biased;
            turn = meter.fetch_turn() => turn,
            () = wait_out(broker, caller, broker.clock.now() + request::MAX_WAIT) => None,
            // An error means that the connection is closed.
            _ = hurry.wait_for(|hurry| *hurry) => None,
        };
        loop {
            fetch.is_withheld = turn.is_none();
            partitions.make_all_due();
            let pass = pass(broker, caller, fetch, partitions, broker.clock.now()).await;
            match turn.take() {
                Some(_) if meter.defers_fetch(pass.bytes) => continue,
                Some(turn) => meter.end_fetch_turn(pass.bytes, turn),
                None => {}
            }
            return pass;
        }
    })
    .await
}

/// Counts the bytes of a response by whether they cross racks, and remembers its redirects.
fn record_locality(broker: &Broker, caller: &Caller, fetch: &Fetch, pass: &Pass) {
    if let Some(is_same_rack) = fetch.locality.is_same_rack {
        let far = if is_same_rack {
            pass.far_bytes
        } else {
            pass.bytes
        };
        let racks = &broker.racks;
        racks.cross_rack_bytes.fetch_add(far as u64, Relaxed);
        racks
            .same_rack_bytes
            .fetch_add((pass.bytes - far) as u64, Relaxed);
    }
    let reads = pass
        .outcomes
        .iter()
        .filter_map(|(_, read)| read.as_ref().ok());
    let redirects: Vec<_> = reads.filter_map(|read| read.redirect).collect();
    if !redirects.is_empty() {
        caller
            .ahead
            .redirects
            .record(&redirects, broker.clock.now());
    }
}

/// Reads until there is enough data, an error occurs or the deadline passes.
async fn serve(
    broker: &Broker,
    caller: &Caller,
    fetch: &mut Fetch,
    partitions: &mut Partitions,
    deadline: Instant,
) -> Pass {
    let mut last = pass(broker, caller, fetch, partitions, deadline).await;
    if partitions.is_empty() || is_enough(fetch, &last) {
        return last;
    }
    let deadline = if fetch.max_wait.is_zero() {
        broker.clock.now() + OPEN_WAIT
    } else {
        deadline
    };
    let (wakeups, background) = (Arc::clone(&partitions.wakeups), &caller.ahead.background);
    let mut hurry = caller.hurry.clone();
    let mut timer = std::pin::pin!(wait_out(broker, caller, deadline));
    let mut interruption = std::pin::pin!(caller.ahead.short_polls.interruption(&*broker.clock));
    // Without a wait of its own, the fetch is one read that must not end early.
    let is_poll = !fetch.max_wait.is_zero();
    while !is_enough(fetch, &last) {
        let (mut readable, opening, finished_reads) =
            (last.expected(fetch), last.opening, last.finished_reads);
        drop(last);
        loop {
            let (new, closed) = partitions.take_changes(fetch.locality.may_follow);
            readable = readable.saturating_add(new);
            let opened = opening > 0 && !partitions.is_any_opening();
            let fills = fetch.max_wait.is_zero() || readable >= fetch.min_bytes;
            if closed || opened || (new > 0 && fills) || background.finished() != finished_reads {
                break;
            }
            tokio::select! {
                biased;
                () = wakeups.wait() => continue,
                () = background.changed() => continue,
                () = &mut timer => {}
                () = &mut interruption, if is_poll => {}
                // An error means that the connection is closed.
                _ = hurry.wait_for(|hurry| *hurry) => {}
            }
            // A lapsed lease or a new log start wakes nobody.
            partitions.make_all_due();
            return pass(broker, caller, fetch, partitions, deadline).await;
        }
        last = pass(broker, caller, fetch, partitions, deadline).await;
    }
    last
}

fn is_enough(fetch: &Fetch, pass: &Pass) -> bool {
    let is_waited_for = (pass.opening > 0 || pass.is_reading) && pass.bytes == 0;
    pass.failed
        || (!is_waited_for
            && (fetch.max_wait.is_zero()
                || pass.readable >= fetch.min_bytes
                // When memory is short, waiting would not make room for more.
                || (pass.bytes > 0 && pass.max_bytes < fetch.max_bytes)))
}

/// Reads the partitions that are due, from the first that did not fit the connection's last fetch.
async fn pass(
    broker: &Broker,
    caller: &Caller,
    fetch: &mut Fetch,
    partitions: &mut Partitions,
    deadline: Instant,
) -> Pass {
    fetch.wanted = partitions.take_targets();
    if let Some(follower) = broker
        .racks
        .follower
        .as_ref()
        .filter(|_| fetch.locality.may_follow)
    {
        let wanted = fetch
            .wanted
            .iter()
            .filter_map(|w| w.id().zip(w.partition()));
        Box::pin(follower.want(wanted.collect())).await;
    }
    // `Caller::cursor` is public, so it stays a standard mutex.
    let cursor = || caller.cursor.lock().unwrap_or_else(PoisonError::into_inner);
    let start = fetch.start_at(&cursor());
    let mut pass = Pass::run(broker, &caller.ahead, fetch, start, deadline).await;
    if let Some(wanted) = pass.no_room_at.and_then(|at| fetch.wanted.get(at)) {
        *cursor() = wanted.cursor();
    }
    if let Some(fetcher) = caller.ahead.fetcher.get() {
        let fetched = partitions.fetched(&pass.outcomes);
        broker
            .lag
            .fetchers()
            .record(fetcher, fetched, broker.clock.now());
    }
    partitions.record(&mut pass.outcomes);
    pass
}

/// Waits until `deadline`, but at most a second while others need request memory: requests queued
/// after this fetch hold some until it is answered.
async fn wait_out(broker: &Broker, caller: &Caller, deadline: Instant) {
    loop {
        let now = broker.clock.now();
        let until = deadline.clamp(now + LEAST_WAIT, now + MEMORY_CHECK);
        caller.ahead.timer.sleep_until(&broker.clock, until).await;
        if broker.clock.now() >= deadline || broker.request_memory.is_wanted() {
            return;
        }
    }
}

async fn sleep_until(broker: &Broker, deadline: Instant) {
    let left = deadline.saturating_duration_since(broker.clock.now());
    broker.clock.sleep(left.max(LEAST_WAIT)).await;
}

/// A full response has every partition, in the request's order.
fn respond(
    partitions: &mut Partitions,
    is_full: bool,
    outcomes: Vec<(usize, Outcome)>,
) -> FetchResponse {
    let (mut answer, mut last_topic) = (FetchResponse::default(), None);
    let topics = &mut answer.topics;
    partitions.report(is_full, outcomes, |key, partition_index, outcome| {
        let address = Arc::as_ptr(key);
        if last_topic.replace(address) != Some(address) {
            topics.push(FetchedTopic {
                name: key.name.clone(),
                topic_id: key.id,
                partitions: Vec::new(),
            });
        }
        let (error_code, read) = match outcome {
            Ok(read) => (0, read),
            Err(error) => (error.code(), Offsets::UNKNOWN.into()),
        };
        let Some(topic) = topics.last_mut() else {
            return;
        };
        let diverging = read.diverging;
        topic.partitions.push(FetchedPartition {
            partition_index,
            error_code,
            high_watermark: read.offsets.end,
            last_stable_offset: read.offsets.stable,
            log_start_offset: read.offsets.start,
            diverging_epoch: diverging.map(|end| (end.epoch, wire_offset(end.offset))),
            aborted: read.aborted,
            preferred_replica: read.redirect.map(|redirect| redirect.broker),
            current_leader: None,
            records: read.records.buffers,
        });
    });
    answer
}
