//! Turns the batches of a fetch response into those that a mirror stores, and compares batches.
//!
//! A batch of records is stored unchanged. A marker is written in sq's own layout, without the coordinator epoch, which
//! sq would read as a transaction number. A batch without records becomes part of a gap.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use sq_protocol::batch::{
    self, BatchHeader, HEADER_LEN, Marker, checksum, compacted_batch, empty_batch,
    greatest_timestamp, without_transaction,
};

use super::failure::Failure;

/// The largest batch that every log takes.
pub(crate) const MAX_BATCH_BYTES: usize = 100 << 20;
/// The most that a batch is decompressed to.
pub(super) const MAX_PLAIN_BYTES: usize = 256 << 20;
/// The most offsets that one batch covers.
const MAX_SPAN: u64 = i32::MAX as u64;
/// The most offsets of a gap: a million records per second for four years.
const MAX_GAP: u64 = MAX_SPAN << 16;
/// The position of the format version, which is the same in every format.
const MAGIC_AT: usize = 16;
/// A batch in the tail cache may pin a response of at most this many times its size.
const MAX_PINNED: usize = 4;

/// A batch as the mirror stores it.
#[derive(Clone, Debug)]
pub(crate) struct Copied {
    pub(crate) offsets: Range<u64>,
    pub(crate) bytes: Bytes,
    pub(crate) max_timestamp_ms: i64,
    /// Whether compaction has removed records from these offsets.
    pub(crate) is_compacted: bool,
    /// The outcome of its transaction, if the source has reported one.
    pub(crate) is_committed: Option<bool>,
}

