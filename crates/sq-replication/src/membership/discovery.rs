//! Finds the other members after their addresses have changed.
//!
//! A **searcher** is a broker that has no controller, or that misses a member.
//!
//! 1. It calls every member at the last known address, which tells that member its own.
//! 2. Those that answer return the addresses that they know.
//! 3. It asks who listens at its **seeds**, at the addresses that it was just told, and at those
//!    where nobody answered. The next round calls the members that it found there.
//!
//! Each connection resolves host names anew. An older broker answers in steps 1 and 3, so it is
//! found and learns the searcher's address, but it does not search.
//!
//! Invariant: a searcher takes an address only from the member itself or from the metadata, so a
//! stale one does not spread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use sq_meta::BrokerId;
use sq_sim::Network;

use super::Cluster;
use super::messages::{Addresses, Request, Response};
use crate::peer::{Endpoint, PeerError, timeout};

/// How long a broker waits for a controller before it searches, and for an answer to a call.
pub(super) const SEARCH_AFTER: Duration = Duration::from_secs(1);
/// The time between rounds while there is a controller, but a member is down.
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

type Book = BTreeMap<BrokerId, String>;

/// The configured addresses of other brokers.
#[derive(Debug)]
pub(super) struct Seeds {
    pub(super) addresses: BTreeSet<String>,
    /// Also connects through client addresses.
    pub(super) network: Arc<dyn Network>,
}

impl Seeds {
    /// Asks who listens at each seed and at each of `others`. Returns a failure that a retry will
    /// not fix, if there is one.
    pub(super) async fn identify(
        &self,
        endpoint: &Endpoint,
        others: &BTreeSet<String>,
    ) -> Option<(String, PeerError)> {
        let seeds = self.addresses.difference(others);
        let seeds = seeds.map(|address| (&*self.network, address));
        let others = others
            .iter()
            .map(|address| (&*endpoint.local.network, address));
        let inquiries = seeds.chain(others).map(async |(network, address)| {
            let error = endpoint.identify(network, address).await.err()?;
            matches!(error, PeerError::Handshake(_)).then(|| (address.clone(), error))
        });
        let inquiries: Vec<_> = inquiries.collect();
        join_all(inquiries).await.into_iter().flatten().next()
    }
}

impl Cluster {
    /// Searches for as long as the broker runs. An answer also says whether it was decommissioned.
    pub(super) async fn search_for_members(self, seeds: Seeds) {
        let (mut next_slow_round, mut next_warning) = (self.clock().now(), self.clock().now());
        loop {
            let now = self.clock().now();
            if self.time_without_controller() >= SEARCH_AFTER
                || (now >= next_slow_round && self.misses_a_member())
            {
                next_slow_round = now + SLOW_INTERVAL;
                if let Some((address, error)) = self.search(&seeds).await
                    && now >= next_warning
                {
                    next_warning = now + WARNING_INTERVAL;
                    tracing::warn!(target: "sq_replication::membership::session", ?address, %error, "cannot connect to a peer");
                }
            }
            self.clock().sleep(SEARCH_AFTER / 2).await;
        }
    }

    fn misses_a_member(&self) -> bool {
        let liveness = self.inner.liveness.borrow().clone();
        let mut others = self.other_addresses().into_keys();
        others.any(|id| !liveness.alive.contains(&id))
    }

    fn other_addresses(&self) -> Book {
        let mut book = self.inner.endpoint.addresses();
        let state = self.inner.state.borrow();
        book.retain(|id, _| *id != self.id() && !state.is_removed(*id));
        book
    }

    async fn search(&self, seeds: &Seeds) -> Option<(String, PeerError)> {
        let book = self.other_addresses();
        let answers = join_all(book.keys().map(|id| self.greet(*id))).await;
        let answers = book.keys().copied().zip(answers);
        let answers = answers.filter_map(|(id, answer)| Some((id, answer?)));
        let leads = leads(self.id(), &book, &answers.collect());
        // A broker whose metadata is old may know none of the current members.
        if leads.is_empty() && self.time_without_controller() < SEARCH_AFTER {
            return None;
        }
        seeds.identify(&self.inner.endpoint, &leads).await
    }

    /// Returns the addresses that a member knows, or `None` if it does not answer.
    async fn greet(&self, id: BrokerId) -> Option<Book> {
        let exchange = Request::Addresses(self.peer_address().to_owned());
        // An older broker knows only the probe.
        let asking = join(self.ask(id, Request::Probe(false)), self.ask(id, exchange));
        let (probed, exchanged) = timeout(self.clock(), SEARCH_AFTER, asking).await?;
        if matches!(probed.ok()?, Response::Removed(())) {
            self.inner.removed.cancel();
        }
        let Ok(Response::Addresses(Addresses { by_broker })) = exchanged else {
            return Some(Book::new());
        };
        let entries = by_broker.into_iter();
        Some(entries.map(|(id, to)| (BrokerId(id), to)).collect())
    }

    /// Answers a searcher. Catching up with old metadata may have overwritten its address.
    pub(super) fn exchange_addresses(&self, from: BrokerId, address: &str) -> Addresses {
        self.inner.endpoint.set_address(from, address);
        let entries = self.other_addresses().into_iter();
        Addresses {
            by_broker: entries.map(|(id, address)| (id.0, address)).collect(),
        }
    }
}

/// Every address that anyone knows for the members that did not answer.
fn leads(me: BrokerId, own: &Book, answers: &BTreeMap<BrokerId, Book>) -> BTreeSet<String> {
    let entries = answers.values().chain([own]).flatten();
    entries
        .filter(|(id, _)| **id != me && !answers.contains_key(id))
        .map(|(_, address)| address.clone())
        .collect()
}
