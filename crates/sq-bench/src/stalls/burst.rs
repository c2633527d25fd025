//! All partitions roll together: the event `rolls`, on the local disk with slow syncs.

use std::time::Duration;

use anyhow::Result;

use super::Bench;
use crate::cluster::brokers::BROKERS;
use crate::events::{self, Event, Plan};
use crate::librdkafka::{RETRYING, Setting};
use crate::table::Row;

pub(super) fn run(bench: &Bench<'_>, is_cluster: bool) -> Result<Vec<Row>> {
    let args = bench.args;
    let records = args.segment_records * u64::try_from(args.partitions)?;
    let filled = Duration::from_secs(records) / args.rate;
    let rest = Duration::from_secs((args.seconds / 3).into());
    // Each record is a request, and idempotence would allow only five of them in flight.
    let settings = RETRYING
        .into_iter()
        .filter(|(key, _)| *key != "enable.idempotence");
    let plan = Plan {
        brokers: if is_cluster { BROKERS.try_into()? } else { 1 },
        partitions: args.partitions,
        rate: args.rate,
        client_settings: settings.map(Setting::from).collect(),
        // Segments are preallocated, and all replicas share one disk.
        settings: vec![format!("topic.segment.bytes = {}", 1 << 20)],
        warm_up: filled.saturating_sub(rest),
        rest,
        limit: Duration::from_secs(args.seconds.into()),
        ..Plan::new(Event::Rolls, bench.sq)
    };
    let delay = || bench.syncs.delay(None, Duration::from_millis(args.sync_ms));
    Ok(events::measure_with(&plan, bench.run.dir(), delay)?.rows(&plan))
}
