use std::sync::mpsc;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

use super::*;
use crate::task::{PLANNED_PANIC, rounds, start, supervised};
use crate::{Clock, SystemClock};

struct Costing(Cost);

impl Runnable for Costing {
    fn run_once(self: Arc<Self>) -> bool {
        false
    }

    fn cost(&self) -> &Cost {
        &self.0
    }
}

fn costing(micros: u64) -> Arc<dyn Runnable> {
    let cost = Cost::default();
    (0..100).for_each(|_| cost.record(Duration::from_micros(micros)));
    Arc::new(Costing(cost))
}

/// A queue with one active runner.
fn queue(workers: usize) -> Queue {
    let mut queue = Queue::new(workers);
    queue.let_workers_block();
    assert!(queue.join(Place::Worker, None));
    queue
}

/// Whether the runner makes the call itself. It is active again afterwards.
fn makes_call(queue: &mut Queue, place: Place, kind: CallKind, took: Duration) -> bool {
    queue.push_call(kind, Box::new(|| {}));
    let plan = queue.next(place, false, false, this_thread);
    let is_own = matches!(plan.step, Step::End(End::Call(_)));
    assert_eq!(plan.for_pool.len(), usize::from(!is_own));
    let place = if is_own { place } else { Place::Pool };
    assert!(queue.join(place, Some((kind, took))));
    is_own
}

fn two_workers() -> (Runtime, Arc<dyn Clock>) {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_time().build().unwrap();
    let clock = runtime.block_on(async { supervised(Arc::new(SystemClock)) });
    rounds(&*clock).unwrap().use_threads().unwrap();
    (runtime, clock)
}

#[test]
fn another_thread_is_woken_only_for_much_work_and_while_one_is_idle() {
    for (workers, costs, helpers) in [
        (4, vec![10; 15], 0),
        (4, vec![900], 0),
        (4, vec![900, 10], 1),
        (4, vec![10; 100], 3),
        (1, vec![10; 100], 0),
    ] {
        let mut queue = queue(workers);
        for cost in &costs {
            queue.push(costing(*cost));
        }
        let plans = (costs.iter()).map(|_| queue.next(Place::Worker, false, false, this_thread));
        assert_eq!(plans.filter_map(|plan| plan.helper).count(), helpers);
    }
}

#[test]
fn a_worker_makes_only_small_writes_and_only_while_the_disk_is_fast() {
    let (fast, slow) = (Duration::from_micros(200), Duration::from_millis(20));
    let mut queue = queue(2);
    let mut call = |kind, took| makes_call(&mut queue, Place::Worker, kind, took);
    assert!(!call(CallKind::Other, fast));
    assert!(call(CallKind::Synced, fast) && call(CallKind::Synced, slow));
    assert!(!call(CallKind::Synced, fast) && call(CallKind::Cached, fast));
    assert!((0..20).any(|_| call(CallKind::Synced, fast)));

    assert!(makes_call(&mut queue, Place::Pool, CallKind::Other, slow));
    let only = &mut self::queue(1);
    assert!(!makes_call(only, Place::Worker, CallKind::Synced, fast));
}

#[test]
fn one_worker_blocks_at_a_time_and_none_that_may_hold_a_task() {
    let mut queue = queue(3);
    let mut call = |must_yield| {
        queue.push_call(CallKind::Synced, Box::new(|| {}));
        let plan = queue.next(Place::Worker, must_yield, must_yield, this_thread);
        queue.note_start(this_thread());
        queue.join(Place::Worker, None);
        plan.for_pool.is_empty()
    };
    assert_eq!([true, false, false].map(&mut call), [false, true, false]);
}

#[tokio::test]
async fn the_end_of_a_round_follows_the_tasks_that_it_has_woken() {
    let (clock, (events, seen)) = (supervised(Arc::new(SystemClock)), mpsc::channel());
    let (last_events, own_clock) = (events.clone(), Arc::clone(&clock));
    let last = start(&*clock, async move {
        end_of_round().await;
        last_events.send("last").unwrap();
    });
    let first = start(&*clock, async move {
        let child = start(&*own_clock, async { "child" });
        events.send(child.await.unwrap()).unwrap();
    });
    assert_eq!((last.await, first.await), (Some(()), Some(())));
    assert_eq!(Vec::from_iter(seen), ["child", "last"]);
}

