//! Keeps the brokers' reports about themselves current.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use sq_sim::FileSystem;

use super::repair::Repair;
use crate::context::Context;
use crate::model::messages::Call;
use crate::model::meter::Meter;
use crate::model::segment::SegmentKey;
use crate::model::usage::Usage;

const INTERVAL: Duration = Duration::from_secs(1);
const USAGE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn poll_peers(context: Arc<Context>) {
    loop {
        let (me, health) = (context.cluster.id(), context.health());
        let peers = health.brokers.keys().copied();
        // A roll of an unknown segment does nothing, but its response carries the peer's report.
        let calls = peers
            .filter(|peer| *peer != me && health.is_alive(*peer))
            .map(|peer| context.call(peer, SegmentKey::default(), &Call::Roll(())));
        context.within(INTERVAL, join_all(calls)).await;
        context.clock.sleep(INTERVAL).await;
    }
}

/// Notices when a full disk has room again. No append would, since leaders avoid a full broker.
pub(super) async fn restore_reserve(context: Arc<Context>) {
    while let Some(reserve) = &context.reserve {
        context.clock.sleep(INTERVAL).await;
        let _ = reserve.restore().await;
    }
}

/// Measures what the heartbeats report.
pub(super) async fn measure_usage<F: FileSystem>(context: Arc<Context>, repair: Arc<Repair<F>>) {
    let store = &repair.store;
    let (mut usage, mut meter) = (Usage::default(), Meter::new(context.node.now()));
    loop {
        if let Some((total_bytes, free_bytes)) = store.space().await {
            usage.set_space(total_bytes, free_bytes);
        }
        let now = context.node.now();
        meter.add(now, store.totals.appended.swap(0, Relaxed));
        usage.write_bytes_per_second = meter.bytes_per_second(now);
        usage.stored_bytes = store.totals.stored.load(Relaxed);
        usage.copying = *repair.copying.lock();
        // Until then the broker would look empty, and the others keep its last report.
        if repair.is_measured.load(Relaxed) {
            context.cluster.report_usage(usage);
        }
        context.clock.sleep(USAGE_INTERVAL).await;
    }
}
