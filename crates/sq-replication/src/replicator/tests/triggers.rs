//! The causes that rolls report.

use sq_roll::Trigger;

use super::cluster::{TestCluster, id, pass};

#[tokio::test(start_paused = true)]
async fn only_a_lost_replica_is_reported_as_a_failure_roll() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    // The first segment is empty, and the second is not.
    for _ in 0..2 {
        let state = cluster.world.node(0).state();
        let active = state.partition(id()).unwrap().active.segment.id;
        cluster.leader().await.1.roll(active.0);
        pass(5).await;
        cluster.append(1, 0).await.unwrap();
    }
    cluster.kill(2).await;
    cluster.append(1, 0).await.unwrap();
    pass(5).await;
    let rolls = cluster.leader().await.1.rolls();
    let triggers: Vec<_> = rolls.iter().map(|roll| roll.trigger).collect();
    assert_eq!(triggers, [Trigger::Seal, Trigger::Seal, Trigger::Failure]);
}
