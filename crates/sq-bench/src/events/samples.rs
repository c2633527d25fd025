//! What the steady clients report, and its quantiles within a window.

use std::str::FromStr;

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;

use super::clock::{Window, length};
use crate::stats::{Summary, float};

/// The first word of a client's line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// A record was acknowledged, or has failed.
    Produce,
    /// The consumer received a record.
    EndToEnd,
    Commit,
    Transaction,
    FailedDelivery,
    FailedCommit,
    AbortedTransaction,
    /// The consumer's partitions were revoked.
    Rebalance,
}

impl Kind {
    pub(super) const LATENCIES: [Self; 4] = [
        Self::Produce,
        Self::EndToEnd,
        Self::Commit,
        Self::Transaction,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) kind: Kind,
    /// When the operation was due, in seconds.
    pub(super) start: f64,
    pub(super) seconds: f64,
}

impl FromStr for Sample {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> Result<Self> {
        let [kind, start, seconds] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("a client printed {line:?}");
        };
        let kind = <Kind as ValueEnum>::from_str(kind, false).ok();
        Ok(Self {
            kind: kind.with_context(|| format!("a client printed {line:?}"))?,
            start: start.parse()?,
            seconds: seconds.parse()?,
        })
    }
}

#[derive(Clone, Default)]
pub(super) struct Samples {
    pub(super) all: Vec<Sample>,
    /// The producer's records per second.
    pub(super) rate: u32,
    /// When the samples were copied.
    pub(super) taken_at: f64,
}

impl Samples {
    pub(super) fn within(&self, kind: Kind, window: &Window) -> impl Iterator<Item = &Sample> {
        let all = self.all.iter();
        all.filter(move |sample| sample.kind == kind && window.contains(&sample.start))
    }

    pub(super) fn count(&self, kind: Kind, window: &Window) -> f64 {
        float(self.within(kind, window).count() as u64)
    }

    /// The records that were due in the window, and have no sample of this kind.
    pub(super) fn missing(&self, kind: Kind, window: &Window) -> f64 {
        if !matches!(kind, Kind::Produce | Kind::EndToEnd) {
            return 0.0;
        }
        let due = (length(window) * f64::from(self.rate)).floor();
        (due - self.count(kind, window)).max(0.0)
    }

    /// In milliseconds. A missing record counts with the time that it has waited at least.
    pub(super) fn latency(&self, kind: Kind, window: &Window) -> Summary {
        let missing = self.missing(kind, window);
        let waiting = (0_u32..).take_while(|number| f64::from(*number) < missing);
        let waited = waiting.map(|_| self.taken_at - window.end);
        let seen = self.within(kind, window).map(|sample| sample.seconds);
        Summary::of(seen.chain(waited).map(|seconds| seconds * 1e3))
    }

    /// Whether everything that began in the window has ended.
    pub(super) fn is_complete(&self, window: &Window) -> bool {
        let later = window.end..f64::INFINITY;
        Kind::LATENCIES
            .into_iter()
            .all(|kind| self.missing(kind, window) < 1.0 && self.count(kind, &later) > 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::{Kind, Samples};

    fn samples(lines: &[&str]) -> Samples {
        Samples {
            all: lines.iter().map(|line| line.parse().unwrap()).collect(),
            rate: 1,
            taken_at: 10.0,
        }
    }

    #[test]
    fn a_sample_belongs_to_the_window_in_which_it_was_due() {
        let seen = samples(&[
            "produce 0 3",
            "produce 1 0.5",
            "commit 1 9",
            "produce 2 0.25",
        ]);
        let longest = |window| seen.latency(Kind::Produce, &window).max;
        assert_eq!(
            [longest(0.0..1.0), longest(1.0..3.0)].map(|ms| ms.to_string()),
            ["3000", "500"]
        );
    }

    #[test]
    fn missing_records_count_as_still_waiting() {
        let seen = samples(&["end-to-end 0 0.5", "commit 0 0.5"]);
        let median = |kind| seen.latency(kind, &(0.0..3.0)).p50.to_string();
        assert_eq!(median(Kind::EndToEnd), "7000");
        assert_eq!(median(Kind::Commit), "500");
    }

    #[test]
    fn a_window_is_complete_once_every_client_has_passed_it() {
        let lines = [
            "produce 0 1",
            "end-to-end 0 1",
            "produce 1 1",
            "end-to-end 1 1",
            "commit 1 1",
            "transaction 1 1",
        ];
        assert!(samples(&lines).is_complete(&(0.0..1.0)));
        assert!(!samples(&lines[1..]).is_complete(&(0.0..1.0)));
        assert!(!samples(&lines[..5]).is_complete(&(0.0..1.0)));
    }

    #[test]
    fn other_output_is_an_error() {
        for line in ["", "produce 1", "fetch 1 2", "produce a 2"] {
            line.parse::<super::Sample>().unwrap_err();
        }
    }
}
