//! `ListOffsets`: earliest and latest offsets, and lookups by timestamp (KIP-79).
//!
//! 1. While earlier responses of the connection are pending, the request's searches begin.
//! 2. At its turn it answers every partition, so it sees the connection's earlier writes. It repeats a
//!    search only if the log has changed in a way that affects the result.
//!
//! Searches run [concurrently](searches), because each may wait for the bucket or another broker.

mod searches;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use sq_meta::TopicId;
use sq_partition::{Partition, PartitionReader, ReadError, StoredBatch};
use sq_protocol::ResponseError;
use sq_protocol::batch::{LookupError, lookup_greatest, lookup_timestamp};
use sq_sim::Instant;

use super::{READ_COMMITTED, check_leader_epoch, unavailable, wire_offset};
use crate::broker::Broker;
use crate::topics::{Topic, TopicMap};
use searches::{Patience, Searches};

/// Special timestamp values.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const GREATEST_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// "No epoch".
const NO_EPOCH: i32 = -1;

/// The timeout for a request that sets none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Read size when the search continues past a batch with no matching record.
const SEARCH_BYTES: usize = 1 << 20;

/// A lookup result: an offset and, for a timestamp search, its record's timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Found {
    offset: i64,
    timestamp: i64,
}

impl Found {
    /// No record matches. Clients rely on these values, without an error code.
    const NOTHING: Self = Self {
        offset: -1,
        timestamp: -1,
    };

    fn at(offset: u64) -> Self {
        Self {
            offset: wire_offset(offset),
            timestamp: -1,
        }
    }
}

/// What a search depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Basis {
    topic: TopicId,
    leader_epoch: i32,
    start: u64,
    end: u64,
}

impl Basis {
    fn of(query: &Query<'_>, reader: &PartitionReader) -> Self {
        Self {
            topic: query.topic.record.id,
            leader_epoch: query.partition.leader_epoch(),
            start: reader.start_offset(),
            end: reader.high_watermark(),
        }
    }

    /// Whether a search would find the same `now`. Appends do not change the first match of a time.
    fn still_gives(self, found: Found, timestamp: i64, now: Self) -> bool {
        let is_first_match = timestamp >= 0 && found != Found::NOTHING;
        let end = if is_first_match { now.end } else { self.end };
        Self { end, ..self } == now
    }
}

/// The question about one partition.
struct Query<'a> {
    topic: &'a Topic,
    partition: &'a Partition,
    asked: &'a ListOffsetsPartition,
    /// The result of a search before the request's turn.
    early: Option<(Basis, Found)>,
}

impl Query<'_> {
    /// The most that its search holds; 0 if it needs none.
    fn memory_bytes(&self) -> usize {
        match self.asked.timestamp {
            GREATEST_TIMESTAMP | 0.. => SEARCH_BYTES + self.topic.config.max_message_bytes as usize,
            _ => 0,
        }
    }
}

/// `turn` completes once the connection's earlier responses are written.
pub(crate) async fn handle(
    broker: &Broker,
    turn: impl Future<Output = ()>,
    version: i16,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let mut early = BTreeMap::new();
    let search = async {
        search_early(broker, version, &request.topics, &mut early).await;
        std::future::pending::<()>().await;
    };
    // A download goes on without its search, so the next one loses nothing.
    tokio::select! {
        biased;
        () = turn => {}
        () = Box::pin(search) => {}
    }
    let mut outcomes = Box::pin(answer_all(broker, version, &request, early))
        .await
        .into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let indexes = topic.partitions.iter().map(|asked| asked.partition_index);
        let responses = indexes
            .zip(&mut outcomes)
            .map(|(index, outcome)| response(index, outcome));
        ListOffsetsTopicResponse::default()
            .with_partitions(responses.collect())
            .with_name(topic.name)
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}

/// The queries of a request, in its order.
fn queries<'a>(
    current: &'a TopicMap,
    topics: &'a [ListOffsetsTopic],
) -> Vec<Result<Query<'a>, ResponseError>> {
    let (twice, mut all) = (named_twice(topics), Vec::new());
    for ListOffsetsTopic {
        name, partitions, ..
    } in topics
    {
        let topic = current.readable(name);
        for asked in partitions {
            let index = asked.partition_index;
            all.push(
                match topic.and_then(|topic| Some((topic, topic.partition(index)?))) {
                    _ if twice.contains(&(name.as_str(), index)) => {
                        Err(ResponseError::InvalidRequest)
                    }
                    Some((topic, partition)) => Ok(Query {
                        topic,
                        partition,
                        asked,
                        early: None,
                    }),
                    None => Err(ResponseError::UnknownTopicOrPartition),
                },
            );
        }
    }
    all
}

