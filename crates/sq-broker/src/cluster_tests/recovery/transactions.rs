//! Transactions after a replay of a damaged log, standalone and in a cluster.

use std::sync::Arc;

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use sq_partition::ReadError;
use sq_partition::state::transactions::Verified;
use sq_protocol::ResponseError;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};
use sq_protocol::admin::damage::{DamageCommand, DamageReport, SkipDamage};
use sq_protocol::batch::{BatchBuilder, Marker};
use sq_sim::{Clock, SystemClock};
use sq_util::budget::MemoryPermit;

use super::{Cluster, SINGLE, pass};
use crate::handlers::{cluster_admin, fetch, text};
use crate::testing::Logged;

/// The timestamp of the batch at `offset`, by which a test finds it on the disk.
fn timestamp(offset: u64) -> i64 {
    0x0123_4567_8900 + offset.cast_signed()
}

impl Cluster {
    /// One broker with topic `t`, which has a batch for each letter of `script`: `p` is a plain
    /// record, `d` a producer's transactional one, and `A` and `C` are its markers. At `+`, the
    /// producer runs a transaction on other partitions. `i` is a record of an idempotent producer.
    async fn with_log(mut self, script: &str, config: &[(&str, &str)]) -> Self {
        self.boot(&[1]).await;
        self.create(1, 1, &[&[SINGLE][..], config].concat()).await;
        let (partition, mut number, mut sequence) = (self.partition(1, 0), 1, 0);
        let mut other_sequence = 0;
        for (offset, step) in (0..).zip(script.split_inclusive(|step| step != '+')) {
            number += u32::from(step.starts_with('+'));
            if step.ends_with(['A', 'C']) {
                let marker = Marker {
                    producer_id: 7,
                    producer_epoch: 0,
                    is_commit: step.ends_with('C'),
                    number: Some(number),
                };
                let written = partition.write_marker(marker, timestamp(offset).cast_unsigned());
                written.await.unwrap();
                number += 1;
                continue;
            }
            let mut batch = BatchBuilder::new();
            if step.ends_with('d') {
                let verified = Verified {
                    epoch: 0,
                    number,
                    at_ms: SystemClock.wall_ms(),
                };
                partition.with_state(|state, _| state.transactions.note_verified(7, verified));
                batch.set_producer(7, 0, sequence);
                batch.set_transactional();
                sequence += 1;
            } else if step.ends_with('i') {
                batch.set_producer(8, 0, other_sequence);
                other_sequence += 1;
            }
            batch.push(timestamp(offset), None, Some(&[0; 500]), &[]);
            assert_eq!(self.append(1, 0, batch.finish()).await, offset);
        }
        pass(5).await;
        self
    }

    /// Restarts the broker with a bit of the batch at `offset` flipped, or flipped back.
    async fn restart_with_flip(&mut self, offset: u64, loses_snapshots: bool) {
        self.kill(&[1]).await;
        // The batch header has the timestamp twice. The bit is in the first record.
        let (fs, needle) = (
            &self.disks[&1],
            [timestamp(offset).to_be_bytes(); 2].concat(),
        );
        let mut flips = 0;
        for path in fs.files() {
            if loses_snapshots && path.extension().is_some_and(|end| end == "sidecar") {
                fs.delete_file(&path).unwrap();
            } else if path.extension().is_some_and(|end| end == "wal")
                && let bytes = fs.read_file(&path).unwrap()
                && let Some(at) = bytes.windows(needle.len()).rposition(|w| w == needle)
            {
                fs.flip_bit(&path, at as u64 + 36, 0).unwrap();
                flips += 1;
            }
        }
        assert_eq!(flips, 1);
        self.boot(&[1]).await;
    }

