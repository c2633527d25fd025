//! A single voter across shutdowns, crashes and power losses.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sq_sim::{
    Clock, Effect, Errno, Fault, InMemoryFileSystem, Op, OpKind, PathPattern, SyncFailure,
    SystemClock,
};
use sq_storage::journal::unjournaled;

use super::clients::{Client, Ids, Violation, broker};
use super::runtime::{self, Draws};
use super::support::{DIR, Stop, config};
use crate::ids::BrokerId;
use crate::log::{MetaLog, MetaLogConfig, SubmitError};
use crate::state::operation::Operation;

type Log = MetaLog;

const VOTE: &str = "/data/node/vote";
const JOURNAL: &str = "/data/node/log";

const LIVES: u64 = 6;
const CLIENTS: u8 = 3;

/// More than the disk faults in one process run.
const MAX_TRIES: u32 = 8;

/// The seeds to run. A disk that ignores syncs must be detected within `SEEDS_TO_NOTICE`.
fn seed_count() -> u64 {
    sq_sim::test_scale(4, 40)
}

const SEEDS_TO_NOTICE: u64 = 10;

/// The state that outlives process restarts.
struct World {
    draws: Draws,
    disk: InMemoryFileSystem,
    clients: Vec<Arc<Mutex<Client>>>,
    ids: Arc<Mutex<Ids>>,
    applied: Option<u64>,
    /// Whether this process run injects disk faults.
    is_failing: bool,
    seen: Seen,
}

/// Coverage counters, to check that the test exercises each case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seen {
    commands: u64,
    crashes: u64,
    crashed_starts: u64,
    failed_starts: u64,
    reopened: u64,
    removed: u64,
}

/// The result of a simulation.
struct End {
    outcome: Result<(), Violation>,
    trace: Vec<Op>,
    seen: Seen,
    found: [u32; 2],
}

/// Runs successive processes on one disk. `schedule` seeds the task order; syncs of `unsynced` paths are ignored.
fn lives(seed: u64, schedule: u64, unsynced: Option<&PathPattern>) -> End {
    let mut world = World {
        draws: Draws::new(seed),
        disk: InMemoryFileSystem::new(seed),
        clients: (0..CLIENTS)
            .map(|n| Arc::new(Mutex::new(Client::new(n, seed))))
            .collect(),
        ids: Arc::default(),
        applied: None,
        is_failing: false,
        seen: Seen::default(),
    };
    let outcome = (0..LIVES).try_for_each(|n| {
        if let Some(path) = unsynced {
            let ignored = Fault::new(Effect::IgnoreSync).path(path.clone());
            world.disk.inject(ignored.always());
        }
        let lived = runtime::run(schedule * LIVES + n, world.live(n));
        world.disk.clear_faults();
        world.draws.pick(&Stop::ALL).strike(&world.disk);
        lived.map_err(|violation| format!("seed {seed}, {schedule}, life {n}: {violation}"))
    });
    let found = world.clients.iter().map(|c| c.lock().unwrap().found);
    let found = found.fold([0, 0], |sum, found| [sum[0] + found[0], sum[1] + found[1]]);
    End {
        outcome,
        trace: world.disk.trace(),
        seen: world.seen,
        found,
    }
}

impl World {
    async fn live(&mut self, life: u64) -> Result<(), Violation> {
        self.draw_troubles();
        let Some(log) = self.start(life).await? else {
            return Ok(());
        };
        self.look(&log)?;
        let lived = self.work(&log).await;
        self.applied = self.applied.max(log.applied_index());
        self.seen.crashes += u64::from(self.disk.is_crashed());
        if self.draws.one_in(3) {
            log.shut_down().await;
        }
        lived
    }

    /// Draws the crash point and the disk faults before it.
    fn draw_troubles(&mut self) {
        let draws = &mut self.draws;
        match draws.below(4) {
            0 => self.disk.crash_after(draws.below(60)),
            1 | 2 => self.disk.crash_after(draws.below(1500)),
            _ => {}
        }
        self.is_failing = draws.one_in(3);
        if self.is_failing {
            let effect = match draws.below(4) {
                0 => Effect::Fail(Errno::Io),
                1 => Effect::FailAfterwards(Errno::NoSpace),
                _ => Effect::FailSync(draws.pick(&SyncFailure::ALL)),
            };
            let fault = Fault::new(effect).skip(draws.below(400));
            self.disk.inject(fault.times(1 + draws.below(4)));
        }
    }

