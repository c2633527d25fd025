//! Passes offset commits and the requests of transactions to their new coordinator, by the
//! [rules of forwarding](crate::coordinator::forwarding).

mod message;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use sq_meta::BrokerId;
use sq_protocol::ResponseError::{CoordinatorNotAvailable, NotCoordinator};
use sq_protocol::table::{AnyRequest as R, AnyResponse};
use sq_security::{Principal, Session};
use sq_sim::task::timeout;
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use self::message::{Body, Call, Outcome, SERVICE, error_codes};
use super::transaction::{self, offsets};
use super::{RequestContext, group};
use crate::broker::Broker;
use crate::coordinator::ShardPlace;
use crate::coordinator::forwarding::{Location, Move};

/// How long a request that its shard has dropped waits to hear of the next coordinator.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// Longer than a new coordinator makes a request wait for its load or for the markers of the last transaction.
const CALL_TIMEOUT: Duration = Duration::from_millis(2500);

/// Answers the requests that other brokers forward, until the broker is dropped. Call it once.
pub fn serve_forwarded(broker: &Arc<Broker>) {
    if let Some(replicator) = broker.replicator() {
        let services = replicator.services();
        services.serve(&SERVICE, broker, |broker, _, call| {
            Box::pin(answer(broker, call))
        });
    }
}

/// The shard of a request that can be forwarded, and a hash of its client's identity.
pub(crate) fn destination<'a>(broker: &'a Broker, request: &R) -> Option<(&'a ShardPlace, u32)> {
    let hash = |id: &str| crc32c::crc32c(id.as_bytes());
    let of_transaction = |id: &str| Some((broker.transactions.place(id)?, hash(id)));
    let of_group = |id: &str, client: &str| {
        let client = crc32c::crc32c_append(hash(id), client.as_bytes());
        Some((broker.coordinator.place(id)?, client))
    };
    broker.replicator()?;
    match request {
        R::AddPartitionsToTxn(r) => of_transaction(&r.v3_and_below_transactional_id),
        R::AddOffsetsToTxn(r) => of_transaction(&r.transactional_id),
        R::EndTxn(r) => of_transaction(&r.transactional_id),
        R::OffsetCommit(r) => of_group(&r.group_id, &r.member_id),
        R::TxnOffsetCommit(r) => of_group(&r.commit.group_id, &r.transactional_id),
        _ => None,
    }
}

/// A client's request, kept in case its shard moves.
pub(super) struct Forwardable {
    broker: Arc<Broker>,
    arrived_at: Location,
    location: watch::Receiver<Location>,
    call: Call,
}

impl Forwardable {
    /// Call it before the request starts here.
    pub(super) async fn new(
        broker: &Arc<Broker>,
        context: &RequestContext,
        request: &R,
    ) -> Option<Box<Self>> {
        let (place, client) = destination(broker, request)?;
        if let Some((_, turn)) = place.turn(client, broker.clock.now()) {
            Box::pin(turn.take_direct()).await;
        }
        let location = place.location();
        let arrived_at = Some(*location.borrow()).filter(|at| *at != Location::Elsewhere)?;
        let call = Call {
            epoch: 0,
            number: broker.forwarding.next_number(),
            version: context.version.into(),
            user_name: context.user().name().to_owned(),
            client_id: context.client_id.to_string(),
            continues_commits: context.continues_commits,
            body: Some(Body::new(request)?),
        };
        Some(Box::new(Self {
            broker: Arc::clone(broker),
            arrived_at,
            location,
            call,
        }))
    }

    /// Replaces a refusal with the new coordinator's answer. A connection awaits its responses one by one, which keeps their order.
    pub(super) async fn finish(self: Box<Self>, response: &mut AnyResponse) {
        let refusals = [NotCoordinator.code(), CoordinatorNotAvailable.code()];
        let mut codes = error_codes(response).into_iter();
        if codes.any(|code| refusals.contains(code)) {
            Box::pin(self.forward(response)).await;
        }
    }

    async fn forward(mut self: Box<Self>, refusal: &mut AnyResponse) -> Option<()> {
        let Move { to, epoch, .. } = self.next_coordinator().await?;
        self.call.epoch = epoch;
        let (meta, to) = (&self.broker.meta, BrokerId(to.cast_unsigned()));
        let outcome = meta.call(&SERVICE, to, &self.call, CALL_TIMEOUT).await;
        outcome.ok()?.fill(refusal)
    }

    async fn next_coordinator(&mut self) -> Option<Move> {
        let (broker, arrived_at) = (&self.broker, self.arrived_at);
        let has_left = |now: &Location| *now != arrived_at || matches!(now, Location::Moved(_));
        let leaving = async { Some(*self.location.wait_for(has_left).await.ok()?) };
        let location = timeout(&*broker.clock, ELECTION_WAIT, leaving).await??;
        let is_stopping = broker.cluster()?.is_stopping();
        let moved = arrived_at.followed_to(location)?;
        (moved.is_forwarded(broker.clock.now(), is_stopping)).then_some(moved)
    }
}

/// The new coordinator's side. `None` leaves the client with the old one's refusal.
async fn answer(broker: Arc<Broker>, call: Call) -> Option<Outcome> {
    let request = call.body?.into_request()?;
    let (place, client) = destination(&broker, &request)?;
    let turn = place.turn(client, broker.clock.now());
    let (_, turn) = turn.filter(|(epoch, _)| *epoch == call.epoch)?;
    let _running = turn.take_forwarded(call.number).await?;
    let mut location = place.location();
    let mut session = Session::anonymous((Ipv4Addr::UNSPECIFIED, 0).into());
    session.principal = Principal::user(&call.user_name);
    let context = RequestContext {
        version: call.version.try_into().ok()?,
        client_id: StrBytes::from_string(call.client_id),
        session: Arc::new(session),
        continues_commits: call.continues_commits,
        meter: None,
        respond_now: watch::channel(false).1,
        memory: MemoryPermit::nothing(),
        share_sessions: Arc::default(),
    };
    let (version, user) = (context.version, context.user().clone());
    let running = async {
        Some(Outcome::of(match request {
            R::AddPartitionsToTxn(r) => transaction::add_partitions(&broker, version, r)
                .await
                .into(),
            R::AddOffsetsToTxn(r) => transaction::add_offsets(&broker, version, r).await.into(),
            R::EndTxn(r) => transaction::end(&broker, &user, version, r).await.into(),
            R::TxnOffsetCommit(r) => offsets::commit(&broker, &user, version, r).await.into(),
            R::OffsetCommit(r) => group::offset_commit(&broker, context, r).await.await.into(),
            _ => return None,
        }))
    };
    // It must not run in a later epoch of this broker, which knows nothing of its client.
    let is_over = |now: &Location| match now {
        Location::Here { epoch } | Location::Moved(Move { epoch, .. }) => *epoch > call.epoch,
        Location::Elsewhere => false,
    };
    tokio::select! {
        biased;
        _ = location.wait_for(is_over) => None,
        outcome = running => outcome,
    }
}
