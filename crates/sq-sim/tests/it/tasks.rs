//! Supervised tasks, in virtual time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use sq_sim::task::{self, PLANNED_PANIC, PanicCheck};
use sq_sim::{Clock, SystemClock};

fn new_clock() -> Arc<dyn Clock> {
    task::supervised(Arc::new(SystemClock))
}

/// The name, panics and stopped count of each task.
fn counts(clock: &dyn Clock) -> Vec<(&'static str, u64, u64)> {
    let all = clock.task_supervisor().unwrap().statuses();
    all.iter()
        .map(|task| (task.name, task.panics, task.stopped))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn restarts_back_off_up_to_a_limit_and_recover_after_a_long_run() {
    let (clock, starts) = (new_clock(), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&starts);
    let running = task::restarting(&clock, "a", move || {
        seen.lock().unwrap().push(SystemClock.now());
        let run = seen.lock().unwrap().len();
        assert!(run > 1, "{PLANNED_PANIC}");
        async move {
            if run == 12 {
                SystemClock.sleep(Duration::from_mins(1)).await;
            }
            assert!(run == 13, "{PLANNED_PANIC}");
        }
    });
    assert_eq!(counts(&*clock), [("a", 0, 0)]);
    running.await;
    let starts = starts.lock().unwrap();
    let tenths: Vec<_> = starts
        .windows(2)
        .map(|at| (at[1] - at[0]).as_millis() / 100)
        .collect();
    assert_eq!(tenths, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300, 601]);
    assert_eq!(counts(&*clock), [("a", 12, 0)]);
}

#[tokio::test]
async fn only_a_panic_stops_a_task_and_only_on_its_broker() {
    let (clock, other) = (new_clock(), new_clock());
    task::once(&*clock, "a", async { panic!("{PLANNED_PANIC}") }).await;
    task::job(&*clock, "b", async { panic!("{PLANNED_PANIC}") }).await;
    task::once(&*other, "a", async {}).await;
    drop(task::once(&*other, "a", std::future::pending()));
    assert_eq!(
        counts(&*task::supervised(clock)),
        [("a", 1, 1), ("b", 1, 0)]
    );
    assert_eq!(counts(&*other), [("a", 0, 0)]);
}

#[tokio::test]
async fn panics_of_jobs_and_children_count_for_their_task() {
    let (_check, clock) = (PanicCheck::begin(), new_clock());
    let fail = || -> u8 { panic!("{PLANNED_PANIC}") };
    let parent = async move {
        assert_eq!(task::isolate(async { fail() }).await, None);
        let child = task::spawn(async move { task::spawn(async move { fail() }).await });
        assert!(child.await.unwrap().unwrap_err().is_panic());
        task::report_blocking(tokio::task::spawn_blocking(fail).await.unwrap_err());
    };
    task::once(&*clock, "a", parent).await;
    task::spawn(async move { fail() }).await.unwrap_err();
    assert_eq!(counts(&*clock), [("a", 3, 0)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[should_panic(expected = "background tasks panicked: [\"a: a bug\"]")]
async fn an_unplanned_panic_on_another_thread_fails_the_test() {
    let (_check, clock) = (PanicCheck::begin(), new_clock());
    task::spawn(task::job(&*clock, "a", async { panic!("a bug") }))
        .await
        .unwrap();
}
