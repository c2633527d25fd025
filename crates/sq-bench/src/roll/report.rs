//! Result tables of the roll benchmark.

use std::io::Write as _;
use std::path::Path;

use anyhow::Result;

use super::Mode;
use super::drive::Seen;
use super::records::Roll;
use super::windows::{Comparison, Windows, compare};
use crate::stats::{Summary, float, median};
use crate::table::{Row, Table, Target, Unit};

/// One mode with one delay.
pub(crate) struct Series {
    pub(crate) mode: Mode,
    pub(crate) delay_ms: u64,
    pub(crate) peer_delay_ms: u64,
    pub(crate) seen: Seen,
    pub(crate) rolls: Vec<Roll>,
}

impl Series {
    pub(crate) fn name(&self) -> String {
        let name = format!("{}, {} ms", self.mode.name(), self.delay_ms);
        match self.peer_delay_ms {
            0 => name,
            ms => format!("{name}, peer delay {ms} ms"),
        }
    }

    pub(crate) fn ends(&self) -> Vec<usize> {
        let ends = self
            .rolls
            .iter()
            .filter_map(|roll| usize::try_from(roll.end).ok());
        ends.filter(|end| *end < self.seen.acknowledged.len())
            .collect()
    }

    fn latencies(&self) -> Vec<f64> {
        self.seen
            .acknowledged
            .iter()
            .map(|(_, latency)| *latency)
            .collect()
    }

    /// Sums a field over the measured rolls.
    fn sum(&self, get: fn(&Roll) -> u64) -> u64 {
        self.rolls.iter().map(get).sum()
    }

    /// Latencies of the first record of each new segment.
    fn crossing(&self, latencies: &[f64]) -> Summary {
        Summary::of(
            self.ends()
                .iter()
                .filter_map(|end| latencies.get(*end).copied()),
        )
    }

    fn waited(&self) -> usize {
        self.rolls.iter().filter(|roll| roll.waited_us > 0).count()
    }
}

/// Prints the table and the verdicts.
pub(crate) fn print(all: &[Series], load: &str, svg: &Path) -> Result<()> {
    let mut out = std::io::stdout();
    let head = "| mode, commit delay | records | rolls | ack, us: p50 / p99 / p99.9 / max \
        | ack after a switch | tail gap, us | tail gap after a switch | errors | rolls that made \
        appends wait | overrun bytes | prepared in, ms |";
    writeln!(out, "roll: client latency\n\n{head}")?;
    writeln!(out, "|{}", "---|".repeat(11))?;
    let mut table = Table::new("50 records after each switch vs mid-segment windows");
    for series in all {
        let windows = Windows::new(&series.ends(), series.seen.acknowledged.len());
        let latencies = series.latencies();
        let acks = compare(&latencies, &windows, 1);
        let tail = compare(&series.seen.tail_gaps, &windows, 2);
        let prepared = series.rolls.iter().map(|roll| float(roll.prepare_us) / 1e3);
        writeln!(
            out,
            "| {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {:.1} |",
            series.name(),
            series.seen.acknowledged.len(),
            series.rolls.len(),
            cell(Summary::of(latencies.iter().copied())),
            cell(acks.after),
            cell(Summary::of(series.seen.tail_gaps.iter().copied())),
            cell(tail.after),
            series.seen.errors,
            series.waited(),
            series.sum(|roll| roll.overrun_bytes),
            median(prepared),
        )?;
        judge(&mut table, series, "acknowledgements", acks);
        judge(&mut table, series, "tail gaps", tail);
        judge_crossing(&mut table, series, &latencies);
        judge_losses(&mut table, series);
    }
    writeln!(out)?;
    crate::run::print(&table, load)?;
    writeln!(out, "plot written to {}", svg.display())?;
    Ok(())
}

/// Prints medians and counts only: a short run has too few rolls for tail percentiles.
pub(crate) fn print_summary(all: &[Series], load: &str, svg: &Path) -> Result<()> {
    let mut out = std::io::stdout();
    let mut table = Table::new("roll: ack latency of the crossing record vs all records, p50");
    for series in all {
        let latencies = series.latencies();
        let crossing = series.crossing(&latencies).p50;
        let usual = Summary::of(latencies.iter().copied()).p50;
        let (stalls, rolls, errors) = (series.waited(), series.rolls.len(), series.seen.errors);
        let row = Row::new(series.name())
            .figure(crossing, Unit::Microseconds)
            .beside(usual, Unit::Microseconds)
            .ratio(crossing / usual)
            .note(format!(
                "{stalls} of {rolls} rolls stalled, {errors} errors"
            ));
        table.push(row);
    }
    crate::run::print(&table, load)?;
    writeln!(out, "plot written to {}", svg.display())?;
    Ok(())
}

fn cell(of: Summary) -> String {
    format!(
        "{:.0} / {:.0} / {:.0} / {:.0}",
        of.p50, of.p99, of.p999, of.max
    )
}

/// Applies a target only in anticipatory mode.
fn judged(series: &Series, row: Row, ratio: f64, bound: f64) -> Row {
    match series.mode {
        Mode::Anticipatory => row.judge(ratio, Unit::Times, Target::AtMost(bound)),
        Mode::Reactive => row.ratio(ratio),
    }
}

fn judge(table: &mut Table, series: &Series, what: &str, seen: Comparison) {
    let us = Unit::Microseconds;
    let rows = [
        ("p50", seen.after.p50, seen.away.p50, 1.2),
        ("p99", seen.after.p99, seen.away.p99, 1.2),
        (
            "p99.9 vs 95th percentile of resamples",
            seen.after.p999,
            seen.away_p999_high,
            1.0,
        ),
    ];
    for (name, after, away, bound) in rows {
        let row = Row::new(format!("{}: {what} after a switch, {name}", series.name()));
        let row = row.figure(after, us).beside(away, us);
        table.push(judged(series, row, after / away, bound));
    }
}

/// Compares the crossing record with the first after 5 ms of idleness, which is slower even without a roll.
fn judge_crossing(table: &mut Table, series: &Series, latencies: &[f64]) {
    let crossing = series.crossing(latencies);
    let idle = Summary::of(series.seen.after_idleness.iter().copied());
    let us = Unit::Microseconds;
    let row = Row::new(format!(
        "{}: crossing record, p50 vs a record after 5 ms idle",
        series.name()
    ))
    .figure(crossing.p50, us)
    .beside(idle.p50, us)
    .note(format!("max {:.0} us", crossing.max));
    table.push(judged(series, row, crossing.p50 / idle.p50, 1.2));
}

/// Adds the counts that must be zero: stalls and errors.
fn judge_losses(table: &mut Table, series: &Series) {
    if series.mode == Mode::Reactive {
        return;
    }
    let losses = [
        ("rolls that made an append wait", series.waited() as u64),
        ("errors", series.seen.errors),
    ];
    for (what, count) in losses {
        let (count, unit) = (float(count), Unit::Count);
        let row = Row::new(format!("{}: {what}", series.name())).figure(count, unit);
        table.push(row.judge(count, unit, Target::AtMost(0.0)));
    }
}
