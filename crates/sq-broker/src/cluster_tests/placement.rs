//! Placement, repair and balancing on whole brokers.

use sq_config::{ConfigEdit, EditKind};
use sq_meta::{Assignment, MemberState, Operation, ReplicaSet};
use sq_replication::{Racks, Reason};
use sq_sim::{Fault, OpKind};

use super::*;
use crate::testing::batch;
use crate::topics::Alteration;

pub(super) const SMALL_SEGMENTS: (&str, &str) = ("segment.bytes", "4096");

pub(super) fn set(ids: &[u32]) -> ReplicaSet {
    ReplicaSet::new(ids.iter().copied().map(BrokerId).collect::<Vec<_>>()).unwrap()
}

impl Cluster {
    pub(super) async fn of(count: u32, racks: &'static str, settings: &'static str) -> Self {
        let mut cluster = Self {
            racks,
            settings,
            ..Self::default()
        };
        for id in 1..=count {
            cluster.boot(&[id]).await;
        }
        cluster
    }

    pub(super) async fn propose(&self, operation: impl Into<Operation>) {
        self.brokers[&1]
            .meta
            .propose(operation.into())
            .await
            .unwrap();
    }

    pub(super) fn chain(&self, partition: usize) -> Arc<sq_meta::Partition> {
        let state = self.brokers[&1].meta.state();
        let topic = state.topics().find(|topic| topic.name.as_str() == "t");
        Arc::clone(&topic.unwrap().partitions[partition])
    }

    /// The replicas of partition 0's sealed and active segments.
    pub(super) fn placements(&self) -> Vec<ReplicaSet> {
        let chain = self.chain(0);
        let sealed = chain.sealed.iter().map(|sealed| &sealed.segment);
        let all = sealed.chain([&chain.active.segment]);
        all.map(|segment| segment.replicas.clone()).collect()
    }

    fn held_by(&self, broker: u32) -> usize {
        let all = self.placements().into_iter();
        all.filter(|set| set.contains(BrokerId(broker))).count()
    }

