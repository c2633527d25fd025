//! How well five brokers balance their disks, what that costs, and how a sixth is taken in.
//!
//! Records are written while balancing is paused, so that the least that must move is known.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::BytesMut;
use kafka_protocol::messages::DescribeLogDirsRequest;

use super::brokers::{Cluster, retry};
use super::{Bench, RECORD_BYTES, TOPIC, at_most};
use crate::batch::{batch, value};
use crate::stats::{Summary, float};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};
use crate::wire::{Connection, produce_frame_for};

const SEGMENT_BYTES: usize = 2 << 20;
const BATCH_RECORDS: usize = 64;
/// Small, because what the samples add to the leader's disk must move too.
const SAMPLE_BYTES: usize = 16;
/// How long latency is sampled between two looks at the segments.
const SLICE: Duration = Duration::from_millis(500);
/// The cluster has settled after this many slices without a move.
const QUIET_SLICES: u32 = 24;

/// Each segment's replicas and, once it is sealed, bytes.
type Layout = BTreeMap<String, (BTreeSet<u32>, u64)>;

/// Writes to each partition's leader, one request at a time.
#[derive(Default)]
struct Writer(BTreeMap<i32, Connection>);

impl Writer {
    fn write(&mut self, cluster: &Cluster, partition: i32, frame: &[u8]) -> Result<()> {
        retry(|| {
            let connection = match self.0.entry(partition) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    new.insert(cluster.connect_to_leader(&cluster.partition(partition)?)?)
                }
            };
            let written = connection.produce(frame).map(drop);
            written.inspect_err(|_| drop(self.0.remove(&partition)))
        })
    }

    /// The latencies in microseconds of single records, a millisecond apart.
    fn sample(&mut self, cluster: &Cluster) -> Result<Vec<f64>> {
        let frame = produce_frame_for(TOPIC, &[0], batch(&[&value(SAMPLE_BYTES)])?)?;
        let (until, mut latencies) = (now() + SLICE, Vec::new());
        while now() < until {
            let began = now();
            self.write(cluster, 0, &frame)?;
            latencies.push((now() - began).as_secs_f64() * 1e6);
            sleep(Duration::from_millis(1));
        }
        Ok(latencies)
    }
}

fn frame(partition: i32) -> Result<BytesMut> {
    let value = value(RECORD_BYTES);
    produce_frame_for(TOPIC, &[partition], batch(&vec![&*value; BATCH_RECORDS])?)
}

pub(super) fn run(bench: &Bench<'_>, partitions: i32) -> Result<Vec<Row>> {
    let rate = bench.args.balance_mib_per_second << 20;
    let mut cluster = Cluster::start(bench, &format!("cluster.balance_bytes_per_second = {rate}"))?;
    cluster.add()?;
    cluster.set_balancing(false)?;
    let settings = [
        ("segment.bytes", SEGMENT_BYTES.to_string()),
        ("retention.ms", "-1".to_owned()),
    ];
    cluster.create_topic(partitions, &settings)?;
    let mut writer = Writer::default();
    fill(&cluster, &mut writer, partitions, bench.args.balance_mib)?;
    let name = format!("balance, {partitions} partitions");
    let mut rows = settle(&cluster, &mut writer, &format!("{name}, 5 brokers"))?;

    cluster.set_balancing(false)?;
    let sixth = cluster.add()?;
    let rolls = float(rolls_until_used(&cluster, &mut writer, sixth)?);
    let job = format!("{name}: rolls until a sixth broker takes a segment");
    rows.push(at_most(job, rolls, Unit::Count, 2.0));
    rows.extend(settle(
        &cluster,
        &mut writer,
        &format!("{name}, 6 brokers"),
    )?);
    Ok(rows)
}

/// Partition `n` gets a share of 1 / (n + 1), and all are written in turn.
fn fill(cluster: &Cluster, writer: &mut Writer, partitions: i32, mebibytes: u32) -> Result<()> {
    let frames = (0..partitions).map(frame);
    let frames = frames.collect::<Result<Vec<_>>>()?;
    let turns = (1_i32..).flat_map(|round| {
        let all = (0..).zip(&frames);
        all.filter(move |(partition, _)| round % (partition + 1) == 0)
    });
    let batches = ((mebibytes as usize) << 20) / (BATCH_RECORDS * RECORD_BYTES);
    turns
        .take(batches)
        .try_for_each(|(partition, frame)| writer.write(cluster, partition, frame))
}

