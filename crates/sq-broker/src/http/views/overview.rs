//! The first page: the brokers, and what is worst or busiest.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use sq_sim::CollectMap;

use super::View;
use super::topic_list::Listed;
use crate::handlers::cluster_admin;
use crate::http::health::Health;
use crate::http::inspector::Query;

impl View<'_> {
    pub(super) async fn overview(&mut self) -> Value {
        let (status, throughput, top_writer) = if self.viewer.sees_cluster() {
            let mut status = cluster_admin::status(&self.inspector.broker).await;
            status.hide_topics(|name| self.viewer.sees_topic(name));
            let throughput = self.throughput(None).await;
            (Some(status), Some(throughput), self.top_writer().await)
        } else {
            (None, None, None)
        };
        let usage = self.usage().await;
        let disks = usage.iter().map(|(id, usage)| (id.0, usage.disk));
        let mut topics = self.list_topics().await;
        topics.sort_by(|a, b| b.bytes_per_second().total_cmp(&a.bytes_per_second()));
        let busiest = topics.first().filter(|t| t.bytes_per_second() > 0.0);
        let busiest = busiest.map(|t| json!({ "name": name(t), "rates": t.rates }));
        topics.sort_by_key(|listed| std::cmp::Reverse(listed.severity()));
        let (mut health, mut worst_topics) = (BTreeMap::<Health, usize>::new(), BTreeMap::new());
        for listed in &topics {
            for (state, count) in &listed.health {
                *health.entry(*state).or_default() += count;
                worst_topics.entry(*state).or_insert(name(listed));
            }
        }
        let fails = |t: &&Listed| t.compaction.as_ref().is_some_and(|c| c.error.is_some());
        let failing_compaction = topics.iter().find(fails).map(name);
        let worst_group = self.worst_group().await;
        let rows = self.topic_rows(&topics, &usage).await;
        json!({
            "status": status,
            "disks": disks.collect_map(),
            "throughput": throughput,
            "health": health,
            "worst_topics": worst_topics,
            "failing_compaction": failing_compaction,
            "worst_group": worst_group,
            "busiest_topic": busiest,
            "top_writer": top_writer,
            "topics": rows,
        })
    }

    /// The URL of each console that a broker reports. The last release reports none.
    pub(super) async fn consoles(&mut self) -> Value {
        let query = Query::Console;
        let urls = self.ask_all::<Option<String>>(&query).await.into_iter();
        json!(
            urls.filter_map(|(id, url)| Some((id.0, url?)))
                .collect_map()
        )
    }
}

fn name(listed: &Listed) -> &str {
    listed.topic.record.name.as_str()
}
