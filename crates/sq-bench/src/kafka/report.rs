//! The Markdown table, and the lines of progress.

use super::meter::COLD_CORES;
use super::results::{Outcome, Results, Row, Spread, Verdict};
use super::subject::Mode;
use crate::table::grouped;

/// An error can hold a whole log, which the line of progress shows.
const NOTE_CHARS: usize = 200;
const COLD: &str = "In at least one round, Kafka's JIT compilers still used a quarter of a core or more. A Kafka that has \
run for longer does better; raise `--warm-up`.";

/// `is_local` tells whether the number of brokers is known.
pub(super) fn heading(mode: Mode, is_local: bool) -> &'static str {
    match (mode, is_local) {
        (Mode::Standalone, true) => "One broker",
        (Mode::Cluster, true) => "Three brokers, replication factor 3",
        (Mode::Standalone, false) => "Replication factor 1",
        (Mode::Cluster, false) => "Replication factor 3",
    }
}

pub(super) fn progress(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Measured(figures, compiler_cores) => {
            let figures = figures
                .iter()
                .map(|f| format!("\n    {} = {}", f.name, number(f.value)));
            let figures = figures.collect::<Vec<_>>().concat();
            if *compiler_cores > 0.0 {
                format!("JIT compilers on {compiler_cores:.2} cores{figures}")
            } else {
                figures
            }
        }
        Outcome::Skipped(reason) => format!("skipped, because {reason}"),
        Outcome::Failed(error) => format!("FAILED: {error}"),
    }
}

/// The table, and a note for each cell that is marked.
pub(super) fn markdown(results: &Results, is_local: bool) -> String {
    let (baselines, mut notes) = (results.baselines(), Vec::new());
    let first = results.subjects.first().map_or("", String::as_str);
    let mut head = vec!["Median (range)".to_owned()];
    head.extend(results.subjects.iter().cloned());
    head.extend(
        baselines
            .iter()
            .map(|(_, name)| format!("{first} / {name}")),
    );
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let mut lines = vec![line(&head), format!("{}|\n", "|---".repeat(head.len()))];
    for (mode, rows) in results.rows() {
        let mut title = vec![format!("**{}**", heading(mode, is_local))];
        title.resize(head.len(), String::new());
        lines.push(line(&title));
        for row in rows {
            let mut cells = vec![row.name.clone()];
            for subject in 0..results.subjects.len() {
                cells.push(cell(results, mode, &row, subject, &mut notes));
            }
            cells.extend(baselines.iter().map(|(baseline, _)| ratio(&row, *baseline)));
            lines.push(line(&cells));
        }
    }
    if !notes.is_empty() {
        lines.push("\n".to_owned());
        lines.extend(
            (1..)
                .zip(notes)
                .map(|(number, note)| format!("{number}. {note}\n")),
        );
    }
    lines.concat()
}

fn cell(
    results: &Results,
    mode: Mode,
    row: &Row,
    subject: usize,
    notes: &mut Vec<String>,
) -> String {
    let mut parts: Vec<_> = row.spread(subject).map(spread).into_iter().collect();
    let outcomes = results.outcomes.iter();
    for (turn, _, outcome) in outcomes
        .filter(|(turn, job, _)| (turn.mode, turn.subject, *job) == (mode, subject, row.job))
    {
        let (mark, note) = match outcome {
            Outcome::Measured(_, compiler_cores) if *compiler_cores < COLD_CORES => continue,
            Outcome::Measured(..) => ("cold", COLD.to_owned()),
            Outcome::Skipped(reason) => ("skipped", format!("Skipped, because {reason}.")),
            Outcome::Failed(error) => {
                let error: String = error
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .chars()
                    .take(NOTE_CHARS)
                    .collect();
                (
                    "failed",
                    format!(
                        "Failed in round {}: `{}`",
                        turn.round + 1,
                        error.replace('`', "'")
                    ),
                )
            }
        };
        let index = notes
            .iter()
            .position(|known| *known == note)
            .unwrap_or_else(|| {
                notes.push(note);
                notes.len() - 1
            });
        let part = format!("{mark} (note {})", index + 1);
        if !parts.contains(&part) {
            parts.push(part);
        }
    }
    parts.join(", ")
}

