//! Replication, failover and repair of topic `t` on real processes.

#![expect(
    clippy::disallowed_methods,
    reason = "inspects the files of real brokers"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{ElectLeadersRequest, FetchRequest, OffsetForLeaderEpochRequest};
use rustix::process::Signal;
use serde_json::{Value, json};
use sq_protocol::ResponseError;
use sq_sim::{Clock, SystemClock};
use tempfile::TempDir;

use crate::admin::reassignment;
use crate::commands;
use crate::process::{Process, delete_records, serve};
use crate::support::child::{RunToExit, wait_for_output};
use crate::support::stateful::{Producer, keyed, words};
use crate::support::{Batch, Client, FETCH, LIST_OFFSETS, block_on, expect_done, fetch, name};

const CONFIG: &str = "retention_check_interval_ms = 200
cluster.repair_delay_ms = 500
reserve_bytes = 0
compaction.check_interval_ms = 50
limits.max_frame_bytes = 120000000
[topic]
retention.ms = -1
segment.bytes = 4096";
const VALUE_LEN: usize = 500;
const NOT_LEADER: i16 = 6;
const STORAGE_ERROR: i16 = 56;

async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
    };
    expect_done(what, Box::pin(polling)).await
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    retry(what, async || holds().await.then_some(())).await;
}

/// Two records whose timestamps are ten times their offsets. Idempotent, so that retries are safe.
fn batch(offset: i32) -> Batch {
    let time = i64::from(offset) * 10;
    Batch::of(2)
        .at(&[time, time + 10])
        .sized(VALUE_LEN)
        .by(7, 0, offset)
}

struct Cluster {
    brokers: BTreeMap<i32, Process>,
    dir: TempDir,
}

impl Cluster {
    fn empty() -> Self {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("sq.toml"), CONFIG).unwrap();
        Self {
            brokers: BTreeMap::new(),
            dir,
        }
    }

    /// Starts brokers 1 to 3 in racks a, a and b.
    async fn start() -> Self {
        let mut cluster = Self::empty();
        for id in 1..=3 {
            cluster.start_broker(id);
        }
        eventually("three voters", async || {
            let status = cluster.json("cluster status");
            (0..3).all(|i| {
                status["brokers"][i]["voter"] == true && status["brokers"][i]["alive"] == true
            })
        })
        .await;
        cluster
    }

    fn data_dir(&self, id: i32) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn start_broker(&mut self, id: i32) {
        let mut command = serve(&self.data_dir(id));
        command.arg("--config").arg(self.dir.path().join("sq.toml"));
        command.args(["--rack", if id == 3 { "b" } else { "a" }]);
        match self.brokers.values().next() {
            Some(member) => command.arg(format!("--join={}", member.address)),
            None => command.arg("--bootstrap-cluster"),
        };
        self.brokers.insert(id, Process::run(&mut command));
    }

    fn stop(&mut self, id: i32, signal: Signal) {
        let mut process = self.brokers.remove(&id).unwrap();
        process.signal(signal);
        process.wait();
    }

    fn sq(&self, line: &str) -> String {
        let address = self.brokers.values().next().unwrap().address;
        commands::sq(address, &format!("{line} --timeout-ms 60000"), "").unwrap()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.sq(&format!("{line} --json"))).unwrap()
    }

    fn segments(&self) -> Vec<Value> {
        let mut topic = self.json("topic segments t");
        serde_json::from_value(topic["partitions"][0]["segments"].take()).unwrap()
    }

    /// The directory names of a broker's replicas. Each ends with its segment id.
    fn replicas(&self, id: i32) -> Vec<String> {
        let entries = fs::read_dir(self.data_dir(id).join("@segments")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.contains('-')).collect()
    }

    fn file(&self, id: i32, segment: &Value) -> Option<PathBuf> {
        let suffix = segment["id"].as_str().unwrap();
        let name = self
            .replicas(id)
            .into_iter()
            .find(|name| name.ends_with(suffix))?;
        Some(
            self.data_dir(id)
                .join(format!("@segments/{name}/0/{:020}.wal", 0)),
        )
    }

    async fn client(&self, id: i32) -> Client {
        Client::connect(self.brokers[&id].address).await
    }

    /// The broker that serves partition 0, and a connection to it.
    async fn leader(&self) -> (i32, Client) {
        retry("a leader", async || {
            for id in self.brokers.keys() {
                let mut client = self.client(*id).await;
                if client.list_offsets(LIST_OFFSETS, "t", -1).await.error_code == 0 {
                    return Some((*id, client));
                }
            }
            None
        })
        .await
    }

    async fn append(&self, records: Bytes) -> i64 {
        retry("an acknowledgement", async || {
            let response = self.leader().await.1.produce("t", records.clone()).await;
            (response.error_code == 0).then_some(response.base_offset)
        })
        .await
    }

    async fn write(&self, offsets: Range<i32>) {
        for offset in offsets.step_by(2) {
            assert_eq!(self.append(batch(offset).bytes()).await, i64::from(offset));
        }
    }

    async fn assert_reads(&self, offsets: Range<i64>) {
        let mut next = offsets.start;
        eventually("all records", async || {
            for (offset, value) in self.leader().await.1.fetch("t", next).await.1 {
                assert_eq!(offset, next);
                assert_eq!(value, vec![u8::from(offset % 2 == 1); VALUE_LEN]);
                next += 1;
            }
            next == offsets.end
        })
        .await;
    }

    /// The offset for a timestamp, and its leader epoch.
    async fn offset(&self, timestamp: i64) -> (i64, i32) {
        retry("an offset", async || {
            let found = self
                .leader()
                .await
                .1
                .list_offsets(LIST_OFFSETS, "t", timestamp)
                .await;
            (found.error_code == 0).then_some((found.offset, found.leader_epoch))
        })
        .await
    }

    async fn end_of_epoch(&self, epoch: i32) -> i64 {
        let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch);
        let topic = OffsetForLeaderTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![partition]);
        let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
        retry("the end of the epoch", async || {
            let response = self.leader().await.1.call(4, &request).await;
            let end = &response.topics[0].partitions[0];
            (end.error_code == 0).then_some(end.end_offset)
        })
        .await
    }

    async fn wait_for_isr(&self, count: usize) {
        eventually("the ISR size", async || {
            let partition = &self.leader().await.1.describe("t").await.partitions[0];
            (partition.replica_nodes.len(), partition.isr_nodes.len()) == (3, count)
        })
        .await;
    }
}

