//! Blocks the current thread on a future.

use std::cell::OnceCell;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}

thread_local! {
    static WAKER: OnceCell<Waker> = const { OnceCell::new() };
}

/// Blocks the thread until the future is done.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    block_on_begun(|_| (future, false))
}

/// Blocks the thread on the future that `begin` returns. If `begin` also returns `true`, it has registered the waker,
/// and the thread parks before the first poll.
pub(super) fn block_on_begun<F: Future>(begin: impl FnOnce(&Waker) -> (F, bool)) -> F::Output {
    with_waker(|waker| {
        let (future, waits) = begin(waker);
        // Disable tokio's cooperative budget: a forced yield would never resume on a blocked thread.
        let mut future = pin!(tokio::task::coop::unconstrained(future));
        let mut context = Context::from_waker(waker);
        if waits {
            std::thread::park();
        }
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return output;
            }
            std::thread::park();
        }
    })
}

/// Calls `work` with this thread's cached waker.
fn with_waker<T>(work: impl FnOnce(&Waker) -> T) -> T {
    let new = || Waker::from(Arc::new(Unpark(std::thread::current())));
    // Thread-locals may already be destroyed while the thread exits.
    let waker = WAKER.try_with(|waker| waker.get_or_init(new).clone());
    work(&waker.unwrap_or_else(|_| new()))
}
