//! Runs a future that mixes heavy work with waits, away from the threads that serve clients.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use sq_protocol::batch::decoding::Decoding;
use tokio::sync::Notify;

struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Makes each poll a job of `executor`, so that the future holds no thread while it waits, and can
/// be cancelled there. Returns `None` if it panicked.
pub(super) async fn offload<T: Send + 'static>(
    executor: &Decoding,
    mut future: BoxFuture<'static, T>,
) -> Option<T> {
    let woken = Arc::new(Woken(Notify::new()));
    loop {
        let waker = Waker::from(Arc::clone(&woken));
        let job = move || {
            let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
            (poll, future)
        };
        future = match executor.run(job).await? {
            (Poll::Ready(output), _) => return Some(output),
            (Poll::Pending, future) => future,
        };
        woken.0.notified().await;
    }
}

#[cfg(test)]
#[tokio::test]
async fn every_poll_runs_on_the_blocking_pool() {
    let thread = || std::thread::current().id();
    let executor = Decoding::default().with_own_limit(1);
    let (answer, answered) = tokio::sync::oneshot::channel();
    let work = Box::pin(async move {
        let before = thread();
        answered.await.unwrap();
        [before, thread()]
    });
    // The second job gets the only permit while the first waits for it.
    let second = executor.run(move || answer.send(()).unwrap());
    let (threads, _) = futures_util::future::join(offload(&executor, work), second).await;
    assert!(!threads.unwrap().contains(&thread()));
}