fn elect_all() -> ElectLeadersRequest {
    ElectLeadersRequest::default()
        .with_topic_partitions(None)
        .with_timeout_ms(5000)
}

fn is_on(segment: &Value, broker: i32) -> bool {
    segment["replicas"]
        .as_array()
        .unwrap()
        .contains(&json!(broker))
}

#[test]
fn writes_are_refused_below_min_insync_replicas() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --config min.insync.replicas=3");
        cluster.write(0..2).await;
        let follower = cluster.leader().await.0 % 3 + 1;
        cluster.stop(follower, Signal::KILL);
        cluster.wait_for_isr(2).await;
        eventually("NOT_ENOUGH_REPLICAS", async || {
            let code = cluster
                .leader()
                .await
                .1
                .produce("t", batch(2).bytes())
                .await
                .error_code;
            assert_ne!(code, 0);
            code == ResponseError::NotEnoughReplicas.code()
        })
        .await;
        cluster.assert_reads(0..2).await;

        cluster.sq("topic delete t");
        cluster.sq("topic create t --config min.insync.replicas=3");
        let refused = cluster
            .leader()
            .await
            .1
            .produce("t", batch(0).bytes())
            .await;
        assert_ne!(refused.error_code, 0);
        cluster.start_broker(follower);
        cluster.write(0..2).await;
        cluster.wait_for_isr(3).await;
    });
}

