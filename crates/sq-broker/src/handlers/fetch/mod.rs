//! `Fetch`: returns stored batches unchanged.
//!
//! A fetch that finds less than `min_bytes` releases its memory, waits for appends or its deadline,
//! and reads again where it may find something. A partition that is still opening counts as empty
//! while it waits, and so does one that is being read from another broker.

mod ahead;
mod background;
mod findings;
mod read;
mod replicated;
mod request;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use sq_protocol::fetch::FetchAnswer;
use sq_protocol::{FetchResponse, FetchedPartition, FetchedTopic, ResponseError};
use sq_sim::{FileSystem, Instant};
use sq_util::budget::MemoryPermit;
use sq_util::request_memory::SMALL_BYTES;

use super::{Caller, wire_offset};
use crate::broker::Broker;
use crate::partition::{Partition, Wakeups};
use findings::Findings;

use read::Pass;
use request::Fetch;

pub use ahead::ReadAhead;
pub(super) use request::BY_ID;
pub use request::FetchCursor;

/// The session epochs of a full fetch: with a new session, and without one (KIP-227).
const NEW_SESSION: i32 = 0;
const NO_SESSION: i32 = -1;

/// How long a fetch without a `max_wait` gives opening partitions and remote reads, if it has
/// nothing else to return. It is a single read rather than a poll, and they are part of that read.
const OPEN_WAIT: Duration = Duration::from_secs(1);

/// How often a waiting fetch checks whether request memory is short.
const MEMORY_CHECK: Duration = Duration::from_secs(1);

/// Returns the response and the fetch memory that its batches hold.
pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    caller: &Caller,
    version: i16,
    request: FetchRequest,
    mut memory: MemoryPermit,
) -> (FetchAnswer, MemoryPermit) {
    if !matches!(request.session_epoch, NEW_SESSION | NO_SESSION) {
        // The broker never opens sessions. On this error the client falls back to a full fetch.
        let error_code = ResponseError::FetchSessionIdNotFound.code();
        let response = FetchResponse {
            error_code,
            ..FetchResponse::default()
        };
        return (response.into(), MemoryPermit::nothing());
    }
    let fetch = Fetch::new(broker, version, request);
    // The fetch may wait a long time and keeps only copies of the topic names. Names of valid
    // length are already charged as elements.
    memory.shrink_to(match fetch.name_bytes() {
        0..=SMALL_BYTES => 0,
        long => long,
    });
    let deadline = broker.clock.now() + fetch.max_wait;
    // Read only once the response can be sent. Otherwise fetches queued after a waiting one could
    // hold all of the node's fetch memory.
    caller.turn().await;
    let mut pass = serve(broker, caller, &fetch, deadline).await;
    for sent in std::mem::take(&mut pass.background) {
        pass.memory.merge(caller.ahead.background.remove(&sent));
    }
    respond(fetch, pass)
}

/// Reads until there is enough data, an error occurs or the deadline passes.
async fn serve<F: FileSystem>(
    broker: &Broker<F>,
    caller: &Caller,
    fetch: &Fetch<F>,
    deadline: Instant,
) -> Pass {
    let nothing = || Findings::none(fetch.wanted.len());
    let mut last = pass(broker, caller, fetch, nothing(), deadline).await;
    if is_enough(fetch, &last) {
        return last;
    }
    let deadline = if fetch.max_wait.is_zero() {
        broker.clock.now() + OPEN_WAIT
    } else {
        deadline
    };
    let (wakeups, background) = (Arc::<Wakeups>::default(), &caller.ahead.background);
    let _guards = last.findings.watch(fetch, &wakeups);
    let mut hurry = caller.hurry.clone();
    let mut timer = std::pin::pin!(wait_out(broker, deadline));
    while !is_enough(fetch, &last) {
        let (readable, opening, finished_reads) =
            (last.expected(fetch), last.opening, last.finished_reads);
        let (mut findings, mut new) = (std::mem::take(&mut last.findings).without_batches(), 0);
        drop(last);
        loop {
            let changed = wakeups.take();
            new = findings.add_changes(fetch, &changed).saturating_add(new);
            let mut changed = changed.into_iter().filter_map(|at| fetch.partition(at));
            let closed = changed.any(Partition::is_unavailable);
            let opened = opening > 0 && !findings.is_any_opening(fetch);
            let fills = fetch.max_wait.is_zero() || readable.saturating_add(new) >= fetch.min_bytes;
            if closed || opened || (new > 0 && fills) || background.finished() != finished_reads {
                break;
            }
            tokio::select! {
                biased;
                () = wakeups.wait() => continue,
                () = background.changed() => continue,
                () = &mut timer => {}
                // An error means that the connection is closed.
                _ = hurry.wait_for(|hurry| *hurry) => {}
            }
            // A lapsed lease or a new log start wakes nobody.
            return pass(broker, caller, fetch, nothing(), deadline).await;
        }
        last = pass(broker, caller, fetch, findings, deadline).await;
    }
    last
}

