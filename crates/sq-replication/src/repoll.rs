//! Polls a future again at once if it wakes itself.
//!
//! Tokio takes such a wake-up for a yield, and wakes another worker thread to take the task over.
//! That is a system call and a context switch on the path of a lone append.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;

const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct Relay {
    flags: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.flags.fetch_or(WOKEN, Ordering::AcqRel) & POLLING == 0 {
            self.task.wake();
        }
    }
}

/// A wake-up during the second poll goes to the runtime, so other tasks get their turn.
pub(crate) async fn repolling<T>(mut future: Pin<&mut impl Future<Output = T>>) -> T {
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(Arc::clone(&relay));
    poll_fn(|cx| {
        relay.task.register(cx.waker());
        let cx = &mut Context::from_waker(&waker);
        relay.flags.swap(POLLING, Ordering::AcqRel);
        let first = future.as_mut().poll(cx);
        if relay.flags.swap(0, Ordering::AcqRel) & WOKEN == 0 || first.is_ready() {
            return first;
        }
        future.as_mut().poll(cx)
    })
    .await
}

#[tokio::test]
async fn only_every_second_wake_up_reaches_the_runtime() {
    use std::pin::pin;
    use std::task::Poll;
    for (wake_ups, expected) in [(0, 1), (1, 1), (2, 2), (5, 3)] {
        let (mut left, mut polls) = (0..wake_ups, 0);
        let waking = pin!(poll_fn(|cx| {
            left.next().map_or(Poll::Ready(()), |_| {
                cx.waker().wake_by_ref();
                Poll::Pending
            })
        }));
        let mut future = pin!(repolling(waking));
        poll_fn(|cx| {
            polls += 1;
            future.as_mut().poll(cx)
        })
        .await;
        assert_eq!(polls, expected);
    }
}
