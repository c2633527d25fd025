//! `sq mirror switch` between two standalone brokers.
#![expect(clippy::disallowed_methods, reason = "writes files for real brokers")]

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};
use sq_protocol::admin::mirror::{MirrorAction, MirrorCommand, PromotionStep};
use tempfile::TempDir;

use crate::commands::sq;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;
use crate::support::stateful::{Producer, words};
use crate::support::{Client, block_on, eventually};

const EAST: usize = 0;
const WEST: usize = 1;
const NAMES: [&str; 2] = ["east", "west"];

/// `west` mirrors `east`, whose topics `t` and `quiet` have the records `a` and `b`.
struct Pair {
    sides: [Process; 2],
    dir: TempDir,
}

impl Pair {
    async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let sides = NAMES.map(|name| {
            let mut command = serve(&dir.path().join(name));
            // No switch may wait for this.
            command.env("SQ_MIRROR_QUIET_MS", "3600000");
            command.env("SQ_MIRROR_OFFSETS_INTERVAL_MS", "100");
            Process::run(command.env("SQ_UNDO_WINDOW_MS", "0"))
        });
        let pair = Self { sides, dir };
        for (name, side) in NAMES.iter().zip(&pair.sides) {
            let text = format!("bootstrap.servers={}", side.address);
            std::fs::write(pair.dir.path().join(format!("{name}.properties")), text).unwrap();
            pair.run(&format!("profile create {name} -b {}", side.address))
                .unwrap();
        }
        for topic in ["t", "quiet"] {
            pair.write(EAST, topic, "a\nb\n").unwrap();
        }
        pair.run("mirror create east --source-config east.properties --profile west")
            .unwrap();
        pair.wait_for(WEST, "t", "a\nb\n").await;
        pair.wait_for(WEST, "quiet", "a\nb\n").await;
        pair
    }

    /// Runs a command with the two profiles.
    fn run(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        let command = command.current_dir(&self.dir).args(line.split(' '));
        let output = command
            .env("XDG_CONFIG_HOME", self.dir.path())
            .run_to_exit();
        let [out, error] = [output.stdout, output.stderr].map(|t| String::from_utf8(t).unwrap());
        output.status.success().then_some(out).ok_or(error)
    }

    fn switch(&self, to: usize, flags: &str) -> Result<String, String> {
        let (from, to) = (NAMES[1 - to], NAMES[to]);
        self.run(&format!(
            "mirror switch --from {from} --to {to} --source-config {to}.properties {flags}"
        ))
    }

    fn on(&self, side: usize, line: &str) -> String {
        sq(self.sides[side].address, line, "").unwrap()
    }

    fn write(&self, side: usize, topic: &str, lines: &str) -> Result<String, String> {
        sq(self.sides[side].address, &format!("produce {topic}"), lines)
    }

    fn topic_id(&self, side: usize, topic: &str) -> Value {
        let described = self.on(side, &format!("topic describe {topic} --json"));
        let id = serde_json::from_str::<Value>(&described).unwrap()["id"].clone();
        assert!(id.is_string(), "{described}");
        id
    }

    async fn wait_for(&self, side: usize, topic: &str, expected: &str) {
        eventually("the records are copied", async || {
            let read = sq(self.sides[side].address, &format!("consume {topic}"), "");
            read.is_ok_and(|read| read == expected)
        })
        .await;
    }

    /// Sends one step of a switch to a side's mirror.
    async fn send<T: serde::de::DeserializeOwned>(&self, side: usize, action: MirrorAction) -> T {
        let dialer =
            sq_client::Dialer::system(sq_client::Credentials::default(), Duration::from_mins(1));
        let address = self.sides[side].address.to_string().parse().unwrap();
        let mut connection = sq_client::Connection::open(&dialer, &address)
            .await
            .unwrap();
        let command = AdminCommand::Mirror(MirrorCommand::Named(NAMES[1 - side].into(), action));
        let response = connection.call(&ClusterAdminRequest::of(&command)).await;
        response.unwrap().result().unwrap()
    }

    /// Leaves a switch to `west` whose promotion has begun.
    async fn interrupt(&self) -> u64 {
        let path = self.dir.path().join("west.properties");
        let fence = MirrorAction::Fence {
            source_config: path.to_str().unwrap().into(),
            other: "east".into(),
            dry_run: false,
        };
        self.send::<Value>(EAST, fence).await;
        self.send::<()>(EAST, MirrorAction::Settle).await;
        self.send(WEST, MirrorAction::PromoteFenced).await
    }
}

