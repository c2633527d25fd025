//! The loaded state of one state log partition, and the event loop that drives its [`Machine`].
//!
//! A request changes memory at once, and its response waits until the log has caught up. If an
//! append fails, the shard is dropped with all waiting responses, so no client sees lost state.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use rand::rngs::StdRng;
use sq_partition::follower::Handover;
use sq_security::Principal;
use sq_sim::{Clock, Instant};
use sq_util::accounts::{self, Accounts, Charge};
use sq_util::log_throttle::LogThrottle;
use tokio::sync::{mpsc, oneshot};

use super::host::Host;
use super::state_log::{BATCH_BYTES, LogPartition, Replayed, StateLog};

/// A snapshot starts when the log has grown by this much, or by the size of the state if larger.
const SNAPSHOT_AFTER_BYTES: usize = 512 << 10;

/// A quiet log gains a segment with each roll by age and each new leader, and only a snapshot deletes them.
const SNAPSHOT_AFTER: Duration = Duration::from_hours(7 * 24);

/// Requests wait while this part of the memory limit is queued for the log, within the bounds below.
const QUEUE_DIVISOR: usize = 64;
const MIN_QUEUED_BYTES: usize = 1 << 20;
const MAX_QUEUED_BYTES: usize = 16 << 20;

static ANONYMOUS: LazyLock<Principal> = LazyLock::new(Principal::anonymous);

pub(super) type Job<M> = Box<dyn FnOnce(&mut Shard<M>) + Send>;

/// A state machine whose records a state log stores.
pub(crate) trait Machine: Sized + Send + 'static {
    /// What its shards share.
    type Shared: Send + Sync;
    /// Its section of the settings, and its name in messages.
    const NAME: &str;
    /// The name of a shard's task.
    const TASK: &str;

    fn new(rng: StdRng) -> Self;
    /// Applies a record value from the log. An empty one is a barrier.
    fn replay(&mut self, value: &[u8]) -> Result<()>;
    /// Runs after the last record. With `has_gaps`, damaged ones were skipped.
    fn resume(shard: &mut Shard<Self>, has_gaps: bool);
    /// When [`expire`](Self::expire) must be called next.
    fn deadline_ms(&self) -> u64;
    fn expire(shard: &mut Shard<Self>);
    /// Estimated memory use.
    fn bytes(&self) -> usize;
    /// One key's part of that.
    fn charge(&mut self, key: &str) -> Option<&mut Charge>;
    /// The first key after `after`, and the record values of its whole state.
    fn snapshot_next(&self, after: Option<&str>) -> Option<(String, Vec<Vec<u8>>)>;
}

/// The settings that every state log has.
pub(super) struct LogSettings {
    pub(super) partitions: u32,
    pub(super) memory_bytes: usize,
    pub(super) memory_ceiling_bytes: usize,
    pub(super) skip_damaged_records: bool,
}

/// Shared by all shards of one coordinator.
pub(super) struct Env<M: Machine> {
    pub(super) broker_id: i32,
    pub(super) log: LogSettings,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) expiry_clock: sq_roll::internal::ExpiryClock,
    pub(super) host: Arc<dyn Host>,
    pub(super) shared: M::Shared,
    pub(super) used_bytes: AtomicUsize,
    /// The least that was in use since a shard was last loaded.
    pub(super) loaded_bytes: parking_lot::Mutex<usize>,
    /// The keys of anonymous clients, and those not used since their load, are in no account.
    pub(super) accounts: Accounts,
    pub(super) memory_warnings: LogThrottle,
}

impl<M: Machine> Env<M> {
    /// The memory limit in force.
    pub(super) fn limit_bytes(&self) -> usize {
        let mut loaded = self.loaded_bytes.lock();
        *loaded = self.used_bytes.load(Relaxed).min(*loaded);
        sq_config::raised_limit(
            self.log.memory_bytes,
            self.log.memory_ceiling_bytes,
            *loaded,
        )
    }
}

/// A snapshot rewrites one key at a time, between ordinary records.
enum Snapshot {
    Idle,
    Writing {
        start: u64,
        last_key: Option<String>,
    },
    Committing {
        start: u64,
        end: u64,
    },
}

pub(crate) struct Shard<M: Machine> {
    pub(super) env: Arc<Env<M>>,
    pub(super) machine: M,
    pub(super) log: StateLog,
    /// An earlier append may still commit after the load. A barrier before the first record
    /// detects that without storing anything that was derived from stale state.
    needs_barrier: bool,
    snapshot: Snapshot,
    loaded_at: Instant,
    /// This shard's share of `Env::used_bytes`.
    used_bytes: usize,
    /// What the user of the running job holds, if the job is for one key.
    user_bytes: Option<usize>,
    /// Background work. It ends with the shard.
    pub(super) tasks: FuturesUnordered<BoxFuture<'static, Job<M>>>,
    /// Responses, each with the offset up to which the log must be committed first.
    responses: VecDeque<(u64, Box<dyn FnOnce() + Send>)>,
}

