//! How a partition's log is opened and closed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use sq_sim::FileSystem;
use sq_storage::WalConfig;
use sq_storage::log::{Executor, Log, LogConfig};
use tokio::sync::watch;

use super::local::append::Batches;
use super::local::backoff;
use super::local::open::{self, NotOpened, Opened};
use super::state::snapshot;
use super::{LifecycleState, Open, PartitionEnv, PartitionId, PartitionLimits, Shared};

/// Opens a log and hands it over, and is gone then.
struct Opener<F: FileSystem> {
    env: Arc<PartitionEnv<F>>,
    id: PartitionId,
    config: WalConfig,
    leader_epoch: i32,
    shared: Weak<Shared<F>>,
    gate: watch::Receiver<LifecycleState<F>>,
}

/// Begins to open a partition's log.
pub(super) fn begin<F: FileSystem>(
    env: Arc<PartitionEnv<F>>,
    id: PartitionId,
    config: WalConfig,
    leader_epoch: i32,
    shared: &Arc<Shared<F>>,
) {
    let runtime = env.runtime.clone();
    let opener = Opener {
        env,
        id,
        config,
        leader_epoch,
        shared: Arc::downgrade(shared),
        gate: shared.gate.subscribe(),
    };
    // It ends once the log is open, or once nobody wants it any more.
    drop(runtime.spawn(opener.run()));
}

impl<F: FileSystem> Opener<F> {
    /// A log that can't be opened is tried again after a pause, and after longer ones: what was short
    /// then, open files or memory, may be there now.
    async fn run(mut self) {
        let (mut pause, mut was_advised) = (backoff::FIRST, false);
        // While there is no log there is no leader, and some clients take a new one only if its epoch is greater.
        let after_none = self.leader_epoch + 1;
        while let Some(opened) = self.open_in_turn().await {
            let NotOpened { reason, advice } = match opened {
                Ok(opened) => return self.hand_over(opened).await,
                Err(error) => error,
            };
            tracing::error!(id = %self.id, reason, ?pause, "partition could not be opened");
            if let Some(advice) = advice.filter(|_| !was_advised) {
                tracing::error!(id = %self.id, "{advice}");
                was_advised = true;
            }
            let is_wanted = self.shared.upgrade().is_some_and(|s| s.fail(&reason));
            let env = Arc::clone(&self.env);
            if !is_wanted || self.unless_closed(env.clock.sleep(pause)).await.is_none() {
                return;
            }
            self.leader_epoch = after_none;
            pause = (pause * 2).min(backoff::LONGEST);
        }
    }

    /// Opens the log when it is its turn. `None` if the partition was closed before that: whoever closes it would
    /// else wait for all that are in front of it, and for an opening that is of use to nobody.
    async fn open_in_turn(&mut self) -> Option<Result<Opened<F>, NotOpened>> {
        let env = Arc::clone(&self.env);
        // The semaphore is never closed; should it be, opening goes on unbounded.
        let _permit = self.unless_closed(env.opening.acquire()).await?;
        // Thousands wait for their turn, and take no room for this until then.
        Some(Box::pin(self.open()).await)
    }

    async fn open(&self) -> Result<Opened<F>, NotOpened> {
        open::open(&self.env, &self.id, self.config.clone(), self.leader_epoch).await
    }

    /// Waits for something, unless the partition is closed or nobody has a handle of it: then `None`. There is no
    /// log yet, and so nothing to be ended.
    async fn unless_closed<T>(&mut self, awaited: impl Future<Output = T>) -> Option<T> {
        let is_closing = |gate: &LifecycleState<F>| matches!(gate, LifecycleState::Closing { .. });
        let output = tokio::select! {
            biased;
            // An error means that nobody has a handle; what this gives must not be kept, being a lock.
            closing = self.gate.wait_for(is_closing) => { drop(closing); None }
            output = awaited => Some(output),
        };
        if let (None, Some(shared)) = (&output, self.shared.upgrade()) {
            shared
                .gate
                .send_replace(LifecycleState::Closed { is_durable: true });
        }
        output
    }

