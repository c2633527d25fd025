//! The roll benchmark on a replicated partition.

use std::str::FromStr;

use anyhow::{Context as _, Result};

use super::brokers::Cluster;
use super::{Bench, TOPIC};
use crate::machine;
use crate::roll::{Mode, Plan, Series, drive, plot, records, report};
use crate::stats::float;
use crate::table::{Row, Unit};

const RECORDS_PER_SECOND: u64 = 1_000;

/// The artificial delays of one series.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delays {
    commit_ms: u64,
    peer_ms: u64,
}

impl FromStr for Delays {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (commit, peer) = text.split_once(':').context("expected COMMIT:PEER")?;
        Ok(Self {
            commit_ms: commit.parse()?,
            peer_ms: peer.parse()?,
        })
    }
}

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (mut all, mut rows) = (Vec::new(), Vec::new());
    for &delays in &bench.args.delays {
        for mode in [Mode::Reactive, Mode::Anticipatory] {
            let (series, row) = series(bench, mode, delays)?;
            all.push(series);
            rows.push(row);
        }
    }
    plot::draw(&bench.args.svg, &all)?;
    report::print(&all, &format!("load {}", machine::load()?), &bench.args.svg)?;
    Ok(rows)
}

fn series(bench: &Bench<'_>, mode: Mode, delays: Delays) -> Result<(Series, Row)> {
    let Delays { commit_ms, peer_ms } = delays;
    // Every reactive roll stalls, so a few are enough.
    let rolls = if matches!(mode, Mode::Reactive) {
        bench.args.rolls.min(40)
    } else {
        bench.args.rolls
    };
    let plan = Plan::new(mode, commit_ms, RECORDS_PER_SECOND, rolls);
    let settings = format!(
        "{}[cluster]\npeer_delay_ms = {peer_ms}\n",
        plan.broker_settings
    );
    let cluster = Cluster::start(bench, &settings)?;
    cluster.create_topic(1, &plan.topic_settings)?;
    let seen = drive::run(&cluster.bootstrap(), TOPIC, plan.load)?;

    let mut segments = cluster.partition(0)?.segments;
    segments.retain(|segment| segment.state != "prepared");
    let pairs = segments.iter().zip(segments.iter().skip(1));
    let moved = pairs.filter(|(a, b)| a.replicas != b.replicas).count();
    let rolls = records::parse(&cluster.logs()?)?;
    let series = Series {
        mode,
        delay_ms: commit_ms,
        peer_delay_ms: peer_ms,
        seen,
        rolls,
    };
    let row = Row::new(format!("{}: rolls that changed replicas", series.name()))
        .figure(float(moved as u64), Unit::Count)
        .note(format!("of {}", segments.len().saturating_sub(1)));
    Ok((series, row))
}