/// The state of a shard that another broker is about to hand over, without its last records.
pub(super) struct Preloaded<M> {
    /// The epoch that the handover ends.
    pub(super) epoch: i32,
    machine: M,
    replayed: Replayed,
}

impl<M: Machine> Preloaded<M> {
    pub(super) async fn load(offer: Handover, rng: StdRng) -> Result<Self> {
        let (mut machine, mut replayed) =
            (M::new(rng), Replayed::none(offer.reader.start_offset()));
        loop {
            let batches = offer.reader.read(replayed.offset, BATCH_BYTES).await?;
            if batches.is_empty() {
                let epoch = offer.epoch;
                return Ok(Self {
                    epoch,
                    machine,
                    replayed,
                });
            }
            replayed.add(batches, &mut |value| machine.replay(value))?;
        }
    }
}

impl<M: Machine> Shard<M> {
    pub(super) async fn load(
        env: Arc<Env<M>>,
        partition: Arc<dyn LogPartition>,
        preloaded: Option<Preloaded<M>>,
        rng: StdRng,
    ) -> Result<Self> {
        let start = partition.start_offset()?;
        // A trim may have deleted the records that removed some of that state.
        let (mut machine, replayed) = match preloaded.filter(|p| p.replayed.offset >= start) {
            Some(preloaded) => (preloaded.machine, preloaded.replayed),
            None => (M::new(rng), Replayed::none(start)),
        };
        let (clock, skip_damaged) = (Arc::clone(&env.clock), env.log.skip_damaged_records);
        let mut replay = |value: &[u8]| machine.replay(value);
        let log = StateLog::load(partition, clock, skip_damaged, replayed, &mut replay).await?;
        let mut shard = Self {
            loaded_at: env.clock.now(),
            env,
            machine,
            log,
            needs_barrier: true,
            snapshot: Snapshot::Idle,
            used_bytes: 0,
            user_bytes: None,
            tasks: FuturesUnordered::new(),
            responses: VecDeque::new(),
        };
        let has_gaps = shard.log.has_gaps();
        if has_gaps {
            // The barrier's commit starts the snapshot that deletes the damaged records.
            shard.log.push(Vec::new());
        }
        shard.count_loaded();
        M::resume(&mut shard, has_gaps);
        Ok(shard)
    }

    fn count_loaded(&mut self) {
        self.write([]);
        let mut loaded = self.env.loaded_bytes.lock();
        let (used, limit) = (self.env.used_bytes.load(Relaxed), self.env.log.memory_bytes);
        *loaded = used;
        if used > limit {
            tracing::warn!(
                used,
                limit,
                "the stored state exceeds {}.memory_bytes; give the broker more memory",
                M::NAME
            );
        }
    }

    /// Serves jobs until an append fails.
    pub(super) async fn run(mut self, mut jobs: mpsc::Receiver<Job<M>>) -> anyhow::Error {
        let (clock, loaded_at) = (Arc::clone(&self.env.clock), self.loaded_at);
        // Reads the clock when first polled, because the task may be held up before that.
        let sleep_until = async |at_ms| {
            let left = Duration::from_millis(at_ms).saturating_sub(clock.now() - loaded_at);
            clock.sleep(left).await;
        };
        let (mut timer_ms, mut timer) = (None, Box::pin(sleep_until(0)));
        loop {
            let deadline_ms = self.machine.deadline_ms();
            if timer_ms.replace(deadline_ms) != Some(deadline_ms) {
                timer.set(sleep_until(deadline_ms));
            }
            // Sessions must not expire while heartbeats are held back.
            let has_room = self.has_room();
            tokio::select! {
                biased;
                result = self.log.progress() => match result {
                    Ok(()) => self.on_log_progress(),
                    Err(error) => return error,
                },
                () = &mut timer, if has_room => {
                    timer_ms = None;
                    if self.run_queued(&mut jobs) {
                        M::expire(&mut self);
                    }
                }
                Some(job) = jobs.recv(), if has_room => {
                    job(&mut self);
                    self.run_queued(&mut jobs);
                }
                Some(job) = self.tasks.next() => job(&mut self),
            }
        }
    }

    /// Whether the log may take more records. A small request can write a large one.
    pub(super) fn has_room(&self) -> bool {
        let share = self.env.log.memory_bytes / QUEUE_DIVISOR;
        self.log.queued_bytes() < share.clamp(MIN_QUEUED_BYTES, MAX_QUEUED_BYTES)
    }

