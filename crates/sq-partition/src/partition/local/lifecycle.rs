//! Opening and closing a local partition.

use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;
use sq_sim::task::{self, Backoff};
use sq_storage::WalConfig;
use sq_storage::log::{Executor, Log, LogConfig};
use sq_util::log_throttle::LogThrottle;
use tokio::sync::{mpsc, watch};

use super::append::Appender;
use super::offline::{Loss, Offline, OpenOutcome, Retry};
use super::open::{self, NotOpened, Opened};
use super::{LocalPartition, OpenLog, backoff, flush, uploaded};
use crate::partition::waiters::Waiters;
use crate::partition::{Leadership, PartitionEnv, PartitionId, Unavailable};

/// How long after the start requests wait for the log to open. They share one deadline, because
/// pipelined requests would otherwise add up their waits and outlast the client's timeout.
const OPEN_WAIT: Duration = Duration::from_secs(2);

/// How long after the start offset lookups wait for a log that is queued to open. It is below the
/// Java client's request timeout.
const QUEUE_WAIT: Duration = Duration::from_secs(20);

/// The leader of a partition that has no metadata log.
const STANDALONE_BROKER_ID: i32 = 1;

#[derive(Debug)]
pub(in crate::partition) enum LifecycleState {
    Opening,
    Open(Arc<OpenLog>),
    /// Opening failed and will be retried.
    Failed(Arc<str>),
    /// Draining the queue. With `discard` the log will be deleted and needs no sync.
    Closing {
        discard: bool,
    },
    Closed {
        is_durable: bool,
    },
}

impl LifecycleState {
    fn log(&self) -> Result<Arc<OpenLog>, Unavailable> {
        match self {
            Self::Opening => Err(Unavailable::Opening),
            Self::Open(open) => Ok(Arc::clone(open)),
            Self::Failed(reason) => Err(Unavailable::Failed(Arc::clone(reason))),
            Self::Closing { .. } | Self::Closed { .. } => Err(Unavailable::Closed),
        }
    }

    fn leadership(&self, env: &PartitionEnv, epoch: i32) -> Leadership {
        let metadata = env.metadata.as_ref();
        let broker = metadata.map_or(STANDALONE_BROKER_ID, |m| m.broker().0.cast_signed());
        Leadership {
            leader: (!matches!(self, Self::Failed(_))).then_some(broker),
            epoch,
            is_serving: matches!(self, Self::Open(_)),
        }
    }
}

impl LocalPartition {
    pub(crate) fn start(
        env: Arc<PartitionEnv>,
        id: PartitionId,
        config: WalConfig,
        leader_epoch: i32,
    ) -> Arc<Self> {
        let state = LifecycleState::Opening;
        let partition = Arc::new(Self {
            id,
            env: Arc::clone(&env),
            leadership_watch: watch::Sender::new(state.leadership(&env, leader_epoch)),
            waiters: Waiters::default(),
            bypass: Arc::default(),
            read_errors: LogThrottle::default(),
            config: watch::Sender::new(config),
            state: watch::Sender::new(state),
            leader_epoch: AtomicI32::new(leader_epoch),
            started_at: env.clock.now(),
            opening_since: OnceLock::new(),
            refused: Mutex::default(),
            returned_in: 0.into(),
            offline: Mutex::default(),
            appended_bytes: AtomicU64::new(0),
            cache_mode: Arc::default(),
            deleting: Arc::default(),
        });
        let opener = Opener {
            partition: Arc::downgrade(&partition),
            state: partition.state.subscribe(),
        };
        let opening = task::once(&*partition.env.clock, "partition_open", async move {
            opener.run(env, leader_epoch).await;
        });
        partition.env.runtime.spawn(opening);
        partition
    }

    pub(crate) fn leadership(&self) -> Leadership {
        let state = self.state.borrow();
        state.leadership(&self.env, self.leader_epoch.load(Ordering::Acquire))
    }

    pub(crate) fn log_now(&self) -> Result<Arc<OpenLog>, Unavailable> {
        self.state.borrow().log()
    }

    /// Waits for the first attempt to open the log.
    pub(crate) async fn log(&self) -> Result<Arc<OpenLog>, Unavailable> {
        match self.log_now() {
            Err(Unavailable::Opening) => {}
            log => return log,
        }
        let mut state = self.state.subscribe();
        let state = state
            .wait_for(|s| !matches!(s, LifecycleState::Opening))
            .await;
        state.map_err(|_| Unavailable::Closed)?.log()
    }

    /// Like [`log`](Self::log), but waits only until the open deadline.
    pub(crate) async fn log_soon(&self) -> Result<Arc<OpenLog>, Unavailable> {
        self.log_by(self.started_at + OPEN_WAIT).await
    }

