//! What `Metadata` says just after a leader has died.

use super::*;
use crate::handlers::metadata::brokers_and_leader as ask;

#[tokio::test(start_paused = true)]
async fn the_first_answer_after_a_kill_names_the_new_leader_and_still_lists_the_old_one() {
    let mut cluster = Cluster::start().await;
    cluster.create(1, 3, &[]).await;
    let slow = sq_sim::Fault::delay(Duration::from_millis(20)).on(&[sq_sim::OpKind::SyncData]);
    cluster.disks[&1].inject(slow);
    cluster.disks[&3].process_crash();
    cluster.brokers.remove(&3).unwrap().close().await;
    SystemClock.sleep(Duration::from_millis(1)).await;
    let broker = &cluster.brokers[&2];
    let (listed, leader) = ask(broker, Some("t")).await;
    assert!(matches!(leader, Some(1 | 2)), "{leader:?}");
    assert_eq!(listed, [1, 2, 3]);
    assert_eq!(ask(broker, None).await, (vec![1, 2], None));
    pass(3).await;
    assert_eq!(ask(broker, Some("t")).await, (vec![1, 2], leader));
}
