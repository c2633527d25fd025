//! The encoding of the returns of deleted topics, which feature level 17 adds.
//!
//! ```text
//!   epochs     first 4, end 4
//!   table      count 4, then for each topic, sorted: topic 16, revision 8, time of the rename 1 (+ 8),
//!                pending epochs 1 (+ 8), count 4, each absence's epochs
//! ```

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_count, put_option, put_topic_id};
use crate::state::MetaState;
use crate::state::returns::{MAX_ABSENCES, Returns};

const EPOCHS_LEN: usize = 8;

fn put_epochs(out: &mut BytesMut, epochs: &Range<u32>) {
    out.put_u32(epochs.start);
    out.put_u32(epochs.end);
}

fn read_epochs(reader: &mut Reader<'_>) -> Result<Range<u32>, Damage> {
    Ok(reader.u32()?..reader.u32()?)
}

pub(super) fn put_table(out: &mut BytesMut, state: &MetaState, drain: Drain<'_>) {
    put_count(out, state.returns.len());
    for (id, returns) in &state.returns {
        put_topic_id(out, *id);
        out.put_u64(returns.revision);
        put_option(out, returns.renamed_ms, BufMut::put_u64);
        put_option(out, returns.pending.as_ref(), put_epochs);
        put_count(out, returns.absences.len());
        for epochs in &returns.absences {
            put_epochs(out, epochs);
        }
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>, state: &mut MetaState) -> Result<(), Damage> {
    for _ in 0..reader.count(16 + 8 + 1 + 1 + 4)? {
        let (id, revision) = (reader.topic_id()?, reader.u64()?);
        let (renamed_ms, pending) = (reader.option(Reader::u64)?, reader.option(read_epochs)?);
        let count = reader.count(EPOCHS_LEN)?;
        if count > MAX_ABSENCES || state.topic(id).is_none() {
            return Err(Damage::Content("returns have no topic, or are too many"));
        }
        let absences = (0..count).map(|_| read_epochs(reader));
        let returns = Returns {
            revision,
            absences: absences.collect::<Result<_, _>>()?,
            renamed_ms,
            pending,
        };
        insert(&mut state.returns, id, Arc::new(returns))?;
    }
    Ok(())
}