    /// Like [`log_soon`](Self::log_soon), but does not count the time in the queue of opening logs.
    /// librdkafka requests the whole topic's metadata for each offset lookup that fails.
    pub(crate) async fn log_after_queue(&self) -> Result<Arc<OpenLog>, Unavailable> {
        let limit = self.started_at + QUEUE_WAIT;
        tokio::select! {
            biased;
            log = self.log_by(limit) => return log,
            // The semaphore is fair, so a permit means that every earlier opener has had one.
            _ = self.env.opening.acquire() => {}
        }
        let since = self.opening_since.get().copied();
        let since = since.unwrap_or_else(|| self.env.clock.now());
        self.log_by(limit.min(since + OPEN_WAIT)).await
    }

    async fn log_by(&self, deadline: Instant) -> Result<Arc<OpenLog>, Unavailable> {
        let clock = &self.env.clock;
        match self.log_now() {
            Err(Unavailable::Opening) if clock.now() < deadline => {}
            log => return log,
        }
        let left = deadline.saturating_duration_since(clock.now());
        tokio::select! {
            biased;
            log = self.log() => log,
            () = clock.sleep(left) => Err(Unavailable::Opening),
        }
    }

    /// Closes an open log in the background. A log that is still opening is closed by its opener.
    pub(crate) fn begin_close(self: &Arc<Self>, discard: bool) -> watch::Receiver<LifecycleState> {
        let mut log = Err(Unavailable::Closed);
        self.transition(|state| {
            log = state.log();
            if !matches!(log, Err(Unavailable::Closed)) {
                *state = LifecycleState::Closing { discard };
            }
        });
        if let Ok(open) = log {
            let closing = Arc::clone(self).close(open, discard);
            self.env
                .runtime
                .spawn(task::once(&*self.env.clock, "partition_close", closing));
        }
        self.state.subscribe()
    }

    /// Changes the state and notifies everything that depends on it.
    fn transition(&self, change: impl FnOnce(&mut LifecycleState)) {
        self.state.send_modify(change);
        self.bypass.shut();
        self.env.leadership_changes.fetch_add(1, Ordering::Release);
        self.leadership_watch.send_if_modified(|published| {
            let current = self.leadership();
            std::mem::replace(published, current) != current
        });
        self.waiters.wake();
    }

    /// Starts serving a recovered log, or closes it if a close was requested meanwhile.
    async fn serve(self: Arc<Self>, opened: Opened) {
        let Opened {
            head,
            state,
            leader_epoch,
        } = opened;
        let limits = &self.env.limits;
        let config = LogConfig {
            queue_entries: u32::try_from(limits.queue_entries).unwrap_or(u32::MAX),
            queue_bytes: limits.queue_bytes,
            turn_bytes: limits.flush_bytes,
            executor: Executor::Runtime(self.env.runtime.clone()),
            ..LogConfig::default()
        };
        let appender = Appender::new(&self, &head, Arc::clone(&state), leader_epoch);
        let open = Arc::new(OpenLog {
            reader: appender.reader.clone(),
            rolls: head.rolls(),
            log: Log::with_hook(head, appender, config),
            state,
        });
        let mut closing = None;
        {
            // Held across the transition, so that every batch is either recorded here or queued.
            let mut refused = self.refused.lock();
            if let Some(refused) = refused.take() {
                open.state.lock().producers.take_over_failures(&refused);
            }
            self.transition(|state| {
                if let LifecycleState::Closing { discard } = state {
                    closing = Some(*discard);
                } else {
                    *state = LifecycleState::Open(Arc::clone(&open));
                    self.leader_epoch.store(leader_epoch, Ordering::Release);
                }
            });
        }
        if let Some(discard) = closing {
            self.close(open, discard).await;
        }
    }

    /// Closes the log after everything that is queued.
    async fn close(self: Arc<Self>, open: Arc<OpenLog>, discard: bool) {
        if !discard && self.cache_mode.has_been_on() {
            self.wait_for_disk(&open).await;
        }
        let closed = open.log.with_writer(move |head, appender| {
            let head = head.take();
            Box::pin(async move {
                match head {
                    Some(head) if discard => head.abandon().await,
                    Some(head) => return flush::close(&appender.id, head).await,
                    None => {}
                }
                true
            })
        });
        // An error means that a group commit panicked, which has been reported.
        let is_durable = closed.await.unwrap_or(true);
        let _ = open.log.close().await;
        self.transition(|state| *state = LifecycleState::Closed { is_durable });
    }
}

fn is_deleted(env: &PartitionEnv, id: &PartitionId) -> bool {
    let metadata = env.metadata.as_ref();
    metadata.is_some_and(|metadata| metadata.partition_id(&id.topic, id.partition).is_none())
}

/// The task that opens a log. It ends early if the partition is closed or dropped.
struct Opener {
    partition: Weak<LocalPartition>,
    state: watch::Receiver<LifecycleState>,
}

