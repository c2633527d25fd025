//! Keeps the brokers' reports current when no writes do.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::context::Context;
use crate::model::messages::Call;
use crate::model::segment::SegmentKey;

const INTERVAL: Duration = Duration::from_secs(1);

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
