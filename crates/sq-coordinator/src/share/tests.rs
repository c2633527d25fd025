//! Checks [`SharePartition`] against a model with one state per offset.

use std::ops::Range;

use kafka_protocol::messages::share_fetch_request::AcknowledgementBatch;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sq_config::ShareConfig;

use super::*;

const LOG_END: u64 = 600;
const OWNERS: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    /// With the deliveries so far.
    Available(u32),
    Locked {
        owner: Owner,
        deadline_ms: u64,
        delivery: u32,
    },
    Accepted,
    Rejected,
    Exhausted,
    Deleted,
    Skipped,
}

fn config() -> ShareConfig {
    let mut config = ShareConfig::default();
    (
        config.delivery_count_limit,
        config.partition_max_record_locks,
    ) = (3, 40);
    config
}

fn at(config: &ShareConfig, now_ms: u64) -> Moment<'_> {
    let wall_ms = now_ms;
    Moment {
        config,
        now_ms,
        wall_ms,
    }
}

fn demand(max_records: u64) -> Demand {
    Demand {
        max_records,
        is_exact: false,
        max_bytes: usize::MAX,
        is_first: true,
    }
}

fn records(batch: usize, offsets: Range<u64>) -> Span {
    let content = Content::Records { batch, bytes: 100 };
    Span { offsets, content }
}

fn all(offsets: Range<u64>, verdict: Verdict) -> [Acknowledgement; 1] {
    [Acknowledgement { offsets, verdict }]
}

struct World {
    rng: StdRng,
    config: ShareConfig,
    now_ms: u64,
    log: Vec<Span>,
    model: Vec<State>,
    redeliveries: u64,
    partition: SharePartition,
}

impl World {
    fn new(seed: u64) -> Self {
        let (mut rng, mut log, mut start) = (StdRng::seed_from_u64(seed), Vec::new(), 0);
        while start < LOG_END {
            let most = *[1, 6, 30].choose(&mut rng).unwrap();
            let mut span = records(
                log.len(),
                start..LOG_END.min(start + rng.random_range(1..=most)),
            );
            let contents = [Content::Deleted, Content::Skipped];
            span.content = *contents
                .get(rng.random_range(0..8))
                .unwrap_or(&span.content);
            start = span.offsets.end;
            log.push(span);
        }
        Self {
            rng,
            config: config(),
            now_ms: 0,
            log,
            model: (0..LOG_END).map(|_| State::Available(0)).collect(),
            redeliveries: 0,
            partition: SharePartition::new(Progress::default()),
        }
    }

    fn state(&mut self, offset: u64) -> &mut State {
        &mut self.model[usize::try_from(offset).unwrap()]
    }

    fn content(&self, offset: u64) -> Content {
        self.log
            .iter()
            .find(|span| span.offsets.contains(&offset))
            .unwrap()
            .content
    }

    fn held(&self, is_counted: impl Fn(Owner) -> bool) -> Vec<(u64, u32)> {
        let locks = (0..)
            .zip(&self.model)
            .filter_map(|(offset, state)| match state {
                State::Locked {
                    owner, delivery, ..
                } if is_counted(*owner) => Some((offset, *delivery)),
                _ => None,
            });
        locks.collect()
    }

    fn first_available(&self) -> Option<(u64, u32)> {
        (0..)
            .zip(&self.model)
            .find_map(|(offset, state)| match state {
                State::Available(deliveries) => Some((offset, *deliveries)),
                _ => None,
            })
    }

    /// Finishes the offsets without a record that come next, below `end`.
    fn pass_gaps(&mut self, end: u64) {
        while let Some((offset, _)) = self.first_available().filter(|(offset, _)| *offset < end) {
            *self.state(offset) = match self.content(offset) {
                Content::Records { .. } => return,
                Content::Deleted => State::Deleted,
                Content::Skipped => State::Skipped,
            };
        }
    }

