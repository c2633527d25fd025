//! `/metrics`: the recorded metrics, and gauges read from the broker's state.

mod clients;
mod groups;
mod incidents;
mod metadata;
mod process;
mod shares;
mod traffic;
mod undo;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prometheus_client::metrics::gauge::ConstGauge;
use sq_meta::MemberState;
use sq_replication::membership::{Cluster, Quorum};
use sq_replication::{Racks, Replicator};

use super::health::{ClusterView, Health};
use super::inspector::{Inspector, Query, Usage};
use super::login::Viewer;
use crate::broker::Broker;
use crate::metrics::Exposition;

pub(super) async fn collect(inspector: &Arc<Inspector>, viewer: &Viewer<'_>) -> Exposition {
    let broker = &*inspector.broker;
    let groups = async {
        let mut groups = inspector
            .in_time(inspector.local_groups(None))
            .await
            .unwrap_or_default();
        let mut lags = broker.lag.measure(&groups).await;
        lags.retain_mut(|group| viewer.filter_lag(group));
        groups.retain_mut(|group| viewer.filter_group(group));
        inspector.measure_shares(&mut groups).await;
        (lags, groups)
    };
    let newer_metadata = async {
        let state = broker.meta.applied().keep();
        broker.topics.data_dir().newer_metadata(&state).await
    };
    let ((lags, groups), usage, quorum, transactions, set_aside, newer_metadata, journal_disk) = tokio::join!(
        groups,
        inspector.ask::<Usage>(broker.meta.broker(), &Query::Usage),
        inspector.in_time(broker.meta.quorum()),
        inspector.in_time(broker.transaction_summary()),
        inspector.in_time(broker.set_aside_count()),
        inspector.in_time(newer_metadata),
        inspector.in_time(broker.journal_disk_space()),
    );
    let metadata_bytes = inspector.in_time(metadata::measure(broker)).await;
    let mut scrape = Scrape {
        broker,
        cluster: ClusterView::of(broker),
        out: Exposition::new(),
        omitted: 0,
    };
    scrape.broker();
    scrape.connections();
    if viewer.sees_cluster() {
        scrape.clients();
    }
    scrape.journal(journal_disk.flatten());
    scrape.scheduling();
    scrape.partitions();
    scrape.balancing();
    scrape.shortfall();
    scrape.slowness();
    scrape.incidents();
    scrape.compaction();
    scrape.tiering();
    scrape.undo(viewer);
    scrape.traffic(viewer);
    crate::metrics::tasks::export(&*broker.clock, &mut scrape.out);
    let mirrors = broker.mirrors.gauges();
    crate::metrics::certificates::export(&broker.security, &mirrors, &mut scrape.out);
    crate::metrics::mirrors::export(&mirrors, &mut scrape.out);
    if let Some((open, oldest_ms)) = transactions {
        scrape.transactions(open, oldest_ms);
    }
    scrape.raft(quorum.flatten());
    scrape.metadata(metadata_bytes.flatten());
    scrape.groups(&lags);
    scrape.shares(&groups);
    if let Some(usage) = usage {
        scrape.storage(usage, viewer);
    }
    if let Some(count) = set_aside.flatten() {
        let help = "Replicas and directories that the metadata did not list, plus one while deletions are paused";
        scrape.out.gauge("set_aside_directories", help, count);
    }
    if let Some(Ok(copies)) = newer_metadata {
        let help = "Copies of the metadata here that are newer than the one that the quorum was recovered from";
        scrape
            .out
            .gauge("newer_metadata_copies", help, copies.len());
    }
    scrape.out.gauge(
        "retention_conflicts",
        "Settings for which this broker applies another broker's longer retention",
        broker.topics.dynamic.conflicts(),
    );
    scrape.out.gauge(
        "omitted_series",
        "Series beyond http.max_series",
        scrape.omitted,
    );
    scrape.out
}

struct Scrape<'a> {
    broker: &'a Broker,
    cluster: ClusterView,
    out: Exposition,
    omitted: usize,
}

