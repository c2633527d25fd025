//! An upgrade from a release stays open until it is finalized.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use sq_partition::data_dir::identity::VERSION;

use super::cluster::with_cluster;
use super::tiered::with_broker;
use super::{Clients, run, transactions, unpack};
use crate::commands;
use crate::process::{Process, serve};

#[expect(clippy::disallowed_methods, reason = "reads what a release would")]
fn version(data_dir: &Path) -> u16 {
    std::fs::read(data_dir.join("@stamp")).unwrap()[5].into()
}

async fn check_finalizes(dir: &Path, brokers: &[SocketAddr], data_dirs: &[&str], released: u16) {
    // A backup would wait for it.
    transactions::abort_open(&mut Clients::connect(brokers).await).await;
    let sq = |line| commands::sq(brokers[0], line, "");
    let json = |line| serde_json::from_str::<Value>(&sq(line).unwrap()).unwrap();
    let check_version = |expected: u16| {
        let restored = format!("restored-{expected}");
        sq("backup").unwrap();
        run(Command::new(env!("CARGO_BIN_EXE_sq"))
            .args(["restore", "bucket", "--data-dir", &restored])
            .current_dir(dir));
        for name in data_dirs.iter().chain([&&*restored]) {
            assert_eq!(version(&dir.join(name)), expected, "{name}");
        }
    };
    assert!(sq("upgrade finalize").unwrap_err().contains("--yes"));
    let report = json("upgrade --json");
    assert_eq!(report["upgrade"]["previous_version"], "0.1.4");
    let create_cached = || sq("topic create clicks --config write.caching=true");
    if released < 20 {
        assert!(create_cached().unwrap_err().contains("write.caching"));
    }
    let set_cap = || sq("config set policy.max_partitions_per_user=0");
    assert!(set_cap().unwrap_err().contains("sq upgrade finalize"));
    check_version(released);
    assert_eq!(json("upgrade finalize --yes --json")["changed"], true);
    assert_eq!(json("upgrade finalize --yes --json")["changed"], false);
    assert_eq!(json("upgrade --json")["can_go_back"], false);
    create_cached().unwrap();
    set_cap().unwrap();
    check_version(VERSION);
}

#[test]
fn a_broker_and_its_backups_keep_the_released_version_until_then() {
    for released in [17, 20] {
        let dir = tempfile::tempdir().unwrap();
        let expected = unpack(&format!("v{released}-features"), dir.path());
        with_broker(dir.path(), expected.written_at_ms, 0, async |brokers| {
            check_finalizes(dir.path(), brokers, &["data"], released).await;
        });
    }
}

#[test]
fn a_cluster_and_its_backups_keep_the_released_version_until_then() {
    for released in [17, 20] {
        let dir = tempfile::tempdir().unwrap();
        let expected = unpack(&format!("v{released}-features-cluster"), dir.path());
        let check = async |brokers: &[SocketAddr]| {
            let data_dirs = ["broker-1", "broker-2", "broker-3"];
            check_finalizes(dir.path(), brokers, &data_dirs, released).await;
        };
        with_cluster(
            dir.path(),
            &expected.peers,
            expected.written_at_ms,
            0,
            check,
        );
    }
}

/// The last release would not start with a topic that has an owner.
#[test]
fn topics_get_owners_only_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    unpack("v20-cached", dir.path());
    let broker = Process::run(&mut serve(&dir.path().join("data")));
    let sq = |line| commands::sq(broker.address, line, "").unwrap();
    sq("topic create before");
    sq("upgrade finalize --yes");
    sq("topic create after");
    sq("config set policy.max_partitions_per_user=0");
    let listed: Value = serde_json::from_str(&sq("topic violations --json")).unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert_eq!(listed[0]["topic"], "after");
}