    /// Fills about as many small segments of partition 0.
    pub(super) async fn fill(&self, segments: usize) {
        for _ in 0..segments {
            self.append(self.chain(0).leader.0, 0, batch(None, 1, 3000))
                .await;
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) fn factor(&self) -> (usize, usize) {
        let replicas = self.brokers[&1]
            .topics
            .current()
            .by_name("t")
            .unwrap()
            .replicas;
        (replicas.wanted, replicas.least)
    }

    pub(super) async fn edit(&self, name: &str, value: &str) {
        let topics = &self.brokers[&1].topics;
        let edit = ConfigEdit {
            name: name.into(),
            kind: EditKind::Set(value.into()),
        };
        let id = topics.current().by_name("t").unwrap().record.id;
        let edits = Alteration::EditConfigs(vec![edit]);
        topics.alter(id, edits, false).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_leader_is_unloaded_unless_balancing_is_paused() {
    let mut cluster = Cluster::of(4, "", "").await;
    cluster
        .create(1, 1, &[SMALL_SEGMENTS, ("replication.factor", "2")])
        .await;
    cluster.propose(Operation::PauseBalancing(true)).await;
    cluster.fill(30).await;
    cluster.boot(&[5]).await;
    let before = cluster.placements().len();
    cluster.fill(2).await;
    assert!(cluster.placements()[before..].contains(&set(&[1, 5])));
    assert_eq!(cluster.held_by(1), cluster.placements().len());

    cluster.propose(Operation::PauseBalancing(false)).await;
    pass(6).await;
    let (settled, held) = (
        cluster.placements(),
        [1, 2, 3, 4, 5].map(|id| cluster.held_by(id)),
    );
    assert!(
        held.iter().all(|count| (12..=14).contains(count)),
        "{held:?}"
    );
    let consumer = cluster.consumer();
    for offset in 0..32 {
        assert_eq!(consumer.fetch(500, &[(0, offset)]).await[0][0], offset + 1);
    }
    pass(15).await;
    assert_eq!(cluster.placements(), settled);
}

#[tokio::test(start_paused = true)]
async fn partitions_that_stay_busy_get_leaders_of_their_own() {
    let cluster = Cluster::of(2, "", "").await;
    cluster.create(4, 1, &[]).await;
    pass(11).await;
    let leader = |partition| cluster.chain(partition).leader.0;
    let busy: Vec<_> = (0..4).filter(|partition| leader(*partition) == 1).collect();
    assert_eq!(busy.len(), 2);
    for _ in 0..5 {
        for partition in busy.iter().cycle().take(12) {
            let index = i32::try_from(*partition).unwrap();
            cluster.append(1, index, batch(None, 1, 200_000)).await;
        }
        pass(11).await;
        assert_eq!((leader(busy[0]), leader(busy[1])), (1, 1));
    }
    pass(21).await;
    assert_ne!(leader(busy[0]), leader(busy[1]));
    assert_eq!(
        (0..4).filter(|partition| leader(*partition) == 1).count(),
        2
    );
}

#[tokio::test(start_paused = true)]
async fn a_nearly_full_leader_hands_over_and_gets_no_more_segments() {
    let cluster = Cluster::of(3, "", "").await;
    cluster
        .create(1, 2, &[SMALL_SEGMENTS, ("replication.factor", "2")])
        .await;
    cluster.fill(2).await;
    cluster.disks[&2]
        .write_file("/other", vec![1; 4 << 20])
        .unwrap();
    for (id, free) in [(1, 1 << 30), (2, 400_000), (3, 1 << 30)] {
        cluster.disks[&id].set_free_space(Some(free));
    }
    pass(3).await;
    let before = cluster.placements().len() - 1;
    cluster.fill(5).await;
    assert!(
        cluster.placements()[before..]
            .iter()
            .all(|on| *on == set(&[1, 3]))
    );
}

#[tokio::test(start_paused = true)]
async fn segments_return_to_a_rack_and_are_counted_until_then() {
    let mut cluster = Cluster::of(4, "abca", "").await;
    cluster.create(1, 1, &[SMALL_SEGMENTS]).await;
    let violations = |cluster: &Cluster| {
        let (broker, chain) = (&cluster.brokers[&1], cluster.chain(0));
        let (state, liveness) = (broker.meta.state(), broker.cluster().unwrap().liveness());
        let topic = state.topics().next().unwrap().id;
        let id = PartitionId {
            topic,
            partition: 0,
        };
        let coverage = broker.coverage.get(id, &chain, None, &liveness.borrow());
        coverage.rack_violations(&chain.active.segment.replicas, &Racks::of(&state), 3)
    };
    cluster.kill(&[3]).await;
    cluster.fill(4).await;
    assert_eq!(violations(&cluster), cluster.placements().len());
    cluster.boot(&[3]).await;
    assert_eq!(violations(&cluster), 0);
    assert_eq!(
        [2, 3].map(|id| cluster.held_by(id)),
        [cluster.placements().len(); 2]
    );
}

#[tokio::test(start_paused = true)]
async fn an_assignment_holds_and_is_restored_after_an_outage() {
    let mut cluster = Cluster::start().await;
    let mut topic = new_topic("t");
    let pairs = [SMALL_SEGMENTS, ("replication.factor", "2")].map(|(k, v)| (k, Some(v)));
    (topic.overrides, topic.partitions) = (TopicOverrides::from_pairs(pairs).unwrap(), 3);
    let assigned = vec![Assignment::sorted(BrokerId(3), set(&[2, 3])); 3];
    let topics = &cluster.brokers[&1].topics;
    topics.create_assigned(topic, assigned, None).await.unwrap();
    pass(1).await;
    for is_outage in [false, true] {
        if is_outage {
            cluster.kill(&[3]).await;
            cluster.fill(3).await;
            assert!(cluster.held_by(1) >= 3);
            cluster.boot(&[3]).await;
        }
        pass(11).await;
        cluster.fill(3).await;
        assert!(cluster.placements().iter().all(|on| *on == set(&[2, 3])));
        assert_eq!(
            [0, 1, 2].map(|partition| cluster.chain(partition).leader.0),
            [3; 3]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_default_factor_follows_the_cluster_until_it_is_set() {
    let mut cluster = Cluster::of(1, "", "").await;
    cluster.create(1, 1, &[SMALL_SEGMENTS]).await;
    cluster.fill(2).await;
    cluster.edit("retention.bytes", "1000000").await;
    for (id, expected) in [(2, (2, 1)), (3, (3, 2)), (4, (3, 2))] {
        cluster.boot(&[id]).await;
        assert_eq!(cluster.factor(), expected);
        assert!(cluster.placements().iter().all(|on| on.len() == expected.0));
    }
    cluster.edit("replication.factor", "1").await;
    assert_eq!(cluster.factor(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_broker_defaults_apply_and_internal_topics_shrink() {
    let settings = "cluster.default_replication_factor = 2\ncluster.min_insync_replicas = 2";
    let cluster = Cluster::of(3, "", settings).await;
    cluster.create(1, 1, &[]).await;
    assert_eq!(cluster.factor(), (2, 2));
    let topics = &cluster.brokers[&1].topics;
    let log = topics.create_internal("test", 1, TopicOverrides::default());
    assert_eq!(log.await.unwrap().replicas.wanted, 3);
    let drain = Operation::SetMemberState {
        broker: BrokerId(3),
        state: MemberState::Draining,
        force: false,
    };
    cluster.propose(drain).await;
    pass(3).await;
    let held = cluster.brokers[&1].meta.state().replica_counts();
    assert_eq!(held.get(&BrokerId(3)), None);
}

#[tokio::test(start_paused = true)]
async fn restarts_leave_no_empty_segments() {
    let mut cluster = Cluster::start().await;
    cluster.create(1, 1, &[]).await;
    cluster.fill(1).await;
    for id in [2, 1, 3, 2] {
        cluster.kill(&[id]).await;
        cluster.boot(&[id]).await;
    }
    assert_eq!(cluster.placements(), [set(&[1, 2, 3]), set(&[1, 2, 3])]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_replica_delays_one_read_only() {
    let cluster = Cluster::start().await;
    let mut topic = new_topic("t");
    let pairs = [SMALL_SEGMENTS, ("replication.factor", "2")].map(|(k, v)| (k, Some(v)));
    topic.overrides = TopicOverrides::from_pairs(pairs).unwrap();
    let (topics, assigned) = (
        &cluster.brokers[&1].topics,
        vec![Assignment::sorted(BrokerId(3), set(&[2, 3]))],
    );
    topics.create_assigned(topic, assigned, None).await.unwrap();
    cluster.propose(Operation::PauseBalancing(true)).await;
    pass(1).await;
    cluster.fill(12).await;
    cluster.unpin(&[]).await.unwrap();
    cluster.transfer(0, 1).await;
    let silence = Fault::delay(Duration::from_mins(1)).on(&[OpKind::ReadAt]);
    cluster.disks[&2].inject(silence.always());
    let (consumer, before) = (cluster.consumer(), SystemClock.now());
    for offset in 0..12 {
        assert_eq!(consumer.fetch(5000, &[(0, offset)]).await[0][0], offset + 1);
    }
    assert_eq!((SystemClock.now() - before).as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_move_is_reported_and_gives_way_to_a_repair() {
    let settings = "cluster.balance_bytes_per_second = 1024\ncluster.repair_delay_ms = 1000";
    let mut cluster = Cluster::of(3, "", settings).await;
    cluster.create(1, 1, &[("segment.bytes", "100000")]).await;
    for _ in 0..400 {
        cluster.append(1, 0, batch(None, 1, 1000)).await;
    }
    cluster.boot(&[4]).await;
    let usage = cluster.brokers[&1].cluster().unwrap().usage();
    assert_eq!(
        usage[&BrokerId(4)].copying.unwrap().reason(),
        Reason::Balance
    );
    cluster.kill(&[3]).await;
    pass(3).await;
    assert!(cluster.placements().iter().all(|on| *on == set(&[1, 2, 4])));
}

#[tokio::test(start_paused = true)]
async fn balancing_moves_no_leader_of_a_new_topic() {
    let cluster = Cluster::start().await;
    let leaders = || -> Vec<_> {
        let state = cluster.brokers[&1].meta.state();
        let chains = state.topics().flat_map(|topic| &topic.partitions);
        chains.map(|chain| chain.leader).collect()
    };
    for (number, partitions) in [2, 3, 3, 3, 2, 3, 3, 4, 5, 3].into_iter().enumerate() {
        let mut topic = new_topic(&format!("t{number}"));
        topic.partitions = partitions;
        cluster.brokers[&1].topics.create(topic).await.unwrap();
    }
    let chosen = leaders();
    pass(12).await;
    assert_eq!(leaders(), chosen);
}
