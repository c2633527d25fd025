//! Decides which requests pass from the **old coordinator** to the **new coordinator** after a shard has moved. Clients
//! back off after `NOT_COORDINATOR`, librdkafka's transactional producer for 500 ms.
//!
//! 1. The old coordinator numbers each request as it arrives.
//! 2. For a short time after the move, it forwards those that it cannot serve, with their number and the new epoch.
//! 3. The new coordinator runs one unless a later request of its client has come, forwarded or not.
//!
//! Rules:
//! - A forwarded request never follows a later one of its client. A client that loses its connection sends the request
//!   again and goes on, so a late `EndTxn` would commit a part of its next transaction (I8).
//!   Checked by `no_forwarded_request_runs_after_a_later_one`, `a_late_end_does_not_commit_the_next_transaction` and the
//!   planted bug `LateForwardRuns`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use sq_sim::Instant;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// How long an old coordinator forwards. By then, a refused heartbeat has sent a group's member on.
const FORWARD_FOR: Duration = Duration::from_secs(6);
/// How long a new coordinator takes forwarded requests. It covers the longest stop.
const ACCEPT_FOR: Duration = Duration::from_mins(1);
/// It takes none once it has heard of this many clients.
const MAX_CLIENTS: usize = 16_384;
/// The number of a request that its client sent to the new coordinator itself.
const DIRECT: u64 = u64::MAX;
/// librdkafka looks for its transaction coordinator 500 ms after it has lost the connection.
const LOOKUP_DELAY: Duration = Duration::from_millis(700);

/// What the connections of an old coordinator share.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    last_number: AtomicU64,
    expected_until: parking_lot::Mutex<Option<Instant>>,
}

impl Forwarding {
    /// The number of a request that has just arrived.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Relaxed) + 1
    }

    /// Notes that a client has yet to find its new coordinator `at` that time.
    pub(crate) fn expect_client(&self, at: Instant) {
        self.stay_until(at + LOOKUP_DELAY);
    }

    /// Keeps a stopping broker from exiting before `time`.
    pub(crate) fn stay_until(&self, time: Instant) {
        let mut until = self.expected_until.lock();
        *until = Some(time).max(*until);
    }

    /// Until when such clients may still come here.
    pub(crate) fn expected_until(&self) -> Option<Instant> {
        *self.expected_until.lock()
    }
}

/// Where a shard is served, as this broker sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Here {
        epoch: i32,
    },
    /// This broker led the epoch before.
    Moved(Move),
    Elsewhere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) to: i32,
    pub(crate) epoch: i32,
    pub(crate) at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    Consumer,
    Producer,
}

impl Move {
    /// A broker's exit sends a producer on without a refusal, but delays a consumer for longer than a refusal does.
    pub(crate) fn is_forwarded(self, client: ClientKind, is_stopping: bool, now: Instant) -> bool {
        let until_exit = is_stopping && client == ClientKind::Producer;
        now - self.at < if until_exit { ACCEPT_FOR } else { FORWARD_FOR }
    }
}

impl Location {
    /// The location once `leader` leads the shard's partition in `epoch`.
    pub(super) fn after(self, me: i32, (leader, epoch): (Option<i32>, i32), now: Instant) -> Self {
        match (self, leader) {
            (_, Some(leader)) if leader == me => Self::Here { epoch },
            (Self::Here { epoch: own }, Some(to)) if epoch - 1 == own => {
                Self::Moved(Move { to, epoch, at: now })
            }
            (Self::Moved(moved), Some(to)) if (moved.to, moved.epoch) == (to, epoch) => self,
            _ => Self::Elsewhere,
        }
    }

    /// The move that a request may follow, if it arrived at this location and the shard is `now` at another.
    pub(crate) fn forward_target(self, now: Self) -> Option<Move> {
        let Self::Moved(moved) = now else { return None };
        let epoch = moved.epoch - 1;
        [now, Self::Here { epoch }].contains(&self).then_some(moved)
    }

    pub(crate) fn epoch(self) -> Option<i32> {
        match self {
            Self::Here { epoch } | Self::Moved(Move { epoch, .. }) => Some(epoch),
            Self::Elsewhere => None,
        }
    }
}

/// The number of a client's latest request. It is locked while a forwarded one runs.
type Latest = Arc<Mutex<u64>>;

/// The clients that a new coordinator has heard from.
#[derive(Debug, Default)]
pub(super) struct ClientOrders {
    epoch: Option<i32>,
    /// By a hash of the client's id. A collision only refuses a forwarded request.
    clients: BTreeMap<u32, Latest>,
    /// `None` once clients are forgotten.
    open_until: Option<Instant>,
}

