//! Fetch sessions (KIP-227).
//!
//! A connection keeps the [`Partitions`] of its last fetch, whether or not the client uses a session.
//!
//! 1. A *full* fetch names all partitions. With epoch 0 it asks for a session, and gets its id.
//! 2. An *incremental* fetch has that id and the next epoch. It names the partitions that the client
//!    adds, changes or forgets, and its response names those with news.
//! 3. A session ends with its connection, with the next full fetch, with its last partition, when it
//!    outgrows the memory, when it goes unused, or when the client loses access to a topic. The client
//!    then falls back to a full fetch.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_protocol::ResponseError;
use sq_sim::Clock;
use sq_util::budget::{Budget, MemoryPermit};

use super::background::top_up;
use super::partitions::Partitions;
use super::request::{BY_ID, Request};

/// The epochs of a full fetch: with a new session, and without one.
const NEW_SESSION: i32 = 0;
pub(crate) const NO_SESSION: i32 = -1;

/// An unused session ends after one to two of these. It may hold deleted topics.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(1);

/// Holds a connection's [`Session`] between fetches.
#[derive(Debug, Default)]
pub(super) struct SessionSlot(Arc<Mutex<Kept>>);

#[derive(Debug, Default)]
struct Kept {
    /// Untyped, because `Caller` is not generic.
    session: Option<Box<dyn Any + Send>>,
    was_used: bool,
    has_expiry_task: bool,
}

impl SessionSlot {
    pub(super) fn take(&self) -> Option<Box<Session>> {
        let session = self.0.lock().session.take();
        session?.downcast().ok()
    }

    pub(super) fn keep(&self, session: Box<Session>, clock: &Arc<dyn Clock>) {
        if session.fits {
            let mut kept = self.0.lock();
            kept.session = Some(session);
            kept.was_used = true;
            if !std::mem::replace(&mut kept.has_expiry_task, true) {
                sq_sim::task::spawn(expire(Arc::downgrade(&self.0), Arc::clone(clock)));
            }
        }
    }
}

async fn expire(slot: Weak<Mutex<Kept>>, clock: Arc<dyn Clock>) {
    while let Some(slot) = slot.upgrade() {
        {
            let mut kept = slot.lock();
            if !std::mem::take(&mut kept.was_used) {
                *kept = Kept::default();
                return;
            }
        }
        drop(slot);
        clock.sleep(EXPIRY_INTERVAL).await;
    }
}

pub(super) struct Session {
    /// 0 if the client uses no session. It has a meaning only on its connection.
    pub(super) id: i32,
    pub(super) partitions: Partitions,
    next_epoch: i32,
    is_by_id: bool,
    /// Whether `memory` covers the partitions. Otherwise they serve only this fetch.
    fits: bool,
    memory: MemoryPermit,
}

impl Request {
    pub(super) fn is_full(&self) -> bool {
        matches!(self.session_epoch, NEW_SESSION | NO_SESSION)
    }
}

impl Session {
    /// Applies a request to the connection's `last` session. An error ends the session.
    pub(super) fn advance(
        last: Option<Box<Self>>,
        request: &Request,
        budget: &Budget,
    ) -> Result<Box<Self>, ResponseError> {
        let is_by_id = request.version >= BY_ID;
        let mut session = last.unwrap_or_else(|| {
            Box::new(Self {
                id: 0,
                partitions: Partitions::default(),
                next_epoch: NEW_SESSION,
                is_by_id,
                fits: true,
                memory: MemoryPermit::nothing(),
            })
        });
        if request.is_full() {
            session.partitions.replace(&request.topics);
        } else if session.id == 0 || session.id != request.session_id {
            return Err(ResponseError::FetchSessionIdNotFound);
        } else if session.next_epoch != request.session_epoch {
            return Err(ResponseError::InvalidFetchSessionEpoch);
        } else if session.is_by_id != is_by_id {
            return Err(ResponseError::FetchSessionTopicIdError);
        } else {
            session.partitions.edit(&request.topics, &request.forgotten);
        }
        let bytes = session.partitions.size_bytes();
        // Clients that send full fetches anyway leave half of the memory to those with sessions.
        let is_crowded =
            request.session_epoch == NO_SESSION && budget.free_bytes() < budget.total_bytes() / 2;
        session.fits = !is_crowded
            && bytes <= budget.total_bytes() / 2
            && top_up(&mut session.memory, bytes, budget);
        session.memory.shrink_to(bytes);
        session.id = match request.session_epoch {
            NEW_SESSION if session.fits => session.id % i32::MAX + 1,
            NEW_SESSION | NO_SESSION => 0,
            _ if session.partitions.is_empty() => 0,
            _ if session.fits => session.id,
            _ => return Err(ResponseError::FetchSessionIdNotFound),
        };
        session.next_epoch = request.session_epoch.checked_add(1).unwrap_or(1);
        session.is_by_id = is_by_id;
        Ok(session)
    }
}

#[test]
fn a_session_that_outgrows_the_memory_ends_and_frees_it() {
    use kafka_protocol::messages::FetchRequest;
    use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};

    let budget = Budget::new(200_000);
    let advance = |last, id, epoch, partitions: std::ops::Range<i32>| {
        let partitions = partitions.map(|n| FetchPartition::default().with_partition(n));
        let request = FetchRequest::default()
            .with_session_id(id)
            .with_session_epoch(epoch)
            .with_topics(vec![
                FetchTopic::default().with_partitions(partitions.collect()),
            ]);
        Session::advance(last, &Request::new(12, request), &budget)
    };
    let small = advance(None, 0, 0, 0..100).unwrap();
    assert!(small.id != 0 && budget.free_bytes() < 170_000);
    let grown = advance(Some(small), 1, 1, 100..1_000);
    assert_eq!(grown.err(), Some(ResponseError::FetchSessionIdNotFound));
    assert_eq!(budget.free_bytes(), 200_000);

    // The full fetch that follows is served, without a session.
    let full = advance(None, 0, 0, 0..1_000).unwrap();
    assert_eq!((full.id, full.fits), (0, false));

    let _others = budget.try_take(120_000);
    let fits = |epoch| advance(None, 0, epoch, 0..10).unwrap().fits;
    assert_eq!((fits(NEW_SESSION), fits(NO_SESSION)), (true, false));
}

#[test]
fn an_unused_session_expires() {
    use crate::testing::{block_on, pass};

    block_on(async {
        let (budget, slot) = (Budget::new(200_000), SessionSlot::default());
        let clock = sq_sim::VirtualClock::new();
        let request = Request::new(12, kafka_protocol::messages::FetchRequest::default());
        let shared: Arc<dyn Clock> = Arc::new(clock.clone());
        let mut session = Session::advance(None, &request, &budget).ok();
        for (idle_seconds, is_kept) in [(50, true), (50, true), (50, true), (130, false)] {
            slot.keep(session.unwrap(), &shared);
            for _ in 0..idle_seconds / 10 {
                pass(&clock, Duration::from_secs(10)).await;
            }
            session = slot.take();
            assert_eq!(session.is_some(), is_kept);
        }
    });
}
