//! `sq undo`, `sq group undo` and the commands that make a deletion final, standalone and in a cluster.

use std::process::Command;

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{GroupId, OffsetCommitRequest};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands;
use crate::process::{Process, serve};
use crate::support::{Client, block_on, name};

struct Broker {
    process: Process,
    command: Command,
    _dir: TempDir,
}

/// The topic `t` has two partitions, with ten records in the first.
fn in_both_modes(test: impl Fn(Broker)) {
    for mode in [None, Some("--bootstrap-cluster")] {
        let dir = TempDir::new().unwrap();
        let mut command = serve(dir.path());
        command.args(mode);
        command.args(["--set=reserve_bytes=0", "--set=group.log_partitions=1"]);
        let broker = Broker {
            process: Process::run(&mut command),
            command,
            _dir: dir,
        };
        broker.sq("topic create t -p 2").unwrap();
        commands::sq(broker.process.address, "produce t -p 0", &"a\n".repeat(10)).unwrap();
        test(broker);
    }
}

impl Broker {
    fn sq(&self, line: &str) -> Result<String, String> {
        commands::sq(
            self.process.address,
            &format!("{line} --timeout-ms 60000"),
            "",
        )
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.sq(&format!("{line} --json")).unwrap()).unwrap()
    }

    /// One field of each partition that a `describe` shows.
    fn column(&self, line: &str, field: &str) -> Value {
        let described = self.json(line);
        let rows = described["partitions"].as_array().unwrap();
        rows.iter().map(|row| row[field].clone()).collect()
    }

    fn committed(&self) -> Value {
        self.column("group describe g", "committed")
    }

    /// Commits on a new connection, as a consumer that assigns its own partitions or an unknown tool does.
    fn commit(&self, offset: i64) {
        // Waits for the coordinator.
        let _ = self.sq("group describe g");
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = OffsetCommitRequestTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(GroupId("g".into()))
            .with_topics(vec![topic]);
        let response = block_on(async {
            Client::connect(self.process.address)
                .await
                .call(8, &request)
                .await
        });
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    }

    fn kill_and_restart(mut self) -> Self {
        drop(self.process);
        self.process = Process::run(&mut self.command);
        self
    }
}

#[test]
fn a_reset_returns_after_commits_and_a_restart() {
    in_both_modes(|broker| {
        broker.commit(3);
        broker.sq("group reset g --topic t --to-latest").unwrap();
        broker.commit(11);
        assert_eq!(broker.committed(), json!([11, 0]));
        let broker = broker.kill_and_restart();
        broker.sq("group undo g --yes").unwrap();
        assert_eq!(broker.committed(), json!([3]));
        broker.sq("group undo g --yes").unwrap_err();

        broker.sq("topic create u").unwrap();
        broker.sq("group reset g --topic u --to-latest").unwrap();
        broker.sq("group delete-offsets g --topic t,u").unwrap();
        broker.sq("group undo g --yes").unwrap();
        assert_eq!(broker.committed(), json!([3, 0]));
    });
}

#[test]
fn missed_records_outlast_a_restart_and_return_by_the_printed_command() {
    in_both_modes(|broker| {
        broker.commit(3);
        broker.sq("group reset done --topic t --to-latest").unwrap();
        broker
            .sq("topic trim t -p 0 --before-offset 8 --yes")
            .unwrap();
        let missed =
            |broker: &Broker, id| broker.json(&format!("group describe {id}"))["missed"].clone();
        assert_eq!([missed(&broker, "g"), missed(&broker, "done")], [5, 0]);
        broker.commit(10);
        let broker = broker.kill_and_restart();
        let described = broker.json("group describe g");
        assert_eq!([&described["missed"], &described["lag"]], [5, 0]);

        broker.sq("group undo g --missed").unwrap();
        assert_eq!(
            broker.column("topic describe t", "start_offset"),
            json!([8, 0])
        );
        let advice = described["missed_explanation"].as_str().unwrap();
        let (command, _) = advice
            .split('`')
            .nth(1)
            .unwrap()
            .split_once(" --bootstrap")
            .unwrap();
        broker.sq(command.strip_prefix("sq ").unwrap()).unwrap();
        // What the group had read stays deleted.
        assert_eq!(
            broker.column("topic describe t", "start_offset"),
            json!([3, 0])
        );
        let described = broker.json("group describe g");
        assert_eq!([&described["missed"], &described["lag"]], [0, 7]);
        assert_eq!(described["cause"], "no-members");
        broker.sq("group undo g --missed --yes").unwrap_err();
    });
}

