//! The encodings that feature level 2 adds.
//!
//! ```text
//!   archived   segment, base 8, end 8, bytes 8, max timestamp 8, newest 8, deadline 1 (+ 8)
//!   change     kind 1, then
//!     1 begin    start 8, new segment 1 (+ id 8, replicas)
//!     2 commit   archived, cleaned 8
//!     3 trim     start 8
//!     4 prepend  archived (level 4)
//!   table      count 4, then for each, sorted: topic 16, partition 4, start 8, cleaned 8,
//!              pending 1 (+ segment), count 4, each archived
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::snapshot::{Drain, MIN_SEGMENT_LEN, insert, put_segment, read_segment};
use super::{Damage, Reader, put_count, put_new_segment, put_option, put_topic_id};
use crate::ids::PartitionId;
use crate::state::SealedSegment;
use crate::state::archive::{Archive, ArchiveChange, Archived};

const BEGIN: u8 = 1;
const COMMIT: u8 = 2;
const TRIM: u8 = 3;
const PREPEND: u8 = 4;

type Table = BTreeMap<PartitionId, Arc<Archive>>;

pub(super) fn put_change(out: &mut BytesMut, change: &ArchiveChange) {
    match change {
        ArchiveChange::Begin { start, segment } => {
            out.put_u8(BEGIN);
            out.put_u64(*start);
            put_option(out, segment.as_ref(), put_new_segment);
        }
        ArchiveChange::Commit { segment, cleaned } => {
            out.put_u8(COMMIT);
            put_archived(out, segment);
            out.put_u64(*cleaned);
        }
        ArchiveChange::Prepend(segment) => {
            out.put_u8(PREPEND);
            put_archived(out, segment);
        }
        ArchiveChange::Trim(start) => {
            out.put_u8(TRIM);
            out.put_u64(*start);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<ArchiveChange, Damage> {
    Ok(match reader.u8()? {
        BEGIN => ArchiveChange::Begin {
            start: reader.u64()?,
            segment: reader.option(Reader::new_segment)?,
        },
        COMMIT => ArchiveChange::Commit {
            segment: read_archived(reader)?,
            cleaned: reader.u64()?,
        },
        PREPEND => ArchiveChange::Prepend(read_archived(reader)?),
        TRIM => ArchiveChange::Trim(reader.u64()?),
        _ => return Err(Damage::Content("unknown kind of archive change")),
    })
}

pub(super) fn put_table(out: &mut BytesMut, table: &Table, drain: Drain<'_>) {
    put_count(out, table.len());
    for (id, archive) in table {
        put_partition_id(out, *id);
        out.put_u64(archive.start);
        out.put_u64(archive.cleaned);
        put_option(out, archive.pending.as_ref(), put_segment);
        put_count(out, archive.segments.len());
        for archived in &archive.segments {
            put_archived(out, archived);
        }
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Table, Damage> {
    let mut table = Table::new();
    for _ in 0..reader.count(16 + 4 + 8 + 8 + 1 + 4)? {
        let id = read_partition_id(reader)?;
        let archive = Archive {
            start: reader.u64()?,
            cleaned: reader.u64()?,
            pending: reader.option(read_segment)?,
            segments: (0..reader.count(MIN_SEGMENT_LEN + 5 * 8 + 1)?)
                .map(|_| read_archived(reader))
                .collect::<Result<_, _>>()?,
        };
        insert(&mut table, id, Arc::new(archive))?;
    }
    Ok(table)
}

pub(super) fn put_partition_id(out: &mut BytesMut, id: PartitionId) {
    put_topic_id(out, id.topic);
    out.put_u32(id.partition);
}

pub(super) fn read_partition_id(reader: &mut Reader<'_>) -> Result<PartitionId, Damage> {
    Ok(PartitionId {
        topic: reader.topic_id()?,
        partition: reader.u32()?,
    })
}

fn put_archived(out: &mut BytesMut, archived: &Archived) {
    put_segment(out, &archived.sealed.segment);
    out.put_u64(archived.sealed.base);
    out.put_u64(archived.sealed.end);
    out.put_u64(archived.bytes);
    out.put_i64(archived.max_timestamp_ms);
    out.put_u64(archived.newest_ms);
    put_option(out, archived.deadline_ms, BufMut::put_u64);
}

fn read_archived(reader: &mut Reader<'_>) -> Result<Archived, Damage> {
    Ok(Archived {
        sealed: SealedSegment {
            segment: read_segment(reader)?,
            base: reader.u64()?,
            end: reader.u64()?,
        },
        bytes: reader.u64()?,
        max_timestamp_ms: reader.i64()?,
        newest_ms: reader.u64()?,
        deadline_ms: reader.option(Reader::u64)?,
    })
}
