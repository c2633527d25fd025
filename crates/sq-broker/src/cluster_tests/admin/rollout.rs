//! Readiness and the check before a stop, on whole brokers.

use sq_protocol::admin::cluster::{Readiness, StopCheck};

use super::super::*;
use crate::testing::batch;

/// Slow enough that a repair outlasts a boot.
const SLOW_REPAIR: &str = "cluster.repair_bytes_per_second = 1024
cluster.repair_delay_ms = 6000";
const SEGMENTS: usize = 4;

impl Cluster {
    /// Three brokers, with a few sealed segments in `t`, all written by `leader`.
    async fn filled(factor: &str, leader: u32) -> Self {
        let mut cluster = Self {
            settings: SLOW_REPAIR,
            ..Self::default()
        };
        for id in 1..=3 {
            cluster.boot(&[id]).await;
        }
        let config = [("segment.bytes", "4096"), ("replication.factor", factor)];
        cluster.create(1, leader, &config).await;
        cluster.write_segments().await;
        cluster
    }

    fn chain_of_t(&self) -> Arc<sq_meta::Partition> {
        let state = self.brokers[&1].meta.state();
        let topic = state.topics().find(|topic| topic.name.as_str() == "t");
        Arc::clone(&topic.unwrap().partitions[0])
    }

