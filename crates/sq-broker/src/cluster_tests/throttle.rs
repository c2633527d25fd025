//! Kafka's replication throttle limits moves, and no repair.

use super::*;
use crate::testing::batch;
use crate::topics::{Alteration, Assignment};

const RATE: &str = "cluster.reassign_bytes_per_second";

/// The sealed segments of a topic that `broker` lacks.
fn lacking(cluster: &Cluster, name: &str, broker: u32) -> usize {
    let state = cluster.brokers[&1].meta.state();
    let topic = state.topics().find(|t| t.name.as_str() == name).unwrap();
    let sealed = topic.partitions[0].sealed.iter();
    sealed
        .filter(|s| !s.segment.replicas.contains(BrokerId(broker)))
        .count()
}

/// Assigns a topic to brokers 1 and `follower`.
async fn create(cluster: &Cluster, name: &str, follower: u32) {
    let mut topic = new_topic(name);
    let pairs = [("segment.bytes", "12000"), ("replication.factor", "2")];
    topic.overrides = TopicOverrides::from_pairs(pairs.map(|(k, v)| (k, Some(v)))).unwrap();
    let replicas = Assignment::in_order(&[BrokerId(1), BrokerId(follower)]).unwrap();
    let (topics, assigned) = (&cluster.brokers[&1].topics, vec![replicas]);
    topics.create_assigned(topic, assigned, None).await.unwrap();
    pass(1).await;
}

/// Ten segments of 10 kB in each topic are on brokers 1 and 2. Those of `moved` belong on 1 and 3.
async fn moving_at(rate: &str) -> Cluster {
    let mut cluster = Cluster {
        settings: "cluster.repair_delay_ms = 1000",
        ..Cluster::default()
    };
    for id in 1..=3 {
        cluster.boot(&[id]).await;
    }
    create(&cluster, "moved", 3).await;
    create(&cluster, "other", 2).await;
    cluster.set(RATE, rate).await;
    cluster.kill(&[3]).await;
    for name in ["moved", "other"].repeat(10) {
        let topic = Arc::clone(cluster.brokers[&1].topics.current().by_name(name).unwrap());
        topic.partitions()[0]
            .append(batch(None, 1, 10_000))
            .await
            .unwrap();
        SystemClock.sleep(Duration::from_millis(50)).await;
    }
    cluster.boot(&[3]).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_move_follows_the_throttle_until_it_is_removed() {
    let cluster = moving_at("2000").await;
    let before = lacking(&cluster, "moved", 3);
    pass(21).await;
    let moved = before - lacking(&cluster, "moved", 3);
    assert!((3..=5).contains(&moved), "{moved} of {before}");
    cluster.unset(RATE).await;
    pass(2).await;
    assert_eq!(lacking(&cluster, "moved", 3), 0);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_throttle_delays_no_repair() {
    let mut cluster = moving_at("0").await;
    let topics = Arc::clone(&cluster.brokers[&1].topics);
    let other = topics.current().by_name("other").unwrap().record.id;
    let factor = TopicOverrides::default().or_factor(3);
    let raise = Alteration::ReplaceConfigs(factor);
    topics.alter(other, raise, false).await.unwrap();
    pass(5).await;
    assert_eq!(lacking(&cluster, "other", 3), 0);
    assert!(lacking(&cluster, "moved", 3) >= 7);
    // The segments that are being moved now lack a replica themselves.
    cluster.kill(&[2]).await;
    pass(5).await;
    assert_eq!(lacking(&cluster, "moved", 3), 0);
}

#[tokio::test(start_paused = true)]
async fn a_reassignment_to_a_higher_factor_is_throttled_until_a_replica_is_lost() {
    let mut cluster = Cluster::start().await;
    create(&cluster, "t", 2).await;
    for _ in 0..10 {
        cluster.append(1, 0, batch(None, 1, 10_000)).await;
        SystemClock.sleep(Duration::from_millis(50)).await;
    }
    cluster.set(RATE, "100").await;
    assert_eq!(cluster.reassign(&[&[1, 2, 3]]).await, 0);
    pass(10).await;
    assert!(lacking(&cluster, "t", 3) >= 7);
    cluster.kill(&[2]).await;
    pass(5).await;
    assert_eq!(lacking(&cluster, "t", 3), 0);
}
