//! Searches the partitions that this broker leads, within a budget of bytes and time.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use sq_partition::{PartitionReader, ReadError, StoredBatch};
use sq_protocol::batch::decoding::Decoding;
use sq_protocol::batch::{Marker, Record, RecordError, records};
use sq_sim::task;
use sq_storage::scheduler::IoClass;
use tokio::sync::{OnceCell, Semaphore};

use super::decode::{Decoder, Outcome, SharedRegistry, open_registry};
use super::offload::offload;
use super::search::{Bounds, Counts, Page, Progress, Row, Search, State, fields};
use crate::broker::Broker;
use crate::handlers::list_offsets::offset_at_time;

const MAX_SEARCHES: usize = 2;
/// The bytes that a search reads plus those that it decodes. The last batch may exceed it.
const SCAN_BYTES: usize = 64 << 20;
const MAX_BATCH_BYTES: usize = 32 << 20;
const READ_BYTES: usize = 256 << 10;
/// Makes empty records count against the budget.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// The parsed records of a batch that a search holds at once. One record may exceed it.
const PARSED_BYTES: usize = 8 << 20;
/// The offsets that a backward search reads first.
const FIRST_WINDOW: u64 = 64;
/// The partitions whose first block a search downloads from the bucket at once.
const MAX_DOWNLOADS: usize = 16;

const QUEUE_TIME: Duration = Duration::from_secs(2);
/// No read starts after this. Waits for the schema registry do not count.
const SCAN_TIME: Duration = Duration::from_secs(2);
/// A batch that was read gets this long, even if the partition's share of the time is over.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// A read in progress is given up after this.
const READ_TIME: Duration = Duration::from_secs(5);
/// Exceeds the time to queue and read.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Scanner {
    permits: Semaphore,
    /// Its own, so that searches do not delay produce requests.
    decoding: Decoding,
    registry: OnceCell<Arc<SharedRegistry>>,
    budget_bytes: usize,
}

impl Scanner {
    pub(super) fn new(decoding: &Decoding) -> Self {
        Self {
            permits: Semaphore::new(MAX_SEARCHES),
            decoding: decoding.with_own_limit(MAX_SEARCHES),
            registry: OnceCell::new(),
            budget_bytes: SCAN_BYTES,
        }
    }

    pub(super) async fn search(&self, broker: &Broker, search: Search) -> Page {
        let (clock, id) = (&*broker.clock, broker.identity.broker_id);
        let Some(_permit) = task::timeout(clock, QUEUE_TIME, self.permits.acquire()).await else {
            return search.failed(&format!("Broker {id} is busy with other searches."));
        };
        let search = Arc::new(search);
        let downloads = async {
            download_first_blocks(broker, &search).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            page = Box::pin(IoClass::Search.scope(self.scan_all(broker, &search))) => page,
            never = Box::pin(downloads) => never,
        }
    }

    /// Opened by a search, so that nothing about the registry can keep the broker from starting.
    async fn registry(&self, broker: &Broker) -> Result<Arc<SharedRegistry>, String> {
        let open = || async {
            let settings = broker.settings.schema_registry.clone();
            let clock = Arc::clone(&broker.clock);
            let open = Box::pin(async move { open_registry(&settings, clock).await });
            let opened = offload(&self.decoding, open).await;
            let failed = || Err("cannot set up the schema registry's client".to_owned());
            opened
                .unwrap_or_else(failed)
                .map(|client| SharedRegistry::new(client, &self.decoding))
        };
        let (registry, id) = (
            self.registry.get_or_try_init(open).await,
            broker.identity.broker_id,
        );
        registry
            .cloned()
            .map_err(|why| format!("on broker {id}, {why}"))
    }

