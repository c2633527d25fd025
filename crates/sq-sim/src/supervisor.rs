//! Catches, logs and counts the panics of one broker's tasks. [`task`](crate::task) starts them.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::rounds::Rounds;

/// The message of a panic that a test causes on purpose. A [`PanicCheck`] ignores it.
pub const PLANNED_PANIC: &str = "planned panic";

pub(crate) type Payload = Box<dyn Any + Send>;
type Messages = Mutex<Vec<String>>;

thread_local! {
    /// The task that this thread is polling.
    static CURRENT: RefCell<Scope> = const { RefCell::new(Scope(None)) };
    static CHECK: RefCell<Weak<Messages>> = const { RefCell::new(Weak::new()) };
}

/// The named tasks of one broker.
#[derive(Debug)]
pub struct Supervisor {
    records: Mutex<BTreeMap<&'static str, Arc<Record>>>,
    check: Weak<Messages>,
    pub(crate) rounds: Option<Rounds>,
}

/// The totals of all tasks with one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskStatus {
    /// The name in logs and metrics.
    pub name: &'static str,
    /// Includes the panics of their jobs and child tasks.
    pub panics: u64,
    /// The tasks that a panic has ended until the broker restarts.
    pub stopped: u64,
}

/// What follows a panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnPanic {
    /// The task starts again after a backoff.
    Restart,
    /// The task stays stopped.
    Stop,
    /// One job of the task fails, and the others continue.
    FailJob,
    /// A child task ends, and its join handle returns an error.
    FailChild,
}

#[derive(Debug, Default)]
struct Record {
    name: &'static str,
    panics: AtomicU64,
    stopped: AtomicU64,
    /// Indexed by [`OnPanic`].
    injected: [AtomicBool; 4],
    check: Weak<Messages>,
}

impl Supervisor {
    pub(crate) fn new(rounds: Option<Rounds>) -> Self {
        Self {
            rounds,
            records: Mutex::default(),
            check: CHECK.with_borrow(Weak::clone),
        }
    }

    pub(crate) fn scope(&self, name: &'static str) -> Scope {
        let new = || {
            Arc::new(Record {
                name,
                check: self.check.clone(),
                ..Record::default()
            })
        };
        Scope(Some(Arc::clone(
            self.records.lock().entry(name).or_insert_with(new),
        )))
    }

    /// Every task that has been started, in the order of their names.
    pub fn statuses(&self) -> Vec<TaskStatus> {
        let status = |record: &Arc<Record>| TaskStatus {
            name: record.name,
            panics: record.panics.load(Relaxed),
            stopped: record.stopped.load(Relaxed),
        };
        self.records.lock().values().map(status).collect()
    }

    /// For tests: causes one planned panic, at the next poll of a part of this task that has this policy.
    pub fn inject_panic(&self, name: &'static str, policy: OnPanic) {
        if let Some(flag) = self.scope(name).injected(policy) {
            flag.store(true, Relaxed);
        }
    }
}

/// The named task that some work belongs to, if any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope(Option<Arc<Record>>);

impl Scope {
    pub(crate) fn current() -> Self {
        // A destructor may spawn a task while its thread exits.
        CURRENT
            .try_with(|scope| scope.borrow().clone())
            .unwrap_or_default()
    }

    fn injected(&self, policy: OnPanic) -> Option<&AtomicBool> {
        self.0.as_ref()?.injected.get(policy as usize)
    }

    /// Runs `work` as a part of this task. The panic hook still prints a panic's location.
    pub(crate) fn enter(&mut self, policy: OnPanic, work: &mut dyn FnMut()) -> Result<(), Payload> {
        let is_injected = self
            .injected(policy)
            .is_some_and(|flag| flag.load(Relaxed) && flag.swap(false, Relaxed));
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, self));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            assert!(!is_injected, "{PLANNED_PANIC}");
            work();
        }));
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, self));
        outcome.inspect_err(|payload| self.report(policy, payload))
    }

    pub(crate) fn report(&self, policy: OnPanic, payload: &Payload) {
        let Some(record) = &self.0 else { return };
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let cause = text
            .or(payload.downcast_ref::<&str>().copied())
            .unwrap_or("unknown");
        record.panics.fetch_add(1, Relaxed);
        record
            .stopped
            .fetch_add((policy == OnPanic::Stop).into(), Relaxed);
        let result = match policy {
            OnPanic::Restart => "it will start again",
            OnPanic::Stop => "it stays stopped until the broker is restarted",
            OnPanic::FailJob | OnPanic::FailChild => "one of its jobs failed",
        };
        tracing::error!(
            task = record.name,
            cause,
            "a background task panicked; {result}"
        );
        if let Some(check) = record.check.upgrade().filter(|_| cause != PLANNED_PANIC) {
            check.lock().push(format!("{}: {cause}", record.name));
        }
    }
}

/// Fails a test, when dropped, if a task had an unplanned panic. It covers the brokers that this
/// thread starts while it exists, on whichever threads their tasks run.
#[derive(Debug)]
#[must_use]
pub struct PanicCheck(Arc<Messages>);

impl PanicCheck {
    /// Starts the check, or joins the one that this thread has.
    pub fn begin() -> Self {
        let messages = CHECK.with_borrow(Weak::upgrade).unwrap_or_default();
        CHECK.set(Arc::downgrade(&messages));
        Self(messages)
    }

    /// Takes the task name and message of each panic so far, for a caller that reports them itself.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Default for PanicCheck {
    fn default() -> Self {
        Self::begin()
    }
}

impl Drop for PanicCheck {
    fn drop(&mut self) {
        // Not taken: tokio hides this assertion if a task drops the check, so the other holders repeat it.
        let panics = self.0.lock().clone();
        assert!(
            panics.is_empty() || std::thread::panicking(),
            "background tasks panicked: {panics:?}"
        );
    }
}
