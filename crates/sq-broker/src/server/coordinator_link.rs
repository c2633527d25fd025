//! Closes a connection that a client keeps only for a coordinator, once that has moved.
//!
//! The client then looks for its coordinator in the background, and its requests are forwarded meanwhile. No response can
//! cause that lookup without a backoff.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sq_meta::Feature;
use sq_protocol::table::AnyRequest as R;
use sq_sim::Instant;
use sq_sim::task::timeout;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::coordinator::forwarding::Location;

/// The client may ask any broker, so all should know of the move.
const SPREAD_TIME: Duration = Duration::from_millis(100);
/// librdkafka pauses for over half a second between two lookups, and commits nothing meanwhile.
const MIN_AGE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Group,
    Transaction,
}

/// What a connection has carried.
#[derive(Debug)]
enum Usage {
    Unused,
    Only(Kind, watch::Receiver<Location>),
    /// Closing it would delay other requests.
    Shared,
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

    pub(super) fn observe(&mut self, broker: &Broker, request: &R) {
        let group = |id: &str| Some((Kind::Group, broker.coordinator.route(id)?));
        let transaction = |id: &str| Some((Kind::Transaction, broker.transactions.route(id)?));
        let used = match request {
            _ if matches!(self.usage, Usage::Shared) => return,
            R::ApiVersions(_)
            | R::Metadata(_)
            | R::FindCoordinator(_)
            | R::InitProducerId(_)
            | R::JoinGroup(_)
            | R::SyncGroup(_)
            | R::Heartbeat(_)
            | R::ConsumerGroupHeartbeat(_)
            | R::LeaveGroup(_)
            | R::OffsetFetch(_) => return,
            _ if broker.cluster().is_none() => None,
            R::OffsetCommit(r) => group(&r.group_id),
            R::TxnOffsetCommit(r) => group(&r.commit.group_id),
            R::AddPartitionsToTxn(r) => transaction(&r.v3_and_below_transactional_id),
            R::AddOffsetsToTxn(r) => transaction(&r.transactional_id),
            R::EndTxn(r) => transaction(&r.transactional_id),
            _ => None,
        };
        self.usage = match (used, &self.usage) {
            (Some((kind, _)), Usage::Only(other, _)) if kind != *other => Usage::Shared,
            (Some((kind, route)), _) => Usage::Only(kind, route.location()),
            (None, _) => Usage::Shared,
        };
    }

    /// Completes when the connection should close. `None` if it never should.
    pub(super) fn moved<'a>(&self, broker: &'a Broker) -> Option<BoxFuture<'a, ()>> {
        let Usage::Only(kind, location) = &self.usage else {
            return None;
        };
        Some(Box::pin(until_due(
            broker,
            *kind,
            self.opened_at,
            location.clone(),
        )))
    }
}

async fn until_due(
    broker: &Broker,
    kind: Kind,
    opened_at: Instant,
    mut location: watch::Receiver<Location>,
) {
    loop {
        let (current, now) = (*location.borrow_and_update(), broker.clock.now());
        let due = closes_at(kind, opened_at, current, now);
        let changed = async {
            if location.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        // Without forwarding, the client would be refused all the same.
        let Some(due) = due.filter(|_| broker.meta.has(Feature::ForwardedRequests)) else {
            changed.await;
            continue;
        };
        if kind == Kind::Transaction {
            broker.forwarding.expect_producer(due);
        }
        if due <= now || timeout(&*broker.clock, due - now, changed).await.is_none() {
            return;
        }
    }
}

fn closes_at(kind: Kind, opened_at: Instant, location: Location, now: Instant) -> Option<Instant> {
    let Location::Moved(moved) = location else {
        return None;
    };
    match kind {
        // A client that stays even so must not have to connect for each request of a long stop.
        _ if !moved.is_forwarded(now, false) => None,
        _ if opened_at < moved.at => Some((moved.at + SPREAD_TIME).max(opened_at + MIN_AGE)),
        // librdkafka's consumer can connect again without having noticed.
        Kind::Group => Some(moved.at + SPREAD_TIME),
        // Its producer has noticed, and would back off if this connection closed too.
        Kind::Transaction => None,
    }
}
