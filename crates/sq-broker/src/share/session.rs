//! Share sessions. Each belongs to one member and principal, and serves one request at a time, from any connection.
//!
//! A session ends when its member closes it, or is absent and holds no records. Its end releases its records.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_protocol::share::{CLOSE_SESSION, OPEN_SESSION};
use sq_sim::Clock;
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::presence::{Pause, Presence, RECONNECT_TIME};
use super::queue::Attachment;

/// The estimated memory of a session with its task, and of each of its partitions.
const SESSION_BYTES: usize = 2048;
const ENTRY_BYTES: usize = 192;

/// A session may name partitions that do not exist, so one connection could otherwise use up the broker's limit.
const CONNECTION_BYTES: usize = 4 << 20;

pub(crate) type TopicPartition = (Uuid, i32);

/// Principal, group id and member id.
pub(crate) type SessionId = Arc<[String; 3]>;

type Slots = Mutex<BTreeMap<SessionId, (Arc<Slot>, AbortOnDropHandle<()>)>>;

/// The sessions of a broker.
pub(crate) struct SessionCache {
    slots: Arc<Slots>,
    clock: Arc<dyn Clock>,
}

struct Slot {
    id: SessionId,
    cache: Weak<Slots>,
    session: Arc<tokio::sync::Mutex<Session>>,
    presence: Arc<Presence>,
    /// Each request that waits for the session holds a receiver.
    waiting: watch::Sender<()>,
    bytes: AtomicUsize,
}

pub(crate) struct Session {
    /// That of the next request.
    epoch: i32,
    pub(crate) partitions: BTreeMap<TopicPartition, Entry>,
    /// The number of its fetches.
    pub(crate) fetches: usize,
    memory: MemoryPermit,
    /// Set once it could not grow. It then gets no records, and ends when it has finished those that it holds.
    is_draining: bool,
    has_ended: bool,
}

/// A partition that is no longer fetched stays while the member holds records of it.
#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) is_fetched: bool,
    /// The last fetch that got records of it.
    pub(crate) last_served: usize,
    pub(crate) attachment: Option<Attachment>,
}

/// A request's exclusive use of a session.
pub(crate) struct Turn {
    pub(crate) session: OwnedMutexGuard<Session>,
    slot: Arc<Slot>,
}

/// The sessions that a connection has used. Clients use one.
#[derive(Default)]
pub(crate) struct Sessions {
    used: Mutex<BTreeMap<SessionId, Weak<Slot>>>,
    is_closed_by_client: AtomicBool,
}

impl SessionCache {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self {
            slots: Arc::default(),
            clock: Arc::clone(clock),
        }
    }

    /// Takes the session that a request with this epoch opens or continues.
    pub(crate) async fn take(
        &self,
        connection: &Sessions,
        id: SessionId,
        epoch: i32,
    ) -> Result<Turn, ResponseError> {
        let mut turn = loop {
            let slot = self.find(&id, epoch == OPEN_SESSION);
            let turn = slot
                .ok_or(ResponseError::ShareSessionNotFound)?
                .turn()
                .await;
            if !turn.session.has_ended {
                break turn;
            }
        };
        let session = &mut *turn.session;
        if ![session.epoch, OPEN_SESSION, CLOSE_SESSION].contains(&epoch) {
            return Err(ResponseError::InvalidShareSessionEpoch);
        }
        if epoch == OPEN_SESSION {
            session.is_draining = false;
            // A member that starts over keeps its records, unless they were lost with its connections.
            if !turn.slot.presence.report().is_connected {
                session.partitions.clear();
            }
            for entry in session.partitions.values_mut() {
                entry.is_fetched = false;
            }
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        connection.add(&turn.slot);
        Ok(turn)
    }

    fn find(&self, id: &SessionId, creates: bool) -> Option<Arc<Slot>> {
        let mut slots = self.slots.lock();
        let found = slots.get(id).map(|(slot, _)| Arc::clone(slot));
        if found.is_some() || !creates {
            return found;
        }
        let session = Session {
            epoch: OPEN_SESSION,
            partitions: BTreeMap::new(),
            fetches: 0,
            memory: MemoryPermit::nothing(),
            is_draining: false,
            has_ended: false,
        };
        let slot = Arc::new(Slot {
            id: Arc::clone(id),
            cache: Arc::downgrade(&self.slots),
            session: Arc::new(session.into()),
            presence: Presence::new(&self.clock),
            waiting: watch::Sender::default(),
            bytes: AtomicUsize::new(0),
        });
        let ending = Arc::clone(&slot).end_when_abandoned(Arc::clone(&self.clock));
        let task = sq_sim::task::spawn(sq_sim::task::job(&*self.clock, "share_session", ending));
        slots.insert(
            Arc::clone(id),
            (Arc::clone(&slot), AbortOnDropHandle::new(task)),
        );
        Some(slot)
    }
}

impl Slot {
    async fn turn(self: Arc<Self>) -> Turn {
        let _waiting = self.waiting.subscribe();
        self.waiting.send_replace(());
        Turn {
            session: Arc::clone(&self.session).lock_owned().await,
            slot: self,
        }
    }

