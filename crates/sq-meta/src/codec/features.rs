//! The feature level and the protections in a snapshot.
//!
//! ```text
//!   table      level 4, first epoch 4, required protection 1, count 4, each broker 4 and protection 1, sorted
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::snapshot::insert;
use super::{Damage, Reader, put_count};
use crate::ids::BrokerId;
use crate::state::Features;
use crate::state::change::Protection;

pub(super) fn put_table(out: &mut BytesMut, features: &Features) {
    out.put_u32(features.level);
    out.put_u32(features.first_epoch);
    out.put_u8(features.required_protection as u8);
    put_count(out, features.protections.len());
    for (broker, protection) in &features.protections {
        out.put_u32(broker.0);
        out.put_u8(*protection as u8);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Features, Damage> {
    let mut features = Features {
        level: reader.u32()?,
        first_epoch: reader.u32()?,
        required_protection: read_protection(reader)?,
        protections: BTreeMap::new(),
    };
    for _ in 0..reader.count(4 + 1)? {
        let broker = BrokerId(reader.u32()?);
        insert(&mut features.protections, broker, read_protection(reader)?)?;
    }
    Ok(features)
}

pub(super) fn read_protection(reader: &mut Reader<'_>) -> Result<Protection, Damage> {
    Protection::from_code(reader.u8()?.into()).ok_or(Damage::Content("unknown protection"))
}
