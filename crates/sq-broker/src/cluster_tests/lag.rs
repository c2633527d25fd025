//! The lag of a group whose coordinator does not lead its partition.

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{GroupId, OffsetCommitRequest};
use sq_partition::DeleteTo;
use sq_protocol::admin::lag::{Obstacle, PartitionLag};
use sq_protocol::batch::Marker;

use super::*;
use crate::testing::batch;

/// The group `g`, and partition 0 of `t`, which another broker leads.
struct Setup {
    cluster: Cluster,
    leader: u32,
}

impl Setup {
    async fn start(config: &[(&str, &str)]) -> Self {
        let cluster = Cluster::start().await;
        let pause = AdminCommand::PauseBalancing { paused: true };
        cluster.admin::<serde_json::Value>(&pause).await.unwrap();
        cluster.brokers[&1].coordinator.ensure_log().await;
        pass(2).await;
        let leader = cluster.brokers[&1]
            .coordinator
            .leader("g")
            .unwrap()
            .cast_unsigned()
            % 3
            + 1;
        cluster.create(1, leader, config).await;
        Self { cluster, leader }
    }

    fn coordinator(&self) -> &Broker {
        let id = self
            .cluster
            .brokers
            .values()
            .next()
            .unwrap()
            .coordinator
            .leader("g");
        &self.cluster.brokers[&id.unwrap().cast_unsigned()]
    }

    async fn append(&self, count: usize) {
        for _ in 0..count {
            self.cluster
                .append(self.leader, 0, batch(None, 1, 10))
                .await;
        }
    }

    async fn append_marker(&self, number: u32) {
        let marker = Marker {
            producer_id: 7,
            producer_epoch: 0,
            is_commit: true,
            number: Some(number),
        };
        self.cluster
            .partition(self.leader, 0)
            .write_marker(marker, 0)
            .await
            .unwrap();
    }

    async fn commit(&self, offset: i64) {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = OffsetCommitRequestTopic::default()
            .with_name(WireName(text("t")))
            .with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(GroupId(text("g")))
            .with_topics(vec![topic]);
        let queued = self
            .coordinator()
            .coordinator
            .submit("g", move |groups, cx| groups.commit(cx, 8, &request));
        assert_eq!(
            queued.await.response().await.unwrap().topics[0].partitions[0].error_code,
            0
        );
    }

    async fn trim(&self) {
        let partition = self.cluster.partition(self.leader, 0);
        partition
            .hide_records(DeleteTo::End, sq_meta::Cause::Request)
            .await
            .unwrap();
    }

    async fn row(&self) -> PartitionLag {
        let lag = &self.coordinator().lag;
        let groups = lag.group("g").await.unwrap();
        lag.measure(&groups).await[0].topics["t"][0].clone()
    }

    async fn missed(&self) -> Option<u64> {
        Some(self.row().await.missed?.records)
    }
}

#[tokio::test(start_paused = true)]
async fn markers_are_neither_lag_nor_missed() {
    for window in ["0", "3600000"] {
        let setup = Setup::start(&[("undo.window.ms", window)]).await;
        setup.append(2).await;
        setup.append_marker(1).await;
        setup.append(1).await;
        setup.append_marker(2).await;
        setup.commit(1).await;
        let row = setup.row().await;
        assert_eq!((row.lag, row.age_ms.is_some()), (Some(2), true));
        setup.commit(4).await;
        // Without held records, only the samples can tell what the last offset was.
        if window == "0" {
            pass(15).await;
        }
        setup.trim().await;
        assert_eq!(setup.missed().await, None, "window {window}");
        setup.append_marker(3).await;
        assert_eq!(setup.row().await.lag, Some(0));
    }
}

#[tokio::test(start_paused = true)]
async fn missed_records_are_counted_unasked_and_outlast_their_coordinator() {
    let mut setup = Setup::start(&[]).await;
    setup.append(10).await;
    setup.commit(3).await;
    setup.trim().await;
    pass(15).await;
    setup.commit(10).await;
    let coordinator = setup.coordinator().meta.broker().0;
    setup.cluster.kill(&[coordinator]).await;
    pass(10).await;
    assert_eq!(setup.missed().await, Some(7));
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_a_leader_keeps_what_was_missed() {
    let mut setup = Setup::start(&[]).await;
    setup.append(2).await;
    setup.commit(0).await;
    setup.trim().await;
    assert_eq!(setup.missed().await, Some(2));
    // The others have not noticed it yet.
    let leader = setup.cluster.brokers.remove(&setup.leader).unwrap();
    leader.topics.close().await;
    let row = setup.row().await;
    assert_eq!((row.obstacle, row.lag), (Some(Obstacle::Unavailable), None));
    assert_eq!(row.missed.unwrap().records, 2);
}
