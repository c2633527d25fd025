//! Validates the record batch in a frame.

use std::path::Path;

use bytes::Bytes;
use sq_partition::archive::entry::{self, ANNOTATIONS_LEN, Annotations};
use sq_partition::data_dir::layout::SEGMENTS_DIR;
use sq_partition::metadata::META_LOG_DIR;
use sq_protocol::batch::{self, BatchHeader, HEADER_LEN, Marker, RecordError, checksum};
use sq_replication::Entry;
use sq_storage::frame::{Frame, FrameKind};

/// The broker's default decompression limit. A larger block is left unchecked.
const MAX_BLOCK_BYTES: usize = 128 << 20;

/// A fault in a batch whose frame is valid.
#[derive(Debug, thiserror::Error)]
pub(super) enum BatchProblem {
    /// The batch is not format 2, or its length differs from the frame's.
    #[error("the frame holds no whole record batch of format 2")]
    NoBatch,
    /// The records do not match the header or cannot be decoded.
    #[error("the record batch is malformed: {0}")]
    Records(RecordError),
    /// The batch and frame offsets differ.
    #[error("the record batch starts at offset {base_offset} and holds {count} records")]
    Offsets {
        /// The value in the batch header.
        base_offset: i64,
        /// The value in the batch header.
        count: i32,
    },
    /// The batch's own checksum is wrong.
    #[error("the record batch's CRC-32C is {stored:08x}, over its bytes {computed:08x}")]
    Checksum {
        /// The value in the batch header.
        stored: u32,
        /// The computed checksum.
        computed: u32,
    },
}

/// A valid batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckedBatch {
    /// With its offset in the partition.
    pub(super) header: BatchHeader,
    pub(super) marker: Option<Marker>,
    /// Present in an archive segment.
    pub(super) archived: Option<Annotations>,
}

/// The content of a log's frames, known from its location.
#[derive(Clone, Copy, Debug)]
pub(super) enum LogKind {
    Partition,
    /// Each batch follows an envelope, and gets its base offset only when fetched, unless it is archived.
    Replica,
    /// The metadata log or the replica catalog, which hold no record batches.
    Internal,
}

impl LogKind {
    pub(super) fn of(segment: &Path) -> Self {
        let path = std::path::absolute(segment).unwrap_or_else(|_| segment.to_owned());
        let is_under = |dir: &Path| path.ancestors().any(|parent| parent.ends_with(dir));
        let replicas = Path::new(SEGMENTS_DIR);
        if is_under(Path::new(META_LOG_DIR)) || is_under(&replicas.join("catalog")) {
            Self::Internal
        } else if is_under(replicas) {
            Self::Replica
        } else {
            Self::Partition
        }
    }

    /// Validates a frame's batch. `None` if the frame holds no batch.
    pub(super) fn batch_in(self, frame: &Frame) -> Option<Result<CheckedBatch, BatchProblem>> {
        let header = &frame.header;
        match self {
            _ if header.kind != FrameKind::Batch => None,
            Self::Internal => None,
            Self::Partition => Some(check(&frame.body, |batch| {
                u64::try_from(batch.base_offset) == Ok(header.base_offset)
                    && span(batch) == Some(header.record_count)
            })),
            Self::Replica => match sq_replication::decode_envelope(&frame.clone().into()) {
                Some((entry, _)) => (!entry.payload.is_empty()).then(|| check_entry(&entry)),
                None => Some(Err(BatchProblem::NoBatch)),
            },
        }
    }
}

/// The number of offsets of a batch. One that a mirror has copied may have fewer records.
fn span(batch: &BatchHeader) -> Option<u32> {
    batch.last_offset_delta.checked_add(1)?.try_into().ok()
}

fn check_entry(entry: &Entry) -> Result<CheckedBatch, BatchProblem> {
    let Some(stored) = entry::decode(entry) else {
        let fits = |batch: &BatchHeader| span(batch) == Some(entry.record_count);
        let mut checked = check(&entry.payload, fits)?;
        checked.header.base_offset = entry.offset.cast_signed();
        return Ok(checked);
    };
    // An archive entry also spans the gap before its batch.
    let bytes = entry.payload.slice(ANNOTATIONS_LEN..);
    let header = check_header(&bytes, |batch| {
        stored.base_offset >= entry.offset
            && u64::try_from(batch.last_offset()) == Ok(entry.end() - 1)
    })?;
    unless_too_large(validate_thinned(&bytes, &header))?;
    Ok(CheckedBatch {
        header,
        marker: Marker::parse(&bytes),
        archived: stored.archived,
    })
}