    async fn scan_all(&self, broker: &Broker, search: &Arc<Search>) -> Page {
        let (clock, id) = (&*broker.clock, broker.identity.broker_id);
        let target = (&*search.topic, search.export_skip_bytes.is_some());
        let mut decoder = Decoder::new(self.registry(broker).await, target, &broker.clock);
        let started = clock.now();
        let (mut page, mut bytes_left) = (Page::default(), self.budget_bytes);
        let partition_count =
            (broker.topics.current().by_name(&search.topic)).map_or(0, |t| t.record.partitions);
        for (done, (&partition, bounds)) in search.partitions.iter().enumerate() {
            // Equal shares, so that one long partition does not starve the others.
            let (shares, elapsed) = (search.partitions.len() - done, clock.now() - started);
            let worked = decoder.working_time();
            let time = SCAN_TIME.saturating_sub(worked) / shares.try_into().unwrap_or(u32::MAX);
            let mut cursor = Cursor {
                search: Arc::clone(search),
                decoder,
                partition,
                partition_count,
                max_batch_bytes: MAX_BATCH_BYTES.min(broker.settings.limits.max_decompressed_bytes),
                budget_bytes: bytes_left / shares,
                until: worked + time,
                spent_bytes: 0,
                stable_offset: 0,
                window: FIRST_WINDOW,
                rest: 0..0,
                rows: Vec::new(),
                counts: Counts::default(),
                decode_error: None,
            };
            let mut progress = Progress {
                is_json_aware: true,
                ..Progress::default()
            };
            if bytes_left == 0 || time.is_zero() || cursor.decoder.is_exhausted() {
                progress.is_limited = true;
            } else {
                let scan = self.scan(broker, bounds, &mut cursor, &mut progress);
                let result = task::timeout(clock, READ_TIME.saturating_sub(elapsed), scan).await;
                let slow = || Err(format!("Broker {id} did not read the records in time."));
                progress.error = result.unwrap_or_else(slow).err();
            }
            bytes_left = bytes_left.saturating_sub(cursor.spent_bytes);
            progress.rest = progress.end.map(|_| cursor.rest.clone());
            (progress.counts, progress.decode_error) = (Some(cursor.counts), cursor.decode_error);
            decoder = cursor.decoder;
            let found = Page {
                rows: cursor.rows,
                partitions: [(partition, progress)].into(),
            };
            page = search.merge(page, found);
        }
        page
    }

    async fn scan(
        &self,
        broker: &Broker,
        bounds: &Bounds,
        cursor: &mut Cursor,
        progress: &mut Progress,
    ) -> Result<(), String> {
        let reader = reader(broker, &cursor.search.topic, cursor.partition)?;
        let (start, high_watermark) = (reader.start_offset(), reader.high_watermark());
        cursor.stable_offset = reader.stable_offset(start, high_watermark);
        let end = if cursor.search.with_uncommitted {
            high_watermark
        } else {
            cursor.stable_offset
        };
        let wanted = match bounds {
            Bounds::Offsets(offsets) => offsets.clone(),
            Bounds::Since(time_ms) => {
                let found = offset_at_time(broker, &reader, *time_ms).await;
                let found = found.map_err(|error| format!("Cannot look up the time: {error}."))?;
                found.unwrap_or(end)..end
            }
        };
        let first = wanted.start.max(start).min(end);
        cursor.rest = first..wanted.end.clamp(first, end);
        (progress.end, progress.held_back) = (Some(end), high_watermark - end);
        while !cursor.is_done() && !progress.is_limited {
            let from = cursor.rest.start;
            let read = if cursor.search.is_backward {
                cursor.read_last(&reader).await
            } else {
                let read = cursor.read(&reader, from).await;
                read.map(|batches| (from, batches))
            };
            let (from, batches) = read.map_err(|(offset, error)| {
                format!("Cannot read offset {offset}: {error}. Start at another offset to pass it.")
            })?;
            // A copy, so that a timeout keeps the rows found so far.
            let copy = cursor.clone();
            let decoded = offload(&self.decoding, Box::pin(copy.consume(from, batches))).await;
            *cursor = decoded.ok_or("Decoding the records failed.")?;
            progress.is_limited = cursor.is_spent() && !cursor.is_done();
        }
        Ok(())
    }
}

/// Fills the cache, so that the scan does not wait for the bucket once for each partition.
async fn download_first_blocks(broker: &Broker, search: &Search) {
    let cold = search.partitions.iter().filter_map(|(&partition, bounds)| {
        let reader = reader(broker, &search.topic, partition).ok()?;
        reader.has_objects().then(|| (reader, bounds.clone()))
    });
    let cold: Vec<_> = cold.collect();
    let download = |(reader, bounds): (PartitionReader, Bounds)| async move {
        let offset = match bounds {
            // The scan reports any error.
            Bounds::Since(time_ms) => return drop(reader.find_by_timestamp(time_ms).await),
            Bounds::Offsets(offsets) if search.is_backward => {
                offsets.end.min(reader.high_watermark()).saturating_sub(1)
            }
            Bounds::Offsets(offsets) => offsets.start.max(reader.start_offset()),
        };
        if reader.needs_download(offset) {
            let _ = reader.read(offset, 1).await;
        }
    };
    stream::iter(cold)
        .for_each_concurrent(MAX_DOWNLOADS, download)
        .await;
}

fn reader(broker: &Broker, topic: &str, index: u32) -> Result<PartitionReader, String> {
    let (topics, id) = (broker.topics.current(), broker.identity.broker_id);
    let topic = topics.by_name(topic);
    let partition = topic.and_then(|topic| topic.partition(index.try_into().ok()?));
    let partition = partition.ok_or_else(|| format!("Broker {id} does not have the partition."))?;
    let reader = partition.try_readable();
    reader.map_err(|why| format!("Broker {id} cannot serve it now: {why}."))
}

