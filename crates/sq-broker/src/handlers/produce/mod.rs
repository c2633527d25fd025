//! `Produce`: validates and appends record batches.
//!
//! [`begin`] validates and queues the batches. It runs in request order, which preserves the order
//! of a connection's batches. [`Produced::finish`] waits for the results.

mod transaction;
mod validate;

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::{
    BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse, TopicName as WireName};
use sq_config::TimestampType;
use sq_partition::state::producers::ProducerStamp;
use sq_partition::{AppendError, Committed, NewBatch, Partition, PendingAppend};
use sq_protocol::ResponseError;
use sq_protocol::batch::BatchHeader;
use sq_protocol::table::ApiId;
use sq_security::Session;
use sq_sim::{Clock, Instant};
use sq_util::budget::MemoryPermit;
use sq_util::quote::quote;
use tokio::sync::watch;
use uuid::Uuid;

use super::leader_hints::Hints;
use super::{text, wire_offset};
use crate::broker::Broker;
use crate::cluster::ids::kafka_text;
use crate::metrics::{BatchSize, Metrics};
use crate::topics::writes::WriteGuard;
use crate::topics::{Topic, TopicMap, TopicTraffic};
use crate::wakeups::SharedTimer;

/// No acknowledgement: the response is left out.
const ACKS_NONE: i16 = 0;

/// The shortest timeout applied. Kafka's timeout excludes the leader's own write, so a very short
/// one must not fail on a healthy disk.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Batches mostly commit in order, so each run of this many is awaited in reverse. That wakes the connection once.
const BATCHES_PER_WAIT: usize = 128;

/// An unknown offset or time.
const NONE: i64 = -1;

/// A produce request whose batches are queued.
#[derive(Debug)]
pub(crate) struct Produced {
    topics: Vec<ProducedTopic>,
    silent: bool,
    clock: Arc<dyn Clock>,
    deadline: Option<Instant>,
    /// The metrics, if enabled, and the arrival time on their clock.
    metrics: Option<(Arc<Metrics>, Duration)>,
    hinting: Option<Hinting>,
    _writing: WriteGuard,
}

/// What a response needs to name other leaders.
#[derive(Debug)]
struct Hinting {
    broker: Arc<Broker>,
    session: Arc<Session>,
    version: i16,
}

/// A topic as the request names it, its counters if it exists and metrics are enabled, and its results.
type ProducedTopic = (WireName, Uuid, Option<Arc<TopicTraffic>>, Partitions);

/// Results by partition index.
type Partitions = Vec<(i32, Result<Queued, Rejection>)>;

#[derive(Debug)]
struct Queued {
    pending: PendingAppend,
    size: BatchSize,
    /// The partition, if its topic uses log append time.
    stamped_by: Option<Partition>,
    /// The partition, if a transaction or the topic's flush settings rule out write caching or the broker's sync
    /// interval. An open log keeps the policy that it was opened with.
    synced_by: Option<Partition>,
}

impl Queued {
    /// Waits for the commit. Also returns the log append time to report.
    async fn committed(self) -> Result<(Committed, i64), Rejection> {
        let committed = self.pending.committed().await?;
        if let Some(partition) = &self.synced_by {
            Box::pin(partition.sync_if_local()).await?;
        }
        let time = match (&self.stamped_by, committed.append_time_ms) {
            (None, _) => None,
            (Some(_), Some(ms)) => i64::try_from(ms).ok(),
            (Some(partition), None) => {
                Box::pin(stored_time(partition, committed.base_offset)).await
            }
        };
        Ok((committed, time.unwrap_or(NONE)))
    }
}

/// The append time of the batch at `offset`, which is reported for its retries.
async fn stored_time(partition: &Partition, offset: u64) -> Option<i64> {
    let batches = partition.try_readable().ok()?.read(offset, 1).await.ok()?;
    Some(batches.first()?.max_timestamp_ms)
}

/// A partition's error in the response.
#[derive(Clone, Debug)]
struct Rejection {
    code: ResponseError,
    message: String,
    /// The indexes of the offending records (KIP-467).
    records: Vec<i32>,
}

