//! The encodings of the undo window (feature level 11). A partition is its topic 16 and its index 4.
//!
//! ```text
//!   cause      kind 1: 0 request, 1 mirror, 2 retention: age 1 (+ 8), size 1 (+ 8)
//!   hold       end 8, cause, time 8, running time 1 (+ 8), span 8, bytes 8, oldest 8, live bytes 8
//!   contents   offsets 8, bytes 8, oldest 8
//!   change     kind 1, then
//!     1 hide              partition, start 8, hold
//!     2 release           partition, offset 8
//!     3 forget            partition, offset 8
//!     4 hold topic        topic 16, name 4 + n, time 8
//!     5 measure           partition, contents
//!     6 release topic     topic 16, moved 1
//!     7 restore records   topic 16, count 4, each index 4 and start 8, sorted; then settings
//!     8 restore topic     topic 16, name 4 + n, settings
//!     9 tick              from 8, to 8
//!    10 note (level 15)   topic 16, kind 1: 0 deleted by, 1 trimmed by: principal 4 + n; 2 delay, 3 allow: time 8
//!    11 timed hide (17)   as hide
//!    12 absence (17)      topic 16, leader epoch 1 (+ 4)
//!   table      running time 8
//!              count 4, then sorted: partition, released 8, count 4, each hold
//!              count 4, then sorted: topic 16, name 4 + n, time 8, running time 1 (+ 8), revision 8,
//!                first epoch 4, count 4, each index 4 and contents, sorted
//!   notes      twice: count 4, then sorted: topic 16, principal 4 + n
//!              count 4, then sorted: topic 16, time 8, running time 1 (+ 8)
//!   times      for each partition in the table: count 4, each start 8, end 8, first time 8, last time 8
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use sq_storage::Retention;

use super::archive::{put_partition_id, read_partition_id};
use super::command::{put_configs, read_configs};
use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_bool, put_count, put_option, put_text, put_topic_id};
use crate::state::deletion_times::Deletion;
use crate::state::holds::{Cause, Hidden, Hold};
use crate::state::undo::{Delay, HeldTopic, Undo};
use crate::state::undo_change::{Contents, Note, UndoChange};

const HIDE: u8 = 1;
const RELEASE: u8 = 2;
const FORGET: u8 = 3;
const HOLD_TOPIC: u8 = 4;
const MEASURE: u8 = 5;
const RELEASE_TOPIC: u8 = 6;
const RESTORE_RECORDS: u8 = 7;
const RESTORE_TOPIC: u8 = 8;
const TICK: u8 = 9;
const NOTE: u8 = 10;
const HIDE_TIMED: u8 = 11;
const MARK_ABSENCE: u8 = 12;

const MIN_HOLD_LEN: usize = 6 * 8 + 2;
const DELETION_LEN: usize = 4 * 8;
const CONTENTS_LEN: usize = 3 * 8;

fn put_hold(out: &mut BytesMut, hold: &Hold) {
    out.put_u64(hold.end);
    match hold.cause {
        Cause::Request => out.put_u8(0),
        Cause::Mirror => out.put_u8(1),
        Cause::Retention(limits) => {
            out.put_u8(2);
            let millis = |age: Duration| age.as_millis().try_into().unwrap_or(u64::MAX);
            put_option(out, limits.max_age.map(millis), BytesMut::put_u64);
            put_option(out, limits.max_bytes, BytesMut::put_u64);
        }
    }
    out.put_u64(hold.time_ms);
    put_option(out, hold.at_ms, BytesMut::put_u64);
    for number in [hold.span_ms, hold.bytes, hold.oldest_ms, hold.live_bytes] {
        out.put_u64(number);
    }
}

fn read_hold(reader: &mut Reader<'_>) -> Result<Hold, Damage> {
    Ok(Hold {
        end: reader.u64()?,
        cause: match reader.u8()? {
            0 => Cause::Request,
            1 => Cause::Mirror,
            2 => Cause::Retention(Retention {
                max_age: reader.option(Reader::u64)?.map(Duration::from_millis),
                max_bytes: reader.option(Reader::u64)?,
            }),
            _ => return Err(Damage::Content("unknown cause of a hold")),
        },
        time_ms: reader.u64()?,
        at_ms: reader.option(Reader::u64)?,
        span_ms: reader.u64()?,
        bytes: reader.u64()?,
        oldest_ms: reader.u64()?,
        live_bytes: reader.u64()?,
    })
}

fn put_contents(out: &mut BytesMut, contents: &Contents) {
    for number in [contents.offsets, contents.bytes, contents.oldest_ms] {
        out.put_u64(number);
    }
}

fn read_contents(reader: &mut Reader<'_>) -> Result<Contents, Damage> {
    Ok(Contents {
        offsets: reader.u64()?,
        bytes: reader.u64()?,
        oldest_ms: reader.u64()?,
    })
}