    async fn end_when_abandoned(self: Arc<Self>, clock: Arc<dyn Clock>) {
        loop {
            if self.presence.report().is_connected {
                self.presence.disconnected.notified().await;
            }
            clock.sleep(RECONNECT_TIME).await;
            if self.presence.report().is_absent {
                let turn = Arc::clone(&self).turn().await;
                if self.presence.report().is_absent && !turn.session.holds_locks() {
                    return turn.end();
                }
            }
        }
    }
}

impl Turn {
    pub(crate) fn presence(&self) -> &Arc<Presence> {
        &self.slot.presence
    }

    /// Completes when another request waits for the session.
    pub(crate) fn wanted(&self) -> impl Future<Output = ()> + use<> {
        let slot = Arc::clone(&self.slot);
        async move {
            let mut own = slot.waiting.subscribe();
            let _ = own.wait_for(|()| slot.waiting.receiver_count() > 1).await;
        }
    }

    /// Drops the partitions that the session no longer needs, and takes the memory for the others.
    /// Returns false if it does not fit and holds no records.
    pub(crate) fn prune(&mut self, connection: &Sessions, budget: &Budget) -> bool {
        let session = &mut *self.session;
        let (partitions, memory) = (&mut session.partitions, &mut session.memory);
        partitions.retain(|_, entry| entry.is_fetched || entry.holds_locks());
        let id_bytes: usize = self.slot.id.iter().map(String::len).sum();
        let bytes = SESSION_BYTES + id_bytes + partitions.len() * ENTRY_BYTES;
        let growth = bytes.saturating_sub(memory.bytes());
        let is_allowed = growth == 0 || connection.bytes() + growth <= CONNECTION_BYTES;
        if !session.is_draining && is_allowed && budget.try_resize(memory, bytes) {
            self.slot.bytes.store(bytes, Relaxed);
            return true;
        }
        session.is_draining = true;
        partitions.retain(|_, entry| {
            entry.is_fetched = false;
            entry.holds_locks()
        });
        !partitions.is_empty()
    }

    pub(crate) fn end(mut self) {
        if !std::mem::replace(&mut self.session.has_ended, true)
            && let Some(slots) = self.slot.cache.upgrade()
        {
            slots.lock().remove(&self.slot.id);
        }
        self.session.partitions.clear();
        self.session.memory = MemoryPermit::nothing();
        self.slot.bytes.store(0, Relaxed);
    }
}

/// Also a fetch that is cancelled must leave its lines.
impl Drop for Turn {
    fn drop(&mut self) {
        let entries = self.session.partitions.values_mut();
        entries
            .flat_map(|entry| &mut entry.attachment)
            .for_each(Attachment::stop_waiting);
    }
}

impl Sessions {
    fn add(&self, slot: &Arc<Slot>) {
        let (mut used, new) = (self.used.lock(), Arc::downgrade(slot));
        if !used.get(&slot.id).is_some_and(|known| known.ptr_eq(&new)) {
            used.retain(|_, known| known.strong_count() > 0);
            used.insert(Arc::clone(&slot.id), new);
            slot.presence.connect();
        }
    }

    fn slots(&self) -> Vec<Arc<Slot>> {
        self.used
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn bytes(&self) -> usize {
        self.slots()
            .iter()
            .map(|slot| slot.bytes.load(Relaxed))
            .sum()
    }

    pub(crate) fn hold_locks(&self) -> bool {
        let is_free = |slot: &Arc<Slot>| {
            slot.session
                .try_lock()
                .is_ok_and(|session| !session.holds_locks())
        };
        !self.slots().iter().all(is_free)
    }

    /// Stops the time of their locks while a request of the connection waits for the broker.
    pub(crate) fn pause(&self) -> Vec<Pause> {
        self.slots()
            .iter()
            .map(|slot| slot.presence.pause())
            .collect()
    }

    /// Notes a response that tells the client to wait.
    pub(crate) fn throttle(&self, time_ms: i32) {
        let time = Duration::from_millis(time_ms.unsigned_abs().into());
        for slot in self.slots() {
            slot.presence.throttle(time);
        }
    }

    /// Without this, the end of the connection is the broker's doing, and says nothing about the records.
    pub(crate) fn set_closed_by_client(&self) {
        self.is_closed_by_client.store(true, Relaxed);
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        for slot in self.slots() {
            slot.presence
                .disconnect(!self.is_closed_by_client.load(Relaxed));
        }
    }
}

impl Session {
    fn holds_locks(&self) -> bool {
        self.partitions.values().any(Entry::holds_locks)
    }
}

impl Entry {
    fn holds_locks(&self) -> bool {
        self.attachment
            .as_ref()
            .is_some_and(Attachment::holds_locks)
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

#[test]
fn limits_match_the_manual() {
    let name = "Memory of share sessions, per connection, bytes";
    sq_util::testing::assert_limit(name, CONNECTION_BYTES);
}
