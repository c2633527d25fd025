//! The rows and the picture of an outcome. A row's baseline is the time at rest, unless it says otherwise.

use super::clock::length;
use super::counters::Counters;
use super::course::Course;
use super::plan::{Event, Plan};
use super::samples::Kind;
use super::trial::{Outcome, Phase};
use crate::plot::Panel;
use crate::table::{Row, Target, Unit};

impl Outcome {
    pub(crate) fn rows(&self, plan: &Plan) -> Vec<Row> {
        let mut rows = self.latency_rows();
        rows.extend(self.client_rows());
        rows.extend(self.broker_rows(plan));
        rows.extend(self.usage_rows(plan));
        let duration = Row::new("duration")
            .beside(length(&self.rest.window), Unit::Seconds)
            .figure(length(&self.event.window), Unit::Seconds);
        rows.push(duration.note(unfinished(&self.course)));
        rows.extend(self.course.step_windows().map(|(name, window)| {
            let longest = self.samples.latency(Kind::Produce, &window).max;
            Row::new(format!("{name}: longest produce"))
                .figure(longest, Unit::Milliseconds)
                .note(format!("the step took {:.1} s", length(&window)))
        }));
        rows
    }

    fn both(&self, name: &str, unit: Unit, of: impl Fn(&Phase) -> f64) -> Row {
        Row::new(name)
            .beside(of(&self.rest), unit)
            .figure(of(&self.event), unit)
    }

    fn latency_rows(&self) -> Vec<Row> {
        let names = ["produce", "end to end", "offset commit", "transaction"];
        let mut rows = Vec::new();
        for (kind, name) in Kind::LATENCIES.into_iter().zip(names) {
            let rest = self.samples.latency(kind, &self.rest.window);
            let event = self.samples.latency(kind, &self.event.window);
            let row = |quantile, rest, event| {
                Row::new(format!("{name}: {quantile}"))
                    .beside(rest, Unit::Milliseconds)
                    .figure(event, Unit::Milliseconds)
                    .ratio(event / rest)
            };
            let count = self.samples.count(kind, &self.event.window);
            let missing = self.samples.missing(kind, &self.event.window);
            let note = if missing > 0.0 {
                format!("{count} samples, and {missing} records that did not arrive")
            } else {
                format!("{count} samples")
            };
            rows.extend([
                row("p50", rest.p50, event.p50).note(note),
                row("p99", rest.p99, event.p99),
                row("longest", rest.max, event.max),
            ]);
        }
        rows
    }

    fn client_rows(&self) -> [Row; 4] {
        [
            (Kind::FailedDelivery, "failed deliveries"),
            (Kind::FailedCommit, "failed offset commits"),
            (Kind::AbortedTransaction, "aborted transactions"),
            (Kind::Rebalance, "rebalances"),
        ]
        .map(|(kind, name)| {
            self.both(name, Unit::Count, |phase| {
                self.samples.count(kind, &phase.window)
            })
        })
    }

    fn broker_rows(&self, plan: &Plan) -> Vec<Row> {
        let mut rows = Vec::new();
        if plan.is_cluster() {
            rows.push(self.both("leader changes", Unit::Count, |phase| {
                phase.counted.leader_changes
            }));
        }
        let Some((rest, event)) = self.rest.counted.sq.zip(self.event.counted.sq) else {
            return rows;
        };
        let row = |name, of: fn(Counters) -> f64| {
            Row::new(name)
                .beside(of(rest), Unit::Count)
                .figure(of(event), Unit::Count)
        };
        if plan.is_cluster() {
            rows.extend([
                row("failure rolls", |counters| counters.failure_rolls),
                row("expired sessions", |counters| counters.expired_sessions),
                row("brokers counted as slow", |counters| counters.slow_brokers),
            ]);
        }
        rows.push(row("rolls", |counters| counters.rolls));
        if plan.event == Event::Rolls {
            let per_roll = event.metadata_entries / event.rolls;
            let entries = Row::new("metadata entries / rolls")
                .beside(event.rolls, Unit::Count)
                .figure(event.metadata_entries, Unit::Count);
            rows.push(entries.judge(per_roll, Unit::Times, Target::AtMost(3.0)));
        }
        if !plan.event.is_work() {
            let usual = rest.syncs * self.event.counted.seconds / self.rest.counted.seconds;
            let extra = (event.syncs - usual).max(0.0);
            let syncs = Row::new("extra syncs per partition")
                .figure(extra / f64::from(plan.partitions), Unit::Count);
            rows.push(syncs.note(format!("{extra:.0} on all brokers")));
        }
        rows
    }

