//! `Fetch`: returns stored batches unchanged.
//!
//! A fetch that finds less than `min_bytes` releases its memory, waits for appends or its deadline,
//! and reads again. A partition that is still opening counts as empty while it waits, and so does
//! one that is being read from another broker.

mod ahead;
mod background;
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
use tokio::sync::Notify;

use super::{Caller, wire_offset};
use crate::broker::Broker;
use crate::partition::Partition;

use read::Pass;
use request::{Fetch, FetchTarget};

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
    let first = pass(broker, caller, fetch, deadline).await;
    if is_enough(fetch, &first) {
        return first;
    }
    let (mut readable, mut opening, mut last) = (first.expected(fetch), first.opening, first.seen);
    let (background, mut finished_reads) = (&caller.ahead.background, first.finished_reads);
    let deadline = if fetch.max_wait.is_zero() {
        broker.clock.now() + OPEN_WAIT
    } else {
        deadline
    };
    drop(first);

    let waiter = Arc::new(Notify::new());
    let partitions = || fetch.wanted.iter().filter_map(FetchTarget::partition);
    let _guards: Vec<_> = partitions().map(|p| p.wake_on_append(&waiter)).collect();
    let mut hurry = caller.hurry.clone();
    let mut timer = std::pin::pin!(wait_out(broker, deadline));
    loop {
        // Catches appends made between the previous pass and the waiter's registration.
        let appended: u64 = partitions()
            .map(Partition::appended_bytes)
            .fold(0, u64::wrapping_add);
        let closed = partitions().any(Partition::is_unavailable);
        let opened = opening > 0 && !partitions().any(Partition::is_opening);
        let new = usize::try_from(appended.wrapping_sub(last)).unwrap_or(usize::MAX);
        let fills = fetch.max_wait.is_zero() || readable.saturating_add(new) >= fetch.min_bytes;
        if closed || opened || (new > 0 && fills) || background.finished() != finished_reads {
            let again = pass(broker, caller, fetch, deadline).await;
            if is_enough(fetch, &again) {
                return again;
            }
            (readable, opening, last) = (again.expected(fetch), again.opening, again.seen);
            finished_reads = again.finished_reads;
            continue;
        }
        tokio::select! {
            biased;
            () = waiter.notified() => {}
            () = background.changed() => {}
            () = &mut timer => break,
            // An error means that the connection is closed.
            _ = hurry.wait_for(|hurry| *hurry) => break,
        }
    }
    pass(broker, caller, fetch, deadline).await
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
    deadline: Instant,
) -> Pass {
    // `Caller::cursor` is public, so it stays a standard mutex.
    let cursor = || caller.cursor.lock().unwrap_or_else(PoisonError::into_inner);
    let start = fetch.start_at(&cursor());
    let pass = Pass::run(broker, &caller.ahead, fetch, start, deadline).await;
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
    for (wanted, mut outcome) in fetch.wanted.iter().zip(pass.outcomes) {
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