    /// Gives the log to everybody.
    async fn hand_over(self, opened: Opened<F>) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let config = log_config(&self.env.limits, &self.env.appends.executor);
        let leader_epoch = opened.leader_epoch;
        let producers = Arc::clone(&opened.producers);
        let (intake, head) = Batches::new(self.env, self.id, self.shared, opened);
        let reader = intake.reader();
        let rolls = head.rolls();
        let log = Log::with_intake(head, intake, config);
        let open = Arc::new(Open {
            log,
            reader,
            rolls,
            producers,
        });
        if let Some(discard) = shared.open(&open, leader_epoch) {
            end(shared, open, discard).await;
        }
    }
}

fn log_config(limits: &PartitionLimits, executor: &Executor) -> LogConfig {
    LogConfig {
        queue_entries: u32::try_from(limits.queue_entries).unwrap_or(u32::MAX),
        queue_bytes: limits.queue_bytes,
        turn_bytes: limits.flush_bytes,
        executor: executor.clone(),
        ..LogConfig::default()
    }
}

impl<F: FileSystem> Shared<F> {
    /// Says that the log could not be opened. Whether it is still wanted.
    fn fail(&self, reason: &str) -> bool {
        let mut is_wanted = true;
        self.gate.send_modify(|gate| {
            is_wanted = !matches!(gate, LifecycleState::Closing { .. });
            *gate = if is_wanted {
                LifecycleState::Failed(reason.into())
            } else {
                LifecycleState::Closed { is_durable: true }
            };
        });
        self.waiters.wake();
        is_wanted
    }

    /// Gives the log to everybody, to be written in this epoch, unless it is to be closed: then this says how.
    fn open(&self, open: &Arc<Open<F>>, leader_epoch: i32) -> Option<bool> {
        // Held until the log is there: a batch is either refused and known to be, or queued.
        let mut refused = self.refused();
        if let Some(refused) = refused.take() {
            snapshot::lock(&open.producers)
                .table
                .take_over_failures(&refused);
        }
        let mut closing = None;
        self.gate.send_if_modified(|gate| {
            if let LifecycleState::Closing { discard } = gate {
                closing = Some(*discard);
                return false;
            }
            *gate = LifecycleState::Open(Arc::clone(open));
            self.leader_epoch.store(leader_epoch, Ordering::Release);
            true
        });
        self.waiters.wake();
        closing
    }
}

/// Lets nothing more be queued. Gives the log, which the caller is to [`end`], if it is open; whoever
/// is opening it does so otherwise.
pub(super) fn begin_to_close<F: FileSystem>(
    shared: &Shared<F>,
    discard: bool,
) -> Option<Arc<Open<F>>> {
    let mut open = None;
    shared.gate.send_if_modified(|gate| {
        if matches!(
            gate,
            LifecycleState::Closing { .. } | LifecycleState::Closed { .. }
        ) {
            return false;
        }
        if let LifecycleState::Open(log) =
            std::mem::replace(gate, LifecycleState::Closing { discard })
        {
            open = Some(log);
        }
        true
    });
    shared.waiters.wake();
    open
}

/// Ends the log behind everything that is queued.
pub(super) async fn end<F: FileSystem>(shared: Arc<Shared<F>>, open: Arc<Open<F>>, discard: bool) {
    let closed = open
        .log
        .with_writer(move |head, intake| {
            let head = head.take();
            Box::pin(async move {
                match head {
                    Some(head) if discard => head.abandon().await,
                    Some(head) => return intake.close(head).await,
                    None => {}
                }
                true
            })
        })
        .await;
    let _ = open.log.close().await;
    // An error means that a turn panicked, and everybody was told.
    let is_durable = closed.unwrap_or(true);
    shared
        .gate
        .send_replace(LifecycleState::Closed { is_durable });
}
