//! Share sessions. Each belongs to one member on one connection, and its end releases the member's records.

use std::collections::BTreeMap;
use std::fmt;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_protocol::share::{CLOSE_SESSION, OPEN_SESSION};
use sq_util::budget::{Budget, MemoryPermit};
use uuid::Uuid;

use super::queue::Attachment;

/// The estimated memory of a session, and of each of its partitions.
const SESSION_BYTES: usize = 1024;
const ENTRY_BYTES: usize = 192;

pub(crate) type TopicPartition = (Uuid, i32);

/// The sessions of a connection, by group and member id. Clients use one.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<(String, String), Session>>);

pub(crate) struct Session {
    /// That of the next request.
    epoch: i32,
    pub(crate) partitions: BTreeMap<TopicPartition, Entry>,
    /// Rotates the partition that a fetch begins with.
    pub(crate) fetches: usize,
    memory: MemoryPermit,
    id_bytes: usize,
}

/// A partition that is no longer fetched stays while the member holds records of it.
#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) is_fetched: bool,
    pub(crate) attachment: Option<Attachment>,
}

impl Sessions {
    /// Takes the session that a request with this epoch opens or continues.
    pub(crate) fn take(&self, id: &(String, String), epoch: i32) -> Result<Session, ResponseError> {
        let mut sessions = self.0.lock();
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
                memory: MemoryPermit::nothing(),
                id_bytes: id.0.len() + id.1.len(),
            },
            None => return Err(ResponseError::ShareSessionNotFound),
        };
        if epoch == OPEN_SESSION {
            // A member that opens its session again keeps its records.
            for entry in session.partitions.values_mut() {
                entry.is_fetched = false;
            }
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        Ok(session)
    }

    pub(crate) fn keep(&self, id: (String, String), session: Session) {
        self.0.lock().insert(id, session);
    }
}

impl Session {
    /// Drops the partitions that it no longer needs, and takes the memory for the others.
    pub(crate) fn prune(&mut self, budget: &Budget) -> Result<(), ResponseError> {
        let is_needed = |entry: &Entry| {
            entry.is_fetched
                || entry
                    .attachment
                    .as_ref()
                    .is_some_and(Attachment::holds_locks)
        };
        self.partitions.retain(|_, entry| is_needed(entry));
        let bytes = SESSION_BYTES + self.id_bytes + self.partitions.len() * ENTRY_BYTES;
        self.memory.shrink_to(bytes);
        if let missing @ 1.. = bytes - self.memory.bytes() {
            let more = budget.try_take(missing);
            self.memory
                .merge(more.ok_or(ResponseError::ShareSessionLimitReached)?);
        }
        Ok(())
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}
