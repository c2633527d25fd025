//! Opens and restores the fixtures that have a bucket.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use sq_sim::{Clock, SystemClock, TcpNetwork};
use tokio::sync::watch;

use super::cluster::with_cluster;
use super::transactions::{self, BACKED_UP, OPEN};
use super::{
    Clients, Expected, check_and_extend, check_groups, check_metadata, check_records,
    check_time_lookups, check_user_and_acl, features, run, settings, start_broker, unpack, verify,
};
use crate::commands;
use crate::support::child::RunToExit;
use crate::support::{Batch, LIST_OFFSETS, block_on, name};

const EARLIEST_LOCAL: i64 = -4;
const STARTS: usize = 2;

/// Runs `check` against a broker on the fixture's `data` and `bucket`, and stops it.
pub(super) fn with_broker(
    dir: &Path,
    now_ms: u64,
    seed: u64,
    check: impl AsyncFnOnce(&[SocketAddr]),
) {
    let settings = settings(dir, "data");
    block_on(Box::pin(async {
        let (stop, stopped) = watch::channel(false);
        let (address, task) =
            start_broker(settings, Arc::new(TcpNetwork), now_ms, seed, stopped).await;
        check(&[address]).await;
        check_user_and_acl(address);
        stop.send_replace(true);
        assert_eq!(task.await.unwrap(), 0);
    }));
    verify(&dir.join("data"));
}

async fn check_only_in_bucket(clients: &mut Clients, expected: &Expected) {
    let partition = ListOffsetsPartition::default().with_timestamp(EARLIEST_LOCAL);
    let topic = ListOffsetsTopic::default()
        .with_name(name("rolled"))
        .with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_topics(vec![topic]);
    let found = clients
        .call(LIST_OFFSETS, &request, |r| {
            r.topics[0].partitions[0].error_code
        })
        .await;
    let last = expected.topics["rolled"].partitions[0]
        .batches
        .last()
        .unwrap();
    assert!(found.topics[0].partitions[0].offset > last.offset);
}

/// Opens the fixture twice, and appends and backs up each time. The bucket must then restore everything.
fn check_opens(fixture: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack(fixture, dir.path());
    let (peers, now_ms) = (expected.peers.clone(), expected.written_at_ms);
    if !expected.features.is_empty() {
        features::check_only_in_journal(dir.path(), &expected);
    }
    if peers.is_empty() {
        verify(&dir.path().join("data"));
    }
    // The second start reads what the upgrade wrote.
    for (seed, earlier_starts) in (0..).zip(0..STARTS) {
        let check = async |brokers: &[SocketAddr]| {
            let clients = &mut Clients::connect(brokers).await;
            check_only_in_bucket(clients, &expected).await;
            check_and_extend(brokers, &mut expected).await;
            if !expected.transactional.is_empty() {
                if seed == 0 {
                    transactions::abort_open(clients).await;
                }
                transactions::check(clients, OPEN).await;
            }
            if !expected.features.is_empty() {
                features::check_quotas_and_settings(brokers[0], true);
                features::check_share_group(brokers[0], earlier_starts == 0);
                features::check_copies(brokers[0], earlier_starts);
                features::resume_mirror(dir.path(), brokers[0], earlier_starts).await;
            }
            commands::sq(brokers[0], "backup", "").unwrap();
        };
        if peers.is_empty() {
            with_broker(dir.path(), now_ms, seed, check);
        } else {
            with_cluster(dir.path(), &peers, now_ms, seed, check);
        }
    }
    check_restore(dir.path(), expected, STARTS);
}

/// Restores the bucket as the release left it.
fn check_restores(fixture: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack(fixture, dir.path());
    // These records came after the backup.
    if let Some(journaled) = expected.topics.get_mut("journaled") {
        for partition in &mut journaled.partitions {
            (partition.end, partition.batches) = (0, Vec::new());
        }
    }
    check_restore(dir.path(), expected, 0);
}

