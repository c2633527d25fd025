//! A future that goes on where there is news for it.
//!
//! A task goes on on its runtime's threads, so whoever has news for it first wakes one of them. The thread that
//! synced a batch, and has nothing else to do, sends the answer sooner than it wakes another to send it.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use sq_storage::log::AppendThreads;
use tokio::runtime::Handle;

type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The future's end, for the task that it is a part of. Dropped, it drops the future.
pub(super) struct Eager<T: Send + 'static>(Arc<Shared<T>>);

struct Shared<T> {
    runtime: Handle,
    state: Mutex<State<T>>,
}

struct State<T> {
    work: Stage<T>,
    /// Whether there is something that the future was not polled for yet.
    has_news: bool,
    /// Whom the future is a part of.
    task: Option<Waker>,
}

enum Stage<T> {
    Waiting(Work<T>),
    Polled,
    Done(T),
    /// It panicked, which is the task's affair.
    Panicked(Box<dyn Any + Send>),
    /// Nobody wants it any more.
    Over,
}

impl<T: Send + 'static> Eager<T> {
    /// A future of a task on the current runtime. It begins with the first [`poll`](Self::poll).
    pub(super) fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        let state = State {
            work: Stage::Waiting(Box::pin(work)),
            has_news: false,
            task: None,
        };
        Self(Arc::new(Shared {
            runtime: Handle::current(),
            state: Mutex::new(state),
        }))
    }

    /// Polls the future, unless somebody else does: then it is polled once more behind that.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<T> {
        let mut state = self.0.lock();
        state.has_news = true;
        match &mut state.task {
            Some(task) => task.clone_from(context.waker()),
            task => *task = Some(context.waker().clone()),
        }
        drop(state);
        while self.0.go_on() {}
        let mut state = self.0.lock();
        match std::mem::replace(&mut state.work, Stage::Over) {
            Stage::Done(output) => Poll::Ready(output),
            Stage::Panicked(panic) => {
                drop(state);
                resume_unwind(panic)
            }
            going_on => {
                state.work = going_on;
                Poll::Pending
            }
        }
    }
}

impl<T: Send + 'static> Drop for Eager<T> {
    fn drop(&mut self) {
        let _dropped_behind_the_lock = std::mem::replace(&mut self.0.lock().work, Stage::Over);
    }
}

