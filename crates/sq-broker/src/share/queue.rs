//! A partition that a share group reads on this broker, and the fetches that wait for its records.
//!
//! Fetches take records in the order of their arrival, from the batches that the queue's task has read.
//! Each change wakes only the next fetch, or the task.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_config::{IsolationLevel, ShareConfig};
use sq_coordinator::share::{
    Acknowledgement, Acquired, Demand, Key, Moment, Owner, Progress, SharePartition,
};
use sq_sim::{Clock, Instant};
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::{Notify, Semaphore, watch};

use super::read::Cache;

/// How soon the client of a fetch without records is expected to send the next.
const RETURN_MS: u64 = 1_000;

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
    /// The last version that the coordinator has confirmed. It closes when the task ends.
    stored: watch::Receiver<u64>,
}

struct State {
    /// `None` until it is loaded.
    partition: Option<SharePartition>,
    config: ShareConfig,
    cache: Option<Cache>,
    /// Whether a fetch has used or asked for the cache since the last tick.
    is_cache_used: bool,
    is_read_wanted: bool,
    /// Until then, a client whose fetch got no records is expected back.
    expected_until_ms: u64,
    /// The end of the readable offsets, as the task last saw it.
    log_end: u64,
    read_error: Option<ResponseError>,
    /// By order of arrival.
    waiters: BTreeMap<u64, Waiter>,
    attachments: u64,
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
            .filter(|cache| cache.has(offset) && cache.isolation == isolation)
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
            is_cache_used: false,
            is_read_wanted: false,
            expected_until_ms: 0,
            log_end: u64::MAX,
            read_error: None,
            waiters: BTreeMap::new(),
            attachments: 0,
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
            } else if next_offset < Some(state.log_end)
                && !std::mem::replace(&mut state.is_read_wanted, true)
            {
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
        }
    }

    fn raise_version(&self, state: &mut State) -> u64 {
        state.version += 1;
        self.writes.notify_one();
        state.version
    }

    /// `None` if the queue is closed.
    pub(super) fn attach(self: &Arc<Self>) -> Option<Attachment> {
        let state = &mut *self.state.lock();
        if state.is_closed() {
            return None;
        }
        state.attachments += 1;
        state.last_number += 1;
        Some(Attachment {
            queue: Arc::clone(self),
            owner: state.last_number,
            // The group may have been reset before this session began.
            checked_version: self.raise_version(state),
            waiter: None,
        })
    }

    pub(super) fn in_flight(&self) -> u64 {
        let state = self.state.lock();
        let partition = state.partition.as_ref().filter(|_| !state.is_closed());
        partition.map_or(0, SharePartition::in_flight)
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
            let is_wanted = state.is_read_wanted || state.next_waiter().is_some();
            state.is_read_wanted =
                is_wanted && !offsets.is_empty() && state.useful_cache().is_none();
            state.cache.take_if(|_| state.is_read_wanted);
            state.is_read_wanted.then_some((offsets, isolation))
        })
    }

    /// Whether a consumer is waiting for records, rather than working on those of another partition.
    pub(super) fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        state.next_waiter().is_some() || self.now_ms() < state.expected_until_ms
    }

    /// Fetches get an error until the next read ends.
    pub(super) fn end_read(&self, result: Result<Option<Cache>, ResponseError>) {
        self.update(|state| {
            (state.is_read_wanted, state.is_cache_used) = (false, true);
            state.read_error = result.as_ref().err().copied();
            state.cache = result.ok().flatten();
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

    /// Ends the locks that are due, and frees a cache that is idle or whose memory is wanted. Returns the
    /// milliseconds until the next lock ends.
    pub(super) fn tick(&self, is_memory_wanted: bool) -> Option<u64> {
        self.update(|state| {
            if !std::mem::take(&mut state.is_cache_used) || is_memory_wanted {
                state.cache = None;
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

    /// Closes the queue if it has no session, or in any case. Returns whether it is closed.
    pub(super) fn close(&self, only_if_idle: bool) -> bool {
        let state = &mut *self.state.lock();
        // A queue that takes this one's place would cut its last write short.
        let is_writing = state.partition.is_some()
            && state.version > state.stored_version
            && state.phase == Phase::Open;
        if !only_if_idle || state.attachments == 0 && !is_writing {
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
        let mut stored = queue.stored.clone();
        Ok(async move { stored.wait_for(|stored| *stored >= version).await.is_ok() })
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
        let (queue, owner) = (&self.queue, self.owner);
        let locked = queue.update(|state| {
            state.read_error.map_or(Ok(()), Err)?;
            state.config.clone_from(config);
            let number = *self.waiter.get_or_insert_with(|| {
                state.last_number += 1;
                let waiter = Waiter {
                    owner,
                    checked_version: self.checked_version,
                    wake: Arc::clone(wake),
                };
                state.waiters.insert(state.last_number, waiter);
                state.last_number
            });
            if state.next_waiter().is_none_or(|(next, _)| *next != number) {
                return Ok(None);
            }
            state.is_cache_used = true;
            queue.transition(state, |partition, _| partition.trim(log_start));
            let cache = state.useful_cache().is_some().then(|| state.cache.take());
            let Some(cache) = cache.flatten() else {
                return Ok(None);
            };
            let session = (owner, state.attachments);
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
            for part in batches.iter().flat_map(sq_partition::StoredBatch::parts) {
                records.extend_from_slice(part);
            }
            Delivery {
                acquired,
                records: records.freeze(),
                memory,
            }
        }))
    }

    /// Ends the queue for all its sessions, without counting their deliveries.
    pub(super) fn close_queue(&self) {
        self.queue.close(false);
    }

    /// Notes that the session's fetch ends without records.
    pub(crate) fn expect_return(&self) {
        let state = &mut *self.queue.state.lock();
        if state.is_read_wanted {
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
            state.attachments -= 1;
            // Without the leadership, a consumer's leaving says nothing about its records.
            if !state.is_closed() {
                self.queue
                    .transition(state, |partition, at| partition.close(self.owner, at));
            }
        });
    }
}
