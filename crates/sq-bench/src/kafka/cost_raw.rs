//! [Cost](super::cost) loads on raw connections, which repeat their requests so that the client is not the limit.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{DescribeLogDirsRequest, MetadataRequest};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sq_client::codec;
use sq_protocol::batch::{Compression, recompress};
use sq_sim::{Clock as _, SystemClock};

use super::cost::{Pace, measure, topic, values};
use super::results::Figure;
use super::session::{SINGLE, Session, Topic};
use crate::batch::keyed_batch;
use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::stats::float;
use crate::table::grouped;
use crate::time::{now, sleep};
use crate::wire::{Connection, Isolation, produce_frame, produce_frame_for};
use crate::writes::RECORD_BYTES;
use crate::writes::producer::{Load, Producer};

const IN_FLIGHT: usize = 5;
/// The uncompressed bytes of a pass of [`batches`].
const PASS_BYTES: usize = 120_000_000;
const COMPACTED_RECORDS: u64 = 200_000;

fn batch(records: impl Iterator<Item = (Option<Bytes>, Bytes)>) -> Result<Bytes> {
    keyed_batch(records, SystemClock.wall_ms().try_into()?)
}

/// Opens `count` connections for the partitions in turn, each with its request.
fn connect(
    producer: &mut Producer,
    count: usize,
    batch: &Bytes,
) -> Result<Vec<(Connection, BytesMut)>> {
    let leaders = producer.find_leaders()?;
    let partitions = (leaders.iter()).flat_map(|(at, led)| led.iter().map(move |p| (*at, *p)));
    let open = |(address, partition)| {
        let request = produce_frame_for(&producer.topic, &[partition], batch.clone())?;
        Ok((Connection::open(address)?, request))
    };
    partitions.cycle().take(count).map(open).collect()
}

/// Nothing can be batched here, however busy the machine is.
pub(super) fn serial(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let producer = session.topics.open(SINGLE)?;
    let (name, record) = (producer.topic.clone(), producer.batch.clone());
    let mut next = producer.send()?.cast_unsigned() + 1;
    let [(mut writer, request), (mut reader, _)] =
        <[_; 2]>::try_from(connect(producer, 2, &record)?)
            .ok()
            .context("no connections")?;
    let job = ("One record at a time", "record", Pace::Saturating);
    measure(session, job, || {
        for _ in 0..3_000 {
            let (most, isolation) = (1 << 20, Isolation::ReadUncommitted);
            reader.send_fetch(&name, &[(0, next)], most, most, isolation)?;
            writer.produce(&request)?;
            next = reader.fetched()?.next_offset.context("no record")?;
        }
        Ok(3_000)
    })
}

pub(super) fn batches(
    session: &mut Session<'_>,
    codec: Compression,
    records: usize,
    bytes: usize,
) -> Result<Vec<Figure>> {
    let mut data = batch(values(records, bytes).into_iter().map(|v| (None, v.into())))?;
    let mut job = format!(
        "Batches of {records} x {} bytes",
        grouped(float(bytes as u64))
    );
    if codec != Compression::None {
        (data, job) = (
            recompress(&data, codec, 1 << 20)?,
            format!("{job}, {codec}"),
        );
    }
    let mut lanes = connect(session.topics.open(topic(6))?, 6, &data)?;
    let per_round = lanes.len() * IN_FLIGHT * records;
    let rounds = PASS_BYTES.div_ceil(per_round * bytes);
    measure(session, (&job, "record", Pace::Saturating), || {
        for _ in 0..rounds {
            for (connection, request) in &mut lanes {
                (0..IN_FLIGHT).try_for_each(|_| connection.send(request))?;
            }
            for _ in 0..IN_FLIGHT {
                (lanes.iter_mut()).try_for_each(|(lane, _)| lane.produced().map(drop))?;
            }
        }
        Ok((rounds * per_round) as u64)
    })
}

