//! Producer state recovery and its read cost.

use std::path::Path;
use std::time::Duration;

use sq_config::Settings;
use sq_partition::{AppendError, NewBatch};
use sq_protocol::batch::BatchHeader;
use sq_sim::{InMemoryFileSystem, OpKind, VirtualClock};

use super::Topic;
use super::tests::new_topic;
use crate::testing::{Stop, batch, block_on, broker, disk, pass};

const SEGMENT: &str = "/data/t/0/00000000000000000000.wal";

/// The bytes between recovery points.
const INTERVAL: u64 = 5_000;

/// Appends a producer's batch of one record.
async fn send(topic: &Topic, producer: i64, sequence: i32) -> Result<u64, AppendError> {
    let bytes = batch(Some((producer, 0, sequence)), 1, 100);
    let header = BatchHeader::parse(&bytes).unwrap();
    let partition = topic.partition(0).unwrap();
    let pending = partition.submit(NewBatch::new(bytes, &header)).await?;
    Ok(pending.committed().await?.base_offset)
}

/// The segment's size up to the end of its last record.
fn written(fs: &InMemoryFileSystem) -> u64 {
    let file = fs.read_file(SEGMENT).unwrap();
    file.iter().rposition(|byte| *byte != 0).unwrap() as u64
}

#[test]
fn startup_restores_producers_and_scans_only_from_the_recovery_point() {
    let _direct = crate::testing::without_forced_journal();
    // Regression: start-up read every active segment in full, up to 1 GiB each, to rebuild producer state.
    for stop in [None].into_iter().chain(Stop::ALL.map(Some)) {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let set = |config: &mut Settings| {
                config.recovery_point_bytes = INTERVAL;
                config.topic.segment_bytes = 1 << 20;
            };
            let first = broker(&fs, &clock, set).await;
            let topic = first.topics.create(new_topic("t")).await.unwrap();
            // This producer's only batch precedes every recovery point.
            assert_eq!(send(&topic, 1, 0).await, Ok(0));
            for n in 0..300 {
                assert_eq!(
                    send(&topic, 2, n).await,
                    Ok(u64::from(n.cast_unsigned()) + 1)
                );
            }
            pass(&clock, Duration::from_secs(1)).await;
            match stop {
                None => assert_eq!(first.close().await, 0),
                Some(stop) => stop.strike(&fs),
            }
            drop((topic, first));
            let bytes = written(&fs);
            assert!(bytes > 10 * INTERVAL);
            fs.take_trace();

            let second = broker(&fs, &clock, set).await;
            let current = second.topics.current();
            let topic = current.by_name("t").unwrap();
            topic.partition(0).unwrap().reader().await.unwrap();
            let trace = fs.take_trace();
            let of_log = |path: &Path| path == Path::new(SEGMENT);
            let reads = trace
                .iter()
                .filter(|op| op.kind == OpKind::ReadAt && of_log(&op.path));
            let read: u64 = reads
                .map(|op| op.len.min(bytes.saturating_sub(op.offset)))
                .sum();
            // A power loss may lose the last recovery point, leaving the previous one.
            assert!(read < 4 * INTERVAL, "{stop:?}: {read} of {bytes} bytes");

            assert_eq!(send(topic, 1, 0).await, Ok(0), "{stop:?}");
            for n in 295..300 {
                assert_eq!(
                    send(topic, 2, n).await,
                    Ok(u64::from(n.cast_unsigned()) + 1),
                    "{stop:?}"
                );
            }
            assert_eq!(send(topic, 1, 1).await, Ok(301), "{stop:?}");
            assert_eq!(send(topic, 2, 300).await, Ok(302), "{stop:?}");
            let gap = send(topic, 2, 305).await;
            assert!(
                matches!(gap, Err(AppendError::OutOfOrder { .. })),
                "{stop:?}"
            );
        });
    }
}