    /// Runs the jobs that are queued now. Returns false if some have to wait for the log.
    fn run_queued(&mut self, jobs: &mut mpsc::Receiver<Job<M>>) -> bool {
        for _ in 0..jobs.len() {
            if !self.has_room() {
                return false;
            }
            if let Ok(job) = jobs.try_recv() {
                job(self);
            }
        }
        true
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from((self.env.clock.now() - self.loaded_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Runs a job with the memory that the user of `key` may take. With `user`, the key becomes that user's.
    pub(super) fn run_for(
        &mut self,
        key: &str,
        user: Option<&Principal>,
        job: impl FnOnce(&mut Self),
    ) {
        let accounts = &self.env.accounts;
        let account = match user {
            Some(user) => (*user != *ANONYMOUS).then(|| accounts.of(user.as_str())),
            None => self.machine.charge(key).and_then(|c| c.account().cloned()),
        };
        self.user_bytes = Some(match &account {
            Some(account) => account.held_bytes(),
            None => self
                .env
                .used_bytes
                .load(Relaxed)
                .saturating_sub(accounts.held_bytes()),
        });
        job(self);
        self.user_bytes = None;
        if let Some(charge) = user.and_then(|_| self.machine.charge(key))
            && charge.account().map(Arc::as_ptr) != account.as_ref().map(Arc::as_ptr)
        {
            *charge = Charge::new(account.as_ref(), charge.bytes());
        }
    }

    /// Work that has begun may use half as much as the headroom, on top of what other users took of it.
    pub(super) fn finishing_bytes(&self) -> usize {
        let (used, limit) = (self.env.used_bytes.load(Relaxed), self.env.limit_bytes());
        let headroom = accounts::headroom_bytes(limit);
        let others = used.saturating_sub(self.user_bytes.unwrap_or(used));
        limit
            .saturating_add(headroom / 2 + others.min(headroom))
            .saturating_sub(used)
    }

    pub(super) fn free_bytes(&self) -> usize {
        let (used, limit) = (self.env.used_bytes.load(Relaxed), self.env.limit_bytes());
        let warnings = &self.env.memory_warnings;
        if used > limit - limit / 10 && warnings.should_log(self.env.clock.now()).is_some() {
            tracing::warn!(
                used,
                limit,
                "{0} memory is nearly full; use fewer {0} ids or raise {0}.memory_bytes",
                M::NAME
            );
        }
        let ceiling = limit.saturating_add(accounts::headroom_bytes(limit));
        let own = self.user_bytes.unwrap_or(used);
        accounts::allowance(ceiling.saturating_sub(used), own, used).max(limit.saturating_sub(used))
    }

    /// Queues the records of a transition, and accounts for its memory.
    pub(super) fn write(&mut self, values: impl IntoIterator<Item = Vec<u8>>) {
        let before = std::mem::replace(&mut self.used_bytes, self.machine.bytes());
        self.env
            .used_bytes
            .fetch_add(self.used_bytes.wrapping_sub(before), Relaxed);
        for value in values {
            if std::mem::take(&mut self.needs_barrier) {
                self.log.push(Vec::new());
            }
            self.log.push(value);
        }
    }

    /// Makes the next response wait for a synced append that starts after this call. That proves
    /// that the state is durable, and that no other broker has taken over.
    pub(super) fn confirm(&mut self) {
        if !self.log.has_queued() {
            self.log.push(Vec::new());
        }
        self.log.require_sync();
    }

    /// Sends a response once everything that it may depend on is committed.
    pub(super) fn respond<T: Send + 'static>(&mut self, reply: oneshot::Sender<T>, response: T) {
        let send = move || drop(reply.send(response));
        if self.log.committed_offset() == self.log.next_offset() {
            send();
        } else {
            self.responses
                .push_back((self.log.next_offset(), Box::new(send)));
        }
    }

    fn on_log_progress(&mut self) {
        let committed = self.log.committed_offset();
        while let Some((_, send)) = self
            .responses
            .pop_front_if(|(offset, _)| *offset <= committed)
        {
            send();
        }
        let is_due = self.log.has_gaps()
            || self.log.age() > SNAPSHOT_AFTER
            || self.log.growth_bytes() > SNAPSHOT_AFTER_BYTES.max(self.machine.bytes());
        self.snapshot = match std::mem::replace(&mut self.snapshot, Snapshot::Idle) {
            Snapshot::Idle if is_due => self.write_snapshot(committed, None),
            Snapshot::Writing { start, last_key } => self.write_snapshot(start, last_key),
            unchanged => unchanged,
        };
        if let Snapshot::Committing { start, end } = self.snapshot
            && end <= committed
        {
            self.log.trim(start);
            self.snapshot = Snapshot::Idle;
        }
    }

    /// Queues about half a batch of state, so that a large snapshot does not hold up commits.
    fn write_snapshot(&mut self, start: u64, mut last_key: Option<String>) -> Snapshot {
        let limit = (self.log.queued_bytes() + BATCH_BYTES / 2).min(2 * MAX_QUEUED_BYTES);
        while self.log.queued_bytes() < limit {
            let Some((id, records)) = self.machine.snapshot_next(last_key.as_deref()) else {
                return Snapshot::Committing {
                    start,
                    end: self.log.next_offset(),
                };
            };
            self.write(records);
            last_key = Some(id);
        }
        Snapshot::Writing { start, last_key }
    }
}

impl<M: Machine> Drop for Shard<M> {
    fn drop(&mut self) {
        self.env.used_bytes.fetch_sub(self.used_bytes, Relaxed);
    }
}
