//! Records in old copies of a directory, and across a quorum recovery.

use std::path::Path;

use super::cluster::{TestCluster, id, pass};
use crate::internal::{Exclusion, unlisted_replicas};
use crate::membership::StartError;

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
    let unlisted = unlisted_replicas(&disk, dir, &plan.recovered)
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
