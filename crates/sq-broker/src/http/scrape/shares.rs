//! The metrics of the share groups that this broker coordinates.

use sq_coordinator::group::GroupSummary;
use sq_coordinator::share::Totals;
use sq_sim::FileSystem;

use super::Scrape;

impl<F: FileSystem> Scrape<'_, F> {
    pub(super) fn shares(&mut self, groups: &[GroupSummary]) {
        let help = "Partitions that this broker delivers, summed over the share groups";
        self.out
            .gauge("share_partitions", help, self.broker.shares.loaded());
        let totals = groups.iter().flat_map(|group| {
            let topics = group.shares.chunk_by(|a, b| a.topic == b.topic);
            topics.filter_map(|all| Some(([&*group.id, &*all.first()?.topic], Totals::of(all))))
        });
        let totals: Vec<_> = totals.collect();
        let values = |of: fn(&Totals) -> Option<u64>| {
            let all = totals.iter();
            all.filter_map(move |(labels, totals)| Some((*labels, of(totals)?)))
        };
        let keys = ["group", "topic"];
        for (name, help, values) in [
            (
                "share_backlog_records",
                "Records that a share group has not finished",
                values(|totals| totals.backlog),
            ),
            (
                "share_in_flight_records",
                "Records that a share group's consumers have locked",
                values(|totals| totals.in_flight),
            ),
            (
                "share_oldest_unfinished_seconds",
                "Age of the first record that a share group has not finished, in any partition",
                values(|totals| totals.oldest_age_ms.map(|ms| ms / 1_000)),
            ),
        ] {
            let rows = self.largest(values);
            self.out.gauges(name, help, keys, rows);
        }
        let rows = self.largest(values(|totals| Some(totals.counts.redeliveries)));
        let help = "Deliveries to a share group after a record's first";
        self.out.counters("share_redeliveries", help, keys, rows);
        let finished = totals.iter().flat_map(|([group, topic], totals)| {
            let outcomes = totals.counts.outcomes();
            outcomes.map(|(outcome, count)| ([*group, *topic, outcome], count))
        });
        let (rows, keys) = (self.largest(finished), ["group", "topic", "outcome"]);
        let help = "Offsets that a share group has finished";
        self.out
            .counters("share_finished_records", help, keys, rows);
    }
}
