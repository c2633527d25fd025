//! The list of topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use sq_meta::BrokerId;

use super::{View, compaction, severity};
use crate::http::health::Health;
use crate::http::inspector::{Backlog, Offsets, Query, Usage};
use crate::http::rates::TopicRates;
use crate::topics::Topic;

pub(super) struct Listed {
    pub(super) topic: Arc<Topic>,
    /// The number of partitions in each state.
    pub(super) health: BTreeMap<Health, usize>,
    /// Unknown unless every leader reports them.
    pub(super) rates: Option<[f64; 3]>,
    pub(super) compaction: Option<Backlog>,
}

impl Listed {
    fn worst_health(&self) -> Option<Health> {
        self.health.keys().next_back().copied()
    }

    pub(super) fn severity(&self) -> Option<u8> {
        Some(severity(self.worst_health()?, self.compaction.as_ref()))
    }

    /// In both directions.
    pub(super) fn bytes_per_second(&self) -> f64 {
        self.rates.map_or(0.0, |[_, into, out]| into + out)
    }

    fn row(&self, offsets: &Offsets, usage: &BTreeMap<BrokerId, Usage>) -> Value {
        let topic = &self.topic;
        let (name, partitions) = (topic.record.name.as_str(), topic.record.partitions);
        let records = (0..partitions).map(|index| {
            offsets
                .get(name, index)
                .map(|(start, end)| end.saturating_sub(start))
        });
        let sizes = usage
            .values()
            .filter_map(|usage| usage.topic_bytes.get(name).copied());
        json!({
            "name": name,
            "partitions": partitions,
            "replicas": topic.replicas.wanted,
            "health": self.worst_health(),
            "severity": self.severity(),
            "rates": self.rates,
            "records": records.sum::<Option<u64>>(),
            "bytes": sizes.reduce(u64::saturating_add),
            "write_caching": topic.caches_writes,
            "compaction": self.compaction,
        })
    }
}

impl View<'_> {
    pub(super) async fn topics(&mut self) -> Value {
        let (all, usage) = (self.list_topics().await, self.usage().await);
        self.topic_rows(&all, &usage).await
    }

    /// The visible topics that match the filter, by name.
    pub(super) async fn list_topics(&mut self) -> Vec<Listed> {
        let is_visible = |name: &str| self.matches(name) && self.viewer.sees_topic(name);
        let topics = self.topics.iter();
        let topics = topics.filter(|topic| is_visible(topic.record.name.as_str()));
        let topics: Vec<_> = topics.cloned().collect();
        let backlogs = self.backlogs(&topics).await;
        let mut reports = self.ask_all::<Option<TopicRates>>(&Query::Rates).await;
        reports.retain(|_, report| report.is_some());
        let listed = topics.into_iter().map(|topic| {
            let (partitions, mut rates) = (self.cluster.partitions(&topic), [0.0; 3]);
            let reported = reports.values().flatten();
            for own in reported.filter_map(|report| report.get(topic.record.name.as_str())) {
                for (sum, rate) in rates.iter_mut().zip(own) {
                    *sum += rate;
                }
            }
            let mut leaders = partitions.iter().map(|partition| partition.chain.leader);
            Listed {
                rates: leaders.all(|id| reports.contains_key(&id)).then_some(rates),
                health: Health::count(&partitions),
                compaction: compaction(&backlogs, &topic, 0..topic.record.partitions),
                topic,
            }
        });
        listed.collect()
    }

    pub(super) async fn topic_rows(
        &mut self,
        all: &[Listed],
        usage: &BTreeMap<BrokerId, Usage>,
    ) -> Value {
        let name = |listed: &Listed| listed.topic.record.name.to_string();
        // Only this order needs the offsets of the other pages.
        if self.params.sort.ends_with("records") {
            let offsets = self.offsets(all.iter().map(name).collect()).await;
            return self.rows(all, |listed| listed.row(&offsets, usage));
        }
        let page = self.page(all, |listed| listed.row(&Offsets::default(), usage));
        let offsets = self.offsets(page.iter().copied().map(name).collect()).await;
        page.iter().map(|each| each.row(&offsets, usage)).collect()
    }
}
