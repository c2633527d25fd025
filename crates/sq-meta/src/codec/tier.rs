//! The encodings that feature level 4 adds.
//!
//! ```text
//!   object     id 8, sequence 8, base 8, end 8, bytes 8, blocks 4, max timestamp 8, oldest 8, newest 8, source 8
//!   change     kind 1, then
//!     1 trim          start 8
//!     2 commit        object, start 8
//!     3 commit state  object
//!     4 clear
//!   backups    manifest 8, is superseded 1
//!   table      backups, count 4, then for each, sorted: topic 16, partition 4, start 8, sequence 8,
//!              state 1 (+ object), count 4, each object
//! ```

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_bool, put_count, put_option};
use crate::state::MetaState;
use crate::state::tier::{Backups, Tier, TierChange, TierObject};

const TRIM: u8 = 1;
const COMMIT: u8 = 2;
const COMMIT_STATE: u8 = 3;
const CLEAR: u8 = 4;
const OBJECT_LEN: usize = 9 * 8 + 4;

pub(super) fn put_change(out: &mut BytesMut, change: &TierChange) {
    match change {
        TierChange::Trim(start) => {
            out.put_u8(TRIM);
            out.put_u64(*start);
        }
        TierChange::Commit { object, start } => {
            out.put_u8(COMMIT);
            put_object(out, object);
            out.put_u64(*start);
        }
        TierChange::CommitState(object) => {
            out.put_u8(COMMIT_STATE);
            put_object(out, object);
        }
        TierChange::Clear => out.put_u8(CLEAR),
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<TierChange, Damage> {
    Ok(match reader.u8()? {
        TRIM => TierChange::Trim(reader.u64()?),
        COMMIT => TierChange::Commit {
            object: read_object(reader)?,
            start: reader.u64()?,
        },
        COMMIT_STATE => TierChange::CommitState(read_object(reader)?),
        CLEAR => TierChange::Clear,
        _ => return Err(Damage::Content("unknown kind of tier change")),
    })
}

pub(super) fn put_backups(out: &mut BytesMut, backups: Backups) {
    out.put_u64(backups.manifest);
    put_bool(out, backups.is_superseded);
}

pub(super) fn read_backups(reader: &mut Reader<'_>) -> Result<Backups, Damage> {
    Ok(Backups {
        manifest: reader.u64()?,
        is_superseded: reader.bool()?,
    })
}

pub(super) fn put_table(out: &mut BytesMut, state: &MetaState, drain: Drain<'_>) {
    put_backups(out, state.backups);
    put_count(out, state.tiers.len());
    for (id, tier) in &state.tiers {
        put_partition_id(out, *id);
        out.put_u64(tier.start);
        out.put_u64(tier.sequence);
        put_option(out, tier.state.as_ref(), put_object);
        put_count(out, tier.objects.len());
        for object in &tier.objects {
            put_object(out, object);
        }
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>, state: &mut MetaState) -> Result<(), Damage> {
    state.backups = read_backups(reader)?;
    for _ in 0..reader.count(16 + 4 + 8 + 8 + 1 + 4)? {
        let id = read_partition_id(reader)?;
        let tier = Tier {
            start: reader.u64()?,
            sequence: reader.u64()?,
            state: reader.option(read_object)?,
            objects: (0..reader.count(OBJECT_LEN)?)
                .map(|_| read_object(reader))
                .collect::<Result<_, _>>()?,
        };
        insert(&mut state.tiers, id, Arc::new(tier))?;
    }
    Ok(())
}

fn put_object(out: &mut BytesMut, object: &TierObject) {
    for number in [
        object.id,
        object.sequence,
        object.base,
        object.end,
        object.bytes,
    ] {
        out.put_u64(number);
    }
    out.put_u32(object.blocks);
    out.put_i64(object.max_timestamp_ms);
    for number in [object.oldest_ms, object.newest_ms, object.source] {
        out.put_u64(number);
    }
}

fn read_object(reader: &mut Reader<'_>) -> Result<TierObject, Damage> {
    Ok(TierObject {
        id: reader.u64()?,
        sequence: reader.u64()?,
        base: reader.u64()?,
        end: reader.u64()?,
        bytes: reader.u64()?,
        blocks: reader.u32()?,
        max_timestamp_ms: reader.i64()?,
        oldest_ms: reader.u64()?,
        newest_ms: reader.u64()?,
        source: reader.u64()?,
    })
}
