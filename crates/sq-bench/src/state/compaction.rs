//! Compaction of a backlog in which each key is written twice in a row, so that every batch is rewritten.
//!
//! A round fills a topic, closes its last segment, restarts the broker, switches compaction on, watches the metrics
//! until it is done, and counts the surviving records.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::{Bytes, BytesMut};
use rustix::fs::{Advice, Mode, OFlags, fadvise};
use sq_sim::{Clock as _, SystemClock};

use super::{Bench, LocalBroker, Pairs, RECORD_BYTES, free_address, read_back};
use crate::batch::{OLD_TIMESTAMP_MS, keyed_batch, value};
use crate::broker::{Broker, read_log};
use crate::cluster::brokers::retry;
use crate::machine;
use crate::metrics::Metrics;
use crate::stats::{Latencies, Summary, float, median, per_second};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};
use crate::wire::{Connection, Isolation, produce_frame};

const TOPIC: &str = "compacted";
const UNTHROTTLED: &str = "compaction.bytes_per_second = 0";
const BATCH_RECORDS: u64 = 1_000;
/// Values of the job with many keys.
const SMALL_VALUE_BYTES: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const COMPACTION_TIMEOUT: Duration = Duration::from_mins(3);
/// The distance of the compaction lag from both the backlog's last record and the load's first.
const LAG_MARGIN: Duration = Duration::from_millis(500);
/// Bounds the disk use of a round with a producer.
const MAX_LOAD_RECORDS: i64 = 7_000_000;

const BACKLOG: &str = "sq_compaction_backlog_bytes";
const PASSES: &str = "sq_compaction_passes_total";
const ROLLS: &str = "sq_rolls_total";
const STALLS: &str = "sq_roll_stall_seconds_count";

/// A broker with a topic that is ready to be compacted.
struct Backlog {
    local: LocalBroker,
    connection: Connection,
    http: SocketAddr,
    keys: u64,
    bytes: u64,
    end: u64,
}

/// A produce request for offsets `offsets`, each with half its offset as the key.
fn request(offsets: Range<u64>, value: &Bytes, timestamp_ms: i64) -> Result<BytesMut> {
    let key = |offset: u64| Bytes::copy_from_slice(&(offset / 2).to_be_bytes());
    let records = offsets.map(|offset| (Some(key(offset)), value.clone()));
    produce_frame(TOPIC, keyed_batch(records, timestamp_ms)?)
}

impl Backlog {
    fn fill(bench: &Bench<'_>, settings: &str, keys: u64, value_bytes: usize) -> Result<Self> {
        let http = free_address()?;
        // A topic that becomes compacted would otherwise wait for the undo window.
        let settings = format!(
            "http.listen = \"{http}\"\ncompaction.check_interval_ms = 10\nundo.window_ms = 0\n{settings}"
        );
        let LocalBroker { broker, dir } = bench.start(&bench.sq, &settings)?;
        let mut connection = Connection::open(broker.address())?;
        let topic_settings = [
            ("retention.ms", "-1".to_owned()),
            ("segment.bytes", bench.scale(4 << 20, 64 << 20).to_string()),
            // Only a log without a clean part is compacted, so later writes start no further pass.
            ("min.cleanable.dirty.ratio", "1".to_owned()),
        ];
        connection.create_topic(TOPIC, 1, &topic_settings)?;
        let (value, mut bytes) = (Bytes::from(value(value_bytes)), 0);
        for batch in 0..2 * keys / BATCH_RECORDS {
            let offsets = batch * BATCH_RECORDS..(batch + 1) * BATCH_RECORDS;
            let request = request(offsets, &value, OLD_TIMESTAMP_MS)?;
            connection.produce(&request)?;
            bytes += request.len() as u64;
        }
        let end = close_segment(&mut connection, http, 2 * keys)?;

        // Memory that the writes left in the allocator would hide what compaction needs.
        broker.stop()?;
        let broker = Broker::start_with(&bench.sq, dir.path(), &settings)?;
        let mut connection = Connection::open(broker.address())?;
        retry(|| connection.end_offset(TOPIC, 0))?;
        Ok(Self {
            local: LocalBroker { broker, dir },
            connection,
            http,
            keys,
            bytes,
            end,
        })
    }

    /// Switches compaction on, and calls `meanwhile` until a pass leaves at most `backlog_bytes`. Returns the time taken.
    fn compact(
        &mut self,
        backlog_bytes: f64,
        mut meanwhile: impl FnMut() -> Result<()>,
    ) -> Result<Duration> {
        let began = now();
        self.connection
            .alter_topic(TOPIC, "cleanup.policy", "compact")?;
        loop {
            meanwhile()?;
            let metrics = Metrics::scrape(self.http)?;
            let took = now() - began;
            if metrics.get(PASSES)? > 0.0 && metrics.get(BACKLOG)? <= backlog_bytes {
                return Ok(took);
            }
            ensure!(
                took < COMPACTION_TIMEOUT,
                "compaction did not finish; broker log: {}",
                read_log(self.local.dir.path())?
            );
        }
    }

