//! What a broker without a controller can tell an operator about the voters.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::BrokerId;
use sq_sim::task::timeout;

use super::Cluster;
use super::messages::{Request, Response};

/// Longer than a round trip on the slowest supported link.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// The voters in this broker's own log, and whether each answers it now. Empty if it knows none.
    #[doc(hidden)]
    pub async fn probe_voters(&self) -> BTreeMap<BrokerId, bool> {
        let own = self.ask_briefly(self.id(), Request::OwnQuorum(())).await;
        let Some(Response::Quorum(quorum)) = own else {
            return BTreeMap::new();
        };
        let mut probes = Vec::new();
        for node in quorum.nodes {
            let id = BrokerId(node.id);
            if node.is_voter {
                probes.push(async move {
                    let answer = self.ask_briefly(id, Request::Probe(false)).await;
                    (id, answer.is_some())
                });
            }
        }
        join_all(probes).await.into_iter().collect()
    }

    async fn ask_briefly(&self, to: BrokerId, request: Request) -> Option<Response> {
        let answer = timeout(self.clock(), ANSWER_TIMEOUT, self.ask(to, request));
        answer.await?.ok()
    }
}