fn spread(spread: Spread) -> String {
    let [median, lowest, highest] = [spread.median, spread.lowest, spread.highest].map(number);
    if lowest == highest {
        median
    } else {
        format!("{median} ({lowest}–{highest})")
    }
}

fn ratio(row: &Row, baseline: usize) -> String {
    let Some(ratio) = row.ratio(baseline) else {
        return String::new();
    };
    let verdict = match row.verdict(baseline) {
        None => "",
        Some(Verdict::Better) => ", better",
        Some(Verdict::Worse) => ", **worse**",
        Some(Verdict::Level) => ", level",
        Some(Verdict::Inconclusive) => ", inconclusive",
    };
    format!("{}x{verdict}", number(ratio.median))
}

/// About three significant digits.
pub(super) fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        999_500.0.. => format!("{:.2}M", value / 1e6),
        99_950.0.. => format!("{:.0}k", value / 1e3),
        9_999.5.. => format!("{:.1}k", value / 1e3),
        99.95.. => grouped(value),
        9.995.. => format!("{value:.1}"),
        0.1.. => format!("{value:.2}"),
        0.001.. => format!("{value:.3}"),
        _ => format!("{value:.5}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::job::Job;
    use super::super::results::{Figure, Turn};
    use super::{Mode, Outcome, Results, markdown, number};

    #[test]
    fn the_table_has_medians_ratios_and_marked_cells() {
        let mut results = Results::new(["a", "b"].map(str::to_owned));
        let rounds = [[10.0, 20.0], [30.0, 40.0], [20.0, 50.0]];
        for (round, values) in (0..).zip(rounds) {
            for (subject, value) in values.into_iter().enumerate() {
                let turn = Turn {
                    round,
                    mode: Mode::Standalone,
                    subject,
                };
                let noise = if subject == 0 {
                    1.0 + f64::from(round)
                } else {
                    2.0
                };
                let figures = vec![
                    Figure::cost("Cost", value),
                    Figure::rate("Rate", value),
                    Figure::rate("Noise", noise),
                    Figure::context("Context", 7.0),
                ];
                results.push(turn, Job::Memory, Outcome::Skipped("it is external"));
                results.push(turn, Job::Single, Outcome::Measured(figures, 0.1));
                let outcome = match (round, subject) {
                    (1, 1) => Outcome::Failed("timed out\nand a log".to_owned()),
                    _ => Outcome::Measured(
                        vec![Figure::cost("Flaky", value)],
                        if subject == 0 { 0.3 } else { 0.0 },
                    ),
                };
                results.push(turn, Job::Crossing, outcome);
            }
        }
        let expected = "\
| Median (range) | a | b | a / b |
|---|---|---|---|
| **One broker** |  |  |  |
| Cost | 20.0 (10.0–30.0) | 40.0 (20.0–50.0) | 0.50x, better |
| Rate | 20.0 (10.0–30.0) | 40.0 (20.0–50.0) | 0.50x, **worse** |
| Noise | 2.00 (1.00–3.00) | 2.00 | 1.00x, level |
| Context | 7.00 | 7.00 |  |
| Flaky | 20.0 (10.0–30.0), cold (note 1) | 35.0 (20.0–50.0), failed (note 2) | 0.45x, better |
| `memory` | skipped (note 3) | skipped (note 3) |  |

1. COLD
2. Failed in round 2: `timed out`
3. Skipped, because it is external.
";
        assert_eq!(
            markdown(&results, true),
            expected.replace("COLD", super::COLD)
        );
        assert!(results.has_failures());
    }

    #[test]
    fn numbers_keep_about_three_digits() {
        let values = [
            0.0, 0.0123, 1.234, 12.34, 1_234.0, 12_340.0, 123_400.0, 999_900.0,
        ];
        let expected = [
            "0", "0.012", "1.23", "12.3", "1,234", "12.3k", "123k", "1.00M",
        ];
        assert_eq!(values.map(number), expected);
    }
}
