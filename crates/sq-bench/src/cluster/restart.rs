//! The write pause of a rolling restart: the event `restart` under the load of the failover jobs.

use anyhow::Result;

use super::Bench;
use super::brokers::BROKERS;
use super::failover::{PARTITIONS, rows};
use crate::events::{self, Event, Plan};
use crate::librdkafka::{RETRYING, Setting};
use crate::table::Row;

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let plan = Plan {
        brokers: BROKERS.try_into()?,
        partitions: PARTITIONS,
        rate: 1_000,
        client_settings: RETRYING.map(Setting::from).into(),
        // Segments are preallocated, and all replicas share one disk.
        settings: vec![format!("topic.segment.bytes = {}", 64 << 20)],
        ..Plan::new(Event::Restart, &bench.sq)
    };
    rows(bench, "rolling restart", 300.0, || {
        let outcome = events::measure(&plan, bench.run.dir())?;
        Ok((outcome.pause_ms(), outcome.failed_deliveries()))
    })
}
