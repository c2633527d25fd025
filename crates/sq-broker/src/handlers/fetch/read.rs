//! One pass over the partitions of a fetch.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use sq_partition::follower::Outcomes;
use sq_partition::state::leader_epochs::EpochEnd;
use sq_partition::{Partition, PartitionReader, ReadError, StoredBatch, Unavailable};
use sq_protocol::ResponseError;
use sq_protocol::fetch::AbortedTransaction;
use sq_sim::Instant;
use sq_util::budget::{Budget, MemoryPermit};

use super::ahead::ReadAhead;
use super::background::{Finished, Ready, State, size_bytes, top_up};
use super::look_ahead::LookAhead;
use super::next_reads::NextReads;
use super::rack::Redirect;
use super::records::Records;
use super::request::{Fetch, FetchTarget, ReadPosition};
use super::sleep_until;
use crate::broker::Broker;
use crate::handlers::{unavailable, wire_offset};
use crate::large_reads::LARGE_BYTES;

/// How long a fetch waits for the search for a marker, which may need the bucket.
const SEARCH_WAIT: Duration = Duration::from_secs(1);

/// How long a batch that needs much of the fetch memory waits for other responses to be sent.
const LARGE_BATCH_WAIT: Duration = Duration::from_secs(5);

/// The size of the largest batch that clients write by default.
const ORDINARY_BATCH_BYTES: usize = 1 << 20;

/// What a read at an offset with data gives.
pub(super) enum Found {
    Batches(Ready),
    NoRoom,
    /// A background read has yet to finish.
    Later,
}

/// A partition's log start offset, high watermark and last stable offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Offsets {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) stable: i64,
}

impl Offsets {
    pub(super) const UNKNOWN: Self = Self {
        start: -1,
        end: -1,
        stable: -1,
    };

    pub(super) fn new(start: u64, end: u64, stable: u64) -> Self {
        let [start, end, stable] = [start, end, stable].map(wire_offset);
        Self { start, end, stable }
    }
}

/// What was read from one partition.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) offsets: Offsets,
    pub(super) aborted: Vec<AbortedTransaction>,
    /// Set if the client has read records that the log no longer has.
    pub(super) diverging: Option<EpochEnd>,
    pub(super) redirect: Option<Redirect>,
    pub(super) records: Records,
    /// The offset after them.
    pub(super) next_offset: Option<u64>,
}

impl Read {
    /// Whether the client has to act before it can read on.
    pub(super) fn is_urgent(&self) -> bool {
        self.diverging.is_some() || self.redirect.is_some()
    }
}

impl From<Offsets> for Read {
    fn from(offsets: Offsets) -> Self {
        Self {
            offsets,
            aborted: Vec::new(),
            diverging: None,
            redirect: None,
            records: Records::default(),
            next_offset: None,
        }
    }
}

pub(super) type Outcome = Result<Read, ResponseError>;

/// The result of a pass.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Pass {
    /// By the partition's slot.
    pub(super) outcomes: Vec<(usize, Outcome)>,
    /// Bytes of batches.
    pub(super) bytes: usize,
    /// Bytes that count towards `min_bytes`. A partition with more data counts its full limit, as
    /// in Kafka, because whole batches might never add up to it.
    pub(super) readable: usize,
    /// The part of `bytes` that this broker read from other racks. Counted only for consumers in its own.
    pub(super) far_bytes: usize,
    /// Whether a partition failed, diverged or is to be read elsewhere. Each ends the wait.
    pub(super) failed: bool,
    /// The number of partitions still opening. Their errors do not end the wait.
    pub(super) opening: usize,
    /// Whether a partition waits for a background read.
    pub(super) is_reading: bool,
    /// The number of background reads that had finished before the pass began.
    pub(super) finished_reads: u64,
    /// The background reads whose results it has. They still hold their memory.
    pub(super) background: Vec<Arc<Finished>>,
    /// Whether an open transaction held records back. Its small marker may then release many.
    pub(super) is_held_back: bool,
    /// The first partition whose data did not fit.
    pub(super) no_room_at: Option<usize>,
    /// Whether a batch has not fit into what was left of a well-filled response.
    is_full: bool,
    /// The byte limit: the requested one, or less if memory is short.
    pub(super) max_bytes: usize,
    /// The memory that the batches take.
    pub(super) memory: MemoryPermit,
    pub(super) budget: Budget,
    next_reads: NextReads,
}