    async fn is_fetch_corrupt(&self, offset: u64, isolation_level: i8) -> bool {
        let partition = FetchPartition::default()
            .with_fetch_offset(offset.cast_signed())
            .with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default()
            .with_topic(text("t").into())
            .with_partitions(vec![partition]);
        let request = FetchRequest::default()
            .with_isolation_level(isolation_level)
            .with_min_bytes(1)
            .with_max_wait_ms(500)
            .with_max_bytes(1 << 20)
            .with_topics(vec![topic]);
        let (consumer, nothing) = (self.consumer(), MemoryPermit::nothing());
        let (broker, caller) = (
            &consumer.broker,
            (&consumer.caller, fetch::Client::default()),
        );
        let (answer, _) = fetch::handle(broker, caller, (12, request), nothing).await;
        let fetched = &answer.topics[0].partitions[0];
        assert_eq!(fetched.error_code == 0, !fetched.records.is_empty());
        fetched.error_code == ResponseError::CorruptMessage.code()
    }

    async fn skip_damage(&self, drops_in_doubt: bool) -> DamageReport {
        let request =
            ClusterAdminRequest::of(&AdminCommand::Damage(DamageCommand::Skip(SkipDamage {
                id: drops_in_doubt.into(),
                topic: "t".into(),
                partition: 0,
                offsets: 0..u64::MAX,
                dry_run: false,
                drops_in_doubt,
            })));
        loop {
            let response = cluster_admin::handle(
                &self.brokers[&1],
                &sq_security::Principal::anonymous(),
                &request,
            )
            .await;
            let report: DamageReport = response.result().unwrap();
            if report.is_done {
                return report;
            }
            pass(1).await;
        }
    }

    /// A letter for each offset: `a` if aborted, `?` if in doubt, `x` if damaged, and otherwise `.`.
    async fn outcomes(&self) -> String {
        let reader = self.partition(1, 0).try_readable().unwrap();
        let (end, mut letters) = (reader.high_watermark(), String::new());
        assert_eq!(reader.stable_offset(0, end), end);
        for offset in 0..end {
            let is_refused = self.is_fetch_corrupt(offset, 1).await;
            let read = reader.read_annotated(offset, end, 1 << 20).await;
            assert_eq!(is_refused, matches!(read, Err(ReadError::Damaged(_))));
            letters.push(match read {
                Ok(batches) if batches[0].archived.unwrap().aborted_from.is_some() => 'a',
                Ok(_) => '.',
                Err(_) if self.is_fetch_corrupt(offset, 0).await => 'x',
                Err(_) => {
                    assert_eq!(reader.skip_damage(offset).await, Ok(offset + 1));
                    '?'
                }
            });
        }
        letters
    }
}

fn one_broker(is_standalone: bool) -> Cluster {
    Cluster {
        is_standalone,
        ..Cluster::default()
    }
}

