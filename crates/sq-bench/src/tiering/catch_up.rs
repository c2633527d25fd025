//! A consumer that reads what only the bucket has, compared with a download of the same objects.

use anyhow::{Result, ensure};

use super::topic::{NO_LOCAL_COPY, Topic};
use super::{Bench, GIGABYTE};
use crate::pairs::Pairs;
use crate::stats::{float, median, per_second};
use crate::table::{Row, Target, Unit};
use crate::time::now;

const GETS: &str = "sq_remote_operations_total{operation=\"get\"}";
const DOWNLOADED: &str = "sq_remote_downloaded_bytes_total";

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let one = measure(bench, 1, "1 partition")?;
    let many = measure(bench, 64, "64 partitions")?;
    Ok([one, many].concat())
}

fn measure(bench: &Bench<'_>, partitions: i32, name: &str) -> Result<[Row; 2]> {
    let mut topic = Topic::tiered(bench, partitions, NO_LOCAL_COPY)?;
    topic.fill_bucket(bench.scale(8 << 20, GIGABYTE))?;
    let (objects, stored) = (
        topic.folder()?.objects()?,
        topic.metric("sq_remote_stored_bytes")?,
    );
    let (mut speeds, mut gets, mut amplification) = (Pairs::default(), Vec::new(), Vec::new());
    for _ in 0..bench.rounds() {
        topic = topic.restart()?;
        let end = topic.end_offset()?;
        speeds.measure([true, false], |is_consumer| {
            if !is_consumer {
                return topic.folder()?.download(&objects);
            }
            let before = (topic.metric(GETS)?, topic.metric(DOWNLOADED)?);
            let began = now();
            let bytes = topic.read(end)?;
            let took = now() - began;
            let downloaded = topic.metric(DOWNLOADED)? - before.1;
            ensure!(
                downloaded >= float(bytes),
                "only {downloaded} of {bytes} bytes came from the bucket"
            );
            gets.push((topic.metric(GETS)? - before.0) * float(4 << 20) / float(bytes));
            amplification.push(downloaded / float(bytes));
            Ok(per_second(bytes, took) / 1e6)
        })?;
    }
    let speed = format!("catch-up, {name}: raw fetches / plain download");
    Ok([
        speeds
            .row(&speed, Unit::MegabytesPerSecond, Target::AtLeast(0.6))
            .note(format!(
                "{:.0} MB in {} objects",
                stored / 1e6,
                objects.len()
            )),
        Row::new(format!("catch-up, {name}: GETs per 4 MiB read"))
            .judge(median(gets), Unit::Times, Target::AtMost(1.0))
            .note(format!(
                "{:.2} bytes downloaded per byte read",
                median(amplification)
            )),
    ])
}