/// The search of one partition.
#[derive(Clone)]
struct Cursor {
    search: Arc<Search>,
    decoder: Decoder,
    partition: u32,
    partition_count: u32,
    max_batch_bytes: usize,
    budget_bytes: usize,
    /// The working time of the search at which this partition's share ends.
    until: Duration,
    spent_bytes: usize,
    stable_offset: u64,
    /// The number of offsets that the next backward read tries.
    window: u64,
    rest: Range<u64>,
    rows: Vec<Row>,
    counts: Counts,
    decode_error: Option<String>,
}

/// The next records of a batch, oldest first.
#[derive(Default)]
struct Parsed {
    records: VecDeque<Record>,
    /// Whether the batch has further records for the search.
    is_partial: bool,
    /// Follows the last record that could be parsed.
    next: u64,
}

impl Cursor {
    fn is_done(&self) -> bool {
        self.rest.is_empty() || self.search.is_full(&self.rows)
    }

    fn is_spent(&self) -> bool {
        self.spent_bytes >= self.budget_bytes || self.is_past(self.until)
    }

    fn is_past(&self, working_time: Duration) -> bool {
        self.decoder.working_time() >= working_time || self.decoder.is_exhausted()
    }

    /// Takes these offsets from `rest`, with all that the search has met before them.
    fn pass(&mut self, offsets: Range<u64>) {
        if self.search.is_backward {
            self.rest.end = offsets.start.clamp(self.rest.start, self.rest.end);
        } else {
            self.rest.start = offsets.end.clamp(self.rest.start, self.rest.end);
        }
    }

    /// Reads at least one batch.
    async fn read(
        &mut self,
        reader: &PartitionReader,
        offset: u64,
    ) -> Result<Vec<StoredBatch>, (u64, ReadError)> {
        let read = if offset < self.stable_offset {
            Box::pin(reader.read_annotated(offset, self.stable_offset, READ_BYTES)).await
        } else {
            Box::pin(reader.read(offset, READ_BYTES)).await
        };
        let batches = read.map_err(|error| (offset, error))?;
        if batches.is_empty() {
            return Err((offset, ReadError::OutOfRange(offset)));
        }
        self.spent_bytes += size_bytes(&batches);
        Ok(batches)
    }

    /// Returns an offset and the batches from there to the end of `rest`. A log reads only forward, so
    /// the window of offsets shrinks until it fits in about one read, and grows across gaps.
    async fn read_last(
        &mut self,
        reader: &PartitionReader,
    ) -> Result<(u64, Vec<StoredBatch>), (u64, ReadError)> {
        let end = self.rest.end;
        loop {
            let from = end.saturating_sub(self.window).max(self.rest.start);
            let (mut batches, mut next) = (Vec::new(), from);
            while next < end && size_bytes(&batches) < READ_BYTES {
                match self.read(reader, next).await {
                    Ok(more) => batches.extend(more),
                    // The records after damage may be readable.
                    Err(_) if from + 1 < end => break,
                    Err(error) => return Err(error),
                }
                next = batches.last().map_or(end, |last| last.end_offset);
            }
            if next >= end {
                batches.retain(|batch| batch.base_offset < end);
                if size_bytes(&batches) < READ_BYTES / 4 {
                    self.window = self.window.saturating_mul(4);
                }
                return Ok((from, batches));
            }
            self.window = ((end - from) / 2).max(1);
        }
    }

    /// Decodes the batches that were read at `from`, and moves past them.
    async fn consume(mut self, from: u64, mut batches: Vec<StoredBatch>) -> Self {
        if self.search.is_backward {
            batches.reverse();
        }
        for batch in &batches {
            let mut is_passed = false;
            while !is_passed {
                is_passed = self.visit(batch).await;
                if is_passed {
                    self.pass(batch.base_offset..batch.end_offset);
                }
                if self.is_done() || self.is_spent() {
                    return self;
                }
            }
        }
        if self.search.is_backward {
            self.rest.end = self.rest.end.min(from);
        }
        self
    }

    fn state(&self, batch: &StoredBatch) -> State {
        if batch.header().is_some_and(|h| h.attributes.is_control()) {
            return match Marker::parse(&batch.to_bytes()) {
                Some(marker) if marker.is_commit => State::CommitMarker,
                _ => State::AbortMarker,
            };
        }
        match batch.archived.and_then(|known| known.aborted_from) {
            Some(_) => State::Aborted,
            None if batch.end_offset > self.stable_offset => State::Unstable,
            None => State::Committed,
        }
    }