impl ClientOrders {
    /// `None` if no forwarded request of the client runs, or may run any more, while this broker leads in `epoch`.
    pub(super) fn of(&mut self, epoch: i32, client: u32, now: Instant) -> Option<ClientOrder> {
        if self.epoch < Some(epoch) {
            *self = Self {
                epoch: Some(epoch),
                clients: BTreeMap::new(),
                open_until: Some(now + ACCEPT_FOR),
            };
        }
        self.epoch.filter(|own| *own == epoch)?;
        let is_full = self.clients.len() >= MAX_CLIENTS;
        self.open_until.take_if(|until| is_full || now >= *until);
        if self.open_until.is_some() {
            return Some(ClientOrder(Arc::clone(
                self.clients.entry(client).or_default(),
            )));
        }
        // Later requests must still wait for the forwarded ones that are running.
        self.clients
            .retain(|_, latest| Arc::strong_count(latest) > 1);
        self.clients.get(&client).cloned().map(ClientOrder)
    }
}

/// Keeps the requests of one client in order.
#[derive(Debug)]
pub(crate) struct ClientOrder(Latest);

impl ClientOrder {
    /// Waits for the client's forwarded request, and keeps out all others.
    pub(crate) async fn admit_direct(self) {
        *self.0.lock().await = DIRECT;
    }

    /// Hold the result while the request runs. `None` if a later one has come.
    pub(crate) async fn admit_forwarded(self, number: u64) -> Option<OwnedMutexGuard<u64>> {
        let mut latest = self.0.lock_owned().await;
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::LateForwardRuns.is_planted() {
            return Some(latest);
        }
        (number > *latest).then(|| {
            *latest = number;
            latest
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Direct,
        Forwarded(u64),
        Finish,
        Pass(u64),
        /// More clients than are remembered.
        Crowd,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            30 => Just(Step::Direct),
            90 => (1..6u64).prop_map(Step::Forwarded),
            60 => Just(Step::Finish),
            30 => (0..70u64).prop_map(Step::Pass),
            1 => Just(Step::Crowd),
        ]
    }

    proptest! {
        #[test]
        fn no_forwarded_request_runs_after_a_later_one(steps in prop::collection::vec(step(), 1..12)) {
            let (clock, mut orders) = (VirtualClock::new(), ClientOrders::default());
            let (mut latest, mut running) = (0, None);
            for step in steps {
                let mut order = |client| orders.of(4, client, clock.now());
                match step {
                    Step::Direct => {
                        if order(0).is_none_or(|order| order.admit_direct().now_or_never().is_some()) {
                            prop_assert!(running.is_none());
                            latest = DIRECT;
                        }
                    }
                    Step::Forwarded(number) => {
                        let taken = order(0).and_then(|order| order.admit_forwarded(number).now_or_never()?);
                        if taken.is_some() {
                            prop_assert!(running.is_none() && number > latest);
                            (latest, running) = (number, taken);
                        }
                    }
                    Step::Finish => running = None,
                    Step::Pass(seconds) => clock.advance(Duration::from_secs(seconds)),
                    Step::Crowd => (1..=u32::try_from(MAX_CLIENTS).unwrap()).for_each(|client| drop(order(client))),
                }
            }
        }
    }

    #[test]
    fn a_coordinator_forgets_its_clients_and_then_takes_no_forwarded_request() {
        let (clock, mut orders) = (VirtualClock::new(), ClientOrders::default());
        assert!(orders.of(4, 0, clock.now()).is_some());
        assert!(orders.of(3, 0, clock.now()).is_none());
        clock.advance(ACCEPT_FOR);
        assert!(orders.of(4, 0, clock.now()).is_none());
        assert!(orders.clients.is_empty());
        assert!(orders.of(5, 0, clock.now()).is_some());
    }

    #[test]
    fn a_request_follows_only_the_move_that_ended_its_epoch() {
        let now = VirtualClock::new().now();
        let after = |location: Location, leader, epoch| location.after(1, (leader, epoch), now);
        let here = after(Location::Elsewhere, Some(1), 3);
        let moved = after(here, Some(2), 4);
        let expected = Some(Move {
            to: 2,
            epoch: 4,
            at: now,
        });
        assert_eq!(here.forward_target(moved), expected);
        assert_eq!(moved.forward_target(after(moved, Some(2), 4)), expected);
        let moved_again = after(after(moved, Some(1), 5), Some(2), 6);
        for later in [moved_again, after(here, Some(2), 5), after(moved, None, 4)] {
            assert_eq!(
                (here.forward_target(later), moved.forward_target(later)),
                (None, None)
            );
        }
    }
}
