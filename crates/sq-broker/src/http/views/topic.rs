//! A topic's records and settings, and the throughput charts.

use serde_json::{Value, json};
use sq_meta::Feature;
use sq_protocol::admin::undo::Held;
use sq_security::{Operation, Resource};
use sq_sim::CollectMap;
use sq_util::quote::shell_word;

use super::View;
use crate::handlers::describe_configs::describe_topic;
use crate::http::browse::MAX_PARTITIONS;
use crate::http::inspector::{Query, setting_rows};
use crate::metrics::throughput::{STEP_SECONDS, Traffic, add};

impl View<'_> {
    /// The records themselves come from `/api/search`. The offsets tell the page when its list is out of date.
    pub(super) async fn records(&mut self) -> Option<Value> {
        let (topic, name) = (self.named_topic()?, self.params.name.clone());
        let (id, partitions) = (topic.record.id.to_string(), topic.record.partitions);
        let all = self.offsets([name.clone()].into()).await;
        let searched = (self.params.partition..partitions).take(MAX_PARTITIONS as usize);
        let offsets = searched.filter_map(|index| Some((index, all.get(&name, index)?)));
        Some(json!({
            "id": id,
            "partitions": partitions,
            "max_partitions": MAX_PARTITIONS,
            "offsets": offsets.collect_map(),
        }))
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
        self.rows(&all, |held| {
            let mut row = json!(held);
            if let Some(fields) = row.as_object_mut() {
                fields.insert("command".to_owned(), self.undo_command(held).into());
            }
            row
        })
    }

    /// It has the id, because several topics may have had the name.
    fn undo_command(&self, held: &Held) -> String {
        let can_swap = self.inspector.broker.meta.has(Feature::StoredSwaps);
        let naming = match self.topics.by_name(&held.topic).filter(|_| held.is_deleted) {
            None => String::new(),
            Some(newcomer) if can_swap && newcomer.mirror.is_none() => " --swap".to_owned(),
            Some(_) => format!(" --as={}", shell_word(&format!("{}-old", held.topic))),
        };
        let (name, flags) = (
            shell_word(&held.topic),
            format!("--id {}{naming} --yes", held.id),
        );
        if name.starts_with('-') {
            format!("sq topic undo {flags} -- {name}")
        } else {
            format!("sq topic undo {name} {flags}")
        }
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
