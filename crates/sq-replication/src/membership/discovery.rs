//! Finds the other members after their addresses have changed.
//!
//! A **searcher** is a broker that has no controller, or that misses a member.
//!
//! 1. It calls every member at the last known address, which tells that member its own.
//! 2. Those that answer return the addresses that they know.
//! 3. It asks who listens at its **seeds**, at the addresses that it was just told, and at those
//!    where nobody answered. The next round calls the members that it found there.
//!
//! Each connection looks its host name up again.
//!
//! A cluster's only member asks its seeds too. It may have founded the cluster on a wiped disk while
//! they were down.
//!
//! Invariant: a searcher takes an address only from the member itself or from the metadata, so a
//! stale one does not spread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::BrokerId;
use sq_sim::task::timeout;
use sq_sim::{CollectMap, Network};

use super::Cluster;
use super::admission::{Admission, Exclusion};
use super::messages::{Addresses, Request, Response};
use crate::peer::{Endpoint, Found, Occupant, OlderBroker, PeerError};

/// How long a broker waits for a controller before it searches, and for an answer to a call.
pub(super) const SEARCH_AFTER: Duration = Duration::from_secs(1);
/// The time between rounds while there is a controller, but a member is down.
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Longer than any handshake.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(5);

type Book = BTreeMap<BrokerId, String>;

/// The configured addresses of other brokers.
#[derive(Clone, Debug)]
pub(super) struct Seeds {
    pub(super) addresses: BTreeSet<String>,
    /// Also connects through client addresses.
    pub(super) network: Arc<dyn Network>,
    /// Whether this broker was asked to bootstrap a cluster.
    pub(super) may_found: bool,
}

impl Seeds {
    /// Asks who listens at each seed and at each of `others`. Leaves out those that take longer
    /// than `limit`.
    pub(super) async fn identify(
        &self,
        endpoint: &Endpoint,
        others: &BTreeSet<String>,
        limit: Duration,
    ) -> Found {
        let seeds = self.addresses.difference(others);
        let seeds = seeds.map(|address| (&*self.network, address));
        let others = others
            .iter()
            .map(|address| (&*endpoint.local.network, address));
        let inquiries = seeds.chain(others).map(async |(network, address)| {
            let asking = Box::pin(endpoint.identify(network, address));
            Some((
                address.clone(),
                timeout(&*endpoint.local.clock, limit, asking).await?,
            ))
        });
        let inquiries: Vec<_> = inquiries.collect();
        join_all(inquiries).await.into_iter().flatten().collect()
    }

    /// Counts the seeds of other clusters. A founder that nobody has joined gives way if it is a
    /// seed itself, and they are most of the other seeds. One stray broker among several must not
    /// stop a restored cluster.
    pub(super) fn check_clusters(&self, admission: &Admission, members: usize, found: &Found) {
        let seeds = found
            .iter()
            .filter(|(address, _)| self.addresses.contains(address));
        let mut seeds = seeds.filter_map(|(_, found)| found.as_ref().ok());
        let foreign = seeds
            .clone()
            .filter(|found| matches!(found, Occupant::Foreign(_)))
            .count();
        admission.foreign_seeds.store(foreign, Ordering::Relaxed);
        let is_seed = seeds.any(|found| *found == Occupant::Myself);
        if self.may_found && members == 1 && is_seed && 2 * foreign >= self.addresses.len() {
            admission.exclude(Exclusion::SecondCluster);
        }
        if let Err(older) = admission.check_versions(found) {
            admission.exclude(older);
        }
    }