fn put_by_index<T>(out: &mut BytesMut, all: &BTreeMap<u32, T>, put: impl Fn(&mut BytesMut, &T)) {
    put_count(out, all.len());
    for (index, value) in all {
        out.put_u32(*index);
        put(out, value);
    }
}

fn read_by_index<'a, T>(
    reader: &mut Reader<'a>,
    len: usize,
    read: impl Fn(&mut Reader<'a>) -> Result<T, Damage>,
) -> Result<BTreeMap<u32, T>, Damage> {
    let mut all = BTreeMap::new();
    for _ in 0..reader.count(4 + len)? {
        insert(&mut all, reader.u32()?, read(reader)?)?;
    }
    Ok(all)
}

pub(super) fn put_change(out: &mut BytesMut, change: &UndoChange) {
    match change {
        UndoChange::Hide(id, start, hold) | UndoChange::HideTimed(id, start, hold) => {
            let is_timed = matches!(change, UndoChange::HideTimed(..));
            out.put_u8(if is_timed { HIDE_TIMED } else { HIDE });
            put_partition_id(out, *id);
            out.put_u64(*start);
            put_hold(out, hold);
        }
        UndoChange::Release(id, offset) => {
            out.put_u8(RELEASE);
            put_partition_id(out, *id);
            out.put_u64(*offset);
        }
        UndoChange::Forget(id, offset) => {
            out.put_u8(FORGET);
            put_partition_id(out, *id);
            out.put_u64(*offset);
        }
        UndoChange::HoldTopic {
            topic,
            name,
            time_ms,
        } => {
            out.put_u8(HOLD_TOPIC);
            put_topic_id(out, *topic);
            put_text(out, name.as_str());
            out.put_u64(*time_ms);
        }
        UndoChange::Measure(id, contents) => {
            out.put_u8(MEASURE);
            put_partition_id(out, *id);
            put_contents(out, contents);
        }
        UndoChange::ReleaseTopic { topic, is_moved } => {
            out.put_u8(RELEASE_TOPIC);
            put_topic_id(out, *topic);
            put_bool(out, *is_moved);
        }
        UndoChange::RestoreRecords {
            topic,
            starts,
            configs,
        } => {
            out.put_u8(RESTORE_RECORDS);
            put_topic_id(out, *topic);
            put_by_index(out, starts, |out, start| out.put_u64(*start));
            put_configs(out, configs);
        }
        UndoChange::RestoreTopic {
            topic,
            name,
            configs,
        } => {
            out.put_u8(RESTORE_TOPIC);
            put_topic_id(out, *topic);
            put_text(out, name.as_str());
            put_configs(out, configs);
        }
        UndoChange::Tick(from_ms, to_ms) => {
            out.put_u8(TICK);
            out.put_u64(*from_ms);
            out.put_u64(*to_ms);
        }
        UndoChange::MarkAbsence(topic, epoch) => {
            out.put_u8(MARK_ABSENCE);
            put_topic_id(out, *topic);
            put_option(out, *epoch, BufMut::put_u32);
        }
        UndoChange::Note(topic, note) => {
            out.put_u8(NOTE);
            put_topic_id(out, *topic);
            put_note(out, note);
        }
    }
}

fn put_note(out: &mut BytesMut, note: &Note) {
    out.put_u8(match note {
        Note::DeletedBy(_) => 0,
        Note::TrimmedBy(_) => 1,
        Note::DelayCompaction(_) => 2,
        Note::AllowCompaction(_) => 3,
    });
    match note {
        Note::DeletedBy(by) | Note::TrimmedBy(by) => put_text(out, by),
        Note::DelayCompaction(time_ms) | Note::AllowCompaction(time_ms) => out.put_u64(*time_ms),
    }
}