/// Restores a standalone broker from a fixture that [`check_opens`] has started `starts` times.
fn check_restore(dir: &Path, mut expected: Expected, starts: usize) {
    let last_transaction = if starts == 0 { BACKED_UP } else { OPEN };
    run(Command::new("rm").args(["-rf", "data"]).current_dir(dir));
    let output = Command::new(env!("CARGO_BIN_EXE_sq"))
        .args(["restore", "bucket", "--data-dir", "data"])
        .current_dir(dir)
        .run_to_exit();
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{notes}");
    // No test has finalized the upgrade.
    assert!(
        notes.contains("does not guarantee whole transactions"),
        "{notes}"
    );
    // A backup holds the offsets of a group, but not its members.
    for group in expected.groups.values_mut() {
        (group.protocol, group.state) = ("classic".into(), "Empty".into());
    }
    for seed in 2..4 {
        with_broker(dir, SystemClock.wall_ms(), seed, async |brokers| {
            let clients = &mut Clients::connect(brokers).await;
            check_only_in_bucket(clients, &expected).await;
            check_metadata(&mut clients.all[0], &expected).await;
            check_groups(clients, &expected).await;
            check_time_lookups(clients, &expected).await;
            if !expected.transactional.is_empty() {
                transactions::check(clients, last_transaction).await;
            }
            if !expected.features.is_empty() {
                // A restore drops the settings of a cluster's single brokers.
                features::check_quotas_and_settings(brokers[0], expected.peers.is_empty());
                features::check_share_group(brokers[0], starts == 0 && seed == 2);
                features::check_copies(brokers[0], starts);
            }
            for (name, topic) in &mut expected.topics {
                for (index, partition) in (0..).zip(&mut topic.partitions) {
                    check_records(clients, name, index, partition).await;
                    let offset = clients.append(name, index, Batch::of(1).bytes()).await;
                    assert_eq!(offset, partition.end);
                    partition.end += 1;
                }
            }
            commands::sq(brokers[0], "backup", "").unwrap();
        });
    }
}

#[test]
fn opens_version_7_with_its_bucket_after_a_kill() {
    check_opens("v7-tiered");
}

#[test]
fn restores_the_bucket_of_version_7() {
    check_restores("v7-tiered");
}

#[test]
fn opens_a_broker_of_release_0_1_1_and_goes_on_backing_up() {
    check_opens("v7-backup");
}

#[test]
fn opens_a_cluster_of_release_0_1_1_and_goes_on_backing_up() {
    check_opens("v7-backup-cluster");
}

#[test]
fn restores_the_bucket_of_a_broker_of_release_0_1_1() {
    check_restores("v7-backup");
}

#[test]
fn restores_the_bucket_of_a_cluster_of_release_0_1_1() {
    check_restores("v7-backup-cluster");
}

#[test]
fn opens_a_broker_of_release_0_1_2_with_all_its_state() {
    check_opens("v11-features");
}

#[test]
fn opens_a_cluster_of_release_0_1_2_with_all_its_state() {
    check_opens("v11-features-cluster");
}

#[test]
fn restores_the_bucket_of_a_broker_of_release_0_1_2() {
    check_restores("v11-features");
}

#[test]
fn restores_the_bucket_of_a_cluster_of_release_0_1_2() {
    check_restores("v11-features-cluster");
}

#[test]
fn opens_a_cluster_of_version_12_with_all_its_state() {
    check_opens("v12-features-cluster");
}

#[test]
fn opens_a_cluster_of_version_13_with_all_its_state() {
    check_opens("v13-features-cluster");
}

#[test]
fn opens_a_cluster_of_version_16_with_all_its_state() {
    check_opens("v16-features-cluster");
}

#[test]
fn opens_a_broker_of_release_0_1_3_with_all_its_state() {
    check_opens("v17-features");
}

#[test]
fn opens_a_cluster_of_release_0_1_3_with_all_its_state() {
    check_opens("v17-features-cluster");
}

#[test]
fn restores_the_bucket_of_a_broker_of_release_0_1_3() {
    check_restores("v17-features");
}

#[test]
fn restores_the_bucket_of_a_cluster_of_release_0_1_3() {
    check_restores("v17-features-cluster");
}

#[test]
fn opens_a_cluster_of_version_18_with_all_its_state() {
    check_opens("v18-features-cluster");
}

#[test]
fn restores_the_bucket_of_version_18() {
    check_restores("v18-features-cluster");
}

#[test]
fn opens_a_broker_of_release_0_1_4_with_all_its_state() {
    check_opens("v20-features");
}

#[test]
fn opens_a_cluster_of_release_0_1_4_with_all_its_state() {
    check_opens("v20-features-cluster");
}

#[test]
fn restores_the_bucket_of_a_broker_of_release_0_1_4() {
    check_restores("v20-features");
}

#[test]
fn restores_the_bucket_of_a_cluster_of_release_0_1_4() {
    check_restores("v20-features-cluster");
}
