//! Closes a connection that a producer keeps only for its transaction coordinator, once that has moved.
//!
//! librdkafka then connects again, has its requests forwarded, and looks for the coordinator in the background. No response
//! can cause that lookup without a backoff. The answer makes it drop the new connection, and it waits 500 ms before it repeats an
//! `AddPartitionsToTxn` that this cuts off. So around that moment, such a request is told at once to come again.
//!
//! Rules:
//! - Leave a consumer's connection open. If librdkafka can connect again while it switches to the new group coordinator, it
//!   sometimes commits nothing for a second. Its next heartbeat sends it on instead.
//!   Checked by `only_the_connections_of_a_transaction_coordinator_close_when_it_moves`.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use sq_meta::Feature;
use sq_protocol::ResponseError::ConcurrentTransactions;
use sq_protocol::table::{AnyRequest as R, AnyResponse};
use sq_sim::Instant;
use sq_sim::task::timeout;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::coordinator::forwarding::Location;
use crate::handlers::transaction::partitions_response;

/// The client may ask any broker, so all should know of the move.
const SPREAD_TIME: Duration = Duration::from_millis(100);
/// A stopping broker stays this long after a connection is due to close, so that its timer runs first.
const TIMER_MARGIN: Duration = Duration::from_millis(100);
/// librdkafka backs off before it replaces a connection that it has just opened.
const MIN_AGE: Duration = Duration::from_secs(1);
/// The ages at which librdkafka drops the connection that replaced a closed one.
const SWITCH_AGES: Range<Duration> = Duration::from_millis(470)..Duration::from_millis(620);
/// Connections that open this soon after a move are taken for such replacements. The limit keeps them from holding up a stop.
const REPLACEMENT_TIME: Duration = Duration::from_secs(3);

/// What a connection has carried.
#[derive(Debug)]
enum Usage {
    Unused,
    Transactions(watch::Receiver<Location>),
    /// Closing it would delay other requests.
    Other,
}

#[derive(Debug)]
pub(super) struct CoordinatorLink {
    opened_at: Instant,
    usage: Usage,
}

impl CoordinatorLink {
    pub(super) fn new(opened_at: Instant) -> Self {
        let usage = Usage::Unused;
        Self { opened_at, usage }
    }

    /// Notes a request. Returns a response if the request should not run.
    pub(super) fn observe(&mut self, broker: &Broker, request: &R) -> Option<AnyResponse> {
        self.note_usage(broker, request);
        let (R::AddPartitionsToTxn(request), Usage::Transactions(location)) =
            (request, &self.usage)
        else {
            return None;
        };
        let must_repeat = is_switching(self.opened_at, *location.borrow(), broker.clock.now())
            && broker.meta.has(Feature::ForwardedRequests);
        // After this error, the client waits only 20 ms.
        let code = |_: &str, _| ConcurrentTransactions.code();
        must_repeat.then(|| partitions_response(&request.v3_and_below_topics, code).into())
    }

    fn note_usage(&mut self, broker: &Broker, request: &R) {
        let id = match request {
            _ if matches!(self.usage, Usage::Other) => return,
            R::ApiVersions(_) | R::Metadata(_) | R::FindCoordinator(_) | R::InitProducerId(_) => {
                return;
            }
            R::AddPartitionsToTxn(r) => Some(&r.v3_and_below_transactional_id),
            R::AddOffsetsToTxn(r) => Some(&r.transactional_id),
            R::EndTxn(r) => Some(&r.transactional_id),
            _ => None,
        };
        let route = broker
            .cluster()
            .and(id)
            .and_then(|id| broker.transactions.route(id));
        self.usage = route.map_or(Usage::Other, |route| Usage::Transactions(route.location()));
    }

    /// Completes when the connection should close. `None` if it never should.
    pub(super) fn moved<'a>(&self, broker: &'a Broker) -> Option<BoxFuture<'a, ()>> {
        let Usage::Transactions(location) = &self.usage else {
            return None;
        };
        Some(Box::pin(until_due(
            broker,
            self.opened_at,
            location.clone(),
        )))
    }
}

async fn until_due(broker: &Broker, opened_at: Instant, mut location: watch::Receiver<Location>) {
    loop {
        let due = closes_at(opened_at, *location.borrow_and_update());
        let changed = async {
            if location.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        // Without forwarding, the producer would be refused all the same.
        let Some(due) = due.filter(|_| broker.meta.has(Feature::ForwardedRequests)) else {
            changed.await;
            continue;
        };
        broker.forwarding.stay_until(due + TIMER_MARGIN);
        let now = broker.clock.now();
        if due <= now || timeout(&*broker.clock, due - now, changed).await.is_none() {
            return broker.forwarding.expect_client(due);
        }
    }
}

fn is_replacement(opened_at: Instant, location: Location) -> bool {
    matches!(location, Location::Moved(moved) if (moved.at..moved.at + REPLACEMENT_TIME).contains(&opened_at))
}

fn is_switching(opened_at: Instant, location: Location, now: Instant) -> bool {
    is_replacement(opened_at, location) && SWITCH_AGES.contains(&(now - opened_at))
}

fn closes_at(opened_at: Instant, location: Location) -> Option<Instant> {
    match location {
        Location::Moved(moved) if opened_at < moved.at => {
            Some((moved.at + SPREAD_TIME).max(opened_at + MIN_AGE))
        }
        // librdkafka starts no lookup if it has connected again before its main thread sees the loss.
        _ => is_replacement(opened_at, location).then(|| opened_at + SWITCH_AGES.end),
    }
}
