//! Remembers what each connection fetches. It is all that a broker sees of a consumer between its commits.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_coordinator::group::Run;
use sq_coordinator::lag::messages::{self, FetchPosition};
use sq_meta::{PartitionId, TopicId};
use sq_security::Session;
use sq_sim::Instant;
use sq_util::budget::{Budget, MemoryPermit};

use crate::metrics::micros;
use crate::quota::Meter;

/// How long a closed connection and a skip are remembered. Several samples fall within it.
const KEPT: Duration = Duration::from_mins(2);
/// A partition that an open connection no longer asks for may only be paused.
const PAUSE_KEPT: Duration = Duration::from_hours(1);
const FETCHER_BYTES: usize = 768;
const POSITION_BYTES: usize = 160;

#[derive(Debug)]
pub(crate) struct Fetchers {
    /// An open connection holds a second reference.
    all: Mutex<Vec<Arc<Fetcher>>>,
    /// Fetches that do not fit go unnoticed.
    memory: Budget,
}

#[derive(Debug)]
pub(crate) struct Fetcher {
    client_id: String,
    host: String,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    reads_committed: bool,
    meter: Weak<Meter>,
    positions: BTreeMap<PartitionId, Position>,
    memory: MemoryPermit,
}

#[derive(Debug)]
struct Position {
    first: u64,
    next: u64,
    asked_at: Instant,
    /// The last offset that it asked for, if that was out of range.
    refused: Option<u64>,
    skipped: Option<(Run, Instant)>,
}

/// The outcome of a fetch in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fetched {
    pub(crate) partition: PartitionId,
    pub(crate) offset: u64,
    /// The offset after what is sent. `None` if `offset` is out of range.
    pub(crate) next: Option<u64>,
}

impl Position {
    fn record(&mut self, Fetched { offset, next, .. }: Fetched, now: Instant) {
        self.asked_at = now;
        let Some(next) = next else {
            (self.refused, self.next) = (Some(offset), offset);
            return;
        };
        if let Some(refused) = self.refused.take().filter(|refused| *refused < offset) {
            self.skipped = Some((
                Run {
                    start: refused,
                    end: offset,
                },
                now,
            ));
        }
        self.skipped.take_if(|(run, _)| offset < run.end);
        // After a seek, it reads from another place.
        if !(self.first..=self.next).contains(&offset) {
            self.first = offset;
        }
        self.next = next;
    }
}

impl Fetchers {
    pub(crate) fn new(memory_bytes: usize) -> Self {
        Self {
            all: Mutex::default(),
            memory: Budget::new(memory_bytes),
        }
    }

    /// The entry of a connection, which keeps it in `own`. `None` if there is no room.
    pub(crate) fn of<'a>(
        &self,
        own: &'a std::sync::OnceLock<Arc<Fetcher>>,
        session: &Session,
    ) -> Option<&'a Fetcher> {
        if own.get().is_none() {
            let fetcher = Arc::new(Fetcher {
                client_id: session.client_id().to_owned(),
                host: sq_coordinator::group::Client::host_of(session.peer.ip()),
                state: Mutex::new(State {
                    memory: self.memory.try_take(FETCHER_BYTES)?,
                    reads_committed: false,
                    meter: Weak::new(),
                    positions: BTreeMap::new(),
                }),
            });
            self.all
                .lock()
                .push(Arc::clone(own.get_or_init(|| fetcher)));
        }
        own.get().map(|fetcher| &**fetcher)
    }

    pub(crate) fn record(
        &self,
        fetcher: &Fetcher,
        all: impl Iterator<Item = Fetched>,
        now: Instant,
    ) {
        let state = &mut *fetcher.state.lock();
        for fetched in all {
            if let Some(position) = state.positions.get_mut(&fetched.partition) {
                position.record(fetched, now);
            } else if let Some(memory) = self.memory.try_take(POSITION_BYTES) {
                state.memory.merge(memory);
                let mut position = Position {
                    first: fetched.offset,
                    next: fetched.offset,
                    asked_at: now,
                    refused: None,
                    skipped: None,
                };
                position.record(fetched, now);
                state.positions.insert(fetched.partition, position);
            }
        }
    }

    pub(super) fn expire(&self, now: Instant) {
        self.all.lock().retain(|fetcher| {
            let (is_open, state) = (Arc::strong_count(fetcher) > 1, &mut *fetcher.state.lock());
            let kept = if is_open { PAUSE_KEPT } else { KEPT };
            state.positions.retain(|_, position| {
                position.skipped.take_if(|(_, at)| now > *at + KEPT);
                now <= position.asked_at + kept
            });
            let bytes = FETCHER_BYTES + state.positions.len() * POSITION_BYTES;
            state.memory.shrink_to(bytes);
            is_open || !state.positions.is_empty()
        });
    }

    /// The connections that fetch some of these topics, each of which has its index in the query.
    pub(super) fn list(
        &self,
        topics: &BTreeMap<TopicId, u32>,
        now: Instant,
    ) -> Vec<messages::Fetcher> {
        let all = self.all.lock();
        let listed = all.iter().filter_map(|fetcher| {
            let state = fetcher.state.lock();
            let positions = state.positions.iter().filter_map(|(id, position)| {
                Some(FetchPosition {
                    topic: *topics.get(&id.topic)?,
                    partition: id.partition,
                    first: position.first,
                    next: position.next,
                    idle_ms: micros(now.saturating_duration_since(position.asked_at)) / 1_000,
                    skipped: position.skipped.map(|(run, _)| run),
                })
            });
            let positions: Vec<_> = positions.collect();
            (!positions.is_empty()).then(|| messages::Fetcher {
                client_id: fetcher.client_id.clone(),
                host: fetcher.host.clone(),
                is_open: Arc::strong_count(fetcher) > 1,
                reads_committed: state.reads_committed,
                is_throttled: state
                    .meter
                    .upgrade()
                    .is_some_and(|meter| meter.was_throttled(now)),
                positions,
            })
        });
        listed.collect()
    }
}

impl Fetcher {
    /// Takes note of how the connection's next fetch reads.
    pub(crate) fn begin(&self, reads_committed: bool, meter: Option<&Arc<Meter>>) {
        let mut state = self.state.lock();
        state.reads_committed = reads_committed;
        state.meter = meter.map_or_default(Arc::downgrade);
    }
}
