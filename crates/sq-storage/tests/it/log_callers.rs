//! Random threads and tasks with cancellation: every call completes. A failure prints its seed, which
//! reproduces runs without threads.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sq_sim::{Effect, Errno, Fault, Keep, OpKind, OsFileSystem, SyncFailure, poll_n_then_drop};
use sq_storage::log::{Append, AppendError, AppendThreads, Executor, Log, LogConfig, Pending};
use sq_storage::{SyncPolicy, TopicName, WalConfig, WalWriter};

use crate::disk::Disk;
use crate::support::{Machine, Stop, assert_returns, block_on, value, values};

const TASKS: u64 = 6;
const STEPS: u64 = 25;

type Task<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

struct Ready {
    is_woken: AtomicBool,
    thread: Thread,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.thread.unpark();
    }
}

/// Polls only woken tasks, in random order, until all are done.
fn run(rng: &mut StdRng, tasks: Vec<Task<'_>>, others_wake: bool) {
    let ready = || Ready {
        is_woken: AtomicBool::new(true),
        thread: std::thread::current(),
    };
    let with_ready = |task| (task, Arc::new(ready()));
    let mut tasks: Vec<_> = tasks.into_iter().map(with_ready).collect();
    while !tasks.is_empty() {
        let is_ready = |n: &usize| tasks[*n].1.is_woken.load(Ordering::SeqCst);
        let ready: Vec<_> = (0..tasks.len()).filter(is_ready).collect();
        let Some(n) = ready.choose(rng).copied() else {
            assert!(others_wake, "{} wait for ever", tasks.len());
            std::thread::park();
            continue;
        };
        let (task, ready) = &mut tasks[n];
        ready.is_woken.store(false, Ordering::SeqCst);
        let waker = Waker::from(Arc::clone(ready));
        if task
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_ready()
        {
            drop(tasks.swap_remove(n));
        }
    }
}

/// A caller that appends records with increasing numbers.
struct Caller<'a> {
    log: Log<Disk>,
    rng: StdRng,
    next: u64,
    /// The acknowledged offsets and their records.
    told: &'a Mutex<Vec<(u64, u64)>>,
}

impl Caller<'_> {
    fn record(&mut self) -> (u64, Append) {
        let id = self.next;
        self.next += 1;
        (id, Append::record(None, Some(&value(id)), &[], 0).unwrap())
    }

    fn tell(&self, id: u64, answer: &Result<u64, AppendError>) {
        if let Ok(offset) = answer {
            self.told.lock().unwrap().push((*offset, id));
        }
    }

    fn block(mut self) {
        for _ in 0..STEPS {
            let id = self.next;
            self.next += 1;
            let answer = self.log.append_blocking(None, &value(id), &[], 0);
            self.tell(id, &answer);
        }
    }

    async fn run(mut self) {
        let mut window: VecDeque<(u64, Pending<Disk>)> = VecDeque::new();
        for _ in 0..STEPS {
            let polls = self.rng.random_range(0..12);
            match self.rng.random_range(0..10) {
                0..4 => {
                    let (id, record) = self.record();
                    window.push_back((id, self.log.submit(record).await.unwrap()));
                }
                4..6 => {
                    if let Some((id, pending)) = window.pop_front() {
                        self.tell(id, &pending.await);
                    }
                }
                // Wait briefly, then move on to something else.
                6 => {
                    if let Some((id, mut pending)) = window.pop_back() {
                        match poll_n_then_drop(&mut pending, polls).await {
                            Some(answer) => self.tell(id, &answer),
                            None => window.push_back((id, pending)),
                        }
                    }
                }
                7 => drop(window.pop_front()),
                8 => {
                    let (id, record) = self.record();
                    let append = async { self.log.submit(record).await.unwrap().await };
                    if let Some(answer) = poll_n_then_drop(append, polls).await {
                        self.tell(id, &answer);
                    }
                }
                _ => drop(poll_n_then_drop(self.log.sync(), polls).await),
            }
        }
        for (id, pending) in window {
            self.tell(id, &pending.await);
        }
    }
}

async fn close(log: Log<Disk>, pause: usize, polls: usize) {
    for _ in 0..pause {
        tokio::task::yield_now().await;
    }
    let _ = poll_n_then_drop(log.close(), polls).await;
}

fn fault(rng: &mut StdRng) -> Fault {
    let fault = match rng.random_range(0..3) {
        0 => Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]),
        1 => Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::CreateNew]),
        _ => Fault::new(Effect::FailSync(*SyncFailure::ALL.choose(rng).unwrap())),
    };
    fault.skip(rng.random_range(0..40))
}