    fn usage_rows(&self, plan: &Plan) -> Vec<Row> {
        let mut rows = Vec::new();
        if plan.disk.is_some() {
            let rate = Unit::MegabytesPerSecond;
            rows.extend([
                self.both("all disks: reads", rate, |p| {
                    p.usage.read_bytes_per_second / 1e6
                }),
                self.both("all disks: writes", rate, |p| {
                    p.usage.written_bytes_per_second / 1e6
                }),
                self.both("all disks: operations", Unit::PerSecond, |p| p.usage.iops),
            ]);
        }
        let verdict = match (
            self.rest.usage.cpu.is_short(),
            self.event.usage.cpu.is_short(),
        ) {
            (true, _) => "SHORT OF CPU, even at rest",
            (false, true) => "SHORT OF CPU",
            (false, false) => "",
        };
        rows.extend([
            self.both("busy cores", Unit::Percent, |p| {
                100.0 * p.usage.cpu.busy_share
            })
            .note(verdict),
            self.both("late wake-ups: p95", Unit::Milliseconds, |p| {
                p.usage.cpu.wake_up_ms
            }),
        ]);
        rows
    }

    /// The producer's latency, shaded from the start of the event, with a line at each step and at the end.
    pub(super) fn panel(&self, title: &str) -> Panel {
        let origin = self.rest.window.start;
        let shown = origin..f64::INFINITY;
        let samples = self.samples.within(Kind::Produce, &shown);
        let mut points: Vec<_> = samples
            .map(|s| (s.start - origin, s.seconds * 1e3))
            .collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let window = &self.event.window;
        let steps = self.course.steps.iter().map(|(_, start)| *start);
        let marks = steps.chain([window.start, window.end]);
        Panel {
            title: format!("{title}: ack latency, ms"),
            points,
            rolls: marks.map(|at| at - origin).collect(),
            fault: Some(window.start - origin),
        }
    }
}

/// The other work's rate. Its baseline is the same work without the steady clients.
pub(super) fn work_row(beside_clients: &Course, alone: Option<&Course>) -> Row {
    let rate = beside_clients.megabytes_per_second();
    let row = Row::new("the work's rate").figure(rate, Unit::MegabytesPerSecond);
    let Some(alone) = alone else { return row };
    row.beside(alone.megabytes_per_second(), Unit::MegabytesPerSecond)
        .ratio(rate / alone.megabytes_per_second())
        .note(format!(
            "baseline: alone for {:.1} s {}",
            length(&alone.window),
            unfinished(alone)
        ))
}

fn unfinished(course: &Course) -> &'static str {
    if course.is_finished { "" } else { "UNFINISHED" }
}

#[cfg(test)]
mod tests {
    use super::{Course, work_row};
    use crate::table::Table;

    #[test]
    fn the_work_is_compared_with_its_rate_alone() {
        let beside_clients = Course::new(10.0..14.0, true, 360_000_000);
        let alone = Course::new(20.0..22.0, false, 240_000_000);
        let mut table = Table::new("");
        table.push(work_row(&beside_clients, Some(&alone)));
        let text = table.to_string();
        for expected in ["120", "90", "0.75", "UNFINISHED"] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