impl Pass {
    /// Reads the wanted partitions, from index `start` on and then from the first, up to the byte limit.
    pub(super) async fn run(
        broker: &Broker,
        ahead: &ReadAhead,
        fetch: &Fetch,
        start: usize,
        deadline: Instant,
    ) -> Self {
        ahead.forget_unless(|place| fetch.wanted.iter().any(|wanted| wanted.is_at(place)));
        let mut pass = Self {
            outcomes: Vec::with_capacity(fetch.wanted.len()),
            bytes: 0,
            readable: 0,
            far_bytes: 0,
            failed: false,
            opening: 0,
            is_reading: false,
            finished_reads: ahead.background.finished(),
            background: Vec::new(),
            is_held_back: false,
            no_room_at: None,
            is_full: false,
            max_bytes: fetch.max_bytes.min(fair_share(&fetch.budget)),
            budget: fetch.budget.clone(),
            memory: MemoryPermit::nothing(),
            next_reads: NextReads::default(),
        };
        let remote_bytes = pass.remote_bytes(broker);
        ahead.background.retain_for(fetch, remote_bytes);
        let mut look_ahead = LookAhead::new(&fetch.wanted, start);
        while let Some((at, wanted)) = look_ahead.next(broker, ahead, &pass) {
            let place = (fetch, wanted, at);
            let opening = pass.opening;
            let mut outcome = if wanted.is_offsets_view() {
                Box::pin(pass.read_offsets_view(broker, ahead, place, deadline)).await
            } else {
                let read = pin!(pass.read(broker, ahead, place, deadline));
                look_ahead.watch(read).await
            };
            if matches!(outcome, Err(ResponseError::NotLeaderOrFollower))
                && let redirect @ Some(_) = fetch.locality.way_back(wanted)
            {
                outcome = Ok(Read {
                    redirect,
                    ..Offsets::UNKNOWN.into()
                });
            }
            pass.failed |= match &outcome {
                Ok(read) => read.is_urgent(),
                Err(_) => pass.opening == opening,
            };
            pass.outcomes.push((wanted.slot, outcome));
        }
        if pass.max_bytes == fetch.max_bytes {
            std::mem::take(&mut pass.next_reads).start(broker, ahead, &pass);
        }
        pass
    }

    async fn read(
        &mut self,
        broker: &Broker,
        ahead: &ReadAhead,
        (fetch, wanted, at): (&Fetch, &FetchTarget, usize),
        deadline: Instant,
    ) -> Outcome {
        let partition = wanted.partition().ok_or_else(|| wanted.error_code())?;
        let reader = self.reader(partition, fetch)?;
        let (start, end) = (reader.start_offset(), reader.high_watermark());
        let stable = reader.stable_offset(start, end);
        let mut nothing = Read::from(Offsets::new(start, end, stable));
        nothing.diverging = diverging(partition, wanted, start)?;
        if nothing.diverging.is_some() {
            return Ok(nothing);
        }
        let offset = check_offset(wanted, &reader, start..=end)?;
        if offset <= end {
            nothing.redirect = (fetch.locality).preferred_replica(broker, &ahead.redirects, wanted);
        }
        let limit = if fetch.is_committed { stable } else { end };
        self.is_held_back |= limit < end;
        #[cfg(feature = "mutants")]
        let limit = end.min(
            limit + u64::from(sq_replication::mutants::Mutant::InclusiveStableOffset.is_planted()),
        );
        if offset >= limit || nothing.redirect.is_some() || fetch.is_withheld {
            return Ok(nothing);
        }
        let mut place = wanted
            .place(offset, self.room(wanted))
            .ok_or_else(|| wanted.error_code())?;
        let found = self
            .find(broker, ahead, (wanted, at, &reader), &mut place, deadline)
            .await;
        let Some((mut batches, mut held)) =
            found.map_err(|e| error_code(partition, &reader, &e))?
        else {
            return Ok(nothing);
        };
        let mut aborted = Some(Vec::new());
        if fetch.is_committed {
            let cut = cut_for_committed(broker, (wanted, &reader), (offset, limit), &mut batches);
            aborted = cut
                .await
                .map_err(|error| error_code(partition, &reader, &error))?;
        }
        let Some(aborted) = aborted else {
            // The response leaves at once, and the client's next fetch reads again.
            self.had_no_room(wanted, at);
            return Ok(nothing);
        };
        drop_repeated_gaps(&mut batches);
        let bytes = size_bytes(&batches);
        held.shrink_to(bytes);
        self.memory.merge(held);
        self.bytes += bytes;
        if fetch.locality.is_same_rack == Some(true) && reader.is_in_other_rack(offset) {
            self.far_bytes += bytes;
        }
        let next = batches.last().map_or(end, |batch| batch.end_offset);
        let cut_off_at = (next < limit).then_some(wanted.asked.max_bytes);
        // kafkajs does not move past empty batches, and would ask for them again without a pause.
        if !batches.iter().all(StoredBatch::is_empty) {
            self.add_readable(bytes.max(cut_off_at.unwrap_or(0)));
        }
        let readable_end = if fetch.is_committed {
            limit
        } else {
            reader.high_watermark()
        };
        if next < readable_end && NextReads::is_filled(bytes, place.room) {
            self.next_reads.add_filled(wanted, next, &reader);
        }
        let records = wanted.for_client(&batches);
        // The read may include records appended after `end` was sampled.
        nothing.offsets.end = wire_offset(end.max(next));
        Ok(Read {
            aborted,
            records,
            next_offset: batches.last().map(|batch| batch.end_offset),
            ..nothing
        })
    }

