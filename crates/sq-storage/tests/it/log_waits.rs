//! No wake-up is lost when waiters are cancelled.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use sq_sim::{Effect, Errno, Fault, Keep, OpKind, OsFileSystem, VirtualClock, poll_n_then_drop};
use sq_storage::log::{
    Append, AppendError, AppendHook, Executor, Log, LogConfig, Outcome, Pending, Stage,
};
use sq_storage::{Batch, SyncPolicy, TopicName, WalConfig, WalWriter};
use tokio::task::JoinHandle;

use crate::disk::Disk;
use crate::support::{Machine, Stop, assert_returns, block_on, value, values};

fn record(n: u64) -> Append {
    Append::record(None, Some(&value(n)), &[], n).unwrap()
}

/// A log with a queue of `queue_entries`, written by its callers.
async fn inline(machine: &Machine, queue_entries: u32) -> Log<Disk> {
    let config = LogConfig {
        queue_entries,
        ..LogConfig::default()
    };
    Log::new(machine.open().await, config)
}

/// Counts wake-ups.
#[derive(Default)]
struct Told(AtomicU32);

impl Told {
    fn times(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Wake for Told {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn poll<T>(future: Pin<&mut impl Future<Output = T>>, told: &Arc<Told>) -> Poll<T> {
    future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(told))))
}

/// Awaits a task that depends only on other tasks on this thread.
async fn soon<T>(task: JoinHandle<T>) -> T {
    for _ in 0..10_000 {
        if task.is_finished() {
            return task.await.unwrap();
        }
        tokio::task::yield_now().await;
    }
    panic!("it waits for ever");
}

/// A rejected append must release its queue slot, or appends after a close eventually wait forever.
#[test]
fn every_append_after_close_fails_with_closed() {
    block_on(async {
        let here = Executor::Runtime(tokio::runtime::Handle::current());
        for executor in [Executor::Inline, here] {
            let config = LogConfig {
                queue_entries: 2,
                executor,
                ..LogConfig::default()
            };
            let machine = Machine::new(1);
            let log = Log::new(machine.open().await, config);
            let append = |n| {
                let log = log.clone();
                tokio::spawn(async move { log.append(None, &value(n), &[], n).await })
            };
            // Some wait for room while it closes.
            let before: Vec<_> = (0..9).map(append).collect();
            tokio::task::yield_now().await;
            log.close().await.unwrap();
            let mut stored = 0;
            for task in before {
                stored += u64::from(soon(task).await.is_ok());
            }
            assert_eq!(log.reader().end_offset(), stored);
            for n in 0..9 {
                let told = soon(append(n)).await;
                assert!(matches!(told, Err(AppendError::Closed)), "{told:?}");
            }
        }
    });
}

/// An append hook whose entries are closures run during group commit.
struct Calls;

type Call = Box<dyn FnOnce() + Send>;

impl AppendHook<Disk> for Calls {
    type Entry = Call;
    type Staged = ();
    type Answer = ();

    fn bytes(_: &Call) -> usize {
        1
    }

    fn stage(&mut self, call: Call, _: u64, _: &mut Vec<Append>) -> Stage<(), ()> {
        call();
        Stage::Answer(())
    }