#[test]
fn a_switch_there_and_back_ends_transactions_and_copies_nothing_again() {
    block_on(async {
        let pair = Pair::start().await;
        let ids = [EAST, WEST].map(|side| pair.topic_id(side, "t"));
        assert_eq!(pair.on(EAST, "consume t --group g -n 1"), "a\n");
        // The marker is the last batch, which the reverse copy compares with its own.
        let client = &mut Client::connect(pair.sides[EAST].address).await;
        let mut producer = Producer::init(client, "p", 2, 900_000).await;
        producer.send(client, "t", "k=aborted").await;
        assert_eq!(
            pair.switch(WEST, "--json").map(|out| out.contains("false")),
            Ok(true)
        );
        pair.write(EAST, "quiet", "c\n").unwrap();

        for _ in 0..2 {
            assert_eq!(pair.switch(WEST, "--yes").unwrap(), "switched west\n");
        }
        assert_ne!(producer.end(client, true).await, 0);
        let refusal = pair.write(EAST, "t", "x\n").unwrap_err();
        assert!(
            refusal.contains("made this cluster the standby"),
            "{refusal}"
        );
        pair.write(WEST, "t", "c\n").unwrap();
        assert_eq!(pair.on(WEST, "consume t --group g -n 1"), "b\n");
        pair.wait_for(EAST, "t", "a\nb\nc\n").await;
        // It commits without membership, which the primary's offset replaces.
        pair.on(EAST, "consume t --group g");

        assert_eq!(pair.switch(EAST, "--yes").unwrap(), "switched east\n");
        pair.write(WEST, "t", "x\n").unwrap_err();
        assert_eq!(pair.on(EAST, "consume t --group g"), "c\n");
        let mut producer = Producer::init(client, "p", 2, 900_000).await;
        producer.send(client, "t", "k=d").await;
        assert_eq!(producer.end(client, true).await, 0);
        pair.wait_for(WEST, "t", "a\nb\nc\nd\n").await;
        pair.wait_for(WEST, "quiet", "a\nb\nc\n").await;
        assert_eq!([EAST, WEST].map(|side| pair.topic_id(side, "t")), ids);
    });
}

#[test]
fn a_cancelled_switch_gives_back_only_what_is_not_promoted() {
    block_on(async {
        let pair = Pair::start().await;
        let stale = pair.interrupt().await;
        for side in [EAST, WEST] {
            pair.write(side, "t", "x\n").unwrap_err();
        }
        assert_eq!(pair.send::<usize>(EAST, MirrorAction::Release).await, 2);
        let refusal = pair.run("mirror delete west --profile east").unwrap_err();
        assert!(refusal.contains("--cancel"), "{refusal}");
        assert_eq!(pair.switch(WEST, "--cancel").unwrap(), "cancelled switch\n");
        pair.write(EAST, "t", "c\n").unwrap();
        let step = pair.send(WEST, MirrorAction::Finish(stale)).await;
        assert!(matches!(step, PromotionStep::Failed(_)), "{step:?}");

        let id = pair.interrupt().await;
        eventually("west is promoted", async || {
            pair.send::<PromotionStep>(WEST, MirrorAction::Finish(id))
                .await
                == PromotionStep::Done
        })
        .await;
        let refusal = pair.switch(WEST, "--cancel").unwrap_err();
        assert!(refusal.contains("west was promoted"), "{refusal}");
        assert_eq!(pair.send::<usize>(EAST, MirrorAction::Release).await, 2);
        pair.write(WEST, "t", "d\n").unwrap();
        pair.switch(WEST, "--yes").unwrap();
        pair.wait_for(EAST, "t", "a\nb\nc\nd\n").await;
    });
}