    /// Starts the log; `None` if the process crashed first.
    async fn start(&mut self, life: u64) -> Result<Option<Log>, Violation> {
        let config = MetaLogConfig {
            store: config(life),
            snapshot_every: 40,
            ..MetaLogConfig::new(BrokerId(0), DIR)
        };
        let is_patient = self.draws.one_in(2);
        let mut tries = 0;
        loop {
            let fs = Arc::new(self.disk.for_this_process());
            let started = if is_patient {
                MetaLog::start(unjournaled(fs), config.clone()).await
            } else {
                MetaLog::open(unjournaled(fs), config.clone()).await
            };
            match started {
                Ok(log) => return Ok(Some(log)),
                Err(_) if self.disk.is_crashed() => {
                    self.seen.crashed_starts += 1;
                    return Ok(None);
                }
                // A transient disk fault.
                Err(_) if self.is_failing && tries < MAX_TRIES => {
                    tries += 1;
                    self.seen.failed_starts += 1;
                }
                Err(error) => return Err(format!("it does not start: {error}")),
            }
        }
    }

    /// Checks that every acknowledged or applied command survived.
    fn look(&self, log: &Log) -> Result<(), Violation> {
        let state = log.state();
        state.validate().map_err(|v| v.to_string())?;
        for client in &self.clients {
            client.lock().unwrap().look(&state)?;
        }
        self.ids.lock().unwrap().look(&state)?;
        let (before, now) = (self.applied, log.applied_index());
        if now < before {
            return Err(format!("{before:?} was applied, and {now:?} is"));
        }
        Ok(())
    }

    async fn work(&mut self, log: &Log) -> Result<(), Violation> {
        let commands = 40 + self.draws.below(200);
        let registered = Operation::RegisterBroker(broker(0));
        if !submits(log, &self.disk, &registered).await? {
            return Ok(());
        }
        let follower = runtime::spawn(follow(log.clone()));
        let mut tasks = Vec::new();
        for client in &self.clients {
            let worker = Worker {
                log: log.clone(),
                disk: self.disk.clone(),
                client: Arc::clone(client),
                ids: Arc::clone(&self.ids),
                draws: Draws::new(self.draws.next()),
                seen: Seen::default(),
            };
            tasks.push(runtime::spawn(worker.work(commands)));
        }
        for task in tasks {
            let seen = task.await.unwrap()?;
            self.seen.commands += seen.commands;
            self.seen.reopened += seen.reopened;
        }
        follower.abort();
        match follower.await {
            Ok(violation) => Err(violation),
            Err(_) => Ok(()),
        }
    }
}

