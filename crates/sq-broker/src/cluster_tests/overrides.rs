//! Settings that change while a cluster runs.

use sq_meta::{OverrideChange, Scope};
use sq_protocol::batch::BatchBuilder;

use super::*;

impl Cluster {
    pub(super) async fn set(&self, key: &str, value: &str) {
        self.set_for(Scope::Cluster, key, value).await;
    }

    async fn set_for(&self, scope: Scope, key: &str, value: &str) {
        let mut change = OverrideChange::new(scope);
        change.set.insert(key.into(), value.into());
        self.brokers[&1].meta.propose(change.into()).await.unwrap();
        pass(1).await;
    }

    pub(super) async fn unset(&self, key: &str) {
        let mut change = OverrideChange::new(Scope::Cluster);
        change.unset.insert(key.into());
        self.brokers[&1].meta.propose(change.into()).await.unwrap();
        pass(1).await;
    }

    /// Appends 400 kB, all with one key.
    async fn add_versions(&self) {
        for _ in 0..40 {
            let mut batch = BatchBuilder::new();
            batch.push(1, Some(b"key"), Some(&[7; 10_000]), &[]);
            self.append(1, 0, batch.finish()).await;
        }
    }

    /// Checks that `is_done` takes minutes at the lowest rate, and then seconds once that is raised.
    async fn assert_paced_by(&self, key: &str, is_done: impl Fn() -> bool) {
        pass(60).await;
        assert!(!is_done(), "{key} was ignored");
        self.set(key, "100000000").await;
        pass(30).await;
        assert!(is_done(), "{key} was not raised");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_follows_its_rate() {
    let (mut cluster, key) = (Cluster::start().await, "cluster.repair_bytes_per_second");
    cluster.create(1, 1, &[("segment.bytes", "20000")]).await;
    cluster.add_versions().await;
    cluster.set(key, "1024").await;
    cluster.kill(&[3]).await;
    cluster.boot(&[4]).await;
    let is_repaired = || {
        let (broker, lost) = (&cluster.brokers[&1], BrokerId(3));
        let topic = broker.topics.current().by_name("t").unwrap().record.id;
        let state = broker.meta.state();
        let chain = state
            .partition(PartitionId {
                topic,
                partition: 0,
            })
            .unwrap();
        chain
            .sealed
            .iter()
            .all(|sealed| !sealed.segment.replicas.contains(lost))
    };
    cluster.assert_paced_by(key, is_repaired).await;
}

#[tokio::test(start_paused = true)]
async fn a_compaction_pass_follows_its_rate() {
    let (cluster, key) = (Cluster::start().await, "compaction.bytes_per_second");
    cluster.set(key, "1024").await;
    cluster
        .create(
            1,
            1,
            &[("segment.bytes", "20000"), ("cleanup.policy", "compact")],
        )
        .await;
    cluster.add_versions().await;
    let is_compacted = || {
        let backlogs = cluster.brokers[&1].compaction.partitions.lock();
        backlogs.values().map(|backlog| backlog.bytes).eq([0])
    };
    cluster.assert_paced_by(key, is_compacted).await;
}

#[tokio::test(start_paused = true)]
async fn no_leader_deletes_what_another_broker_is_set_to_keep() {
    let (cluster, key) = (Cluster::start().await, "topic.retention.ms");
    cluster.set_for(Scope::Broker(BrokerId(3)), key, "-1").await;
    cluster.set(key, "1000").await;
    cluster.create(1, 1, &[("segment.bytes", "20000")]).await;
    cluster.add_versions().await;
    let start = || {
        cluster
            .partition(1, 0)
            .try_readable()
            .unwrap()
            .start_offset()
    };
    pass(400).await;
    assert_eq!(start(), 0);
    cluster
        .set_for(Scope::Broker(BrokerId(3)), key, "2000")
        .await;
    pass(10).await;
    assert!(start() > 0);
}
