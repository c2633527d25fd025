//! The snapshot table of assignments and balancing, which feature level 3 adds.
//!
//! ```text
//!   paused 1, count 4, then for each, sorted: topic 16, partition 4, leader 4, replicas 1 + 4 n
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::snapshot::insert;
use super::{Damage, Reader, put_bool, put_count, put_replicas};
use crate::ids::BrokerId;
use crate::state::placement::{Assignment, Placement};

pub(super) fn put_table(out: &mut BytesMut, placement: &Placement) {
    put_bool(out, placement.is_balancing_paused);
    put_count(out, placement.assignments.len());
    for (id, assignment) in &*placement.assignments {
        put_partition_id(out, *id);
        out.put_u32(assignment.leader.0);
        put_replicas(out, &assignment.replicas);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Placement, Damage> {
    let is_balancing_paused = reader.bool()?;
    let mut assignments = BTreeMap::new();
    for _ in 0..reader.count(16 + 4 + 4 + 1 + 4)? {
        let id = read_partition_id(reader)?;
        let assignment = Assignment::sorted(BrokerId(reader.u32()?), reader.replicas()?);
        insert(&mut assignments, id, assignment)?;
    }
    Ok(Placement {
        is_balancing_paused,
        assignments: assignments.into(),
        ..Placement::default()
    })
}
