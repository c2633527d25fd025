//! Runs a log's maintenance and file deletion in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_roll::Node;
use sq_roll::internal::maintenance_permit;
use sq_sim::Clock;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Error, Maintenance, Removal, WalWriter};
use tokio::runtime::Handle;

use crate::partition::{PartitionEnv, PartitionId};

/// The delay before a failed job is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Keeps a roll's file work away from the crossing record's response and the seal's metadata commit.
const ROLL_DELAY: Duration = Duration::from_millis(5);

/// The background tasks of one log.
pub(super) struct MaintenanceTasks {
    maintenance: MaintenanceTask<Maintenance<JournaledFileSystem>>,
    removal: MaintenanceTask<Removal<JournaledFileSystem>>,
    node: Node,
}

impl MaintenanceTasks {
    /// Also resumes file deletions that a restart interrupted.
    pub(super) fn start(
        env: &PartitionEnv,
        id: &PartitionId,
        writer: &WalWriter<JournaledFileSystem>,
    ) -> Self {
        let (clock, runtime) = (|| Arc::clone(&env.clock), || env.runtime.clone());
        let maintenance = writer.maintenance();
        let removal = writer.removal();
        let tasks = Self {
            maintenance: MaintenanceTask::new(id.clone(), maintenance, clock(), runtime()),
            removal: MaintenanceTask::new(id.clone(), removal, clock(), runtime()),
            node: env.node.clone(),
        };
        tasks.schedule_removal();
        tasks
    }

    pub(super) fn schedule_maintenance(&self, writer: &mut WalWriter<JournaledFileSystem>) {
        // The list of closed segments grows unless it is drained.
        let has_rolled = !writer.take_closed().is_empty();
        self.maintenance.schedule(has_rolled.then_some(&self.node));
    }

    pub(super) fn schedule_removal(&self) {
        self.removal.schedule(None);
    }
}

/// A queue of background jobs.
#[async_trait]
trait Work: Clone + Send + Sync + 'static {
    /// The name in log messages.
    const NAME: &str;

    fn is_pending(&self) -> bool;

    async fn run(&self) -> Result<(), Error>;

    /// The delay before pending jobs may run.
    fn due_in(&self) -> Option<Duration> {
        None
    }
}

#[async_trait]
impl Work for Maintenance<JournaledFileSystem> {
    const NAME: &str = "maintenance";

    fn is_pending(&self) -> bool {
        self.is_pending()
    }

    async fn run(&self) -> Result<(), Error> {
        self.run().await
    }

    fn due_in(&self) -> Option<Duration> {
        self.due_in()
    }
}

#[async_trait]
impl Work for Removal<JournaledFileSystem> {
    const NAME: &str = "removal of old segments";

    fn is_pending(&self) -> bool {
        self.is_pending()
    }

    async fn run(&self) -> Result<(), Error> {
        self.run().await
    }
}

/// Clears the running flag if the task panics, so that another can start.
struct Running(Arc<AtomicBool>);

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.store(false, Ordering::Release);
        }
    }
}

/// Spawns a task only while work is pending, so that idle partitions cost nothing.
struct MaintenanceTask<W> {
    id: PartitionId,
    work: W,
    clock: Arc<dyn Clock>,
    /// The runtime for the task, because the caller may be an append thread.
    runtime: Handle,
    is_running: Arc<AtomicBool>,
    /// Set by a roll, whose work waits for a permit of this node.
    rolled_on: Arc<Mutex<Option<Node>>>,
}

impl<W: Work> MaintenanceTask<W> {
    fn new(id: PartitionId, work: W, clock: Arc<dyn Clock>, runtime: Handle) -> Self {
        Self {
            id,
            work,
            clock,
            runtime,
            is_running: Arc::default(),
            rolled_on: Arc::default(),
        }
    }

    /// Starts a task if work is pending and none is running.
    fn schedule(&self, rolled_on: Option<&Node>) {
        if !self.work.is_pending() {
            return;
        }
        if let Some(node) = rolled_on {
            *self.rolled_on.lock() = Some(node.clone());
        }
        if self.is_running.swap(true, Ordering::AcqRel) {
            return;
        }
        let (has_rolled, rolled_on) = (rolled_on.is_some(), Arc::clone(&self.rolled_on));
        let (id, work) = (self.id.clone(), self.work.clone());
        let (clock, is_running) = (Arc::clone(&self.clock), Arc::clone(&self.is_running));
        let task = async move {
            let _until_it_panics = Running(Arc::clone(&is_running));
            // Let the responses to recent appends go first.
            tokio::task::yield_now().await;
            if has_rolled {
                clock.sleep(ROLL_DELAY).await;
            }
            loop {
                let node = rolled_on.lock().take();
                let mut permit = None;
                if let Some(node) = &node {
                    permit = maintenance_permit(node).await;
                }
                let done = work.run().await;
                drop(permit);
                let pause = match done {
                    Ok(()) => work.due_in().unwrap_or_default(),
                    Err(error) => {
                        tracing::warn!(%id, %error, "{} failed; retrying", W::NAME);
                        RETRY_AFTER
                    }
                };
                if !pause.is_zero() {
                    clock.sleep(pause).await;
                }
                // Pick up work that arrived in the meantime, unless another task already has.
                is_running.store(false, Ordering::Release);
                if !work.is_pending() || is_running.swap(true, Ordering::AcqRel) {
                    return;
                }
            }
        };
        // Detached: the task ends when no work is pending.
        let task = sq_sim::task::job(&*self.clock, "log_maintenance", task);
        drop(self.runtime.spawn(task));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use sq_sim::VirtualClock;
    use sq_storage::TopicName;

    use super::*;
    use crate::testing::{block_on, pass};

    #[derive(Clone, Default)]
    struct Panics {
        runs: Arc<AtomicU32>,
    }

    #[async_trait]
    impl Work for Panics {
        const NAME: &str = "a test";

        fn is_pending(&self) -> bool {
            self.runs.load(Ordering::Relaxed) < 2
        }

        async fn run(&self) -> Result<(), Error> {
            let runs = self.runs.fetch_add(1, Ordering::Relaxed);
            assert!(runs > 0, "{}", sq_sim::task::PLANNED_PANIC);
            Ok(())
        }
    }

    #[test]
    fn the_task_runs_again_after_a_panic() {
        // Regression: after a brief failure to spawn a thread, the partition's old segments were never removed.
        block_on(async {
            let id = PartitionId {
                topic: TopicName::new("t").unwrap(),
                partition: 0,
            };
            let (work, clock) = (Panics::default(), VirtualClock::new());
            let task =
                MaintenanceTask::new(id, work.clone(), Arc::new(clock.clone()), Handle::current());
            for runs in 1..3 {
                task.schedule(None);
                pass(&clock, Duration::from_secs(1)).await;
                assert_eq!(work.runs.load(Ordering::Relaxed), runs);
            }
        });
    }
}