#[test]
fn offsets_epochs_and_producer_state_survive_failovers() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t");
        cluster.write(0..10).await;
        eventually("DeleteRecords", async || {
            delete_records(&mut cluster.leader().await.1, 3).await == (0, 3)
        })
        .await;
        for (signal, end) in [(Signal::KILL, 10), (Signal::TERM, 14)] {
            let (leader, last) = (cluster.leader().await.0, i64::from(end) - 1);
            let (_, epoch) = cluster.offset(last * 10).await;
            cluster.stop(leader, signal);
            for id in cluster.brokers.keys() {
                // The Java consumer throws on most other codes.
                let (code, _) = cluster.client(*id).await.fetch("t", last).await;
                assert!([0, NOT_LEADER, STORAGE_ERROR].contains(&code), "{code}");
            }
            assert_eq!(cluster.offset(-1).await.0, last + 1);
            // The first batch is a retry.
            cluster.write(end - 2..end + 4).await;
            assert_eq!(cluster.end_of_epoch(epoch).await, last + 1);
            for (timestamp, offset) in [(-2, 3), (0, 3), (61, 7), (-3, last + 4)] {
                assert_eq!(cluster.offset(timestamp).await.0, offset, "{timestamp}");
            }
            cluster.assert_reads(4..last + 5).await;
            cluster.start_broker(leader);
        }
    });
}

#[test]
fn a_new_broker_takes_new_segments_and_deletion_frees_every_disk() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --config min.insync.replicas=3 --config undo.window.ms=0");
        cluster.write(0..10).await;
        let first = cluster.segments().remove(0);
        // On a slow machine, balancing has time to move the first segment.
        cluster.sq("cluster balance pause");
        cluster.start_broker(4);
        let mut end = 10;
        eventually(
            "a segment on the new broker and in both racks",
            async || {
                cluster.write(end..end + 6).await;
                end += 6;
                cluster
                    .segments()
                    .iter()
                    .any(|s| s["state"] == "sealed" && is_on(s, 4) && is_on(s, 3))
            },
        )
        .await;
        assert_eq!(cluster.file(4, &first), None);
        assert!(cluster.sq("roll log t").contains("\tsize\t"));
        cluster.assert_reads(0..end.into()).await;

        let mut written = cluster.segments();
        written.retain(|segment| segment["state"] == "sealed");
        cluster.sq("topic alter t --config retention.ms=1 --yes");
        eventually("retention", async || {
            (1..=4).all(|id| written.iter().all(|s| cluster.file(id, s).is_none()))
        })
        .await;
        assert_eq!(cluster.offset(-2).await.0, i64::from(end));
        cluster.write(end..end + 2).await;
        cluster.sq("topic delete t --yes");
        eventually("deletion", async || {
            (1..=4).all(|id| cluster.replicas(id).is_empty())
        })
        .await;
    });
}

#[test]
fn elect_leaders_spreads_leadership() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --partitions 3");
        cluster.sq("cluster balance pause");
        cluster.write(0..2).await;
        cluster.stop(2, Signal::TERM);
        cluster.start_broker(2);
        let mut client = cluster.client(1).await;
        eventually("one leader per broker", async || {
            assert_eq!(client.call(2, &elect_all()).await.error_code, 0);
            let partitions = client.describe("t").await.partitions;
            let leaders: BTreeSet<_> = partitions.iter().map(|p| p.leader_id.0).collect();
            leaders == BTreeSet::from([1, 2, 3])
        })
        .await;
        cluster.assert_reads(0..2).await;
    });
}

#[test]
fn lost_and_damaged_replicas_are_copied_from_peers() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --config min.insync.replicas=3");
        cluster.write(0..16).await;
        cluster.start_broker(4);
        cluster.stop(3, Signal::KILL);
        eventually("repair", async || {
            cluster
                .segments()
                .iter()
                .all(|s| s["replicas"] == json!([1, 2, 4]))
        })
        .await;

        let check = commands::spawn(
            cluster.brokers[&1].address,
            "cluster safe-to-stop 3 --wait 1m",
        );
        let said = String::from_utf8(wait_for_output(check).stderr).unwrap();
        assert!(said.contains("is already down"), "{said}");

        // Broker 4 has not read its copy yet, so no cache hides the damage.
        let file = cluster
            .segments()
            .iter()
            .find_map(|s| cluster.file(4, s))
            .unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let value = bytes
            .windows(VALUE_LEN)
            .position(|w| w == [1; VALUE_LEN])
            .unwrap();
        bytes[value] = 0;
        fs::write(&file, bytes).unwrap();
        let verify = || {
            let mut verify = Command::new(env!("CARGO_BIN_EXE_sq"));
            verify
                .args(["segment", "verify"])
                .arg(file.parent().unwrap())
                .run_to_exit()
        };
        let is_intact = || verify().status.success() && file.exists();
        assert!(!is_intact());
        let found = String::from_utf8(verify().stdout).unwrap();
        assert!(
            found.contains("this replica lacks") && !found.contains("lost"),
            "{found}"
        );
        // A leader reads its own copy first. With broker 3 down, that copy cannot move elsewhere.
        let mut client = cluster.client(1).await;
        let pinned = client
            .call(0, &reassignment("t", 0, Some(&[4, 1, 2])))
            .await;
        assert_eq!(pinned.responses[0].partitions[0].error_code, 0);
        eventually("broker 4 leads", async || {
            client.call(2, &elect_all()).await;
            cluster.leader().await.0 == 4
        })
        .await;
        eventually("an intact copy", async || {
            cluster.assert_reads(0..16).await;
            is_intact()
        })
        .await;
    });
}

