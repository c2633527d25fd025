//! The encodings of reassignments (feature level 13). A partition is its topic 16 and its index 4.
//!
//! ```text
//!   assignment   count 4, each broker 4, in the client's order
//!   change       kind 1, then
//!     1 alter    count 4, each index 4 and target 1 (+ assignment), sorted; old factor 4, new factor 4, settings
//!     2 finish
//!     3 unpin    count 4, each index 4, sorted
//!     4 returned count 4, each index 4, sorted
//!   table        count 4, then sorted: partition, assignment; only those whose followers are not in ascending order
//!                count 4, then sorted: partition, original brokers as an assignment, previous assignment 1 (+ assignment)
//!                count 4, then sorted: topic 16, former factor 4
//!                count 4, then sorted: partition whose assignment is temporary
//! ```

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::command::{put_configs, read_configs};
use super::lists::{read_map, read_set};
use super::{Damage, Reader, put_count, put_option, put_topic_id};
use crate::ids::BrokerId;
use crate::state::placement::{Assignment, Placement};
use crate::state::reassignment::{AssignmentChange, Origin, ReassignmentPlan};

const ALTER: u8 = 1;
const FINISH: u8 = 2;
const UNPIN: u8 = 3;
const RETURNED: u8 = 4;

fn put_assignment(out: &mut BytesMut, assignment: &Assignment) {
    put_count(out, assignment.order().len());
    for broker in assignment.order() {
        out.put_u32(broker.0);
    }
}

fn read_assignment(reader: &mut Reader<'_>) -> Result<Assignment, Damage> {
    let order = (0..reader.count(4)?).map(|_| reader.u32().map(BrokerId));
    let order = order.collect::<Result<Vec<_>, _>>()?;
    Assignment::in_order(&order).ok_or(Damage::Content("invalid assignment"))
}

pub(super) fn put_assignments(out: &mut BytesMut, all: &[Assignment]) {
    put_count(out, all.len());
    for assignment in all {
        put_assignment(out, assignment);
    }
}

pub(super) fn read_assignments(reader: &mut Reader<'_>) -> Result<Vec<Assignment>, Damage> {
    let all = (0..reader.count(4 + 4)?).map(|_| read_assignment(reader));
    all.collect()
}

fn read_factor(reader: &mut Reader<'_>) -> Result<usize, Damage> {
    Ok(reader.u32()? as usize)
}

pub(super) fn put_change(out: &mut BytesMut, change: &AssignmentChange) {
    match change {
        AssignmentChange::Alter(plan) => {
            out.put_u8(ALTER);
            put_count(out, plan.targets.len());
            for (index, target) in &plan.targets {
                out.put_u32(*index);
                put_option(out, target.as_ref(), put_assignment);
            }
            put_count(out, plan.old_factor);
            put_count(out, plan.new_factor);
            put_configs(out, &plan.configs);
        }
        AssignmentChange::Finish => out.put_u8(FINISH),
        AssignmentChange::Unpin(partitions) | AssignmentChange::Returned(partitions) => {
            let is_unpin = matches!(change, AssignmentChange::Unpin(_));
            out.put_u8(if is_unpin { UNPIN } else { RETURNED });
            put_count(out, partitions.len());
            for index in partitions {
                out.put_u32(*index);
            }
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<AssignmentChange, Damage> {
    Ok(match reader.u8()? {
        ALTER => AssignmentChange::Alter(ReassignmentPlan {
            targets: read_map(reader, Reader::u32, |r| r.option(read_assignment))?,
            old_factor: read_factor(reader)?,
            new_factor: read_factor(reader)?,
            configs: read_configs(reader)?,
        }),
        FINISH => AssignmentChange::Finish,
        UNPIN => AssignmentChange::Unpin(read_set(reader, Reader::u32)?),
        RETURNED => AssignmentChange::Returned(read_set(reader, Reader::u32)?),
        _ => return Err(Damage::Content("unknown kind of assignment change")),
    })
}

pub(super) fn needs_table(placement: &Placement) -> bool {
    !placement.origins.is_empty()
        || !placement.returning.is_empty()
        || !placement.assignments.values().all(Assignment::is_sorted)
}

pub(super) fn put_table(out: &mut BytesMut, placement: &Placement) {
    let unsorted = || placement.assignments.iter().filter(|(_, a)| !a.is_sorted());
    put_count(out, unsorted().count());
    for (id, assignment) in unsorted() {
        put_partition_id(out, *id);
        put_assignment(out, assignment);
    }
    put_count(out, placement.origins.len());
    for (id, origin) in &*placement.origins {
        put_partition_id(out, *id);
        put_assignment(out, &origin.placed);
        put_option(out, origin.assignment.as_ref(), put_assignment);
    }
    put_count(out, placement.former_factors.len());
    for (topic, factor) in &placement.former_factors {
        put_topic_id(out, *topic);
        put_count(out, *factor);
    }
    put_count(out, placement.returning.len());
    for id in &placement.returning {
        put_partition_id(out, *id);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>, placement: &mut Placement) -> Result<(), Damage> {
    let assignments = Arc::make_mut(&mut placement.assignments);
    for (id, ordered) in read_map(reader, read_partition_id, read_assignment)? {
        let sorted = Assignment::sorted(ordered.leader, ordered.replicas.clone());
        if ordered.is_sorted() || assignments.insert(id, ordered) != Some(sorted) {
            return Err(Damage::Content("an order does not match its assignment"));
        }
    }
    placement.origins = Arc::new(read_map(reader, read_partition_id, |reader| {
        Ok(Origin {
            placed: read_assignment(reader)?,
            assignment: reader.option(read_assignment)?,
        })
    })?);
    placement.former_factors = read_map(reader, Reader::topic_id, read_factor)?;
    placement.returning = read_set(reader, read_partition_id)?;
    Ok(())
}
