//! What the undo window holds, and what has cut it short.

use std::sync::atomic::Ordering::Relaxed;

use super::Scrape;
use crate::http::login::Viewer;

impl Scrape<'_> {
    pub(super) fn undo(&mut self, viewer: &Viewer<'_>) {
        let (topics, undo) = (&self.broker.topics, self.cluster.state.undo());
        let ranges = undo.ranges.values().flat_map(|hidden| &hidden.holds);
        let contents = undo.topics.values().flat_map(|held| held.contents.values());
        let sizes: [(_, u64); 2] = [
            ("records", ranges.map(|hold| hold.bytes).sum()),
            ("topics", contents.map(|contents| contents.bytes).sum()),
        ];
        let labelled = |(label, value): (&str, u64)| ([label.to_owned()], value);
        let out = &mut self.out;
        let help = "One copy of the cluster's deleted records that can be brought back";
        out.gauges("undo_held_bytes", help, ["kind"], sizes.map(labelled));
        let help = "Deleted topics in the cluster that can be brought back";
        out.gauge("undo_held_topics", help, undo.topics.len());
        let status = &topics.undo;
        let releases = [
            ("disk", &status.disk_releases),
            ("partitions", &status.partition_releases),
            ("damage", &status.damage_releases),
        ];
        out.counters(
            "undo_early_releases",
            "Holds that this broker ended before their window did",
            ["reason"],
            releases.map(|(reason, count)| labelled((reason, count.load(Relaxed)))),
        );
        let sudden = crate::undo::sudden_expiries(topics, self.broker.clock.now());
        let sudden = sudden.iter().map(|(name, bytes)| ([name.as_str()], *bytes));
        let sudden = self.largest(sudden.filter(|([name], _)| viewer.sees_topic(name)));
        let help = "Bytes that retention hid in the last hour, if they were most of a topic here";
        self.out
            .gauges("sudden_expiry_bytes", help, ["topic"], sudden);
    }
}
