//! Archives in the metadata.

use std::ops::Range;

use sq_meta::codec::{operation, snapshot};
use sq_meta::{ArchiveChange, Archived, Operation, Rejection, SealedSegment};

use crate::operations::run;
use crate::support::{Cluster, segment};

fn change(cluster: &mut Cluster, change: ArchiveChange) -> Result<(), Rejection> {
    let partition = cluster.partition;
    let operation = Operation::Archive {
        partition,
        epoch: 0,
        change,
    };
    assert_eq!(
        operation::decode(&operation::encode(&operation)).as_ref(),
        Ok(&operation)
    );
    let outcome = run(cluster, &operation).map(drop);
    assert_eq!(
        snapshot::decode(&snapshot::encode(&cluster.meta)).as_ref(),
        Ok(&cluster.meta)
    );
    outcome
}

/// Begins a job, and returns its commit.
fn begin(cluster: &mut Cluster, id: u64, offsets: Range<u64>) -> ArchiveChange {
    let leader = cluster.meta.partition(cluster.partition).unwrap().leader;
    let segment = Some(segment(id, &[leader.0]));
    change(cluster, ArchiveChange::Begin { start: 0, segment }).unwrap();
    let pending = cluster
        .meta
        .archive(cluster.partition)
        .unwrap()
        .pending
        .clone();
    let segment = Archived {
        sealed: SealedSegment {
            segment: pending.unwrap(),
            base: offsets.start,
            end: offsets.end,
        },
        bytes: 1,
        max_timestamp_ms: -1,
        newest_ms: 2,
        deadline_ms: Some(3),
    };
    ArchiveChange::Commit {
        segment,
        cleaned: offsets.end,
    }
}

fn listed(cluster: &Cluster) -> Vec<u64> {
    cluster
        .meta
        .archived(cluster.partition)
        .map(|sealed| sealed.segment.id.0)
        .collect()
}

#[test]
fn a_commit_replaces_whole_segments_and_may_be_repeated() {
    let mut cluster = Cluster::new();
    for (id, offsets) in [(101, 0..10), (102, 10..20), (103, 20..30), (104, 10..40)] {
        let commit = begin(&mut cluster, id, offsets);
        change(&mut cluster, commit.clone()).unwrap();
        change(&mut cluster, commit).unwrap();
    }
    for misaligned in [5..40, 10..20, 41..50, 40..40] {
        let commit = begin(&mut cluster, 105, misaligned);
        assert_eq!(change(&mut cluster, commit), Err(Rejection::Conflict));
    }
    assert_eq!(listed(&cluster), [101, 104]);
}

#[test]
fn a_trim_outlasts_the_job_that_it_interrupts() {
    let mut cluster = Cluster::new();
    let commit = begin(&mut cluster, 101, 0..10);
    change(&mut cluster, ArchiveChange::Trim(4)).unwrap();
    change(&mut cluster, commit).unwrap();
    assert_eq!(cluster.meta.start_offset(cluster.partition, 10), 4);
    let commit = begin(&mut cluster, 102, 0..20);
    change(&mut cluster, ArchiveChange::Trim(25)).unwrap();
    change(&mut cluster, commit).unwrap();
    assert_eq!(listed(&cluster), [0; 0]);
    assert_eq!(
        [20, 30].map(|live| cluster.meta.start_offset(cluster.partition, live)),
        [25, 30]
    );
}

#[test]
fn another_job_a_failover_or_a_deletion_voids_a_pending_segment() {
    let mut cluster = Cluster::new();
    let (partition, before) = (cluster.partition, cluster.meta.replica_counts());
    let replaced = begin(&mut cluster, 101, 0..10);
    let commit = begin(&mut cluster, 102, 0..10);
    assert_eq!(change(&mut cluster, replaced), Err(Rejection::Conflict));
    assert_ne!(cluster.meta.replica_counts(), before);
    cluster.must(&Operation::BeginUncheckedFailover { partition });
    assert!(change(&mut cluster, commit).is_err());
    assert_eq!(cluster.meta.replica_counts(), before);
    cluster.must(&Operation::DeleteTopic {
        topic: partition.topic,
    });
    assert_eq!(cluster.meta.archive(partition), None);
}