#[test]
fn a_compacted_topic_grows_into_a_cluster_and_moves_at_a_drain() {
    block_on(async {
        let mut cluster = Cluster::empty();
        let mut command = serve(&cluster.data_dir(1));
        command
            .arg("--config")
            .arg(cluster.dir.path().join("sq.toml"));
        cluster.brokers.insert(1, Process::run(&mut command));
        cluster.sq(
            "topic create t --config cleanup.policy=compact --config min.cleanable.dirty.ratio=0",
        );
        let seal = || keyed(&format!("seal={}", ".".repeat(4096)), 0).finish();
        let mut client = cluster.client(1).await;
        let mut producer = Producer::init(&mut client, "p", 1, 600_000).await;
        cluster.append(keyed("a=1 b=1 a=2", 0).finish()).await;
        cluster.append(seal()).await;
        producer.send(&mut client, "t", "a=aborted").await;
        producer.end(&mut client, false).await;
        client.expect_words("t", "1:b=1 2:a=2 3:seal=").await;
        cluster.stop(1, Signal::TERM);

        cluster.start_broker(1);
        cluster.start_broker(2);
        cluster
            .leader()
            .await
            .1
            .expect_words("t", "1:b=1 2:a=2 3:seal=")
            .await;
        // The state log needs both brokers, so the drain does not finish.
        cluster.sq("cluster drain 1 --no-wait");
        eventually("broker 1 holds no replica of t", async || {
            cluster.segments().iter().all(|segment| !is_on(segment, 1))
                && cluster.leader().await.0 == 2
        })
        .await;
        cluster.append(keyed("b=2", 0).finish()).await;
        cluster.append(seal()).await;
        cluster
            .leader()
            .await
            .1
            .expect_words("t", "2:a=2 3:seal= 6:b=2 7:seal=")
            .await;
    });
}

#[test]
fn the_last_tombstone_stays_when_a_failover_seals_it() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --config cleanup.policy=compact --config delete.retention.ms=0");
        cluster.append(keyed("a=1 b=1 c=1 c", 0).finish()).await;
        cluster.append(keyed("b", 0).finish()).await;
        let (old, _) = cluster.leader().await;
        cluster.stop(old, Signal::TERM);
        cluster.start_broker(old);
        eventually("the log is compacted", async || {
            let found = cluster
                .leader()
                .await
                .1
                .consume("t", 0, true, 1 << 20)
                .await;
            found.is_some_and(|found| words(&found) == "0:a=1 4:b")
        })
        .await;
    });
}

#[test]
fn a_drain_moves_a_topic_with_one_replica() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --replication-factor 1");
        cluster.write(0..10).await;
        let (old, _) = cluster.leader().await;
        cluster.sq(&format!("cluster drain {old}"));
        cluster.stop(old, Signal::KILL);
        cluster.write(8..12).await;
        cluster.assert_reads(0..12).await;
        assert_eq!(cluster.offset(61).await.0, 7);
    });
}

