//! A topic's records and settings, and the throughput charts.

use serde_json::{Value, json};
use sq_security::{Operation, Resource};

use super::View;
use crate::handlers::describe_configs::describe_topic;
use crate::http::browse::MAX_PARTITIONS;
use crate::http::inspector::{Query, setting_rows};
use crate::metrics::throughput::{STEP_SECONDS, Traffic, add};

impl View<'_> {
    /// The records themselves come from `/api/search`.
    pub(super) fn records(&self) -> Option<Value> {
        let topic = self.named_topic()?;
        let (id, partitions) = (topic.record.id.to_string(), topic.record.partitions);
        Some(json!({ "id": id, "partitions": partitions, "max_partitions": MAX_PARTITIONS }))
    }

    /// Null without `DescribeConfigs`.
    pub(super) fn settings(&self) -> Option<Value> {
        let (topic, resource) = (self.named_topic()?, Resource::Topic(&self.params.name));
        if !self.viewer.may(Operation::DescribeConfigs, resource) {
            return Some(Value::Null);
        }
        let topics = &self.inspector.broker.topics;
        let mut all = describe_topic(topics, &topic.overrides, topic.replicas.wanted);
        all.retain(|setting| self.matches(setting.name));
        Some(setting_rows(all))
    }

    /// What `sq topic undo` lists.
    pub(super) fn undo(&mut self) -> Value {
        let mut all = crate::undo::list(&self.inspector.broker.topics, None);
        all.retain(|held| self.matches(&held.topic) && self.viewer.sees_topic(&held.topic));
        json!(self.page(all))
    }

    /// The traffic of a topic or of the cluster, summed over brokers.
    pub(super) async fn throughput(&mut self, topic: Option<String>) -> Value {
        let query = Query::Throughput(topic);
        let (mut steps, mut unrecorded) = (Vec::<Traffic>::new(), Vec::new());
        for (id, answer) in self.ask_all::<Option<Vec<Traffic>>>(&query).await {
            let Some(own) = answer else {
                unrecorded.push(id.0);
                continue;
            };
            steps.resize(steps.len().max(own.len()), Traffic::default());
            for (sums, traffic) in steps.iter_mut().zip(own) {
                add(sums, traffic);
            }
        }
        json!({ "step_seconds": STEP_SECONDS, "steps": steps, "unrecorded_brokers": unrecorded })
    }
}