fn is_enough<F: FileSystem>(fetch: &Fetch<F>, pass: &Pass) -> bool {
    let is_waited_for = (pass.opening > 0 || pass.is_reading) && pass.bytes == 0;
    pass.failed
        || fetch.wanted.is_empty()
        || (!is_waited_for
            && (fetch.max_wait.is_zero()
                || pass.readable >= fetch.min_bytes
                // When memory is short, waiting would not make room for more.
                || (pass.bytes > 0 && pass.max_bytes < fetch.max_bytes)))
}

/// Runs one pass, starting at the first partition that did not fit the connection's last fetch.
async fn pass<F: FileSystem>(
    broker: &Broker<F>,
    caller: &Caller,
    fetch: &Fetch<F>,
    findings: Findings,
    deadline: Instant,
) -> Pass {
    // `Caller::cursor` is public, so it stays a standard mutex.
    let cursor = || caller.cursor.lock().unwrap_or_else(PoisonError::into_inner);
    let start = fetch.start_at(&cursor());
    let pass = Pass::run(broker, &caller.ahead, fetch, (findings, start), deadline).await;
    if let Some(at) = pass.no_room_at {
        *cursor() = fetch.cursor(at);
    }
    pass
}

/// Waits until `deadline`, but at most a second while others need request memory: requests queued
/// after this fetch hold some until it is answered.
async fn wait_out<F: FileSystem>(broker: &Broker<F>, deadline: Instant) {
    loop {
        let now = broker.clock.now();
        sleep_until(broker, deadline.min(now + MEMORY_CHECK)).await;
        if broker.clock.now() >= deadline || broker.request_memory.is_wanted() {
            return;
        }
    }
}

async fn sleep_until<F: FileSystem>(broker: &Broker<F>, deadline: Instant) {
    let left = deadline.saturating_duration_since(broker.clock.now());
    broker.clock.sleep(left.max(Duration::from_millis(1))).await;
}

/// The response, in the request's order.
fn respond<F: FileSystem>(fetch: Fetch<F>, pass: Pass) -> (FetchAnswer, MemoryPermit) {
    let mut aborted = BTreeMap::new();
    let mut topics: Vec<FetchedTopic> = fetch
        .topics
        .into_iter()
        .map(|(name, topic_id)| FetchedTopic {
            name,
            topic_id,
            partitions: Vec::new(),
        })
        .collect();
    for (wanted, mut outcome) in fetch.wanted.iter().zip(pass.findings.outcomes) {
        let list = outcome
            .as_mut()
            .map(|read| std::mem::take(&mut read.aborted))
            .ok();
        let index = wanted.partition_index;
        let partition = match outcome {
            Ok(read) => FetchedPartition {
                partition_index: index,
                error_code: 0,
                high_watermark: read.end,
                last_stable_offset: read.stable,
                log_start_offset: read.start,
                diverging_epoch: read
                    .diverging
                    .map(|end| (end.epoch, wire_offset(end.offset))),
                records: read.records,
            },
            Err(error) => FetchedPartition {
                partition_index: index,
                error_code: error.code(),
                high_watermark: -1,
                last_stable_offset: -1,
                log_start_offset: -1,
                diverging_epoch: None,
                records: Vec::new(),
            },
        };
        if let Some(topic) = topics.get_mut(wanted.topic) {
            let at = (wanted.topic, topic.partitions.len());
            aborted.extend(list.filter(|list| !list.is_empty()).map(|list| (at, list)));
            topic.partitions.push(partition);
        }
    }
    let response = FetchResponse {
        topics,
        ..FetchResponse::default()
    };
    (FetchAnswer { response, aborted }, pass.memory)
}
