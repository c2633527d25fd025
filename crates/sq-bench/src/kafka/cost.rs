//! The brokers' CPU time on each common load. A load repeats a *pass*, which is the same work for every subject.

use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::results::Figure;
use super::session::{Session, Topic, whole_seconds};
use crate::interrupt;
use crate::stats::per_second;
use crate::time::{now, wait_until};
use crate::writes::producer::Load;

/// Nothing holds back compaction, and a shortage of CPU moves no leader.
pub(super) const SQ_SETTINGS: &[&str] = &[
    "undo.window_ms=0",
    "compaction.check_interval_ms=500",
    "compaction.bytes_per_second=0",
    "cluster.slow_broker_ms=0",
];
pub(super) const KAFKA_SETTINGS: &[&str] = &[
    "log.cleaner.backoff.ms=500",
    "log.initial.task.delay.ms=0",
    "broker.session.timeout.ms=60000",
    "controller.quorum.fetch.timeout.ms=20000",
];

/// Passes for each of `--seconds`.
const PASSES: u32 = 4;
/// Kafka's warm-up ends after this many times `--warm-up`, or this many passes, which fill the disk.
const MOST_WARM_UP: u32 = 15;
const MOST_WARM_PASSES: u32 = 20;

/// Whether the brokers or the clients set a load's rate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Saturating,
    Fixed,
}

/// `pass` returns the units that it has done.
pub(super) fn measure(
    session: &mut Session<'_>,
    (job, unit, pace): (&str, &str, Pace),
    mut pass: impl FnMut() -> Result<u64>,
) -> Result<Vec<Figure>> {
    let mut pass = || interrupt::check().and_then(|()| pass());
    let deadline = now() + MOST_WARM_UP * session.warm_up;
    for _ in 0..MOST_WARM_PASSES {
        if session.meter.observe(&mut pass)?.1.is_warm() || now() > deadline {
            break;
        }
    }
    let passes = whole_seconds(PASSES * session.period)?;
    let ((count, took), cpu) = session.meter.measure(|| {
        let began = now();
        let count = (0..passes).map(|_| pass()).sum::<Result<u64>>()?;
        Ok((count, now() - began))
    })?;
    let rate = Figure::rate(format!("{job}: {unit}s/s"), per_second(count, took));
    let cpu = session.meter.per_unit(job, unit, cpu, count);
    let rate = (pace == Pace::Saturating).then_some(rate);
    Ok(cpu.into_iter().chain(rate).collect())
}

pub(super) fn topic(partitions: u32) -> Topic {
    let load = Load {
        partitions,
        ..Load::SINGLE
    };
    Topic("cost", load)
}

/// Counts to `count` in a second.
pub(super) fn paced(count: u32) -> impl Iterator<Item = u32> {
    let began = now();
    (0..count).inspect(move |n| wait_until(began + Duration::from_secs(1) * *n / count))
}

/// Lines of JSON that compress to about a third.
pub(super) fn values(count: usize, bytes: usize) -> Vec<Vec<u8>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut word = |_| -> String {
        let letters = 0..rng.random_range(3..10);
        letters.map(|_| rng.random_range('a'..='p')).collect()
    };
    let words: Vec<_> = (0..300).map(&mut word).collect();
    let mut line = || {
        let id: u32 = rng.random();
        let text: Vec<_> = words.sample(&mut rng, 7).map(String::as_str).collect();
        let text = text.join(" ");
        format!(r#"{{"id": {id}, "action": "click", "text": "{text}", "ok": true}}"#).into_bytes()
    };
    let value = |_| {
        let lines = std::iter::repeat_with(&mut line);
        lines.flatten().take(bytes).collect()
    };
    (0..count).map(value).collect()
}

#[cfg(test)]
mod tests {
    use sq_protocol::batch::{Compression, recompress};

    #[test]
    fn values_compress_to_about_a_third() {
        let values = super::values(50, 1_024);
        let plain = crate::batch::batch(&values.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let compressed = recompress(&plain.unwrap(), Compression::Zstd, 1 << 20).unwrap();
        assert!(
            (12_000..22_000).contains(&compressed.len()),
            "{}",
            compressed.len()
        );
    }
}