impl Opener {
    /// Retries with backoff, since a shortage of descriptors or memory may pass.
    async fn run(mut self, env: Arc<PartitionEnv>, first_epoch: i32) -> Option<()> {
        let (mut pauses, mut epoch, mut was_advised) = (
            Backoff::new(backoff::FIRST, backoff::LONGEST),
            first_epoch,
            false,
        );
        let (mut channel, mut request) = (None, None::<Retry>);
        loop {
            let permit = self.unless_closed(env.opening.acquire()).await?;
            let accepts_loss = request.as_ref().is_some_and(|request| request.accepts_loss);
            // Boxed to keep the thousands of waiting tasks small.
            let (opened, outcome) = Box::pin(self.attempt(&env, epoch, accepts_loss)).await?;
            drop(permit);
            let partition = self.partition.upgrade()?;
            let reply = request.take().map(|request| request.reply);
            let NotOpened { reason, advice, .. } = match opened {
                Ok(opened) => {
                    Box::pin(partition.serve(opened)).await;
                    return reply?.send(outcome).ok();
                }
                Err(error) => error,
            };
            let (retries, requests) = channel.get_or_insert_with(|| mpsc::channel::<Retry>(1));
            *partition.offline.lock() = Some(Box::new(Offline {
                outcome: outcome.clone(),
                retries: retries.clone(),
            }));
            if let Some(reply) = reply {
                let _ = reply.send(outcome);
            }
            let pause = pauses.next_delay();
            // A topic that was deleted meanwhile has no storage error, and is about to be closed.
            if !is_deleted(&env, &partition.id) {
                tracing::error!(id = %partition.id, reason, ?pause, "partition could not be opened");
                if let Some(advice) = advice.filter(|_| !was_advised) {
                    tracing::error!(id = %partition.id, "{advice}");
                    was_advised = true;
                }
                partition.transition(|state| {
                    if !matches!(state, LifecycleState::Closing { .. }) {
                        *state = LifecycleState::Failed(reason.into());
                    }
                });
            }
            drop(partition);
            let asked = task::timeout(&*env.clock, pause, requests.recv());
            request = self.unless_closed(asked).await?.flatten();
            // After seeing no leader, some clients accept one only with a greater epoch.
            epoch = first_epoch + 1;
        }
    }

    /// Opens the log as it is. Only if that finds a loss, and it is accepted, is anything given up.
    async fn attempt(
        &self,
        env: &PartitionEnv,
        epoch: i32,
        accepts_loss: bool,
    ) -> Option<(Result<Opened, NotOpened>, OpenOutcome)> {
        let id = self.partition.upgrade()?.id.clone();
        let accepts_tail = (env.metadata.as_ref())
            .is_some_and(|metadata| metadata.take_lost_journal(&id.topic, id.partition));
        let mut accepted = None;
        loop {
            match self.open(env, epoch, accepted.as_ref()).await? {
                Ok(opened) => {
                    let outcome = accepted.map_or(OpenOutcome::Online, OpenOutcome::GaveUp);
                    return Some((Ok(opened), outcome));
                }
                Err(NotOpened {
                    loss: Some(loss), ..
                }) if accepted.is_none() && (accepts_loss || accepts_tail && loss.is_tail) => {
                    accepted = Some(loss);
                }
                Err(error) => {
                    let outcome = error.outcome();
                    return Some((Err(error), outcome));
                }
            }
        }
    }

    async fn open(
        &self,
        env: &PartitionEnv,
        epoch: i32,
        accepted: Option<&Loss>,
    ) -> Option<Result<Opened, NotOpened>> {
        let partition = self.partition.upgrade()?;
        partition.opening_since.get_or_init(|| env.clock.now());
        let (id, mut config) = (partition.id.clone(), partition.config.borrow().clone());
        drop(partition);
        loop {
            let opened = open::open(env, &id, config.clone(), epoch, accepted).await;
            if opened.is_ok()
                || config.serve_around_missing
                || !uploaded::covers_missing_segments(env, &id, &config).await
            {
                return Some(opened);
            }
            config.serve_around_missing = true;
        }
    }

    /// Waits for `awaited`. If the partition is closed first, completes the close and returns `None`.
    async fn unless_closed<T>(&mut self, awaited: impl Future<Output = T>) -> Option<T> {
        let is_closing = |state: &LifecycleState| matches!(state, LifecycleState::Closing { .. });
        let output = tokio::select! {
            biased;
            // The result holds the state's lock.
            closing = self.state.wait_for(is_closing) => { drop(closing); None }
            output = awaited => Some(output),
        };
        if let (None, Some(partition)) = (&output, self.partition.upgrade()) {
            partition.transition(|state| *state = LifecycleState::Closed { is_durable: true });
        }
        output
    }
}
