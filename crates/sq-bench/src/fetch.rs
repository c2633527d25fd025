//! `fetch`: catch-up read throughput with a warm page cache.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::io::pread;

use crate::batch::value;
use crate::broker::{self, Broker};
use crate::librdkafka::{self, Setting};
use crate::machine::Pid;
use crate::stand_in::StandIn;
use crate::stats::{float, median};
use crate::table::{Row, Table, Target, Unit};
use crate::time::now;
use crate::wire::{Connection, Isolation};

const TOPIC: &str = "fetch";
const RECORD_BYTES: usize = 1024;

/// Bytes of one raw fetch, and of one read of a file.
const AT_A_TIME: u32 = 8 << 20;

/// Arguments of `fetch`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Rounds per measurement.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Records to read.
    #[arg(long, default_value_t = 2_000_000)]
    records: u64,
    /// Override a librdkafka consumer setting.
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    settings: Vec<Setting>,
}

/// One read method's throughput, and each process's share of a core.
#[derive(Clone, Copy)]
struct Reading {
    megabytes_per_second: f64,
    client: f64,
    server: f64,
}

#[derive(Clone, Copy)]
struct Round {
    plain: f64,
    raw: Reading,
    client: Reading,
    client_alone: Reading,
    client_of_file: Reading,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (sq, run) = args.broker.begin(1 + 5 * args.rounds as u64)?;
    run.step("writing the log");
    let data_dir = run.dir().join("data");
    let broker = Broker::start(&sq, &data_dir)?;
    let bootstrap = broker.address().to_string();
    let mut connection = Connection::open(broker.address())?;
    connection.create_topic(TOPIC, 1, &[])?;
    librdkafka::batched(&bootstrap, TOPIC, 1, &value(RECORD_BYTES), args.records)?;
    let stand_in = StandIn::start(broker.address(), args.records, run.dir())?;
    let with_file = StandIn::with_file(broker.address(), args.records, run.dir())?;
    // Makes the stub write its file.
    librdkafka::consume(&with_file.address, TOPIC, 0, 1, &args.settings)?;
    let partition = data_dir.join(TOPIC).join("0");
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        run.step("plain reads of the files");
        let plain = plain(&partition)?;
        run.step("raw fetches");
        let raw = measured(broker.pid(), || raw(&mut connection, args.records))?;
        run.step("librdkafka");
        let consume = |from: &str| {
            let run = librdkafka::consume(from, TOPIC, 0, args.records, &args.settings)?;
            Ok((run.bytes, run.took))
        };
        let client = measured(broker.pid(), || consume(&bootstrap))?;
        run.step("librdkafka, stub responses from memory");
        let client_alone = measured(stand_in.pid(), || consume(&stand_in.address))?;
        run.step("librdkafka, stub responses from a file");
        let client_of_file = measured(with_file.pid(), || consume(&with_file.address))?;
        rounds.push(Round {
            plain,
            raw,
            client,
            client_alone,
            client_of_file,
        });
    }
    let mut table = Table::new("fetch: catch-up, records of 1 KiB, warm");
    report(&rounds, &mut table);
    let load = run.finish()?;
    crate::run::print(&table, &load)
}

/// Measures the throughput of `read` and the CPU use of both processes.
fn measured(server: Pid, read: impl FnOnce() -> Result<(u64, Duration)>) -> Result<Reading> {
    let server_before = server.cpu_time()?;
    let client_before = Pid::this().cpu_time()?;
    let begun = now();
    let (bytes, took) = read()?;
    let whole = now().duration_since(begun);
    let client = Pid::this().cpu_time()?.saturating_sub(client_before);
    let of_server = server.cpu_time()?.saturating_sub(server_before);
    let share = |time: Duration| time.as_secs_f64() / whole.as_secs_f64();
    Ok(Reading {
        megabytes_per_second: float(bytes) / 1e6 / took.as_secs_f64(),
        client: share(client),
        server: share(of_server),
    })
}

/// Fetches everything over one connection, parsing only batch headers.
fn raw(connection: &mut Connection, records: u64) -> Result<(u64, Duration)> {
    let begun = now();
    let (mut bytes, mut next) = (0, 0);
    while next < records {
        let fetched = connection.fetch(
            TOPIC,
            next,
            AT_A_TIME.cast_signed(),
            Isolation::ReadUncommitted,
        )?;
        let behind = fetched.next_offset.context("nothing was fetched")?;
        ensure!(behind > next, "the same batches came again");
        bytes += fetched.bytes;
        next = behind;
    }
    Ok((bytes, now().duration_since(begun)))
}

/// Reads the partition's files once and returns the page cache's speed in MB/s.
fn plain(partition: &Path) -> Result<f64> {
    let mut buffer = vec![0; AT_A_TIME as usize];
    let begun = now();
    let mut bytes = 0;
    for path in crate::machine::files(partition)? {
        let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        let mut at = 0;
        loop {
            let read = pread(&file, &mut buffer, at)? as u64;
            if read == 0 {
                break;
            }
            at += read;
        }
        bytes += at;
    }
    Ok(float(bytes) / 1e6 / now().duration_since(begun).as_secs_f64())
}

fn report(rounds: &[Round], table: &mut Table) {
    let of = |get: fn(&Round) -> f64| median(rounds.iter().map(get));
    let unit = Unit::MegabytesPerSecond;
    let plain = of(|r| r.plain);
    table.push(Row::new("plain reads of the files, from the page cache").figure(plain, unit));
    let raw = of(|r| r.raw.megabytes_per_second);
    table.push(
        Row::new("catch-up, raw fetches vs plain reads")
            .beside(plain, unit)
            .figure(raw, unit)
            .ratio(of(|r| r.raw.megabytes_per_second / r.plain))
            .note(shares(rounds, |r| r.raw)),
    );
    let client = of(|r| r.client.megabytes_per_second);
    table.push(
        Row::new("catch-up, librdkafka vs raw fetches")
            .beside(raw, unit)
            .figure(client, unit)
            .ratio(of(|r| {
                r.client.megabytes_per_second / r.raw.megabytes_per_second
            }))
            .judge(client, unit, Target::AtLeast(2_300.0))
            .note(shares(rounds, |r| r.client)),
    );
    let beside = |place: &str, get: fn(&Round) -> Reading| {
        let ratio = |r: &Round| r.client.megabytes_per_second / get(r).megabytes_per_second;
        let row = Row::new(format!(
            "catch-up, librdkafka vs stub broker, responses {place}"
        ))
        .beside(
            median(rounds.iter().map(|r| get(r).megabytes_per_second)),
            unit,
        )
        .figure(client, unit)
        .note(shares(rounds, get));
        (row, median(rounds.iter().map(ratio)))
    };
    let (row, ratio) = beside("in the CPU cache", |r| r.client_alone);
    table.push(row.ratio(ratio));
    // The target uses this baseline, because a log serves different bytes from files for each response.
    let (row, ratio) = beside("in a file", |r| r.client_of_file);
    table.push(row.judge(ratio, Unit::Times, Target::AtLeast(0.9)));
}

/// Each process's share of a core.
fn shares(rounds: &[Round], get: fn(&Round) -> Reading) -> String {
    let part =
        |part: fn(&Reading) -> f64| 100.0 * median(rounds.iter().map(|round| part(&get(round))));
    format!(
        "CPU: client {:.0} %, server {:.0} %",
        part(|r| r.client),
        part(|r| r.server)
    )
}
