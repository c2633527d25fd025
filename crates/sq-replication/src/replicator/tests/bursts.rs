//! Many rolls at once, and slow ones.

use sq_meta::{Operation, ProposeError};
use sq_sim::PathPattern;

use super::cluster::{TestCluster, id, pass};
use super::*;
use crate::membership::Cluster;

const SYNCS: [OpKind; 3] = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];

/// The committed entries, without the progress marks that members add on a timer.
async fn entries(cluster: &Cluster) -> usize {
    let quorum = cluster.quorum().await.unwrap();
    let state = cluster.state();
    let marks = state.brokers().map(|b| state.lineage().marks_of(b.id));
    let entries = quorum.high_watermark - marks.sum::<u64>();
    entries.try_into().unwrap()
}

/// Appends to all partitions every 400 ms. Eight records fill a segment.
async fn load(brokers: &[TestBroker], rounds: usize) {
    for _ in 0..rounds {
        let appends = join_all(leaders(brokers).map(async |log| {
            let entry = Entry::new(vec![7; 380].into(), 1, 0);
            log.append(entry, None, ()).await.committed().await.unwrap();
        }));
        tokio::join!(appends, SystemClock.sleep(Duration::from_millis(400)));
    }
}

async fn start_with_files(partitions: u32) -> Vec<TestBroker> {
    let brokers = start(partitions, 2).await;
    for broker in &brokers {
        broker.fs.clear_faults();
    }
    load(&brokers, 1).await;
    brokers
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_rolls_blocks_no_append_and_shares_its_commits() {
    // Each leader has one permit.
    let brokers = start_with_files(32).await;
    let cluster = brokers[0].replicator.cluster();
    let before = entries(cluster).await;
    for broker in &brokers {
        broker.fs.take_trace();
        let slow = Fault::delay(Duration::from_millis(10));
        broker.fs.inject(slow.on(&SYNCS));
    }
    load(&brokers, 10).await;
    pass(5).await;
    let rolls: Vec<_> = leaders(&brokers).flat_map(ReplicatedLog::rolls).collect();
    let late = rolls.iter().filter(|roll| !roll.waited.is_zero());
    assert_eq!((rolls.len(), late.count()), (32, 0));
    let entries = entries(cluster).await - before;
    assert!(entries < rolls.len(), "{entries}");
    let trace = brokers[0].fs.take_trace();
    let syncs = trace.iter().filter(|op| SYNCS.contains(&op.kind)).count();
    // Besides the appends, each partition seals one replica and creates two. Whether two of them
    // share a sync of the catalog depends on their timing.
    assert!(syncs - 10 * 32 <= (4 + 2 * 9) * rolls.len(), "{syncs}");
}

/// Appends a record that takes an almost empty segment past its soft mark, but not its hard limit.
async fn fill(log: &ReplicatedLog) {
    let entry = Entry::new(vec![7; 3500].into(), 1, 0);
    log.append(entry, None, ()).await.committed().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_preparation_repeats_no_commit_and_holds_up_no_other() {
    let brokers = start_with_files(3).await;
    let (cluster, logs) = (brokers[0].replicator.cluster(), &brokers[0].logs);
    let before = entries(cluster).await;
    let slow = slow_creation(Duration::from_secs(9));
    brokers[1].fs.inject(slow.times(1));
    fill(&logs[0]).await;
    SystemClock.sleep(Duration::from_millis(100)).await;
    fill(&logs[2]).await;
    let replicas = |partition| {
        let keys = brokers[1]
            .replicator
            .store
            .keys_of(PartitionId { partition, ..id() });
        keys.len()
    };
    assert_eq!((replicas(0), replicas(2)), (2, 1));
    pass(2).await;
    assert_eq!(replicas(2), 2);
    pass(20).await;
    assert_eq!(entries(cluster).await - before, 2);
}

#[tokio::test(start_paused = true)]
async fn a_proposal_times_out_only_if_its_queue_stands_still() {
    let mut test = TestCluster::start(&[0], &[0], 4096).await;
    let disk = test.world.disk(0).await;
    let slow_commits = |seconds| {
        let slow = Fault::delay(Duration::from_secs(seconds)).on(&[OpKind::SyncData]);
        disk.inject(slow.path(PathPattern::Under("/data/@raft".into())));
    };
    // Large enough for a batch of its own.
    let operation = Operation::SetTopicConfigs {
        topic: TopicId::from_random(2),
        configs: [("key".to_owned(), "x".repeat(128 << 10))].into(),
    };
    let cluster = test.world.node(0);
    slow_commits(1);
    for result in join_all((0..15).map(|_| cluster.propose(operation.clone()))).await {
        assert!(
            matches!(result, Err(ProposeError::Rejected(_))),
            "{result:?}"
        );
    }
    slow_commits(60);
    let began = SystemClock.now();
    let result = cluster.propose(operation).await;
    assert!(matches!(result, Err(ProposeError::Unknown(_))));
    // A progress mark may have been ahead of it.
    assert!((10..=12).contains(&(SystemClock.now() - began).as_secs()));
}

#[tokio::test(start_paused = true)]
async fn quiet_partitions_regain_their_replicas_together_if_each_roll_is_slow() {
    let brokers = start(200, 1).await;
    let set_factor = |wanted| {
        for log in brokers.iter().flat_map(|broker| &broker.logs) {
            let replicas = ReplicaCount { wanted, least: 1 };
            log.reconfigure(LogConfig {
                replicas,
                ..log.config()
            });
        }
    };
    let all_have = |wanted| {
        let state = brokers[0].replicator.cluster().state();
        partitions(&state).all(|(_, chain)| chain.active.segment.replicas.len() == wanted)
    };
    for broker in &brokers {
        broker.fs.clear_faults();
    }
    set_factor(1);
    load(&brokers, 1).await;
    pass(70).await;
    assert!(all_have(1));
    // Taken four at a time, the rolls would need 25 times as long as each does.
    for broker in &brokers {
        let slow = Fault::delay(Duration::from_millis(200));
        broker.fs.inject(slow.on(&SYNCS));
    }
    set_factor(2);
    pass(2).await;
    assert!(all_have(2));
}
