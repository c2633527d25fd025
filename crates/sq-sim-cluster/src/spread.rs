//! Checks that a healed cluster has spread its segments over the racks, and its bytes
//! over the disks.
#![expect(clippy::cast_precision_loss, reason = "the sizes are small")]

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use sq_meta::{BrokerId, MetaState, Segment};
use sq_replication::Usage;

use crate::host::{Host, SEGMENTS};
use crate::invariants::archived;
use crate::world::World;

/// How far a disk's use may be from the mean while a move would still help.
const TOLERANCE: f64 = 0.1;

/// The running hosts by broker id.
fn running(world: &World) -> BTreeMap<BrokerId, &Host> {
    let hosts = world.hosts.iter();
    let running = hosts.filter_map(|host| Some((host.broker()?.cluster()?.id(), &**host)));
    running.collect()
}

/// A broker without a rack counts as one.
fn count_racks(state: &MetaState, brokers: impl Iterator<Item = BrokerId>) -> usize {
    let rack = |id| state.broker(id).and_then(|b| b.rack.as_deref()).ok_or(id);
    brokers.map(rack).collect::<BTreeSet<_>>().len()
}

fn sealed(state: &MetaState) -> impl Iterator<Item = &Segment> {
    let chains = state.topics().flat_map(|topic| &topic.partitions);
    let all = chains
        .flat_map(|chain| &chain.sealed)
        .chain(archived(state));
    all.map(|sealed| &sealed.segment)
}

/// Every segment is in as many racks as its replicas and the running brokers allow.
pub(crate) fn check_racks(world: &World) -> Result<()> {
    let state = &*world.state;
    let racks = count_racks(state, running(world).into_keys());
    let chains = state.topics().flat_map(|topic| &topic.partitions);
    for segment in chains
        .flat_map(|chain| chain.open_segments())
        .chain(sealed(state))
    {
        let found = count_racks(state, segment.replicas.iter());
        ensure!(
            found >= racks.min(segment.replicas.len()),
            "{segment:?} is in {found} of {racks} racks"
        );
    }
    Ok(())
}

/// The sizes of a host's replicas by segment id: without and with the zeros at their ends, and up to
/// their first empty sector. A power loss can leave garbage among the zeros, which is no record.
fn file_sizes(host: &Host) -> BTreeMap<String, (u64, u64, u64)> {
    let (disk, mut sizes) = (host.disk.borrow(), BTreeMap::new());
    for path in disk.files() {
        let is_log = path.extension().is_some_and(|extension| extension == "wal");
        let directory = path.strip_prefix(SEGMENTS).ok().filter(|_| is_log);
        if let Some((_, id)) =
            directory.and_then(|path| path.iter().next()?.to_str()?.rsplit_once('-'))
        {
            let content = disk.read_file(&path).unwrap_or_default();
            let written = content
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            let is_empty = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
            let gap = content.chunks(512).position(is_empty);
            let unbroken = gap.map_or(written, |sectors| written.min(sectors * 512));
            let size = (written as u64, content.len() as u64, unbroken as u64);
            sizes.insert(id.to_owned(), size);
        }
    }
    sizes
}

/// The brokers report what their disks hold, and no disk is far from the mean while a sealed
/// segment could move to correct that.
pub(crate) fn check_balance(world: &World) -> Result<()> {
    let (state, hosts) = (&*world.state, running(world));
    let broker = hosts.values().find_map(|host| host.broker());
    let mut usage = broker
        .and_then(|b| Some(b.cluster()?.usage()))
        .context("no broker runs")?;
    usage.retain(|id, _| hosts.contains_key(id));
    let sum = |of: fn(&Usage) -> u64| usage.values().map(of).sum::<u64>() as f64;
    let mean = sum(|usage| usage.stored_bytes) / sum(Usage::capacity_bytes);
    let use_with = |usage: &Usage, bytes: f64| {
        (usage.stored_bytes as f64 + bytes) / usage.capacity_bytes() as f64
    };
    for (from, host) in &hosts {
        let (source, sizes) = (
            usage.get(from).context("a broker has not reported")?,
            file_sizes(host),
        );
        let held = sealed(state).filter(|segment| segment.replicas.contains(*from));
        let held: Vec<_> = held
            .filter_map(|s| Some((&s.replicas, sizes.get(&s.id.to_string())?)))
            .collect();
        let on_disk = held.iter().map(|(_, size)| size.2).sum::<u64>() / 2
            ..=sizes.values().map(|size| size.1).sum();
        ensure!(
            on_disk.contains(&source.stored_bytes),
            "broker {from} reports {source:?} for {on_disk:?} bytes"
        );
        for (to, target) in &usage {
            let (high, low) = (use_with(source, 0.0) / mean, use_with(target, 0.0) / mean);
            let is_uneven =
                high - low > TOLERANCE && (high > 1.0 + TOLERANCE || low < 1.0 - TOLERANCE);
            let can_move = held.iter().any(|(replicas, (bytes, ..))| {
                let after = replicas.iter().filter(|id| id != from).chain([*to]);
                !replicas.contains(*to)
                    && replicas.iter().all(|id| hosts.contains_key(&id))
                    && count_racks(state, after) >= count_racks(state, replicas.iter())
                    && use_with(source, -(*bytes as f64)) > use_with(target, *bytes as f64)
            });
            ensure!(
                !(is_uneven && can_move),
                "brokers {from} and {to} are at {high:.2} and {low:.2} of the mean use: {usage:?}"
            );
        }
    }
    Ok(())
}
