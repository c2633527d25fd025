//! Cluster membership with real processes.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::{
    DescribeClusterRequest, DescribeQuorumRequest, InitProducerIdRequest,
};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::{Value, json};
use sq_sim::{Clock, SystemClock};

use crate::support::child::{RunToExit, Watched, wait_for, wait_for_exit};
use crate::support::{Client, block_on, name};

const SERVE: &str = "serve --listen 127.0.0.1:0 --data-dir";

fn sq(dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
    command
        .current_dir(dir)
        .args(arguments.split(' '))
        .env("SQ_LOG", "off");
    command
}

fn query(address: &str, arguments: &str) -> Value {
    let output = sq(
        Path::new("."),
        &format!("{arguments} --json --bootstrap {address}"),
    )
    .run_to_exit();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn column(address: &str, field: &str) -> Value {
    query(address, "cluster status")["brokers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|broker| broker[field].clone())
        .collect()
}

fn fails(dir: &Path, arguments: &str, message: &str) {
    let output = sq(dir, arguments).run_to_exit();
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(message),
        "{output:?}"
    );
}

async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    for _ in 0..600 {
        if holds().await {
            return;
        }
        SystemClock.sleep(Duration::from_millis(100)).await;
    }
    assert!(holds().await, "the condition never held");
}

/// A process and the words of its first lines of output.
struct Running(Watched, Vec<Vec<String>>);

impl Running {
    fn start(dir: &Path, arguments: &str, lines: usize) -> Self {
        let mut child = Watched::spawn(sq(dir, arguments).stdout(Stdio::piped()));
        let output = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .take(lines);
        let words = output.map(|line| line.unwrap().split(' ').map(str::to_owned).collect());
        let words = wait_for(&mut child, "start", |_| words.collect());
        Self(child, words)
    }

    fn stop(&mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        assert!(wait_for_exit(&mut self.0).success());
    }

    fn dev_pid(&self, index: usize) -> Pid {
        Pid::from_raw(self.1[index][3].parse().unwrap()).unwrap()
    }
}

#[test]
fn a_dev_cluster_survives_a_kill_resumes_and_shrinks() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let start = || Running::start(dir.path(), "dev --nodes 4 --base-port 0", 5);
        let mut dev = start();
        assert_eq!(dev.1[3][..3], ["broker", "4", "pid"]);
        assert_eq!(dev.1[4], ["ready"]);
        let address = dev.1[3][4].clone();
        let mut client = Client::connect(address.parse().unwrap()).await;
        let topic = TopicData::default()
            .with_topic_name(name("__cluster_metadata"))
            .with_partitions(vec![PartitionData::default()]);
        let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
        for version in 0..=2 {
            let quorum = &client.call(version, &request).await.topics[0].partitions[0];
            assert_eq!(
                (quorum.current_voters.len(), quorum.observers.len()),
                (3, 1)
            );
        }
        kill_process(dev.dev_pid(0), Signal::KILL).unwrap();
        eventually(async || column(&address, "alive") == json!([false, true, true, true])).await;
        let described = client.call(0, &DescribeClusterRequest::default()).await;
        assert!(described.brokers.len() == 3 && described.controller_id.0 > 1);
        dev.stop();
        assert!((0..4).all(|index| test_kill_process(dev.dev_pid(index)).is_err()));

        let dev = start();
        let address = &dev.1[3][4];
        assert_eq!(query(address, "cluster drain 2")["state"], "drained");
        query(address, "cluster decommission 2");
        eventually(async || test_kill_process(dev.dev_pid(1)).is_err()).await;
        eventually(async || column(address, "voter") == json!([true, true, true])).await;
        fails(
            dir.path(),
            &format!("{SERVE} sq-dev-data/broker-2"),
            "was decommissioned",
        );
        fails(
            dir.path(),
            &format!("cluster drain 9 --bootstrap {address}"),
            "broker 9 is not a member",
        );
    });
}

#[test]
fn a_standalone_broker_grows_into_a_cluster() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut alone = Running::start(dir, &format!("{SERVE} a"), 1);
        let address = alone.1[0][3].clone();
        assert_eq!(
            Client::connect(address.parse().unwrap())
                .await
                .create("t", 2, &[])
                .await,
            0
        );
        let cluster_id = query(&address, "cluster status")["cluster_id"].clone();
        fails(dir, &format!("{SERVE} b --join {address}"), "is standalone");
        alone.stop();

        let first = Running::start(dir, &format!("{SERVE} a --bootstrap-cluster"), 4);
        let peer_address = first.1[3].last().unwrap();
        let second = Running::start(
            dir,
            &format!("{SERVE} b --join {peer_address} --rack east"),
            1,
        );
        let address = &second.1[0][3];
        assert_eq!(query(address, "cluster status")["cluster_id"], cluster_id);
        assert_eq!(column(address, "rack"), json!([null, "east"]));
        assert_eq!(
            query(address, "topic segments t")["partitions"][1]["segments"][0]["base_offset"],
            0
        );
        fails(
            dir,
            &format!("topic segments u --bootstrap {address}"),
            "does not exist",
        );
        fails(
            dir,
            &format!("{SERVE} c --join {address} --secret-file none"),
            "secret file does not exist",
        );
    });
}