/// Watches state changes and returns at the first invalid one.
async fn follow(log: Log) -> Violation {
    let mut states = log.watch();
    let mut last = (0, None);
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        let at = (state.revision(), log.applied_index());
        if let Err(violation) = state.validate() {
            return violation.to_string();
        }
        if at.0 < last.0 || at.1 < last.1 {
            return format!("{at:?} is applied after {last:?}");
        }
        last = at;
        drop(state);
        if states.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// One client during one process run.
struct Worker {
    log: Log,
    disk: InMemoryFileSystem,
    client: Arc<Mutex<Client>>,
    ids: Arc<Mutex<Ids>>,
    draws: Draws,
    seen: Seen,
}

impl Worker {
    async fn work(mut self, commands: u64) -> Result<Seen, Violation> {
        for _ in 0..commands {
            let outcome = if self.draws.one_in(4) {
                self.take_id().await?
            } else {
                self.change_topic().await?
            };
            match outcome {
                Ok(()) => self.seen.commands += 1,
                Err(_) if self.disk.is_crashed() => break,
                Err(error) => {
                    check_error(&error)?;
                    if !self.reopens().await? {
                        break;
                    }
                }
            }
        }
        Ok(self.seen)
    }

    async fn take_id(&self) -> Result<Result<(), SubmitError>, Violation> {
        let floor = self.ids.lock().unwrap().end();
        let submitted = Operation::AllocateProducerIds { count: 1 };
        Ok(match self.log.submit(submitted).await {
            Ok(ids) => Ok(self.ids.lock().unwrap().take(floor, &ids)?),
            Err(error) => Err(error),
        })
    }

    async fn change_topic(&self) -> Result<Result<(), SubmitError>, Violation> {
        let command = self.client.lock().unwrap().propose();
        let outcome = self.log.submit(command).await;
        let mut client = self.client.lock().unwrap();
        Ok(match outcome {
            Ok(applied) => Ok(client.hear(&Ok(applied))?),
            Err(SubmitError::Refused(refusal)) => Ok(client.hear(&Err(refusal))?),
            Err(error) => {
                if !matches!(error, SubmitError::Unknown(_)) {
                    client.withdraw();
                }
                Err(error)
            }
        })
    }

    /// Waits for the log to reopen and resolves the in-doubt command; false if the process crashed.
    async fn reopens(&mut self) -> Result<bool, Violation> {
        if !submits(&self.log, &self.disk, &Operation::NO_OP).await? {
            return Ok(false);
        }
        self.seen.reopened += 1;
        self.client.lock().unwrap().look(&self.log.state())?;
        Ok(true)
    }
}

/// Retries an idempotent command until it is applied; false if the process crashed.
async fn submits(
    log: &Log,
    disk: &InMemoryFileSystem,
    command: &Operation,
) -> Result<bool, Violation> {
    // The disk recovers within this many attempts.
    for _ in 0..MAX_TRIES {
        match log.submit(command.clone()).await {
            Ok(_) => return Ok(true),
            Err(_) if disk.is_crashed() => return Ok(false),
            Err(error) => check_error(&error)?,
        }
    }
    Err(format!("it does not run again, nor take {command:?}"))
}

/// Rejects errors that a disk fault cannot explain.
fn check_error(error: &SubmitError) -> Result<(), Violation> {
    match error {
        SubmitError::Unknown(_) | SubmitError::Unavailable(_) => Ok(()),
        other => Err(format!("a command failed with: {other}")),
    }
}

#[test]
fn acknowledged_commands_survive_any_crash_or_restart() {
    let mut seen = Seen::default();
    let mut found = [0, 0];
    for seed in 0..seed_count() {
        let end = lives(seed, seed, None);
        end.outcome.unwrap();
        seen.commands += end.seen.commands;
        seen.crashes += end.seen.crashes;
        seen.crashed_starts += end.seen.crashed_starts;
        seen.failed_starts += end.seen.failed_starts;
        seen.reopened += end.seen.reopened;
        seen.removed += removed(&end.trace);
        found = [found[0] + end.found[0], found[1] + end.found[1]];
    }
    assert!(seen.commands > seed_count() * 200, "{seen:?}");
    assert!(
        seen.crashes > seed_count() && seen.crashed_starts > seed_count() / 2,
        "{seen:?}"
    );
    assert!(
        sq_sim::test_scale(true, seen.failed_starts > 0 && seen.reopened > 0) && seen.removed > 0,
        "{seen:?}"
    );
    assert!(
        found.iter().all(|count| *count >= sq_sim::test_scale(0, 6)),
        "taken, not taken: {found:?}"
    );
}

/// How many files of the journal were removed.
fn removed(trace: &[Op]) -> u64 {
    let removals = trace.iter().filter(|op| op.kind == OpKind::RemoveFile);
    removals.filter(|op| op.path.starts_with(JOURNAL)).count() as u64
}

#[test]
fn a_run_is_deterministic_and_varies_with_the_schedule() {
    let mut traces = BTreeSet::new();
    for schedule in 0..sq_sim::test_scale(2, 4) {
        let (once, again) = (lives(1, schedule, None), lives(1, schedule, None));
        let differs = once.trace.iter().zip(&again.trace).find(|(a, b)| a != b);
        assert_eq!(differs, None, "schedule {schedule}");
        assert_eq!(once.trace.len(), again.trace.len());
        assert_eq!((once.seen, once.found), (again.seen, again.found));
        traces.insert(format!("{:?}", once.trace));
    }
    assert!(
        traces.len() > 1,
        "the seed of the schedule makes no difference"
    );
}

#[test]
fn the_simulation_detects_an_unsynced_vote_or_journal() {
    for path in [VOTE, JOURNAL] {
        let unsynced = PathPattern::Contains(path.to_owned());
        let noticed = (0..SEEDS_TO_NOTICE).find_map(|seed| {
            let outcome = lives(seed, seed, Some(&unsynced)).outcome;
            outcome.err()
        });
        assert!(noticed.is_some(), "{path}");
    }
}

/// Regression: openraft's timer woke an idle broker 13 times a second.
#[test]
fn an_idle_single_voter_sets_no_timer() {
    runtime::run(1, async {
        let fs = Arc::new(InMemoryFileSystem::new(1));
        let config = MetaLogConfig {
            store: config(1),
            ..MetaLogConfig::new(BrokerId(1), DIR)
        };
        let log = MetaLog::start(unjournaled(fs), config).await.unwrap();
        let before = runtime::timers();
        SystemClock.sleep(Duration::from_hours(1)).await;
        assert_eq!(runtime::timers(), before);
        drop(log);
    });
}
