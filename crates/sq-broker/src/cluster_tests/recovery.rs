//! What clients see after `sq topic recover`.

mod transactions;
mod unverified;

use bytes::Bytes;
use sq_coordinator::group::testing::{all_offsets, commit};
use sq_protocol::admin::cluster::{AdminCommand, OfflinePartition, RecoveredPartition};
use sq_protocol::batch::BatchBuilder;

use super::{Cluster, pass};
use crate::testing::batch;

const SINGLE: (&str, &str) = ("replication.factor", "1");
const SKIPPED: i64 = 2_000_000_000;

impl Cluster {
    async fn recover(&self, topic: &str, dry_run: bool) -> Result<RecoveredPartition, String> {
        let command = AdminCommand::Recover {
            topic: topic.to_owned(),
            partition: 0,
            dry_run,
        };
        self.admin(&command).await
    }

    async fn offline(&self) -> Vec<String> {
        let all: Vec<OfflinePartition> =
            self.admin(&AdminCommand::OfflinePartitions).await.unwrap();
        let line = |p: &OfflinePartition| format!("{} {} {:?}", p.topic, p.state, p.waiting_for);
        all.iter().map(line).collect()
    }

    async fn decommission(&self, broker: u32) {
        let command = AdminCommand::Decommission {
            broker,
            force: true,
        };
        self.admin::<()>(&command).await.unwrap();
    }

    /// Seals `kept` on the other brokers, and loses `lost` with broker 3.
    async fn lose(&mut self, config: &[(&str, &str)], kept: Bytes, lost: Bytes) {
        self.create(1, 1, config).await;
        self.append(1, 0, kept).await;
        // Whoever leads next compacts it.
        self.transfer(0, 2).await;
        self.transfer(0, 3).await;
        self.append(3, 0, lost).await;
        self.kill(&[3]).await;
        self.decommission(3).await;
    }
}

