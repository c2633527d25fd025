//! The outcomes of a run, and their medians, ranges and ratios.

use std::collections::{BTreeMap, BTreeSet};

use super::job::Job;
use super::meter::COLD_CORES;
use super::subject::{KAFKA, KAFKA_SYNCED, Mode, SQ, SQ_CACHED};
use crate::stats::median;

/// One subject's place in the schedule.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) round: u32,
    pub(super) mode: Mode,
    /// Its column.
    pub(super) subject: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Better {
    Lower,
    Higher,
}

pub(super) struct Figure {
    /// It ends with the unit.
    pub(super) name: String,
    pub(super) value: f64,
    better: Option<Better>,
}

impl Figure {
    /// Lower is better.
    pub(super) fn cost(name: impl Into<String>, value: f64) -> Self {
        Self {
            better: Some(Better::Lower),
            ..Self::context(name, value)
        }
    }

    /// Higher is better.
    pub(super) fn rate(name: impl Into<String>, value: f64) -> Self {
        Self {
            better: Some(Better::Higher),
            ..Self::context(name, value)
        }
    }

    /// It helps to read the others, and gets no ratio.
    pub(super) fn context(name: impl Into<String>, value: f64) -> Self {
        Self {
            name: name.into(),
            value,
            better: None,
        }
    }
}

pub(super) enum Outcome {
    /// With the cores that JIT compilers kept busy meanwhile.
    Measured(Vec<Figure>, f64),
    Skipped(&'static str),
    Failed(String),
}

impl Outcome {
    pub(super) fn failed(error: &anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// The median and the range of some rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) lowest: f64,
    pub(super) highest: f64,
    pub(super) rounds: usize,
}

/// How the first subject compares with a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Better,
    Worse,
    /// The median ratio is within 5% of 1.
    Level,
    /// The rounds disagree, or the subject that lost had not warmed up.
    Inconclusive,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let values: Vec<_> = values.filter(|value| value.is_finite()).collect();
        Some(Self {
            lowest: values.iter().copied().reduce(f64::min)?,
            highest: values.iter().copied().reduce(f64::max)?,
            rounds: values.len(),
            median: median(values),
        })
    }
}

/// One figure of every subject.
pub(super) struct Row {
    pub(super) job: Job,
    pub(super) name: String,
    pub(super) better: Option<Better>,
    /// By subject and round.
    values: BTreeMap<(usize, u32), f64>,
    /// The subjects that had not warmed up in some round.
    cold: BTreeSet<usize>,
}

impl Row {
    fn new(job: Job, name: String, better: Option<Better>) -> Self {
        Self {
            job,
            name,
            better,
            values: BTreeMap::new(),
            cold: BTreeSet::new(),
        }
    }

    fn rounds(&self, subject: usize) -> impl Iterator<Item = (u32, f64)> {
        let values = self.values.range((subject, 0)..=(subject, u32::MAX));
        values.map(|((_, round), value)| (*round, *value))
    }

    pub(super) fn spread(&self, subject: usize) -> Option<Spread> {
        Spread::of(self.rounds(subject).map(|(_, value)| value))
    }

    /// The first subject's figure divided by the baseline's, in each round that has both.
    pub(super) fn ratio(&self, baseline: usize) -> Option<Spread> {
        self.better?;
        let pair = |(round, value)| Some(value / self.values.get(&(baseline, round))?);
        Spread::of(self.rounds(0).filter_map(pair))
    }

    /// The ratios of the worst, the median and the best round, turned so that above 1 is better.
    pub(super) fn advantage(&self, baseline: usize) -> Option<[f64; 3]> {
        let ratio = self.ratio(baseline)?;
        Some(match self.better? {
            Better::Higher => [ratio.lowest, ratio.median, ratio.highest],
            Better::Lower => [ratio.highest, ratio.median, ratio.lowest].map(f64::recip),
        })
    }

