//! What a tiered topic costs at rest: requests to the bucket, and the broker's memory.

use std::time::Duration;

use anyhow::Result;

use super::topic::{NO_LOCAL_COPY, RECORD_BYTES, Topic};
use super::{Bench, GIGABYTE};
use crate::machine::Memory;
use crate::pairs::Pairs;
use crate::table::{Row, Target, Unit};
use crate::time::sleep;

/// An idle broker still lists and reads, to notice a lost object or another writer.
const WRITES: [&str; 2] = [
    "sq_remote_operations_total{operation=\"put\"}",
    "sq_remote_operations_total{operation=\"delete\"}",
];
const SHORT_INTERVALS: &str = "remote.upload_interval_ms = 100\nremote.manifest_interval_ms = 100\nremote.delete_delay_ms = 200\n";
/// Several delete delays. Garbage collection has settled after this long without a write.
const QUIET: Duration = Duration::from_secs(2);
const MAX_QUIET_CHECKS: u32 = 15;
const MIB: f64 = 1_048_576.0;

pub(super) fn idle(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let mut topic = Topic::tiered(bench, 4, &format!("{NO_LOCAL_COPY}{SHORT_INTERVALS}"))?;
    topic.fill_bucket(bench.scale(2 << 20, 64 << 20))?;
    let writes = || -> Result<f64> { WRITES.iter().map(|name| topic.metric(name)).sum() };
    let operations_in = |duration| {
        let before = writes()?;
        sleep(duration);
        anyhow::Ok(writes()? - before)
    };
    // A broker that never settles is measured anyway, and misses the target.
    for _ in 0..MAX_QUIET_CHECKS {
        if operations_in(QUIET)? < 1.0 {
            break;
        }
    }
    let operations = operations_in(bench.period())?;
    let earlier = writes()? - operations;
    let row = Row::new(format!(
        "idle for {} s: writes and deletions in the bucket",
        bench.period().as_secs()
    ))
    .figure(operations, Unit::Count)
    .judge(operations, Unit::Count, Target::AtMost(0.0));
    Ok(vec![row.note(format!("{earlier} before it was idle"))])
}

struct Footprint {
    tiered: Memory,
    read: Memory,
    cache_mib: f64,
}

pub(super) fn memory(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let gigabytes = bench.scale(2, bench.args.gigabytes);
    // Each has a new broker, or the first read would fill the cache for the second.
    let (small, large) = (footprint(bench, 1)?, footprint(bench, gigabytes)?);
    let row = |when: &str, large: Memory, small: Memory, cache: &str| {
        let name = format!("memory, {gigabytes} GB / 1 GB: {when}");
        Pairs(vec![(large.now_mib, small.now_mib)])
            .row(&name, Unit::Mebibytes, Target::AtMost(1.1))
            .note(format!(
                "peak {:.0} / {:.0} MiB{cache}",
                large.peak_mib, small.peak_mib
            ))
    };
    let cache = format!(
        "; cache {:.0} / {:.0} MiB",
        large.cache_mib, small.cache_mib
    );
    Ok(vec![
        row("after tiering", large.tiered, small.tiered, ""),
        row("with a full cache", large.read, small.read, &cache),
    ])
}

fn footprint(bench: &Bench<'_>, gigabytes: u32) -> Result<Footprint> {
    let cache_bytes: u64 = bench.scale(2 << 20, 256 << 20);
    let mut topic = Topic::tiered(
        bench,
        1,
        &format!("{NO_LOCAL_COPY}remote.cache_bytes = {cache_bytes}\n"),
    )?;
    let pid = topic.broker.pid();
    let settled = || {
        sleep(bench.scale(Duration::ZERO, Duration::from_secs(2)));
        pid.memory()
    };
    // The steps bound the broker's disk use if the bucket is slower than the producer.
    for _ in 0..gigabytes {
        topic.fill_bucket(bench.scale(8 << 20, GIGABYTE))?;
    }
    let tiered = settled()?;
    topic.read(2 * cache_bytes / u64::from(RECORD_BYTES))?;
    Ok(Footprint {
        tiered,
        read: settled()?,
        cache_mib: topic.metric("sq_remote_cache_bytes")? / MIB,
    })
}
