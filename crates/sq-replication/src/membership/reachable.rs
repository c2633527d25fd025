//! What a broker without a controller can tell an operator about the voters.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use sq_macros::boxed;
use sq_meta::BrokerId;
use sq_sim::CollectMap;
use sq_sim::task::timeout;

use super::messages::{Request, Response};
use super::{Cluster, SESSION_TIMEOUT};

/// Longer than a round trip on the slowest supported link.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// The voters in this broker's own log, and whether each answers it now. Empty if it knows none.
    #[boxed]
    pub async fn probe_voters(&self) -> BTreeMap<BrokerId, bool> {
        let own = self.ask(self.id(), Request::OwnQuorum(()));
        let own = timeout(self.clock(), SESSION_TIMEOUT, own).await;
        let Some(Ok(Response::Quorum(quorum))) = own else {
            return BTreeMap::new();
        };
        let mut probes = Vec::new();
        for node in quorum.nodes {
            let id = BrokerId(node.id);
            if node.is_voter {
                probes.push(async move { (id, id == self.id() || self.answers(id).await) });
            }
        }
        join_all(probes).await.into_iter().collect_map()
    }

    async fn answers(&self, id: BrokerId) -> bool {
        let probe = self.ask(id, Request::Probe(false));
        let answer = timeout(self.clock(), ANSWER_TIMEOUT, probe).await;
        matches!(answer, Some(Ok(_)))
    }
}