    async fn write_segments(&self) {
        for _ in 0..SEGMENTS {
            let leader = self.chain_of_t().leader.0;
            self.append(leader, 0, batch(None, 1, 3000)).await;
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
    }

    /// The reason why a broker is not ready, or nothing.
    async fn unready(&self, id: u32) -> String {
        let request = ClusterAdminRequest::of(&AdminCommand::Readiness);
        let response = cluster_admin::handle(
            &self.brokers[&id],
            &sq_security::Principal::anonymous(),
            &request,
        )
        .await;
        let readiness: Readiness = response.result().unwrap();
        assert_eq!(readiness.ready, readiness.reason.is_empty());
        readiness.reason
    }

    /// Waits until a broker that is copying gets ready, and checks that it then has every record.
    async fn await_copies(&self, id: u32) {
        let reason = self.unready(id).await;
        assert!(reason.starts_with("waiting for replicas: "), "{reason}");
        for _ in 0..90 {
            pass(1).await;
            if self.unready(id).await.is_empty() {
                let chain = self.chain_of_t();
                let sealed = chain.sealed.iter().filter(|s| s.base < s.end);
                let mut all = sealed.map(|s| &s.segment).chain(chain.open_segments());
                assert!(all.all(|s| s.replicas.contains(BrokerId(id))), "{chain:?}");
                return;
            }
        }
        panic!("broker {id} is not ready: {}", self.unready(id).await);
    }

    async fn risks(&self, broker: u32) -> Vec<String> {
        let command = AdminCommand::SafeToStop {
            broker,
            ignore_permanent: false,
        };
        let check: StopCheck = self.admin(&command).await.unwrap();
        assert_eq!(check.safe, check.reasons.is_empty());
        check.reasons.into_iter().map(|risk| risk.kind).collect()
    }

    async fn decommission_by_force(&self, broker: u32) {
        let force = true;
        let command = AdminCommand::Decommission { broker, force };
        self.admin::<()>(&command).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_at_the_same_address_is_ready_once_it_has_the_records() {
    let mut cluster = Cluster::filled("3", 1).await;
    assert_eq!(cluster.risks(3).await, [""; 0]);
    cluster.kill(&[3]).await;
    assert_eq!(cluster.unready(2).await, "");
    assert!(cluster.risks(2).await.contains(&"quorum".to_owned()));
    cluster.disks.remove(&3);
    cluster.boot(&[3]).await;
    let replacement = cluster.brokers.remove(&3).unwrap();
    cluster.brokers.insert(4, replacement);
    assert_eq!(cluster.risks(2).await, ["under-replicated"]);
    cluster.await_copies(4).await;
    assert_eq!(cluster.risks(2).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_replacement_at_a_new_address_waits_across_a_restart() {
    for is_decommissioned in [false, true] {
        let mut cluster = Cluster::filled("3", 1).await;
        cluster.kill(&[3]).await;
        if is_decommissioned {
            cluster.decommission_by_force(3).await;
        }
        cluster.boot(&[4]).await;
        assert_ne!(cluster.unready(4).await, "");
        cluster.kill(&[4]).await;
        cluster.boot(&[4]).await;
        cluster.await_copies(4).await;
        assert_eq!(cluster.risks(2).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_member_ends_the_repair_delay_of_one_that_is_down() {
    let mut cluster = Cluster::start().await;
    cluster.create(1, 1, &[("replication.factor", "3")]).await;
    cluster.append(1, 0, batch(None, 1, 100)).await;
    cluster.kill(&[3]).await;
    cluster.boot(&[4]).await;
    assert_eq!(cluster.unready(4).await, "");
    let chain = cluster.chain_of_t();
    let written = chain.sealed.iter().find(|s| s.base < s.end).unwrap();
    assert!(written.segment.replicas.contains(BrokerId(4)));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_broker_copies_what_was_written_without_it() {
    let mut cluster = Cluster::filled("3", 1).await;
    cluster.kill(&[3]).await;
    cluster.write_segments().await;
    cluster.boot(&[3]).await;
    cluster.await_copies(3).await;
}

#[tokio::test(start_paused = true)]
async fn the_only_intact_replica_is_not_safe_to_stop() {
    let mut cluster = Cluster::filled("2", 3).await;
    let pause = AdminCommand::PauseBalancing { paused: true };
    cluster.admin::<()>(&pause).await.unwrap();
    cluster.kill(&[3]).await;
    for path in cluster.disks[&3].files() {
        let is_replica =
            path.starts_with("/data/@segments") && !path.starts_with("/data/@segments/catalog");
        if is_replica && path.extension().is_some_and(|extension| extension == "wal") {
            cluster.disks[&3].delete_file(path).unwrap();
        }
    }
    cluster.boot(&[3]).await;
    let reason = cluster.unready(3).await;
    assert!(reason.starts_with("restoring what is missing"), "{reason}");
    let chain = cluster.chain_of_t();
    let mut sets = chain.sealed.iter().map(|sealed| &sealed.segment.replicas);
    let shared = sets.find(|set| set.contains(BrokerId(3))).unwrap();
    let other = shared.iter().next().unwrap().0;
    assert_eq!(cluster.risks(other).await, ["damaged"]);
}

#[tokio::test(start_paused = true)]
async fn lost_records_hold_a_replacement_until_they_are_given_up() {
    let mut cluster = Cluster::filled("1", 3).await;
    assert_eq!(cluster.risks(3).await, ["unreplicated"]);
    cluster.kill(&[3]).await;
    cluster.boot(&[4]).await;
    let reason = cluster.unready(4).await;
    assert!(reason.contains("start broker 3"), "{reason}");
    cluster.decommission_by_force(3).await;
    pass(2).await;
    assert_eq!(cluster.unready(4).await, "");
}

#[tokio::test(start_paused = true)]
async fn brokers_are_ready_before_the_later_ones_start() {
    let mut cluster = Cluster::default();
    for id in 1..=3 {
        cluster.boot(&[id]).await;
        cluster.brokers[&1].coordinator.ensure_log().await;
        assert_eq!(cluster.unready(id).await, "");
    }
    cluster.kill(&[1, 2, 3]).await;
    cluster.boot(&[1, 2]).await;
    assert_eq!(cluster.unready(1).await + &cluster.unready(2).await, "");
    cluster.kill(&[2]).await;
    assert_eq!(cluster.risks(1).await, ["unknown"]);
}

#[tokio::test(start_paused = true)]
async fn the_founder_of_a_second_cluster_is_not_ready() {
    let mut cluster = Cluster::start().await;
    cluster.kill(&[1, 2, 3]).await;
    cluster.disks.remove(&1);
    cluster.settings = r#"cluster.join = ["127.0.0.1:9102", "127.0.0.1:9103"]"#;
    cluster.boot(&[1]).await;
    assert_eq!(cluster.unready(1).await, "");
    cluster.settings = "";
    cluster.boot(&[2, 3]).await;
    let reason = cluster.unready(1).await;
    assert!(reason.contains("a seed belongs to another"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_standalone_broker_is_safe_to_stop_only_if_its_downtime_is_accepted() {
    let mut cluster = Cluster {
        is_standalone: true,
        ..Cluster::default()
    };
    cluster.boot(&[1]).await;
    assert_eq!(cluster.unready(1).await, "");
    assert_eq!(cluster.risks(1).await, ["standalone"]);
    let accepting = async |broker| {
        let command = AdminCommand::SafeToStop {
            broker,
            ignore_permanent: true,
        };
        cluster.admin::<StopCheck>(&command).await
    };
    assert!(accepting(1).await.unwrap().safe);
    assert_eq!(
        accepting(2).await.unwrap_err(),
        "the cluster has no broker 2"
    );
}

#[tokio::test(start_paused = true)]
async fn a_fault_that_open_connections_hide_is_counted_and_prevents_a_stop() {
    let cluster = Cluster::filled("3", 1).await;
    let counts = || [1, 2, 3].map(|id| cluster.brokers[&id].cluster().unwrap().unreachable_peers());
    cluster.network.block(&[(1, 3), (2, 3)]);
    pass(1).await;
    assert_eq!(cluster.risks(1).await, ["connection"]);
    assert_eq!(cluster.risks(2).await, ["connection"]);
    assert_eq!(cluster.risks(3).await, [""; 0]);
    pass(15).await;
    assert_eq!(counts(), [1, 1, 0]);
    assert_eq!(cluster.unready(3).await, "");
    cluster.network.block(&[]);
    pass(8).await;
    assert_eq!(counts(), [0; 3]);
    assert_eq!(cluster.risks(1).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_cannot_connect_to_another_is_unready_but_can_stop() {
    let mut cluster = Cluster::filled("3", 1).await;
    cluster.network.block(&[(2, 3), (3, 2)]);
    cluster.kill(&[2]).await;
    cluster.boot(&[2]).await;
    let reason = cluster.unready(2).await;
    assert!(reason.contains("a new connection to broker 3"), "{reason}");
    assert_eq!(cluster.risks(1).await, ["connection"; 2]);
    for id in [2, 3] {
        let check = cluster.brokers[&id].rollout.check_stop(BrokerId(id), false);
        assert_eq!(check.await.unwrap().reasons, []);
    }
    cluster.network.block(&[]);
    pass(15).await;
    assert_eq!(cluster.unready(2).await, "");
}