    fn acquire(&mut self, owner: Owner) {
        let next = self.partition.next_offset();
        let first = self.log.partition_point(|span| span.offsets.end <= next);
        let spans =
            self.log[first..self.log.len().min(first + self.rng.random_range(1..12))].to_vec();
        let end = spans.last().map_or(0, |span| span.offsets.end);
        let demand = Demand {
            is_exact: self.rng.random(),
            max_bytes: self.rng.random_range(0..600),
            is_first: self.rng.random_ratio(5, 6),
            ..demand(self.rng.random_range(1..30))
        };
        let (own, others) = (
            self.held(|other| other == owner),
            self.held(|other| other != owner),
        );
        let got = self.partition.acquire(
            (owner, OWNERS),
            &spans,
            demand,
            at(&self.config, self.now_ms),
        );
        let mut batches = Vec::new();
        for (offsets, delivery) in got.runs.clone() {
            for offset in offsets {
                self.pass_gaps(end);
                assert_eq!(
                    self.first_available(),
                    Some((offset, delivery - 1)),
                    "lowest first"
                );
                let Content::Records { batch, .. } = self.content(offset) else {
                    panic!("{offset} has no record");
                };
                batches.push(batch);
                assert!(
                    delivery < 3
                        || got.records == 1 && got.is_alone && own.is_empty() && demand.is_first
                );
                self.redeliveries += u64::from(delivery > 1);
                let deadline_ms = self.now_ms + self.config.record_lock_duration_ms;
                *self.state(offset) = State::Locked {
                    owner,
                    deadline_ms,
                    delivery,
                };
            }
        }
        self.pass_gaps(end);
        assert_eq!(batches.len() as u64, got.records);
        batches.dedup();
        assert_eq!((&got.batches, got.bytes), (&batches, 100 * batches.len()));
        assert!(got.bytes <= demand.max_bytes || demand.is_first && batches.len() == 1);
        assert!(!demand.is_exact || got.records <= demand.max_records);
        assert!(got.records == 0 || own.iter().all(|(_, delivery)| *delivery < 3));
        let has_work = self
            .first_available()
            .is_some_and(|(offset, _)| offset < end);
        if has_work && own.is_empty() && others.len() < 40 && demand.is_first {
            assert!(got.records > 0, "a consumer is blocked");
        }
    }

    fn released(delivery: u32) -> State {
        if delivery < 3 {
            State::Available(delivery)
        } else {
            State::Exhausted
        }
    }

    fn acknowledge(&mut self, owner: Owner) {
        let mut offsets = self.held(|other| other == owner);
        offsets.retain(|_| self.rng.random_ratio(4, 5));
        let is_wrong = self.rng.random_ratio(1, 6);
        if is_wrong {
            let offset = self.rng.random_range(0..LOG_END + 5);
            if self
                .held(|other| other == owner)
                .iter()
                .any(|(held, _)| *held == offset)
            {
                return;
            }
            offsets.push((offset, 0));
            offsets.sort_unstable();
        }
        let (mut runs, mut verdict) = (Vec::<Acknowledgement>::new(), Verdict::Accept);
        for &(offset, delivery) in &offsets {
            if self.rng.random_ratio(1, 3) {
                use Verdict::*;
                verdict = *[Accept, Accept, Release, Release, Reject, Renew]
                    .choose(&mut self.rng)
                    .unwrap();
            }
            match runs.last_mut() {
                Some(run) if (run.offsets.end, run.verdict) == (offset, verdict) => {
                    run.offsets.end += 1;
                }
                _ => runs.extend(all(offset..offset + 1, verdict)),
            }
            let deadline_ms = self.now_ms + self.config.record_lock_duration_ms;
            if !is_wrong {
                *self.state(offset) = match verdict {
                    Verdict::Accept => State::Accepted,
                    Verdict::Reject | Verdict::Gap => State::Rejected,
                    Verdict::Release => Self::released(delivery),
                    Verdict::Renew => State::Locked {
                        owner,
                        deadline_ms,
                        delivery,
                    },
                };
            }
        }
        let result = self
            .partition
            .acknowledge(owner, &runs, at(&self.config, self.now_ms));
        assert_eq!(result.is_err(), is_wrong);
    }

    fn unlock(&mut self, next: impl Fn(Owner, u64, u32) -> Option<State>) {
        for state in &mut self.model {
            if let State::Locked {
                owner,
                deadline_ms,
                delivery,
            } = *state
            {
                *state = next(owner, deadline_ms, delivery).unwrap_or(*state);
            }
        }
    }

    fn step(&mut self) {
        let owner = self.rng.random_range(0..OWNERS);
        match self.rng.random_range(0..40) {
            0 => {
                self.partition.close(owner, at(&self.config, self.now_ms));
                self.unlock(|other, _, delivery| {
                    (other == owner).then(|| Self::released(delivery))
                });
            }
            1 => {
                self.partition = SharePartition::new(self.partition.progress(0));
                self.unlock(|_, _, delivery| Some(State::Available(delivery - 1)));
            }
            2 => {
                let start =
                    LOG_END.min(self.partition.progress(0).start() + self.rng.random_range(0..20));
                self.partition.trim(start);
                while let Some((offset, _)) =
                    self.first_available().filter(|(offset, _)| *offset < start)
                {
                    *self.state(offset) = State::Deleted;
                }
            }
            3..8 => {
                self.now_ms += 1_000 * self.rng.random_range(0..20);
                self.partition.expire(at(&self.config, self.now_ms));
                let now_ms = self.now_ms;
                self.unlock(|_, deadline_ms, delivery| {
                    (deadline_ms <= now_ms).then(|| Self::released(delivery))
                });
            }
            8..25 => self.acquire(owner),
            _ => self.acknowledge(owner),
        }
    }

