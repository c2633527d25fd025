//! The traffic of the busiest topics.

use std::cmp::Reverse;

use super::Scrape;
use crate::http::login::Viewer;
use crate::topics::TopicTraffic;

/// A metric's name, its help and its value.
type Counter = (&'static str, &'static str, fn(&TopicTraffic) -> u64);

const COUNTERS: [Counter; 4] = [
    ("topic_produced_records", "Records acknowledged", |t| {
        t.produced.records()
    }),
    ("topic_produced_bytes", "Batch bytes acknowledged", |t| {
        t.produced.bytes()
    }),
    ("topic_fetched_records", "Records sent to consumers", |t| {
        t.fetched.records()
    }),
    (
        "topic_fetched_bytes",
        "Batch bytes sent to consumers",
        |t| t.fetched.bytes(),
    ),
];

impl Scrape<'_> {
    /// An idle topic has series too, or `rate` would miss its first traffic on this broker.
    pub(super) fn traffic(&mut self, viewer: &Viewer<'_>) {
        let broker = self.broker;
        let Some(metrics) = &broker.metrics else {
            return;
        };
        let (topics, now) = (broker.topics.current(), metrics.now());
        let mut rows: Vec<_> = topics
            .iter()
            .map(|topic| {
                (
                    topic.traffic.activity(now),
                    topic.client_name(),
                    &*topic.traffic,
                )
            })
            .filter(|(_, name, _)| viewer.sees_topic(name))
            .collect();
        rows.sort_unstable_by_key(|(activity, name, _)| (Reverse(*activity), *name));
        let limit = broker.settings.http.max_series;
        self.omitted += COUNTERS.len() * rows.len().saturating_sub(limit);
        rows.truncate(limit);
        for (name, help, value) in COUNTERS {
            let series = rows
                .iter()
                .map(|&(_, topic, traffic)| ([topic.to_owned()], value(traffic)));
            self.out.counters(name, help, ["topic"], series);
        }
    }
}
