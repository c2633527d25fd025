//! Disks that ignore letter case, and directories that hold another partition's log.

use std::path::Path;

use sq_config::TopicOverrides;
use sq_sim::{FileSystem, InMemoryFileSystem};

use super::tests::{append, append_to, marks, new_topic, start};
use crate::testing::{TestBroker, block_on, disk};

async fn create(broker: &TestBroker, name: &str, mark: usize) {
    let topic = broker.topics.create(new_topic(name)).await.unwrap();
    assert_eq!(append(&topic, mark).await, Ok(0));
}

async fn delete(broker: &TestBroker, name: &str) {
    let id = broker.topics.current().by_name(name).unwrap().record.id;
    broker.topics.delete(id).await.unwrap();
}

/// The marks in partition 0, if it is served.
async fn served(broker: &TestBroker, name: &str) -> Option<Vec<usize>> {
    let topic = broker.topics.current().by_name(name).cloned().unwrap();
    topic.partition(0).unwrap().reader().await.ok()?;
    Some(marks(&topic).await)
}

async fn stop(broker: TestBroker, fs: &InMemoryFileSystem) {
    assert_eq!(broker.close().await, 0);
    drop(broker);
    fs.process_crash();
}

#[test]
fn a_name_that_differs_only_in_case_is_refused_until_the_first_is_deleted() {
    for (first, second) in [("orders", "Orders"), ("Orders", "orders")] {
        block_on(async {
            let fs = disk(1).await;
            fs.ignore_case();
            let broker = start(&fs, 1).await;
            create(&broker, first, 1).await;
            let refused = broker.topics.create(new_topic(second)).await.unwrap_err();
            assert!(refused.is_name_collision(), "{refused}");
            assert!(refused.to_string().contains(first), "{refused}");
            stop(broker, &fs).await;

            let broker = start(&fs, 2).await;
            assert_eq!(served(&broker, first).await, Some(vec![1]));
            delete(&broker, first).await;
            create(&broker, second, 2).await;
            assert_eq!(served(&broker, second).await, Some(vec![2]));
        });
    }
}

#[test]
fn an_internal_topic_avoids_a_name_that_is_taken_in_another_case() {
    block_on(async {
        let fs = disk(1).await;
        fs.ignore_case();
        let broker = start(&fs, 1).await;
        create(&broker, "__SQ_kind", 1).await;
        let overrides = TopicOverrides::default();
        let internal = broker.topics.create_internal("kind", 1, overrides).await;
        assert_eq!(internal.unwrap().record.name.as_str(), "__sq_kind_");
    });
}

#[test]
fn of_two_topics_in_one_directory_only_the_owner_is_served_and_it_outlives_the_other() {
    for prefix in ["", "longer-than-a-segment-header-"] {
        block_on(async {
            let (owner, other) = (format!("{prefix}orders"), format!("{prefix}Orders"));
            let fs = disk(1).await;
            let broker = start(&fs, 1).await;
            create(&broker, &owner, 1).await;
            broker.topics.create(new_topic(&other)).await.unwrap();
            stop(broker, &fs).await;

            fs.ignore_case();
            let broker = start(&fs, 2).await;
            assert_eq!(served(&broker, &owner).await, Some(vec![1]));
            assert_eq!(served(&broker, &other).await, None);
            let topic = broker.topics.current().by_name(&other).cloned().unwrap();
            assert!(append_to(topic.partition(1).unwrap(), 2).await.is_err());
            delete(&broker, &other).await;
            stop(broker, &fs).await;
            assert_eq!(served(&start(&fs, 3).await, &owner).await, Some(vec![1]));
        });
    }
}

#[test]
fn swapped_logs_are_served_only_once_they_are_back() {
    for (a, b) in [
        ("orders", "payments"),
        ("orders", "Orders"),
        ("t2", "t3"),
        ("company.team.events.v1", "company.team.events.v2"),
    ] {
        block_on(async {
            let fs = disk(1).await;
            let mut broker = start(&fs, 1).await;
            create(&broker, a, 1).await;
            create(&broker, b, 2).await;
            for (seed, expected) in [(2, [None, None]), (3, [Some(vec![1]), Some(vec![2])])] {
                stop(broker, &fs).await;
                let dir = Path::new("/data");
                for (from, to) in [(a, "swap"), (b, a), ("swap", b)] {
                    fs.rename(&dir.join(from), &dir.join(to)).await.unwrap();
                }
                broker = start(&fs, seed).await;
                let found = [served(&broker, a).await, served(&broker, b).await];
                assert_eq!(found, expected, "{a} and {b}");
            }
        });
    }
}

#[test]
fn a_damaged_header_is_not_another_topics() {
    // The name's length, the name and the partition.
    for position in [7, 9, 31] {
        block_on(async {
            let fs = disk(1).await;
            let broker = start(&fs, 1).await;
            create(&broker, "orders", 1).await;
            stop(broker, &fs).await;
            let segment = "/data/orders/0/00000000000000000000.wal";
            fs.flip_bit(segment, position, 0).unwrap();
            assert_eq!(served(&start(&fs, 2).await, "orders").await, Some(vec![1]));
        });
    }
}