impl Scrape<'_> {
    fn broker(&mut self) {
        let (broker, out) = (self.broker, &mut self.out);
        let identity = [
            env!("CARGO_PKG_VERSION").to_owned(),
            broker.identity.cluster_id.clone(),
            broker.identity.broker_id.to_string(),
        ];
        out.gauges(
            "broker_info",
            "The broker's identity",
            ["version", "cluster_id", "broker"],
            [(identity, 1)],
        );
        if let Some(metrics) = &broker.metrics {
            metrics.export(out);
            process::export(metrics.started_ms, out);
        }
        out.counter(
            "authentication_failures",
            "Failed logins",
            broker.security.failed_logins(),
        );
        out.counter(
            "authorization_denials",
            "Operations denied by ACLs",
            broker.security.denials(),
        );
        out.counter(
            "scrub_damage",
            "Damaged ranges found in standalone logs",
            broker.damage_found(),
        );
        let damaged = broker.meta.of_replicas(Replicator::damaged_replicas);
        out.gauge(
            "damaged_replicas",
            "Local replicas awaiting repair",
            damaged,
        );
        out.gauge(
            "unverified_replicas",
            "Local replicas that may be short after the loss of the journal or of cached writes",
            broker.meta.of_replicas(Replicator::unverified_replicas),
        );
        let queued = broker.meta.of_replicas(Replicator::queued_partitions);
        let kinds = ["first_append", "failure_roll", "election"];
        let queued = kinds.into_iter().zip(queued);
        out.gauges(
            "queued_partitions",
            "Partitions that wait for their turn",
            ["work"],
            queued.map(|(work, count)| ([work.to_owned()], count as u64)),
        );
    }

    fn scheduling(&mut self) {
        crate::metrics::io::export(&self.broker.io_stats(), &mut self.out);
        self.broker.append_admission.export(&mut self.out);
    }

    fn journal(&mut self, disk_space: Option<(u64, u64)>) {
        let (stats, out) = (self.broker.journal_stats(), &mut self.out);
        out.gauge(
            "journal_used_bytes",
            "Bytes awaiting a checkpoint",
            stats.used_bytes,
        );
        let max_bytes = self.broker.settings.journal.max_bytes;
        out.gauge("journal_max_bytes", "The journal's size limit", max_bytes);
        if let Some((total, free)) = disk_space {
            out.gauge(
                "journal_disk_size_bytes",
                "Size of the journal's disk",
                total,
            );
            out.gauge("journal_disk_free_bytes", "Space available there", free);
        }
        out.counter("journal_entries", "Writes journaled", stats.entries);
        out.counter("journal_commits", "Group commits", stats.commits);
        out.counter(
            "journal_checkpoints",
            "Completed checkpoints",
            stats.checkpoints,
        );
        out.counter(
            "journal_failed_checkpoints",
            "Failed checkpoints",
            stats.failed_checkpoints,
        );
        out.counter(
            "journal_stalled_appends",
            "Appends that waited for space",
            stats.stalled_appends,
        );
    }

    fn partitions(&mut self) {
        let (cluster, out, topics) = (&self.cluster, &mut self.out, self.broker.topics.current());
        let (mut led, mut offline, mut segments) = (Vec::new(), 0, 0);
        let (mut under_min_isr, (unavailable, lost)) = (0, cluster.unavailable_segments());
        let (state, mut rack_violations) = (&cluster.state, 0);
        let racks = Racks::of(state);
        let active = state
            .members()
            .filter(|member| member.state == MemberState::Active);
        let rack_count = racks.count(active.filter_map(|member| Some(state.broker(member.id)?.id)));
        for topic in topics.in_use() {
            for partition in cluster.partitions(topic) {
                if partition.health == Health::Offline {
                    offline += 1;
                } else if partition.chain.leader == self.broker.meta.broker() {
                    led.push(partition.health);
                    under_min_isr += usize::from(partition.is_under_min_isr);
                    segments += partition.coverage.below(cluster.factor(topic));
                    if state.assignment(partition.id).is_none() {
                        let active = &partition.chain.active.segment.replicas;
                        rack_violations += partition
                            .coverage
                            .rack_violations(active, &racks, rack_count);
                    }
                }
            }
        }
        out.gauge(
            "unavailable_segments",
            "Segments in the cluster without a live replica",
            unavailable,
        );
        out.gauge(
            "lost_segments",
            "Segments in the cluster whose replicas were all decommissioned",
            lost,
        );
        let count = |least| led.iter().filter(|health| **health >= least).count();
        out.gauge("topics", "Topics in the cluster", topics.iter().count());
        out.gauge(
            "offline_partitions",
            "Partitions in the cluster without a leader",
            offline,
        );
        out.gauge(
            "leader_partitions",
            "Partitions led by this broker",
            led.len(),
        );
        out.gauge(
            "under_replicated_partitions",
            "Led partitions below their replication factor",
            count(Health::UnderReplicated),
        );
        out.gauge(
            "under_min_isr_partitions",
            "Led partitions below min.insync.replicas",
            under_min_isr,
        );
        out.gauge(
            "under_replicated_segments",
            "Sealed and archive segments of led partitions that lack a live replica",
            segments,
        );
        out.gauge(
            "rack_violating_segments",
            "Segments of led partitions that are in fewer racks than they could be",
            rack_violations,
        );
    }

    fn balancing(&mut self) {
        let usage = self
            .broker
            .meta
            .of_cluster(|cluster| cluster.usage().remove(&cluster.id()));
        let (is_paused, out) = (self.cluster.state.is_balancing_paused(), &mut self.out);
        out.gauge(
            "balancing_paused",
            "Whether balancing is paused",
            u8::from(is_paused),
        );
        out.gauge(
            "replica_bytes",
            "Size of this broker's replicas",
            usage.as_ref().map_or(0, |usage| usage.stored_bytes),
        );
        out.gauge(
            "copying_replicas",
            "Replicas that this broker is copying",
            u8::from(usage.is_some_and(|usage| usage.copying.is_some())),
        );
    }

    fn slowness(&mut self) {
        let (me, cluster) = (self.broker.meta.broker(), self.broker.cluster());
        let slowness = cluster.and_then(|cluster| cluster.slow_brokers().remove(&me));
        let slowness = slowness.unwrap_or_default();
        self.out.gauges(
            "broker_slow",
            "Whether leaders avoid this broker because it is slow",
            ["broker"],
            [([me.to_string()], slowness.is_slow().into())],
        );
        let links = cluster.into_iter().flat_map(Cluster::slow_links);
        self.out.gauge(
            "broker_slow_links",
            "Links of this broker that replication avoids because they are slow",
            links.filter(|((a, b), _)| *a == me || *b == me).count(),
        );
        self.out.gauge(
            "unreachable_peers",
            "Live brokers to which this one cannot open a new connection",
            cluster.map_or(0, Cluster::unreachable_peers),
        );
        let delays = [
            ("disk", slowness.disk_us),
            ("link", slowness.link_us),
            ("pause", slowness.pause_us),
            ("others", slowness.others_us),
        ];
        let delays = delays.into_iter().map(|(source, micros)| {
            let seconds = Duration::from_micros(micros).as_secs_f64();
            (
                [me.to_string(), source.to_owned()],
                ConstGauge::new(seconds),
            )
        });
        self.out.family(
            "broker_slow_delay_seconds",
            "The timings for which this broker counts as slow or returning",
            ["broker", "source"],
            delays,
        );
        let probe = cluster.map_or_default(Cluster::disk_probe_time);
        self.out.metric(
            "disk_probe_seconds",
            "The time of a synced write to the probe file",
            ConstGauge::new(probe.as_secs_f64()),
        );
    }

    fn shortfall(&mut self) {
        let shortfall = self.broker.meta.of_replicas(Replicator::shortfall);
        self.out.gauge(
            "repair_no_room_segments",
            "Segments in the cluster that lack a replica because no disk has room for the copy",
            shortfall.segments,
        );
        self.out.gauge(
            "repair_no_room_last_replica_segments",
            "Segments in the cluster that wait for room and have one live replica",
            shortfall.last_replicas,
        );
        self.out.gauge(
            "repair_no_room_bytes",
            "Size of the copies in the cluster that wait for room",
            shortfall.bytes,
        );
    }

    fn tiering(&mut self) {
        let (tiering, out) = (self.broker.tiering.as_ref(), &mut self.out);
        let (meta, settings) = (&self.broker.meta, &self.broker.settings);
        let summary = tiering.map_or_else(
            || crate::tiering::Summary::without_bucket(&meta.applied(), settings),
            |tiering| tiering.summary(),
        );
        let zero = sq_remote::Counters::default();
        let counters = tiering.map_or(&zero, |tiering| &tiering.remote.counters);
        let cached_bytes = tiering.map_or(0, |tiering| tiering.remote.cached_bytes());
        for (name, help, value) in [
            (
                "remote_upload_lag_seconds",
                "Age of the oldest record of a tiered partition led here that is not uploaded",
                summary.lag.as_secs(),
            ),
            (
                "remote_restore_point_age_seconds",
                "How far behind the newest restore point may be; the highest among the brokers counts",
                summary.restore_point_age.as_secs(),
            ),
            (
                "remote_failing_partitions",
                "Led partitions whose last upload or check of an object failed",
                summary.failing_partitions as u64,
            ),
            (
                "remote_manifest_failing",
                "Whether the last manifest, collection of garbage or check of the bucket failed",
                summary.is_manifest_failing.into(),
            ),
            (
                "remote_contested",
                "Whether nothing is deleted from the bucket because a copy of the cluster may need it",
                summary.is_contested.into(),
            ),
            (
                "remote_damaged_objects",
                "Missing or corrupt objects of led partitions that are not uploaded again yet",
                summary.damaged_objects as u64,
            ),
            (
                "remote_paused_partitions",
                "Led partitions that have objects, and later records that are not being uploaded",
                summary.paused_partitions as u64,
            ),
            (
                "remote_stored_bytes",
                "Size of the objects of the tiered partitions led here",
                summary.stored_bytes,
            ),
            (
                "remote_cache_bytes",
                "Size of the cached blocks of objects",
                cached_bytes as u64,
            ),
        ] {
            out.gauge(name, help, value);
        }
        let requests = [
            ("get", &counters.gets),
            ("put", &counters.puts),
            ("list", &counters.lists),
            ("delete", &counters.deletes),
        ];
        let requests =
            requests.map(|(operation, count)| ([operation.to_owned()], count.load(Relaxed)));
        out.counters(
            "remote_operations",
            "Operations on the bucket",
            ["operation"],
            requests,
        );
        for (name, help, counter) in [
            (
                "remote_failed_operations",
                "Operations on the bucket that failed",
                &counters.failures,
            ),
            (
                "remote_damaged_reads",
                "Downloads that found an object missing or corrupt",
                &counters.damaged,
            ),
            (
                "remote_uploaded_bytes",
                "Bytes written to the bucket",
                &counters.uploaded_bytes,
            ),
            (
                "remote_downloaded_bytes",
                "Bytes read from the bucket",
                &counters.downloaded_bytes,
            ),
        ] {
            out.counter(name, help, counter.load(Relaxed));
        }
    }

    fn compaction(&mut self) {
        let (status, out) = (&self.broker.compaction, &mut self.out);
        let (mut backlog_bytes, mut failing) = (0_u64, 0);
        let (mut overdue, mut delay) = (0, Duration::ZERO);
        for backlog in status.partitions.lock().values() {
            backlog_bytes = backlog_bytes.saturating_add(backlog.bytes);
            failing += usize::from(backlog.error.is_some());
            overdue += usize::from(backlog.overdue.is_some());
            delay = delay.max(backlog.delay);
        }
        out.gauge(
            "compaction_overdue_partitions",
            "Led partitions that are well past max.compaction.lag.ms",
            overdue,
        );
        out.gauge(
            "compaction_max_delay_seconds",
            "The longest time by which a led partition is past max.compaction.lag.ms",
            delay.as_secs(),
        );
        out.gauge(
            "compaction_backlog_bytes",
            "Sealed bytes of led partitions that await compaction",
            backlog_bytes,
        );
        out.gauge(
            "compaction_failing_partitions",
            "Led partitions whose last compaction pass failed",
            failing,
        );
        for (name, help, counter) in [
            ("compaction_passes", "Completed passes", &status.passes),
            ("compaction_failures", "Failed passes", &status.failures),
            (
                "compaction_read_bytes",
                "Bytes that passes read",
                &status.read_bytes,
            ),
            (
                "compaction_written_bytes",
                "Bytes that passes wrote",
                &status.written_bytes,
            ),
        ] {
            out.counter(name, help, counter.load(Relaxed));
        }
    }

    fn transactions(&mut self, open: usize, oldest_ms: u64) {
        self.out.gauge(
            "transactions_open",
            "Transactions in progress that this broker coordinates",
            open,
        );
        self.out.gauge(
            "transaction_oldest_open_seconds",
            "Age of the oldest open transaction that this broker coordinates or has on a led partition",
            oldest_ms / 1000,
        );
    }

    fn raft(&mut self, quorum: Option<Quorum>) {
        let (cluster, out, me) = (&self.cluster, &mut self.out, self.broker.meta.broker().0);
        out.gauge(
            "brokers",
            "Brokers in the cluster",
            cluster.brokers().count(),
        );
        out.gauge(
            "brokers_alive",
            "Brokers with a session",
            cluster.brokers().filter(|id| cluster.is_alive(*id)).count(),
        );
        out.gauge(
            "foreign_seeds",
            "Seeds of this broker that belong to another cluster",
            self.broker.meta.of_cluster(Cluster::foreign_seeds),
        );
        let quorum = quorum.filter(|_| cluster.has_controller());
        out.gauge(
            "raft_has_leader",
            "Whether the controller answers",
            quorum.is_some(),
        );
        out.gauge(
            "raft_is_leader",
            "Whether this broker is the controller",
            quorum.as_ref().is_some_and(|q| q.leader == me),
        );
        let Some(quorum) = quorum else { return };
        out.gauge("raft_term", "The controller's term", quorum.term);
        out.gauge(
            "raft_committed_entries",
            "Committed metadata entries",
            quorum.high_watermark,
        );
        out.gauge(
            "raft_voters",
            "Voters in the metadata quorum",
            quorum.nodes.iter().filter(|node| node.is_voter).count(),
        );
        if let Some(end) = quorum
            .nodes
            .iter()
            .find(|node| node.id == me)
            .and_then(|node| node.log_end)
        {
            out.gauge(
                "raft_lag_entries",
                "Committed entries that this broker lacks",
                quorum.high_watermark.saturating_sub(end),
            );
        }
    }

    fn storage(&mut self, mut usage: Usage, viewer: &Viewer<'_>) {
        if let Some((total, free)) = usage.disk {
            self.out
                .gauge("disk_size_bytes", "Size of the data file system", total);
            self.out
                .gauge("disk_free_bytes", "Space available to sq", free);
        }
        self.out.gauge(
            "log_size_bytes",
            "Bytes of all topics on this broker",
            usage.topic_bytes.values().sum::<u64>(),
        );
        usage
            .topic_bytes
            .retain(|topic, _| viewer.sees_topic(topic));
        let sizes = self.largest(
            usage
                .topic_bytes
                .iter()
                .map(|(topic, bytes)| ([&**topic], *bytes)),
        );
        self.out.gauges(
            "topic_size_bytes",
            "Bytes of a topic on this broker",
            ["topic"],
            sizes,
        );
    }

    /// Keeps the `http.max_series` largest values, which are those that alerts need.
    fn largest<'r, const N: usize>(
        &mut self,
        rows: impl Iterator<Item = ([&'r str; N], u64)>,
    ) -> Vec<([String; N], u64)> {
        self.first_by(rows, Reverse)
    }

    /// Keeps the `http.max_series` values with the lowest `rank`.
    fn first_by<'r, const N: usize, R: Ord>(
        &mut self,
        rows: impl Iterator<Item = ([&'r str; N], u64)>,
        rank: fn(u64) -> R,
    ) -> Vec<([String; N], u64)> {
        let (mut rows, limit): (Vec<_>, _) = (rows.collect(), self.broker.settings.http.max_series);
        rows.sort_unstable_by_key(|(labels, value)| (rank(*value), *labels));
        self.omitted += rows.len().saturating_sub(limit);
        rows.into_iter()
            .take(limit)
            .map(|(labels, value)| (labels.map(str::to_owned), value))
            .collect()
    }
}