    fn check(&self) -> Progress {
        let progress = self.partition.progress(0);
        let mut stored = vec![None; self.model.len()];
        let fresh = (progress.next..LOG_END, 0);
        let runs = progress
            .unfinished
            .iter()
            .map(|run| (run.start..run.end, run.deliveries));
        for (offsets, deliveries) in runs.chain([fresh]) {
            offsets.for_each(|offset| stored[usize::try_from(offset).unwrap()] = Some(deliveries));
        }
        let expected = self.model.iter().map(|state| match state {
            State::Available(deliveries) => Some(*deliveries),
            State::Locked { delivery, .. } => Some(delivery - 1),
            _ => None,
        });
        assert_eq!(stored, expected.collect::<Vec<_>>());
        let count = |wanted| self.model.iter().filter(|state| **state == wanted).count() as u64;
        let outcomes = [
            State::Accepted,
            State::Rejected,
            State::Exhausted,
            State::Deleted,
            State::Skipped,
        ];
        assert_eq!(
            progress.counts.outcomes().map(|(_, count)| count),
            outcomes.map(count)
        );
        assert_eq!(progress.counts.redeliveries, self.redeliveries);
        assert_eq!(
            progress.backlog(&(0..LOG_END)),
            stored.iter().flatten().count() as u64
        );
        let exhausted = progress
            .exhausted
            .iter()
            .flat_map(|run| run.first..=run.last);
        assert!(
            exhausted
                .clone()
                .all(|offset| self.model[usize::try_from(offset).unwrap()] == State::Exhausted)
        );
        assert!(
            progress.exhausted.len() == 100 || exhausted.count() as u64 == count(State::Exhausted)
        );
        assert_eq!(self.partition.in_flight(), self.held(|_| true).len() as u64);
        assert!(
            progress.backlog(&(0..progress.next)) <= 40,
            "the state is bounded"
        );
        assert!((0..OWNERS).all(|owner| self.held(|other| other == owner).len() <= 20));
        progress
    }
}

#[test]
fn random_histories_match_the_model() {
    let mut totals = [0; 5];
    for seed in 0..sq_sim::test_scale(8, 400) {
        let mut world = World::new(seed);
        let mut before = world.check();
        while before.start() < LOG_END {
            world.step();
            let after = world.check();
            let is_dirty = world.partition.take_dirty();
            assert!(
                is_dirty || before.counts.outcomes() == after.counts.outcomes(),
                "seed {seed}"
            );
            before = after;
        }
        for (total, (_, count)) in totals.iter_mut().zip(before.counts.outcomes()) {
            *total += count;
        }
    }
    assert!(!totals.contains(&0), "{totals:?}");
}

#[test]
fn a_record_that_stays_locked_holds_up_no_later_one() {
    let (config, mut partition) = (config(), SharePartition::new(Progress::default()));
    let log = [records(0, 0..100_000)];
    assert_eq!(
        partition
            .acquire((0, 1), &log, demand(500), at(&config, 0))
            .records,
        20
    );
    while partition.next_offset() < 100_000 {
        let got = partition.acquire((1, 2), &log, demand(500), at(&config, 0));
        let accepted = all(got.runs[0].0.clone(), Verdict::Accept);
        partition.acknowledge(1, &accepted, at(&config, 0)).unwrap();
    }
    let progress = partition.progress(0);
    assert_eq!((progress.start(), progress.unfinished.len()), (0, 1));
    assert_eq!(progress.backlog(&(0..100_000)), 20);
}

