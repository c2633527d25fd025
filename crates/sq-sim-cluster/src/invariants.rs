//! Checks on metadata, disks and roll records, which clients cannot see.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use sq_meta::{Link, LinkState, MetaState, PartitionId, SealedSegment, SegmentId};
use sq_replication::staged_offsets;
use sq_roll::{RollRecord, Trigger};
use sq_storage::frame::Frame;
use sq_storage::journal::format::decode;
use sq_storage::wal::segment::SEGMENT_HEADER_LEN;

use crate::client::SEGMENT_BYTES;
use crate::host::{Host, SEGMENTS};

#[derive(Default)]
pub(crate) struct Invariants {
    sealed: BTreeMap<SegmentId, SealedSegment>,
    /// Replicas that have taken the place of another.
    pub(crate) moves: usize,
}

impl Invariants {
    pub(crate) fn sealed_segments(&self) -> usize {
        self.sealed.len()
    }

    /// Checks each new version of the metadata.
    pub(crate) fn check(&mut self, state: &MetaState, hosts: &[Rc<Host>]) -> Result<()> {
        state
            .validate()
            .context("safety: invalid metadata (I1, I6)")?;
        for sealed in state
            .topics()
            .flat_map(|topic| &topic.partitions)
            .flat_map(|chain| &chain.sealed)
            .chain(archived(state))
        {
            let (id, replicas) = (sealed.segment.id, &sealed.segment.replicas);
            let before = self.sealed.insert(id, sealed.clone());
            if let Some(before) = &before {
                ensure!(
                    (before.base, before.end) == (sealed.base, sealed.end),
                    "safety: sealed segment {id} changed its offsets (I4)"
                );
                let old = &before.segment.replicas;
                ensure!(
                    old.len() <= replicas.len(),
                    "safety: segment {id} has lost a replica"
                );
                self.moves += old.iter().filter(|id| !replicas.contains(*id)).count();
            }
            let is_new = |id: &_| {
                before
                    .as_ref()
                    .is_none_or(|s| !s.segment.replicas.contains(*id))
            };
            for broker in replicas
                .iter()
                .filter(is_new)
                .filter_map(|id| state.broker(id))
            {
                let host = hosts
                    .iter()
                    .find(|host| host.name == broker.host)
                    .context("unknown host")?;
                let is_whole =
                    host.lost_data.get() || durable_records(host, id) >= sealed.end - sealed.base;
                ensure!(
                    is_whole,
                    "safety: segment {id} is sealed but not durable on {} (I2)",
                    host.name
                );
            }
        }
        Ok(())
    }
}

pub(crate) fn partitions(state: &MetaState) -> impl Iterator<Item = PartitionId> {
    state.topics().flat_map(|topic| {
        (0..)
            .zip(&topic.partitions)
            .map(|(partition, _)| PartitionId {
                topic: topic.id,
                partition,
            })
    })
}

/// The committed segments of all archives.
pub(crate) fn archived(state: &MetaState) -> impl Iterator<Item = &SealedSegment> {
    partitions(state).flat_map(|id| state.archived(id))
}

fn frames(mut bytes: Bytes) -> impl Iterator<Item = Frame> {
    std::iter::from_fn(move || {
        let frame = Frame::decode(&bytes).ok()?;
        bytes.advance(frame.encoded_len());
        Some(frame)
    })
}

/// The gapless records of a replica that are durable in its file, the journal or the staging log.
fn durable_records(host: &Host, segment: SegmentId) -> u64 {
    let disk = host.disk.borrow();
    let suffix = format!("{segment}/0/00000000000000000000.wal");
    let read = |path| {
        let bytes = Bytes::from(disk.read_durable(path).unwrap_or_default());
        frames(bytes.slice(SEGMENT_HEADER_LEN.min(bytes.len())..))
    };
    let (mut found, mut offsets) = (Vec::new(), Vec::new());
    for path in disk.durable_files() {
        if path.to_string_lossy().ends_with(&suffix) {
            found.extend(read(path));
        } else if path.starts_with("/data/@segments/catalog/1") {
            offsets.extend(staged_offsets(
                disk.read_durable(path).unwrap_or_default().into(),
                segment,
            ));
        } else if path.starts_with("/data/@journal/log") {
            for commit in read(path) {
                let entries = decode(&commit.body).into_iter().flatten();
                let writes = entries
                    .filter(|entry| entry.name.ends_with(&suffix))
                    .filter_map(|entry| entry.write);
                found.extend(writes.flat_map(|write| frames(write.data)));
            }
        }
    }
    offsets.extend(
        found
            .iter()
            .map(|f| f.header.base_offset..f.header.end_offset()),
    );
    offsets.sort_by_key(|range| range.start);
    offsets.iter().fold(
        0,
        |end, range| if range.start == end { range.end } else { end },
    )
}

/// No append waits for a successor that was ready before the cap (I5).
pub(crate) fn check_roll(roll: &RollRecord) -> Result<()> {
    // Jitter lowers the cap, and the next batch must fit too.
    let was_in_time = roll.topic.as_str() == crate::client::TOPIC
        && roll.trigger == Trigger::Size
        && roll.ready.bytes < SEGMENT_BYTES * 3 / 4;
    ensure!(
        !was_in_time || roll.waited.is_zero(),
        "safety: an append waited for a ready successor (I5): {roll:?}"
    );
    Ok(())
}

/// Every segment is back at its replication factor, and no unused replica is left (I6).
pub(crate) fn check_repaired(state: &MetaState, hosts: &[Rc<Host>], factor: usize) -> Result<()> {
    let live: BTreeMap<_, _> = hosts
        .iter()
        .filter_map(|host| Some((host.broker()?.identity.broker_id.cast_unsigned(), host)))
        .collect();
    let mut listed = BTreeSet::new();
    for link in state
        .topics()
        .flat_map(|topic| &topic.partitions)
        .flat_map(|chain| chain.chain())
        .chain(archived(state).map(|sealed| Link {
            segment: &sealed.segment,
            state: LinkState::Sealed {
                base: sealed.base,
                end: sealed.end,
            },
        }))
    {
        let records = if let LinkState::Sealed { base, end } = link.state {
            end - base
        } else {
            0
        };
        let holders = link
            .segment
            .replicas
            .iter()
            .filter_map(|id| live.get(&id.0));
        let whole = holders
            .filter(|host| durable_records(host, link.segment.id) >= records)
            .count();
        ensure!(
            whole >= factor.min(live.len()),
            "{link:?} has {whole} intact replicas"
        );
        listed.insert(link.segment.id.to_string());
    }
    for path in live.values().flat_map(|host| host.disk.borrow().files()) {
        let replica = path
            .strip_prefix(SEGMENTS)
            .ok()
            .and_then(|path| path.iter().next()?.to_str()?.rsplit_once('-'));
        ensure!(
            replica.is_none_or(|(_, id)| listed.contains(id)),
            "{} is unused",
            path.display()
        );
    }
    Ok(())
}
