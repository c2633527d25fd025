//! Checks that this broker can open new connections to the others. Open connections outlast an expired
//! certificate, a changed CA, a firewall rule and a deleted host name, and so hide them until a restart.
//!
//! 1. Every few seconds, and on request, the **broker** connects to each live **peer**, completes the
//!    handshake and hangs up. To a peer of any version, that is an ordinary connection.
//! 2. It logs and counts the peers for which that fails twice in a row.
//!
//! The checks also keep the peers' addresses resolved, ready for a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use sq_macros::boxed;
use sq_meta::BrokerId;
use sq_sim::{CollectMap, Instant};

use super::Cluster;

const INTERVAL: Duration = Duration::from_secs(5);
/// A result is reused for this long, because anyone who reaches the HTTP port can ask for a check.
const MAX_AGE: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// When each peer was last checked, and why that failed.
    last: BTreeMap<BrokerId, (Instant, Option<String>)>,
    unreachable: BTreeSet<BrokerId>,
}

impl Cluster {
    /// Opens a new connection to each of these brokers, and returns the causes of the failures.
    #[boxed]
    pub async fn check_connections(
        &self,
        peers: &BTreeSet<BrokerId>,
    ) -> BTreeMap<BrokerId, String> {
        let mut checks = Vec::new();
        for &peer in peers {
            if peer != self.id() {
                checks.push(async move { Some((peer, self.connection_failure(peer).await?)) });
            }
        }
        join_all(checks).await.into_iter().flatten().collect_map()
    }

    /// The number of live brokers to which this one cannot open a new connection.
    pub fn unreachable_peers(&self) -> usize {
        let liveness = self.inner.liveness.borrow().clone();
        let checks = self.inner.connectivity.lock();
        checks.unreachable.intersection(&liveness.alive).count()
    }

    async fn connection_failure(&self, peer: BrokerId) -> Option<String> {
        let last = self.inner.connectivity.lock().last.get(&peer).cloned();
        if let Some((at, failure)) = last
            && self.clock().now() - at < MAX_AGE
        {
            return failure;
        }
        let failure = Box::pin(self.endpoint().check_connection(peer)).await.err();
        let result = (self.clock().now(), failure.clone());
        self.inner.connectivity.lock().last.insert(peer, result);
        failure
    }

    pub(super) async fn watch_connectivity(self) {
        let mut failed_before = BTreeSet::new();
        let mut warned_at = BTreeMap::new();
        loop {
            self.clock().sleep(INTERVAL).await;
            let liveness = self.inner.liveness.borrow().clone();
            let mut peers: BTreeSet<_> = self.other_addresses().into_keys().collect();
            // Without a controller, the log should say what keeps this broker from each member.
            peers.retain(|peer| !liveness.in_session || liveness.alive.contains(peer));
            let mut failures = self.check_connections(&peers).await;
            let failed = failures.keys().copied().collect();
            for broker in peers.difference(&failed) {
                if warned_at.remove(broker).is_some() {
                    tracing::info!(%broker, "new connections to a broker work again");
                }
            }
            failures.retain(|peer, _| failed_before.contains(peer));
            failed_before = failed;
            self.inner.connectivity.lock().unreachable = failures.keys().copied().collect();
            let now = self.clock().now();
            for (broker, cause) in failures {
                if warned_at
                    .get(&broker)
                    .is_none_or(|at: &Instant| now - *at >= WARNING_INTERVAL)
                {
                    warned_at.insert(broker, now);
                    tracing::warn!(%broker, cause, "cannot open a new connection to a broker");
                }
            }
        }
    }
}