    /// Reads at `place`. `None` if the batches do not fit, or are not there yet.
    pub(super) async fn find(
        &mut self,
        broker: &Broker,
        ahead: &ReadAhead,
        (wanted, at, reader): (&FetchTarget, usize, &PartitionReader),
        place: &mut ReadPosition,
        deadline: Instant,
    ) -> Result<Option<Ready>, ReadError> {
        let is_replicated = wanted.partition().is_some_and(Partition::is_replicated);
        let found = if is_replicated || reader.has_objects() {
            self.read_replicated(broker, ahead, reader, place, deadline)
                .await
        } else {
            let was_read = ahead.take(*place).await;
            self.read_batches(broker, reader, *place, was_read, deadline)
                .await
        };
        match found? {
            Found::Batches(ready) => return Ok(Some(ready)),
            Found::NoRoom => {
                let left = self.max_bytes.saturating_sub(self.bytes);
                self.is_full |= left < wanted.asked.max_bytes.min(self.bytes);
                self.had_no_room(wanted, at);
                self.next_reads.add_left_out(wanted, place.offset, reader);
            }
            Found::Later => {
                self.is_reading = true;
                if matches!(ahead.background.state(place), State::Absent) {
                    self.no_room_at.get_or_insert(at);
                }
            }
        }
        Ok(None)
    }

    /// The bytes that a partition may add to the response.
    pub(super) fn room(&self, wanted: &FetchTarget) -> usize {
        // Only a read shows that a batch is too large, and a partition with a backlog would take it from the disk.
        if self.is_full && !wanted.was_at_end {
            return 0;
        }
        let left = self.max_bytes.saturating_sub(self.bytes);
        wanted.asked.max_bytes.min(left)
    }

    pub(super) fn reader(
        &mut self,
        partition: &Partition,
        fetch: &Fetch,
    ) -> Result<PartitionReader, ResponseError> {
        partition.try_readable().or_else(|why| {
            let followed = fetch
                .locality
                .may_follow
                .then(|| partition.follower_reader());
            followed.flatten().ok_or_else(|| {
                self.opening += usize::from(why == Unavailable::Opening);
                unavailable(&why)
            })
        })
    }

    /// Reads batches unless they `were_read` already, and reserves their memory.
    pub(super) async fn read_batches(
        &self,
        broker: &Broker,
        reader: &PartitionReader,
        place @ ReadPosition { offset, room, .. }: ReadPosition,
        were_read: Option<Ready>,
        deadline: Instant,
    ) -> Result<Found, ReadError> {
        // The first batch is always returned whole, or one that exceeds the limits could never be read.
        let is_first = self.bytes == 0;
        let (batches, mut held) = match were_read {
            Some(ready) => ready,
            None if room == 0 && !is_first => return Ok(Found::NoRoom),
            None => match self
                .find_memory(broker, self.reservation(&place), is_first, deadline)
                .await
            {
                Some(held) => (place.read(reader, &broker.large_reads).await?, held),
                None => return Ok(Found::NoRoom),
            },
        };
        let bytes = size_bytes(&batches);
        if bytes > room && !is_first {
            return Ok(Found::NoRoom);
        }
        if top_up(&mut held, bytes, &self.budget) {
            return Ok(Found::Batches((batches, held)));
        }
        // The first batch exceeds its reservation. Release it before waiting for more memory.
        drop((batches, held));
        let deadline = if is_first && bytes > LARGE_BYTES.max(self.budget.total_bytes() / 4) {
            deadline.max(broker.clock.now() + LARGE_BATCH_WAIT)
        } else {
            deadline
        };
        let Some(held) = self.find_memory(broker, bytes, true, deadline).await else {
            return Ok(Found::NoRoom);
        };
        Ok(Found::Batches((reader.read(offset, room).await?, held)))
    }

