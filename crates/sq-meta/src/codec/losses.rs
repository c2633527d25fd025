//! The encodings of possible losses, which feature level 17 adds.
//!
//! ```text
//!   loss       first offset 8, end offset 8, time 8
//!   table      count 4, then for each partition, sorted: topic 16, partition 4, count 4, each loss
//! ```

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::snapshot::{Drain, insert};
use super::{Damage, Reader, put_count};
use crate::state::losses::{Loss, Losses, MAX_LOSSES};

const LOSS_LEN: usize = 24;

pub(super) fn put_loss(out: &mut BytesMut, loss: &Loss) {
    out.put_u64(loss.offsets.start);
    out.put_u64(loss.offsets.end);
    out.put_u64(loss.time_ms);
}

pub(super) fn read_loss(reader: &mut Reader<'_>) -> Result<Loss, Damage> {
    Ok(Loss {
        offsets: reader.u64()?..reader.u64()?,
        time_ms: reader.u64()?,
    })
}

pub(super) fn put_table(out: &mut BytesMut, table: &Losses, drain: Drain<'_>) {
    put_count(out, table.len());
    for (id, losses) in table {
        put_partition_id(out, *id);
        put_count(out, losses.len());
        for loss in losses {
            put_loss(out, loss);
        }
        drain(out);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Losses, Damage> {
    let mut table = Losses::new();
    for _ in 0..reader.count(16 + 4 + 4 + LOSS_LEN)? {
        let (id, count) = (read_partition_id(reader)?, reader.count(LOSS_LEN)?);
        if !(1..=MAX_LOSSES).contains(&count) {
            return Err(Damage::Content("a partition has no losses, or too many"));
        }
        let losses = (0..count).map(|_| read_loss(reader));
        insert(&mut table, id, losses.collect::<Result<_, _>>()?)?;
    }
    Ok(table)
}