#[tokio::test]
async fn tasks_that_never_rest_or_that_panic_stop_no_other() {
    let clock = supervised(Arc::new(SystemClock));
    let _yielding = start(&*clock, async {
        loop {
            yield_now().await;
        }
    });
    let _waking = start(
        &*clock,
        poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        }),
    );
    let panicking = start(&*clock, async { panic!("{PLANNED_PANIC}") });
    assert_eq!(panicking.await, None::<()>);
    let calling = start(&*clock, call(CallKind::Synced, || 7));
    assert_eq!(calling.await.unwrap().unwrap(), 7);
    assert_eq!(tokio::spawn(async { 8 }).await.unwrap(), 8);
}

#[test]
fn a_cancellation_or_a_shutdown_drops_a_task_at_once() {
    let runtime = Builder::new_current_thread().build().unwrap();
    let (held, entered) = (Arc::new(()), runtime.enter());
    let clock = supervised(Arc::new(SystemClock));
    let holding = || {
        let held = Arc::clone(&held);
        start(&*clock, async move {
            std::future::pending::<()>().await;
            drop(held);
        })
    };
    drop(holding());
    assert_eq!(Arc::strong_count(&held), 1);
    let queued = costing(1);
    rounds(&*clock).unwrap().push(Arc::clone(&queued));
    drop((runtime.spawn(holding()), entered));
    drop(runtime);
    assert_eq!(
        (Arc::strong_count(&held), Arc::strong_count(&queued)),
        (1, 1)
    );
}

/// The call returns only once a timer, a task of tokio's and a yielding task have all gone on.
#[test]
fn a_call_that_hangs_holds_up_no_other_task() {
    for spent_budget in [0, 127, 128, 300] {
        let (runtime, clock) = two_workers();
        let ((sign, signs), own_clock) = (mpsc::channel(), Arc::clone(&clock));
        let hanging = start(&*clock, async move {
            let [a, b, c] = [sign.clone(), sign.clone(), sign];
            let _sleeper = start(&*own_clock, async move {
                SystemClock.sleep(Duration::from_millis(5)).await;
                a.send(())
            });
            let _yielder = start(&*own_clock, async move {
                let permits = Semaphore::new(1);
                for _ in 0..spent_budget {
                    drop(permits.acquire().await);
                }
                yield_now().await;
                b.send(())
            });
            tokio::spawn(async move { c.send(()) });
            let wait = move || (0..3).all(|_| signs.recv_timeout(Duration::from_mins(1)).is_ok());
            call(CallKind::Synced, wait).await.unwrap()
        });
        assert_eq!(runtime.block_on(hanging), Some(true));
    }
}

#[test]
fn no_wake_up_is_lost_among_workers_and_pool_threads() {
    let (runtime, clock) = two_workers();
    let kinds = [CallKind::Cached, CallKind::Synced, CallKind::Other];
    let (count, permit) = (crate::test_scale(300, 30_000), Arc::new(Semaphore::new(2)));
    let tasks = [0, 1, 2, 3, 4, 5, 6, 7].map(|task| {
        let permit = Arc::clone(&permit);
        start(&*clock, async move {
            let mut sum = 0;
            for n in 0..count {
                let _permit = permit.acquire().await;
                sum += call(kinds[(task + n) % 3], || 1).await.unwrap();
                if n % 5 == 0 {
                    yield_now().await;
                }
            }
            sum
        })
    });
    for task in tasks {
        assert_eq!(runtime.block_on(task), Some(count));
    }
}

#[test]
fn cached_writes_of_a_busy_round_share_their_threads() {
    let mut queue = queue(1);
    (0..100).for_each(|_| queue.push(costing(10)));
    let calls = (0..=100).map(|_| {
        queue.push_call(CallKind::Cached, Box::new(|| {}));
        let plan = queue.next(Place::Worker, false, false, this_thread);
        plan.for_pool.len()
    });
    assert_eq!(calls.sum::<usize>(), 2);
}

/// The call ends on a thread of the pool, which goes on with the loop.
#[test]
fn a_long_poll_lets_the_calls_of_its_round_start() {
    let (runtime, clock) = two_workers();
    let looping = start(&*clock, async {
        call(CallKind::Other, || {}).await.unwrap();
        let (sign, signs) = mpsc::channel();
        submit(CallKind::Other, Box::new(move || sign.send(()).unwrap()));
        while signs.try_recv().is_err() {
            cooperate().await;
        }
    });
    assert_eq!(runtime.block_on(looping), Some(()));
}