    /// The bytes that count towards `min_bytes` once anything more is appended.
    pub(super) fn expected(&self, fetch: &Fetch) -> usize {
        if self.is_held_back {
            fetch.min_bytes
        } else {
            self.readable
        }
    }

    /// Records a partition whose data did not fit.
    pub(super) fn had_no_room(&mut self, wanted: &FetchTarget, at: usize) {
        self.no_room_at.get_or_insert(at);
        self.add_readable(wanted.asked.max_bytes);
    }

    pub(super) fn add_readable(&mut self, bytes: usize) {
        self.readable = self.readable.saturating_add(bytes);
    }

    /// The memory to reserve before a read. The first batch comes whole, however little room is left.
    pub(super) fn reservation(&self, place: &ReadPosition) -> usize {
        // A small part of the pool, so that it also fits a user's headroom.
        let batch = ORDINARY_BATCH_BYTES.min(self.budget.total_bytes() / 32);
        let least = if self.bytes == 0 { batch } else { 0 };
        place.room.max(least.min(place.max_batch_bytes)).max(1)
    }

    /// Reserves memory for a read. Waits only while holding none, so that two fetches cannot deadlock.
    pub(super) async fn find_memory(
        &self,
        broker: &Broker,
        bytes: usize,
        is_first: bool,
        deadline: Instant,
    ) -> Option<MemoryPermit> {
        if let Some(held) = self.budget.try_take(bytes) {
            return Some(held);
        }
        if !is_first {
            return None;
        }
        tokio::select! {
            biased;
            held = self.budget.take(bytes) => Some(held),
            () = sleep_until(broker, deadline) => None,
        }
    }
}

/// The offset that the client asks for, if it may read there.
fn check_offset(
    wanted: &FetchTarget,
    reader: &PartitionReader,
    offsets: RangeInclusive<u64>,
) -> Result<u64, ResponseError> {
    match u64::try_from(wanted.asked.offset) {
        Ok(offset) if offsets.contains(&offset) => Ok(offset),
        // A follower may be behind.
        _ if reader.is_follower() => Err(ResponseError::NotLeaderOrFollower),
        // A group that has moved may be ahead of a mirror. An error would reset its consumers.
        Ok(offset) if offset > *offsets.end() && wanted.is_mirrored() => Ok(offset),
        _ => Err(ResponseError::OffsetOutOfRange),
    }
}

/// Cuts `batches` to those with a known outcome, and lists the aborted transactions among them.
/// `None` if the read must be repeated.
async fn cut_for_committed(
    broker: &Broker,
    (wanted, reader): (&FetchTarget, &PartitionReader),
    (offset, limit): (u64, u64),
    batches: &mut Vec<StoredBatch>,
) -> Result<Option<Vec<AbortedTransaction>>, ReadError> {
    batches.retain(|batch| batch.base_offset.max(offset) < limit);
    if reader.is_follower() {
        let mut outcomes = Some(Outcomes::default());
        if let Some(offsets) = reader.unknown_outcomes(offset, batches) {
            let known = broker.racks.follower.as_ref().zip(wanted.id());
            let (follower, id) = known.ok_or(ReadError::NotLeader)?;
            outcomes = Box::pin(follower.outcomes(id, offsets)).await;
        }
        let outcomes = outcomes.ok_or(ReadError::NotLeader)?;
        return Ok(Some(PartitionReader::cut_by(outcomes, batches)));
    }
    let doubt = match reader.cut_for_committed(offset, batches) {
        Ok(aborted) => return Ok(aborted),
        Err(doubt) => doubt,
    };
    let base_offset = batches.first().map_or(offset, |first| first.base_offset);
    tokio::select! {
        biased;
        found = Box::pin(reader.resolve_doubt(doubt.clone(), base_offset)) => found?,
        () = broker.clock.sleep(SEARCH_WAIT) => {
            return Err(ReadError::Storage(format!("{doubt}; still looking for the marker").into()));
        }
    }
    Ok(reader.cut_for_committed(offset, batches)?)
}