    /// `None` with fewer than two rounds.
    pub(super) fn verdict(&self, baseline: usize) -> Option<Verdict> {
        self.ratio(baseline).filter(|ratio| ratio.rounds > 1)?;
        let [worst, median, best] = self.advantage(baseline)?;
        Some(if median.max(median.recip()) < 1.05 {
            Verdict::Level
        } else if worst > 1.0 && !self.cold.contains(&baseline) {
            Verdict::Better
        } else if best < 1.0 && !self.cold.contains(&0) {
            Verdict::Worse
        } else {
            Verdict::Inconclusive
        })
    }
}

pub(super) struct Results {
    pub(super) subjects: Vec<String>,
    pub(super) outcomes: Vec<(Turn, Job, Outcome)>,
}

impl Results {
    pub(super) fn new(subjects: impl IntoIterator<Item = String>) -> Self {
        Self {
            subjects: subjects.into_iter().collect(),
            outcomes: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, turn: Turn, job: Job, outcome: Outcome) {
        self.outcomes.push((turn, job, outcome));
    }

    /// Adds to each saturated cluster's figures how its throughput compares with one broker's in the same round.
    pub(super) fn compare_modes(&mut self) {
        let mut standalone = BTreeMap::new();
        self.outcomes.sort_by_key(|(turn, ..)| turn.mode);
        for (turn, job, outcome) in &mut self.outcomes {
            if job.saturates()
                && let Outcome::Measured(figures, _) = outcome
                && let Some(rate) = figures.first()
                && let Some(alone) = standalone.insert((turn.round, turn.subject, *job), rate.value)
            {
                figures.push(Figure::context(
                    format!("{} as a multiple of one broker's", rate.name),
                    rate.value / alone,
                ));
            }
        }
    }

    pub(super) fn has_failures(&self) -> bool {
        self.outcomes
            .iter()
            .any(|(_, _, outcome)| matches!(outcome, Outcome::Failed(_)))
    }

    /// The subjects that the table divides the first by. Of the two Kafkas, it takes the faster.
    pub(super) fn baselines(&self) -> Vec<(usize, &str)> {
        let others = self.subjects.iter().map(String::as_str).enumerate().skip(1);
        let has_default = others.clone().any(|(_, name)| name == KAFKA);
        others
            .filter(|(_, name)| !has_default || ![KAFKA_SYNCED, SQ, SQ_CACHED].contains(name))
            .collect()
    }

    /// The rows of each mode that ran. A job without any figure has one empty row.
    pub(super) fn rows(&self) -> BTreeMap<Mode, Vec<Row>> {
        let mut jobs = BTreeMap::<_, Vec<Row>>::new();
        for (turn, job, outcome) in &self.outcomes {
            let rows = jobs.entry((turn.mode, *job)).or_default();
            let Outcome::Measured(figures, compiler_cores) = outcome else {
                continue;
            };
            for figure in figures {
                if rows.iter().all(|row| row.name != figure.name) {
                    rows.push(Row::new(*job, figure.name.clone(), figure.better));
                }
                for row in rows.iter_mut().filter(|row| row.name == figure.name) {
                    row.values.insert((turn.subject, turn.round), figure.value);
                    if *compiler_cores >= COLD_CORES {
                        row.cold.insert(turn.subject);
                    }
                }
            }
        }
        let mut modes = BTreeMap::<_, Vec<_>>::new();
        for ((mode, job), mut rows) in jobs {
            if rows.is_empty() {
                rows.push(Row::new(job, format!("`{}`", super::name(&job)), None));
            }
            modes.entry(mode).or_default().extend(rows);
        }
        modes
    }
}

#[cfg(test)]
mod tests {
    use super::{Figure, Job, KAFKA, KAFKA_SYNCED, Mode, Outcome, Results, Row, Spread, Turn};

