//! The mistakes with data directories.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;
use sq_protocol::batch::BatchHeader;

use super::commands::Command;
use super::ledger::{Excused, LOG, TABLE};
use super::operator::{Operator, Shape};
use super::settings::MAX_ABORTED_RANGES;
use crate::client::TopicPartition;
use crate::host::name;

pub(super) const DATA: &str = "/data";
/// A stored batch has the bytes of a fetched one from its checksum on.
const CRC_AT: usize = 17;
/// Reaches back into the header of the batch's frame.
const HEADER_BYTES: usize = 64 + CRC_AT;

/// A flipped bit, with the damaged bytes around it.
struct Flip {
    host: usize,
    path: PathBuf,
    start: usize,
    intact: Vec<u8>,
    damaged: Vec<u8>,
}

/// Flips the same bit in each of a host's segment files that holds `batch`.
fn flip(operator: &Operator, host: usize, batch: &[u8], at: (usize, u8)) -> Result<Vec<Flip>> {
    let (disk, mut flips) = (operator.world.host(host)?.disk.borrow().clone(), Vec::new());
    let stored = batch.get(CRC_AT..).context("no batch")?;
    for (path, bytes) in operator.files(host, DATA)? {
        let is_segment = path.extension().is_some_and(|extension| extension == "wal")
            && !path.starts_with("/data/@journal");
        let found = bytes
            .windows(stored.len())
            .position(|window| window == stored);
        let Some(found) = found.filter(|_| is_segment) else {
            continue;
        };
        let start = found.saturating_sub(HEADER_BYTES);
        let intact = bytes.get(start..found + stored.len()).context("no bytes")?;
        let (position, mut damaged) = (at.0 % intact.len(), intact.to_vec());
        *damaged.get_mut(position).context("no byte")? ^= 1 << at.1;
        tracing::info!(
            "flipping a bit at {start} + {position} in {} on host{host}",
            path.display()
        );
        disk.overwrite(&path, start as u64, &damaged)?;
        flips.push(Flip {
            host,
            path,
            start,
            intact: intact.to_vec(),
            damaged,
        });
    }
    Ok(flips)
}

impl Flip {
    /// Does nothing if the broker has replaced the damaged bytes.
    fn undo(&self, operator: &Operator) -> Result<()> {
        let disk = operator.world.host(self.host)?.disk.borrow().clone();
        let bytes = disk.read_file(&self.path).unwrap_or_default();
        if bytes
            .get(self.start..)
            .is_some_and(|rest| rest.starts_with(&self.damaged))
        {
            tracing::info!("flipping the bit in {} back", self.path.display());
            disk.overwrite(&self.path, self.start as u64, &self.intact)?;
        }
        Ok(())
    }
}

/// Picks a batch that others follow, because a damaged last one is like a torn write. It is often
/// a recent one, which a start reads again.
fn pick(operator: &mut Operator, partition: TopicPartition, is_marker: bool) -> Option<Bytes> {
    let ledger = operator.ledger.borrow();
    let batches = ledger
        .batches
        .iter()
        .rev()
        .filter(|((of, _), _)| *of == partition);
    let suitable = batches.map(|(_, batch)| batch).filter(|batch| {
        BatchHeader::parse(batch).is_some_and(|header| {
            header.attributes.is_control() == is_marker
                && header.last_offset() + 1 < ledger.end(partition)
        })
    });
    let most = if operator.rng.random() { 3 } else { usize::MAX };
    suitable.take(most).choose(&mut operator.rng).cloned()
}

/// The offsets that damage to a batch can cost: its own, and those of the transactional batch
/// before it, whose marker it may be.
fn at_stake(operator: &Operator, partition: TopicPartition, damaged: &[u8]) -> Vec<i64> {
    let ledger = operator.ledger.borrow();
    let base = BatchHeader::parse(damaged).map_or(0, |header| header.base_offset);
    let batches = ledger
        .batches
        .range((partition, 0)..=(partition, base))
        .rev();
    let mut headers = batches.filter_map(|(_, batch)| BatchHeader::parse(batch));
    let own = headers.next();
    let before = headers.find(|header| header.attributes.is_transactional());
    let both = own.into_iter().chain(before);
    both.flat_map(|header| header.base_offset..=header.last_offset())
        .collect()
}

/// Damages one batch on one broker or on all, and runs with that.
fn damage(operator: &mut Operator, partition: TopicPartition, is_marker: bool) -> Result<()> {
    let is_backed_up = operator.is_tiered() && operator.rng.random();
    if is_backed_up {
        operator.run(Command::Backup { take_over: false })?;
    }
    operator.read(Excused::NONE)?;
    let Some(batch) = pick(operator, partition, is_marker) else {
        return Ok(());
    };
    let at_stake = at_stake(operator, partition, &batch);
    let (hosts, mut flips) = (operator.some_hosts(), Vec::new());
    let at = (
        operator.rng.random_range(0..1000),
        operator.rng.random_range(0..8),
    );
    let is_running = operator.rng.random_ratio(1, 4);
    if !is_running {
        operator.stop(hosts.clone())?;
    }
    for host in hosts.clone() {
        flips.extend(flip(operator, host, &batch, at)?);
    }
    if is_running {
        operator.settle()?;
        operator.stop(hosts.clone())?;
    }
    operator.start(hosts.clone())?;
    if hosts != operator.hosts {
        // The other replicas are intact, so there is nothing to undo.
        return operator.read(Excused::NONE);
    }
    operator.read(Excused::ALL)?;
    if operator.rng.random_ratio(1, 3) {
        return operator.skip_damage(partition, |offset| {
            !is_backed_up && at_stake.contains(&offset)
        });
    }
    if operator.rng.random() {
        operator.try_write()?;
    }
    operator.settle()?;
    operator.read(Excused::ALL)?;
    operator.stop(hosts.clone())?;
    flips.iter().try_for_each(|flip| flip.undo(operator))?;
    operator.start(hosts)
}