impl Rejection {
    fn new(code: ResponseError, message: impl Display) -> Self {
        Self {
            code,
            message: message.to_string(),
            records: Vec::new(),
        }
    }
}

impl From<AppendError> for Rejection {
    fn from(error: AppendError) -> Self {
        Self::new(error.code(), error)
    }
}

/// The result of a produce request.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The response, to be sent unless the client wants none.
    pub response: ProduceResponse,
    /// Set if an `acks=0` request failed. Closing the connection is the only way to report it.
    pub silent_failure: Option<ProduceFailed>,
}

/// Why a partition's batch was not stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{topic}/{partition}: {reason}")]
pub(crate) struct ProduceFailed {
    /// The topic that was named.
    pub topic: String,
    /// The partition that was named.
    pub partition: i32,
    /// The error message.
    pub reason: String,
}

pub(crate) async fn begin(
    broker: &Broker,
    version: i16,
    request: ProduceRequest,
    memory: MemoryPermit,
    stop: &mut watch::Receiver<bool>,
) -> Produced {
    let memory = Arc::new(memory);
    let metrics = broker.metrics.as_ref().map(|m| (Arc::clone(m), m.now()));
    let rejection = check_request(&request).err();
    let timeout_ms = u64::try_from(request.timeout_ms).ok();
    let timeout_ms = timeout_ms.filter(|ms| *ms > 0 && request.acks != ACKS_NONE);
    let deadline =
        timeout_ms.map(|ms| broker.clock.now() + Duration::from_millis(ms).max(MIN_TIMEOUT));
    let (current, writing) = broker.topics.begin_write();
    let id = request
        .transactional_id
        .as_deref()
        .filter(|id| !id.is_empty() && rejection.is_none());
    let refusals = match id {
        Some(id) => {
            Some(Box::pin(transaction::verify(broker, &current, version, id, &request)).await)
        }
        None => None,
    };
    let append = Append {
        version,
        memory: &memory,
        deadline,
        refusals: refusals.as_ref(),
    };
    let mut topics = Vec::with_capacity(request.topic_data.len());
    for TopicProduceData {
        name,
        topic_id,
        partition_data,
        ..
    } in request.topic_data
    {
        let topic = find(&current, &name, topic_id);
        let mut partitions = Vec::with_capacity(partition_data.len());
        for data in partition_data {
            let index = data.index;
            let queued = if let Some(rejection) = &rejection {
                Err(rejection.clone())
            } else if topic.is_none() && name.as_str() == crate::topics::OFFSETS_VIEW {
                let message = "this topic is a read-only view of the groups' offsets";
                Err(Rejection::new(
                    ResponseError::InvalidTopicException,
                    message,
                ))
            } else {
                let queue = queue(broker, topic, data, &append);
                tokio::select! {
                    biased;
                    queued = queue => queued,
                    // An error means that the stop sender was dropped.
                    _ = stop.wait_for(|stop| *stop) => Err(AppendError::Closed.into()),
                }
            };
            partitions.push((index, queued));
        }
        let counted = topic.filter(|_| metrics.is_some());
        let traffic = counted.map(|topic| Arc::clone(&topic.traffic));
        // Copied, because the name would pin the whole request buffer.
        topics.push((WireName(text(name.as_str())), topic_id, traffic, partitions));
    }
    Produced {
        topics,
        silent: request.acks == ACKS_NONE,
        clock: Arc::clone(&broker.clock),
        deadline,
        metrics,
        hinting: None,
        _writing: writing,
    }
}

/// `id` is nil unless the request has topic ids. A recreated topic has the name, but not the id.
fn find<'a>(current: &'a TopicMap, name: &str, id: Uuid) -> Option<&'a Topic> {
    let topic = current.by_name(name)?;
    (id.is_nil() || topic.record.id.uuid() == id).then_some(&**topic)
}

fn check_request(request: &ProduceRequest) -> Result<(), Rejection> {
    if !matches!(request.acks, -1..=1) {
        let message = format!("acks must be 0, 1 or -1 (all), found {}", request.acks);
        return Err(Rejection::new(ResponseError::InvalidRequiredAcks, message));
    }
    Ok(())
}

