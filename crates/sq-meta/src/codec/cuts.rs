//! The encodings of cuts, which feature level 17 adds.
//!
//! ```text
//!   change     tag 1, then
//!     0 announce   number 8
//!     1 begin      number 8, time 8
//!     2 complete   number 8
//!     3 include    topic 16
//!   cut        number 8, time 8, manifest 8, count 4, then for each partition, sorted: topic 16, partition 4, end 8
//!   table      complete 1 (+ cut), then next 1: 0 none, 1 announced + number 8, 2 begun + cut
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_count, put_option, put_topic_id};
use crate::state::cuts::{Cut, CutChange, Cuts, NextCut};

const END_LEN: usize = 16 + 4 + 8;

pub(super) fn put_change(out: &mut BytesMut, change: CutChange) {
    match change {
        CutChange::Announce(number) => {
            out.put_u8(0);
            out.put_u64(number);
        }
        CutChange::Begin { number, time_ms } => {
            out.put_u8(1);
            out.put_u64(number);
            out.put_u64(time_ms);
        }
        CutChange::Complete(number) => {
            out.put_u8(2);
            out.put_u64(number);
        }
        CutChange::Include(topic) => {
            out.put_u8(3);
            put_topic_id(out, topic);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<CutChange, Damage> {
    Ok(match reader.u8()? {
        0 => CutChange::Announce(reader.u64()?),
        1 => CutChange::Begin {
            number: reader.u64()?,
            time_ms: reader.u64()?,
        },
        2 => CutChange::Complete(reader.u64()?),
        3 => CutChange::Include(reader.topic_id()?),
        _ => return Err(Damage::Content("unknown change of a cut")),
    })
}

fn put_cut(out: &mut BytesMut, cut: &Cut, drain: Drain<'_>) {
    out.put_u64(cut.number);
    out.put_u64(cut.time_ms);
    out.put_u64(cut.manifest);
    put_count(out, cut.ends.len());
    for (id, end) in &cut.ends {
        put_partition_id(out, *id);
        out.put_u64(*end);
        drain(out);
    }
}

fn read_cut(reader: &mut Reader<'_>) -> Result<Arc<Cut>, Damage> {
    let mut cut = Cut {
        number: reader.u64()?,
        time_ms: reader.u64()?,
        manifest: reader.u64()?,
        ends: BTreeMap::new(),
    };
    for _ in 0..reader.count(END_LEN)? {
        insert(&mut cut.ends, read_partition_id(reader)?, reader.u64()?)?;
    }
    Ok(Arc::new(cut))
}

pub(super) fn put_table(out: &mut BytesMut, cuts: &Cuts, drain: Drain<'_>) {
    put_option(out, cuts.complete.as_ref(), |out, cut| {
        put_cut(out, cut, drain);
    });
    match &cuts.next {
        None => out.put_u8(0),
        Some(NextCut::Announced(number)) => {
            out.put_u8(1);
            out.put_u64(*number);
        }
        Some(NextCut::Begun(cut)) => {
            out.put_u8(2);
            put_cut(out, cut, drain);
        }
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Cuts, Damage> {
    Ok(Cuts {
        complete: reader.option(read_cut)?,
        next: match reader.u8()? {
            0 => None,
            1 => Some(NextCut::Announced(reader.u64()?)),
            2 => Some(NextCut::Begun(read_cut(reader)?)),
            _ => return Err(Damage::Content("unknown state of a cut")),
        },
    })
}
