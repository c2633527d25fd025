//! One replicated partition: its handle, and the task that leads it or waits to.

pub(crate) mod api;
mod failover;
mod followed;
mod forward;
mod handover;
mod leader;
pub(crate) mod reader;
pub(crate) mod recovery;
mod replay;
mod retention;
mod shared;
mod task;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use sq_meta::{BrokerId, PartitionId};
use sq_roll::{RollHistory, RollRecord};
use sq_storage::TopicName;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::model::committed::CommittedLog;
use crate::model::entry::Entry;
use api::{AppendError, LogConfig, LogError, Role, StateMachine, Status};
use leader::LeaderCell;
use shared::{Command, Proposal, Shared, View};

/// Uncommitted bytes of one partition. This bounds the tail that a failover copies.
const UNCOMMITTED_BYTES: u32 = 16 << 20;
/// What an entry is charged on top of its payload.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

/// A handle to a replicated partition. Every broker has one, whether or not it leads.
#[derive(Clone, Debug)]
pub struct ReplicatedLog {
    shared: Arc<Shared>,
    /// Bounded by `uncommitted_bytes`.
    commands: mpsc::UnboundedSender<Command>,
    cell: Arc<LeaderCell>,
    uncommitted_bytes: Arc<Semaphore>,
    /// Set in a handle that reads for another broker's leadership.
    followed: Option<Arc<CommittedLog>>,
}

/// A queued append. Dropping it does not cancel the append.
#[derive(Debug)]
pub struct PendingAppend(oneshot::Receiver<Result<u64, AppendError>>);

impl PendingAppend {
    /// Returns the entry's offset once every replica has stored it and all entries before it.
    ///
    /// # Errors
    /// [`AppendError`] says whether the entry can still commit.
    pub async fn committed(self) -> Result<u64, AppendError> {
        self.0.await.unwrap_or(Err(AppendError::NotLeader))
    }
}

impl ReplicatedLog {
    /// Starts the log's task. `is_new` means that no earlier process can have led the partition.
    pub(crate) fn start(
        context: Arc<Context>,
        (topic, id): (TopicName, PartitionId),
        config: LogConfig,
        machine: Arc<dyn StateMachine>,
        is_new: bool,
        stop: CancellationToken,
    ) -> Self {
        let history = RollHistory::new(
            context.node.clone(),
            topic.clone(),
            id.partition,
            config.roll.kept_records,
        );
        let status = Status {
            role: Role::Follower,
            leader: None,
            epoch: 0,
            log_start: 0,
            high_watermark: 0,
        };
        let shared = Arc::new(Shared {
            id,
            topic,
            context,
            machine,
            config: Mutex::new(config),
            view: watch::Sender::new(View {
                status,
                open: Vec::new(),
            }),
            wake: Notify::new(),
            history: Mutex::new(history),
            handovers: Mutex::default(),
            has_forwarded_alone: false.into(),
            is_forwarding: false.into(),
            has_cached: config.sync_interval.is_some().into(),
            written: Mutex::default(),
            summaries: Mutex::default(),
            recovery: Mutex::default(),
        });
        task::publish_role(&shared, Role::Candidate);
        let (commands, inbox) = mpsc::unbounded_channel();
        let cell = Arc::default();
        let task = task::run(Arc::clone(&shared), Arc::clone(&cell), inbox, is_new, stop);
        tokio::spawn(sq_sim::task::start(&*shared.context.clock, task));
        Self {
            shared,
            commands,
            cell,
            uncommitted_bytes: Arc::new(Semaphore::new(UNCOMMITTED_BYTES as usize)),
            followed: None,
        }
    }

    /// Queues an entry, waiting for room. Entries are stored in the order in which calls return.
    /// `memory` is dropped once the entry is committed or refused.
    ///
    /// With `expected_offset`, the entry is refused unless the log ends there. That keeps a writer
    /// with stale state from appending after another leader has.
    pub async fn append(
        &self,
        entry: Entry,
        expected_offset: Option<u64>,
        memory: impl Any + Send + Sync,
    ) -> PendingAppend {
        let context = &self.shared.context;
        let bytes = u32::try_from(entry.payload.len() + ENTRY_OVERHEAD_BYTES)
            .unwrap_or(u32::MAX)
            .min(UNCOMMITTED_BYTES);
        let own = Arc::clone(&self.uncommitted_bytes)
            .acquire_many_owned(bytes)
            .await;
        let node = Arc::clone(&context.uncommitted_bytes)
            .acquire_many_owned(bytes)
            .await;
        let (reply, outcome) = oneshot::channel();
        self.send(Command::Append(Proposal {
            entry,
            expected_offset,
            arrived: context.node.now(),
            reply,
            _memory: Box::new((memory, own, node)),
        }));
        PendingAppend(outcome)
    }