    /// Passes at least one record. Returns whether the batch has no more.
    async fn visit(&mut self, batch: &StoredBatch) -> bool {
        let state = self.state(batch);
        if batch.is_empty() || state != State::Committed && !self.search.with_uncommitted {
            return true;
        }
        let mut parsed = Parsed::default();
        let error = self.parse(batch, &mut parsed).err();
        let mut items: Vec<_> = parsed.records.into_iter().map(Ok).collect();
        items.extend(error.filter(|_| parsed.next < self.rest.end).map(Err));
        if self.search.is_backward {
            items.reverse();
        }
        let codec = batch.header().and_then(|h| h.attributes.compression());
        let until = self.until.max(self.decoder.working_time() + BATCH_TIME);
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 && (self.is_done() || self.is_past(until)) {
                return false;
            }
            let counts_before = Some(self.counts);
            let row = match item {
                Ok(record) => self.examine(&record, state).await,
                Err(error) => Some(self.skip(batch, parsed.next, &error)),
            };
            self.rows.extend(row.map(|row| Row {
                compression: codec.map(|codec| codec.to_string()),
                counts_before,
                ..row
            }));
        }
        !parsed.is_partial
    }

    /// Keeps the first records in the direction of the search. A batch parses only forward.
    fn parse(&mut self, batch: &StoredBatch, parsed: &mut Parsed) -> Result<(), RecordError> {
        let max_records = if self.search.has_filter() {
            usize::MAX
        } else {
            self.search.max_rows()
        };
        let mut held_bytes = 0;
        parsed.next = batch.base_offset.max(self.rest.start);
        for record in records(&batch.to_bytes(), self.max_batch_bytes)? {
            let record = record?;
            let offset = record.offset.cast_unsigned();
            self.spent_bytes += RECORD_OVERHEAD_BYTES + content_bytes(&record);
            parsed.next = parsed.next.max(offset + 1);
            if self.rest.contains(&offset) {
                while held_bytes >= PARSED_BYTES || parsed.records.len() >= max_records {
                    parsed.is_partial = true;
                    if !self.search.is_backward {
                        return Ok(());
                    }
                    held_bytes -= parsed.records.pop_front().as_ref().map_or(0, memory_bytes);
                }
                held_bytes += memory_bytes(&record);
                parsed.records.push_back(record);
            }
            if parsed.next >= self.rest.end {
                break;
            }
        }
        Ok(())
    }

    /// Passes a record, and returns its row if it matches.
    async fn examine(&mut self, record: &Record, state: State) -> Option<Row> {
        let (search, mut outcomes): (_, [Outcome; 2]) = (&self.search, [None, None]);
        let is_match = if matches!(state, State::CommitMarker | State::AbortMarker) {
            // The page shows neither the key nor the value of a marker.
            !search.has_filter()
        } else {
            search
                .matches(record, &mut self.decoder, &mut outcomes)
                .await
        };
        self.counts.searched += 1;
        let attempts = outcomes.iter().flatten();
        self.spent_bytes += attempts
            .clone()
            .flatten()
            .map(|decoded| decoded.json.len())
            .sum::<usize>();
        if let Some(reason) = attempts.clone().find_map(|attempt| attempt.as_ref().err()) {
            self.counts.undecoded += 1;
            self.decode_error.get_or_insert_with(|| reason.clone());
        }
        let offset = record.offset.cast_unsigned();
        self.pass(offset..offset + 1);
        is_match.then(|| {
            self.search.row(
                (self.partition, self.partition_count),
                record,
                state,
                outcomes,
            )
        })
    }

    /// Passes the unreadable end of a batch, and returns the row that reports it.
    fn skip(&mut self, batch: &StoredBatch, first: u64, error: &RecordError) -> Row {
        self.spent_bytes += self.max_batch_bytes;
        self.pass(first..batch.end_offset);
        let (last, state) = (batch.end_offset - 1, self.state(batch));
        Row {
            offset: first,
            timestamp_ms: batch.max_timestamp_ms,
            error: Some(format!("Cannot show offsets {first} to {last}: {error}.")),
            line: None,
            ..self.search.row(
                (self.partition, self.partition_count),
                &Record::default(),
                state,
                [None, None],
            )
        }
    }
}

fn content_bytes(record: &Record) -> usize {
    fields(record)
        .map(|field| field.map_or(0, <[u8]>::len) + 1)
        .sum()
}

fn memory_bytes(record: &Record) -> usize {
    size_of::<Record>() + size_of_val(record.headers.as_slice()) + content_bytes(record)
}

fn size_bytes(batches: &[StoredBatch]) -> usize {
    batches.iter().map(StoredBatch::size_bytes).sum()
}
