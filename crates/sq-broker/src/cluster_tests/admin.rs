//! Drains and the state of balancing.

mod defaults;
mod outdated;
mod restore;
mod rollout;
mod start;

use sq_config::TopicOverrides;
use sq_protocol::admin::cluster::{AdminCommand, ClusterStatus};

use super::Cluster;
use crate::testing::new_topic;

#[tokio::test(start_paused = true)]
async fn a_drain_below_a_replication_factor_is_refused() {
    let cluster = Cluster::start().await;
    let create = async |name, factor| {
        let mut topic = new_topic(name);
        topic.overrides =
            TopicOverrides::from_pairs([("replication.factor", Some(factor))]).unwrap();
        cluster.brokers[&2].topics.create(topic).await.unwrap();
    };
    let drain = async |broker| {
        let cancel = false;
        cluster
            .admin::<()>(&AdminCommand::Drain { broker, cancel })
            .await
    };
    // A state log is no obstacle.
    cluster.brokers[&1].coordinator.ensure_log().await;
    for name in ["a", "b", "c", "d", "e"] {
        create(name, "2").await;
    }
    create("single", "1").await;
    drain(3).await.unwrap();
    assert_eq!(
        drain(2).await.unwrap_err(),
        "cannot drain broker 2: the number of active brokers would fall to 1, below the \
         replication factor of topic a (factor 2), b (factor 2), c (factor 2) and 2 more; add a \
         broker, or lower each factor with `sq topic alter TOPIC --replication-factor 1`"
    );
    let (broker, force) = (2, true);
    let remove = AdminCommand::Decommission { broker, force };
    cluster.admin::<()>(&remove).await.unwrap();
    drain(3).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn balancing_is_paused_and_resumed() {
    let cluster = Cluster::start().await;
    for paused in [true, true, false] {
        let command = AdminCommand::PauseBalancing { paused };
        cluster.admin::<()>(&command).await.unwrap();
        let status: ClusterStatus = cluster.admin(&AdminCommand::Status).await.unwrap();
        assert_eq!(status.balancing_paused, Some(paused));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_needs_a_dead_broker_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.brokers[&1].coordinator.ensure_log().await;
    cluster.kill(&[3]).await;
    let drain = async |broker| {
        let cancel = false;
        cluster
            .admin::<()>(&AdminCommand::Drain { broker, cancel })
            .await
    };
    let refusal = drain(2).await.unwrap_err();
    assert!(
        refusal.contains("__sq_groups (factor 2)") && refusal.ends_with("down: 3"),
        "{refusal}"
    );
    drain(3).await.unwrap();
    drain(2).await.unwrap();
}