pub(super) fn producers(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    const ROUNDS: usize = 30;
    let producer = session.topics.open(topic(12))?;
    let record = producer.batch.clone();
    let mut lanes = connect(producer, 1_000, &record)?;
    let job = ("1,000 connections", "record", Pace::Saturating);
    measure(session, job, || {
        for round in 0..=ROUNDS {
            for (connection, request) in &mut lanes {
                if round > 0 {
                    connection.produced()?;
                }
                if round < ROUNDS {
                    connection.send(request)?;
                }
            }
        }
        Ok((ROUNDS * lanes.len()) as u64)
    })
}

/// Writes each key about twice.
fn fill(producer: &mut Producer) -> Result<()> {
    let (values, mut rng) = (values(16, RECORD_BYTES), StdRng::seed_from_u64(1));
    let values: Vec<_> = values.into_iter().map(Bytes::from).collect();
    let (connection, topic) = producer.leader()?;
    for _ in 0..COMPACTED_RECORDS / 16 {
        let mut key = || format!("key-{}", rng.random_range(0..COMPACTED_RECORDS / 2)).into();
        let data = batch(values.iter().map(|value| (Some(key()), value.clone())))?;
        connection.produce(&produce_frame(topic, data)?)?;
    }
    interrupt::check()
}

fn compact(producer: &mut Producer) -> Result<()> {
    let (connection, topic) = producer.leader()?;
    connection.alter_topic(topic, "cleanup.policy", "compact")?;
    let (request, began) = (DescribeLogDirsRequest::default().with_topics(None), now());
    loop {
        sleep(Duration::from_millis(200));
        let dirs = connection.call(&request, 2)?.results;
        let topics = dirs.iter().flat_map(|dir| &dir.topics);
        let own = topics.filter(|known| known.name.as_str() == topic);
        let size = own.flat_map(|own| &own.partitions).next();
        let bytes = size.context("the topic has no size")?.partition_size;
        // Of 210 MB, the distinct keys and the active segment are at most this.
        if bytes < 125_000_000 {
            return Ok(());
        }
        ensure!(now() - began < 2 * CLIENT_TIMEOUT, "no compaction");
    }
}

pub(super) fn compaction(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let load = Load {
        segment_bytes: 16 << 20,
        ..Load::SINGLE
    };
    let warm_up = session.topics.open(Topic("compaction-warm-up", load))?;
    fill(warm_up).and_then(|()| compact(warm_up))?;
    let producer = session.topics.open(Topic("compaction", load))?;
    fill(producer)?;
    let ((), cpu) = session.meter.measure(|| compact(producer))?;
    let cpu = (session.meter).per_record("Compaction", cpu, COMPACTED_RECORDS);
    Ok(cpu.into_iter().collect())
}

/// Writes to 10,000 partitions in 20 topics, and waits for the work that this starts.
fn add_many_partitions(session: &mut Session<'_>) -> Result<()> {
    for partitions in (481..=519).step_by(2) {
        session.topics.open(topic(partitions))?;
    }
    let mut last = Duration::MAX;
    // Until a second costs no less than the one before.
    for _ in 0..60 {
        let used = session.meter.observe(rest)?.1.without_compilers();
        if used >= std::mem::replace(&mut last, used) && used < Duration::from_millis(200) {
            break;
        }
    }
    Ok(())
}

fn rest() -> Result<u64> {
    sleep(Duration::from_secs(1));
    interrupt::check().map(|()| 1)
}

pub(super) fn metadata(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    add_many_partitions(session)?;
    let all = MetadataRequest::default().with_topics(None);
    let request = codec::encode(&all, 12, 1, "sq-bench")?;
    let mut connection = Connection::open(session.brokers.address()?)?;
    let job = ("Metadata of 10,000 partitions", "request", Pace::Saturating);
    measure(session, job, || {
        for _ in 0..500 {
            let bytes = connection.exchange(&request)?.len();
            ensure!(bytes > 200_000, "the response has only {bytes} bytes");
        }
        Ok(500)
    })
}

pub(super) fn idle(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    add_many_partitions(session)?;
    // sq's journal checkpoint and Linux's write-back come within 30 s.
    (0..35).try_for_each(|_| rest().map(drop))?;
    let job = ("10,000 idle partitions", "second", Pace::Fixed);
    measure(session, job, || (0..4).map(|_| rest()).sum())
}