#[test]
fn health_covers_sealed_segments() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --replication-factor 1");
        cluster.append(batch(0).sized(400_000).bytes()).await;
        let (old, _) = cluster.leader().await;
        // The other brokers copy nothing within the test, so the sealed segment stays on the old one.
        let others = || (1..=3).filter(|id| *id != old);
        let slow = format!("cluster.repair_bytes_per_second = 1024\n{CONFIG}");
        fs::write(cluster.dir.path().join("sq.toml"), slow).unwrap();
        for id in others() {
            cluster.stop(id, Signal::TERM);
            cluster.start_broker(id);
        }
        cluster.sq(&format!("cluster drain {old} --no-wait"));
        eventually("another leader", async || cluster.leader().await.0 != old).await;
        cluster.stop(old, Signal::KILL);
        let wait_for_isr = async |count| {
            eventually("the ISR size", async || {
                let partition = &cluster.leader().await.1.describe("t").await.partitions[0];
                (partition.replica_nodes.len(), partition.isr_nodes.len()) == (1, count)
            })
            .await;
        };
        wait_for_isr(0).await;
        let wait_for_status = async |unavailable: u64, lost: u64| {
            eventually("the status", async || {
                let status = cluster.json("cluster status");
                status["unavailable_segments"] == unavailable && status["lost_segments"] == lost
            })
            .await;
        };
        wait_for_status(1, 0).await;
        cluster.sq(&format!("cluster decommission {old} --force"));
        wait_for_status(1, 1).await;
        eventually("CORRUPT_MESSAGE", async || {
            cluster.leader().await.1.fetch("t", 0).await.0 == ResponseError::CorruptMessage.code()
        })
        .await;
        eventually("DeleteRecords", async || {
            delete_records(&mut cluster.leader().await.1, 2).await == (0, 2)
        })
        .await;
        wait_for_isr(1).await;
        wait_for_status(0, 0).await;
    });
}

#[test]
fn a_lost_partition_is_listed_and_recovered() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t --replication-factor 1");
        cluster.write(0..2).await;
        let (old, _) = cluster.leader().await;
        cluster.stop(old, Signal::KILL);
        let wait_for_state = async |state: &str, waiting_for: Value| {
            let row =
                json!({ "topic": "t", "partition": 0, "state": state, "waiting_for": waiting_for });
            let address = cluster.brokers.values().next().unwrap().address;
            eventually("the listing", async || {
                // It fails while the controller changes.
                let listed = commands::sq(address, "topic recover --json", "");
                listed
                    .is_ok_and(|text| serde_json::from_str::<Value>(&text).unwrap() == json!([row]))
            })
            .await;
        };
        wait_for_state("waiting", json!([old])).await;
        cluster.sq(&format!("cluster decommission {old} --force"));
        wait_for_state("lost", json!([])).await;
        let planned = cluster.sq("topic recover t --partition 0");
        assert!(
            planned.contains("would give up offsets 0..2000000000\n"),
            "{planned}"
        );
        wait_for_state("lost", json!([])).await;
        let done = cluster.json("topic recover t --partition 0 --yes");
        assert_eq!(done["lost"], json!([{ "start": 0, "end": 2_000_000_000 }]));
        assert_eq!(
            cluster.append(keyed("a=new", 0).finish()).await,
            2_000_000_000
        );
        assert_eq!(cluster.sq("consume t --from 1"), "new\n");
    });
}

#[test]
fn a_large_batch_is_stored_or_refused_as_too_large() {
    block_on(async {
        let mut cluster = Cluster::empty();
        cluster.start_broker(1);
        cluster.sq("topic create t --config max.message.bytes=200000000");
        // Above the WAL's default frame limit.
        assert_eq!(cluster.append(batch(0).sized(33 << 20).bytes()).await, 0);
        let too_large = batch(2).sized(50 << 20).bytes();
        let refused = cluster.leader().await.1.produce("t", too_large).await;
        assert_eq!(refused.error_code, ResponseError::MessageTooLarge.code());
    });
}

#[test]
fn a_leader_replaced_during_a_pause_serves_no_stale_reads() {
    block_on(async {
        let mut cluster = Cluster::start().await;
        cluster.sq("topic create t");
        cluster.write(0..2).await;
        let (id, mut client) = cluster.leader().await;
        let paused = cluster.brokers.remove(&id).unwrap();
        paused.signal(Signal::STOP);
        cluster.write(2..4).await;
        client.send(FETCH, &fetch("t", 0, 3)).await;
        paused.signal(Signal::CONT);
        let (_, response) = client.receive::<FetchRequest>(FETCH).await;
        // OFFSET_OUT_OF_RANGE would reset the consumer.
        assert_eq!(response.responses[0].partitions[0].error_code, NOT_LEADER);
    });
}