    /// One row from each subject's values by round. NaN stands for a failure.
    fn row(subjects: [[f64; 3]; 2]) -> Row {
        let mut results = Results::new([]);
        for (subject, values) in subjects.into_iter().enumerate() {
            for (round, value) in (0..).zip(values).filter(|(_, value)| !value.is_nan()) {
                let turn = Turn {
                    round,
                    mode: Mode::Cluster,
                    subject,
                };
                results.push(
                    turn,
                    Job::Single,
                    Outcome::Measured(vec![Figure::cost("a", value)], 0.0),
                );
            }
        }
        results.rows().remove(&Mode::Cluster).unwrap().remove(0)
    }

    fn spread(median: f64, lowest: f64, highest: f64, rounds: usize) -> Spread {
        Spread {
            median,
            lowest,
            highest,
            rounds,
        }
    }

    #[test]
    fn a_spread_has_the_median_and_the_extremes() {
        let row = row([[9.0, 1.0, 2.0], [f64::NAN; 3]]);
        assert_eq!(row.spread(0), Some(spread(2.0, 1.0, 9.0, 3)));
        assert_eq!((row.spread(1), row.ratio(1)), (None, None));
    }

    #[test]
    fn a_ratio_pairs_the_figures_of_one_round() {
        let ratio = |baseline| row([[8.0, 1.0, 3.0], baseline]).ratio(1);
        assert_eq!(ratio([2.0, 4.0, 1.0]), Some(spread(3.0, 0.25, 4.0, 3)));
        assert_eq!(ratio([f64::NAN, 1.0, 1.0]), Some(spread(2.0, 1.0, 3.0, 2)));
    }

    #[test]
    fn a_verdict_needs_rounds_that_agree_and_a_loser_that_was_warm() {
        use super::Verdict::{Better, Inconclusive, Level, Worse};
        let verdict = |costs, cold: &[usize]| {
            let mut row = row([costs, [1.0; 3]]);
            row.cold.extend(cold);
            row.verdict(1)
        };
        let (lower, higher) = ([0.5, 0.9, 0.99], [1.01, 1.2, 1.3]);
        assert_eq!(verdict(lower, &[0]), Some(Better));
        assert_eq!(verdict(higher, &[1]), Some(Worse));
        assert_eq!(verdict(lower, &[1]), Some(Inconclusive));
        assert_eq!(verdict(higher, &[0]), Some(Inconclusive));
        assert_eq!(verdict([0.9, 2.0, 3.0], &[]), Some(Inconclusive));
        assert_eq!(verdict([0.97, 0.98, 0.99], &[]), Some(Level));
        assert_eq!(verdict([0.5, f64::NAN, f64::NAN], &[]), None);
    }

    #[test]
    fn a_cluster_is_compared_with_one_broker_of_the_same_subject() {
        let mut results = Results::new([]);
        for (mode, subject, rate) in [
            (Mode::Cluster, 0, 45.0),
            (Mode::Cluster, 1, 10.0),
            (Mode::Standalone, 0, 60.0),
        ] {
            let outcome = Outcome::Measured(vec![Figure::rate("MB/s", rate)], 0.0);
            results.push(
                Turn {
                    round: 0,
                    mode,
                    subject,
                },
                Job::Disk100,
                outcome,
            );
        }
        results.compare_modes();
        let row = &results.rows()[&Mode::Cluster][1];
        assert_eq!(row.spread(0), Some(spread(0.75, 0.75, 0.75, 1)));
        assert_eq!(row.spread(1), None);
    }

    #[test]
    fn synced_kafka_is_a_baseline_only_without_default_kafka() {
        let results = Results::new(["sq", KAFKA, KAFKA_SYNCED, "old"].map(str::to_owned));
        assert_eq!(results.baselines(), [(1, KAFKA), (3, "old")]);
        let results = Results::new([KAFKA, KAFKA_SYNCED].map(str::to_owned));
        assert_eq!(results.baselines(), [(1, KAFKA_SYNCED)]);
    }
}
