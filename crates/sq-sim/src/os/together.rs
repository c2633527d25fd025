//! Runs short calls on the blocking pool in groups, because waking a thread costs more than such a call.
//!
//! A call joins the last group that its thread has begun, until a pool thread takes that group. So a call that blocks
//! after all delays none that is made later.

use std::cell::RefCell;
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A larger burst is spread over several threads.
const MAX_CALLS: usize = 64;

type Call = Box<dyn FnOnce() + Send>;
/// Empty once a thread has taken it.
type Group = Mutex<Vec<Call>>;

thread_local! {
    static LAST_GROUP: RefCell<Weak<Group>> = const { RefCell::new(Weak::new()) };
}

/// Cancelling does not stop `work`.
pub(super) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    submit(Box::new(move || drop(sender.send(work()))));
    result.await.map_err(io::Error::other)
}

fn submit(call: Call) {
    if let Some(group) = LAST_GROUP.with_borrow(Weak::upgrade) {
        let mut calls = group.lock();
        if (1..MAX_CALLS).contains(&calls.len()) {
            return calls.push(call);
        }
    }
    let group = Arc::new(Mutex::new(vec![call]));
    LAST_GROUP.set(Arc::downgrade(&group));
    let run_all: Call = Box::new(move || {
        let calls = std::mem::take(&mut *group.lock());
        for call in calls {
            call();
        }
    });
    drop(tokio::task::spawn_blocking(run_all));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_burst_shares_turns_and_keeps_its_order() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(1).build().unwrap();
        let _entered = runtime.enter();
        let ((release, released), (done, order)) = (mpsc::channel::<()>(), mpsc::channel());
        runtime.spawn_blocking(move || released.recv());
        for number in 0..=MAX_CALLS {
            let (done, other) = (done.clone(), done.clone());
            submit(Box::new(move || done.send(Some(number)).unwrap()));
            if number == 0 {
                runtime.spawn_blocking(move || other.send(None));
            }
        }
        drop((release, done));
        let expected = (0..MAX_CALLS).map(Some).chain([None, Some(MAX_CALLS)]);
        assert!(order.into_iter().eq(expected));
    }

    #[tokio::test]
    async fn a_call_that_blocks_delays_no_later_one() {
        let ((release, released), (began, has_begun)) = (mpsc::channel::<()>(), mpsc::channel());
        submit(Box::new(move || {
            began.send(()).unwrap();
            released.recv().unwrap();
        }));
        has_begun.recv().unwrap();
        assert_eq!(run(|| 7).await.unwrap(), 7);
        release.send(()).unwrap();
    }
}
