//! Batched throughput of one librdkafka producer, with and without a tailing consumer.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Bench, RECORD_BYTES};
use crate::broker::Broker;
use crate::floor::{Floor, FloorRound};
use crate::librdkafka;
use crate::machine::Pid;
use crate::stand_in::StandIn;
use crate::stats::{median, per_second};
use crate::table::{Row, Table, Target, Unit};
use crate::tail::Tail;
use crate::wire::Connection;

/// Twice Apache Kafka's rate with a sync per acknowledgement, on a disk that did 10,964 appends of 1 KiB per second.
const RECORDS_PER_SECOND: f64 = 836_000.0;
const APPENDS_PER_SECOND: f64 = 10_964.0;

/// Retention that keeps up with appends, so that logs write to recycled files, as any log at its size limit does.
const STEADY: &str = "
retention_check_interval_ms = 100
[topic]
segment.bytes = 67108864
retention.bytes = 67108864
";

const STEADY_TOPIC: &str = "steady";
const NO_LOG_TOPIC: &str = "no-log";

/// One run's throughput, and each process's share of a core.
#[derive(Clone, Copy)]
struct Produced {
    records_per_second: f64,
    producer: f64,
    broker: f64,
    consumer: f64,
}

#[derive(Clone, Copy)]
struct Round {
    floor: FloorRound,
    floor_large: FloorRound,
    alone: Produced,
    steady: Produced,
    mock_per_second: f64,
    /// The rate against a stub broker that only writes and syncs.
    no_log_per_second: f64,
    with_tail: Produced,
}

pub(super) fn run(bench: &Bench<'_>, table: &mut Table) -> Result<()> {
    let broker = bench.broker("batched")?;
    let idle = broker.pid().memory()?;
    let mut connection = Connection::open(broker.address())?;
    let mut floor = Floor::create(bench.run.dir())?;
    let time = Duration::from_secs_f64(bench.args.seconds / 4.0);
    let mock = librdkafka::mock()?;
    let large = vec![0x5a; 1 << 20];
    let steady = Broker::start_with(&bench.sq, &bench.run.dir().join("steady"), STEADY)?;
    let mut steady_connection = Connection::open(steady.address())?;
    steady_connection.create_topic(STEADY_TOPIC, 1, &[])?;
    produce(bench, &steady, &mut steady_connection, STEADY_TOPIC, false)?;
    let stand_in = StandIn::start(broker.address(), 0, bench.run.dir())?;
    connection.create_topic(NO_LOG_TOPIC, 1, &[])?;
    let mut rounds = Vec::new();
    for round in 0..bench.args.rounds {
        bench.run.step("floor");
        let floor_small = floor.round(&bench.value, time)?;
        let floor_large = floor.round(&large, time)?;
        bench.run.step("batched");
        let topic = format!("alone-{round}");
        connection.create_topic(&topic, 1, &[])?;
        let alone = produce(bench, &broker, &mut connection, &topic, false)?;
        bench.run.step("batched, recycled files");
        let steady = produce(bench, &steady, &mut steady_connection, STEADY_TOPIC, false)?;
        bench.run.step("batched, librdkafka mock broker");
        let mock_run = librdkafka::batched(
            &mock.bootstrap_servers(),
            &topic,
            1,
            &bench.value,
            bench.args.records,
        )?;
        bench.run.step("batched, no log");
        let (value, records) = (&bench.value, bench.args.records);
        let no_log = librdkafka::batched(&stand_in.address, NO_LOG_TOPIC, 1, value, records)?;
        bench.run.step("batched, with a consumer at the tail");
        let topic = format!("tailed-{round}");
        connection.create_topic(&topic, 1, &[])?;
        let with_tail = produce(bench, &broker, &mut connection, &topic, true)?;
        rounds.push(Round {
            floor: floor_small,
            floor_large,
            alone,
            steady,
            mock_per_second: per_second(mock_run.records, mock_run.took),
            no_log_per_second: per_second(no_log.records, no_log.took),
            with_tail,
        });
        bench.run.step("clean up");
    }
    let loaded = broker.pid().memory()?;
    report(&rounds, table);
    table.push(
        Row::new("memory, idle")
            .figure(idle.now_mib, Unit::Mebibytes)
            .judge(idle.now_mib, Unit::Mebibytes, Target::AtMost(15.0)),
    );
    table.push(
        Row::new("memory, peak under batched load")
            .figure(loaded.peak_mib, Unit::Mebibytes)
            .judge(loaded.peak_mib, Unit::Mebibytes, Target::AtMost(200.0))
            .note(format!("{:.1} MiB afterwards", loaded.now_mib)),
    );
    Ok(())
}

