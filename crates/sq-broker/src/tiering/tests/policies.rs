//! Buckets that refuse deletions, or are slow to delete.

use sq_protocol::admin::backup::TakeOver;
use sq_remote::Policy;

use super::*;
use crate::testing::{batch, without_undo_window};

impl Fixture {
    fn hold(&self, keys: &[String]) {
        self.bucket.set_policy(Policy {
            held: keys.iter().cloned().collect(),
            ..Policy::default()
        });
    }

    /// Creates a topic, and returns its partition.
    async fn another(&self, name: &str) -> Partition {
        let topic = self.broker.topics.create(new_topic(name)).await.unwrap();
        let partition = topic.partitions()[0].clone();
        partition.wait_readable().await.unwrap();
        partition
    }

    /// Adds objects of a topic that no longer exists. Their keys come before all others.
    fn add_garbage(&self, count: u32) -> Vec<String> {
        let folder = format!(
            "{}/data/{}",
            self.broker.identity.cluster_id,
            uuid::Uuid::from_u128(99 << 64)
        );
        let keys = (0..count).map(|id| format!("{folder}/0/{:020}-0-{id:016x}", 0));
        let keys: Vec<_> = keys.collect();
        let objects = keys.iter().map(|key| (key.clone(), Bytes::new()));
        self.bucket.with_objects(|all| all.extend(objects));
        keys
    }

    async fn assert_manifests_are_whole(&self) {
        let (remote, stored) = (&self.tiering().remote, self.keys("/data/"));
        for number in remote.manifests().await.unwrap() {
            let state = self.tiering().points().read(number).await.unwrap().state;
            for topic in state.topics() {
                let id = PartitionId {
                    topic: topic.id,
                    partition: 0,
                };
                for object in state.tier(id).iter().flat_map(|tier| tier.objects.iter()) {
                    let key = remote.keys.object(sq_remote::ObjectKey::of(id, object));
                    assert!(stored.contains(&key), "manifest {number} lacks {key}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn garbage_goes_when_the_retention_policy_allows_it() {
    let _no_undo = without_undo_window();
    // The last policy keeps more manifests than count as held.
    for (seconds, is_busy) in [(30, false), (30, true), (260, true)] {
        let bucket = new_bucket();
        bucket.set_policy(Policy {
            retention: Duration::from_secs(seconds),
            ..Policy::default()
        });
        let mut fixture = Fixture::on(bucket, 1, &[]).await;
        fixture.append(20).await;
        pass(6).await;
        let (old, live) = (fixture.keys("/data/"), fixture.another("live").await);
        fixture.delete_topic().await;
        for step in 0..seconds / 2 + 10 {
            if is_busy {
                live.append(batch(None, 1, 10)).await.unwrap();
            }
            pass(2).await;
            assert!(!fixture.tiering().summary().is_manifest_failing);
            if step + 10 >= seconds / 2 && step % 3 == 0 {
                fixture.assert_manifests_are_whole().await;
            }
        }
        let stored = fixture.keys("/data/");
        assert!(
            !old.is_empty() && !old.iter().any(|key| stored.contains(key)),
            "{seconds}"
        );
        pass(seconds + 30).await;
        assert_eq!(fixture.keys("/manifests/").len(), manifests::COPIES);
        assert_eq!(fixture.keys("/claim-").len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_object_keeps_no_other() {
    let _no_undo = without_undo_window();
    let fixture = Fixture::uploaded(2, &[]).await;
    let held = [fixture.keys("/data/").remove(0)];
    fixture.hold(&held);
    fixture.delete_topic().await;
    pass(30).await;
    assert_eq!(fixture.keys("/data/"), held);
    // Nor does a held list, or any later garbage.
    fixture.hold(&[fixture.keys("/garbage/"), held.to_vec()].concat());
    fixture.add_garbage(3);
    fixture.another("later").await;
    pass(30).await;
    assert_eq!(fixture.keys("/data/"), held);
    fixture.hold(&[]);
    pass(10).await;
    assert_eq!(
        [fixture.keys("/data/"), fixture.keys("/garbage/")].concat(),
        [""; 0]
    );
}

#[tokio::test(start_paused = true)]
async fn a_held_manifest_keeps_only_what_it_lists() {
    for has_undo_window in [false, true] {
        let _no_undo = (!has_undo_window).then(without_undo_window);
        let mut fixture = Fixture::uploaded(
            3,
            &[(
                "undo.window.ms",
                if has_undo_window { "20000" } else { "0" },
            )],
        )
        .await;
        let listed = fixture.keys("/data/");
        if has_undo_window {
            // The held manifest lists a deleted topic.
            fixture.delete_topic().await;
            pass(3).await;
        }
        fixture.hold(&[fixture.keys("/manifests/").pop().unwrap()]);
        fixture.add_garbage(3);
        if !has_undo_window {
            fixture.append(20).await;
            pass(6).await;
            fixture.delete_topic().await;
        }
        pass(70).await;
        assert_eq!(fixture.keys("/data/"), listed);
        fixture.hold(&[]);
        pass(10).await;
        assert_eq!(fixture.keys("/data/"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn garbage_behind_many_held_objects_gets_its_turn() {
    let _no_undo = without_undo_window();
    let fixture = Fixture::uploaded(4, &[]).await;
    let held = fixture.add_garbage(2100);
    fixture.hold(&held);
    fixture.delete_topic().await;
    pass(24).await;
    assert_eq!(fixture.keys("/data/"), held);
    let before = fixture.bucket.refusals();
    pass(2).await;
    assert!((1..held.len()).contains(&(fixture.bucket.refusals() - before)));
}

#[tokio::test(start_paused = true)]
async fn a_take_over_needs_no_deletion_and_no_second_write() {
    let _no_undo = without_undo_window();
    let fixture = Fixture::uploaded(5, &[]).await;
    let (remote, garbage) = (&fixture.tiering().remote, fixture.add_garbage(1));
    // Another copy of the cluster has listed an object, by a number that is long past here.
    let list = sq_remote::GarbageList::new(remote.keys.parse_object(&garbage[0]));
    let key = remote.keys.garbage_list(1);
    fixture.hold(&[key.clone(), remote.keys.owner()]);
    remote.put(&key, list.encode()).await.unwrap();
    let take_over = fixture
        .tiering()
        .write_backup(Some(TakeOver::AcceptDataLoss), "");
    take_over.await.unwrap();
    pass(4).await;
    assert!(fixture.keys("/data/").contains(&garbage[0]));
    pass(30).await;
    assert!(!fixture.keys("/data/").contains(&garbage[0]));
}

#[tokio::test(start_paused = true)]
async fn restore_points_go_on_while_garbage_is_deleted() {
    let mut fixture = Fixture::uploaded(6, &[]).await;
    let garbage = fixture.add_garbage(1000);
    fixture.bucket.set_policy(Policy {
        delete_time: Duration::from_millis(60),
        ..Policy::default()
    });
    for _ in 0..10 {
        let newest = fixture.keys("/manifests/").pop();
        fixture.append(1).await;
        pass(6).await;
        assert!(fixture.keys("/manifests/").pop() > newest);
    }
    assert!(fixture.keys("/data/").contains(&garbage[0]));
    pass(30).await;
    assert!(!fixture.keys("/data/").contains(&garbage[0]));
}
