//! Compacted topics on one broker, over the wire.

use bytes::Bytes;
use sq_protocol::ResponseError as E;
use sq_protocol::batch::{BatchHeader, Compression, recompress, split};
use sq_sim::{Clock, SystemClock};

use crate::commands;
use crate::process::delete_records;
use crate::support::stateful::{Producer, keyed, words};
use crate::support::{Batch, Client, LIST_OFFSETS, TestBroker, block_on, eventually};

const EAGER: [(&str, &str); 3] = [
    ("segment.bytes", "1024"),
    ("min.cleanable.dirty.ratio", "0"),
    ("retention.ms", "-1"),
];

/// With an undo window, the first pass would wait for it.
const COMPACT_NOW: &str = "cleanup.policy=compact --config undo.window.ms=0";

async fn create(broker: &TestBroker, more: &[(&str, &str)]) -> Client {
    let mut client = broker.client().await;
    assert_eq!(client.create("t", 1, &[&EAGER, more].concat()).await, 0);
    client
}

async fn alter(broker: &TestBroker, setting: &'static str) {
    let (address, line) = (
        broker.address,
        format!("topic alter t --yes --config {setting}"),
    );
    let altered = tokio::task::spawn_blocking(move || commands::sq(address, &line, ""));
    altered.await.unwrap().unwrap();
}

/// A batch that gets a segment of its own, and so seals all earlier records.
fn sealer(timestamp_ms: i64) -> Bytes {
    keyed(&format!("seal={}", ".".repeat(1024)), timestamp_ms).finish()
}

#[test]
fn last_values_survive_unchanged_in_every_codec_and_a_reader_in_a_gap_moves_on() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = create(&broker, &[]).await;
        // Written before the topic is compacted, and without a key.
        client.append("t", Batch::of(1).sized(0).bytes()).await;
        for n in 0..10 {
            let batch = keyed(&format!("a={n} only{n}=1 b={n}"), 2_000 + 10 * n).finish();
            let codec = Compression::from_bits(i16::try_from(n % 5).unwrap()).unwrap();
            client
                .append("t", recompress(&batch, codec, 1 << 20).unwrap())
                .await;
            client.append("t", keyed("a=x b=x", 0).finish()).await;
        }
        client.append("t", sealer(0)).await;
        let mut expected = client.consume("t", 0, false, 1 << 20).await.unwrap();
        expected
            .retain(|record| record.offset % 5 == 2 || record.offset == 0 || record.offset >= 49);
        alter(&broker, COMPACT_NOW).await;
        client.expect_words("t", &words(&expected)).await;

        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(client.list_offsets(LIST_OFFSETS, "t", -2).await.offset, 0);
        // One at a time, because a gap may follow wherever a segment happened to end.
        for codec in 0..5 {
            let fetched = client.fetch_at("t", 2 + 5 * codec, false, 1).await;
            let first = split(fetched.records.unwrap()).next().unwrap();
            let attributes = BatchHeader::parse(&first).unwrap().attributes;
            assert_eq!(i64::from(attributes.0 & 7), codec);
        }
        for offset in 0..52 {
            expected.retain(|record| record.offset >= offset);
            assert_eq!(
                client.consume("t", offset, false, 1).await.unwrap(),
                expected
            );
            // kafkajs needs a new record in every response.
            let records = client
                .fetch_at("t", offset, false, 1)
                .await
                .records
                .unwrap();
            assert!(
                BatchHeader::parse(&split(records).last().unwrap())
                    .unwrap()
                    .last_offset()
                    >= expected[0].offset
            );
        }
        for (timestamp, offset) in [(0, 0), (2_000, 2), (2_042, 27), (2_092, -1), (-3, 47)] {
            assert_eq!(
                client
                    .list_offsets(LIST_OFFSETS, "t", timestamp)
                    .await
                    .offset,
                offset,
                "{timestamp}"
            );
        }
        let refused = client.produce("t", Batch::of(2).bytes()).await;
        assert_eq!(refused.error_code, E::InvalidRecord.code());
        assert!(refused.record_errors.iter().map(|e| e.batch_index).eq(0..2));
        let appended = client.produce("t", keyed("a=y", 0).finish()).await;
        assert_eq!((appended.base_offset, appended.log_start_offset), (52, 0));
        assert_eq!(
            delete_records(&mut client, 5).await.0,
            E::PolicyViolation.code()
        );
    });
}

