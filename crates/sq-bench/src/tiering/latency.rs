//! Producer latency at a steady load, with a bucket and without.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::Bench;
use super::topic::{RECORD_BYTES, Topic};
use crate::pairs::Pairs;
use crate::stats::{Latencies, Summary, median};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};

const REQUEST_RECORDS: u32 = 32;
const UPLOADED: &str = "sq_remote_uploaded_bytes_total";

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (mut p99, mut tiered_p50, mut untiered_p50) = (Pairs::default(), Vec::new(), Vec::new());
    let mut uploaded = Vec::new();
    let warm_up = bench.scale(Duration::from_millis(100), Duration::from_secs(1));
    for _ in 0..bench.rounds() {
        p99.measure([true, false], |is_tiered| {
            if !is_tiered {
                let mut topic = Topic::untiered(bench)?;
                send_for(bench, &mut topic, warm_up)?;
                let summary = send_for(bench, &mut topic, bench.period())?;
                untiered_p50.push(summary.p50);
                return Ok(summary.p99);
            }
            let mut topic =
                Topic::tiered(bench, 1, bench.scale("remote.upload_interval_ms = 200", ""))?;
            send_for(bench, &mut topic, warm_up)?;
            let before = topic.metric(UPLOADED)?;
            let summary = send_for(bench, &mut topic, bench.period())?;
            let bytes = topic.metric(UPLOADED)? - before;
            // Killing the broker during an upload would leave its parts in the bucket.
            topic.back_up()?;
            ensure!(
                bytes > 0.0,
                "nothing was uploaded in a round; raise --seconds or --rate"
            );
            uploaded.push(bytes / 1e6);
            tiered_p50.push(summary.p50);
            Ok(summary.p99)
        })?;
    }
    let p50 = Pairs(tiered_p50.into_iter().zip(untiered_p50).collect());
    let name = format!("produce at {} MB/s, tiered / untiered", bench.args.rate);
    let row = |pairs: &Pairs, quantile| {
        pairs.row(
            &format!("{name}: {quantile}"),
            Unit::Microseconds,
            Target::AtMost(1.2),
        )
    };
    let ratios: Vec<_> = p99
        .0
        .iter()
        .map(|(tiered, untiered)| format!("{:.2}", tiered / untiered))
        .collect();
    let produced = f64::from(bench.args.rate) * bench.period().as_secs_f64();
    Ok(vec![
        row(&p50, "p50").note(format!(
            "per round, {produced:.0} MB produced and {:.0} MB uploaded",
            median(uploaded)
        )),
        row(&p99, "p99").note(format!("by round {}", ratios.join(", "))),
    ])
}

/// Sends requests on a fixed schedule. One that is held up by its predecessor is timed from when it
/// was due, so that a stall counts for every request that it delays.
fn send_for(bench: &Bench<'_>, topic: &mut Topic<'_>, duration: Duration) -> Result<Summary> {
    let request = topic.request(REQUEST_RECORDS)?;
    let interval = Duration::from_micros((REQUEST_RECORDS * RECORD_BYTES).into()) / bench.args.rate;
    let (mut latencies, began) = (Latencies::new()?, now());
    let mut due = began;
    while due < began + duration {
        let (mut from, early) = (due, due.saturating_duration_since(now()));
        if !early.is_zero() {
            sleep(early);
            from = now();
        }
        topic.connection.produce(&request)?;
        latencies.record(now() - from);
        due += interval;
    }
    Ok(latencies.summary())
}