fn lost(recovered: &RecoveredPartition) -> Vec<(i64, i64)> {
    let ranges = recovered.lost.iter();
    ranges
        .map(|r| (r.start.cast_signed(), r.end.cast_signed()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn is_refused_until_every_replica_is_gone() {
    let mut cluster = Cluster::start().await;
    cluster.create(1, 3, &[SINGLE]).await;
    cluster.append(3, 0, batch(None, 1, 10)).await;
    let error = cluster.recover("t", false).await.unwrap_err();
    assert!(error.ends_with("nothing to recover"), "{error}");
    let error = cluster.recover("u", false).await.unwrap_err();
    assert_eq!(error, "topic \"u\" does not exist");

    cluster.kill(&[3]).await;
    let error = cluster.recover("t", false).await.unwrap_err();
    assert!(error.contains("may still return on broker 3;"), "{error}");
    assert_eq!(cluster.offline().await, ["t waiting [3]"]);

    cluster.decommission(3).await;
    let planned = cluster.recover("t", true).await.unwrap();
    assert_eq!(cluster.offline().await, ["t lost []"]);
    let done = cluster.recover("t", false).await.unwrap();
    assert_eq!(
        (done.leader_epoch, done.lost),
        (planned.leader_epoch, planned.lost)
    );
    assert_eq!(cluster.offline().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn clients_continue_after_the_lost_offsets() {
    let mut cluster = Cluster::start().await;
    let produced = |sequence| batch(Some((7, 0, sequence)), 2, 10);
    cluster.lose(&[SINGLE], produced(0), produced(2)).await;
    let done = cluster.recover("t", false).await.unwrap();
    let next = 2 + SKIPPED;
    assert_eq!(lost(&done), [(2, next)]);
    let (epoch, consumer) = (done.leader_epoch.cast_signed(), cluster.consumer());
    // This consumer has read the lost records.
    assert_eq!(consumer.fetch(0, &[(0, 4)]).await, [[next]]);
    // The second round follows an ordinary failover.
    for _ in 0..2 {
        assert_eq!(cluster.append(1, 0, produced(4)).await.cast_signed(), next);
        assert_eq!(consumer.fetch(0, &[(0, 0)]).await, [[2, next, next + 2]]);
        let partition = cluster.partition(1, 0);
        assert_eq!(
            partition
                .end_of_epoch_now(epoch - 1)
                .unwrap()
                .unwrap()
                .offset,
            2
        );
        // kafkajs needs a record in the response, however small its limit.
        let read = partition.try_readable().unwrap().read(4, 1).await;
        assert_eq!(read.unwrap().len(), 2);
        cluster.transfer(0, 2).await;
        cluster.transfer(0, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn keeps_the_readable_records_of_a_damaged_segment() {
    let _direct = crate::testing::without_forced_journal();
    let mut cluster = Cluster::start().await;
    cluster.create(1, 1, &[("replication.factor", "3")]).await;
    for value in ["first", "damaged", "third", "damaged"] {
        cluster.append(1, 0, keyed("k", value)).await;
    }
    // A sync marker proves that the last entry is damaged rather than torn.
    pass(3).await;
    cluster.kill(&[1, 2, 3]).await;
    for disk in cluster.disks.values() {
        for path in disk.files() {
            let bytes = disk.read_file(&path).unwrap();
            for (at, _) in (0..).zip(bytes.windows(7)).filter(|(_, w)| w == b"damaged") {
                disk.flip_bit(&path, at, 0).unwrap();
            }
        }
    }
    cluster.boot(&[1, 2, 3]).await;
    assert_eq!(cluster.offline().await, ["t lost []"]);
    let done = cluster.recover("t", false).await.unwrap();
    let next = 4 + SKIPPED;
    assert_eq!(lost(&done), [(1, 2), (3, next)]);
    assert_eq!(
        cluster.consumer().fetch(0, &[(0, 0)]).await,
        [[1, 2, 3, next]]
    );
}

#[tokio::test(start_paused = true)]
async fn a_state_log_loads_again() {
    let _direct = crate::testing::without_forced_journal();
    let mut cluster = Cluster::start().await;
    cluster.create(1, 1, &[SINGLE]).await;
    // Returns the group's offsets from before the commit.
    let replace = async |cluster: &Cluster, offset| {
        cluster.brokers[&1].coordinator.ensure_log().await;
        pass(1).await;
        let leader = cluster.brokers[&1].coordinator.leader("g").unwrap();
        let coordinator = &cluster.brokers[&leader.cast_unsigned()].coordinator;
        let queued = coordinator.submit("g", move |groups, cx| {
            let before = all_offsets(groups, cx, "g");
            groups.commit(cx, 8, &commit("t", 0, offset));
            before
        });
        queued.await.response().await.unwrap()
    };
    replace(&cluster, 5).await;
    // Until the commit has left the staging log.
    pass(3).await;
    let topics = cluster.brokers[&1].topics.current();
    let id = topics.internal("groups").unwrap().record.id.to_string();
    drop(topics);
    cluster.kill(&[1, 2, 3]).await;
    for disk in cluster.disks.values() {
        for path in disk.files() {
            if path.to_str().unwrap().contains(&id) {
                disk.delete_file(path).unwrap();
            }
        }
    }
    cluster.boot(&[1, 2, 3]).await;
    assert_eq!(cluster.offline().await, ["__sq_groups lost []"]);
    let done = cluster.recover("__sq_groups", false).await.unwrap();
    assert_eq!(done.state_log.as_deref(), Some("group"));
    assert_eq!(replace(&cluster, 6).await, [0; 0]);
    cluster.kill(&[1]).await;
    cluster.boot(&[1]).await;
    assert_eq!(replace(&cluster, 7).await, [6]);
}

pub(super) fn keyed(key: &str, value: &str) -> Bytes {
    let mut batch = BatchBuilder::new();
    batch.push(1_000, Some(key.as_bytes()), Some(value.as_bytes()), &[]);
    batch.finish()
}

#[tokio::test(start_paused = true)]
async fn compaction_continues() {
    let mut cluster = Cluster::start().await;
    let config = [
        SINGLE,
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    cluster
        .lose(&config, keyed("a", "1"), keyed("a", "2"))
        .await;
    let next = cluster.recover("t", false).await.unwrap().next_offset;
    assert_eq!(cluster.append(1, 0, keyed("a", "3")).await, next);
    cluster.transfer(0, 2).await;
    cluster.transfer(0, 1).await;
    pass(5).await;
    let fetched = cluster.consumer().fetch(0, &[(0, 0)]).await;
    assert_eq!(fetched, [[next.cast_signed() + 1]]);
}

#[tokio::test(start_paused = true)]
async fn records_in_the_bucket_outlive_a_recovery_and_a_merge() {
    let mut cluster = Cluster {
        settings: "remote.upload_interval_ms = 200",
        bucket: Some(sq_remote::MemoryBucket::new(
            0,
            std::sync::Arc::new(sq_sim::SystemClock),
        )),
        ..Cluster::default()
    };
    for id in 1..=3 {
        cluster.boot(&[id]).await;
    }
    cluster.create(1, 3, &[SINGLE]).await;
    cluster.append(3, 0, batch(None, 1, 10)).await;
    pass(1).await;
    cluster.kill(&[3]).await;
    cluster.decommission(3).await;
    cluster.recover("t", false).await.unwrap();
    cluster.transfer(0, 1).await;
    for _ in 0..8 {
        assert_eq!(cluster.consumer().fetch(500, &[(0, 0)]).await[0][0], 1);
        cluster.append(1, 0, batch(None, 1, 10)).await;
        pass(1).await;
    }
    let tier = cluster
        .partition(1, 0)
        .archive()
        .unwrap()
        .view
        .tier()
        .unwrap();
    assert!(tier.objects[0].end > SKIPPED.cast_unsigned());
    let read = &cluster.consumer().fetch(500, &[(0, 0)]).await[0];
    assert_eq!(read[..2], [1, SKIPPED + 2]);
}
