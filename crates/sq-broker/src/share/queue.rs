//! A partition that a share group reads on this broker, and the fetches that wait for its records.
//!
//! Fetches take records in the order of their arrival, from the batches that the queue's task has read.
//! Each change wakes only the next fetch, or the task.
//!
//! Rules:
//! - Confirm an acknowledgement only once the coordinator has synced it under the token of this leader's load. Another
//!   leader would deliver the record again.
//!   Checked by `an_acceptance_survives_a_power_loss_and_a_lost_tail_hides_no_new_record` and
//!   `only_the_last_load_writes_and_no_delayed_write_undoes_a_later_one`.
//! - Deliver nothing to a new session before that token is checked, and nothing while the progress cannot be stored. It
//!   may be outdated.
//!   Checked by `a_reset_reaches_a_leader_that_has_the_partition_loaded` and
//!   `nothing_is_confirmed_or_delivered_while_the_progress_cannot_be_stored`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_config::{IsolationLevel, ShareConfig};
use sq_coordinator::share::{
    Acknowledgement, Acquired, Demand, GivenUp, Key, Moment, Owner, Progress, SharePartition,
};
use sq_sim::{Clock, Instant};
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::{Notify, Semaphore, watch};

use super::presence::{LONG_WAIT_MS, Presence, Report};
use super::read::Cache;
use super::read_size::ReadSize;

/// How soon the client of a fetch without records is expected to send the next.
const RETURN_MS: u64 = 1_000;

/// How long a fetch lets a partition's load or read keep that partition's turn.
pub(crate) const TURN_MS: u64 = 100;

/// How long a queue that no session needs may take to load.
const LOAD_MS: u64 = 10_000;

/// What a queue's task knows at a tick.
pub(super) struct Tick {
    pub(super) config: Option<ShareConfig>,
    /// How long the broker has stood still.
    pub(super) stalled_ms: u64,
    /// How long a cache may be unused.
    pub(super) cache_ms: u64,
}

pub(super) struct Queue {
    pub(super) key: Key,
    pub(super) leader_epoch: i32,
    /// Shared by the group's queues.
    pub(super) read_turns: Arc<Semaphore>,
    clock: Arc<dyn Clock>,
    started: Instant,
    state: Mutex<State>,
    /// These wake the task.
    pub(super) reads: Arc<Notify>,
    pub(super) writes: Notify,
    pub(super) dead_letters: Notify,
    /// The last version that the coordinator has confirmed. It closes when the task ends.
    stored: watch::Receiver<u64>,
}

struct State {
    /// `None` until it is loaded.
    partition: Option<SharePartition>,
    config: ShareConfig,
    cache: Option<Cache>,
    cache_used_ms: u64,
    /// Since when a read is wanted, until it ends.
    read_wanted_ms: Option<u64>,
    read_size: ReadSize,
    /// The session of the last fetch since the last tick.
    last_fetcher: Option<Owner>,
    /// Until then, a client whose fetch got no records is expected back.
    expected_until_ms: u64,
    /// The end of the readable offsets, as the task last saw it.
    log_end: u64,
    read_error: Option<ResponseError>,
    dead_letter_error: Option<String>,
    /// By order of arrival.
    waiters: BTreeMap<u64, Waiter>,
    /// The attached sessions, and the last report that their locks have followed.
    sessions: BTreeMap<Owner, (Arc<Presence>, Report)>,
    /// The last number that a waiter or an owner got.
    last_number: u64,
    /// Rises with each change that must be stored, and each check of the token.
    version: u64,
    stored_version: u64,
    is_dirty: bool,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The last write failed. Work on records might have to be repeated, so none are delivered.
    Failing,
    Closed,
}

struct Waiter {
    owner: Owner,
    checked_version: u64,
    wake: Arc<Notify>,
}

/// Records that are locked for a response.
pub(crate) struct Delivery {
    pub(crate) acquired: Acquired,
    pub(crate) records: Bytes,
    pub(crate) memory: MemoryPermit,
}

impl State {
    fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// The first waiter that may lock a record.
    fn next_waiter(&self) -> Option<(&u64, &Waiter)> {
        let partition = self
            .partition
            .as_ref()
            .filter(|_| self.phase == Phase::Open)?;
        // With a backlog most consumers wait for a free lock, and each of them would search the whole line.
        if partition.in_flight() >= self.config.partition_max_record_locks {
            return None;
        }
        self.waiters.iter().find(|(_, waiter)| {
            waiter.checked_version <= self.stored_version
                && partition.room(waiter.owner, &self.config) > 0
        })
    }