impl Copied {
    /// An empty batch in place of one that `read_committed` consumers ignore.
    pub(super) fn hidden(offsets: Range<u64>) -> Self {
        let count = i32::try_from(offsets.end - offsets.start).unwrap_or(i32::MAX);
        Self {
            offsets,
            bytes: compacted_batch(count),
            max_timestamp_ms: -1,
            is_compacted: false,
            is_committed: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        BatchHeader::parse(&self.bytes).is_none_or(|header| header.record_count == 0)
    }

    /// Whether it stands for cached writes that the source may have lost. The copy may have some of those.
    pub(crate) fn is_unsynced_gap(&self) -> bool {
        BatchHeader::parse(&self.bytes).is_some_and(|header| header.is_unsynced_gap())
    }

    /// The producer id, if these are records of a transaction.
    pub(super) fn transaction(&self) -> Option<i64> {
        let header = BatchHeader::parse(&self.bytes)?;
        let is_data = header.attributes.is_transactional() && !header.attributes.is_control();
        is_data.then_some(header.producer_id)
    }

    /// Keeps the tail cache from holding on to a much larger response.
    pub(crate) fn detach(&mut self, response_bytes: usize) {
        if self.bytes.len() < response_bytes / MAX_PINNED {
            self.bytes = Bytes::copy_from_slice(&self.bytes);
        }
    }
}

/// The empty batches for offsets that were compacted, or else deleted before they were copied.
pub(crate) fn gap(offsets: Range<u64>, is_compacted: bool) -> Result<Vec<Copied>, Failure> {
    if offsets.end.saturating_sub(offsets.start) > MAX_GAP {
        return Err(Failure::Unreadable(offsets.start, "a gap is too long"));
    }
    let starts = std::iter::successors(Some(offsets.start), |start| Some(start + MAX_SPAN));
    let batches = starts
        .take_while(|start| *start < offsets.end)
        .map(|start| {
            let end = offsets.end.min(start + MAX_SPAN);
            let count = i32::try_from(end - start).unwrap_or(i32::MAX);
            Copied {
                offsets: start..end,
                bytes: if is_compacted {
                    compacted_batch(count)
                } else {
                    empty_batch(0, count, -1)
                },
                max_timestamp_ms: -1,
                is_compacted,
                is_committed: None,
            }
        });
    Ok(batches.collect())
}

/// The batches with records and the unsynced gaps of a response to a fetch at `from`, and the offset up to which it covers the log. Stops
/// before a batch that is cut off or unreadable. The latter is an error if it comes first.
pub(crate) fn parse(mut records: Bytes, from: u64) -> Result<(Vec<Copied>, u64), Failure> {
    let (mut batches, mut end) = (Vec::new(), from);
    loop {
        match next_batch(&mut records, end) {
            // sq's own fetches may start with a batch that the consumer has.
            Ok(Some((offsets, _))) if offsets.end <= from && end == from => {}
            Ok(Some((offsets, _))) if offsets.start < end && end > from => break,
            Ok(Some((offsets, batch))) => {
                end = offsets.end;
                batches.extend(batch);
            }
            Err(failure) if end == from => return Err(failure),
            Ok(None) | Err(_) => break,
        }
    }
    Ok((batches, end))
}

type Next = Option<(Range<u64>, Option<Copied>)>;

fn next_batch(records: &mut Bytes, at: u64) -> Result<Next, Failure> {
    let unreadable = |reason| Failure::Unreadable(at, reason);
    if records.get(MAGIC_AT).is_some_and(|magic| *magic != 2) {
        return Err(unreadable("it has a message format older than Kafka 0.11"));
    }
    let Some(header) = BatchHeader::parse(records) else {
        return Ok(None);
    };
    let size = header.size().filter(|size| *size >= HEADER_LEN);
    let size = size.ok_or(unreadable("its length is invalid"))?;
    if size > MAX_BATCH_BYTES {
        return Err(unreadable("it is larger than 100 MiB"));
    }
    if size > records.len() {
        return Ok(None);
    }
    let bytes = records.split_to(size);
    if checksum(&bytes) != header.crc {
        return Err(unreadable("its checksum is wrong"));
    }
    let offsets = offsets_of(&header).ok_or(unreadable("its header is invalid"))?;
    let converted = convert(&header, bytes).map_err(unreadable)?;
    let batch = converted.map(|(bytes, max_timestamp_ms)| Copied {
        offsets: offsets.clone(),
        bytes,
        max_timestamp_ms,
        is_compacted: header.record_count <= header.last_offset_delta,
        is_committed: None,
    });
    // Unlike a gap, another kind of control batch cannot hide a marker.
    let batch =
        batch.or_else(|| (header.record_count > 0).then(|| Copied::hidden(offsets.clone())));
    Ok(Some((offsets, batch)))
}

fn offsets_of(header: &BatchHeader) -> Option<Range<u64>> {
    let span = header.last_offset_delta.checked_add(1).filter(|n| *n > 0)?;
    let end = header.base_offset.checked_add(span.into())?;
    let offsets = header.base_offset.try_into().ok()?..end.try_into().ok()?;
    (0..=span).contains(&header.record_count).then_some(offsets)
}

/// The bytes to store and their largest timestamp. `None` if the batch has nothing for a consumer.
fn convert(header: &BatchHeader, bytes: Bytes) -> Result<Option<(Bytes, i64)>, &'static str> {
    const NO_RECORDS: &str = "its records cannot be decoded";
    let attributes = header.attributes;
    if header.record_count == 0 {
        return Ok(header.is_unsynced_gap().then_some((bytes, -1)));
    }
    if attributes.compression().is_none() {
        return Err("its compression codec is unknown");
    }
    let has_producer = header.is_idempotent() && header.producer_epoch >= 0;
    if attributes.is_control() {
        let record = batch::records(&bytes, MAX_PLAIN_BYTES).ok();
        let key = record.and_then(|mut all| all.next()?.ok()?.key);
        let is_commit = match key.ok_or(NO_RECORDS)?.get(2..4) {
            Some([0, 0]) => false,
            Some([0, 1]) => true,
            // Consumers ignore the other kinds.
            _ => return Ok(None),
        };
        if !has_producer || header.last_offset_delta != 0 {
            return Err("its marker is invalid");
        }
        let marker = Marker {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            is_commit,
            number: None,
        };
        return Ok(Some((
            marker.encode(header.max_timestamp),
            header.max_timestamp,
        )));
    }
    let needs_producer = header.is_idempotent() || attributes.is_transactional();
    if needs_producer && !(has_producer && header.base_sequence >= 0) {
        return Err("its producer fields are invalid");
    }
    let max_timestamp_ms = if header.tells_max_timestamp() {
        header.max_timestamp
    } else {
        greatest_timestamp(&bytes, MAX_PLAIN_BYTES).map_err(|_| NO_RECORDS)?
    };
    Ok(Some((bytes, max_timestamp_ms.max(-1))))
}

/// A committed batch as each side has it.
pub(super) struct Pair {
    pub(super) source: Option<Bytes>,
    pub(super) copy: Option<Bytes>,
}

impl Pair {
    pub(super) fn is_equal(&self) -> bool {
        let [source, copy] = [&self.source, &self.copy].map(|side| side.as_ref()?.get(MAGIC_AT..));
        source == copy
    }
}

/// Compares the source's batches of some offsets with the local ones, which arrive in order.
pub(crate) struct Comparison {
    source: VecDeque<Copied>,
    /// The offsets of the source's unsynced gaps.
    unsynced: Vec<Range<u64>>,
    /// The committed batches that were compared, in order.
    pub(super) pairs: Vec<Pair>,
    /// Whether either side may lack records that the other has.
    is_compacted: bool,
}

