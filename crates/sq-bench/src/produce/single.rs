//! One record in flight.

use std::time::Duration;

use anyhow::Result;
use bytes::BytesMut;

use super::Bench;
use super::bare::Bare;
use crate::batch::batch;
use crate::broker::Broker;
use crate::floor::{Floor, FloorRound};
use crate::librdkafka;
use crate::stats::{Latencies, Summary, median};
use crate::table::{Row, Table, Target, Unit};
use crate::wire::{Connection, produce_frame};

/// How often the disk, a bare connection and the broker alternate in a round, so that noise affects all equally.
const TURNS: u32 = 16;

/// Unmeasured requests at the start of each turn.
const WARM_UP: usize = 50;

const TOPIC: &str = "single";

#[derive(Clone, Copy)]
struct Round {
    floor: FloorRound,
    bare: Summary,
    raw: Summary,
    other: Option<Summary>,
    client: Summary,
    client_alone: Summary,
}

/// A broker that answers one record at a time.
struct Subject {
    broker: Broker,
    connection: Connection,
    frame: BytesMut,
}

impl Subject {
    fn new(broker: Broker, value: &[u8]) -> Result<Self> {
        let mut connection = Connection::open(broker.address())?;
        connection.create_topic(TOPIC, 1, &[])?;
        let frame = produce_frame(TOPIC, batch(&[value])?)?;
        Ok(Self {
            broker,
            connection,
            frame,
        })
    }

    fn produce(&mut self) -> Result<()> {
        self.connection.produce(&self.frame).map(drop)
    }
}

pub(super) fn run(bench: &Bench<'_>, table: &mut Table) -> Result<()> {
    let mut subject = Subject::new(bench.broker("single")?, &bench.value)?;
    let other = bench.args.beside.as_deref().map(|sq| {
        let broker = Broker::start(sq, &bench.run.dir().join("beside"))?;
        Subject::new(broker, &bench.value)
    });
    let mut other = other.transpose()?;
    let bootstrap = subject.broker.address().to_string();
    let frame = subject.frame.clone();
    let answer_len = subject.connection.exchange(&frame)?.len();
    let mut disk = Floor::create(bench.run.dir())?;
    let dir = tempfile::tempdir_in(bench.run.dir())?;
    let bare = Bare::start(dir.path(), frame.len(), bench.value.len(), answer_len)?;
    let mut bare_connection = Connection::open(bare.address())?;
    let mock = librdkafka::mock()?;
    let time = Duration::from_secs_f64(bench.args.seconds);
    let mut rounds = Vec::new();
    for _ in 0..bench.args.rounds {
        bench.run.step("one record in flight, and the floor");
        let (mut of_disk, mut of_bare) = (Latencies::new()?, Latencies::new()?);
        let (mut of_raw, mut of_other) = (Latencies::new()?, Latencies::new()?);
        for _ in 0..TURNS {
            let time = time / TURNS;
            in_turn(&mut of_disk, time, || disk.append(&bench.value))?;
            in_turn(&mut of_bare, time, || {
                bare_connection.exchange(&frame).map(drop)
            })?;
            in_turn(&mut of_raw, time, || subject.produce())?;
            if let Some(other) = &mut other {
                in_turn(&mut of_other, time, || other.produce())?;
            }
        }
        bench.run.step("one record in flight, librdkafka");
        let client = librdkafka::one_at_a_time(&bootstrap, TOPIC, &bench.value, time)?;
        bench
            .run
            .step("one record in flight, librdkafka mock broker");
        let alone = mock.bootstrap_servers();
        let client_alone = librdkafka::one_at_a_time(&alone, TOPIC, &bench.value, time)?;
        rounds.push(Round {
            floor: FloorRound::of(&of_disk),
            bare: of_bare.summary(),
            raw: of_raw.summary(),
            other: other.is_some().then(|| of_other.summary()),
            client,
            client_alone,
        });
    }
    drop(bare_connection);
    bare.finish()?;
    report(&rounds, table);
    Ok(())
}