#[test]
fn a_given_up_record_is_unfinished_until_its_dead_letter_is_stored() {
    let (mut config, mut partition) = (config(), SharePartition::new(Progress::default()));
    config.dead_letter.topic = "dlq.t".into();
    let (log, at) = ([records(0, 0..100)], at(&config, 0));
    let mut deliver = |verdict| {
        let got = partition.acquire(
            (0, 1),
            &log,
            Demand {
                is_exact: true,
                ..demand(1)
            },
            at,
        );
        for (offsets, _) in got.runs {
            partition
                .acknowledge(0, &all(offsets, verdict), at)
                .unwrap();
        }
    };
    [
        Verdict::Gap,
        Verdict::Release,
        Verdict::Release,
        Verdict::Release,
    ]
    .into_iter()
    .for_each(&mut deliver);
    // Delivery stops once the records that wait have taken up all 40 locks.
    (0..60).for_each(|_| deliver(Verdict::Reject));
    let stored = partition.progress(0);
    assert_eq!(
        (stored.start(), stored.next(), stored.dead_letters()),
        (1, 41, 40)
    );
    assert_eq!((stored.counts.rejected, stored.counts.exhausted), (1, 0));

    let mut partition = SharePartition::new(stored);
    partition.trim(10);
    let due: Vec<_> = partition
        .dead_letters()
        .map(|(offset, why)| (offset, why.deliveries, why.is_rejected))
        .collect();
    assert_eq!(
        (&due[..2], due.len()),
        (&[(1, 3, false), (2, 1, true)][..], 40)
    );
    for offset in [1, 2, 2] {
        partition.finish_dead_letter(offset, 0);
    }
    let stored = partition.progress(0);
    assert_eq!(
        (
            stored.start(),
            stored.counts.rejected,
            stored.counts.exhausted
        ),
        (3, 2, 1)
    );
    assert_eq!(
        partition.acquire((0, 1), &log, demand(9), at).runs,
        [(41..43, 1)]
    );
}

#[test]
fn the_broker_makes_up_for_delays_and_interruptions() {
    let (config, mut partition) = (config(), SharePartition::new(Progress::default()));
    let log = [records(0, 0..1), records(1, 1..2), records(2, 2..3)];
    for owner in 0..3 {
        partition.acquire((owner, 3), &log, demand(1), at(&config, 0));
        partition.compensate(owner, 5_000, owner > 0);
    }
    partition.expire(at(&config, 34_999));
    assert_eq!(partition.in_flight(), 3);
    partition
        .acknowledge(2, &all(2..3, Verdict::Release), at(&config, 0))
        .unwrap();
    partition.expire(at(&config, 35_000));
    let got = partition.acquire((0, 1), &log, demand(9), at(&config, 0));
    assert_eq!(got.runs, [(0..1, 2), (1..2, 1), (2..3, 2)]);
}

#[test]
fn a_gap_of_any_size_is_one_step() {
    let (config, mut partition) = (config(), SharePartition::new(Progress::default()));
    let (far, content) = (1 << 60, Content::Deleted);
    let log = [
        Span {
            offsets: 0..far,
            content,
        },
        records(0, far..far + 2),
    ];
    let got = partition.acquire((0, 1), &log, demand(5), at(&config, 0));
    assert_eq!(got.runs, [(far..far + 2, 1)]);
    assert_eq!(partition.progress(0).counts.deleted, far);
}

#[test]
fn sessions_divide_the_locks() {
    let config = ShareConfig::default();
    let log: Vec<_> = (0..400)
        .map(|n| records(n, 10 * n as u64..10 * n as u64 + 10))
        .collect();
    let mut partition = SharePartition::new(Progress::default());
    let got = (0..39).map(|owner| {
        partition
            .acquire((owner, 39), &log, demand(500), at(&config, 0))
            .records
    });
    assert_eq!(got.collect::<Vec<_>>(), [50; 39]);
}

#[test]
fn malformed_acknowledgements_are_refused() {
    let parse = |batches: &[(i64, i64, &[i8])], may_renew| {
        let batches = batches.iter().map(|(first, last, types)| {
            let batch = AcknowledgementBatch::default()
                .with_first_offset(*first)
                .with_last_offset(*last);
            batch.with_acknowledge_types(types.to_vec())
        });
        Acknowledgement::parse(&batches.collect::<Vec<_>>(), may_renew)
    };
    let expected = [
        all(3..5, Verdict::Accept),
        all(5..6, Verdict::Renew),
        all(6..1 << 63, Verdict::Gap),
    ];
    assert_eq!(
        parse(&[(3, 5, &[1, 1, 4]), (6, i64::MAX, &[0])], true),
        Ok(expected.concat())
    );
    let alternating: Vec<_> = (0..10_001).map(|n| 1 + i8::from(n % 2 == 0)).collect();
    for batches in [
        &[(-1, 0, &[1][..])][..],
        &[(2, 1, &[1])],
        &[(0, 2, &[1, 1])],
        &[(0, 0, &[])],
        &[(0, 0, &[5])],
        &[(0, 0, &[4])],
        &[(0, 2, &[1]), (2, 3, &[1])],
        &[(0, 10_000, &alternating)],
    ] {
        assert!(parse(batches, false).is_err(), "{batches:?}");
    }
}
