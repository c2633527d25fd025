//! Finds out whether brokers can open new connections to each other.
//!
//! 1. The **asker** sends each **broker** a list of peers, on a connection that is always open.
//! 2. The broker opens a new connection to each, and answers with the causes of the failures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use sq_meta::BrokerId;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Replicator, Service, Unanswered};
use sq_sim::CollectMap;

/// Covers a handshake with each of two secrets.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LISTED: usize = 6;

static SERVICE: Service<Request, Response> = Service {
    tag: 48,
    lane: Lane::Control,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

#[derive(Message)]
struct Request {
    #[prost(uint32, repeated, tag = "1")]
    peers: Vec<u32>,
}

#[derive(Message)]
struct Response {
    #[prost(btree_map = "uint32, string", tag = "1")]
    failures: BTreeMap<u32, String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Connections {
    /// Why the first broker cannot connect to the second.
    pub(super) failures: BTreeMap<(BrokerId, BrokerId), String>,
    /// The brokers that did not answer.
    pub(super) silent: BTreeSet<BrokerId>,
}

impl Connections {
    /// Checks the pairs of live brokers that `is_wanted` selects.
    pub(super) async fn check(
        replicator: &Replicator,
        is_wanted: impl Fn(BrokerId, BrokerId) -> bool,
    ) -> Self {
        let liveness = replicator.cluster().liveness().borrow().clone();
        let mut calls = Vec::new();
        for &from in &liveness.alive {
            let mut peers: Vec<_> = liveness.alive.iter().map(|id| id.0).collect();
            peers.retain(|to| *to != from.0 && is_wanted(from, BrokerId(*to)));
            if !peers.is_empty() {
                calls.push(async move {
                    let request = Request { peers };
                    let call = replicator
                        .services()
                        .call(&SERVICE, from, &request, TIMEOUT);
                    (from, call.await)
                });
            }
        }
        let mut found = Self::default();
        for (from, response) in join_all(calls).await {
            match response {
                Ok(Response { failures }) => {
                    for (to, cause) in failures {
                        found.failures.insert((from, BrokerId(to)), cause);
                    }
                }
                Err(Unanswered::Silent) => found.silent.extend([from]),
                Err(Unanswered::Unsupported) => {}
            }
        }
        found
    }

    /// A line for each of the first failures between brokers that `counts` selects.
    pub(super) fn describe(&self, counts: impl Fn(BrokerId) -> bool) -> Vec<String> {
        let failures = self.failures.iter();
        let mut lines: Vec<_> = failures
            .filter(|((from, to), _)| counts(*from) && counts(*to))
            .map(|((from, to), cause)| {
                format!("broker {from} cannot open a new connection to broker {to}: {cause}")
            })
            .collect();
        let total = lines.len();
        if total > MAX_LISTED {
            lines.truncate(MAX_LISTED);
            lines.push(format!(
                "{total} connections fail in all; see the brokers' logs"
            ));
        }
        lines
    }
}

pub(super) fn serve(replicator: &Arc<Replicator>) {
    let services = replicator.services();
    services.serve(&SERVICE, replicator, |replicator, _, request| {
        let cluster = replicator.cluster().clone();
        let peers = request.peers.into_iter().map(BrokerId).collect();
        Box::pin(async move {
            let failures = cluster.check_connections(&peers).await.into_iter();
            let failures = failures.map(|(id, cause)| (id.0, cause)).collect_map();
            Some(Response { failures })
        })
    });
}