impl<T: Send + 'static> Shared<T> {
    /// Polls the future if there is news and nobody else does. Whether there is more news since.
    fn go_on(self: &Arc<Self>) -> bool {
        let mut state = self.lock();
        if !state.has_news || !matches!(state.work, Stage::Waiting(_)) {
            return false;
        }
        state.has_news = false;
        let Stage::Waiting(mut work) = std::mem::replace(&mut state.work, Stage::Polled) else {
            return false;
        };
        drop(state);
        let waker = Waker::from(Arc::clone(self));
        let poll = || work.as_mut().poll(&mut Context::from_waker(&waker));
        let next = match catch_unwind(AssertUnwindSafe(poll)) {
            Ok(Poll::Pending) => Stage::Waiting(work),
            Ok(Poll::Ready(output)) => Stage::Done(output),
            Err(panic) => Stage::Panicked(panic),
        };
        let mut state = self.lock();
        if matches!(state.work, Stage::Over) {
            drop(state);
            return false;
        }
        state.work = next;
        state.has_news
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Send + 'static> Wake for Shared<T> {
    fn wake(self: Arc<Self>) {
        self.lock().has_news = true;
        let has_more = !AppendThreads::has_time() || {
            let _runtime = self.runtime.enter();
            self.go_on()
        };
        let mut state = self.lock();
        // What else there is to do is the task's, so that no more than one step is taken here.
        let is_over = !matches!(state.work, Stage::Waiting(_) | Stage::Polled);
        let task = (has_more || is_over).then(|| state.task.take()).flatten();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::thread;

    use sq_sim::InMemoryFileSystem;
    use sq_storage::log::{Append, Executor, Log, LogConfig};
    use sq_storage::{TopicName, WalConfig, WalWriter};
    use tokio::task::{JoinSet, yield_now};

    use super::super::reply::PendingResponse;
    use super::super::response_queue::{InFlight, ResponseQueue};
    use super::*;
    use crate::protocol::{self, ResponseBody, response};
    use crate::testing::{DIR, block_on, disk};
    use crate::util::budget::MemoryPermit;

    async fn log(threads: usize) -> Log<InMemoryFileSystem> {
        let fs = Arc::new(disk(1).await);
        let topic = TopicName::new("a").unwrap();
        let writer = WalWriter::new(fs, WalConfig::new(Path::new(DIR)), topic, 0);
        let config = LogConfig {
            executor: Executor::Threads(AppendThreads::start(threads).unwrap()),
            ..LogConfig::default()
        };
        Log::new(writer.await.unwrap(), config)
    }

    /// Appends a record, and says whether it went on on the thread that synced it.
    async fn append(log: &Log<InMemoryFileSystem>) -> bool {
        let record = Append::record(None, Some(b"a"), &[], 1).unwrap();
        log.submit(record).await.unwrap().await.unwrap();
        is_on_an_append_thread()
    }

    fn is_on_an_append_thread() -> bool {
        let thread = thread::current();
        thread
            .name()
            .is_some_and(|name| name.starts_with("sq-append"))
    }

    async fn eagerly<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
        let eager = Eager::new(work);
        std::future::poll_fn(|context| eager.poll(context)).await
    }

    /// Whether any of many attempts succeeds: an answer may be there before anybody waits, and then nobody is woken.
    async fn ever(mut attempt: impl AsyncFnMut() -> bool) -> bool {
        for _ in 0..10_000 {
            if attempt().await {
                return true;
            }
        }
        false
    }

    /// One batch at a time took half as long again as the disk did, for waking the thread that answered.
    #[test]
    fn the_thread_that_synced_goes_on() {
        block_on(async {
            let log = log(1).await;
            let went_on = async || {
                let log = log.clone();
                eagerly(async move { append(&log).await }).await
            };
            assert!(ever(went_on).await);
        });
    }

    /// The thread that synced a batch also answered what its client had asked for behind it, for as long as more
    /// was ready. Others' batches waited for a thread meanwhile.
    #[test]
    fn what_is_owed_behind_a_batch_is_the_tasks() {
        block_on(async {
            let log = log(1).await;
            let body = ResponseBody::ApiVersions(response::api_versions(0));
            let encoded = protocol::encode(0, 0, body).unwrap();
            let went_on = |log: Log<InMemoryFileSystem>| {
                let owing = ResponseQueue::<InMemoryFileSystem>::new(2);
                owing.push(InFlight {
                    owed: PendingResponse::ready(encoded.clone()),
                    memory: (MemoryPermit::nothing(), MemoryPermit::nothing()),
                });
                eagerly(async move {
                    let went_on = append(&log).await;
                    assert!(owing.pop().await.is_some());
                    assert!(!is_on_an_append_thread());
                    went_on
                })
            };
            assert!(ever(async || went_on(log.clone()).await).await);
        });
    }

    #[test]
    fn no_news_is_lost_whoever_brings_it() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .build()
            .unwrap();
        runtime.block_on(async {
            let log = log(2).await;
            let mut tasks = JoinSet::new();
            for task in 0..4 {
                let log = log.clone();
                tasks.spawn(eagerly(async move {
                    for at in 0..3000 {
                        append(&log).await;
                        if at % 4 == task {
                            yield_now().await;
                        }
                    }
                }));
            }
            tasks.join_all().await;
            assert_eq!(log.reader().end_offset(), 12_000);
        });
    }

    /// Whoever synced the batch has a log to go on with.
    #[test]
    fn a_panic_is_the_tasks() {
        block_on(async {
            let log = log(1).await;
            for _ in 0..20 {
                let log = log.clone();
                let task = tokio::spawn(eagerly(async move {
                    append(&log).await;
                    panic!("for the test");
                }));
                assert!(task.await.unwrap_err().is_panic());
            }
            append(&log).await;
        });
    }

    #[test]
    fn dropped_it_drops_its_future() {
        block_on(async {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let eager = Eager::new(async move {
                std::future::pending::<()>().await;
                drop(held);
            });
            assert!(eager.poll(&Context::from_waker(Waker::noop())).is_pending());
            assert_eq!(Arc::strong_count(&alive), 2);
            drop(eager);
            assert_eq!(Arc::strong_count(&alive), 1);
        });
    }
}
