//! A disk with limited latency, IOPS and bandwidth, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, DiskLimits, FileSystem, InMemoryFileSystem, SystemClock};

use crate::{b, durable_file, p};

/// A request takes 5 ms after its turn, which lasts 10 ms or 1 ms for every 10 bytes.
fn disk() -> InMemoryFileSystem {
    let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    fs.set_limits(Some(DiskLimits {
        latency: Duration::from_millis(5),
        iops: 100,
        bytes_per_second: 10_000,
    }));
    fs
}

async fn millis<E: std::fmt::Debug>(operation: impl Future<Output = Result<(), E>>) -> u128 {
    let began = SystemClock.now();
    operation.await.unwrap();
    (SystemClock.now() - began).as_millis()
}

#[tokio::test(start_paused = true)]
async fn requests_take_turns_and_their_latencies_overlap() {
    let fs = disk();
    let sync = || millis(fs.sync_dir(p("/")));
    let mut took: [u128; 3] = tokio::join!(sync(), sync(), sync()).into();
    took.sort_unstable();
    assert_eq!(took, [15, 25, 35]);
    fs.set_limits(None);
    assert_eq!(sync().await, 0);
}

#[tokio::test(start_paused = true)]
async fn bytes_are_charged_once_when_they_reach_the_disk() {
    let (file, data) = (durable_file(&disk(), "/a", b"").await, b(&[1; 1000]));
    assert_eq!(millis(file.write_at(0, &data)).await, 0);
    assert_eq!(millis(file.sync_data()).await, 105);
    assert_eq!(millis(file.write_direct_at(0, &data)).await, 105);
    assert_eq!(millis(file.sync_data()).await, 15);
    assert_eq!(millis(file.write_and_sync_at(0, &data)).await, 105);
    assert_eq!(millis(file.zero_range(0, 1000)).await, 105);
}