    /// Logs what a retry will not fix. Returns whether there was any.
    fn report(&self, found: &Found) -> bool {
        let mut has_logged = false;
        for (address, found) in found {
            match found {
                Ok(Occupant::Foreign(cluster)) if self.addresses.contains(address) => {
                    tracing::error!(
                        ?address,
                        cluster,
                        "a seed belongs to another cluster, and clients that reach it see other data. If it founded that cluster on a wiped disk, stop it, move its data directory aside and start it again. Otherwise remove it from the seeds"
                    );
                }
                Ok(Occupant::Older) => tracing::warn!("{}", OlderBroker(address.clone())),
                Err(error @ PeerError::Handshake(_)) => {
                    tracing::warn!(?address, %error, "cannot connect to a peer");
                }
                _ => continue,
            }
            has_logged = true;
        }
        has_logged
    }
}

impl Cluster {
    /// Searches for as long as the broker runs. An answer also says whether it was decommissioned.
    pub(super) async fn search_for_members(self, seeds: Seeds) {
        let (mut next_slow_round, mut next_warning) = (self.clock().now(), self.clock().now());
        loop {
            let now = self.clock().now();
            if self.time_without_controller() >= SEARCH_AFTER || now >= next_slow_round {
                next_slow_round = now + SLOW_INTERVAL;
                let found = self.search(&seeds).await;
                let members = self.state().members().len();
                seeds.check_clusters(&self.inner.admission, members, &found);
                if now >= next_warning && seeds.report(&found) {
                    next_warning = now + WARNING_INTERVAL;
                }
            }
            self.clock().sleep(SEARCH_AFTER / 2).await;
        }
    }

    /// Asks every other member for its version.
    pub(super) async fn check_versions(&self, mut seeds: Seeds) -> Result<(), Exclusion> {
        seeds.addresses.clear();
        let members = self.other_addresses().into_values().collect();
        let found = seeds.identify(&self.inner.endpoint, &members, SEARCH_AFTER);
        self.inner.admission.check_versions(&found.await)
    }

    fn misses_a_member(&self) -> bool {
        let liveness = self.inner.liveness.borrow().clone();
        let mut others = self.other_addresses().into_keys();
        others.any(|id| !liveness.alive.contains(&id))
    }

    pub(super) fn other_addresses(&self) -> Book {
        let mut book = self.inner.endpoint.addresses();
        let state = self.inner.state.borrow();
        book.retain(|id, _| *id != self.id() && !state.is_removed(*id));
        book
    }

    async fn search(&self, seeds: &Seeds) -> Found {
        let book = self.other_addresses();
        let is_settled = || !book.is_empty() && self.time_without_controller() < SEARCH_AFTER;
        if is_settled() && !self.misses_a_member() {
            return Found::new();
        }
        let answers = join_all(book.keys().map(|id| self.greet(*id))).await;
        let answers = book.keys().copied().zip(answers);
        let answers = answers.filter_map(|(id, answer)| Some((id, answer?)));
        let leads = leads(self.id(), &book, &answers.collect_map());
        // A broker whose metadata is old may know none of the current members.
        if leads.is_empty() && is_settled() {
            return Found::new();
        }
        seeds
            .identify(&self.inner.endpoint, &leads, INQUIRY_TIMEOUT)
            .await
    }

    /// Returns the addresses that a member knows, or `None` if it does not answer.
    async fn greet(&self, id: BrokerId) -> Option<Book> {
        let exchange = Request::Addresses(self.peer_address().to_owned());
        let by_broker = match timeout(self.clock(), SEARCH_AFTER, self.ask(id, exchange))
            .await?
            .ok()?
        {
            Response::Addresses(Addresses { by_broker }) => by_broker,
            Response::Removed(()) => {
                self.inner.removed.cancel();
                BTreeMap::new()
            }
            _ => BTreeMap::new(),
        };
        let entries = by_broker.into_iter();
        Some(entries.map(|(id, to)| (BrokerId(id), to)).collect_map())
    }

    /// Answers a searcher. Catching up with old metadata may have overwritten its address.
    pub(super) fn exchange_addresses(&self, from: BrokerId, address: &str) -> Addresses {
        self.inner.endpoint.set_address(from, address);
        let entries = self.other_addresses().into_iter();
        Addresses {
            by_broker: entries.map(|(id, address)| (id.0, address)).collect_map(),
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