fn rolls_until_used(cluster: &Cluster, writer: &mut Writer, broker: u32) -> Result<u64> {
    let unprepared = || -> Result<Vec<_>> {
        let mut segments = cluster.partition(0)?.segments;
        segments.retain(|segment| segment.state != "prepared");
        Ok(segments)
    };
    let (before, frame) = (unprepared()?.len(), frame(0)?);
    for _ in 0..10 * SEGMENT_BYTES / frame.len() {
        writer.write(cluster, 0, &frame)?;
    }
    let new = unprepared()?.into_iter().skip(before);
    let first = new.zip(1..).find(|(s, _)| s.replicas.contains(&broker));
    Ok(first.context("the new broker took no segment")?.1)
}

/// Resumes balancing, and samples latency until nothing has moved for a while.
fn settle(cluster: &Cluster, writer: &mut Writer, name: &str) -> Result<Vec<Row>> {
    let (mut resting, mut moving) = (Vec::new(), Vec::new());
    for _ in 0..QUIET_SLICES / 2 {
        resting.extend(writer.sample(cluster)?);
    }
    let (before, mut last) = (excess(cluster)?, layout(cluster)?);
    cluster.set_balancing(true)?;
    let (mut moved_bytes, mut quiet) = (0, 0);
    while quiet < QUIET_SLICES {
        let (latencies, next) = (writer.sample(cluster)?, layout(cluster)?);
        let gained = next.iter().filter_map(|(id, (replicas, bytes))| {
            Some(replicas.difference(&last.get(id)?.0).count() as u64 * bytes)
        });
        let moved: u64 = gained.sum();
        quiet = if moved > 0 { 0 } else { quiet + 1 };
        if moved > 0 {
            moving.extend(latencies);
        } else if quiet > QUIET_SLICES / 2 {
            resting.extend(latencies);
        }
        (moved_bytes, last) = (moved_bytes + moved, next);
    }
    let farthest = |(mean, all): &(f64, Vec<f64>)| {
        all.iter()
            .fold(0.0, |most, excess| (100.0 * excess.abs() / mean).max(most))
    };
    let job = format!("{name}: farthest disk from the mean");
    let distance = at_most(job, farthest(&excess(cluster)?), Unit::Percent, 10.0);
    let mut rows = vec![distance.note(format!("{:.0}% before", farthest(&before)))];
    if moved_bytes > 0 {
        let minimum: f64 = before.1.iter().map(|excess| excess.max(0.0)).sum();
        let [moved_mib, minimum_mib] =
            [float(moved_bytes), minimum].map(|bytes| bytes / f64::from(1 << 20));
        let (busy_p99, idle_p99) = (Summary::of(moving).p99, Summary::of(resting).p99);
        for (job, value, baseline, unit, limit) in [
            (
                "moved vs the excess over the mean",
                moved_mib,
                minimum_mib,
                Unit::Mebibytes,
                1.3,
            ),
            (
                "p99 while balancing vs at rest",
                busy_p99,
                idle_p99,
                Unit::Microseconds,
                1.5,
            ),
        ] {
            let row = Row::new(format!("{name}: {job}")).figure(value, unit);
            let row = row.beside(baseline, unit);
            rows.push(row.judge(value / baseline, Unit::Times, Target::AtMost(limit)));
        }
    }
    Ok(rows)
}

fn layout(cluster: &Cluster) -> Result<Layout> {
    let segments = cluster.partitions()?.into_iter().flat_map(|p| p.segments);
    let layout = segments.map(|segment| {
        let offsets = segment.end_offset.zip(segment.base_offset);
        let records = offsets.map_or(0, |(end, base)| end - base);
        let bytes = (records * RECORD_BYTES as u64).min(SEGMENT_BYTES as u64);
        (segment.id, (segment.replicas, bytes))
    });
    Ok(layout.collect())
}

/// The mean of the bytes that the brokers store by `DescribeLogDirs`, and each one's distance from it.
fn excess(cluster: &Cluster) -> Result<(f64, Vec<f64>)> {
    let mut stored = Vec::new();
    for (_, broker) in cluster.brokers() {
        let request = DescribeLogDirsRequest::default().with_topics(None);
        let dirs = Connection::open(broker.address())?
            .call(&request, 2)?
            .results;
        let topics = dirs.iter().flat_map(|dir| &dir.topics);
        let sizes = topics
            .flat_map(|topic| &topic.partitions)
            .map(|p| p.partition_size);
        stored.push(float(sizes.sum::<i64>().unsigned_abs()));
    }
    let mean = stored.iter().sum::<f64>() / float(stored.len() as u64);
    ensure!(mean > 0.0, "the brokers store nothing");
    Ok((mean, stored.iter().map(|bytes| bytes - mean).collect()))
}