    fn settle(&mut self, (): (), _: Outcome<'_>) {}

    fn closed() {}
}

/// The first waiter may belong to a task that now awaits something else, so offering the lead only to it would hang
/// all.
#[test]
fn any_waiter_can_lead_the_next_group_commit() {
    let machine = Machine::new(2);
    let log = Log::with_hook(block_on(machine.open()), Calls, LogConfig::default());
    let told = [(); 3].map(|()| Arc::new(Told::default()));
    let waiting = Arc::new(Mutex::new(Vec::new()));
    let during_a_turn = {
        let (log, told, waiting) = (log.clone(), told.clone(), Arc::clone(&waiting));
        move || {
            for told in &told {
                let Poll::Ready(mut pending) = poll(pin!(log.enter(Box::new(|| ()))), told) else {
                    panic!("there is room");
                };
                assert!(poll(Pin::new(&mut pending), told).is_pending());
                waiting.lock().unwrap().push(pending);
            }
        }
    };
    log.enter_blocking(Box::new(during_a_turn));
    assert!(told.iter().all(|told| told.times() > 0));
    // The last waiter leads for all.
    let mut waiting = std::mem::take(&mut *waiting.lock().unwrap());
    block_on(waiting.pop().unwrap());
    for (mut pending, told) in waiting.into_iter().zip(&told) {
        assert!(poll(Pin::new(&mut pending), told).is_ready());
    }
}

/// A queue slot is granted but not used yet, so the next waiter finds nothing to write. It must be woken once there is.
#[test]
fn submitter_waiting_for_room_is_woken_when_there_is_work() {
    block_on(async {
        let machine = Machine::new(3);
        let log = inline(&machine, 1).await;
        let told = Arc::new(Told::default());
        let first = log.submit(record(0)).await.unwrap();
        let mut second = pin!(log.submit(record(1)));
        assert!(poll(second.as_mut(), &told).is_pending());
        assert_eq!(first.await.unwrap(), 0);
        // The second holds the slot but has not been polled yet.
        let third = tokio::spawn({
            let log = log.clone();
            async move { log.submit(record(2)).await.unwrap().await }
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let Poll::Ready(second) = poll(second, &told) else {
            panic!("it has room");
        };
        assert_eq!(soon(third).await.unwrap(), 2);
        assert_eq!(second.unwrap().await.unwrap(), 1);
    });
}

/// Wakers of finished waiters must not stay in the log and keep their tasks alive.
#[test]
fn finished_or_cancelled_submitter_leaks_no_waker() {
    block_on(async {
        let machine = Machine::new(4);
        for polls in 1.. {
            let log = inline(&machine, 1).await;
            let first = log.submit(record(0)).await.unwrap();
            let told = Arc::new(Told::default());
            let mut second = Box::pin(log.submit(record(1)));
            let got = (0..polls).find_map(|_| match poll(second.as_mut(), &told) {
                Poll::Ready(pending) => Some(pending.unwrap()),
                Poll::Pending => None,
            });
            drop(second);
            assert_eq!(Arc::strong_count(&told), 1, "{polls} polls");
            first.await.unwrap();
            if let Some(second) = got {
                second.await.unwrap();
                break;
            }
        }
    });
}

/// Two futures of one task wait for room: when one of them gives up, the other's waker stays.
#[test]
fn cancelling_one_submitter_keeps_the_others_waker() {
    block_on(async {
        let machine = Machine::new(5);
        let log = inline(&machine, 1).await;
        let told = Arc::new(Told::default());
        let first = log.submit(record(0)).await.unwrap();
        let mut holder = Box::pin(log.submit(record(1)));
        assert!(poll(holder.as_mut(), &told).is_pending());
        first.await.unwrap();
        let mut one = Box::pin(log.submit(record(2)));
        let mut other = Box::pin(log.submit(record(3)));
        assert!(poll(one.as_mut(), &told).is_pending());
        assert!(poll(other.as_mut(), &told).is_pending());
        drop(one);
        let before = told.times();
        let held = holder.await.unwrap();
        assert!(told.times() > before);
        other.await.unwrap().await.unwrap();
        held.await.unwrap();
    });
}

/// The next caller must finish a cancelled close, or the last records never become durable.
#[test]
fn cancelled_close_is_finished_by_the_next_caller() {
    for synced_beside in [false, true] {
        for polls in 1.. {
            let done = block_on(async {
                let mut machine = Machine::new(6);
                machine.config.sync = SyncPolicy::Every(Duration::from_secs(1));
                let log = inline(&machine, 100).await;
                let synced = log.clone();
                let synced = tokio::spawn(async move { synced.keep_synced().await });
                tokio::task::yield_now().await;
                for n in 0..3 {
                    log.append(None, &value(n), &[], n).await.unwrap();
                }
                // An abandoned append, queued before the close.
                drop(log.submit(record(3)).await.unwrap());
                let closed = poll_n_then_drop(log.close(), polls).await;
                if synced_beside {
                    soon(synced).await;
                } else {
                    synced.abort();
                    assert!(matches!(log.close().await, Err(AppendError::Closed)));
                }
                Stop::Power(Keep::None).strike(&machine.fs);
                let found = values(&machine.open().await.reader()).await;
                assert_eq!(found, [0, 1, 2, 3].map(value), "{polls} polls");
                closed.is_some()
            });
            if done {
                assert!(polls > 1);
                break;
            }
        }
    }
}

/// Appends on drop.
struct LastWord(Log<Disk>);

impl Drop for LastWord {
    fn drop(&mut self) {
        // A panic here would abort the process.
        let _ = self.0.append_blocking(None, b"so it ends", &[], 0);
    }
}

/// A group commit run while its thread unwinds from an unrelated panic must not close the log.
#[test]
fn unrelated_panic_does_not_poison_the_log() {
    let machine = Machine::new(7);
    let log = block_on(inline(&machine, 100));
    let last_word = LastWord(log.clone());
    let panicked = catch_unwind(AssertUnwindSafe(move || {
        let _last_word = last_word;
        panic!("as told");
    }));
    assert!(panicked.is_err());
    assert_eq!(log.append_blocking(None, b"no", &[], 0).unwrap(), 1);
}

/// With a virtual clock, a writer must not wait forever for more appends.
#[test]
fn group_commit_wait_ends_with_a_frozen_clock() {
    let dir = tempfile::tempdir().unwrap();
    // A writer waits for other callers only if its I/O never yields, as here.
    let fs = Arc::new(OsFileSystem::inline());
    let clock = Arc::new(VirtualClock::new());
    let topic = TopicName::new("orders").unwrap();
    let config = WalConfig::new(dir.path());
    let writer = block_on(WalWriter::with_clock(fs, config, topic, 7, clock)).unwrap();
    let log = Log::new(writer, LogConfig::default());
    assert_returns(move || {
        for n in 0..30 {
            // Alternate between two callers and one.
            let other = block_on(log.submit(record(n))).unwrap();
            let both = log.append_blocking(None, b"both", &[], 0).unwrap();
            let other = block_on(other).unwrap();
            let alone = log.append_blocking(None, b"alone", &[], 0).unwrap();
            assert_eq!([other, both, alone], [3 * n, 3 * n + 1, 3 * n + 2]);
        }
    });
}

/// Offsets are assigned when a group forms, so later appends cannot be stored if an earlier one fails.
#[test]
fn appends_grouped_after_a_failed_write_fail_too() {
    block_on(async {
        let machine = Machine::new(9).with_segment_bytes(4000);
        let log = inline(&machine, 100).await;
        log.append(None, b"first", &[], 0).await.unwrap();
        let batch = || Batch {
            payload: vec![vec![1; 3000].into()],
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        };
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        let mut gathered: Vec<Pending<Disk>> = Vec::new();
        for _ in 0..3 {
            // One per segment: only the first is ever written.
            gathered.push(log.submit(batch()).await.unwrap());
        }
        for pending in gathered {
            let told = pending.await;
            assert!(matches!(told, Err(AppendError::Failed { .. })), "{told:?}");
        }
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 1);
    });
}

/// Records the order of wake-ups.
struct Noted(usize, Arc<Mutex<Vec<usize>>>);

impl Wake for Noted {
    fn wake(self: Arc<Self>) {
        self.1.lock().unwrap().push(self.0);
    }
}

/// Callers are woken in offset order, so a layer that forwards results as they arrive keeps their order.
#[test]
fn waiters_are_woken_in_offset_order() {
    block_on(async {
        let machine = Machine::new(9);
        let executor = Executor::Runtime(tokio::runtime::Handle::current());
        let config = LogConfig {
            executor,
            ..LogConfig::default()
        };
        let log = Log::new(machine.open().await, config);
        let told = Arc::new(Mutex::new(Vec::new()));
        let mut waiting = Vec::new();
        for n in 0..20 {
            let mut pending = log.submit(record(n as u64)).await.unwrap();
            let waker = Waker::from(Arc::new(Noted(n, Arc::clone(&told))));
            let polled = Pin::new(&mut pending).poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
            waiting.push(pending);
        }
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(*told.lock().unwrap(), (0..20).collect::<Vec<_>>());
        for (n, pending) in (0..).zip(waiting) {
            assert_eq!(pending.await.unwrap(), n);
        }
    });
}
