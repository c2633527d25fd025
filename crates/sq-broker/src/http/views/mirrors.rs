//! The mirrors, and the state of each topic's copy.

use serde_json::{Value, json};
use sq_security::{Operation, Resource};

use super::View;

impl View<'_> {
    /// Null without Alter on the cluster, as for `sq mirror status`.
    pub(super) async fn mirrors(&mut self) -> Value {
        if !self.viewer.may(Operation::Alter, Resource::Cluster) {
            return Value::Null;
        }
        let (mirrors, mut all, mut topics) = (&self.inspector.broker.mirrors, vec![], vec![]);
        for name in mirrors.names() {
            if let Ok(mut status) = mirrors.status(&name).await {
                let own = std::mem::take(&mut status.topics).into_iter();
                topics.extend(own.map(|topic| (name.clone(), topic)));
                let (groups, status) = (std::mem::take(&mut status.groups), status);
                all.push(json!({
                    "status": status,
                    "copied_groups": groups.copied.len(),
                    "moved_groups": groups.moved.len(),
                }));
            }
        }
        topics.retain(|(_, topic)| self.matches(&topic.topic));
        topics.sort_by_key(|(_, topic)| topic.error.is_none());
        let rows = self.rows(&topics, |(mirror, topic)| {
            json!({
                "mirror": mirror,
                "topic": topic.topic,
                "state": topic.state,
                "totals": topic.totals,
                "error": topic.error,
            })
        });
        json!({ "mirrors": all, "topics": rows })
    }
}