fn in_turn(
    latencies: &mut Latencies,
    time: Duration,
    mut exchange: impl FnMut() -> Result<()>,
) -> Result<()> {
    for _ in 0..WARM_UP {
        exchange()?;
    }
    latencies.record_for(time, exchange)
}

fn report(rounds: &[Round], table: &mut Table) {
    let of = |get: fn(&Round) -> f64| median(rounds.iter().map(get));
    let floor = FloorRound::median(&rounds.iter().map(|r| r.floor).collect::<Vec<_>>());
    let appends = crate::table::write(floor.appends_per_second, Unit::PerSecond);
    let us = Unit::Microseconds;
    let beyond = |round: Summary| format!("p99.9 {:.0} us, max {:.0} us", round.p999, round.max);
    let all =
        |get: fn(&Round) -> Summary| Summary::median(&rounds.iter().map(get).collect::<Vec<_>>());
    table.push(
        Row::new("disk floor: pwrite and fdatasync, zeroed file, p50")
            .figure(floor.latency.p50, us)
            .note(format!("{appends}; {}", beyond(floor.latency))),
    );
    table.push(Row::new("the floor, p99").figure(floor.latency.p99, us));
    table.push(
        Row::new("bare write-and-sync server, p50")
            .beside(floor.latency.p50, us)
            .figure(of(|r| r.bare.p50), us)
            .ratio(of(|r| r.bare.p50 / r.floor.latency.p50))
            .note(beyond(all(|r| r.bare))),
    );
    table.push(
        Row::new("bare write-and-sync server, p99")
            .beside(floor.latency.p99, us)
            .figure(of(|r| r.bare.p99), us)
            .ratio(of(|r| r.bare.p99 / r.floor.latency.p99)),
    );
    table.push(
        Row::new("one in flight, raw connection, p50")
            .beside(floor.latency.p50, us)
            .figure(of(|r| r.raw.p50), us)
            .judge(
                of(|r| r.raw.p50 / r.floor.latency.p50),
                Unit::Times,
                Target::AtMost(1.7),
            )
            .note(beyond(all(|r| r.raw))),
    );
    table.push(
        Row::new("one in flight vs bare server, p50")
            .beside(of(|r| r.bare.p50), us)
            .figure(of(|r| r.raw.p50), us)
            .ratio(of(|r| r.raw.p50 / r.bare.p50)),
    );
    let others = || {
        rounds
            .iter()
            .filter_map(|r| Some((r.raw.p50, r.other?.p50)))
    };
    if others().next().is_some() {
        table.push(
            Row::new("one in flight vs other broker, p50")
                .beside(median(others().map(|(_, other)| other)), us)
                .figure(of(|r| r.raw.p50), us)
                .ratio(median(others().map(|(this, other)| this / other))),
        );
    }
    table.push(
        Row::new("one in flight, raw connection, p99")
            .beside(floor.latency.p99, us)
            .figure(of(|r| r.raw.p99), us)
            .judge(
                of(|r| r.raw.p99 / r.floor.latency.p99),
                Unit::Times,
                Target::AtMost(2.0),
            ),
    );
    table.push(
        Row::new("one in flight vs bare server, p99")
            .beside(of(|r| r.bare.p99), us)
            .figure(of(|r| r.raw.p99), us)
            .ratio(of(|r| r.raw.p99 / r.bare.p99)),
    );
    table.push(
        Row::new("one in flight, librdkafka, p50 vs its mock broker")
            .beside(of(|r| r.client_alone.p50), us)
            .figure(of(|r| r.client.p50), us)
            .ratio(of(|r| r.client.p50 / r.client_alone.p50))
            .note(beyond(all(|r| r.client))),
    );
    table.push(
        Row::new("one in flight, librdkafka, p99 vs its mock broker")
            .beside(of(|r| r.client_alone.p99), us)
            .figure(of(|r| r.client.p99), us)
            .ratio(of(|r| r.client.p99 / r.client_alone.p99))
            .note(beyond(all(|r| r.client_alone))),
    );
}