/// What the batches of one request share.
struct Append<'a> {
    version: i16,
    memory: &'a Arc<MemoryPermit>,
    deadline: Option<Instant>,
    /// `None` unless the request has a transactional id.
    refusals: Option<&'a transaction::Refusals>,
}

async fn queue(
    broker: &Broker,
    topic: Option<&Topic>,
    data: PartitionProduceData,
    append: &Append<'_>,
) -> Result<Queued, Rejection> {
    let &Append {
        version,
        memory,
        deadline,
        refusals,
    } = append;
    let unknown = || {
        Rejection::new(
            ResponseError::UnknownTopicOrPartition,
            "no such topic or partition",
        )
    };
    if topic.is_none() && ApiId::Produce.has_topic_ids(version) {
        return Err(Rejection::new(
            ResponseError::UnknownTopicId,
            "no topic has this id",
        ));
    }
    let topic = topic.ok_or_else(unknown)?;
    let partition = topic.partition(data.index).ok_or_else(unknown)?;
    let read_only = |message| Rejection::new(ResponseError::PolicyViolation, message);
    topic.check_writable().map_err(read_only)?;
    let records = data.records.unwrap_or_default();
    let (records, header) =
        match validate::validate(broker, topic, version, &records, refusals.is_some()).await {
            Ok(valid) => valid,
            Err(rejection) => {
                if let Some(producer) = will_split(&rejection, &records) {
                    partition.refuse(producer).await;
                }
                return Err(rejection);
            }
        };
    if let Some(rejection) = refusals.and_then(|all| all.get(&(topic.record.id, data.index))) {
        return Err(rejection.clone());
    }
    let size = BatchSize {
        partition: sq_meta::PartitionId {
            topic: topic.record.id,
            partition: data.index.cast_unsigned(),
        },
        records: header.record_count.try_into().unwrap_or(0),
        bytes: records.len() as u64,
    };
    let log_append_time = topic.timestamp_type == TimestampType::LogAppendTime;
    let batch = NewBatch::with_timestamp_type(records, &header, log_append_time).holding(memory);
    let clock = &broker.clock;
    let expired = expired(deadline, |at| {
        clock.sleep(at.saturating_duration_since(clock.now()))
    });
    let pending = partition.submit_until(batch, expired).await?;
    let stamped_by = log_append_time.then(|| partition.clone());
    let is_stricter = header.attributes.is_transactional() && !partition.syncs_transactions();
    Ok(Queued {
        pending,
        size,
        synced_by: is_stricter.then(|| partition.clone()),
        stamped_by,
    })
}

/// The idempotent producer that will split and resend an oversized batch of several records.
fn will_split(rejection: &Rejection, records: &[u8]) -> Option<ProducerStamp> {
    let is_too_large = rejection.code == ResponseError::MessageTooLarge;
    let header = BatchHeader::parse(records).filter(|h| is_too_large && h.record_count > 1)?;
    ProducerStamp::of(&header)
}