    fn compact_alone(&mut self) -> Result<Duration> {
        self.compact(0.0, || {
            sleep(POLL_INTERVAL);
            Ok(())
        })
    }

    /// Checks that one record of each key was removed.
    fn verify(&mut self) -> Result<()> {
        let (isolation, expected) = (Isolation::ReadUncommitted, self.end - self.keys);
        read_back(&mut self.connection, TOPIC, isolation, self.end, expected).map(drop)
    }

    /// Reads the segment files, writes half of their bytes to a new file and syncs it. The segments are not in the
    /// page cache before or after.
    fn copy(&self) -> Result<Duration> {
        let dir = self.local.dir.path();
        let mut paths = machine::files(&dir.join("data").join(TOPIC).join("0"))?;
        paths.retain(|path| path.extension().is_some_and(|end| end == "wal"));
        paths.sort();
        let open = |path| rustix::fs::open(path, OFlags::RDONLY, Mode::empty()).map(File::from);
        let inputs = paths.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let evict = || {
            inputs
                .iter()
                .try_for_each(|file| fadvise(file, 0, None, Advice::DontNeed))
        };
        // Deleted with the directory, so that freeing its blocks does not disturb compaction.
        let (mut output, _) = tempfile::NamedTempFile::new_in(dir)?.keep()?;
        let (mut buffer, mut left) = (vec![0; 1 << 20], self.bytes);
        evict()?;
        let began = now();
        for input in &inputs {
            let mut input = input.take(left);
            while let read @ 1.. = input.read(&mut buffer)? {
                output.write_all(buffer.get(..read / 2).unwrap_or_default())?;
            }
            left = input.limit();
        }
        output.sync_all()?;
        let took = now() - began;
        evict()?;
        ensure!(left == 0, "the segment files lack {left} bytes");
        Ok(took)
    }
}

/// Forces a roll by age, with records whose keys occur once. Returns the new end offset.
fn close_segment(connection: &mut Connection, http: SocketAddr, mut end: u64) -> Result<u64> {
    connection.alter_topic(TOPIC, "segment.ms", "1")?;
    retry(|| {
        connection.produce(&request(
            2 * end..2 * end + 1,
            &Bytes::new(),
            OLD_TIMESTAMP_MS,
        )?)?;
        end += 1;
        let rolls = Metrics::scrape(http)?.get("sq_rolls_total{trigger=\"age\"}")?;
        ensure!(rolls > 0.0, "the last segment did not roll");
        Ok(())
    })?;
    connection.alter_topic(TOPIC, "segment.ms", "604800000")?;
    Ok(end)
}

pub(super) fn speed(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (mut speeds, mut note) = (Pairs::default(), String::new());
    for _ in 0..bench.rounds(5) {
        let keys = bench.scale(10_000, 500_000);
        let mut backlog = Backlog::fill(bench, UNTHROTTLED, keys, RECORD_BYTES)?;
        let (copy, compaction) = (backlog.copy()?, backlog.compact_alone()?);
        backlog.verify()?;
        let speed = |took| per_second(backlog.bytes, took) / 1e6;
        speeds.0.push((speed(compaction), speed(copy)));
        let metrics = Metrics::scrape(backlog.http)?;
        note = format!(
            "log of {:.0} MB; the broker read {:.0} MB and wrote {:.0} MB",
            float(backlog.bytes) / 1e6,
            metrics.get("sq_compaction_read_bytes_total")? / 1e6,
            metrics.get("sq_compaction_written_bytes_total")? / 1e6,
        );
    }
    let row = speeds.row(
        "compaction / file I/O",
        Unit::MegabytesPerSecond,
        Target::AtLeast(0.5),
    );
    Ok(vec![row.note(note)])
}

pub(super) fn keys(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let few = bench.scale(10_000, 1_000_000);
    let many = 10 * few;
    let (mut times, mut passes) = (Pairs::default(), 0.0);
    let (mut few_mib, mut many_mib) = (0.0_f64, 0.0_f64);
    for _ in 0..bench.rounds(3) {
        times.measure(
            [(many, &mut many_mib), (few, &mut few_mib)],
            |(keys, extra_mib)| {
                let mut backlog = Backlog::fill(bench, UNTHROTTLED, keys, SMALL_VALUE_BYTES)?;
                let pid = backlog.local.broker.pid();
                let before_mib = pid.memory()?.now_mib;
                let took = backlog.compact_alone()?;
                *extra_mib = extra_mib.max(pid.memory()?.peak_mib - before_mib);
                passes = Metrics::scrape(backlog.http)?.get(PASSES)?.max(passes);
                backlog.verify()?;
                Ok(took.as_secs_f64() * 1e3)
            },
        )?;
    }
    let name = format!("{many} / {few} keys");
    Ok(vec![
        times
            .row(
                &format!("{name}: time"),
                Unit::Milliseconds,
                Target::AtMost(15.0),
            )
            .note(format!("passes: {passes}")),
        Row::new(format!("{name}: extra memory"))
            .figure(many_mib, Unit::Mebibytes)
            .beside(few_mib, Unit::Mebibytes)
            .judge(many_mib, Unit::Mebibytes, Target::AtMost(128.0))
            .note("highest round"),
    ])
}

