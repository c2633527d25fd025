//! Keeps the brokers' reports about themselves current.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::BrokerId;
use sq_sim::CollectMap;
use sq_sim::task::timeout;

use super::repair::Repair;
use crate::context::Context;
use crate::membership::timings::micros;
use crate::model::messages::Call;
use crate::model::meter::Meter;
use crate::model::room::RoomWait;
use crate::model::segment::SegmentKey;
use crate::model::usage::Usage;

const INTERVAL: Duration = Duration::from_secs(1);
const USAGE_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn poll_peers(context: Arc<Context>) {
    loop {
        let (me, health) = (context.cluster.id(), context.health());
        let peers = health.brokers.keys().copied();
        let peers = peers.filter(|peer| *peer != me && health.is_alive(*peer));
        let began = context.node.now();
        let round_trips = join_all(peers.map(|peer| poll(&context, peer))).await;
        let round_trips = round_trips.into_iter().flatten().collect_map();
        context.cluster.report_round_trips(round_trips);
        let left = (began + INTERVAL).saturating_sub(context.node.now());
        context.clock.sleep(left).await;
    }
}

/// Returns the peer and the round trip in microseconds, up to the interval.
async fn poll(context: &Arc<Context>, peer: BrokerId) -> Option<(u32, u64)> {
    let began = context.node.now();
    // A roll of an unknown segment does nothing, but its response carries the peer's report.
    let call = context.call(peer, SegmentKey::default(), &Call::Roll(()));
    timeout(&*context.clock, INTERVAL, call)
        .await
        .transpose()
        .ok()?;
    Some((peer.0, micros(context.node.now().saturating_sub(began))))
}

/// Notices when a full disk has room again. No append would, since leaders avoid a full broker.
pub(super) async fn restore_reserve(context: Arc<Context>) {
    while let Some(reserve) = &context.reserve {
        context.clock.sleep(INTERVAL).await;
        let _ = reserve.restore().await;
    }
}

/// Measures what the heartbeats report.
pub(super) async fn measure_usage(context: Arc<Context>, repair: Arc<Repair>) {
    let store = &repair.store;
    let (mut usage, mut meter) = (Usage::default(), Meter::new(context.node.now()));
    let mut room = RoomWait::default();
    loop {
        if let Some((total_bytes, free_bytes)) = store.space().await {
            usage.set_space(total_bytes, free_bytes);
        }
        let now = context.node.now();
        usage.room_wait_seconds = room.update(now, &usage, context.own_report().is_full);
        meter.add(now, store.totals.appended.swap(0, Relaxed));
        usage.write_bytes_per_second = meter.bytes_per_second(now);
        usage.stored_bytes = store.totals.stored.load(Relaxed);
        usage.copying = *repair.copying.lock();
        usage.unreplaced = *repair.unreplaced.lock();
        let unverified = store.unverified_count();
        context.unverified_replicas.store(unverified, Relaxed);
        let is_intact = unverified == 0 && store.totals.checked_damage() == Some(0);
        context.may_lack_replicas.store(!is_intact, Relaxed);
        // Until then the broker would look empty, and the others keep its last report.
        if repair.is_measured.load(Relaxed) {
            context.cluster.report_usage(usage);
        }
        context.clock.sleep(USAGE_INTERVAL).await;
    }
}