impl Produced {
    /// Whether the client wants no response.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent
    }

    /// Has the response name the leaders of partitions that have moved.
    pub(crate) fn add_leader_hints(
        &mut self,
        broker: &Arc<Broker>,
        session: &Arc<Session>,
        version: i16,
    ) {
        self.hinting = broker.topics.is_clustered().then(|| Hinting {
            broker: Arc::clone(broker),
            session: Arc::clone(session),
            version,
        });
    }

    /// Waits for every batch.
    pub(crate) async fn finish(mut self, timer: &SharedTimer) -> Outcome {
        let mut responses = Vec::with_capacity(self.topics.len());
        for (name, id, traffic, partitions) in std::mem::take(&mut self.topics) {
            let mut answers = Vec::with_capacity(partitions.len());
            let mut partitions = VecDeque::from(partitions);
            while !partitions.is_empty() {
                let (first, count) = (answers.len(), partitions.len().min(BATCHES_PER_WAIT));
                for (index, queued) in partitions.drain(..count).rev() {
                    let outcome = self.outcome(queued, traffic.as_deref(), timer).await;
                    answers.push(response(index, outcome));
                }
                answers.split_at_mut(first).1.reverse();
            }
            responses.push(
                TopicProduceResponse::default()
                    .with_name(name)
                    .with_topic_id(id)
                    .with_partition_responses(answers),
            );
        }
        let silent_failure = self.silent.then(|| first_failure(&responses)).flatten();
        let mut response = ProduceResponse::default().with_responses(responses);
        if let Some(hinting) = &self.hinting {
            let hints = Hints::new(&hinting.broker, hinting.session.listener.as_deref());
            hints.add_to_produce(hinting.version, &mut response);
        }
        Outcome {
            response,
            silent_failure,
        }
    }

    async fn outcome(
        &self,
        queued: Result<Queued, Rejection>,
        traffic: Option<&TopicTraffic>,
        timer: &SharedTimer,
    ) -> Result<(Committed, i64), Rejection> {
        let size = queued.as_ref().ok().map(|queued| queued.size);
        let outcome = match queued {
            Ok(queued) => tokio::select! {
                biased;
                // A cooperative yield must not be mistaken for a pending commit.
                committed = tokio::task::unconstrained(queued.committed()) => committed,
                () = expired(self.deadline, |at| timer.sleep_until(&self.clock, at)) => Err(AppendError::TimedOut.into()),
            },
            Err(rejection) => Err(rejection),
        };
        match (&self.metrics, &outcome, size) {
            (Some((metrics, _)), Err(rejection), _) => metrics.batch_rejected(rejection.code),
            (Some((metrics, at)), _, Some(size)) => {
                metrics.batch_acknowledged(size, *at);
                if let Some(traffic) = traffic {
                    traffic.produced.add(size.records, size.bytes);
                }
            }
            _ => {}
        }
        outcome
    }
}

fn first_failure(topics: &[TopicProduceResponse]) -> Option<ProduceFailed> {
    topics.iter().find_map(|topic| {
        let mut partitions = topic.partition_responses.iter();
        let failed = partitions.find(|partition| partition.error_code != 0)?;
        Some(ProduceFailed {
            topic: match topic.name.as_str() {
                "" if !topic.topic_id.is_nil() => kafka_text(topic.topic_id),
                name => quote(name),
            },
            partition: failed.index,
            reason: failed.error_message.as_deref().unwrap_or("").to_owned(),
        })
    })
}

async fn expired<F: Future<Output = ()>>(
    deadline: Option<Instant>,
    sleep_until: impl FnOnce(Instant) -> F,
) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn response(index: i32, outcome: Result<(Committed, i64), Rejection>) -> PartitionProduceResponse {
    let response = PartitionProduceResponse::default().with_index(index);
    match outcome {
        Ok((committed, log_append_time_ms)) => response
            .with_base_offset(wire_offset(committed.base_offset))
            .with_log_append_time_ms(log_append_time_ms)
            .with_log_start_offset(wire_offset(committed.log_start_offset)),
        Err(rejection) => {
            let message = Some(text(rejection.message));
            let records = rejection.records.into_iter().map(|index| {
                BatchIndexAndErrorMessage::default()
                    .with_batch_index(index)
                    .with_batch_index_error_message(message.clone())
            });
            response
                .with_error_code(rejection.code.code())
                .with_record_errors(records.collect())
                .with_error_message(message)
                .with_base_offset(NONE)
                .with_log_append_time_ms(NONE)
                .with_log_start_offset(NONE)
        }
    }
}

#[cfg(test)]
mod tests {
    use sq_config::TopicOverrides;
    use sq_sim::{Effect, Errno, Fault, InMemoryFileSystem, OpKind, PathPattern, VirtualClock};

    use super::*;
    use crate::testing::{self, batch, block_on, disk, in_time, pass};
    use crate::topics::NewTopic;

    /// Produces a batch of about a fifth of a segment, advancing the clock.
    async fn produce(
        broker: &Broker,
        clock: &VirtualClock,
        sequence: i32,
    ) -> PartitionProduceResponse {
        produce_sized(broker, clock, sequence, 400).await
    }

