//! [Cost](super::cost) loads that read or search the old records of many partitions.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sq_client::request;
use sq_sim::{Clock as _, SystemClock};

use super::cost::{Pace, measure, values};
use super::results::Figure;
use super::session::{Session, Topic};
use crate::batch::keyed_batch;
use crate::interrupt;
use crate::wire::{Connection, Isolation, produce_frame_for};
use crate::writes::RECORD_BYTES;
use crate::writes::producer::Load;

const PARTITIONS: u32 = 200;
const BATCHES: i64 = 100;
const BATCH_RECORDS: usize = 16;
/// The defaults of Kafka's consumer.
const PARTITION_MAX_BYTES: i32 = 1 << 20;
const MAX_BYTES: i32 = 50 << 20;

/// Each partition has a batch for each millisecond from `first_ms` on.
struct Backlog {
    topic: String,
    leaders: Vec<(Connection, Vec<i32>)>,
    first_ms: i64,
}

fn fill(session: &mut Session<'_>, name: &'static str) -> Result<Backlog> {
    let load = Load {
        partitions: PARTITIONS,
        ..Load::SINGLE
    };
    let producer = session.topics.open(Topic(name, load))?;
    let open = |(address, led): (SocketAddr, _)| Ok((Connection::open(address)?, led));
    let leaders = producer.find_leaders()?.into_iter().map(open);
    let mut backlog = Backlog {
        leaders: leaders.collect::<Result<_>>()?,
        topic: producer.topic.clone(),
        first_ms: i64::try_from(SystemClock.wall_ms())? + 1,
    };
    let values = values(BATCH_RECORDS, RECORD_BYTES);
    for time_ms in backlog.first_ms..backlog.first_ms + BATCHES {
        let batch = keyed_batch(values.iter().map(|v| (None, v.clone().into())), time_ms)?;
        for (connection, led) in &mut backlog.leaders {
            connection.produce(&produce_frame_for(&backlog.topic, led, batch.clone())?)?;
        }
        interrupt::check()?;
    }
    Ok(backlog)
}

/// Returns the records that it has read.
fn read_all(connection: &mut Connection, topic: &str, partitions: &[i32]) -> Result<u64> {
    let mut offsets: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
    let (end, mut records) = (BATCHES.cast_unsigned() * BATCH_RECORDS as u64, 0);
    while !offsets.is_empty() {
        let isolation = Isolation::ReadUncommitted;
        let all = connection.fetch_partitions(
            topic,
            &offsets,
            PARTITION_MAX_BYTES,
            MAX_BYTES,
            isolation,
        )?;
        ensure!(all.iter().any(|fetched| fetched.records > 0), "no records");
        for ((partition, offset), fetched) in offsets.iter_mut().zip(all) {
            ensure!(
                *partition == fetched.partition,
                "the partitions are out of order"
            );
            *offset = fetched.next_offset.unwrap_or(*offset);
            records += fetched.records;
        }
        offsets.retain(|(_, offset)| *offset < end);
    }
    Ok(records)
}

pub(super) fn catch_up(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let Backlog {
        topic, mut leaders, ..
    } = fill(session, "wide-backlog")?;
    let job = ("Catching up on 200 partitions", "record", Pace::Saturating);
    measure(session, job, || {
        let leaders = leaders.iter_mut();
        leaders
            .map(|(connection, led)| read_all(connection, &topic, led))
            .sum()
    })
}

pub(super) fn lookups(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    const TIMES: u64 = 20;
    let (mut backlog, mut rng) = (fill(session, "lookups")?, StdRng::seed_from_u64(1));
    let job = ("Offsets by time", "lookup", Pace::Saturating);
    measure(session, job, || {
        for _ in 0..TIMES {
            let time_ms = backlog.first_ms + rng.random_range(0..BATCHES);
            for (connection, led) in &mut backlog.leaders {
                let response =
                    connection.call(&request::list_offsets(&backlog.topic, led, time_ms), 2)?;
                let found = &response.topics.first().context("no topic")?.partitions;
                let is_right = found.iter().all(|found| found.timestamp == time_ms);
                ensure!(is_right, "a lookup found another time");
            }
        }
        Ok(TIMES * u64::from(PARTITIONS))
    })
}
