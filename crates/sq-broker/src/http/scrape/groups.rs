//! The metrics of the groups that this broker coordinates.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prometheus_client::metrics::gauge::ConstGauge;
use sq_coordinator::lag::{catch_up_ms, diagnose};
use sq_protocol::admin::lag::{GroupLag, LagTotals};

use super::Scrape;

/// A metric's name, its help and its value.
type ByTopic = (&'static str, &'static str, fn(&LagTotals) -> Option<u64>);

const BY_TOPIC: [ByTopic; 4] = [
    (
        "group_lag_records",
        "Records that a group has yet to read",
        |t| t.lag,
    ),
    (
        "group_uncommitted_records",
        "The part of the lag in partitions without a committed offset",
        |t| t.uncommitted,
    ),
    (
        "group_lag_seconds",
        "The time since the oldest unread record was appended",
        |t| t.lag.and(t.age_ms).map(|ms| ms / 1_000),
    ),
    (
        "group_missed_records",
        "Records that were deleted before the group had read them",
        |t| Some(t.missed),
    ),
];

impl Scrape<'_> {
    pub(super) fn groups(&mut self, groups: &[GroupLag]) {
        self.group_states(groups);
        let totals = groups.iter().flat_map(|group| {
            let topics = group.topics.iter();
            topics.map(|(topic, rows)| ([&*group.id, &**topic], LagTotals::of(rows)))
        });
        let (totals, keys): (Vec<_>, _) = (totals.collect(), ["group", "topic"]);
        let values = |value: fn(&LagTotals) -> Option<u64>| {
            let all = totals.iter();
            all.filter_map(move |(labels, totals)| Some((*labels, value(totals)?)))
        };
        for (name, help, value) in BY_TOPIC {
            let rows = self.largest(values(value));
            self.out.gauges(name, help, keys, rows);
        }
        let rows = self.largest(values(|totals| totals.retention_percent));
        let ratio = |percent| {
            ConstGauge::new(f64::from(u32::try_from(percent).unwrap_or(u32::MAX)) / 100.0)
        };
        self.out.family(
            "group_retention_used_ratio",
            "The share of retention.ms or retention.bytes that the unread records take",
            keys,
            rows.into_iter()
                .map(|(labels, percent)| (labels, ratio(percent))),
        );
        // The most recent are those that an alert needs.
        let rows = self.first_by(
            values(|totals| totals.missed_age_ms.map(|ms| ms / 1_000)),
            |seconds| seconds,
        );
        let help = "The time since the group last missed records";
        self.out
            .gauges("group_last_missed_seconds", help, keys, rows);
        self.group_progress(groups);
    }

    fn group_states(&mut self, groups: &[GroupLag]) {
        let (out, mut states) = (&mut self.out, BTreeMap::<_, u64>::new());
        out.gauge("groups", "Groups coordinated by this broker", groups.len());
        for group in groups {
            *states
                .entry([group.protocol.clone(), group.state.clone()])
                .or_default() += 1;
        }
        out.gauges(
            "groups_by_state",
            "Those groups by type and state",
            ["type", "state"],
            states,
        );
        let rebalances = self.broker.coordinator.rebalances();
        out.counter(
            "group_rebalances",
            "Rebalances of consumer groups",
            rebalances,
        );
        let members = groups
            .iter()
            .map(|group| ([&*group.id], group.members.len() as u64));
        let members = self.largest(members);
        self.out
            .gauges("group_members", "Members of a group", ["group"], members);
    }

    fn group_progress(&mut self, groups: &[GroupLag]) {
        let seconds = |value: fn(&GroupLag) -> Option<u64>| {
            let all = groups.iter();
            all.filter_map(move |group| Some(([&*group.id], value(group)? / 1_000)))
        };
        let rows = self.largest(seconds(|group| group.totals().commit_age_ms));
        let help = "The time since a group's last commit";
        self.out
            .gauges("group_last_commit_seconds", help, ["group"], rows);
        let rows = self.largest(seconds(|group| diagnose(group).and(catch_up_ms(group))));
        let help = "The time until a group is no longer behind, at the present rates";
        self.out
            .gauges("group_catch_up_seconds", help, ["group"], rows);
        let causes = groups.iter().filter_map(|group| {
            let labels = [&*group.id, diagnose(group)?.cause.name()?];
            Some((labels, group.totals().age_ms.unwrap_or(u64::MAX)))
        });
        let rows = self
            .first_by(causes, Reverse)
            .into_iter()
            .map(|(labels, _)| (labels, 1));
        self.out.gauges(
            "group_lag_cause",
            "1 for the reason why a group is behind",
            ["group", "cause"],
            rows,
        );
    }
}
