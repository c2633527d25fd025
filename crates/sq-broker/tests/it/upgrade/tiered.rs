//! Opens and restores the fixture of a standalone broker with a bucket.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use sq_broker::config::Settings;
use sq_sim::{Clock, SystemClock, TcpNetwork};
use tokio::sync::watch;

use super::{
    Clients, Expected, check_and_extend, check_groups, check_metadata, check_records,
    check_time_lookups, check_user_and_acl, run, start_broker, unpack, verify,
};
use crate::support::{Batch, Client, LIST_OFFSETS, block_on, name};

const EARLIEST_LOCAL: i64 = -4;

/// Runs `check` against a broker on the fixture's `data` and `bucket`, and stops it.
fn with_broker(dir: &Path, now_ms: u64, seed: u64, check: impl AsyncFnOnce(SocketAddr)) {
    let config = format!("remote.url = '{}'", dir.join("bucket").display());
    let mut settings = Settings::from_toml(&config).unwrap();
    settings.config.data_dir = dir.join("data");
    block_on(Box::pin(async {
        let (stop, stopped) = watch::channel(false);
        let (address, task) =
            start_broker(settings, Arc::new(TcpNetwork), now_ms, seed, stopped).await;
        check(address).await;
        check_user_and_acl(address);
        stop.send_replace(true);
        assert_eq!(task.await.unwrap(), 0);
    }));
    verify(&dir.join("data"));
}

async fn check_only_in_bucket(broker: SocketAddr, expected: &Expected) {
    let partition = ListOffsetsPartition::default().with_timestamp(EARLIEST_LOCAL);
    let topic = ListOffsetsTopic::default()
        .with_name(name("rolled"))
        .with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_topics(vec![topic]);
    let found = Client::connect(broker)
        .await
        .call(LIST_OFFSETS, &request)
        .await;
    let last = expected.topics["rolled"].partitions[0]
        .batches
        .last()
        .unwrap();
    assert!(found.topics[0].partitions[0].offset > last.offset);
}

#[test]
fn opens_version_7_with_its_bucket_after_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack("v7-tiered", dir.path());
    verify(&dir.path().join("data"));
    // The second start reads what the upgrade wrote.
    for seed in 0..2 {
        with_broker(dir.path(), expected.written_at_ms, seed, async |broker| {
            check_only_in_bucket(broker, &expected).await;
            check_and_extend(&[broker], &mut expected).await;
        });
    }
}

#[test]
fn restores_the_bucket_of_version_7() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack("v7-tiered", dir.path());
    run(Command::new("rm").args(["-r", "data"]).current_dir(&dir));
    run(Command::new(env!("CARGO_BIN_EXE_sq"))
        .args(["restore", "bucket", "--data-dir", "data"])
        .current_dir(&dir));
    // A backup holds the offsets of a group, but not its members.
    for group in expected.groups.values_mut() {
        (group.protocol, group.state) = ("classic".into(), "Empty".into());
    }
    for seed in 0..2 {
        with_broker(dir.path(), SystemClock.wall_ms(), seed, async |broker| {
            let all = vec![Client::connect(broker).await];
            let clients = &mut Clients { all, current: 0 };
            check_only_in_bucket(broker, &expected).await;
            check_metadata(&mut clients.all[0], &expected).await;
            check_groups(clients, &expected).await;
            check_time_lookups(clients, &expected).await;
            for (name, topic) in &mut expected.topics {
                for (index, partition) in (0..).zip(&mut topic.partitions) {
                    check_records(clients, name, index, partition).await;
                    let offset = clients.append(name, index, Batch::of(1).bytes()).await;
                    assert_eq!(offset, partition.end);
                    partition.end += 1;
                }
            }
        });
    }
}