/// Runs one seed with `threads` threads beside the tasks. Returns the number of acknowledged records.
fn live(seed: u64, threads: u64, executor: Executor) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let bytes = *[900, 5_000, 40_000].choose(&mut rng).unwrap();
    let mut machine = Machine::new(seed).with_segment_bytes(bytes);
    // If a deferred sync fails, acknowledged records may be lost.
    let faults = match rng.random_range(0..3) {
        0 => 0,
        _ => rng.random_range(0..6),
    };
    if faults == 0 {
        machine.config.sync = SyncPolicy::Every(Duration::from_secs(1));
    }
    let config = LogConfig {
        queue_entries: rng.random_range(1..12),
        turn_bytes: rng.random_range(1..3_000),
        executor,
        ..LogConfig::default()
    };
    let log = Log::new(block_on(machine.open()), config);
    for _ in 0..faults {
        machine.fs.inject(fault(&mut rng));
    }
    let told = Mutex::new(Vec::new());
    let mut callers = (0..TASKS + threads).map(|who| Caller {
        log: log.clone(),
        rng: StdRng::seed_from_u64(rng.random()),
        next: who << 32,
        told: &told,
    });
    let mut tasks: Vec<Task<'_>> = Vec::new();
    for caller in callers.by_ref().take(TASKS as usize) {
        tasks.push(Box::pin(caller.run()));
    }
    let callers: Vec<_> = callers.collect();
    if rng.random_range(0..2) == 0 {
        let (pause, polls) = (rng.random_range(0..300), rng.random_range(1..12));
        tasks.push(Box::pin(close(log.clone(), pause, polls)));
    }
    std::thread::scope(|scope| {
        for caller in callers {
            scope.spawn(move || caller.block());
        }
        run(&mut rng, tasks, threads > 0);
    });
    // It may be half closed.
    machine.fs.clear_faults();
    let _ = block_on(log.close());
    drop(log);

    Stop::Power(Keep::Mixed).strike(&machine.fs);
    let found = block_on(async { values(&machine.open().await.reader()).await });
    let told = told.into_inner().unwrap();
    for (offset, id) in &told {
        assert_eq!(found[*offset as usize], value(*id), "at offset {offset}");
    }
    let id = |value: &Vec<u8>| -> u64 {
        let text = std::str::from_utf8(value).unwrap();
        text.split(' ').nth(1).unwrap().parse().unwrap()
    };
    let ids: Vec<_> = found.iter().map(id).collect();
    for who in 0..TASKS + threads {
        let its: Vec<_> = ids.iter().filter(|id| **id >> 32 == who).collect();
        assert!(its.is_sorted_by(|a, b| a < b), "the order of submission");
    }
    told.len()
}

fn live_all(seeds: std::ops::Range<u64>, threads: u64, executor: impl Fn(u64) -> Executor) {
    let mut told = 0;
    for seed in seeds {
        let executor = executor(seed);
        let work = move || live(seed, threads, executor);
        let lived = catch_unwind(AssertUnwindSafe(|| assert_returns(work)));
        told += lived.unwrap_or_else(|cause| {
            println!("seed {seed} failed");
            std::panic::resume_unwind(cause)
        });
    }
    assert!(told > 0);
    println!("{told} appends were acknowledged");
}

#[test]
fn every_call_completes_under_any_task_order() {
    live_all(0..sq_sim::test_scale(40, 400), 0, |_| Executor::Inline);
}

#[test]
fn every_call_completes_with_concurrent_threads() {
    let threads = Executor::Threads(AppendThreads::start(2).unwrap());
    live_all(0..sq_sim::test_scale(16, 100), 3, |seed| match seed % 2 {
        0 => Executor::Inline,
        _ => threads.clone(),
    });
}

#[test]
fn blocking_appends_complete_inside_a_runtime() {
    // A task yields after 128 operations, and the thread that would wake it is the one that it blocks.
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig::new(dir.path());
    let topic = TopicName::new("orders").unwrap();
    let fs = Arc::new(OsFileSystem::inline());
    let writer = block_on(WalWriter::new(fs, config, topic, 0)).unwrap();
    let log = Log::new(writer, LogConfig::default());
    let appends = async move {
        for offset in 0..500 {
            let appended = log.append_blocking(None, b"x", &[], 1);
            assert_eq!(appended.unwrap(), offset);
        }
    };
    assert_returns(|| block_on(appends));
}