#[tokio::test(start_paused = true)]
async fn damage_costs_its_batch_and_the_outcomes_that_it_hides() {
    let _direct = crate::testing::without_forced_journal();
    // Regression: the next commit marker ended an aborted transaction whose own was damaged, and a
    // failover skipped all the markers after a damaged record.
    for (script, damaged, expected, repaired) in [
        ("ddAddC", 2, "??x...", "aa...."),
        ("ddCddA", 2, "??xaa.", "...aa."),
        ("dCdAp", 3, "..?x.", "..a.."),
        ("pdAdAdC", 0, "xa.a...", ".a.a..."),
        ("ddAdC", 0, "xa...", "aa..."),
        ("dpdAdpC", 1, "axa....", "a.a...."),
        ("+dddAp", 1, "axa..", "aaa.."),
        ("+dpdCp", 1, "?x...", "....."),
        ("+diidiAp", 2, "a.xa...", "a..a..."),
        ("+diidAip", 2, "a.xa...", "a..a..."),
        ("+diidCip", 2, "..x....", "......."),
        ("+diAidCp", 2, "?.x....", "a......"),
    ] {
        // A cluster is slow to restart, so a quick run tries it on two of the logs.
        let is_sampled = sq_sim::test_scale(["ddAddC", "pdAdAdC"].contains(&script), true);
        for is_standalone in [true].into_iter().chain(is_sampled.then_some(false)) {
            let mut cluster = one_broker(is_standalone).with_log(script, &[]).await;
            cluster.restart_with_flip(damaged, false).await;
            assert_eq!(cluster.outcomes().await, expected, "{script}");
            // In a cluster, the state now comes from a snapshot.
            cluster.kill(&[1]).await;
            cluster.boot(&[1]).await;
            assert_eq!(cluster.outcomes().await, expected, "{script}");
            cluster.restart_with_flip(damaged, false).await;
            assert_eq!(cluster.outcomes().await, repaired, "{script}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_marker_in_a_sealed_segment_matters_once_the_snapshots_are_lost() {
    let _direct = crate::testing::without_forced_journal();
    let logged = Logged::begin();
    let (script, config) = ("ddAdCpppppp", [("segment.bytes", "2048")]);
    let mut cluster = one_broker(true).with_log(script, &config).await;
    cluster.restart_with_flip(2, false).await;
    assert_eq!(cluster.outcomes().await, "aax........");
    // Deletes the snapshots, and damages a plain record as well.
    cluster.restart_with_flip(5, true).await;
    assert_eq!(cluster.outcomes().await, "??x..x.....");
    assert_eq!(logged.lines_with("producer_id=7 offsets=0..2").len(), 1);
    // The replay wrote a new snapshot.
    cluster.restart_with_flip(5, false).await;
    assert_eq!(cluster.outcomes().await, "??x........");
    cluster.restart_with_flip(2, false).await;
    assert_eq!(cluster.outcomes().await, "aa.........");
}

#[tokio::test(start_paused = true)]
async fn records_in_doubt_are_dropped_only_on_request_and_then_logged_no_more() {
    let _direct = crate::testing::without_forced_journal();
    for is_standalone in [true, false] {
        let logged = Logged::begin();
        let errors = || logged.lines_with("producer_id=7 offsets=0..3").len();
        let mut cluster = one_broker(is_standalone).with_log("+dpdpdCp", &[]).await;
        cluster.restart_with_flip(3, false).await;
        let report = cluster.skip_damage(false).await;
        assert_eq!(report.in_doubt, [0..1, 2..3]);
        assert_eq!(format!("{:?}", report.damaged), "[3..4]");
        assert!(!report.is_given_up);
        assert_eq!(cluster.outcomes().await, "?.?x...");
        assert_eq!(errors(), 1);

        assert!(cluster.skip_damage(true).await.is_given_up);
        cluster.kill(&[1]).await;
        cluster.boot(&[1]).await;
        let report = cluster.skip_damage(false).await;
        assert!(report.damaged.is_empty() && report.in_doubt.is_empty());
        assert_eq!((report.checked, errors()), (0..7, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_marker_in_the_bucket_ends_the_doubt() {
    let _direct = crate::testing::without_forced_journal();
    for is_standalone in [true, false] {
        let cluster = Cluster {
            settings: "remote.upload_interval_ms = 200",
            bucket: Some(sq_remote::MemoryBucket::new(0, Arc::new(SystemClock))),
            ..one_broker(is_standalone)
        };
        let mut cluster = cluster.with_log("ddAddC", &[]).await;
        cluster.restart_with_flip(2, false).await;
        assert_eq!(cluster.outcomes().await, "aa....");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_ends_before_the_transaction_that_follows_a_dropped_abort_marker() {
    for script in ["dAdC", "dAdA"] {
        let cluster = one_broker(true).with_log(script, &[]).await;
        let reader = cluster.partition(1, 0).try_readable().unwrap();
        let mut batches = reader.read_annotated(0, 4, 1 << 20).await.unwrap();
        reader.cut_for_committed(0, &mut batches).unwrap();
        assert_eq!(batches.len(), 4);
        batches.remove(1);
        let aborted = reader.cut_for_committed(0, &mut batches).unwrap();
        assert_eq!((batches.len(), aborted.unwrap().len()), (1, 1));
    }
}
