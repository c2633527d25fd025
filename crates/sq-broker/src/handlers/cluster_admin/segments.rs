//! The segment chains of a topic.

use std::ops::Range;

use anyhow::{Context, ensure};
use sq_meta::{LinkState, MetaState, Partition, PartitionId, TierObject, Topic};
use sq_protocol::admin::cluster::{PartitionSegments, SegmentStatus, TopicSegments};
use sq_storage::TopicName;

/// Finds a topic, which may be internal.
pub(super) fn find_topic<'a>(state: &'a MetaState, name: &str) -> anyhow::Result<&'a Topic> {
    let found = TopicName::new(name)
        .ok()
        .and_then(|name| state.topic_named(&name));
    Ok(found.with_context(|| format!("topic {name:?} does not exist"))?)
}

pub(super) fn segments(
    state: &MetaState,
    topic: String,
    only: Option<u32>,
) -> anyhow::Result<TopicSegments> {
    let found = find_topic(state, &topic)?;
    let wanted = found
        .partitions
        .iter()
        .zip(0..)
        .filter(|(_, index)| only.is_none_or(|only| only == *index));
    let partitions: Vec<_> = wanted
        .map(|(chain, partition)| {
            let id = PartitionId {
                topic: found.id,
                partition,
            };
            PartitionSegments {
                partition,
                leader: chain.elected.then_some(chain.leader.0),
                epoch: chain.epoch,
                log_start_offset: state
                    .start_offset(id, chain.log_start)
                    .max(state.hidden_end(id)),
                segments: describe_chain(state, id, chain, 0..usize::MAX),
            }
        })
        .collect();
    ensure!(
        !partitions.is_empty(),
        "topic {topic} has no partition {}",
        only.unwrap_or(0)
    );
    Ok(TopicSegments { topic, partitions })
}

/// The number of sealed segments that the archive has replaced. The metadata may list them until
/// the next roll.
fn count_replaced(state: &MetaState, id: PartitionId, chain: &Partition) -> usize {
    let last = state
        .archive(id)
        .and_then(|archive| archive.segments.last());
    last.map_or(0, |last| {
        chain
            .sealed
            .partition_point(|sealed| sealed.end <= last.sealed.end)
    })
}

/// The objects below the first segment, and that segment's base offset.
fn tiered<'a>(state: &'a MetaState, id: PartitionId, chain: &Partition) -> (&'a [TierObject], u64) {
    let first = state.archived(id).chain(&chain.sealed).next();
    let base = first.map_or(chain.active.base, |first| first.base);
    let tier = state.tier(id).filter(|tier| tier.start < base);
    let objects = tier.map_or(&[][..], |tier| &tier.objects);
    let count = objects.partition_point(|object| object.base < base);
    (objects.get(..count).unwrap_or_default(), base)
}

/// The number of a partition's tiered, archive, sealed and active segments.
pub(crate) fn count_segments(state: &MetaState, id: PartitionId, chain: &Partition) -> usize {
    let archived = state
        .archive(id)
        .map_or(0, |archive| archive.segments.len());
    tiered(state, id, chain).0.len() + archived + chain.sealed.len()
        - count_replaced(state, id, chain)
        + 1
}

/// The segments at `positions` among those that only the bucket has, the archived and the live ones.
pub(crate) fn describe_chain(
    state: &MetaState,
    id: PartitionId,
    chain: &Partition,
    positions: Range<usize>,
) -> Vec<SegmentStatus> {
    let archived = state.archived(id).map(|sealed| {
        (
            &sealed.segment,
            "archived",
            Some(sealed.base),
            Some(sealed.end),
        )
    });
    let live = chain.chain().skip(count_replaced(state, id, chain));
    let live = live.map(|link| match link.state {
        LinkState::Sealed { base, end } => (link.segment, "sealed", Some(base), Some(end)),
        LinkState::Active { base } => (link.segment, "active", Some(base), None),
        LinkState::Prepared => (link.segment, "prepared", None, None),
    });
    let tier = state.tier(id).filter(|tier| !tier.objects.is_empty());
    let local = archived
        .chain(live)
        .map(|(segment, state, base_offset, end_offset)| {
            let uploaded = tier.map(|tier| tier.end().min(end_offset.unwrap_or(u64::MAX)));
            SegmentStatus {
                id: segment.id.to_string(),
                state: state.to_owned(),
                base_offset,
                end_offset,
                epoch: segment.writer_epoch,
                replicas: segment.replicas.iter().map(|id| id.0).collect(),
                uploaded_offset: uploaded.filter(|end| base_offset.is_some_and(|base| base < *end)),
            }
        });
    let (objects, local_base) = tiered(state, id, chain);
    let objects = objects.iter().map(|object| SegmentStatus {
        id: sq_meta::SegmentId(object.id).to_string(),
        state: "tiered".to_owned(),
        base_offset: Some(object.base),
        end_offset: Some(object.end.min(local_base)),
        epoch: 0,
        replicas: Vec::new(),
        uploaded_offset: Some(object.end.min(local_base)),
    });
    objects
        .chain(local)
        .take(positions.end)
        .skip(positions.start)
        .collect()
}
