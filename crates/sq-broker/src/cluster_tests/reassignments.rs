//! Partition reassignments on whole brokers. Balancing is paused unless a test resumes it.

use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::{
    self as kafka, AlterPartitionReassignmentsRequest, ListPartitionReassignmentsRequest,
};
use sq_meta::{Assignment, Operation};
use sq_protocol::ResponseError as E;
use sq_protocol::admin::cluster::ClusterStatus;
use sq_protocol::admin::pins::{PinnedTopic, Unpinned};
use sq_protocol::admin::undo::{UndoCommand, UndoRequest, Undone};
use sq_protocol::batch::BatchBuilder;

use super::placement::{SMALL_SEGMENTS, set};
use super::*;
use crate::handlers::{metadata, reassignments};
use crate::testing::batch;
use crate::topics::{AlterError, Alteration};

const CANCEL: &[i32] = &[];

fn ids(brokers: &[kafka::BrokerId]) -> Vec<i32> {
    brokers.iter().map(|id| id.0).collect()
}

impl Cluster {
    /// Creates `t` with its partitions pinned to these brokers.
    pub(super) async fn create_on(
        &self,
        partitions: u32,
        brokers: &[u32],
        config: &[(&str, &str)],
    ) {
        self.propose(Operation::PauseBalancing(true)).await;
        let pairs = config.iter().chain([&SMALL_SEGMENTS]);
        let overrides = TopicOverrides::from_pairs(pairs.map(|(k, v)| (*k, Some(*v)))).unwrap();
        let mut topic = new_topic("t");
        (topic.overrides, topic.partitions) = (overrides.or_factor(brokers.len()), partitions);
        let order: Vec<_> = brokers.iter().copied().map(BrokerId).collect();
        let assigned = vec![Assignment::in_order(&order).unwrap(); partitions as usize];
        let topics = &self.brokers[&1].topics;
        topics.create_assigned(topic, assigned, None).await.unwrap();
        pass(1).await;
    }

    /// Sends targets for the first partitions of `t`. Returns the error code, which they must share.
    pub(super) async fn reassign(&self, targets: &[&[i32]]) -> i16 {
        let partitions = (0..).zip(targets).map(|(index, to)| {
            let replicas = to.iter().copied().map(kafka::BrokerId).collect();
            ReassignablePartition::default()
                .with_partition_index(index)
                .with_replicas((*to != CANCEL).then_some(replicas))
        });
        let topic = ReassignableTopic::default()
            .with_name(WireName(text("t")))
            .with_partitions(partitions.collect());
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        let response = reassignments::alter(self.lowest(), &request).await;
        let results = &response.responses[0].partitions;
        assert!(
            results
                .iter()
                .all(|r| r.error_code == results[0].error_code)
        );
        results[0].error_code
    }

    fn lowest(&self) -> &TestBroker {
        self.brokers.values().next().unwrap()
    }

    /// The replicas, the added ones and the removed ones of each reassignment.
    async fn ongoing(&self) -> Vec<[Vec<i32>; 3]> {
        let request = ListPartitionReassignmentsRequest::default().with_topics(None);
        let response = reassignments::list(self.lowest(), &request).await;
        assert_eq!(response.error_code, 0);
        let all = response.topics.iter().flat_map(|topic| &topic.partitions);
        all.map(|p| [&p.replicas, &p.adding_replicas, &p.removing_replicas].map(|list| ids(list)))
            .collect()
    }

    /// The replicas and the sorted ISR that `Metadata` lists.
    fn replicas_and_isr(&self, partition: usize) -> [Vec<i32>; 2] {
        let topics = self.lowest().topics.current();
        let mut topic = metadata::describe(self.lowest(), topics.by_name("t").unwrap());
        let listed = &mut topic.partitions[partition];
        listed.isr_nodes.sort_unstable();
        [ids(&listed.replica_nodes), ids(&listed.isr_nodes)]
    }