/// Adds the result of each search to `early` as it arrives, under its position in the request.
async fn search_early(
    broker: &Broker,
    version: i16,
    topics: &[ListOffsetsTopic],
    early: &mut BTreeMap<usize, (Basis, Found)>,
) {
    let current = broker.topics.current();
    let mut searches = Searches::new(broker, Patience::WaitsForMemory, |at, result| {
        early.extend(Option::map(result, |result| (at, result)));
    });
    for (at, query) in queries(&current, topics).into_iter().enumerate() {
        if let Ok(query) = query
            && let bytes @ 1.. = query.memory_bytes()
            && is_known(query.asked.timestamp, version)
        {
            let search = async move {
                let reader = query.partition.try_readable().ok()?;
                let basis = Basis::of(&query, &reader);
                let found = by_time(broker, query.partition, &reader, query.asked.timestamp);
                Some((basis, found.await.ok()?))
            };
            searches.start(at, bytes, Box::pin(search)).await;
        }
    }
    searches.finish().await;
}

/// The result of each query with its leader epoch, in the request's order.
async fn answer_all(
    broker: &Broker,
    version: i16,
    request: &ListOffsetsRequest,
    mut early: BTreeMap<usize, (Basis, Found)>,
) -> Vec<Result<(Found, i32), ResponseError>> {
    let timeout = u64::try_from(request.timeout_ms)
        .ok()
        .filter(|ms| *ms > 0)
        .map_or(DEFAULT_TIMEOUT, Duration::from_millis);
    let deadline = broker.clock.now() + timeout;
    let mode = (version, request.isolation_level == READ_COMMITTED);
    let current = broker.topics.current();
    let queries = queries(&current, &request.topics);
    let failure = |query: &Result<_, _>| query.as_ref().err().copied();
    let mut outcomes: Vec<_> = queries
        .iter()
        .map(|query| Err(failure(query).unwrap_or(ResponseError::RequestTimedOut)))
        .collect();
    let mut searches = Searches::new(broker, Patience::RunsOneAnyway, |at, answered| {
        if let Some(outcome) = outcomes.get_mut(at) {
            *outcome = answered;
        }
    });
    for (at, query) in queries.into_iter().enumerate() {
        let Ok(mut query) = query else { continue };
        query.early = early.remove(&at);
        let bytes = query.memory_bytes();
        let answered = async move {
            let found = answer_by(deadline, broker, mode, &query).await?;
            if query.topic.is_offsets_view()
                && let Ok(offset) = u64::try_from(found.offset)
            {
                let offset = wire_offset(query.topic.client_offset(offset));
                return Ok((Found { offset, ..found }, NO_EPOCH));
            }
            let epoch = epoch_of(query.partition, found);
            Ok((found, query.topic.client_epoch(epoch)))
        };
        searches.start(at, bytes, Box::pin(answered)).await;
    }
    searches.finish().await;
    outcomes
}

/// The partitions that a request names more than once, which Kafka rejects.
fn named_twice(topics: &[ListOffsetsTopic]) -> BTreeSet<(&str, i32)> {
    let mut all = Vec::new();
    for topic in topics {
        all.extend(
            topic
                .partitions
                .iter()
                .map(|p| (p.partition_index, topic.name.as_str())),
        );
    }
    all.sort_unstable();
    let twice = all.array_windows().filter(|[one, other]| one == other);
    twice.map(|[(index, name), _]| (*name, *index)).collect()
}

/// The leader epoch of the found offset; −1 for none.
fn epoch_of(partition: &Partition, found: Found) -> i32 {
    let offset = u64::try_from(found.offset).ok();
    let epoch = offset.and_then(|offset| partition.epoch_at(offset));
    epoch.unwrap_or(NO_EPOCH)
}

/// Builds a partition's response from the result and its leader epoch.
fn response(
    index: i32,
    outcome: Result<(Found, i32), ResponseError>,
) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default().with_partition_index(index);
    let (error_code, (found, leader_epoch)) = match outcome {
        Ok(found) => (0, found),
        Err(error) => (error.code(), (Found::NOTHING, NO_EPOCH)),
    };
    response
        .with_error_code(error_code)
        .with_offset(found.offset)
        .with_timestamp(found.timestamp)
        .with_leader_epoch(leader_epoch)
}

/// Runs a query within the request's deadline.
async fn answer_by(
    deadline: Instant,
    broker: &Broker,
    mode: (i16, bool),
    query: &Query<'_>,
) -> Result<Found, ResponseError> {
    let left = || deadline.saturating_duration_since(broker.clock.now());
    // Only searches take time, so a slow one does not fail the other kinds of query.
    if query.memory_bytes() > 0 && query.early.is_none() && left().is_zero() {
        return Err(ResponseError::RequestTimedOut);
    }
    tokio::select! {
        biased;
        found = answer(broker, mode, query) => found,
        () = async { broker.clock.sleep(left()).await } => Err(ResponseError::RequestTimedOut),
    }
}

