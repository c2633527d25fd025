//! Topic retention.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::DeleteTopicsRequest;
use sq_config::Settings;
use sq_protocol::ResponseError;
use sq_sim::{Clock, DirEntry, FileSystem, OsFileSystem, SystemClock, VirtualClock};

use crate::support::{Batch, Client, TestBroker, block_on, code, name};

const NO_UNDO: (&str, &str) = ("undo.window.ms", "0");

const EARLIEST: i64 = -2;
const LIST_OFFSETS: i16 = 7;
const DELETE_TOPICS: i16 = 3;

/// The thread pool and the network need real time.
async fn a_moment() {
    SystemClock.sleep(Duration::from_millis(2)).await;
}

/// Runs the broker, advancing the clock in small steps, until `holds` is true.
async fn until(clock: &VirtualClock, mut holds: impl AsyncFnMut() -> bool) {
    let mut tries = 0;
    while !holds().await {
        a_moment().await;
        clock.advance(Duration::from_millis(1));
        tries += 1;
        assert!(tries < 5_000, "it never came to that");
    }
}

/// A directory's entries, sorted by name; empty if it is missing.
async fn list(dir: &Path) -> Vec<DirEntry> {
    let fs = OsFileSystem::blocking_pool();
    fs.list_dir(dir).await.unwrap_or_default()
}

fn is(entry: &DirEntry, part: &str) -> bool {
    entry.name.to_str().unwrap().contains(part)
}

/// The segments of a topic's first partition.
async fn segments(topic: &Path) -> Vec<DirEntry> {
    let mut entries = list(&topic.join("0")).await;
    entries.retain(|e| is(e, ".wal"));
    entries
}

/// The remaining directories of deleted topics.
async fn deleted(data_dir: &Path) -> Vec<PathBuf> {
    let mut entries = list(data_dir).await;
    entries.retain(|e| is(e, "@deleted-"));
    entries.iter().map(|e| data_dir.join(&e.name)).collect()
}

async fn earliest(client: &mut Client, topic: &str) -> i64 {
    let found = client.list_offsets(LIST_OFFSETS, topic, EARLIEST).await;
    assert_eq!(found.error_code, 0);
    found.offset
}

#[test]
fn retention_enforces_age_and_size_limits() {
    block_on(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |_| {}).await;
        let mut client = broker.client().await;
        let by_age = [("retention.ms", "600000"), ("segment.bytes", "4096")];
        let by_size = [("retention.bytes", "6000"), ("segment.bytes", "4096")];
        assert_eq!(client.create("aged", 1, &by_age).await, 0);
        assert_eq!(client.create("sized", 1, &by_size).await, 0);
        assert_eq!(client.create("kept", 1, &[]).await, 0);
        let now = i64::try_from(clock.wall_ms()).unwrap();
        for _ in 0..10 {
            for topic in ["aged", "sized", "kept"] {
                let batch = Batch::of(1).sized(1000).at(&[now]);
                client.append(topic, batch.bytes()).await;
            }
        }
        // The check at five minutes enforces the size limit, and the one at ten the age limit.
        clock.advance(Duration::from_mins(5));
        until(&clock, async || earliest(&mut client, "sized").await > 0).await;
        assert_eq!(earliest(&mut client, "aged").await, 0);
        // One extra second, because a record expires only when it is strictly older.
        clock.advance(Duration::from_secs(301));
        until(&clock, async || earliest(&mut client, "aged").await == 10).await;
        // The emptied active segment is deleted by a later check.
        until(&clock, async || {
            clock.advance(Duration::from_mins(1));
            assert_eq!(earliest(&mut client, "aged").await, 10);
            segments(&broker.data_dir().join("aged")).await.is_empty()
        })
        .await;
        assert_eq!(earliest(&mut client, "kept").await, 0);
        let start = earliest(&mut client, "sized").await;
        assert!(start < 10);
        // A segment overruns its cap by a record if the successor is late.
        for (topic, start, files) in [("aged", 10, 0..=0), ("sized", start, 2..=3)] {
            let path = broker.data_dir().join(topic);
            until(&clock, async || {
                files.contains(&segments(&path).await.len())
            })
            .await;
            assert_eq!(client.end(topic).await, 10);
            // Below the start is out of range; the end returns no records.
            let (error, _) = client.fetch(topic, start - 1).await;
            assert_eq!(error, code(ResponseError::OffsetOutOfRange));
            let (error, records) = client.fetch(topic, start).await;
            assert_eq!(
                (error, i64::try_from(records.len()).unwrap()),
                (0, 10 - start)
            );
            assert_eq!(client.fetch(topic, 10).await, (0, vec![]));
        }
        assert!(segments(&broker.data_dir().join("aged")).await.is_empty());
        // Offsets continue even if no segment is left.
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(
            (
                earliest(&mut client, "aged").await,
                client.end("aged").await
            ),
            (10, 10)
        );
        assert_eq!(earliest(&mut client, "sized").await, start);
        assert_eq!(
            client.append("aged", Batch::of(1).at(&[now]).bytes()).await,
            10
        );
        broker.stop().await;
    });
}