    /// Makes the committed entries durable, if the log has cached any.
    ///
    /// # Errors
    /// This broker has ceased to lead, or no replica could sync.
    pub async fn sync(&self) -> Result<(), LogError> {
        if !self.shared.has_cached.load(Ordering::Acquire) {
            return Ok(());
        }
        let (reply, outcome) = oneshot::channel();
        self.send(Command::Sync(reply));
        outcome.await.map_err(|_| LogError::NotLeader)?
    }

    /// The current role and offsets. A leader that may have been replaced reports as a follower.
    pub fn status(&self) -> Status {
        let mut status = self.shared.status();
        let is_current = || {
            self.shared.context.cluster.has_read_lease()
                && self
                    .shared
                    .chain()
                    .is_some_and(|chain| chain.epoch == status.epoch)
        };
        if status.role == Role::Leader && !is_current() {
            status.role = Role::Follower;
        }
        status
    }

    /// Like [`status`](Self::status), but cheaper: the role may be out of date.
    pub fn published(&self) -> Status {
        match &self.followed {
            Some(committed) => self.followed_status(committed),
            None => self.shared.status(),
        }
    }

    /// The status once this broker is no longer a candidate, which takes two seconds at most.
    pub async fn settled(&self) -> Status {
        let mut view = self.shared.view.subscribe();
        let _ = view
            .wait_for(|view| view.status.role != Role::Candidate)
            .await;
        self.status()
    }

    /// The current settings.
    pub fn config(&self) -> LogConfig {
        *self.shared.config.lock()
    }

    /// Applies new settings. A new replication factor rolls the log and starts repair.
    pub fn reconfigure(&self, config: LogConfig) {
        let caches = config.sync_interval.is_some();
        self.shared.has_cached.fetch_or(caches, Ordering::AcqRel);
        *self.shared.config.lock() = config;
        self.shared.context.work.repair.add(self.shared.id);
        self.wake();
    }

    /// The latest rolls that this broker made as the leader, oldest first.
    pub fn rolls(&self) -> Vec<Arc<RollRecord>> {
        self.shared.history.lock().records()
    }

    /// The latest handovers to this broker, oldest first.
    pub fn handovers(&self) -> Vec<Arc<RollRecord>> {
        self.shared.handovers.lock().iter().cloned().collect()
    }

    /// Whether this broker has just handed the log over, and passes appends on.
    pub fn is_forwarding(&self) -> bool {
        self.shared.is_forwarding.load(Ordering::Acquire)
    }

    /// Whether the last append was forwarded, with no other one near it. Its producer can then be sent to
    /// the new leader, without a later batch passing an earlier one.
    pub fn has_forwarded_alone(&self) -> bool {
        self.shared.has_forwarded_alone.load(Ordering::Acquire)
            && self.uncommitted_bytes.available_permits() == UNCOMMITTED_BYTES as usize
    }

    /// Whether this broker leads, and will roll the partition off `stopping` before that should exit.
    pub(crate) fn depends_on(&self, stopping: BrokerId) -> bool {
        let log = &self.shared;
        let is_on_it = |view: &View| {
            let mut open = view.open.iter();
            view.status.role == Role::Leader && open.any(|open| open.replicas.contains(stopping))
        };
        let can_leave = || {
            let (me, count) = (log.context.cluster.id(), self.config().replicas);
            log.context.health().can_roll_off(me, stopping, count)
        };
        let is_on_it = is_on_it(&log.view.borrow());
        is_on_it && log.is_in_use() && can_leave()
    }

    /// The recent rate of appends, if this broker leads.
    pub(crate) fn bytes_per_second(&self) -> Option<u64> {
        let rate = || {
            self.shared
                .written
                .lock()
                .bytes_per_second(self.shared.context.node.now())
        };
        (self.shared.status().role == Role::Leader).then(rate)
    }

    pub(crate) fn wake(&self) {
        self.cell.is_outdated.store(true, Ordering::SeqCst);
        self.shared.wake.notify_one();
    }

    pub(crate) fn transfer(&self, to: BrokerId) {
        self.send(Command::Transfer(to));
    }

    pub(crate) fn roll(&self, segment: u64) {
        self.send(Command::Roll(segment));
    }

    fn send(&self, command: Command) {
        self.cell.submit(command, &self.commands);
    }
}