    /// The cache, if it has the offset that is delivered next.
    fn useful_cache(&self) -> Option<&Cache> {
        let (offset, isolation) = (
            self.partition.as_ref()?.next_offset(),
            self.config.isolation_level,
        );
        self.cache
            .as_ref()
            .filter(|cache| cache.offsets().contains(&offset) && cache.isolation == isolation)
    }

    /// Makes up for what the broker has done to a session since the last call. Returns whether it is absent.
    fn follow(&mut self, owner: Owner, stalled_ms: u64) -> bool {
        let Some((presence, last)) = self.sessions.get_mut(&owner) else {
            return false;
        };
        let before = std::mem::replace(last, presence.report());
        if let Some(partition) = &mut self.partition {
            let delay_ms = stalled_ms.max(last.delay_ms - before.delay_ms);
            let is_interrupted =
                last.interruptions > before.interruptions || stalled_ms >= LONG_WAIT_MS;
            partition.compensate(owner, delay_ms, is_interrupted);
        }
        last.is_absent
    }

    fn wake_all(&self) {
        self.waiters
            .values()
            .for_each(|waiter| waiter.wake.notify_one());
    }
}

impl Queue {
    /// Also returns what the task reports its stored versions to.
    pub(super) fn new(
        key: Key,
        leader_epoch: i32,
        read_turns: Arc<Semaphore>,
        config: &ShareConfig,
        clock: &Arc<dyn Clock>,
    ) -> (Arc<Self>, watch::Sender<u64>) {
        let (sender, stored) = watch::channel(0);
        let state = State {
            partition: None,
            config: config.clone(),
            cache: None,
            cache_used_ms: 0,
            read_wanted_ms: None,
            read_size: ReadSize::default(),
            last_fetcher: None,
            expected_until_ms: 0,
            log_end: u64::MAX,
            read_error: None,
            dead_letter_error: None,
            waiters: BTreeMap::new(),
            sessions: BTreeMap::new(),
            last_number: 0,
            version: 0,
            stored_version: 0,
            is_dirty: false,
            phase: Phase::Open,
        };
        let queue = Self {
            key,
            leader_epoch,
            read_turns,
            clock: Arc::clone(clock),
            started: clock.now(),
            state: Mutex::new(state),
            reads: Arc::default(),
            writes: Notify::new(),
            dead_letters: Notify::new(),
            stored,
        };
        (Arc::new(queue), sender)
    }

    pub(super) fn age(&self) -> Duration {
        self.clock.now() - self.started
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.age().as_millis()).unwrap_or(u64::MAX)
    }

    /// Runs a transition of the partition, if it is loaded.
    fn transition<T>(
        &self,
        state: &mut State,
        step: impl FnOnce(&mut SharePartition, Moment<'_>) -> T,
    ) -> Option<T> {
        let at = Moment {
            config: &state.config,
            now_ms: self.now_ms(),
            wall_ms: self.clock.wall_ms(),
        };
        Some(step(state.partition.as_mut()?, at))
    }

    /// Changes the state, and wakes whoever can go on.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let output = change(state);
        self.note_changes(state);
        if let Some((_, waiter)) = state.next_waiter() {
            let next_offset = state.partition.as_ref().map(SharePartition::next_offset);
            if state.useful_cache().is_some() {
                waiter.wake.notify_one();
            } else if next_offset < Some(state.log_end) && state.read_wanted_ms.is_none() {
                state.read_wanted_ms = Some(self.now_ms());
                self.reads.notify_one();
            }
        }
        output
    }

    fn note_changes(&self, state: &mut State) {
        if state
            .partition
            .as_mut()
            .is_some_and(SharePartition::take_dirty)
        {
            state.is_dirty = true;
            self.raise_version(state);
            if state
                .partition
                .as_ref()
                .is_some_and(SharePartition::has_dead_letters)
            {
                self.dead_letters.notify_one();
            }
        }
    }

    /// Tells whether the coordinator has confirmed `version`.
    fn confirmed(&self, version: u64) -> impl Future<Output = bool> + use<> {
        let mut stored = self.stored.clone();
        async move { stored.wait_for(|stored| *stored >= version).await.is_ok() }
    }

    fn raise_version(&self, state: &mut State) -> u64 {
        state.version += 1;
        self.writes.notify_one();
        state.version
    }

    /// `None` if the queue is closed.
    pub(super) fn attach(self: &Arc<Self>, presence: &Arc<Presence>) -> Option<Attachment> {
        let state = &mut *self.state.lock();
        if state.is_closed() {
            return None;
        }
        state.last_number += 1;
        state
            .sessions
            .insert(state.last_number, (Arc::clone(presence), presence.report()));
        Some(Attachment {
            queue: Arc::clone(self),
            owner: state.last_number,
            // The group may have been reset before this session began.
            checked_version: self.raise_version(state),
            attached_ms: self.now_ms(),
            waiter: None,
        })
    }

    pub(super) fn in_flight(&self) -> u64 {
        let state = self.state.lock();
        let partition = state.partition.as_ref().filter(|_| !state.is_closed());
        partition.map_or(0, SharePartition::in_flight)
    }

    pub(super) fn dead_letter_error(&self) -> Option<String> {
        self.state.lock().dead_letter_error.clone()
    }
}