fn read_note(reader: &mut Reader<'_>) -> Result<Note, Damage> {
    Ok(match reader.u8()? {
        0 => Note::DeletedBy(reader.text()?.to_owned()),
        1 => Note::TrimmedBy(reader.text()?.to_owned()),
        2 => Note::DelayCompaction(reader.u64()?),
        3 => Note::AllowCompaction(reader.u64()?),
        _ => return Err(Damage::Content("unknown kind of note")),
    })
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<UndoChange, Damage> {
    Ok(match reader.u8()? {
        HIDE => UndoChange::Hide(
            read_partition_id(reader)?,
            reader.u64()?,
            read_hold(reader)?,
        ),
        HIDE_TIMED => UndoChange::HideTimed(
            read_partition_id(reader)?,
            reader.u64()?,
            read_hold(reader)?,
        ),
        RELEASE => UndoChange::Release(read_partition_id(reader)?, reader.u64()?),
        FORGET => UndoChange::Forget(read_partition_id(reader)?, reader.u64()?),
        HOLD_TOPIC => UndoChange::HoldTopic {
            topic: reader.topic_id()?,
            name: reader.topic_name()?,
            time_ms: reader.u64()?,
        },
        MEASURE => UndoChange::Measure(read_partition_id(reader)?, read_contents(reader)?),
        RELEASE_TOPIC => UndoChange::ReleaseTopic {
            topic: reader.topic_id()?,
            is_moved: reader.bool()?,
        },
        RESTORE_RECORDS => UndoChange::RestoreRecords {
            topic: reader.topic_id()?,
            starts: read_by_index(reader, 8, Reader::u64)?,
            configs: read_configs(reader)?,
        },
        RESTORE_TOPIC => UndoChange::RestoreTopic {
            topic: reader.topic_id()?,
            name: reader.topic_name()?,
            configs: read_configs(reader)?,
        },
        TICK => UndoChange::Tick(reader.u64()?, reader.u64()?),
        MARK_ABSENCE => UndoChange::MarkAbsence(reader.topic_id()?, reader.option(Reader::u32)?),
        NOTE => UndoChange::Note(reader.topic_id()?, read_note(reader)?),
        _ => return Err(Damage::Content("unknown kind of undo change")),
    })
}

pub(super) fn put_table(out: &mut BytesMut, undo: &Undo, drain: Drain<'_>) {
    out.put_u64(undo.elapsed_ms);
    put_count(out, undo.ranges.len());
    for (id, hidden) in &undo.ranges {
        put_partition_id(out, *id);
        out.put_u64(hidden.released);
        put_count(out, hidden.holds.len());
        for hold in &hidden.holds {
            put_hold(out, hold);
        }
        drain(out);
    }
    put_count(out, undo.topics.len());
    for (id, topic) in &undo.topics {
        put_topic_id(out, *id);
        put_text(out, topic.name.as_str());
        out.put_u64(topic.time_ms);
        put_option(out, topic.at_ms, BytesMut::put_u64);
        out.put_u64(topic.revision);
        out.put_u32(topic.first_epoch);
        put_by_index(out, &topic.contents, put_contents);
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Undo, Damage> {
    let mut undo = Undo {
        elapsed_ms: reader.u64()?,
        ..Undo::default()
    };
    for _ in 0..reader.count(20 + 8 + 4)? {
        let (id, released) = (read_partition_id(reader)?, reader.u64()?);
        let holds = (0..reader.count(MIN_HOLD_LEN)?).map(|_| read_hold(reader));
        let holds = holds.collect::<Result<_, _>>()?;
        let hidden = Hidden {
            released,
            holds,
            ..Hidden::default()
        };
        insert(&mut undo.ranges, id, Arc::new(hidden))?;
    }
    for _ in 0..reader.count(16 + 4 + 8 + 1 + 8 + 4 + 4)? {
        let id = reader.topic_id()?;
        let topic = HeldTopic {
            name: reader.topic_name()?,
            time_ms: reader.u64()?,
            at_ms: reader.option(Reader::u64)?,
            revision: reader.u64()?,
            first_epoch: reader.u32()?,
            contents: read_by_index(reader, CONTENTS_LEN, read_contents)?,
        };
        insert(&mut undo.topics, id, Arc::new(topic))?;
    }
    Ok(undo)
}

pub(super) fn put_notes(out: &mut BytesMut, undo: &Undo) {
    for principals in [&undo.deleted_by, &undo.trimmed_by] {
        put_count(out, principals.len());
        for (id, principal) in principals {
            put_topic_id(out, *id);
            put_text(out, principal);
        }
    }
    put_count(out, undo.delays.len());
    for (id, delay) in &undo.delays {
        put_topic_id(out, *id);
        out.put_u64(delay.time_ms);
        put_option(out, delay.at_ms, BytesMut::put_u64);
    }
}

pub(super) fn read_notes(reader: &mut Reader<'_>, undo: &mut Undo) -> Result<(), Damage> {
    for principals in [&mut undo.deleted_by, &mut undo.trimmed_by] {
        for _ in 0..reader.count(16 + 4)? {
            insert(principals, reader.topic_id()?, reader.text()?.to_owned())?;
        }
    }
    for _ in 0..reader.count(16 + 8 + 1)? {
        let id = reader.topic_id()?;
        let delay = Delay {
            time_ms: reader.u64()?,
            at_ms: reader.option(Reader::u64)?,
        };
        insert(&mut undo.delays, id, delay)?;
    }
    Ok(())
}

pub(super) fn put_times(out: &mut BytesMut, undo: &Undo, drain: Drain<'_>) {
    for hidden in undo.ranges.values() {
        put_count(out, hidden.times.all().len());
        for one in hidden.times.all() {
            for number in [
                one.offsets.start,
                one.offsets.end,
                one.first_ms,
                one.last_ms,
            ] {
                out.put_u64(number);
            }
        }
        drain(out);
    }
}

pub(super) fn read_times(reader: &mut Reader<'_>, undo: &mut Undo) -> Result<(), Damage> {
    for hidden in undo.ranges.values_mut() {
        for _ in 0..reader.count(DELETION_LEN)? {
            Arc::make_mut(hidden).times.0.push(Deletion {
                offsets: reader.u64()?..reader.u64()?,
                first_ms: reader.u64()?,
                last_ms: reader.u64()?,
            });
        }
    }
    Ok(())
}