/// Checks a batch of the live log. `fits` compares its offsets with those of the frame.
fn check(bytes: &Bytes, fits: impl Fn(&BatchHeader) -> bool) -> Result<CheckedBatch, BatchProblem> {
    let header = check_header(bytes, fits)?;
    unless_too_large(validate_thinned(bytes, &header))?;
    Ok(CheckedBatch {
        header,
        marker: Marker::parse(bytes),
        archived: None,
    })
}

fn check_header(
    bytes: &Bytes,
    fits: impl Fn(&BatchHeader) -> bool,
) -> Result<BatchHeader, BatchProblem> {
    let batch = BatchHeader::parse(bytes)
        .filter(|batch| batch.magic == 2 && batch.size() == Some(bytes.len()))
        .ok_or(BatchProblem::NoBatch)?;
    if !fits(&batch) {
        let (base_offset, count) = (batch.base_offset, batch.record_count);
        return Err(BatchProblem::Offsets { base_offset, count });
    }
    let computed = checksum(bytes);
    if computed != batch.crc {
        return Err(BatchProblem::Checksum {
            stored: batch.crc,
            computed,
        });
    }
    Ok(batch)
}

/// Checks a batch from which compaction may have removed some or all records.
fn validate_thinned(bytes: &Bytes, header: &BatchHeader) -> Result<(), RecordError> {
    if header.record_count == 0 && bytes.len() == HEADER_LEN {
        return Ok(());
    }
    if !(1..=header.last_offset_delta).contains(&header.record_count) {
        return batch::validate_records(bytes, MAX_BLOCK_BYTES).map(drop);
    }
    let mut previous = None;
    for record in batch::records(bytes, MAX_BLOCK_BYTES)? {
        let offset = Some(record?.offset);
        if offset <= previous {
            return Err(RecordError::Batch("the offsets do not increase"));
        }
        previous = offset;
    }
    Ok(())
}

fn unless_too_large(result: Result<(), RecordError>) -> Result<(), BatchProblem> {
    match result {
        Ok(()) | Err(RecordError::TooLarge { .. }) => Ok(()),
        Err(error) => Err(BatchProblem::Records(error)),
    }
}

#[test]
fn an_archive_entry_may_have_gaps_but_no_other_fault() {
    use sq_protocol::batch::{BatchBuilder, Unpacked};

    let mut builder = BatchBuilder::new();
    for _ in 0..3 {
        builder.push(0, Some(b"k"), Some(b"v"), &[]);
    }
    let unpacked = Unpacked::new(builder.finish(), 100).unwrap();
    let thinned = unpacked
        .retain(|record| record.offset == 1)
        .unwrap()
        .unwrap();
    let mut stored = entry::gap(10..13, 0, 0);
    let empty = check_entry(&entry::encode(4, &stored)).unwrap();
    assert_eq!(
        (empty.header.record_count, empty.header.last_offset()),
        (0, 12)
    );
    let with = |stored: &mut sq_partition::StoredBatch, bytes: &Bytes, base_offset| {
        entry::replace_bytes(stored, batch::assign(bytes, base_offset, 0).concat().into());
        check_entry(&entry::encode(4, stored))
    };
    assert_eq!(
        with(&mut stored, &thinned.batch, 10)
            .unwrap()
            .header
            .record_count,
        1
    );
    let shifted = with(&mut stored, &thinned.batch, 9);
    assert!(matches!(shifted, Err(BatchProblem::Offsets { .. })));
    let mut flipped = thinned.batch.to_vec();
    flipped[HEADER_LEN] ^= 1;
    let flipped = with(&mut stored, &flipped.into(), 10);
    assert!(matches!(flipped, Err(BatchProblem::Checksum { .. })));
    // A mirror's live log may hold a thinned batch, with all its offsets.
    let live = |count| check_entry(&Entry::new(thinned.batch.clone(), count, 0));
    assert_eq!(live(3).unwrap().header.record_count, 1);
    assert!(matches!(live(1), Err(BatchProblem::Offsets { .. })));
}