/// The task's side.
impl Queue {
    pub(super) fn config(&self) -> ShareConfig {
        self.state.lock().config.clone()
    }

    pub(super) fn load(&self, progress: Progress) {
        self.update(|state| state.partition = Some(SharePartition::new(progress)));
    }

    /// Takes note of the readable offsets. Returns where to read, if a fetch needs that.
    pub(super) fn begin_read(
        &self,
        readable: impl FnOnce(IsolationLevel) -> Range<u64>,
    ) -> Option<(Range<u64>, IsolationLevel)> {
        let isolation = self.state.lock().config.isolation_level;
        let log = readable(isolation);
        self.update(|state| {
            state.log_end = log.end;
            let partition = state.partition.as_mut()?;
            partition.trim(log.start);
            let offsets = partition.next_offset()..log.end;
            // A fetch that does not wait has left by now, and its client will be back.
            let is_wanted = state.read_wanted_ms.is_some() || state.next_waiter().is_some();
            if !is_wanted || offsets.is_empty() || state.useful_cache().is_some() {
                state.read_wanted_ms = None;
                return None;
            }
            state.read_wanted_ms.get_or_insert(self.now_ms());
            state.cache = None;
            Some((offsets, isolation))
        })
    }

    pub(super) fn read_bytes(&self, offset: u64) -> usize {
        self.state.lock().read_size.bytes_at(offset)
    }

    /// Whether a consumer is waiting for records, rather than working on those of another partition.
    pub(super) fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        state.next_waiter().is_some() || self.now_ms() < state.expected_until_ms
    }

    /// Fetches get an error until the next read ends.
    pub(super) fn end_read(&self, result: Result<Option<Cache>, ResponseError>) {
        self.update(|state| {
            (state.read_wanted_ms, state.cache_used_ms) = (None, self.now_ms());
            state.read_error = result.as_ref().err().copied();
            state.cache = result.ok().flatten();
            if let Some(cache) = &state.cache {
                let bytes = cache
                    .batches
                    .iter()
                    .map(sq_partition::StoredBatch::size_bytes);
                state.read_size.note_read(cache.offsets(), bytes.sum());
            }
            if state.read_error.is_some() {
                state.wake_all();
            }
        });
    }

    /// The version to store, if there is one, and the progress unless only the token is to be checked.
    /// A closed queue always has one.
    pub(super) fn begin_store(&self) -> Option<(u64, Option<Progress>)> {
        let state = &mut *self.state.lock();
        state.version += u64::from(state.is_closed());
        let partition = state
            .partition
            .as_ref()
            .filter(|_| state.version > state.stored_version)?;
        let is_dirty = std::mem::take(&mut state.is_dirty) || state.phase != Phase::Open;
        let progress = is_dirty.then(|| {
            let mut progress = partition.progress(self.leader_epoch);
            progress.is_final = state.is_closed();
            progress
        });
        Some((state.version, progress))
    }

    /// `stored` is the version, or `None` after a failure.
    pub(super) fn end_store(&self, stored: Option<u64>) {
        self.update(|state| {
            state.phase = match (state.phase, stored) {
                (Phase::Closed, _) => Phase::Closed,
                (_, None) => Phase::Failing,
                (_, Some(_)) => Phase::Open,
            };
            state.stored_version = stored.unwrap_or(state.stored_version);
        });
    }

    pub(super) fn check_token(&self) {
        self.raise_version(&mut self.state.lock());
    }

    /// The first records that wait for their dead letters, and the write that stores them as such.
    pub(super) fn begin_dead_letters(
        &self,
        limit: usize,
    ) -> (Vec<(u64, GivenUp)>, impl Future<Output = bool> + use<>) {
        let state = self.state.lock();
        let due = state
            .partition
            .iter()
            .flat_map(SharePartition::dead_letters);
        (due.take(limit).collect(), self.confirmed(state.version))
    }

    /// Finishes the records whose dead letters are stored, or notes why there are none.
    pub(super) fn end_dead_letters(&self, result: Result<&[(u64, GivenUp)], String>) {
        self.update(|state| {
            self.transition(state, |partition, at| {
                for (offset, _) in result.as_deref().unwrap_or_default() {
                    partition.finish_dead_letter(*offset, at.wall_ms);
                }
            });
            state.dead_letter_error = result.err();
        });
    }

    /// Ends the locks that are due, and frees an idle cache. Returns the milliseconds until the next lock ends.
    pub(super) fn tick(&self, tick: Tick) -> Option<u64> {
        self.update(|state| {
            if let Some(config) = tick.config {
                state.config = config;
            }
            // A cache that is used up serves only redeliveries.
            let kept_ms = if state.useful_cache().is_some() {
                tick.cache_ms
            } else {
                tick.cache_ms.min(RETURN_MS)
            };
            if self.now_ms() >= state.cache_used_ms + kept_ms {
                state.cache = None;
            }
            // An absent member may be back, so it keeps its records while no other asks for work.
            let fetcher = state.last_fetcher.take();
            for owner in state.partition.as_ref()?.owners() {
                let is_wanted =
                    fetcher.is_some_and(|last| last != owner) || !state.waiters.is_empty();
                if state.follow(owner, tick.stalled_ms) && is_wanted {
                    self.transition(state, |partition, at| partition.close(owner, at));
                }
            }
            self.transition(state, |partition, at| {
                partition.expire(at);
                Some(partition.deadline_ms()? - at.now_ms)
            })?
        })
    }

    /// The records that have reached the delivery limit, and the newest of them.
    pub(super) fn exhausted(&self) -> Option<(u64, Option<u64>)> {
        self.state
            .lock()
            .partition
            .as_ref()
            .map(SharePartition::exhausted)
    }

    /// Closes the queue if it has no session and no work, or in any case. Returns whether it is closed.
    pub(super) fn close(&self, only_if_idle: bool) -> bool {
        let state = &mut *self.state.lock();
        // A queue that takes this one's place would cut its last write short.
        let is_writing = state.partition.is_some()
            && state.version > state.stored_version
            && state.phase == Phase::Open;
        let has_work = state
            .partition
            .as_ref()
            .map_or(self.now_ms() < LOAD_MS, SharePartition::has_dead_letters);
        if !only_if_idle || state.sessions.is_empty() && !is_writing && !has_work {
            (state.phase, state.cache) = (Phase::Closed, None);
            state.wake_all();
            self.writes.notify_one();
        }
        state.is_closed()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed()
    }
}