impl Comparison {
    pub(crate) fn new(source: Vec<Copied>, is_compacted: bool) -> Self {
        let gaps = source.iter().filter(|batch| batch.is_unsynced_gap());
        Self {
            unsynced: gaps.map(|gap| gap.offsets.clone()).collect(),
            source: source.into_iter().filter(|b| !b.is_empty()).collect(),
            pairs: Vec::new(),
            is_compacted,
        }
    }

    /// Whether the source has reported the outcome of any of its batches.
    pub(super) fn has_outcomes(&self) -> bool {
        self.source.iter().any(|b| b.is_committed.is_some())
    }

    /// Takes the next local batch with records, and its outcome if that is known. It must have its base offset.
    pub(crate) fn check(
        &mut self,
        offsets: &Range<u64>,
        local: &Bytes,
        is_committed: Option<bool>,
    ) -> Result<(), Failure> {
        self.skip_to(offsets.start)?;
        if self.unsynced.iter().any(|gap| gap.contains(&offsets.start)) {
            return Ok(());
        }
        let overlaps = |source: &mut Copied| source.offsets.start < offsets.end;
        let source = self.source.pop_front_if(overlaps);
        let is_same = match &source {
            Some(source)
                if source.offsets != *offsets || !self.is_same(source, local, is_committed) =>
            {
                false
            }
            Some(source) => match source.is_committed.zip(is_committed) {
                Some((theirs, ours)) if theirs != ours => {
                    return Err(Failure::OtherOutcome(offsets.start));
                }
                _ => true,
            },
            // A source that is itself a copy may have a gap in place of an aborted batch.
            None => self.is_compacted || is_committed == Some(false),
        };
        let outcome = is_committed.or(source.as_ref().and_then(|source| source.is_committed));
        self.pair(
            source.map(|source| source.bytes),
            Some(local.clone()),
            outcome,
        );
        is_same.then_some(()).ok_or(Failure::Differs(offsets.start))
    }

    fn pair(&mut self, source: Option<Bytes>, copy: Option<Bytes>, is_committed: Option<bool>) {
        let header = copy
            .as_ref()
            .or(source.as_ref())
            .and_then(|bytes| BatchHeader::parse(bytes));
        let attributes = header.map(|header| header.attributes);
        if attributes
            .is_some_and(|a| !a.is_control() && is_committed.unwrap_or(!a.is_transactional()))
        {
            self.pairs.push(Pair { source, copy });
        }
    }

    /// Passes the offsets below `offset`, where the local log has no more records.
    pub(crate) fn skip_to(&mut self, offset: u64) -> Result<(), Failure> {
        while let Some(source) = self.source.pop_front_if(|s| s.offsets.end <= offset) {
            if !self.is_compacted && source.is_committed != Some(false) {
                return Err(Failure::Differs(source.offsets.start));
            }
            self.pair(Some(source.bytes), None, source.is_committed);
        }
        Ok(())
    }

    /// Compaction rewrites a batch, but leaves its producer and the remaining records as they were.
    fn is_same(&self, source: &Copied, local: &Bytes, local_outcome: Option<bool>) -> bool {
        let (is_committed, source) = (source.is_committed == Some(true), &source.bytes);
        let identity = |bytes: &Bytes| {
            let header = BatchHeader::parse(bytes)?;
            let is_control = header.attributes.is_control();
            Some((header.producer_id, header.base_sequence, is_control))
        };
        let is_equal = |a: &Bytes, b: &Bytes| a.get(MAGIC_AT..) == b.get(MAGIC_AT..);
        // After a switch the local batch is the original, and the source has its copy.
        let as_copied = || convert(&BatchHeader::parse(local)?, local.clone()).ok()?;
        if is_equal(source, local)
            || is_committed && without_transaction(source).is_some_and(|s| is_equal(&s, local))
            || as_copied().is_some_and(|(copy, _)| is_equal(source, &copy))
            || local_outcome == Some(true)
                && without_transaction(local).is_some_and(|copy| is_equal(source, &copy))
        {
            return true;
        }
        self.is_compacted
            && Marker::parse(source) == Marker::parse(local)
            && identity(source) == identity(local)
            && (Marker::parse(source).is_some() || share_records(source, local) == Some(true))
    }
}

/// Whether the records that both batches have are equal. `None` if one cannot be decoded.
fn share_records(a: &Bytes, b: &Bytes) -> Option<bool> {
    let mut others = batch::records(b, MAX_PLAIN_BYTES).ok()?;
    let mut other = others.next().transpose().ok()?;
    for record in batch::records(a, MAX_PLAIN_BYTES).ok()? {
        let record = record.ok()?;
        while other.as_ref().is_some_and(|o| o.offset < record.offset) {
            other = others.next().transpose().ok()?;
        }
        if other
            .as_ref()
            .is_some_and(|o| o.offset == record.offset && *o != record)
        {
            return Some(false);
        }
    }
    Some(true)
}