    /// Waits for the end, and checks that partition 0 is then on exactly these brokers.
    pub(super) async fn finish_on(&self, brokers: &[u32]) {
        let began = SystemClock.now();
        while !self.ongoing().await.is_empty() {
            assert!((SystemClock.now() - began).as_secs() < 60);
            SystemClock.sleep(Duration::from_millis(200)).await;
        }
        let state = self.lowest().meta.state();
        let topic = state.topics().find(|t| t.name.as_str() == "t").unwrap();
        let archived = state.archived(PartitionId {
            topic: topic.id,
            partition: 0,
        });
        let live = topic.partitions[0].chain().map(|link| link.segment);
        for segment in live.chain(archived.map(|sealed| &sealed.segment)) {
            assert_eq!(segment.replicas, set(brokers));
        }
        let [replicas, isr] = self.replicas_and_isr(0);
        assert!(brokers.iter().map(|id| id.cast_signed()).eq(replicas));
        assert!(set(brokers).iter().map(|id| id.0.cast_signed()).eq(isr));
    }

    async fn pinned(&self) -> Option<PinnedTopic> {
        let mut status: ClusterStatus = self.admin(&AdminCommand::Status).await.unwrap();
        status.pinned.pop()
    }

    async fn blocked_by(&self) -> String {
        let group = self.pinned().await.unwrap().reassignments.pop();
        group.unwrap().blocked_by.unwrap()
    }

    pub(super) async fn unpin(&self, partitions: &[u32]) -> Result<Unpinned, String> {
        let (topic, partitions) = ("t".to_owned(), partitions.iter().copied().collect());
        self.admin(&AdminCommand::Unpin { topic, partitions }).await
    }