async fn answer(
    broker: &Broker,
    (version, is_committed): (i16, bool),
    query: &Query<'_>,
) -> Result<Found, ResponseError> {
    let (partition, asked) = (query.partition, query.asked);
    check_leader_epoch(partition, asked.current_leader_epoch)?;
    if !is_known(asked.timestamp, version) {
        return Err(ResponseError::UnsupportedVersion);
    }
    let reader = partition.readable().await;
    let reader = reader.map_err(|why| unavailable(&why))?;
    let end = || match reader.high_watermark() {
        end if is_committed => reader.stable_offset(reader.start_offset(), end),
        end => end,
    };
    match asked.timestamp {
        LATEST => Ok(Found::at(end())),
        EARLIEST => Ok(Found::at(reader.start_offset())),
        EARLIEST_LOCAL => Ok(Found::at(reader.local_start_offset())),
        LATEST_TIERED => Ok(reader
            .tiered_end()
            .map_or(Found::NOTHING, |end| Found::at(end - 1))),
        EARLIEST_PENDING_UPLOAD => Ok(match reader.tiered_end() {
            None if !query.topic.tiering.uploads() => Found::NOTHING,
            uploaded => Found::at(uploaded.unwrap_or(0).max(reader.start_offset())),
        }),
        timestamp => {
            let now = Basis::of(query, &reader);
            let found = match query.early {
                Some((basis, found)) if basis.still_gives(found, timestamp, now) => found,
                _ => Box::pin(by_time(broker, partition, &reader, timestamp)).await?,
            };
            Ok(if (0..wire_offset(end())).contains(&found.offset) {
                found
            } else if version == 0 {
                // Version 0 asks where to start reading, so a time after every record gives the end.
                Found::at(end())
            } else {
                Found::NOTHING
            })
        }
    }
}

/// Runs a timestamp or max timestamp search.
async fn by_time(
    broker: &Broker,
    partition: &Partition,
    reader: &PartitionReader,
    timestamp: i64,
) -> Result<Found, ResponseError> {
    let found = match timestamp {
        GREATEST_TIMESTAMP => greatest(broker, reader).await,
        timestamp => first_since(broker, reader, timestamp).await,
    };
    // If the topic was deleted during the search, its missing files mean neither damage nor an empty log.
    if let Err(why) = partition.try_readable() {
        return Err(unavailable(&why));
    }
    found.map_err(|error| {
        if error == ReadError::NotLeader {
            return ResponseError::NotLeaderOrFollower;
        }
        if let Some(suppressed) = partition.should_log_read_error() {
            tracing::error!(id = %partition.id(), timestamp, %error, suppressed, "lookup by time failed");
        }
        match error {
            ReadError::Damaged(_) => ResponseError::CorruptMessage,
            _ => ResponseError::KafkaStorageError,
        }
    })
}

/// Whether this request version supports `timestamp` (KIP-734, KIP-405, KIP-1005, KIP-1023).
fn is_known(timestamp: i64, version: i16) -> bool {
    match timestamp {
        LATEST | EARLIEST => true,
        GREATEST_TIMESTAMP => version >= 7,
        EARLIEST_LOCAL => version >= 8,
        LATEST_TIERED => version >= 9,
        EARLIEST_PENDING_UPLOAD => version >= 11,
        time => time >= 0,
    }
}

/// The first record with the greatest timestamp of all.
async fn greatest(broker: &Broker, reader: &PartitionReader) -> Result<Found, ReadError> {
    let Some(batch) = reader.find_max_timestamp(0).await? else {
        return Ok(Found::NOTHING);
    };
    if batch.base_offset >= reader.start_offset() {
        return Ok(greatest_in(broker, reader, &batch).await);
    }
    // The log starts inside this batch, so the record with its max timestamp may be deleted.
    let left = decoded(broker, reader, &batch, lookup_greatest).await;
    let left = left.unwrap_or(Found::NOTHING);
    let behind = reader.find_max_timestamp(batch.end_offset).await?;
    Ok(match behind {
        Some(batch) if batch.max_timestamp_ms > left.timestamp => {
            greatest_in(broker, reader, &batch).await
        }
        _ => left,
    })
}

/// The first record with the greatest timestamp of a batch.
async fn greatest_in(broker: &Broker, reader: &PartitionReader, batch: &StoredBatch) -> Found {
    let timestamp = batch.max_timestamp_ms;
    // If no record has the header's max timestamp, report it with the batch's last offset.
    let last = Found {
        timestamp,
        ..Found::at(batch.end_offset.saturating_sub(1))
    };
    let found = look_into(broker, reader, batch, timestamp).await;
    found.unwrap_or(last)
}