/// Keeps only the last of consecutive empty batches, which moves a consumer past them all. kafka-go
/// panics on two in a row.
fn drop_repeated_gaps(batches: &mut Vec<StoredBatch>) {
    batches.dedup_by(|later, kept| {
        let is_repeat = kept.is_empty() && later.is_empty();
        if is_repeat {
            std::mem::swap(later, kept);
        }
        is_repeat
    });
}

/// Detects truncation from the client's last fetched epoch, and returns where that epoch ends.
fn diverging(
    partition: &Partition,
    wanted: &FetchTarget,
    log_start: u64,
) -> Result<Option<EpochEnd>, ResponseError> {
    // Versions without epochs always write 0, so it cannot reveal a divergence.
    if wanted.asked.last_epoch <= 0 {
        return Ok(None);
    }
    let end = partition.end_of_epoch_now(wanted.asked.last_epoch);
    let end = end.map_err(|why| unavailable(&why))?;
    let end = end.ok_or(ResponseError::OffsetOutOfRange)?;
    let is_there =
        end.epoch == wanted.asked.last_epoch && wire_offset(end.offset) >= wanted.asked.offset;
    // An offset below the log start is reported as out of range, not as a divergence.
    let is_deleted = wanted.asked.offset < wire_offset(log_start);
    Ok((!is_there && !is_deleted).then_some(end))
}

/// Limits a fetch to a quarter of the free memory once half is in use, so that none starves.
pub(in crate::handlers) fn fair_share(memory: &Budget) -> usize {
    match memory.free_bytes() {
        free if free >= memory.total_bytes() / 2 => usize::MAX,
        free => free / 4,
    }
}

