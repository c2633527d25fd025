//! Journal checkpoints, memory and replay, under a load over 1,000 partitions.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use sq_sim::{Clock as _, SystemClock};

use super::producer::{Load, Producer};
use super::{Bench, LocalBroker};
use crate::broker::{Broker, read_log};
use crate::cluster::brokers::retry;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::stats::{Summary, median};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};

const PARTITIONS: u32 = 1_000;

/// Journal checkpoint times since the Unix epoch. One that is still running ends at `Duration::MAX`.
fn checkpoints(log: &str) -> Result<Vec<Range<Duration>>> {
    let time = |line: &str| -> Result<Duration> {
        let stamp = line.split(' ').next().unwrap_or_default();
        Ok(humantime::parse_rfc3339(stamp)?.duration_since(UNIX_EPOCH)?)
    };
    let mut spans = Vec::new();
    for line in log.lines() {
        if line.contains("checkpoint started") {
            spans.push(time(line)?..Duration::MAX);
        } else if line.contains("checkpoint finished")
            && let Some(span) = spans.last_mut()
        {
            span.end = time(line)?;
        }
    }
    Ok(spans)
}

fn wall_time() -> Duration {
    Duration::from_millis(SystemClock.wall_ms())
}

pub(super) fn checkpoint(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let local = bench.start(&[])?;
    let mut producer = Producer::start(local.broker.address(), Load::wide(PARTITIONS))?;
    producer.send_for(bench.args.seconds / 2)?;
    let full_rate = producer.send_for(bench.args.seconds)?.per_second();
    let period = Duration::try_from_secs_f64(2.0 / full_rate)?;
    let (began, origin) = (now(), wall_time());
    let (mut due, mut requests) = (Duration::ZERO, Vec::new());
    while due < bench.args.seconds * bench.args.rounds {
        sleep(due.saturating_sub(now() - began));
        let sent = origin + (now() - began);
        producer.send()?;
        requests.push(sent..origin + (now() - began));
        due += period;
    }
    let spans = checkpoints(&read_log(local.dir.path())?)?;
    let (during, elsewhere): (Vec<_>, Vec<_>) = requests
        .into_iter()
        .partition(|r| spans.iter().any(|s| s.start < r.end && r.start < s.end));
    let note = format!(
        "{} requests during, {} elsewhere",
        during.len(),
        elsewhere.len()
    );
    ensure!(
        !during.is_empty() && !elsewhere.is_empty(),
        "{note}; raise --seconds"
    );
    let millis = |r: &Range<Duration>| r.end.saturating_sub(r.start).as_secs_f64() * 1e3;
    let [during, elsewhere] =
        [during, elsewhere].map(|all| Summary::of(all.iter().map(millis)).p99);
    let row = Row::new("half load: p99 during checkpoints / elsewhere")
        .figure(during, Unit::Milliseconds)
        .beside(elsewhere, Unit::Milliseconds)
        .judge(during / elsewhere, Unit::Times, Target::AtMost(2.0))
        .note(note);
    Ok(vec![row])
}

pub(super) fn replay(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (mut peak_mib, mut replays) = (0.0_f64, Vec::new());
    for _ in 0..bench.args.rounds {
        let LocalBroker { broker, dir } = bench.start(&[])?;
        let mut producer = Producer::start(broker.address(), Load::wide(PARTITIONS))?;
        producer.send_for(bench.args.seconds)?;
        fill_journal(&mut producer, dir.path())?;
        peak_mib = peak_mib.max(broker.pid().memory()?.peak_mib);
        broker.kill()?;
        let _restarted = Broker::start_with(&bench.sq, dir.path(), &bench.settings())?;
        replays.push(retry(|| replayed(&read_log(dir.path())?))?);
    }
    let fullest = replays.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
    let (bytes, millis) = fullest.context("no round ran")?;
    let row = |name: &str, value, unit, limit| {
        Row::new(name)
            .figure(value, unit)
            .judge(value, unit, Target::AtMost(limit))
    };
    Ok(vec![
        row(
            "peak memory, 1000 partitions",
            peak_mib,
            Unit::Mebibytes,
            300.0,
        ),
        row("journal replay", millis, Unit::Milliseconds, 2_000.0)
            .note(format!("fullest round: {:.0} MiB", bytes / 1024.0 / 1024.0)),
    ])
}

/// Produces until a journal checkpoint is about three quarters done. The journal is fullest at its end.
fn fill_journal(producer: &mut Producer, dir: &Path) -> Result<()> {
    let began = now();
    loop {
        let patience = 1.0 - (now() - began).div_duration_f64(CLIENT_TIMEOUT);
        ensure!(patience > 0.0, "no running checkpoint was observed");
        producer.send()?;
        if let [earlier @ .., last] = checkpoints(&read_log(dir)?)?.as_slice() {
            let usual = median(
                earlier
                    .iter()
                    .map(|s| s.end.saturating_sub(s.start).as_secs_f64()),
            );
            let running = wall_time().saturating_sub(last.start).as_secs_f64();
            // Backpressure can hide the end of every checkpoint, so the threshold falls over time.
            if last.end == Duration::MAX && running >= 0.75 * patience * usual {
                return Ok(());
            }
        }
    }
}

/// The bytes and milliseconds of the replay in a broker's log.
fn replayed(log: &str) -> Result<(f64, f64)> {
    let line = log
        .lines()
        .find(|line| line.contains("replayed the journal"));
    let line = line.context("the broker logged no replay")?;
    let field = |name: &str| {
        let value = line
            .split(' ')
            .find_map(|word| word.strip_prefix(name)?.parse().ok());
        value.with_context(|| format!("no {name} in {line:?}"))
    };
    Ok((field("bytes=")?, field("elapsed_ms=")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_and_replays_are_parsed_from_the_log() {
        let log = "1970-01-01T00:00:00.5Z  INFO journal: replayed the journal bytes=9 elapsed_ms=4\n\
            1970-01-01T00:00:01.1Z DEBUG journal: checkpoint started\n\
            1970-01-01T00:00:01.3Z DEBUG journal: checkpoint finished\n\
            1970-01-01T00:00:02.5Z DEBUG journal: checkpoint started\n";
        let ms = Duration::from_millis;
        assert_eq!(
            checkpoints(log).unwrap(),
            [ms(1_100)..ms(1_300), ms(2_500)..Duration::MAX]
        );
        assert_eq!(replayed(log).unwrap(), (9.0, 4.0));
    }
}
