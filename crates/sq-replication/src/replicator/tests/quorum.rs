//! Records in old copies of a directory, and across a quorum recovery.

use std::path::Path;

use sq_meta::Operation;

use super::cluster::{TestCluster, id, pass};
use crate::membership::StartError;
use crate::{Entry, Exclusion, newer_logs, unlisted_replicas};

#[tokio::test(start_paused = true)]
async fn appends_alone_make_a_copy_old() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    cluster.append(1, 0).await.unwrap();
    pass(10).await;
    let (old, revision) = (
        cluster.world.copy(1),
        cluster.world.node(1).state().revision(),
    );
    cluster.append(1, 0).await.unwrap();
    pass(5).await;
    assert_eq!(cluster.world.node(1).state().revision(), revision);
    cluster.kill(1).await;
    cluster.world.restore(1, &old);
    let started = cluster.world.start_with(1, |_| {}).await;
    assert!(matches!(
        started,
        Err(StartError::Excluded(Exclusion::OldCopy(_)))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_partition_continues_in_a_new_epoch() {
    // Offset 0 is on broker 0 alone, and offset 1 on broker 2.
    let mut cluster = TestCluster::start(&[0; 3], &[0], 1 << 20).await;
    cluster.append(1, 0).await.unwrap();
    cluster.transfer(2).await;
    cluster.append(1, 0).await.unwrap();
    pass(2).await;
    cluster.append(1, 0).await.unwrap();
    let old_epoch = cluster.leader().await.1.status().epoch;
    for host in [2, 1, 0] {
        cluster.kill(host).await;
    }
    let other = cluster.world.recover(1, &[0, 2]).await.unwrap();
    assert_eq!(other.offline_partitions(), [(id(), 1)]);

    let plan = cluster.world.recover(2, &[0, 1]).await.unwrap();
    assert_eq!(plan.lost_segments(), [(id(), 0..1)]);
    assert_eq!(plan.offline_partitions(), []);
    cluster.boot(2).await;
    assert_eq!(cluster.append(1, 0).await.unwrap(), 3);
    let (_, log) = cluster.leader().await;
    assert_eq!(log.read(1, 1).await.unwrap()[0].offset, 1);
    assert!(log.status().epoch > old_epoch + 1000);
}

#[tokio::test(start_paused = true)]
async fn unlisted_replicas_are_set_aside() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    cluster.append(1, 0).await.unwrap();
    let old = cluster.world.copy(1);
    // Both survivors hold a segment that the source's metadata never saw.
    cluster.transfer(2).await;
    cluster.append(1, 0).await.unwrap();
    for host in 0..3 {
        cluster.kill(host).await;
    }
    let is_metadata = |file: &Path| file.starts_with("/data/@raft");
    let mut files = cluster.world.copy(1);
    files.retain(|file, _| !is_metadata(file));
    files.extend(old.into_iter().filter(|(file, _)| is_metadata(file)));
    cluster.world.restore(1, &files);

    let plan = cluster.world.recover(1, &[0]).await.unwrap();
    let (disk, dir) = (cluster.world.disk(1).await, Path::new("/data/@segments"));
    let unlisted = unlisted_replicas(&disk, dir, &plan.recovered, plan.source)
        .await
        .unwrap();
    assert_eq!(unlisted.len(), 1);
    cluster.boot(1).await;
    cluster.boot(2).await;
    assert_eq!(cluster.append(1, 0).await.unwrap(), 1);
    pass(10).await;
    let kept = dir.join("@unlisted-1").join(&unlisted[0].0);
    for host in [1, 2] {
        let files = cluster.world.copy(host);
        let mut kept = files.keys().filter(|file| file.starts_with(&kept));
        assert!(kept.any(|file| file.extension() == Some("wal".as_ref())));
    }
}

/// The timestamps of all entries.
async fn read_all(cluster: &TestCluster) -> Vec<i64> {
    let ((_, log), mut entries) = (cluster.leader().await, Vec::new());
    while let next = entries.last().map_or(0, Entry::end)
        && next < log.status().high_watermark
    {
        entries.extend(log.read(next, 1 << 20).await.unwrap());
    }
    entries.iter().map(|entry| entry.max_timestamp_ms).collect()
}

async fn newer_copies(cluster: &mut TestCluster, host: usize) -> usize {
    let (disk, state) = (
        cluster.world.disk(host).await,
        cluster.world.node(host).state(),
    );
    let copies = newer_logs(&disk, Path::new("/data/@raft"), &state).await;
    copies.unwrap().len()
}

async fn stop_survivors(cluster: &mut TestCluster) {
    for host in [1, 2] {
        cluster.kill(host).await;
    }
}

/// Recovers without broker 0 and starts the survivors. Returns whether that undid a recovery.
async fn recover_from(cluster: &mut TestCluster, source: usize) -> bool {
    let plan = cluster.world.recover(source, &[0]).await.unwrap();
    cluster.boot(source).await;
    cluster.boot(3 - source).await;
    plan.replaced.is_some()
}

/// Broker 0 is lost. Broker 1 knows of record 0, and broker 2 also of a later segment. All are stopped.
async fn with_a_stale_survivor() -> TestCluster {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    cluster.append(1, 0).await.unwrap();
    cluster.kill(1).await;
    cluster.append(1, 1).await.unwrap();
    cluster.append(1, 2).await.unwrap();
    pass(1).await;
    cluster.kill(0).await;
    cluster.kill(2).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_recovery_from_the_wrong_survivor_is_undone() {
    for is_repeated in sq_sim::test_sample(2, [false, true]) {
        let mut cluster = with_a_stale_survivor().await;
        assert!(!recover_from(&mut cluster, 1).await);
        if is_repeated {
            stop_survivors(&mut cluster).await;
            assert!(!recover_from(&mut cluster, 1).await);
        }
        assert_eq!(newer_copies(&mut cluster, 1).await, 0);
        assert!(newer_copies(&mut cluster, 2).await > 0);
        // The failover stores a state snapshot beyond the end of the right log.
        for timestamp_ms in 10..15 {
            cluster.append(1, timestamp_ms).await.unwrap();
        }
        let (leader, _) = cluster.leader().await;
        cluster.transfer(u32::try_from(3 - leader).unwrap()).await;
        let wrong = read_all(&cluster).await;
        assert!(!wrong.contains(&2) && wrong.ends_with(&[14]));
        let wrong_epoch = cluster.leader().await.1.status().epoch;
        let files = cluster.world.copy(1);
        let logs = files.keys().filter(|file| {
            file.starts_with("/data/@segments") && file.extension() == Some("wal".as_ref())
        });
        let replicas: Vec<_> = logs.filter_map(|file| file.iter().nth(3)).collect();

        stop_survivors(&mut cluster).await;
        assert!(recover_from(&mut cluster, 2).await);
        assert_eq!(read_all(&cluster).await, [0, 1, 2]);
        assert!(cluster.leader().await.1.status().epoch > wrong_epoch);
        assert_eq!(cluster.append(1, 3).await.unwrap(), 3);
        pass(3).await;
        let files = cluster.world.copy(1);
        for replica in replicas {
            assert!(files.keys().flatten().any(|part| part == replica));
        }
        assert_eq!(newer_copies(&mut cluster, 1).await, 0);
        assert_eq!(newer_copies(&mut cluster, 2).await, 0);
        assert_eq!(cluster.replicator(1).damaged_replicas(), 0);

        stop_survivors(&mut cluster).await;
        assert!(!recover_from(&mut cluster, 2).await);
        assert_eq!(read_all(&cluster).await, [0, 1, 2, 3]);
        stop_survivors(&mut cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_loss_does_not_undo_an_earlier_recovery() {
    let mut cluster = with_a_stale_survivor().await;
    recover_from(&mut cluster, 1).await;
    stop_survivors(&mut cluster).await;
    for lost in [&[][..], &[0, 1]] {
        let plan = cluster.world.recover(2, lost).await.unwrap();
        assert!(plan.replaced.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn old_replicas_stay_until_every_survivor_has_started() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    cluster.append(1, 0).await.unwrap();
    for host in 0..3 {
        cluster.kill(host).await;
    }
    cluster.world.recover(1, &[0]).await.unwrap();
    cluster.boot(1).await;
    let store = std::sync::Arc::clone(&cluster.replicator(1).store);
    let old = store.keys();
    assert_eq!(old.len(), 1);
    let delete = Operation::DeleteTopic { topic: id().topic };
    cluster.world.node(1).propose(delete).await.unwrap();
    pass(5).await;
    assert_eq!(store.keys(), old);
    cluster.boot(2).await;
    pass(32).await;
    assert_eq!(store.keys(), []);
}