/// A producer with one batch in flight, at half the rate of a closed loop.
struct HalfLoad {
    connection: Connection,
    request: BytesMut,
    period: Duration,
    due: sq_sim::Instant,
}

impl HalfLoad {
    fn calibrate(backlog: &Backlog, duration: Duration) -> Result<Self> {
        let mut connection = Connection::open(backlog.local.broker.address())?;
        // Keys that the backlog does not have.
        let offsets = 4 * backlog.end..4 * backlog.end + BATCH_RECORDS;
        let timestamp_ms = i64::try_from(SystemClock.wall_ms())?;
        let request = request(offsets, &value(RECORD_BYTES).into(), timestamp_ms)?;
        let mut full = Latencies::new()?;
        full.record_for(duration, || connection.produce(&request).map(drop))?;
        Ok(Self {
            connection,
            request,
            period: Duration::try_from_secs_f64(2.0 / full.per_second())?,
            due: now(),
        })
    }

    /// Sends on schedule for `duration`, and adds the latencies to `latencies_ms`.
    fn send_for(&mut self, duration: Duration, latencies_ms: &mut Vec<f64>) -> Result<()> {
        let deadline = now() + duration;
        while now() < deadline {
            sleep(self.due.max(now()).duration_since(now()));
            let sent = now();
            let offset = self.connection.produce(&self.request)?;
            latencies_ms.push((now() - sent).as_secs_f64() * 1e3);
            ensure!(
                offset < MAX_LOAD_RECORDS,
                "the load reached its disk limit first"
            );
            self.due += self.period;
        }
        Ok(())
    }
}

pub(super) fn under_load(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let margin = bench.scale(Duration::from_millis(500), Duration::from_secs(2));
    let (mut p99s, mut rates, mut requests) = (Pairs::default(), Vec::new(), 0);
    let (mut rolls, mut stalls, mut other_stalls) = (0.0, 0.0, 0.0);
    for _ in 0..bench.rounds(3) {
        let mut backlog = Backlog::fill(bench, "", bench.scale(10_000, 64_000), RECORD_BYTES)?;
        sleep(2 * LAG_MARGIN);
        let began = now();
        let mut load = HalfLoad::calibrate(&backlog, margin / 2)?;
        let (mut during, mut without) = (Vec::new(), Vec::new());
        let first = Metrics::scrape(backlog.http)?;
        load.send_for(margin, &mut without)?;
        let before = Metrics::scrape(backlog.http)?;
        // Keeps the load's records out of the pass, which would otherwise take many times as long.
        let lag_ms = (now() - began + LAG_MARGIN).as_millis().to_string();
        backlog
            .connection
            .alter_topic(TOPIC, "min.compaction.lag.ms", &lag_ms)?;
        let took = backlog.compact(f64::INFINITY, || {
            load.send_for(5 * POLL_INTERVAL, &mut during)
        })?;
        let after = Metrics::scrape(backlog.http)?;
        load.send_for(margin, &mut without)?;
        let last = Metrics::scrape(backlog.http)?;
        backlog.verify()?;

        let stalled = after.get(STALLS)? - before.get(STALLS)?;
        stalls += stalled;
        other_stalls += last.get(STALLS)? - first.get(STALLS)? - stalled;
        rolls += after.get(ROLLS)? - before.get(ROLLS)?;
        requests += during.len();
        rates.push(per_second(during.len() as u64 * BATCH_RECORDS, took));
        p99s.0
            .push((Summary::of(during).p99, Summary::of(without).p99));
    }
    ensure!(
        bench.args.quick || rolls > 0.0,
        "no segment rolled during compaction"
    );
    Ok(vec![
        p99s.row(
            "half load, p99: compaction / none",
            Unit::Milliseconds,
            Target::AtMost(1.5),
        )
        .note(format!(
            "{requests} requests during, at {:.0} records/s",
            median(rates)
        )),
        Row::new("appends stalled by a roll: compaction / none")
            .figure(stalls, Unit::Count)
            .beside(other_stalls, Unit::Count)
            .judge(stalls, Unit::Count, Target::AtMost(0.0))
            .note(format!("{rolls} rolls during")),
    ])
}
