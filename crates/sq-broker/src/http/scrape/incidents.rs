//! This broker's reactions to failures in its cluster.

use std::collections::BTreeMap;

use sq_meta::BrokerId;
use sq_replication::Replicator;
use sq_replication::membership::Cluster;

use super::Scrape;

impl Scrape<'_> {
    pub(super) fn incidents(&mut self) {
        let meta = &self.broker.meta;
        let (counts, skipped) = (meta.of_cluster(Cluster::incidents), meta.possible_losses());
        let handovers = meta.of_replicas(Replicator::handovers);
        let unsynced = self.broker.topics.fs().cached_bytes();
        let out = &mut self.out;
        let help = "Partitions that went on although they may have lost acknowledged records";
        out.counter("possible_losses", help, counts.possible_losses + skipped);
        let help = "Bytes of cached writes that are acknowledged and not synced yet";
        out.gauge("unsynced_bytes", help, unsynced);
        let help = "Failovers of partitions that this broker proposed as the controller";
        out.counter("failovers", help, counts.failovers);
        let help = "Leaderships given up because no append committed";
        out.counter("leader_resignations", help, counts.resignations);
        let help = "Partitions that this broker handed over to a prepared leader";
        out.counter("handovers", help, handovers);
        let help = "Handovers that this broker began, and that became failovers";
        out.counter("handover_fallbacks", help, counts.handover_fallbacks);
        let help = "Sessions that ended for lack of a controller";
        out.counter("session_expirations", help, counts.session_expirations);
        let help = "Stalls of this member's disk, metadata or threads";
        out.counter("stalls", help, counts.stalls);
        // Every broker has a series, or Prometheus would miss its first increase.
        let rows = |counts: BTreeMap<BrokerId, u64>| {
            let row = move |id: BrokerId| ([id.to_string()], counts.get(&id).copied().unwrap_or(0));
            self.cluster.brokers().map(row)
        };
        let help = "Times that this broker began to avoid a broker after a failed replica write";
        out.counters(
            "replica_failures",
            help,
            ["peer"],
            rows(counts.replica_failures),
        );
        let help = "Times that this broker saw a broker go down";
        out.counters("broker_departures", help, ["peer"], rows(counts.departures));
    }
}
