//! Fetches and the segment chain of tiered partitions.

use sq_protocol::admin::cluster::TopicSegments;
use sq_remote::{Faults, MemoryBucket};

use super::*;
use crate::testing::batch;

/// Partition 0 has ten records, of which the first are only in the bucket.
pub(super) async fn tiered(brokers: u32) -> (Cluster, MemoryBucket) {
    let bucket = MemoryBucket::new(0, Arc::new(SystemClock));
    let mut cluster = Cluster {
        settings: "retention_check_interval_ms = 500\nremote.upload_interval_ms = 1000",
        bucket: Some(bucket.clone()),
        is_standalone: brokers == 1,
        ..Cluster::default()
    };
    for id in 1..=brokers {
        cluster.boot(&[id]).await;
    }
    let pause = AdminCommand::PauseBalancing { paused: true };
    assert_eq!(cluster.admin::<()>(&pause).await.is_ok(), brokers > 1);
    cluster
        .create(
            2,
            1,
            &[("segment.bytes", "4096"), ("local.retention.bytes", "0")],
        )
        .await;
    for _ in 0..10 {
        cluster.append(1, 0, batch(None, 1, 1000)).await;
    }
    pass(3).await;
    (cluster, bucket)
}

#[tokio::test(start_paused = true)]
async fn a_slow_bucket_delays_no_other_partition() {
    for brokers in [1, 2] {
        let (cluster, bucket) = tiered(brokers).await;
        bucket.set_faults(Faults {
            max_delay: Duration::from_secs(20),
            ..Faults::default()
        });
        cluster.append(1, 1, batch(None, 1, 10)).await;
        let (consumer, began) = (cluster.consumer(), SystemClock.now());
        assert_eq!(
            consumer.fetch(500, &[(0, 0), (1, 0)]).await,
            [vec![], vec![1]]
        );
        let memory = &consumer.broker.fetch_memory;
        assert_eq!(memory.free_bytes(), memory.total_bytes());
        assert!(SystemClock.now() - began < Duration::from_millis(100));
        assert_eq!(
            consumer.fetch(60_000, &[(0, 0), (1, 1)]).await[0][..2],
            [1, 2]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn records_stay_readable_at_the_moment_that_they_leave_the_brokers() {
    for brokers in [1, 2] {
        let (cluster, _) = tiered(brokers).await;
        let (broker, mut readers) = (cluster.consumer().broker, tokio::task::JoinSet::new());
        let partition = broker.topics.current().by_name("t").unwrap().partitions()[0].clone();
        // Some of them see a change of the metadata before the log's leader does.
        for _ in 0..16 {
            let (reader, mut states) = (partition.try_readable().unwrap(), broker.meta.watch());
            readers.spawn(async move {
                while reader.local_start_offset() < 30 {
                    states.changed().await.unwrap();
                    reader.read(reader.local_start_offset(), 1).await.unwrap();
                }
            });
        }
        for _ in 0..30 {
            cluster.append(1, 0, batch(None, 1, 1000)).await;
            pass(1).await;
        }
        readers.join_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_chain_shows_what_the_bucket_has() {
    for brokers in [1, 2] {
        let (cluster, _) = tiered(brokers).await;
        let command = AdminCommand::Segments {
            topic: "t".into(),
            partition: Some(0),
        };
        let mut chain = cluster
            .admin::<TopicSegments>(&command)
            .await
            .unwrap()
            .partitions
            .remove(0);
        chain.segments.retain(|segment| segment.state != "prepared");
        let (active, older) = chain.segments.split_last().unwrap();
        assert!(
            older
                .iter()
                .all(|s| s.state == "tiered" && s.replicas.is_empty()),
            "{older:?}"
        );
        assert_eq!((chain.log_start_offset, older[0].base_offset), (0, Some(0)));
        assert!(
            chain
                .segments
                .is_sorted_by(|a, b| a.end_offset == b.base_offset)
        );
        assert_eq!(
            (&*active.state, active.uploaded_offset),
            ("active", Some(10))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_still_has_the_old_bucket_is_refused_after_a_move() {
    use sq_protocol::admin::backup::Standing;

    let (mut cluster, old) = tiered(2).await;
    cluster.kill(&[2]).await;
    let new = MemoryBucket::new(0, Arc::new(SystemClock));
    cluster.kill(&[1]).await;
    let copied = old.with_objects(|all| all.clone());
    new.with_objects(|all| all.clone_from(&copied));
    cluster.bucket = Some(new);
    cluster.boot(&[1]).await;
    cluster.bucket = Some(old.clone());
    cluster.boot(&[2]).await;
    cluster.transfer(0, 2).await;
    cluster.append(2, 0, batch(None, 1, 1000)).await;
    pass(5).await;
    for (id, standing) in [(1, Standing::Own), (2, Standing::Foreign)] {
        let tiering = cluster.brokers[&id].tiering.as_ref().unwrap();
        assert_eq!(tiering.status().await.unwrap().standing, standing);
    }
    let refused = cluster.brokers[&2].tiering.as_ref().unwrap();
    let error = refused.flush(1, false).led.remove(0).error.unwrap();
    assert!(
        error.contains("same remote.url") && !error.contains("take-over"),
        "{error}"
    );
    assert!(old.with_objects(|all| *all == copied));
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_rolled_back_takes_over_only_if_its_leaders_have_every_record() {
    use sq_protocol::admin::backup::{Backup, TakeOver, TakeOverCheck};

    for has_newer in [false, true] {
        let (mut cluster, _) = tiered(3).await;
        cluster.append(1, 0, batch(None, 1, 10)).await;
        let copy = |(id, disk): (&u32, &InMemoryFileSystem)| {
            let copy = InMemoryFileSystem::with_clock(0, Arc::new(SystemClock));
            for path in disk.files() {
                copy.write_file(&path, disk.read_file(&path).unwrap())
                    .unwrap();
            }
            (*id, copy)
        };
        let snapshots = cluster.disks.iter().map(copy).collect();
        if has_newer {
            cluster.append(1, 0, batch(None, 1, 10)).await;
        }
        pass(3).await;
        let back_up = AdminCommand::WriteManifest { take_over: false };
        cluster.admin::<Backup>(&back_up).await.unwrap();
        cluster.kill(&[1, 2, 3]).await;
        cluster.disks = snapshots;
        cluster.boot(&[1, 2, 3]).await;
        cluster.transfer(0, 2).await;

        let alone = AdminCommand::WriteManifest { take_over: true };
        let error = cluster.admin::<Backup>(&alone).await.unwrap_err();
        assert!(error.contains("no leader has compared"), "{error}");
        let mut check = TakeOverCheck::default();
        for broker in cluster.brokers.values() {
            check.merge(
                broker
                    .tiering
                    .as_ref()
                    .unwrap()
                    .check_take_over()
                    .await
                    .unwrap(),
            );
        }
        let loss =
            has_newer.then_some("t/0: the bucket has records from offset 11 that the brokers lack");
        assert_eq!(check.losses.first().map(String::as_str), loss);
        let take_over = AdminCommand::TakeOver(TakeOver::Compared(check.compared));
        for command in [take_over, back_up] {
            assert_eq!(cluster.admin::<Backup>(&command).await.is_err(), has_newer);
        }
    }
}
