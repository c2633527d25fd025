//! The counters of reactions to failures.

use sq_replication::Incidents;
use sq_sim::{Effect, Errno, Fault, PathPattern};

use super::*;
use crate::testing::batch;

impl Cluster {
    /// Broker 2 leads two partitions with a record each. Broker 1 is the controller.
    async fn without_incidents() -> Self {
        let cluster = Self::start().await;
        cluster.create(2, 2, &[]).await;
        for partition in 0..2 {
            cluster.append(2, partition, batch(None, 1, 10)).await;
        }
        for id in 1..=3 {
            assert_eq!(cluster.incidents(id), Incidents::default());
        }
        cluster
    }

    fn incidents(&self, id: u32) -> Incidents {
        self.brokers[&id].cluster().unwrap().incidents()
    }
}

#[tokio::test(start_paused = true)]
async fn dead_brokers_count_as_failovers_departures_and_an_expired_session() {
    let mut cluster = Cluster::without_incidents().await;
    cluster.kill(&[2]).await;
    let counts = cluster.incidents(1);
    assert_eq!(counts.failovers, 2);
    assert_eq!(counts.departures, [(BrokerId(2), 1)].into());
    cluster.kill(&[1]).await;
    assert_eq!(cluster.incidents(3).session_expirations, 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_replica_write_counts_against_its_broker() {
    let cluster = Cluster::without_incidents().await;
    for dir in ["/data/@segments", "/data/@journal"] {
        let fault = Fault::new(Effect::Fail(Errno::Io)).always();
        cluster.disks[&3].inject(fault.path(PathPattern::Under(dir.into())));
    }
    cluster.append(2, 0, batch(None, 1, 10)).await;
    assert_eq!(
        cluster.incidents(2).replica_failures,
        [(BrokerId(3), 1)].into()
    );
}

#[tokio::test(start_paused = true)]
async fn hung_disks_count_as_a_stall() {
    let cluster = Cluster::without_incidents().await;
    for disk in cluster.disks.values() {
        disk.inject(Fault::delay(Duration::from_hours(1)));
    }
    let appended = cluster.partition(2, 0).append(batch(None, 1, 10)).await;
    assert!(appended.is_err());
    assert_eq!(cluster.incidents(2).stalls, 1);
}

#[tokio::test(start_paused = true)]
async fn an_append_that_never_commits_counts_as_a_resignation() {
    let _direct = crate::testing::without_forced_journal();
    let mut cluster = Cluster::default();
    cluster.boot(&[1]).await;
    cluster.create(1, 1, &[]).await;
    cluster.append(1, 0, batch(None, 1, 10)).await;
    let hang = Fault::delay(Duration::from_hours(1));
    cluster.disks[&1].inject(hang.path(PathPattern::Under("/data/@segments".into())));
    let appended = cluster.partition(1, 0).append(batch(None, 1, 10)).await;
    assert!(appended.is_err());
    assert_eq!(cluster.incidents(1).resignations, 1);
}