pub(super) fn error_code(
    partition: &Partition,
    reader: &PartitionReader,
    error: &ReadError,
) -> ResponseError {
    // The leader meets the error again, and judges it.
    if reader.is_follower() {
        return ResponseError::NotLeaderOrFollower;
    }
    // Missing files are not damage if the topic was deleted during the read.
    if let Err(why) = partition.try_readable() {
        return unavailable(&why);
    }
    let (error_code, what) = match error {
        // Deleted since the offset was compared with the log's start.
        ReadError::OutOfRange(_) => return ResponseError::OffsetOutOfRange,
        ReadError::NotLeader => return ResponseError::NotLeaderOrFollower,
        ReadError::Damaged(_) => (ResponseError::CorruptMessage, "damage found by a fetch"),
        _ => (ResponseError::KafkaStorageError, "fetch failed"),
    };
    // Throttled, because the client retries immediately and indefinitely.
    if let Some(suppressed) = partition.should_log_read_error() {
        tracing::error!(id = %partition.id(), %error, suppressed, "{what}");
    }
    error_code
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
    use kafka_protocol::messages::{FetchRequest, TopicName as WireName};
    use sq_config::Settings;
    use sq_partition::NewBatch;
    use sq_protocol::batch::BatchHeader;
    use sq_sim::{Clock, InMemoryFileSystem, OpKind, VirtualClock};

    use super::super::ahead::Purpose;
    use super::super::partitions::Partitions;
    use super::super::request::Request;
    use super::*;
    use crate::handlers::text;
    use crate::testing::{self, TestBroker, batch, block_on, disk, in_time, new_topic, pass};

    /// A broker with one batch, and a fetch for it with a one-byte limit.
    async fn broker_with(
        fs: &InMemoryFileSystem,
        records: &Bytes,
        clock: &VirtualClock,
        set: impl FnOnce(&mut Settings),
    ) -> (TestBroker, Fetch) {
        let broker = testing::broker(fs, clock, set).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        let header = BatchHeader::parse(records).unwrap();
        let new = NewBatch::new(records.clone(), &header);
        let queued = topic.partition(0).unwrap().submit(new).await.unwrap();
        in_time(clock, queued.committed()).await.unwrap();

        let wanted = FetchPartition::default()
            .with_current_leader_epoch(-1)
            .with_partition_max_bytes(1);
        let topic = FetchTopic::default()
            .with_topic(WireName(text("t")))
            .with_partitions(vec![wanted]);
        let request = FetchRequest::default().with_topics(vec![topic]);
        let (mut fetch, mut partitions) = (
            Fetch::new(&broker, &request, super::super::Client::default()),
            Partitions::default(),
        );
        partitions.replace(&Request::new(12, request).topics);
        partitions.resolve(&broker.topics.current(), 12, clock.now());
        fetch.wanted = partitions.take_targets();
        (broker, fetch)
    }

    #[test]
    fn an_oversized_first_batch_is_charged_to_fetch_memory() {
        // Regression: a one-byte fetch returned a megabyte but reserved only one byte.
        block_on(async {
            let (records, clock) = (batch(None, 1, 10_000), VirtualClock::new());
            let (broker, fetch) = broker_with(&disk(1).await, &records, &clock, |_| {}).await;
            let pass = Pass::run(&broker, &ReadAhead::default(), &fetch, 0, clock.now()).await;
            assert_eq!(
                (pass.bytes, pass.memory.bytes()),
                (records.len(), records.len())
            );
        });
    }

    #[test]
    fn nothing_is_read_without_memory_for_an_ordinary_batch() {
        // Regression: each waiting fetch reserved one byte, so all read their batches at once.
        block_on(async {
            let (records, clock) = (batch(None, 1, 10_000), VirtualClock::new());
            let fs = disk(1).await;
            // Force reads from files.
            let set = |config: &mut Settings| config.limits.tail_cache_bytes = 0;
            let (broker, fetch) = broker_with(&fs, &records, &clock, set).await;
            let memory = &broker.fetch_memory;
            let _held = memory.try_take(memory.total_bytes() - 100).unwrap();
            fs.take_trace();
            let ahead = ReadAhead::default();
            let reading = Pass::run(&broker, &ahead, &fetch, 0, clock.now());
            let pass = Box::pin(in_time(&clock, reading)).await;
            assert_eq!((pass.bytes, pass.no_room_at), (0, Some(0)));
            assert!(!fs.take_trace().iter().any(|op| op.kind == OpKind::ReadAt));
        });
    }

    #[test]
    fn a_read_ahead_starts_at_once_and_is_kept_only_briefly() {
        let _direct = crate::testing::without_forced_journal();
        block_on(async {
            let (records, clock) = (batch(None, 1, 10_000), VirtualClock::new());
            let fs = disk(1).await;
            // Force reads from files.
            let set = |config: &mut Settings| config.limits.tail_cache_bytes = 0;
            let (broker, _) = broker_with(&fs, &records, &clock, set).await;
            let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
            let place = ReadPosition {
                topic: topic.record.id,
                partition: 0,
                offset: 0,
                room: 2 * records.len(),
                max_batch_bytes: records.len(),
            };
            let (ahead, memory) = (ReadAhead::default(), &broker.fetch_memory);
            let plan = || {
                let reader = topic.partition(0).unwrap().try_readable().unwrap();
                ahead.plan(&broker, place, reader, memory, Purpose::NextFetch);
            };
            fs.take_trace();
            plan();
            pass(&clock, Duration::from_millis(100)).await;
            assert!(fs.take_trace().iter().any(|op| op.kind == OpKind::ReadAt));
            assert_eq!(ahead.take(place).await.unwrap().0.len(), 1);
            // A slow client does not keep the read-ahead memory.
            plan();
            pass(&clock, Duration::from_secs(2)).await;
            assert_eq!(memory.free_bytes(), memory.total_bytes());
            assert!(ahead.take(place).await.is_none());
        });
    }

    #[test]
    fn a_topic_deleted_during_a_fetch_returns_not_leader() {
        // Regression: a topic deleted while a fetch waited for memory returned CORRUPT_MESSAGE, and
        // the Java consumer threw.
        block_on(async {
            let (records, clock) = (batch(None, 1, 100), VirtualClock::new());
            // Force reads from files.
            let set = |config: &mut Settings| config.limits.tail_cache_bytes = 0;
            let (broker, fetch) = broker_with(&disk(1).await, &records, &clock, set).await;
            let all = broker.fetch_memory.total_bytes();
            let held = broker.fetch_memory.try_take(all).unwrap();
            let (ahead, deadline) = (ReadAhead::default(), clock.now() + Duration::from_hours(1));
            let reading = Pass::run(&broker, &ahead, &fetch, 0, deadline);
            let deleting = async {
                let id = broker.topics.current().by_name("t").unwrap().record.id;
                broker.topics.delete(id).await.unwrap();
                drop(held);
            };
            let both = async { tokio::join!(reading, deleting) };
            let (pass, ()) = Box::pin(in_time(&clock, both)).await;
            let told = pass.outcomes[0].1.as_ref().unwrap_err();
            assert_eq!(*told, ResponseError::NotLeaderOrFollower);
        });
    }
}
