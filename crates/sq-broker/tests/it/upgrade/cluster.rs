//! Opens the fixtures of clusters.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use parking_lot::Mutex;
use sq_meta::{MetaLog, PartitionId, StoreConfig};
use sq_sim::{Listener, Network, OsFileSystem, Stream, TcpNetwork};
use sq_storage::journal::unjournaled;
use tokio::sync::watch;

use super::{check_and_extend, check_user_and_acl, settings, start_broker, unpack, verify};
use crate::support::block_on;

/// Maps the peer addresses that the fixture has stored to free ports, once their brokers listen.
#[derive(Debug)]
struct Remapped(Mutex<BTreeMap<String, Option<SocketAddr>>>);

#[async_trait]
impl Network for Remapped {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = TcpNetwork.listen("127.0.0.1:0").await?;
        self.0
            .lock()
            .insert(address.into(), Some(listener.local_addr()?));
        Ok(listener)
    }

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let stored = self.0.lock().get(address).copied();
        let Some(bound) = stored else {
            // The source of a mirror, which the test has started.
            return TcpNetwork.connect(address).await;
        };
        let bound = bound.ok_or(io::ErrorKind::ConnectionRefused)?;
        TcpNetwork.connect(&bound.to_string()).await
    }
}

/// Runs `check` against the fixture's brokers, and stops them.
pub(super) fn with_cluster(
    dir: &Path,
    peers: &[String],
    now_ms: u64,
    seed: u64,
    check: impl AsyncFnOnce(&[SocketAddr]),
) {
    let unbound = peers.iter().map(|peer| (peer.clone(), None));
    let network = Arc::new(Remapped(Mutex::new(unbound.collect())));
    let (stop, stopped) = watch::channel(false);
    let start = async |(id, peer): (u64, &String)| {
        let mut settings = settings(dir, &format!("broker-{id}"));
        settings.cluster.peer_listen = Some(peer.parse().unwrap());
        settings.cluster.peer_advertise = Some(peer.parse().unwrap());
        let seed = 10 * seed + id;
        start_broker(settings, network.clone(), now_ms, seed, stopped.clone()).await
    };
    block_on(Box::pin(async {
        let started = join_all((1..).zip(peers).map(start)).await;
        let (addresses, tasks): (Vec<_>, Vec<_>) = started.into_iter().unzip();
        check(&addresses).await;
        check_user_and_acl(*addresses.last().unwrap());
        stop.send_replace(true);
        for not_durable in join_all(tasks).await {
            assert_eq!(not_durable.unwrap(), 0);
        }
    }));
    for id in 1..=peers.len() {
        verify(&dir.join(format!("broker-{id}")));
    }
}

#[test]
fn opens_four_brokers_of_version_3_after_a_kill() {
    check_cluster_fixture("v3-four-brokers");
}

#[test]
fn opens_four_brokers_of_version_4_after_a_kill() {
    check_cluster_fixture("v4-four-brokers");
}

#[test]
fn opens_four_brokers_of_version_6_after_a_kill() {
    let dir = check_cluster_fixture("v6-four-brokers");
    let store = StoreConfig::new(dir.path().join("broker-1/@raft"));
    let stored = MetaLog::inspect(unjournaled(Arc::new(OsFileSystem::inline())), &store);
    let state = block_on(stored).unwrap().unwrap();
    let topic = state.topics().find(|t| t.name.as_str() == "assigned");
    let (topic, partition) = (topic.unwrap().id, 0);
    let assignment = state.assignment(PartitionId { topic, partition }).unwrap();
    assert_eq!((assignment.leader.0, assignment.replicas.len()), (4, 3));
    assert!(state.is_balancing_paused());
}

#[test]
fn opens_staged_replicas_of_version_14_after_a_kill() {
    check_cluster_fixture("v14-staging");
}

#[test]
fn opens_a_reassignment_of_version_17_after_a_kill() {
    let dir = check_cluster_fixture("v17-reassignment");
    let store = StoreConfig::new(dir.path().join("broker-1/@raft"));
    let stored = MetaLog::inspect(unjournaled(Arc::new(OsFileSystem::inline())), &store);
    let state = block_on(stored).unwrap().unwrap();
    let id = |name: &str| state.topics().find(|t| t.name.as_str() == name).unwrap().id;
    let orders = |name| -> Vec<Vec<u32>> {
        let pins = state.assignments_of(id(name));
        pins.map(|(_, pin)| pin.order().iter().map(|id| id.0).collect())
            .collect()
    };
    assert_eq!(orders("ordered"), [[1, 3, 2]]);
    assert_eq!(orders("moved"), [[3, 2]]);
    assert_eq!(orders("moving"), [[2, 4, 1]]);
    assert!(
        state
            .reassignments()
            .map(|one| one.id.topic)
            .eq([id("moving")])
    );
    assert_eq!(state.former_factor(id("moving")), Some(2));
}

fn check_cluster_fixture(name: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack(name, dir.path());
    let (peers, now_ms) = (expected.peers.clone(), expected.written_at_ms);
    // The second start reads what the upgrade wrote.
    for seed in 0..2 {
        with_cluster(dir.path(), &peers, now_ms, seed, async |brokers| {
            check_and_extend(brokers, &mut expected).await;
        });
    }
    dir
}