/// A session's hold on a queue. Dropping it releases the session's records.
pub(crate) struct Attachment {
    queue: Arc<Queue>,
    owner: Owner,
    /// It gets no records until this version is stored.
    checked_version: u64,
    attached_ms: u64,
    waiter: Option<u64>,
}

impl Attachment {
    /// Whether its locks hold in this leader epoch.
    pub(crate) fn is_current(&self, leader_epoch: i32) -> bool {
        self.queue.leader_epoch == leader_epoch && !self.queue.is_closed()
    }

    pub(crate) fn holds_locks(&self) -> bool {
        let state = self.queue.state.lock();
        state
            .partition
            .as_ref()
            .is_some_and(|partition| partition.holds_locks(self.owner))
    }

    /// Applies acknowledgements. The result tells whether they were stored.
    pub(crate) fn acknowledge(
        &self,
        acknowledgements: &[Acknowledgement],
        config: &ShareConfig,
    ) -> Result<impl Future<Output = bool> + use<>, ResponseError> {
        let queue = &self.queue;
        let version = queue.update(|state| {
            state.config.clone_from(config);
            state.follow(self.owner, 0);
            let before = state.version;
            let result = queue.transition(state, |partition, at| {
                partition.acknowledge(self.owner, acknowledgements, at)
            });
            result.unwrap_or(Err(ResponseError::InvalidRecordState))?;
            queue.note_changes(state);
            // A renewal stores nothing.
            Ok(if state.version > before {
                state.version
            } else {
                0
            })
        })?;
        Ok(queue.confirmed(version))
    }

    /// The broker could not take an acknowledgement, so the end of these locks does not count as a delivery.
    pub(crate) fn excuse(&self) {
        if let Some(partition) = &mut self.queue.state.lock().partition {
            partition.compensate(self.owner, 0, true);
        }
    }