pub(super) fn flip_in_marker(operator: &mut Operator) -> Result<()> {
    if operator.rng.random_ratio(3, 4) {
        operator.settings.remove(MAX_ABORTED_RANGES);
    }
    operator.begin()?;
    let partition = if operator.rng.random_ratio(3, 4) {
        LOG
    } else {
        TABLE
    };
    damage(operator, partition, true)
}

pub(super) fn flip_in_batch(operator: &mut Operator) -> Result<()> {
    operator.begin()?;
    let partition = if operator.rng.random() { LOG } else { TABLE };
    damage(operator, partition, false)
}

pub(super) fn flip_in_archive(operator: &mut Operator) -> Result<()> {
    operator.settings.insert(MAX_ABORTED_RANGES, "1");
    operator.begin()?;
    operator.settle()?;
    let partition = if operator.rng.random() { LOG } else { TABLE };
    let is_marker = operator.rng.random_ratio(1, 4);
    damage(operator, partition, is_marker)
}

/// The metadata is put back to what it was before more records were written and archived.
pub(super) fn cut_metadata(operator: &mut Operator) -> Result<()> {
    operator.begin()?;
    operator.settle()?;
    let folder = if operator.rng.random() {
        "/data/@raft"
    } else {
        "/data/@raft/log"
    };
    let hosts = operator.some_hosts();
    let copy = |operator: &Operator| -> Result<Vec<_>> {
        hosts
            .clone()
            .map(|host| Ok((host, operator.files(host, folder)?)))
            .collect()
    };
    let old = copy(operator)?;
    operator.write()?;
    operator.settle()?;
    operator.stop(hosts.clone())?;
    let current = copy(operator)?;
    tracing::info!("putting an old {folder} on {hosts:?}");
    for (host, files) in &old {
        operator.put_files(*host, folder, files)?;
    }
    operator.start(hosts.clone())?;
    operator.settle()?;
    operator.read(if hosts == operator.hosts {
        Excused::ALL
    } else {
        Excused::NONE
    })?;
    operator.stop(hosts.clone())?;
    for (host, files) in &current {
        operator.put_files(*host, folder, files)?;
    }
    operator.start(hosts)?;
    if operator.is_tiered() {
        operator.run(Command::Backup { take_over: true })?;
    }
    Ok(())
}

/// Copies of all directories are started with the same bucket, and a tester deletes records there.
pub(super) fn clone(operator: &mut Operator) -> Result<()> {
    operator.begin()?;
    operator.evict()?;
    operator.run(Command::Backup { take_over: false })?;
    let originals = operator.hosts.clone();
    let clones = originals.end..2 * originals.end;
    // A copy of the block device keeps the id, and then only the running original can object.
    let keeps_id = operator.rng.random_ratio(1, 3);
    let is_stopped = !keeps_id && operator.rng.random();
    if is_stopped {
        operator.stop(originals.clone())?;
    }
    for (original, clone) in originals.clone().zip(clones.clone()) {
        operator.put_files(clone, DATA, &operator.files(original, DATA)?)?;
        let id = operator.world.host(original)?.directory_id.get();
        operator.world.host(clone)?.directory_id.set(id);
        for other in originals
            .clone()
            .filter(|_| operator.shape != Shape::Standalone)
        {
            operator.world.sim.partition(name(clone), name(other));
        }
    }
    if !keeps_id {
        operator.renew_directory_ids(clones.clone());
    }
    tracing::info!(keeps_id, is_stopped, "starting the clone");
    operator.start(clones.clone())?;
    let ledger = std::mem::take(&mut operator.ledger);
    operator.hosts = clones.clone();
    operator.wait_for_brokers()?;
    let end = ledger.borrow().end(LOG);
    let action = operator.rng.random_range(0..3);
    match action {
        0 => operator.run(Command::Trim(LOG, end))?,
        1 => operator.run(Command::Delete(LOG))?,
        _ => operator.write()?,
    }
    (operator.hosts, operator.ledger) = (originals.clone(), ledger);
    if is_stopped {
        operator.settle()?;
        operator.start(originals)?;
    }
    if operator.rng.random() {
        operator.set_local_retention(Some(Duration::from_millis(1)))?;
        operator.write()?;
    }
    operator.settle()?;
    operator.read(Excused::NONE)?;
    operator.stop(clones)?;
    if action == 2 {
        // The bucket may have the tester's records.
        operator.run(Command::AcceptDataLoss)?;
    }
    operator.run(Command::Backup { take_over: true })
}
