//! Closes a connection that a client keeps only for a coordinator, once that has moved.
//!
//! The client then looks for its coordinator in the background, and its requests are forwarded meanwhile. No response can
//! cause that lookup without a backoff.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sq_protocol::table::{AnyRequest, ApiId};
use sq_sim::Instant;
use sq_sim::task::timeout;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::coordinator::forwarding::{Location, Move};
use crate::handlers::forward::destination;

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

    pub(super) fn observe(&mut self, broker: &Broker, api: ApiId, request: &AnyRequest) {
        use ApiId as A;
        let kind = match api {
            A::ApiVersions
            | A::Metadata
            | A::FindCoordinator
            | A::InitProducerId
            | A::JoinGroup
            | A::SyncGroup
            | A::Heartbeat
            | A::ConsumerGroupHeartbeat
            | A::LeaveGroup
            | A::OffsetFetch => return,
            A::OffsetCommit | A::TxnOffsetCommit => Some(Kind::Group),
            A::AddPartitionsToTxn | A::AddOffsetsToTxn | A::EndTxn => Some(Kind::Transaction),
            _ => None,
        };
        let kind = kind.filter(|kind| match &self.usage {
            Usage::Unused => true,
            Usage::Only(only, _) => only == kind,
            Usage::Shared => false,
        });
        let only = |kind| {
            Some(Usage::Only(
                kind,
                destination(broker, request)?.0.location(),
            ))
        };
        self.usage = kind.and_then(only).unwrap_or(Usage::Shared);
    }

    /// Completes when the connection should close. `None` if it never should.
    pub(super) fn moved<'a>(&self, broker: &'a Broker) -> Option<BoxFuture<'a, ()>> {
        let Usage::Only(kind, location) = &self.usage else {
            return None;
        };
        let (kind, mut location, opened_at) = (*kind, location.clone(), self.opened_at);
        Some(Box::pin(async move {
            loop {
                let due = match *location.borrow_and_update() {
                    Location::Moved(moved) if moved.is_forwarded(broker.clock.now(), false) => {
                        closes_at(kind, opened_at, moved)
                    }
                    _ => None,
                };
                let changed = async {
                    if location.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                };
                let Some(due) = due else {
                    changed.await;
                    continue;
                };
                if kind == Kind::Transaction {
                    broker.forwarding.expect_producer(due);
                }
                let left = due.saturating_duration_since(broker.clock.now());
                if left.is_zero() || timeout(&*broker.clock, left, changed).await.is_none() {
                    return;
                }
            }
        }))
    }
}

fn closes_at(kind: Kind, opened_at: Instant, moved: Move) -> Option<Instant> {
    match kind {
        _ if opened_at < moved.at => Some((moved.at + SPREAD_TIME).max(opened_at + MIN_AGE)),
        // librdkafka's consumer can connect again without having noticed.
        Kind::Group => Some(moved.at + SPREAD_TIME),
        // Its producer has noticed, and would back off if this connection closed too.
        Kind::Transaction => None,
    }
}