    /// Like `produce`, with a batch of about `bytes`.
    async fn produce_sized(
        broker: &Broker,
        clock: &VirtualClock,
        sequence: i32,
        bytes: usize,
    ) -> PartitionProduceResponse {
        send(broker, clock, request(sequence, bytes)).await
    }

    fn request(sequence: i32, bytes: usize) -> ProduceRequest {
        let data = PartitionProduceData::default().with_records(Some(batch(
            Some((7, 0, sequence)),
            1,
            bytes,
        )));
        let topic = TopicProduceData::default()
            .with_name(WireName(text("t")))
            .with_partition_data(vec![data]);
        ProduceRequest::default()
            .with_acks(-1)
            .with_topic_data(vec![topic])
    }

    async fn send(
        broker: &Broker,
        clock: &VirtualClock,
        request: ProduceRequest,
    ) -> PartitionProduceResponse {
        let (_going_on, mut stop) = watch::channel(false);
        let produced = begin(broker, 9, request, MemoryPermit::nothing(), &mut stop).await;
        let outcome = in_time(clock, produced.finish(&SharedTimer::default())).await;
        outcome.response.responses[0].partition_responses[0].clone()
    }

    #[test]
    fn a_wide_request_is_answered_in_its_own_order() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let large = |config: &mut sq_config::Settings| config.topic.segment_bytes = 1 << 20;
            let broker = testing::broker(&fs, &clock, large).await;
            broker.topics.create(testing::new_topic("t")).await.unwrap();
            // Every second batch names a partition that does not exist.
            let indexes = (0..).map(|n| n % 2 * n).take(2 * BATCHES_PER_WAIT + 5);
            let mut request = request(0, 10).with_acks(ACKS_NONE);
            request.topic_data[0].partition_data = (indexes.clone())
                .map(|index| {
                    PartitionProduceData::default()
                        .with_index(100 * index)
                        .with_records(Some(batch(None, 1, 10)))
                })
                .collect();
            let (_going_on, mut stop) = watch::channel(false);
            let memory = MemoryPermit::nothing();
            let produced = begin(&broker, 9, request, memory, &mut stop).await;
            let outcome = in_time(&clock, produced.finish(&SharedTimer::default())).await;
            let answers = &outcome.response.responses[0].partition_responses;
            let answers: Vec<_> = answers.iter().map(|a| (a.index, a.base_offset)).collect();
            let offsets = (0..).map(|n| if n % 2 == 0 { n / 2 } else { NONE });
            let expected = indexes.map(|index| 100 * index).zip(offsets);
            assert_eq!(answers, expected.collect::<Vec<_>>());
            let failure = outcome.silent_failure.unwrap();
            assert_eq!(failure.partition, 100);
            assert_eq!(failure.reason, "no such topic or partition");
        });
    }

    /// A trim within the undo window changes only the metadata, which a busy log's appends once missed.
    #[test]
    fn a_response_has_the_log_start_offset_of_the_last_trim() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let large = |config: &mut sq_config::Settings| config.topic.segment_bytes = 1 << 30;
            let broker = testing::broker(&fs, &clock, large).await;
            let topic = broker.topics.create(testing::new_topic("t")).await.unwrap();
            for start in 0..20 {
                let trim = sq_partition::DeleteTo::Offset(start);
                let partition = topic.partition(0).unwrap();
                let trimmed = partition.hide_records(trim, sq_meta::Cause::Request);
                assert_eq!(in_time(&clock, trimmed).await.unwrap(), start);
                let response = produce(&broker, &clock, start.try_into().unwrap()).await;
                assert_eq!(response.log_start_offset, wire_offset(start));
            }
        });
    }

    #[test]
    fn a_compacted_topic_takes_only_batches_that_compaction_can_read() {
        use sq_protocol::batch::{BatchBuilder, Compression, recompress};
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |config| {
                config.topic.segment_bytes = 1 << 20;
                config.limits.max_decompressed_bytes = 10_000;
            });
            let broker = broker.await;
            let overrides = TopicOverrides::from_pairs([("cleanup.policy", Some("compact"))]);
            let topic = NewTopic {
                overrides: overrides.unwrap(),
                ..testing::new_topic("t")
            };
            broker.topics.create(topic).await.unwrap();
            let answer = async |codec, second_key: Option<&[u8]>, bytes| {
                let mut builder = BatchBuilder::new();
                for key in [Some(b"k".as_slice()), second_key, Some(b"")] {
                    builder.push(1_000, key, Some(&vec![7; bytes]), &[]);
                }
                let mut request = request(0, 1);
                let records = recompress(&builder.finish(), codec, 1 << 20).ok();
                request.topic_data[0].partition_data[0].records = records;
                let response = send(&broker, &clock, request).await;
                let named = response.record_errors.iter().map(|e| e.batch_index);
                let error = ResponseError::try_from_code(response.error_code);
                (error, Vec::from_iter(named))
            };
            for codec in (0..5).filter_map(Compression::from_bits) {
                assert_eq!(answer(codec, Some(b"k"), 3_300).await, (None, vec![]));
                let keyless = (Some(ResponseError::InvalidRecord), vec![1]);
                assert_eq!(answer(codec, None, 10).await, keyless, "{codec}");
                let large = (codec != Compression::None).then_some(ResponseError::MessageTooLarge);
                assert_eq!(answer(codec, Some(b"k"), 3_400).await.0, large, "{codec}");
            }
        });
    }

    #[test]
    fn a_late_successor_fails_produce_with_a_retriable_error() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let small = |config: &mut sq_config::Settings| config.topic.segment_bytes = 2_048;
            let broker = testing::broker(&fs, &clock, small).await;
            let topic = NewTopic {
                name: sq_storage::TopicName::new("t").unwrap(),
                partitions: 1,
                overrides: TopicOverrides::default(),
            };
            broker.topics.create(topic).await.unwrap();
            let mut stored = 0;
            for until in [4, 8] {
                while stored < until {
                    let response = produce(&broker, &clock, stored).await;
                    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
                    assert_eq!(response.base_offset, i64::from(stored));
                    stored += 1;
                }
                // Creating the successor's file fails.
                let no_file = Fault::new(Effect::Fail(Errno::TooManyOpenFiles));
                let no_file = no_file.on(&[OpKind::CreateNew]).always();
                let successors = PathPattern::Contains(".prepared".to_owned());
                fs.inject(no_file.path(successors));
                let refused = loop {
                    let response = produce(&broker, &clock, stored).await;
                    if response.error_code != 0 {
                        break response;
                    }
                    assert_eq!(response.base_offset, i64::from(stored));
                    stored += 1;
                    assert!(stored < 100, "the segment is bounded");
                };
                assert_eq!(refused.error_code, ResponseError::NotEnoughReplicas.code());
                assert!(ResponseError::NotEnoughReplicas.is_retriable());
                assert_eq!(
                    (refused.base_offset, refused.log_start_offset),
                    (NONE, NONE)
                );
                let current = broker.topics.current();
                let partition = current.by_name("t").unwrap().partition(0).unwrap();
                let end = partition.reader().await.unwrap().end_offset();
                assert_eq!(end, u64::from(stored.cast_unsigned()), "nothing was stored");
                fs.clear_faults();
                // Wait for the successor to be retried.
                pass(&clock, Duration::from_secs(10)).await;
            }
            // The retried batch is accepted as the next in sequence.
            let response = produce(&broker, &clock, stored).await;
            assert_eq!(
                (response.error_code, response.base_offset),
                (0, i64::from(stored))
            );
        });
    }

    #[test]
    fn flush_settings_apply_to_an_open_log() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let lazy = |config: &mut sq_config::Settings| {
                config.sync_interval = Some(Duration::from_hours(1));
                config.topic.segment_bytes = 1 << 20;
            };
            let broker = testing::broker(&fs, &clock, lazy).await;
            let topic = broker.topics.create(testing::new_topic("t")).await.unwrap();
            assert_eq!(produce(&broker, &clock, 0).await.error_code, 0);
            let strict = TopicOverrides::from_pairs([("flush.messages", Some("1"))]).unwrap();
            let change = crate::topics::Alteration::ReplaceConfigs(strict);
            broker
                .topics
                .alter(topic.record.id, change, false)
                .await
                .unwrap();
            let (_going_on, mut stop) = watch::channel(false);
            let memory = MemoryPermit::nothing();
            // The clock stands still, so no timer syncs the log.
            let produced = begin(&broker, 9, request(1, 400), memory, &mut stop).await;
            produced.finish(&SharedTimer::default()).await;
            fs.power_loss(sq_sim::Keep::None);
            let broker = testing::broker(&fs, &clock, lazy).await;
            let current = broker.topics.current();
            let partition = current.by_name("t").unwrap().partition(0).unwrap();
            assert_eq!(partition.reader().await.unwrap().end_offset(), 2);
        });
    }

    #[test]
    fn a_fence_waits_for_the_requests_that_came_before_it() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let topic = broker.topics.create(testing::new_topic("t")).await.unwrap();
            let (id, (_going_on, mut stop)) = (topic.record.id, watch::channel(false));
            let earlier = begin(
                &broker,
                9,
                request(0, 10),
                MemoryPermit::nothing(),
                &mut stop,
            )
            .await;
            let fence = sq_meta::SwitchChange::Fence(
                sq_meta::MirrorConfig::default(),
                "m".into(),
                [id].into(),
            );
            let fence = sq_meta::Operation::Mirror("m".into(), Box::new(fence.into()));
            in_time(&clock, broker.topics.commit(fence)).await.unwrap();
            let later = begin(
                &broker,
                9,
                request(1, 10),
                MemoryPermit::nothing(),
                &mut stop,
            )
            .await;
            assert!(!broker.topics.has_no_writes(id));
            let code =
                |outcome: Outcome| outcome.response.responses[0].partition_responses[0].error_code;
            assert_eq!(
                code(in_time(&clock, earlier.finish(&SharedTimer::default())).await),
                0
            );
            assert!(broker.topics.has_no_writes(id));
            let refusal = code(in_time(&clock, later.finish(&SharedTimer::default())).await);
            assert_eq!(refusal, ResponseError::PolicyViolation.code());
        });
    }

    #[test]
    fn a_stalled_sync_times_out_and_the_retry_is_deduplicated() {
        block_on(async {
            let clock = VirtualClock::new();
            let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            broker.topics.create(testing::new_topic("t")).await.unwrap();
            assert_eq!(produce(&broker, &clock, 0).await.error_code, 0);
            fs.inject(Fault::delay(Duration::from_secs(20)).on(&[OpKind::SyncData]));
            let late = send(&broker, &clock, request(1, 400).with_timeout_ms(3_000)).await;
            assert_eq!(late.error_code, ResponseError::RequestTimedOut.code());
            fs.clear_faults();
            assert_eq!(produce(&broker, &clock, 1).await.base_offset, 1);
            assert_eq!(produce(&broker, &clock, 2).await.base_offset, 2);
        });
    }

    #[test]
    fn a_full_disk_fails_produce_with_a_storage_error_until_space_is_freed() {
        let _direct = crate::testing::without_forced_journal();
        // The error must be retriable, or clients would drop their records.
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            broker.topics.create(testing::new_topic("t")).await.unwrap();
            let mut stored = 0;
            while stored < 3 {
                assert_eq!(produce(&broker, &clock, stored).await.error_code, 0);
                stored += 1;
            }
            drop(broker);
            fs.process_crash();
            fs.set_free_space(Some(0));
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            for _ in 0..3 {
                // Take away the preallocated space that opening the log released.
                fs.set_free_space(Some(0));
                let refused = produce_sized(&broker, &clock, stored, 100_000).await;
                let storage_error = ResponseError::KafkaStorageError;
                assert_eq!((storage_error.code(), refused.error_code), (56, 56));
                assert_eq!(refused.base_offset, NONE);
                pass(&clock, Duration::from_secs(2)).await;
            }
            fs.set_free_space(None);
            pass(&clock, Duration::from_mins(1)).await;
            let response = produce_sized(&broker, &clock, stored, 100_000).await;
            assert_eq!(
                (response.error_code, response.base_offset),
                (0, i64::from(stored))
            );
        });
    }
}
