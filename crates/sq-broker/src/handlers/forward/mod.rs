//! Runs offset commits and the requests of transactions, and passes them to their new coordinator by the
//! [rules of forwarding](crate::coordinator::forwarding).

mod message;
mod request;

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use sq_meta::{BrokerId, Feature};
use sq_protocol::ResponseError::{CoordinatorNotAvailable, NotCoordinator};
use sq_protocol::table::AnyResponse;
use sq_sim::Instant;
use sq_sim::task::timeout;
use tokio::sync::watch;

use self::message::{Call, Outcome, SERVICE, error_codes};
pub(super) use self::request::Body;
use self::request::Request;
use super::RequestContext;
use crate::broker::Broker;
use crate::coordinator::forwarding::{ClientKind, Location, Move};

// Both count from a request's arrival. A connection awaits its responses one by one, so other waits would add up.
/// How long a refused request waits to hear of the next coordinator.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// Longer than a new coordinator makes a request wait for its load or for the markers of the last transaction.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(2500);
/// The memory to decode and answer a forwarded request, for each of its bytes.
const MEMORY_FACTOR: usize = 16;

/// Starts a client's request. Its connection awaits the results one by one, so they are forwarded in order.
pub(super) async fn start(
    broker: Arc<Broker>,
    context: RequestContext,
    body: Body,
) -> impl Future<Output = AnyResponse> + use<> {
    let request = Request {
        body,
        version: context.version,
        user: context.user().clone(),
        client_id: context.client_id,
        continues_commits: context.continues_commits,
    };
    let arrival = Arrival::record(&broker, &request).await;
    let answering = request.start(&broker, context.memory).await;
    async move {
        let mut response = answering.await;
        if let Some(arrival) = arrival.filter(|_| is_refused(&mut response)) {
            Box::pin(arrival.forward(&broker, &request, &mut response)).await;
        }
        response
    }
}

fn is_refused(response: &mut AnyResponse) -> bool {
    let refusals = [NotCoordinator.code(), CoordinatorNotAvailable.code()];
    error_codes(response).any(|code| refusals.contains(code))
}

/// When a client's request came, and where its shard was then.
struct Arrival {
    at: Instant,
    number: u64,
    location: Location,
    current: watch::Receiver<Location>,
}

impl Arrival {
    /// Also keeps out the client's earlier requests that another broker still forwards. `None` on a standalone broker.
    async fn record(broker: &Broker, request: &Request) -> Option<Self> {
        let (route, client) = request.route(broker)?;
        let at = broker.clock.now();
        if let Some((_, order)) = route.client_order(client, at) {
            Box::pin(order.admit_direct()).await;
        }
        let current = route.location();
        let location = *current.borrow();
        Some(Self {
            at,
            number: broker.forwarding.next_number(),
            location,
            current,
        })
    }

    /// Replaces the refusal with the new coordinator's answer, if there is one.
    async fn forward(
        mut self,
        broker: &Broker,
        request: &Request,
        refusal: &mut AnyResponse,
    ) -> Option<()> {
        if !broker.meta.has(Feature::ForwardedRequests) {
            return None;
        }
        let moved @ Move { to, epoch, .. } = self.next_coordinator(broker).await?;
        let (now, client) = (broker.clock.now(), request.body.client());
        let left = (self.at + FORWARD_TIMEOUT).saturating_duration_since(now);
        if left.is_zero() || !moved.is_forwarded(client, broker.cluster()?.is_stopping(), now) {
            return None;
        }
        if client == ClientKind::Consumer {
            broker.forwarding.expect_client(now);
        }
        let (to, call) = (
            BrokerId(to.cast_unsigned()),
            Call::new(request, epoch, self.number)?,
        );
        let outcome = broker.meta.call(&SERVICE, to, &call, left).await;
        outcome.ok()?.fill(refusal)
    }

    async fn next_coordinator(&mut self, broker: &Broker) -> Option<Move> {
        let (clock, before) = (&*broker.clock, self.location);
        let left = (self.at + ELECTION_WAIT).saturating_duration_since(clock.now());
        if matches!(before, Location::Here { .. }) && !left.is_zero() {
            let leaving = async { drop(self.current.wait_for(|now| *now != before).await) };
            timeout(clock, left, leaving).await;
        }
        before.forward_target(*self.current.borrow())
    }
}

/// Answers the requests that other brokers forward, until the broker is dropped. Call it once.
pub fn serve_forwarded(broker: &Arc<Broker>) {
    if let Some(replicator) = broker.replicator() {
        let services = replicator.services();
        services.serve(&SERVICE, broker, |broker, _, call| {
            Box::pin(answer(broker, call))
        });
    }
}

/// The new coordinator's side. `None` leaves the client with the old one's refusal.
async fn answer(broker: Arc<Broker>, call: Call) -> Option<Outcome> {
    let (epoch, number) = (call.epoch, call.number);
    let pool = broker.request_memory.of(call.user().as_str());
    let memory = pool
        .take_for_elements(MEMORY_FACTOR * call.encoded_len())
        .await;
    let request = call.into_request()?;
    let (route, client) = request.route(&broker)?;
    let order = route.client_order(client, broker.clock.now());
    let (_, order) = order.filter(|(own, _)| *own == epoch)?;
    let _running = order.admit_forwarded(number).await?;
    let (mut location, running) = (route.location(), async {
        request.start(&broker, memory).await.await
    });
    tokio::select! {
        biased;
        // It must not run in a later epoch of this broker, which knows nothing of its client.
        _ = location.wait_for(|now| now.epoch() > Some(epoch)) => None,
        response = running => Some(Outcome::of(response)),
    }
}