/// The number of a topic's segment files whose header marks them as recycled.
async fn written_again(topic: &Path) -> usize {
    let fs = OsFileSystem::blocking_pool();
    let mut again = 0;
    for entry in segments(topic).await {
        // Skip a file that was deleted since the listing.
        let Ok(file) = fs.open(&topic.join("0").join(&entry.name)).await else {
            continue;
        };
        let head = file.read_at(4, 2).await.unwrap();
        again += usize::from(head[..] == [0, 2]);
    }
    again
}

#[test]
fn deleted_segment_files_are_recycled_unless_disabled() {
    for (bytes, is_kept) in [(1 << 20, true), (0, false)] {
        block_on(async {
            let clock = VirtualClock::new();
            let set = |config: &mut Settings| config.spare_segment_bytes = bytes;
            let broker = TestBroker::on(Arc::new(clock.clone()), set).await;
            let mut client = broker.client().await;
            let configs = [
                ("retention.bytes", "6000"),
                ("segment.bytes", "4096"),
                NO_UNDO,
            ];
            assert_eq!(client.create("turns", 1, &configs).await, 0);
            let path = broker.data_dir().join("turns");
            // A file that is still in use when its segment is deleted, such as by a seal job, is
            // not recycled. A busy machine may need several rounds.
            let (mut expected, mut again) = (0, 0);
            for _ in 0..if is_kept { 100 } else { 3 } {
                for _ in 0..12 {
                    let batch = Batch::of(1).sized(1000);
                    assert_eq!(client.append("turns", batch.bytes()).await, expected);
                    expected += 1;
                    a_moment().await;
                    clock.advance(Duration::from_millis(1));
                }
                let start = earliest(&mut client, "turns").await;
                clock.advance(Duration::from_mins(5));
                until(&clock, async || {
                    earliest(&mut client, "turns").await > start
                })
                .await;
                until(&clock, async || segments(&path).await.len() <= 3).await;
                again += written_again(&path).await;
                if again > 0 {
                    break;
                }
            }
            assert_eq!(again > 0, is_kept);
            // A recycled file exposes none of its old records.
            until(&clock, async || {
                let start = earliest(&mut client, "turns").await;
                let (error, records) = client.fetch("turns", start).await;
                (error, start + i64::try_from(records.len()).unwrap()) == (0, expected)
            })
            .await;
            broker.stop().await;
            let mut files = list(&path.join("0")).await;
            files.retain(|e| is(e, ".spare"));
            assert!(files.is_empty(), "a clean stop leaves none");
        });
    }
}

#[test]
fn a_deleted_topic_is_removed_incrementally_across_a_restart() {
    // Regression: unlinking a large segment at once stalled the appends of all other partitions.
    block_on(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |_| {}).await;
        let mut client = broker.client().await;
        assert_eq!(client.create("large", 1, &[NO_UNDO]).await, 0);
        for _ in 0..6 {
            client
                .append("large", Batch::of(1).sized(1_000_000).bytes())
                .await;
        }
        let len = segments(&broker.data_dir().join("large")).await[0].len;
        assert!(len > 5 << 20);
        let request = DeleteTopicsRequest::default().with_topic_names(vec![name("large")]);
        let response = client.call(DELETE_TOPICS, &request).await;
        assert_eq!(response.responses[0].error_code, 0);
        // The clock does not advance, so only the first step runs.
        let mut left = len;
        for _ in 0..5_000 {
            a_moment().await;
            let rest = deleted(broker.data_dir()).await;
            left = segments(&rest[0]).await[0].len;
            if left < len {
                break;
            }
        }
        assert!(left < len && left >= len - (1 << 20), "{left} of {len}");
        // The name is free meanwhile.
        assert_eq!(client.create("large", 1, &[]).await, 0);
        assert_eq!(client.end("large").await, 0);

        let broker = broker.restart().await;
        until(&clock, async || deleted(broker.data_dir()).await.is_empty()).await;
        broker.stop().await;
    });
}

#[test]
fn a_timestamp_in_microseconds_expires_by_its_append_time() {
    block_on(async {
        for restart in [false, true] {
            let clock = VirtualClock::new();
            clock.set_wall_ms(1_700_000_000_000);
            let mut broker = TestBroker::on(Arc::new(clock.clone()), |_| {}).await;
            let mut client = broker.client().await;
            let now = clock.wall_ms().cast_signed();
            let times = [
                ("ahead", now * 2),
                ("max", i64::MAX),
                ("micros", now * 1_000),
            ];
            for (topic, time) in times {
                let settings = [
                    ("retention.ms", "600000"),
                    ("message.timestamp.after.max.ms", "9223372036854775807"),
                ];
                assert_eq!(client.create(topic, 1, &settings).await, 0);
                client.append(topic, Batch::of(0).at(&[time]).bytes()).await;
            }
            if restart {
                broker = broker.restart().await;
                client = broker.client().await;
            }
            for (topic, time) in times {
                assert_eq!(
                    client.list_offsets(LIST_OFFSETS, topic, 0).await.timestamp,
                    time
                );
            }
            clock.advance(Duration::from_mins(11));
            // The first connection has now exceeded its idle timeout.
            client = broker.client().await;
            for topic in ["max", "micros"] {
                until(&clock, async || earliest(&mut client, topic).await == 1).await;
            }
            assert_eq!(earliest(&mut client, "ahead").await, 0);
            broker.stop().await;
        }
    });
}
