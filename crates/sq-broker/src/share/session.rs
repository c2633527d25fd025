//! Share sessions. Each belongs to one member on one connection, and its end releases the member's records.

use std::collections::BTreeMap;
use std::fmt;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_protocol::share::{CLOSE_SESSION, OPEN_SESSION};
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::watch;
use uuid::Uuid;

use super::queue::Attachment;

/// The estimated memory of a session, and of each of its partitions.
const SESSION_BYTES: usize = 1024;
const ENTRY_BYTES: usize = 192;

/// A session may name partitions that do not exist, so one connection could otherwise use up the broker's limit.
const CONNECTION_BYTES: usize = 4 << 20;

pub(crate) type TopicPartition = (Uuid, i32);

/// The sessions of a connection, by group and member id. Clients use one.
#[derive(Default)]
pub(crate) struct Sessions {
    by_member: Mutex<BTreeMap<(String, String), Session>>,
    /// Turns true when the broker stops.
    stop: Option<watch::Receiver<bool>>,
}

pub(crate) struct Session {
    /// That of the next request.
    epoch: i32,
    pub(crate) partitions: BTreeMap<TopicPartition, Entry>,
    /// Rotates the partition that a fetch begins with.
    pub(crate) fetches: usize,
    memory: MemoryPermit,
    id_bytes: usize,
    /// Set once it could not grow. It then gets no records, and ends when it has finished those that it holds.
    is_draining: bool,
}

/// A partition that is no longer fetched stays while the member holds records of it.
#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) is_fetched: bool,
    pub(crate) attachment: Option<Attachment>,
}

impl Sessions {
    pub(crate) fn new(stop: watch::Receiver<bool>) -> Self {
        Self {
            by_member: Mutex::default(),
            stop: Some(stop),
        }
    }

    /// Takes the session that a request with this epoch opens or continues.
    pub(crate) fn take(&self, id: &(String, String), epoch: i32) -> Result<Session, ResponseError> {
        let mut sessions = self.by_member.lock();
        if sessions
            .get(id)
            .is_some_and(|session| ![session.epoch, OPEN_SESSION, CLOSE_SESSION].contains(&epoch))
        {
            return Err(ResponseError::InvalidShareSessionEpoch);
        }
        let mut session = match sessions.remove(id) {
            Some(session) => session,
            None if epoch == OPEN_SESSION => Session {
                epoch,
                partitions: BTreeMap::new(),
                fetches: 0,
                is_draining: false,
                memory: MemoryPermit::nothing(),
                id_bytes: id.0.len() + id.1.len(),
            },
            None => return Err(ResponseError::ShareSessionNotFound),
        };
        if epoch == OPEN_SESSION {
            session.is_draining = false;
            // A member that opens its session again keeps its records.
            for entry in session.partitions.values_mut() {
                entry.is_fetched = false;
            }
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        Ok(session)
    }

    pub(crate) fn keep(&self, id: (String, String), session: Session) {
        self.by_member.lock().insert(id, session);
    }

    /// Drops the partitions that a taken session no longer needs, and takes the memory for the others.
    /// Returns false if it does not fit and holds no records.
    pub(crate) fn prune(&self, session: &mut Session, budget: &Budget) -> bool {
        let (partitions, memory) = (&mut session.partitions, &mut session.memory);
        partitions.retain(|_, entry| entry.is_fetched || entry.holds_locks());
        let bytes = SESSION_BYTES + session.id_bytes + partitions.len() * ENTRY_BYTES;
        let others = || -> usize {
            self.by_member
                .lock()
                .values()
                .map(|s| s.memory.bytes())
                .sum()
        };
        let is_allowed = bytes <= memory.bytes() || others() + bytes <= CONNECTION_BYTES;
        if !session.is_draining && is_allowed && budget.try_resize(memory, bytes) {
            return true;
        }
        session.is_draining = true;
        partitions.retain(|_, entry| {
            entry.is_fetched = false;
            entry.holds_locks()
        });
        !partitions.is_empty()
    }

    pub(crate) fn hold_locks(&self) -> bool {
        let sessions = self.by_member.lock();
        sessions
            .values()
            .flat_map(|session| session.partitions.values())
            .any(Entry::holds_locks)
    }
}

/// A connection that the broker's stop has ended says nothing about its records.
impl Drop for Sessions {
    fn drop(&mut self) {
        if self.stop.as_ref().is_some_and(|stop| *stop.borrow()) {
            let entries = self
                .by_member
                .get_mut()
                .values()
                .flat_map(|session| session.partitions.values());
            entries
                .filter_map(|entry| entry.attachment.as_ref())
                .for_each(Attachment::close_queue);
        }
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
