//! The size of the metadata, how far it may grow, and its feature level.

use sq_meta::FEATURE_LEVEL;
use sq_meta::codec::snapshot;

use super::Scrape;
use crate::broker::Broker;

/// The decoded state takes up to five times its snapshot, of which three copies exist during a write.
const MEMORY_PER_BYTE: u64 = 8;
const ASSUMED_MEMORY_BYTES: u64 = 1 << 30;

/// The stored snapshot would not do, because it may be thousands of changes old.
pub(super) async fn measure(broker: &Broker) -> Option<usize> {
    let state = broker.meta.applied();
    broker
        .decoding
        .run(move || snapshot::encoded_len(&state))
        .await
}

impl Scrape<'_> {
    pub(super) fn metadata(&mut self, bytes: Option<usize>) {
        let (broker, out) = (self.broker, &mut self.out);
        if let Some(bytes) = bytes {
            out.gauge(
                "metadata_bytes",
                "Size of the metadata as a snapshot",
                bytes,
            );
        }
        out.gauge(
            "metadata_capacity_bytes",
            "The metadata size that this broker's memory allows",
            broker.settings.memory_bytes.unwrap_or(ASSUMED_MEMORY_BYTES) / MEMORY_PER_BYTE,
        );
        let upgrade = [
            env!("CARGO_PKG_VERSION").to_owned(),
            broker.identity.cluster_id.clone(),
        ];
        out.gauges(
            "upgrade_open",
            "Whether the upgrade to this broker's version has yet to be finalized",
            ["version", "cluster_id"],
            [(
                upgrade,
                u64::from(broker.meta.feature_level() < FEATURE_LEVEL),
            )],
        );
        out.gauge(
            "partitions",
            "Partitions in the cluster, without internal ones",
            broker.topics.current().partitions(),
        );
    }
}