#[test]
fn a_switch_does_not_begin_while_the_standby_lacks_a_topic() {
    block_on(async {
        let pair = Pair::start().await;
        for side in [WEST, EAST] {
            pair.write(side, "own", "a\n").unwrap();
        }
        let refusal = pair.switch(WEST, "--yes").unwrap_err();
        assert!(refusal.contains("the standby lacks own"), "{refusal}");
        pair.write(EAST, "t", "c\n").unwrap();
        pair.run("mirror alter east --exclude-topics own --profile west")
            .unwrap();
        pair.switch(WEST, "--yes").unwrap();
        pair.write(EAST, "own", "b\n").unwrap();
    });
}

#[test]
fn a_fenced_primary_takes_writes_again_if_the_standby_is_lost() {
    block_on(async {
        let pair = Pair::start().await;
        pair.interrupt().await;
        pair.sides[WEST].signal(rustix::process::Signal::STOP);
        pair.run("mirror promote west --force --yes --profile east")
            .unwrap();
        pair.write(EAST, "t", "c\n").unwrap();
        pair.sides[WEST].signal(rustix::process::Signal::CONT);
        let refusal = pair.switch(WEST, "--yes").unwrap_err();
        assert!(
            refusal.contains("east has another mirror west"),
            "{refusal}"
        );
        pair.run("mirror delete west --profile east").unwrap();
        pair.switch(WEST, "--yes").unwrap();
        assert_eq!(pair.on(WEST, "consume t"), "a\nb\nc\n");
    });
}

#[test]
fn after_a_forced_promotion_only_diverged_topics_are_kept_and_copied_again() {
    block_on(async {
        let pair = Pair::start().await;
        pair.on(EAST, "topic alter t --config undo.window.ms=60000");
        let client = &mut Client::connect(pair.sides[EAST].address).await;
        assert_eq!(client.create("open", 1, &[]).await, 0);
        pair.run("mirror create east --source-config east.properties --profile west")
            .unwrap();
        let mut producer = Producer::init(client, "p", 1, 900_000).await;
        producer.send(client, "open", "k=late").await;
        pair.wait_for(WEST, "open --isolation read-uncommitted", "late\n")
            .await;
        pair.run("mirror promote east --force --yes --profile west")
            .unwrap();
        assert_eq!(producer.end(client, true).await, 0);
        for topic in ["t", "uncopied"] {
            pair.write(EAST, topic, "lost\n").unwrap();
        }
        for topic in ["t", "quiet"] {
            pair.write(WEST, topic, "new\n").unwrap();
        }
        let quiet = pair.topic_id(EAST, "quiet");

        let expected = json!([
            {"topic": "open", "kept_as": "open.diverged", "from_offsets": {"0": 0}},
            {"topic": "t", "kept_as": "t.diverged", "from_offsets": {"0": 2}},
            {"topic": "uncopied", "kept_as": "uncopied.diverged", "from_offsets": {"0": 0}},
        ]);
        for flags in ["--json", "--json --yes"] {
            let said: Value = serde_json::from_str(&pair.switch(WEST, flags).unwrap()).unwrap();
            let mut diverged = said["diverged"].as_array().unwrap().clone();
            diverged.sort_by_key(|each| each["topic"].to_string());
            assert_eq!(Value::from(diverged), expected);
        }
        for topic in ["t", "quiet"] {
            pair.wait_for(EAST, topic, "a\nb\nnew\n").await;
        }
        assert_eq!(pair.topic_id(EAST, "quiet"), quiet);
        // A producer that has not moved must not get a new topic of that name.
        pair.write(EAST, "uncopied --timeout-ms 200", "x\n")
            .unwrap_err();
        assert_eq!(pair.on(EAST, "consume uncopied.diverged"), "lost\n");
        assert_eq!(pair.on(EAST, "consume t.diverged"), "a\nb\nlost\n");
        let kept = client.consume("open.diverged", 0, true, 1 << 20).await;
        assert_eq!(words(&kept.unwrap()), "0:k=late");
        let status = pair.on(EAST, "mirror status west");
        assert!(
            status.contains(
                "t.diverged has what the new primary's t lacks: partition 0 from offset 2"
            ),
            "{status}"
        );
        assert!(pair.on(EAST, "topic describe t --json").contains("60000"));
    });
}
