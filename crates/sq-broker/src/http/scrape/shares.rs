//! The metrics of the share groups that this broker coordinates.

use std::cmp::Reverse;

use sq_coordinator::group::GroupSummary;
use sq_coordinator::share::Totals;

use super::Scrape;

/// A group and a topic, and their figures.
type Row<'a> = ([&'a str; 2], Totals);

impl Scrape<'_> {
    pub(super) fn shares(&mut self, groups: &[GroupSummary]) {
        let help = "Partitions that this broker delivers, summed over the share groups";
        self.out
            .gauge("share_partitions", help, self.broker.shares.loaded());
        let totals = groups.iter().flat_map(|group| {
            let topics = group.shares.chunk_by(|a, b| a.topic == b.topic);
            topics.filter_map(|all| Some(([&*group.id, &*all.first()?.topic], Totals::of(all))))
        });
        let totals: Vec<_> = totals.collect();
        self.share_backlogs(&totals);
        self.share_outcomes(&totals);
    }

    fn share_backlogs(&mut self, totals: &[Row<'_>]) {
        let keys = ["group", "topic"];
        let rows = self.largest(values(totals, |totals| totals.backlog));
        let all = values(totals, |totals| totals.backlog).map(|(_, records)| records);
        let omitted = rows
            .iter()
            .fold(all.fold(0, u64::saturating_add), |rest, (_, records)| {
                rest.saturating_sub(*records)
            });
        let help = "Records that a share group has not finished";
        self.out.gauges("share_backlog_records", help, keys, rows);
        let help = "The backlog of the share groups beyond http.max_series";
        self.out
            .gauge("share_omitted_backlog_records", help, omitted);
        for (name, help, values) in [
            (
                "share_in_flight_records",
                "Records that a share group's consumers have locked",
                values(totals, |totals| totals.in_flight),
            ),
            (
                "share_oldest_unfinished_seconds",
                "Age of the first record that a share group has not finished, in any partition",
                values(totals, |totals| totals.oldest_age_ms.map(|ms| ms / 1_000)),
            ),
            (
                "share_pending_dead_letters",
                "Records that a share group has given up, and whose dead letters are not stored yet",
                values(totals, |totals| Some(totals.dead_letters)),
            ),
            (
                "share_blocked_dead_letters",
                "Pending dead letters in partitions whose last write of them failed",
                values(totals, |totals| Some(totals.blocked_dead_letters)),
            ),
        ] {
            let rows = self.largest(values);
            self.out.gauges(name, help, keys, rows);
        }
    }

    fn share_outcomes(&mut self, totals: &[Row<'_>]) {
        let keys = ["group", "topic"];
        let rows = self.largest(values(totals, |totals| Some(totals.counts.redeliveries)));
        let help = "Deliveries to a share group after a record's first";
        self.out.counters("share_redeliveries", help, keys, rows);

        // Ranked by time, so that the newest are kept.
        let mut rows = self.largest(values(totals, |totals| totals.last_exhausted_ms));
        let now_ms = self.broker.clock.wall_ms();
        for (_, value) in &mut rows {
            *value = now_ms.saturating_sub(*value) / 1_000;
        }
        let help = "Time since a share group last gave up a record at its delivery limit";
        self.out
            .gauges("share_last_exhausted_seconds", help, keys, rows);

        let mut rows = outcomes(totals);
        let kept = rows.len().min(self.broker.settings.http.max_series);
        self.omitted += rows.len() - kept;
        rows.truncate(kept);
        let rows = rows
            .into_iter()
            .map(|(labels, count)| (labels.map(str::to_owned), count));
        let (help, keys) = (
            "Offsets that a share group has finished",
            ["group", "topic", "outcome"],
        );
        self.out
            .counters("share_finished_records", help, keys, rows);
    }
}

fn values<'a>(
    totals: &[Row<'a>],
    of: fn(&Totals) -> Option<u64>,
) -> impl Iterator<Item = ([&'a str; 2], u64)> {
    totals
        .iter()
        .filter_map(move |(labels, totals)| Some((*labels, of(totals)?)))
}

/// The most recently exhausted records come first, because their counts are small. Then come the largest counts.
fn outcomes<'a>(totals: &[Row<'a>]) -> Vec<([&'a str; 3], u64)> {
    let mut rows = Vec::new();
    for ([group, topic], totals) in totals {
        for (outcome, count) in totals.counts.outcomes() {
            let time_ms = totals.last_exhausted_ms.filter(|_| outcome == "exhausted");
            rows.push((Reverse((time_ms, count)), [*group, *topic, outcome]));
        }
    }
    rows.sort_unstable();
    rows.into_iter()
        .map(|(Reverse((_, count)), labels)| (labels, count))
        .collect()
}

#[test]
fn the_newest_exhausted_record_is_the_last_series_to_be_omitted() {
    let row = |group, accepted, exhausted, last_exhausted_ms| {
        let mut totals = Totals {
            last_exhausted_ms,
            ..Totals::of(&[])
        };
        (totals.counts.accepted, totals.counts.exhausted) = (accepted, exhausted);
        ([group, "t"], totals)
    };
    let rows = outcomes(&[
        row("busy", 900, 0, None),
        row("old", 0, 50, Some(1)),
        row("new", 0, 1, Some(2)),
    ]);
    let expected = [
        (["new", "t", "exhausted"], 1),
        (["old", "t", "exhausted"], 50),
        (["busy", "t", "accepted"], 900),
    ];
    assert_eq!(rows[..3], expected);
}
