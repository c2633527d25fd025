//! In-flight driver calls, which may complete in any order.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use crate::Ticket;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Place,
    File,
    Sync,
    Seal,
    Abandon,
    Tail,
}

pub(super) type Call<A> = Pin<Box<dyn Future<Output = A> + Send>>;

struct Made<A> {
    kind: Kind,
    ticket: Ticket,
    call: Call<A>,
}

/// The calls in flight.
pub(super) struct Calls<A> {
    calls: Vec<Made<A>>,
}

impl<A> Calls<A> {
    pub(super) fn new() -> Self {
        Self { calls: Vec::new() }
    }

    pub(super) fn begin(&mut self, kind: Kind, ticket: Ticket, call: Call<A>) {
        self.calls.push(Made { kind, ticket, call });
    }

    pub(super) fn count(&self, kind: Kind, ticket: Ticket) -> usize {
        let same = |call: &&Made<A>| call.kind == kind && call.ticket == ticket;
        self.calls.iter().filter(same).count()
    }

    /// Cancels the calls of these kinds for `ticket`.
    pub(super) fn drop_all(&mut self, kinds: &[Kind], ticket: Ticket) {
        self.calls
            .retain(|call| call.ticket != ticket || !kinds.contains(&call.kind));
    }

    /// Cancels the oldest call of this kind for `ticket`.
    pub(super) fn drop_oldest(&mut self, kind: Kind, ticket: Ticket) {
        let same = |call: &Made<A>| call.kind == kind && call.ticket == ticket;
        if let Some(at) = self.calls.iter().position(same) {
            self.calls.remove(at);
        }
    }

    /// Waits for the next response. Never completes if no call is in flight.
    pub(super) async fn next(&mut self) -> A {
        poll_fn(|context| {
            for at in 0..self.calls.len() {
                let Some(call) = self.calls.get_mut(at) else {
                    break;
                };
                if let Poll::Ready(answer) = call.call.as_mut().poll(context) {
                    self.calls.remove(at);
                    return Poll::Ready(answer);
                }
            }
            Poll::Pending
        })
        .await
    }
}