#[test]
fn one_command_line_serves_every_broker() {
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, seed: &str| {
        let flags = format!("--bootstrap-cluster --join {seed}");
        Running::start(dir.path(), &format!("{SERVE} {name} {flags}"), 1)
    };
    let first = Running::start(dir.path(), &format!("{SERVE} a --bootstrap-cluster"), 1);
    let seed = &first.1[0][3];
    start("b", seed).stop();
    let second = start("b", seed);
    assert_eq!(column(&second.1[0][3], "id"), json!([1, 2]));
}

#[test]
fn a_cluster_shrinks_and_grows_again() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let first = Running::start(dir, &format!("{SERVE} a --bootstrap-cluster"), 4);
    let (address, peer) = (&first.1[0][3], first.1[3].last().unwrap());
    let run = |arguments: &str| {
        let output = sq(dir, &format!("{arguments} -b {address}")).run_to_exit();
        assert!(output.status.success(), "{output:?}");
    };
    let join = format!("{SERVE} b --join {peer}");
    let mut second = Running::start(dir, &join, 1);
    let resize = format!("cluster resize --keep {peer}");
    run("topic create t --replication-factor 2");
    fails(dir, &format!("{resize} -b {address}"), "cannot drain");
    run("topic delete t");
    run(&resize);
    let early = format!("{resize} --decommission --wait 0 -b {address}");
    fails(dir, &early, "broker 2 is still running");
    second.stop();
    for _ in 0..2 {
        run(&format!("{resize} --decommission"));
    }

    let (rejoin, aside) = (format!("{join} --rejoin"), dir.join("b.decommissioned-2"));
    fails(dir, &join, "was decommissioned");
    fails(dir, &format!("{rejoin} --secret-file none"), "secret file");
    assert!(!aside.exists());
    fails(dir, &rejoin, "was decommissioned");
    assert!(aside.join("@member").exists());
    let third = Running::start(dir, &rejoin, 1);
    assert_eq!(column(&third.1[0][3], "id"), json!([1, 3]));
}

#[test]
fn an_isolated_broker_asks_producers_to_retry_and_then_disconnects_them() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let dev = Running::start(dir.path(), "dev --nodes 2 --base-port 0", 3);
        let address = &dev.1[1][4];
        let mut client = Client::connect(address.parse().unwrap()).await;
        kill_process(dev.dev_pid(0), Signal::KILL).unwrap();
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        assert_eq!(client.call(0, &request).await.error_code, 14);
        eventually(async || {
            client.send(0, &request).await;
            client.receive_frame().await.is_none()
        })
        .await;
        assert_eq!(query(address, "cluster status")["controller"], Value::Null);
    });
}

#[test]
fn a_quorum_is_recovered_from_one_survivor() {
    const RECOVER: &str = "cluster recover-quorum --json --data-dir sq-dev-data/broker-2";
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut dev = Running::start(dir, "dev --nodes 2 --base-port 0", 3);
        let mut client = Client::connect(dev.1[1][4].parse().unwrap()).await;
        assert_eq!(client.create("t", 1, &[]).await, 0);
        fails(dir, RECOVER, "is in use");
        dev.stop();
        fails(dir, "cluster recover-quorum --data-dir none", "not a data");
        fails(dir, &format!("{RECOVER} --yes"), "--lost");
        let [shown, applied] = ["", " --yes"].map(|yes| {
            let output = sq(dir, &format!("{RECOVER} --lost 1{yes}")).run_to_exit();
            serde_json::from_slice::<Value>(&output.stdout).unwrap()
        });
        assert!(shown["applied"] == false && applied["applied"] == true);
        assert!(shown["index"].is_u64() && shown["index"] == applied["index"]);
        assert!(shown["brokers"][0]["lost"] == true && shown["keeps_majority"] == false);

        let survivor = Running::start(dir, &format!("{SERVE} sq-dev-data/broker-2"), 1);
        let address = &survivor.1[0][3];
        assert_eq!(column(address, "id"), json!([2]));
        assert!(query(address, "topic segments t")["partitions"][0].is_object());
        let lost = format!("{SERVE} sq-dev-data/broker-1 --join {address}");
        fails(dir, &lost, "recovered without this broker");
        assert!(applied["outdated"] == false);
        assert!(shown["deletions_paused"] == false && applied["deletions_paused"] == true);
        assert!(dir.join("sq-dev-data/broker-2/@deletions-paused").exists());
    });
}

#[test]
#[expect(clippy::disallowed_methods, reason = "edits a real data directory")]
fn a_recovery_from_outdated_metadata_accepts_its_loss() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, data) = (dir.path(), dir.path().join("data"));
    let serve = format!("{SERVE} data --bootstrap-cluster");
    Running::start(dir, &serve, 1).stop();
    // As if the metadata had once been further.
    std::fs::create_dir_all(data.join("@revision")).unwrap();
    std::fs::write(data.join("@revision/1000"), "").unwrap();
    fails(dir, &serve, "is older than the other files");
    for (yes, is_accepted) in [("", false), (" --yes", true), (" --yes", true)] {
        let recover = format!("cluster recover-quorum --json --data-dir data --lost{yes}");
        let output = sq(dir, &recover).run_to_exit();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(report["outdated"] == true);
        assert_eq!(data.join("@raft/accept-data-loss").exists(), is_accepted);
    }
    Running::start(dir, &serve, 1).stop();
    assert!(data.join("@deletions-paused").exists());
}
