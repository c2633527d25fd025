//! Fetches from one broker of the source, with one request for each isolation level that its partitions need.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use sq_client::explain;
use sq_client::request::{EARLIEST, LATEST, topic_name};
use uuid::Uuid;

use super::cursor::Answer;
use super::failure::Failure;
use super::slot::{Lane, Slot};
use crate::context::Context;
use crate::source::Link;

pub(crate) const MAX_WAIT_MS: i32 = 500;
/// The wait while other partitions have records to fetch.
const SHORT_WAIT_MS: i32 = 10;
/// The longest wait after the source has refused a fetch for its quota.
const MAX_THROTTLE: Duration = Duration::from_secs(30);
/// The first version of `Fetch` that names topics by id.
pub(crate) const IDS_SINCE: i16 = 13;

#[derive(Clone, Copy)]
struct Options {
    may_drop_markers: bool,
    reads_committed: bool,
    max_wait_ms: i32,
    max_bytes: i32,
}

/// Fetches up to `max_bytes` at a time, and stores the answers. Returns how many bytes the source sent.
pub(super) async fn run(
    cx: &Context,
    link: &mut Link,
    lane: Lane,
    slots: &mut [Slot],
    max_bytes: i32,
) -> Result<usize> {
    let (committed, uncommitted): (Vec<_>, Vec<_>) = slots
        .iter_mut()
        .partition(|slot| slot.needs_outcomes(cx, lane));
    let is_hurried = !uncommitted.is_empty() && (lane.may_drop_markers || !committed.is_empty());
    let mut bytes = 0;
    for (slots, reads_committed) in [(uncommitted, false), (committed, true)] {
        let options = Options {
            may_drop_markers: lane.may_drop_markers,
            reads_committed,
            max_wait_ms: if is_hurried {
                SHORT_WAIT_MS
            } else {
                MAX_WAIT_MS
            },
            max_bytes,
        };
        if !slots.is_empty() {
            bytes += fetch(cx, link, slots, options).await?;
        }
    }
    Ok(bytes)
}

async fn fetch(
    cx: &Context,
    link: &mut Link,
    mut slots: Vec<&mut Slot>,
    options: Options,
) -> Result<usize> {
    // Only the first partition with records is sure to get a batch that exceeds the limits.
    slots.sort_by_key(|slot| (slot.served_ms, slot.id));
    let highest = link.connect().await?.highest::<FetchRequest>();
    let has_ids = highest >= Some(IDS_SINCE) && slots.iter().all(|s| !topic_id(s).is_nil());
    let version = if has_ids { IDS_SINCE } else { IDS_SINCE - 1 };
    let request = request(&slots, has_ids, options);
    let response = link.call_up_to(version, &request).await?;
    sq_client::check("the source", response.error_code, None)?;
    if let (Ok(ms @ 1..), []) = (
        u64::try_from(response.throttle_time_ms),
        &*response.responses,
    ) {
        cx.env
            .clock
            .sleep(Duration::from_millis(ms).min(MAX_THROTTLE))
            .await;
        return Ok(0);
    }
    let mut answers = BTreeMap::<_, BTreeMap<_, _>>::new();
    for topic in &response.responses {
        for data in &topic.partitions {
            let of_topic = answers.entry(topic.topic.as_str()).or_default();
            of_topic.insert((topic.topic_id, data.partition_index), data);
        }
    }
    let size = |data: &PartitionData| data.records.as_ref().map_or(0, bytes::Bytes::len);
    let bytes = answers
        .values()
        .flat_map(BTreeMap::values)
        .map(|data| size(data))
        .sum();
    let steps = slots.into_iter().map(|slot| {
        let (name, id) = if has_ids {
            ("", topic_id(slot))
        } else {
            (slot.topic.as_str(), Uuid::nil())
        };
        let data = answers
            .get(name)
            .and_then(|all| all.get(&(id, slot.index())))
            .copied();
        async move {
            let before = slot.fetch_offset();
            let is_out_of_range =
                take(cx, slot, options, data, bytes)
                    .await
                    .unwrap_or_else(|error| {
                        slot.fail(cx, &error);
                        false
                    });
            if slot.fetch_offset() > before {
                slot.served_ms = cx.env.now_ms();
            }
            is_out_of_range.then_some(slot)
        }
    });
    let out_of_range = join_all(steps).await.into_iter().flatten().collect();
    find_ranges(cx, link, out_of_range).await?;
    Ok(bytes)
}