    async fn assert_serves(&self, leader: u32, records: i64) {
        let consumer = self.connect(leader);
        for offset in 0..records {
            assert_eq!(consumer.fetch(500, &[(0, offset)]).await[0][0], offset + 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_and_empty_partitions_move_and_no_longer_need_the_old_brokers() {
    let mut cluster = Cluster::of(5, "", "").await;
    cluster.create_on(2, &[4, 5, 3], &[]).await;
    assert_eq!(cluster.replicas_and_isr(1)[0], [4, 5, 3]);
    let idempotent = batch(Some((7, 0, 0)), 1, 10);
    cluster.append(4, 0, idempotent.clone()).await;
    cluster.fill(4).await;
    assert_eq!(cluster.reassign(&[&[2, 1], &[1, 2]]).await, 0);
    cluster.finish_on(&[2, 1]).await;
    assert_eq!(cluster.replicas_and_isr(1), [[1, 2], [1, 2]]);
    cluster.kill(&[3, 4, 5]).await;
    cluster.transfer(0, 1).await;
    cluster.assert_serves(1, 5).await;
    assert_eq!(cluster.append(1, 0, idempotent).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_dead_target_is_reported_and_the_move_outlasts_a_controller() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster.create_on(1, &[2, 3], &[]).await;
    cluster.fill(3).await;
    cluster.kill(&[4]).await;
    assert_eq!(cluster.reassign(&[&[4, 2]]).await, 0);
    pass(2).await;
    assert_eq!(cluster.ongoing().await, [[vec![4, 2, 3], vec![4], vec![3]]]);
    assert_eq!(cluster.replicas_and_isr(0), [vec![4, 2, 3], vec![2, 3]]);
    assert_eq!(cluster.blocked_by().await, "broker 4 is down");
    assert!(cluster.brokers[&1].cluster().unwrap().is_controller());
    cluster.kill(&[1]).await;
    cluster.boot(&[4]).await;
    cluster.finish_on(&[4, 2]).await;
    cluster.assert_serves(4, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_factor_changes_and_is_cancelled_only_for_the_whole_topic() {
    let mut cluster = Cluster::start().await;
    cluster
        .create_on(2, &[2, 1], &[("min.insync.replicas", "2")])
        .await;
    cluster.fill(3).await;
    let (refused, all) = (E::InvalidReplicationFactor.code(), &[1, 3, 2]);
    assert_eq!(cluster.reassign(&[all]).await, refused);
    assert_eq!(cluster.reassign(&[all, &[1, 2]]).await, refused);
    assert_eq!(cluster.reassign(&[&[1], &[1]]).await, refused);
    cluster.kill(&[3]).await;
    assert_eq!(cluster.reassign(&[all, all]).await, 0);
    assert_eq!(cluster.factor(), (3, 2));

    let topics = &cluster.brokers[&1].topics;
    let id = topics.current().by_name("t").unwrap().record.id;
    let lower = Alteration::ReplaceConfigs(TopicOverrides::default().or_factor(2));
    let altered = topics.alter(id, lower, false).await;
    assert!(matches!(altered, Err(AlterError::Reassigning)));
    cluster.edit("min.insync.replicas", "1").await;
    assert_eq!(cluster.reassign(&[CANCEL]).await, refused);
    assert_eq!(cluster.reassign(&[CANCEL, CANCEL]).await, 0);
    assert_eq!(cluster.factor(), (2, 1));
    cluster.finish_on(&[2, 1]).await;
    assert_eq!(
        cluster.reassign(&[CANCEL]).await,
        E::NoReassignmentInProgress.code()
    );

    cluster.boot(&[3]).await;
    assert_eq!(cluster.reassign(&[all, all]).await, 0);
    cluster.finish_on(&[1, 3, 2]).await;
    assert_eq!(cluster.reassign(&[&[3], &[2]]).await, 0);
    cluster.finish_on(&[3]).await;
    cluster.assert_serves(3, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_move_returns_to_its_previous_brokers() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster.create_on(1, &[2, 1], &[]).await;
    cluster.fill(3).await;
    cluster.kill(&[4]).await;
    assert_eq!(cluster.reassign(&[&[3, 4]]).await, 0);
    pass(3).await;
    assert_eq!(cluster.chain(0).leader.0, 3);
    assert_eq!(cluster.reassign(&[CANCEL]).await, 0);
    assert_eq!(cluster.ongoing().await.len(), 0);
    pass(12).await;
    cluster.finish_on(&[2, 1]).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_stops_the_copy_and_leaves_an_unpinned_partition_where_it_was() {
    let cluster = Cluster::of(3, "", "cluster.repair_bytes_per_second = 1024").await;
    cluster.propose(Operation::PauseBalancing(true)).await;
    cluster.create(1, 2, &[("replication.factor", "1")]).await;
    cluster.fill(4).await;
    assert_eq!(cluster.reassign(&[&[3]]).await, 0);
    pass(3).await;
    assert_eq!(cluster.placements(), [set(&[2]), set(&[3])]);
    assert_eq!(cluster.reassign(&[CANCEL]).await, 0);
    pass(15).await;
    cluster.finish_on(&[2]).await;
    assert!(cluster.pinned().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_reassigned_topic_no_longer_follows_the_cluster() {
    let mut cluster = Cluster::of(2, "", "").await;
    cluster.create(1, 1, &[]).await;
    assert_eq!(cluster.reassign(&[&[2, 1]]).await, 0);
    cluster.boot(&[3]).await;
    cluster.finish_on(&[2, 1]).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_target_is_reported_and_the_move_goes_on_when_it_has_room() {
    let cluster = Cluster::start().await;
    cluster.create_on(1, &[1, 2], &[]).await;
    cluster.fill(3).await;
    let disk = &cluster.disks[&3];
    disk.write_file("/other", vec![1; 8 << 20]).unwrap();
    // The second is enough for new segments, but not for moves.
    for free in [400_000, 1_900_000] {
        disk.set_free_space(Some(free));
        pass(2).await;
        assert_eq!(cluster.reassign(&[&[1, 3]]).await, 0);
        pass(3).await;
        assert_eq!(
            cluster.blocked_by().await,
            "broker 3 has no room for the copies"
        );
    }
    disk.set_free_space(Some(1 << 30));
    cluster.finish_on(&[1, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn a_pinned_broker_can_be_removed_and_unpinning_ends_a_blocked_move() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster.create_on(2, &[3, 1], &[]).await;
    cluster.fill(3).await;
    cluster.kill(&[4]).await;
    assert_eq!(cluster.reassign(&[&[3, 4]]).await, 0);
    for broker in [4, 3] {
        let drain = AdminCommand::Drain {
            broker,
            cancel: false,
        };
        cluster.admin::<()>(&drain).await.unwrap();
        pass(4).await;
        let remove = AdminCommand::Decommission {
            broker,
            force: false,
        };
        cluster.admin::<()>(&remove).await.unwrap();
        assert_eq!(
            cluster.blocked_by().await,
            format!("broker {broker} was decommissioned")
        );
    }
    assert_eq!(
        cluster.reassign(&[&[1, 3]]).await,
        E::InvalidReplicaAssignment.code()
    );
    assert_eq!(cluster.replicas_and_isr(1), [[1, 2], [1, 2]]);
    assert_eq!(cluster.unpin(&[]).await.unwrap().ended_reassignments, [0]);
    assert_eq!(cluster.ongoing().await.len(), 0);
    cluster.assert_serves(cluster.chain(0).leader.0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_pin_that_defeats_racks_is_reported_until_it_is_removed() {
    let cluster = Cluster::of(3, "aab", "").await;
    cluster.create_on(3, &[1, 3], &[]).await;
    cluster.fill(3).await;
    assert_eq!(cluster.reassign(&[&[1, 2]]).await, 0);
    cluster.finish_on(&[1, 2]).await;
    assert_eq!(cluster.pinned().await.unwrap().in_too_few_racks, [0]);
    let mut status: ClusterStatus = cluster.admin(&AdminCommand::Status).await.unwrap();
    status.hide_topics(|_| false);
    assert_eq!(status.pinned.len(), 0);

    assert_eq!(
        cluster.unpin(&[0, 3]).await.unwrap_err(),
        "topic t has no partition 3"
    );
    assert_eq!(cluster.unpin(&[0]).await.unwrap().partitions, [0]);
    assert_eq!(cluster.unpin(&[]).await.unwrap().partitions, [1, 2]);
    assert!(cluster.pinned().await.is_none());
    cluster.propose(Operation::PauseBalancing(false)).await;
    pass(11).await;
    assert!(
        cluster
            .placements()
            .iter()
            .all(|on| on.contains(BrokerId(3)))
    );
    assert_eq!(
        set(&[0, 1, 2].map(|n| cluster.chain(n).leader.0)),
        set(&[1, 2, 3])
    );
}

#[tokio::test(start_paused = true)]
async fn an_archive_moves_too() {
    let cluster = Cluster::of(2, "", "").await;
    let config = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    cluster.create_on(1, &[1], &config).await;
    for key in 0..4 {
        let mut batch = BatchBuilder::new();
        batch.push(1_000, Some(&[key]), Some(&[0; 3000]), &[]);
        cluster.append(1, 0, batch.finish()).await;
    }
    pass(2).await;
    assert!(cluster.chain(0).log_start > 0);
    assert_eq!(cluster.reassign(&[&[2]]).await, 0);
    cluster.finish_on(&[2]).await;
    cluster.assert_serves(2, 4).await;
}

#[tokio::test(start_paused = true)]
async fn a_tiered_partition_keeps_its_objects() {
    let (cluster, _bucket) = tiering::tiered(2).await;
    assert_eq!(cluster.reassign(&[&[2], &[2]]).await, 0);
    cluster.finish_on(&[2]).await;
    cluster.assert_serves(2, 10).await;
}

#[tokio::test(start_paused = true)]
async fn the_reassignment_of_a_held_topic_is_hidden_and_returns_with_it() {
    let mut cluster = Cluster::start().await;
    cluster.create_on(1, &[1], &[]).await;
    cluster.fill(2).await;
    cluster.kill(&[3]).await;
    assert_eq!(cluster.reassign(&[&[3]]).await, 0);
    let topics = &cluster.brokers[&1].topics;
    let id = topics.current().by_name("t").unwrap().record.id;
    topics.delete(id).await.unwrap();
    assert!(cluster.ongoing().await.is_empty() && cluster.pinned().await.is_none());
    assert_eq!(
        cluster.reassign(&[CANCEL]).await,
        E::UnknownTopicOrPartition.code()
    );
    let undo = AdminCommand::Undo(UndoCommand::Restore(UndoRequest {
        topic: "t".to_owned(),
        ..UndoRequest::default()
    }));
    cluster.admin::<Undone>(&undo).await.unwrap();
    assert_eq!(cluster.ongoing().await.len(), 1);
    cluster.boot(&[3]).await;
    cluster.finish_on(&[3]).await;
    cluster.assert_serves(3, 2).await;
}

#[tokio::test(start_paused = true)]
async fn one_request_moves_many_partitions() {
    let (cluster, partitions) = (Cluster::of(2, "", "").await, sq_sim::test_scale(100, 5000));
    cluster.create_on(partitions, &[1], &[]).await;
    assert_eq!(
        cluster.reassign(&vec![&[2][..]; partitions as usize]).await,
        0
    );
    cluster.finish_on(&[2]).await;
    let held = cluster.lowest().meta.state().replica_counts();
    assert_eq!(held, [(BrokerId(2), u64::from(partitions))].into());
}

const RATE: &str = "cluster.reassign_bytes_per_second";

#[tokio::test(start_paused = true)]
async fn a_lower_factor_waits_until_the_target_has_every_segment() {
    for failed in [2, 4] {
        let mut cluster = Cluster::of(4, "", "").await;
        cluster.create_on(1, &[1, 2, 3], &[]).await;
        cluster.fill(10).await;
        cluster.set(RATE, "1000").await;
        assert_eq!(cluster.reassign(&[&[4]]).await, 0);
        pass(10).await;
        cluster.fill(3).await;
        let placements = cluster.placements();
        assert!(placements.iter().all(|p| p.len() == 3), "{placements:?}");
        assert!(placements[..5].iter().any(|p| p.contains(BrokerId(4))));
        cluster.kill(&[failed]).await;
        assert_eq!(cluster.reassign(&[CANCEL]).await, 0);
        pass(5).await;
        cluster.assert_serves(cluster.chain(0).leader.0, 13).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lower_factor_waits_for_a_target_that_is_down() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster.create_on(1, &[1, 2, 3], &[]).await;
    cluster.fill(5).await;
    cluster.kill(&[3]).await;
    assert_eq!(cluster.reassign(&[&[3]]).await, 0);
    pass(5).await;
    cluster.fill(3).await;
    let placements = cluster.placements();
    assert!(placements.iter().all(|p| p.len() == 3), "{placements:?}");
    cluster.boot(&[3]).await;
    cluster.finish_on(&[3]).await;
    cluster.assert_serves(3, 8).await;
}

#[tokio::test(start_paused = true)]
async fn a_throttled_higher_factor_keeps_no_broker_unready() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster.create_on(1, &[1, 2], &[]).await;
    cluster.fill(10).await;
    cluster.set(RATE, "100").await;
    assert_eq!(cluster.reassign(&[&[1, 2, 4]]).await, 0);
    for id in [3, 4] {
        cluster.kill(&[id]).await;
        cluster.boot(&[id]).await;
        assert_eq!(cluster.brokers[&id].rollout.readiness(), Ok(()));
    }
    assert_eq!(cluster.ongoing().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_kept_metadata_of_a_large_topic_follows_leaders_and_dead_brokers() {
    let mut cluster = Cluster::start().await;
    cluster.create_on(8, &[1, 2, 3], &[]).await;
    let first = async |cluster: &Cluster| {
        let listed = metadata::checked_partitions(cluster.lowest()).await;
        (listed[0].leader_id.0, ids(&listed[0].offline_replicas))
    };
    assert_eq!(first(&cluster).await, (1, vec![]));
    cluster.transfer(0, 2).await;
    pass(1).await;
    assert_eq!(first(&cluster).await, (2, vec![]));
    cluster.kill(&[3]).await;
    pass(10).await;
    assert_eq!(first(&cluster).await, (2, vec![3]));
}