#[test]
fn a_group_that_stands_before_its_missed_records_gets_them_back() {
    in_both_modes(|broker| {
        broker.commit(3);
        broker
            .sq("topic trim t -p 0 --before-offset 8 --yes")
            .unwrap();
        let undone = broker.json("group undo g --missed --yes");
        assert_eq!(undone["offsets"][0]["new_offset"], 3);
        let described = broker.json("group describe g");
        assert_eq!([&described["missed"], &described["lag"]], [0, 7]);
    });
}

#[test]
fn an_unknown_tools_reset_is_offered_as_a_candidate() {
    in_both_modes(|broker| {
        for offset in [3, 9, 10] {
            broker.commit(offset);
        }
        let error = broker.sq("group undo g --yes").unwrap_err();
        assert_eq!(broker.committed(), json!([10]));
        let changes = broker.json("group undo g --list");
        let meant = &changes[1];
        assert_eq!(
            json!([meant["kind"], meant["old"], meant["new"]]),
            json!(["commit-or-reset", 3, 9])
        );
        let advised = error
            .split('`')
            .nth(1)
            .unwrap()
            .strip_prefix("sq ")
            .unwrap();
        broker
            .sq(&advised.replace("ID", &meant["change"].to_string()))
            .unwrap();
        assert_eq!(broker.committed(), json!([3]));
    });
}

#[test]
fn undo_since_leaves_an_earlier_trim_deleted() {
    in_both_modes(|broker| {
        broker
            .sq("topic trim t -p 0 --before-offset 2 --yes")
            .unwrap();
        let since_ms = broker.json("topic undo")[0]["time_ms"].as_u64().unwrap() + 1;
        broker
            .sq("topic trim t -p 0 --before-offset 5 --yes")
            .unwrap();
        broker.sq("topic trim t --all --yes").unwrap();
        broker.sq("topic delete t").unwrap();
        let broker = broker.kill_and_restart();
        for rows in [2, 0] {
            let undone = broker.json(&format!("undo --since {since_ms} --yes"));
            assert_eq!(undone.as_array().unwrap().len(), rows, "{undone}");
            assert_eq!(
                broker.column("topic describe t", "start_offset"),
                json!([2, 0])
            );
        }
    });
}

#[test]
fn nothing_becomes_final_without_yes() {
    in_both_modes(|broker| {
        broker.commit(3);
        broker.sq("topic create u").unwrap();
        broker
            .sq("topic alter u --config cleanup.policy=compact")
            .unwrap();
        let refuse = |line: &str| {
            let error = broker.sq(line).unwrap_err();
            assert!(error.contains("repeat with --yes"), "{line}: {error}");
        };
        for line in [
            "config set undo.window_ms=0",
            "topic alter t --config undo.window.ms=1h",
            "topic alter t --config cleanup.policy=compact --config max.compaction.lag.ms=1",
            "topic alter u --config max.compaction.lag.ms=1",
            "topic alter t --config remote.storage.enable=false --config remote.log.delete.on.disable=true",
        ] {
            refuse(line);
        }
        broker
            .sq("topic alter u --config undo.window.ms=3d")
            .unwrap();
        broker.sq("config set undo.window_ms=0 --yes").unwrap();
        let lines = [
            "topic alter u --delete-config undo.window.ms",
            "group delete-offsets g --topic t",
            "topic alter t --config retention.ms=1",
            "topic alter t --config cleanup.policy=compact",
            "topic delete t",
        ];
        lines.into_iter().chain(["group delete g"]).for_each(refuse);
        assert_eq!(broker.committed(), json!([3]));
        assert_eq!(broker.sq("consume t").unwrap().lines().count(), 10);
        for line in lines.into_iter().chain(["group delete g --if-exists"]) {
            broker.sq(&format!("{line} --yes")).unwrap();
        }
    });
}