#[test]
fn aborted_and_open_transactions_displace_nothing() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = create(
            &broker,
            &[("cleanup.policy", "compact"), ("delete.retention.ms", "0")],
        )
        .await;
        let mut producer = Producer::init(&mut client, "p", 1, 60_000).await;
        for (batch, is_commit) in [("a=1 b=1 c=1", true), ("c=2", true), ("a=3 b", false)] {
            producer.send(&mut client, "t", batch).await;
            producer.end(&mut client, is_commit).await;
        }
        producer.send(&mut client, "t", "a=4 c").await;
        client.append("t", sealer(0)).await;
        eventually("the aborted records are removed", async || {
            let all = client.consume("t", 0, false, 1 << 20).await.unwrap();
            words(&all) == "0:a=1 1:b=1 4:c=2 9:a=4 10:c 11:seal="
        })
        .await;
        producer.end(&mut client, true).await;
        client.expect_words("t", "1:b=1 9:a=4 11:seal=").await;
    });
}

#[test]
fn max_compaction_lag_cleans_an_idle_topic_and_an_empty_batch_covers_its_end() {
    block_on(async {
        let broker = TestBroker::start().await;
        let settings = [
            ("cleanup.policy", "compact"),
            ("min.cleanable.dirty.ratio", "1"),
            ("max.compaction.lag.ms", "20"),
            ("delete.retention.ms", "20"),
        ];
        let mut client = create(&broker, &settings).await;
        client.append("t", keyed("a=1 a=2 b=1", 0).finish()).await;
        client.expect_words("t", "1:a=2 2:b=1").await;
        client.append("t", keyed("b", 0).finish()).await;
        client.expect_words("t", "1:a=2").await;
        let last = client.fetch_at("t", 3, false, 1).await.records.unwrap();
        let header = BatchHeader::parse(&last).unwrap();
        assert_eq!((header.record_count, header.last_offset()), (0, 3));
    });
}

#[test]
fn a_response_never_has_two_empty_batches_in_a_row() {
    // Regression: each segment of expired tombstones gave one, and kafka-go panicked.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = create(&broker, &[("delete.retention.ms", "20")]).await;
        for n in 0..6 {
            let tombstone = format!("{n:0600}");
            client.append("t", keyed(&tombstone, 0).finish()).await;
        }
        client.append("t", sealer(0)).await;
        alter(&broker, COMPACT_NOW).await;
        client.expect_words("t", "6:seal=").await;
        for (offset, is_committed) in [(0, false), (0, true), (3, false)] {
            let fetched = client.fetch_at("t", offset, is_committed, 1 << 20).await;
            let batches: Vec<_> = split(fetched.records.unwrap())
                .map(|batch| BatchHeader::parse(&batch).unwrap())
                .map(|header| (header.record_count, header.last_offset()))
                .collect();
            // A later pass may have merged the empty segments into the next one.
            assert!(
                matches!(batches[..], [(0, _), (1, 6)] | [(1, 6)]),
                "{batches:?}"
            );
        }
    });
}

#[test]
fn deletion_and_retention_trim_compacted_records() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = create(&broker, &[("cleanup.policy", "compact,delete")]).await;
        let now_ms = SystemClock.wall_ms().cast_signed();
        for (batch, timestamp_ms) in [("a=1 b=1 c=1 x=1", 0), ("d=1", 0), ("e=1 x=2", now_ms)] {
            client
                .append("t", keyed(batch, timestamp_ms).finish())
                .await;
        }
        client.append("t", sealer(now_ms)).await;
        client
            .expect_words("t", "0:a=1 1:b=1 2:c=1 4:d=1 5:e=1 6:x=2 7:seal=")
            .await;
        assert_eq!(delete_records(&mut client, 2).await, (0, 2));
        assert_eq!(client.fetch("t", 1).await.0, E::OffsetOutOfRange.code());

        let broker = broker.restart().await;
        let mut client = broker.client().await;
        client.append("t", sealer(now_ms)).await;
        client
            .expect_words("t", "2:c=1 4:d=1 5:e=1 6:x=2 7:seal= 8:seal=")
            .await;
        // One merged segment holds both the old and the new records.
        alter(&broker, "retention.ms=3600000").await;
        client
            .expect_words("t", "5:e=1 6:x=2 7:seal= 8:seal=")
            .await;
        alter(&broker, "retention.bytes=0").await;
        // Offset 7 may share the active segment, which retention by size keeps.
        eventually("the archive is trimmed", async || {
            client.list_offsets(9, "t", -2).await.offset >= 7
        })
        .await;
        let is_archived =
            |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name() != "catalog";
        #[expect(clippy::disallowed_methods, reason = "inspects a real directory")]
        let has_files = || {
            std::fs::read_dir(broker.data_dir().join("@segments"))
                .unwrap()
                .any(is_archived)
        };
        assert!(has_files(), "the undo window holds the records");
        alter(&broker, "undo.window.ms=0").await;
        eventually("the files are deleted", async || !has_files()).await;
    });
}