/// The offset of the first record at or after a time.
pub(crate) async fn offset_at_time(
    broker: &Broker,
    reader: &PartitionReader,
    timestamp: i64,
) -> Result<Option<u64>, ReadError> {
    let found = Box::pin(first_since(broker, reader, timestamp)).await?;
    Ok(found.offset.try_into().ok())
}

/// The first record at or after a time, or the damage that may hold it.
async fn first_since(
    broker: &Broker,
    reader: &PartitionReader,
    timestamp: i64,
) -> Result<Found, ReadError> {
    let batch = reader.find_by_timestamp(timestamp).await?;
    if let Some(offset) = reader.damage_before(batch.as_ref()).await {
        return Ok(Found {
            timestamp,
            ..Found::at(offset)
        });
    }
    let Some(batch) = batch else {
        return Ok(Found::NOTHING);
    };
    if let Some(found) = look_into(broker, reader, &batch, timestamp).await {
        return Ok(found);
    }
    let mut next = batch.end_offset;
    loop {
        let batches = reader.read(next, SEARCH_BYTES).await?;
        let Some(last) = batches.last() else {
            return Ok(Found::NOTHING);
        };
        next = last.end_offset;
        let late_enough = batches
            .iter()
            .filter(|batch| batch.max_timestamp_ms >= timestamp);
        for batch in late_enough {
            if let Some(found) = look_into(broker, reader, batch, timestamp).await {
                return Ok(found);
            }
        }
    }
}

/// The first undeleted record of a batch at or after `timestamp`, or the batch's start if its
/// records are unreadable.
async fn look_into(
    broker: &Broker,
    reader: &PartitionReader,
    batch: &StoredBatch,
    timestamp: i64,
) -> Option<Found> {
    let look = move |batch: &Bytes, start, most| lookup_timestamp(batch, timestamp, start, most);
    decoded(broker, reader, batch, look).await
}

/// Runs `look` on the records at or after the log start offset.
async fn decoded(
    broker: &Broker,
    reader: &PartitionReader,
    batch: &StoredBatch,
    look: impl Fn(&Bytes, i64, usize) -> Result<Option<(i64, i64)>, LookupError> + Send + 'static,
) -> Option<Found> {
    let most = broker.settings.limits.max_decompressed_bytes;
    let start = wire_offset(reader.start_offset());
    let look = move |batch: &Bytes, most| look(batch, start, most);
    match broker.decoding.read(&batch.to_bytes(), most, look).await? {
        Ok(hit) => hit.map(|(offset, timestamp)| Found { offset, timestamp }),
        // The start of the batch may be early, but it skips no matching record.
        Err(_) => Some(Found {
            offset: start.max(wire_offset(batch.base_offset)),
            timestamp: batch.max_timestamp_ms,
        }),
    }
}

#[cfg(test)]
mod tests {
    use sq_config::Settings;
    use sq_partition::NewBatch;
    use sq_protocol::batch::BatchHeader;
    use sq_sim::VirtualClock;

    use super::*;
    use crate::testing::{self, batch, block_on, disk, in_time, new_topic};

    #[test]
    fn an_early_result_is_kept_unless_the_log_has_changed_for_it() {
        let before = Basis {
            topic: TopicId::from_random(1),
            leader_epoch: 0,
            start: 0,
            end: 9,
        };
        let searches = [
            (Found::at(5), 100),
            (Found::NOTHING, 100),
            (Found::at(5), GREATEST_TIMESTAMP),
        ];
        let kept = |now| searches.map(|(found, time)| before.still_gives(found, time, now));
        assert_eq!(kept(before), [true; 3]);
        assert_eq!(kept(Basis { end: 10, ..before }), [true, false, false]);
        assert_eq!(kept(Basis { start: 6, ..before }), [false; 3]);
    }

    #[test]
    fn a_topic_deleted_during_a_lookup_returns_not_leader() {
        // Regression: the missing files were reported as no matching record, or as damage.
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            // Force reads from files.
            let set = |config: &mut Settings| config.limits.tail_cache_bytes = 0;
            let broker = testing::broker(&fs, &clock, set).await;
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            let partition = topic.partition(0).unwrap();
            let records = batch(None, 1, 100);
            let header = BatchHeader::parse(&records).unwrap();
            let queued = partition.submit(NewBatch::new(records, &header)).await;
            in_time(&clock, queued.unwrap().committed()).await.unwrap();

            let reader = partition.try_readable().unwrap();
            let deleted = broker.topics.delete(topic.record.id);
            in_time(&clock, deleted).await.unwrap();
            for timestamp in [0, GREATEST_TIMESTAMP] {
                let found = by_time(&broker, partition, &reader, timestamp).await;
                assert_eq!(found, Err(ResponseError::NotLeaderOrFollower));
            }
        });
    }
}