    /// About how many of the records in `log` the session could lock after a load or read. Zero if
    /// they have been read, or if that has taken too long.
    pub(crate) fn unread(&self, log: &Range<u64>) -> u64 {
        let state = self.queue.state.lock();
        let is_ready = state.partition.is_some() && self.checked_version <= state.stored_version;
        let since_ms = match state.useful_cache() {
            _ if state.phase != Phase::Open || state.read_error.is_some() => return 0,
            _ if !is_ready => Some(self.attached_ms),
            Some(_) => return 0,
            None => state.read_wanted_ms,
        };
        if since_ms.is_some_and(|ms| self.queue.now_ms() >= ms + TURN_MS) {
            return 0;
        }
        let (next, room) = state.partition.as_ref().map_or((0, u64::MAX), |partition| {
            (
                partition.next_offset(),
                partition.room(self.owner, &state.config),
            )
        });
        let end = log.end.min(state.log_end);
        end.saturating_sub(next.max(log.start)).min(room)
    }

    /// Waits in line, which starts a read if one is needed.
    pub(crate) fn wait(&mut self, demand: Demand, wake: &Arc<Notify>) {
        let queue = Arc::clone(&self.queue);
        queue.update(|state| self.join_line(state, demand, wake));
    }

    /// Returns its number in the line.
    fn join_line(&mut self, state: &mut State, demand: Demand, wake: &Arc<Notify>) -> u64 {
        state.last_fetcher = Some(self.owner);
        state.read_size.note_demand(demand);
        *self.waiter.get_or_insert_with(|| {
            state.last_number += 1;
            let waiter = Waiter {
                owner: self.owner,
                checked_version: self.checked_version,
                wake: Arc::clone(wake),
            };
            state.waiters.insert(state.last_number, waiter);
            state.last_number
        })
    }

    /// Locks records if it is this session's turn and some have been read. Otherwise the session waits in
    /// line until [`stop_waiting`](Self::stop_waiting), and `wake` says when to try again.
    pub(crate) fn acquire(
        &mut self,
        (demand, config): (Demand, &ShareConfig),
        log_start: u64,
        wake: &Arc<Notify>,
        budget: &Budget,
    ) -> Result<Option<Delivery>, ResponseError> {
        let (queue, owner) = (Arc::clone(&self.queue), self.owner);
        let locked = queue.update(|state| {
            state.read_error.map_or(Ok(()), Err)?;
            state.config.clone_from(config);
            let number = self.join_line(state, demand, wake);
            if state.next_waiter().is_none_or(|(next, _)| *next != number) {
                return Ok(None);
            }
            queue.transition(state, |partition, _| partition.trim(log_start));
            let cache = state.useful_cache().is_some().then(|| state.cache.take());
            let Some(cache) = cache.flatten() else {
                return Ok(None);
            };
            state.cache_used_ms = queue.now_ms();
            state.follow(owner, 0);
            let session = (owner, state.sessions.len() as u64);
            let acquired = queue.transition(state, |partition, at| {
                partition.acquire(session, &cache.spans, demand, at)
            });
            let Some(acquired) = acquired.filter(|acquired| acquired.records > 0) else {
                state.cache = Some(cache);
                return Ok(None);
            };
            state.waiters.remove(&number);
            let batches = acquired
                .batches
                .iter()
                .filter_map(|number| cache.batches.get(*number));
            let batches: Vec<_> = batches.cloned().collect();
            let memory = match budget.try_take(acquired.bytes) {
                Some(memory) => {
                    state.cache = Some(cache);
                    memory
                }
                None => cache.memory.fetches,
            };
            if state.useful_cache().is_none() {
                state.cache.take_if(|cache| cache.is_scarce);
            }
            Ok(Some((acquired, batches, memory)))
        })?;
        Ok(locked.map(|(acquired, batches, memory)| {
            self.waiter = None;
            let mut records = BytesMut::with_capacity(acquired.bytes);
            for batch in &batches {
                batch.copy_to(&mut records);
            }
            Delivery {
                acquired,
                records: records.freeze(),
                memory,
            }
        }))
    }

    /// Notes that the session's fetch ends without records.
    pub(crate) fn expect_return(&self) {
        let state = &mut *self.queue.state.lock();
        if state.read_wanted_ms.is_some() {
            state.expected_until_ms = self.queue.now_ms() + RETURN_MS;
        }
    }

    pub(crate) fn stop_waiting(&mut self) {
        if let Some(number) = self.waiter.take() {
            self.queue.update(|state| state.waiters.remove(&number));
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.stop_waiting();
        self.queue.update(|state| {
            state.follow(self.owner, 0);
            state.sessions.remove(&self.owner);
            // Without the leadership, a consumer's leaving says nothing about its records.
            if !state.is_closed() {
                self.queue
                    .transition(state, |partition, at| partition.close(self.owner, at));
            }
        });
    }
}
