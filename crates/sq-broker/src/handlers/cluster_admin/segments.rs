//! The segment chains of a topic.

use std::ops::Range;

use anyhow::{Context, ensure};
use sq_meta::{LinkState, MetaState, Partition, PartitionId, Topic};
use sq_protocol::cluster_admin::{PartitionSegments, SegmentStatus, TopicSegments};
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
                log_start_offset: state.start_offset(id, chain.log_start),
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

/// The number of a partition's archive, sealed and active segments.
pub(crate) fn count_segments(state: &MetaState, id: PartitionId, chain: &Partition) -> usize {
    let archived = state
        .archive(id)
        .map_or(0, |archive| archive.segments.len());
    archived + chain.sealed.len() - count_replaced(state, id, chain) + 1
}

/// The segments at `positions` among a partition's archive segments and then its live ones.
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
    let wanted = archived
        .chain(live)
        .take(positions.end)
        .skip(positions.start);
    wanted
        .map(|(segment, state, base_offset, end_offset)| SegmentStatus {
            id: segment.id.to_string(),
            state: state.to_owned(),
            base_offset,
            end_offset,
            epoch: segment.writer_epoch,
            replicas: segment.replicas.iter().map(|id| id.0).collect(),
        })
        .collect()
}