fn produce(
    bench: &Bench<'_>,
    broker: &Broker,
    connection: &mut Connection,
    topic: &str,
    with_tail: bool,
) -> Result<Produced> {
    let bootstrap = broker.address().to_string();
    let records = bench.args.records;
    let tail = with_tail
        .then(|| Tail::start(&bootstrap, topic, records))
        .transpose()?;
    let before = connection.end_offset(topic, 0)?;
    let broker_before = broker.pid().cpu_time()?;
    let producer_before = Pid::this().cpu_time()?;
    let run = librdkafka::batched(&bootstrap, topic, 1, &bench.value, records)?;
    let producer = Pid::this().cpu_time()?.saturating_sub(producer_before);
    let of_broker = broker.pid().cpu_time()?.saturating_sub(broker_before);
    let consumer = tail.map(Tail::finish).transpose()?.unwrap_or_default();
    let stored = connection.end_offset(topic, 0)? - before;
    ensure!(
        stored == records,
        "{records} records were acknowledged, there are {stored}"
    );
    let share = |time: Duration| time.as_secs_f64() / run.took.as_secs_f64();
    Ok(Produced {
        records_per_second: per_second(run.records, run.took),
        producer: share(producer),
        broker: share(of_broker),
        consumer: share(consumer),
    })
}

fn report(rounds: &[Round], table: &mut Table) {
    let of = |get: fn(&Round) -> f64| median(rounds.iter().map(get));
    let floor = of(|r| r.floor.appends_per_second);
    let large = of(|r| r.floor_large.appends_per_second) * f64::from(1 << 20) / 1e6;
    let alone = of(|r| r.alone.records_per_second);
    let bytes = alone * float_record() / 1e6;
    table.push(
        Row::new("batched, one producer vs 1 KiB floor")
            .beside(floor, Unit::PerSecond)
            .figure(alone, Unit::PerSecond)
            .judge(
                of(|r| r.alone.records_per_second / r.floor.appends_per_second),
                Unit::Times,
                Target::AtLeast(RECORDS_PER_SECOND / APPENDS_PER_SECOND),
            )
            .note(format!(
                "{bytes:.0} MB/s, raw disk {large:.0}; {}",
                shares(|r| r.alone, rounds)
            )),
    );
    table.push(
        Row::new("batched, absolute rate")
            .figure(alone, Unit::PerSecond)
            .judge(alone, Unit::PerSecond, Target::AtLeast(RECORDS_PER_SECOND)),
    );
    table.push(
        Row::new("batched, recycled files vs 1 KiB floor")
            .beside(floor, Unit::PerSecond)
            .figure(of(|r| r.steady.records_per_second), Unit::PerSecond)
            .judge(
                of(|r| r.steady.records_per_second / r.floor.appends_per_second),
                Unit::Times,
                Target::AtLeast(RECORDS_PER_SECOND / APPENDS_PER_SECOND),
            )
            .note(shares(|r| r.steady, rounds)),
    );
    let no_log = of(|r| r.no_log_per_second);
    table.push(
        Row::new("batched, recycled files vs stub broker")
            .beside(no_log, Unit::PerSecond)
            .figure(of(|r| r.steady.records_per_second), Unit::PerSecond)
            .ratio(of(|r| r.steady.records_per_second / r.no_log_per_second)),
    );
    table.push(
        Row::new("batched vs librdkafka mock broker")
            .beside(of(|r| r.mock_per_second), Unit::PerSecond)
            .figure(alone, Unit::PerSecond)
            .ratio(of(|r| r.alone.records_per_second / r.mock_per_second)),
    );
    table.push(
        Row::new("batched, tailing consumer vs none")
            .beside(alone, Unit::PerSecond)
            .figure(of(|r| r.with_tail.records_per_second), Unit::PerSecond)
            .judge(
                of(|r| r.with_tail.records_per_second / r.alone.records_per_second),
                Unit::Times,
                Target::AtLeast(0.8),
            )
            .note(shares(|r| r.with_tail, rounds)),
    );
}

fn float_record() -> f64 {
    crate::stats::float(RECORD_BYTES as u64)
}

/// Each process's share of a core.
fn shares(get: fn(&Round) -> Produced, rounds: &[Round]) -> String {
    let of =
        |part: fn(&Produced) -> f64| 100.0 * median(rounds.iter().map(|round| part(&get(round))));
    let (producer, broker) = (of(|p| p.producer), of(|p| p.broker));
    let consumer = of(|p| p.consumer);
    let consumer = if consumer > 0.0 {
        format!(", consumer {consumer:.0} %")
    } else {
        String::new()
    };
    format!("CPU: producer {producer:.0} %, broker {broker:.0} %{consumer}")
}
