//! Opens the fixtures of release 0.1.3 that have holds, dead letters, a journal disk, and in a
//! cluster pins and staged replicas.

use std::net::SocketAddr;

use super::cluster::with_cluster;
use super::tiered::with_broker;
use super::{check_and_extend, unpack};
use crate::commands;
use crate::state_files::version_15::check_holds;
use crate::state_files::version_16::check_dead_letters;

#[expect(
    clippy::disallowed_methods,
    reason = "moves the journals as documented"
)]
fn check_opens(fixture: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = unpack(fixture, dir.path());
    for journal in std::fs::read_dir(dir.path().join("journals")).unwrap() {
        std::fs::remove_file(journal.unwrap().path().join("owner")).unwrap();
    }
    let peers = expected.peers.clone();
    let now_ms = expected.written_at_ms;
    // The second start reads what the first one wrote.
    for seed in 0..2 {
        let check = async |brokers: &[SocketAddr]| {
            check_and_extend(brokers, &mut expected).await;
            check_holds(brokers[0], seed == 0);
            check_dead_letters(brokers[0], seed == 0).await;
            let status = commands::sq(brokers[0], "cluster status --json", "").unwrap();
            assert_eq!(status.contains(r#""topic":"pinned""#), !peers.is_empty());
        };
        if peers.is_empty() {
            with_broker(dir.path(), now_ms, seed, check);
        } else {
            with_cluster(dir.path(), &peers, now_ms, seed, check);
        }
    }
}

#[test]
fn opens_a_broker_of_release_0_1_3() {
    check_opens("v17-holds");
}

#[test]
fn opens_a_cluster_of_release_0_1_3() {
    check_opens("v17-holds-cluster");
}