fn topic_id(slot: &Slot) -> Uuid {
    slot.route.map_or(Uuid::nil(), |route| route.topic_id)
}

fn request(slots: &[&mut Slot], has_ids: bool, options: Options) -> FetchRequest {
    let topics = slots.chunk_by(|a, b| a.topic == b.topic).filter_map(|run| {
        let partitions = run.iter().map(|slot| {
            let offset = slot.fetch_offset();
            FetchPartition::default()
                .with_partition(slot.index())
                .with_current_leader_epoch(slot.route.map_or(-1, |route| route.epoch))
                .with_fetch_offset(offset.cast_signed())
                .with_partition_max_bytes(options.max_bytes / 2)
        });
        let (first, topic) = (run.first()?, FetchTopic::default());
        let topic = if has_ids {
            topic.with_topic_id(topic_id(first))
        } else {
            topic.with_topic(topic_name(first.topic.as_str()))
        };
        Some(topic.with_partitions(partitions.collect()))
    });
    FetchRequest::default()
        .with_isolation_level(options.reads_committed.into())
        .with_max_wait_ms(options.max_wait_ms)
        .with_min_bytes(1)
        .with_max_bytes(options.max_bytes)
        .with_topics(topics.collect())
}

/// Returns whether the fetch was out of range.
async fn take(
    cx: &Context,
    slot: &mut Slot,
    options: Options,
    data: Option<&PartitionData>,
    response_bytes: usize,
) -> Result<bool> {
    let data = data.context("the source's answer leaves the partition out")?;
    match ResponseError::try_from_code(data.error_code) {
        None => {}
        Some(ResponseError::OffsetOutOfRange | ResponseError::CorruptMessage)
            if slot.end_search() =>
        {
            return Ok(false);
        }
        Some(ResponseError::OffsetOutOfRange) => return Ok(true),
        Some(ResponseError::CorruptMessage) => {
            let offset = slot.fetch_offset();
            return Err(Failure::Unreadable(offset, "the source reports it as damaged").into());
        }
        Some(_) => return Err(refusal(data.error_code)),
    }
    let end = u64::try_from(data.high_watermark).context("the source reports no end offset")?;
    let aborted = data.aborted_transactions.iter().flatten();
    let aborted = aborted.map(|each| {
        (
            each.producer_id.0,
            each.first_offset.try_into().unwrap_or(0),
        )
    });
    let answer = Answer {
        aborted: options.reads_committed.then(|| aborted.collect()),
        offsets: data.log_start_offset.try_into().unwrap_or(0)..end,
        stable: u64::try_from(data.last_stable_offset).map_or(end, |stable| stable.min(end)),
        may_drop_markers: options.may_drop_markers,
        records: data.records.clone().unwrap_or_default(),
    };
    slot.store(cx, &answer, response_bytes).await?;
    Ok(false)
}

/// The source's error for a topic or a partition.
pub(crate) fn refusal(code: i16) -> anyhow::Error {
    if code == ResponseError::TopicAuthorizationFailed.code() {
        return anyhow!("the source's user needs the Read permission on the topic");
    }
    let explanation = explain(code);
    // The advice that follows is about sq.
    let cause = explanation.split(';').next().unwrap_or_default();
    anyhow!("the source says: {cause}")
}

async fn find_ranges(cx: &Context, link: &mut Link, slots: Vec<&mut Slot>) -> Result<()> {
    if slots.is_empty() {
        return Ok(());
    }
    let partitions: Vec<_> = slots
        .iter()
        .map(|s| (s.topic.as_str(), s.index()))
        .collect();
    let starts = link.offsets(&partitions, EARLIEST).await?;
    let ends = link.offsets(&partitions, LATEST).await?;
    for slot in slots {
        let (key, local) = (
            (slot.topic.to_string(), slot.index()),
            slot.position.offsets.clone(),
        );
        let before = slot.fetch_offset();
        let range = starts.get(&key).zip(ends.get(&key));
        let moved = range.map(|(start, end)| {
            slot.cursor
                .out_of_range(&(*start..*end), &local, cx.env.now_ms())
        });
        match moved {
            Some(Err(failure)) => slot.fail(cx, &failure.into()),
            Some(Ok(())) if slot.fetch_offset() != before => {}
            _ => slot.fail(cx, &refusal(ResponseError::OffsetOutOfRange.code())),
        }
    }
    Ok(())
}
