//! The list of what each revision changed.

use sq_meta::codec::snapshot;
use sq_meta::{BrokerId, NewPartition, Operation};

use crate::support::{Cluster, broker, new_topic, segment, topic_id};

#[test]
fn a_roll_names_only_its_partition() {
    let mut cluster = Cluster::new();
    let other = vec![NewPartition::empty(BrokerId(0), segment(1, &[0])); 3];
    cluster.must(&Operation::CreateTopic(new_topic(2, "other", other)));
    let before = cluster.meta.revision();
    cluster.must(&cluster.prepare(2, &[0]));
    cluster.must(&cluster.seal(5, 2));
    let changes = cluster.meta.changes_since(before).unwrap();
    assert!(changes.topics().is_empty());
    assert!(changes.partitions().eq([cluster.partition]));

    let (before, topic) = (cluster.meta.revision(), topic_id(2));
    cluster.must(&Operation::DeleteTopic { topic });
    let changes = cluster.meta.changes_since(before).unwrap();
    assert_eq!(changes.topics(), [topic].into());
    assert_eq!(changes.partitions().count(), 3);
}

#[test]
fn a_reader_that_may_have_missed_a_change_is_told() {
    let mut cluster = Cluster::new();
    let first = cluster.meta.revision();
    for _ in 0..4097 {
        cluster.meta.execute(&cluster.begin()).unwrap();
    }
    assert!(cluster.meta.changes_since(first).is_none());
    assert!(cluster.meta.changes_since(first + 1).is_some());

    let last = cluster.meta.revision();
    let restored = snapshot::decode(&snapshot::encode(&cluster.meta)).unwrap();
    let known = [last - 1, last, last + 1].map(|at| restored.changes_since(at).is_some());
    assert_eq!(known, [false, true, false]);

    cluster.must(&Operation::RegisterBroker(broker(9)));
    assert!(cluster.meta.changes_since(last).is_none());
}
