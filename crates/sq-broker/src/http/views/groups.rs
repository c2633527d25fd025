//! Consumer groups and share groups.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use sq_coordinator::group::{GroupSummary, LogRanges, SHARE};
use sq_coordinator::share::{self, PartitionStatus, Totals};
use sq_sim::CollectMap;

use super::View;
use crate::http::inspector::Query;

/// The field of a group's row that says how far behind it is.
const WORST_BY: &str = "lag";
const MAX_MEMBERS: usize = 500;
const MAX_EXHAUSTED_RUNS: usize = 100;
/// The groups whose members and offsets a list holds at once.
const GROUPS_PER_QUERY: usize = 250;

impl View<'_> {
    /// All groups, or those that read a topic and their lag in it.
    pub(super) async fn groups(&mut self, topic: Option<String>) -> Value {
        if self.params.sort.is_empty() {
            self.params.sort = format!("-{WORST_BY}");
        }
        let all = self.group_rows(topic).await;
        self.rows(&all, Value::clone)
    }

    /// The first row of the list of groups, if that group is behind.
    pub(super) async fn worst_group(&mut self) -> Option<Value> {
        let lag = |row: &Value| row.get(WORST_BY).and_then(Value::as_u64);
        let all = self.group_rows(None).await.into_iter();
        all.filter(|row| lag(row) > Some(0)).rev().max_by_key(lag)
    }

    /// A row for each visible group that matches the filter, by id.
    async fn group_rows(&mut self, topic: Option<String>) -> Vec<Value> {
        let _turn = self.inspector.group_pages.acquire().await;
        self.check_group_coordinators(None).await;
        let query = topic.clone().map_or(Query::GroupIds, Query::GroupIdsOf);
        let answers = self.ask_all::<Vec<String>>(&query).await;
        let mut ids: BTreeSet<_> = answers.into_values().flatten().collect();
        ids.retain(|id| self.matches(id) && self.viewer.sees_group(id));
        let (ids, mut rows) = (Vec::from_iter(ids), Vec::new());
        for ids in ids.chunks(GROUPS_PER_QUERY) {
            let (groups, logs) = self.load_groups(ids.to_vec(), topic.as_deref()).await;
            rows.extend(groups.iter().map(|group| self.group_row(group, &logs)));
        }
        rows
    }

    pub(super) async fn group(&mut self) -> Option<Value> {
        let id = self.params.name.clone();
        self.check_group_coordinators(Some(&id)).await;
        let (mut groups, logs) = self.load_groups(vec![id], None).await;
        self.inspector.measure_shares(&mut groups).await;
        let group = groups.first()?;
        let mut view = json!({
            "summary": self.group_row(group, &logs),
            "members": group.members.iter().take(MAX_MEMBERS).collect::<Vec<_>>(),
        });
        let (key, partitions) = if group.protocol == SHARE {
            ("share", self.share_partitions(&group.shares))
        } else {
            ("offsets", self.group_offsets(group, &logs))
        };
        view.as_object_mut()?.insert(key.to_owned(), partitions);
        Some(view)
    }

    fn share_partitions(&self, all: &[PartitionStatus]) -> Value {
        let shown = all.iter().filter(|share| self.matches(&share.topic));
        let rows = self.rows(&shown.collect::<Vec<_>>(), |share| {
            json!({
                "topic": share.topic,
                "partition": share.partition,
                "start": share.progress.start(),
                "end": share.backlog.map(|backlog| backlog.end),
                "totals": Totals::of(std::slice::from_ref(*share)),
            })
        });
        let exhausted = share::exhausted(all).into_iter().take(MAX_EXHAUSTED_RUNS);
        let exhausted = exhausted.map(|(share, run)| json!({ "topic": share.topic, "partition": share.partition, "run": run }));
        let blocked = all.iter().filter_map(|share| {
            let (error, records) = (share.dead_letter_error.as_ref()?, share.progress.dead_letters());
            Some(json!({ "topic": share.topic, "partition": share.partition, "records": records, "error": error }))
        });
        json!({
            "blocked": blocked.take(MAX_EXHAUSTED_RUNS).collect::<Value>(),
            "totals": Totals::of(all),
            "partitions": rows,
            "exhausted": exhausted.collect::<Value>(),
        })
    }

    fn group_offsets(&self, group: &GroupSummary, logs: &LogRanges) -> Value {
        let mut positions = Vec::new();
        for topic in group.topics().into_iter().filter(|t| self.matches(t)) {
            positions.extend(group.positions(topic, logs).map(|found| (topic, found)));
        }
        self.rows(&positions, |(topic, position)| {
            json!({
                "topic": topic,
                "partition": position.partition,
                "committed": position.committed,
                "end": position.range.map(|(_, end)| end),
                "lag": position.lag().map(|lag| lag.records),
                "owner": group.owner(topic, position.partition),
            })
        })
    }

    /// The visible groups in order, limited to `topic` if one is given.
    async fn load_groups(
        &mut self,
        ids: Vec<String>,
        topic: Option<&str>,
    ) -> (Vec<GroupSummary>, LogRanges) {
        let answers = self.ask_all::<Vec<GroupSummary>>(&Query::Groups(ids)).await;
        let groups: BTreeMap<_, _> = answers
            .into_values()
            .flatten()
            .map(|group| (group.id.clone(), group))
            .collect_map();
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.retain_mut(|group| {
            group.retain_topics(|name| topic.is_none_or(|topic| topic == name));
            self.viewer.filter_group(group)
        });
        let logs = self.inspector.log_ranges(&groups).await;
        (groups, logs)
    }

    fn group_row(&self, group: &GroupSummary, logs: &LogRanges) -> Value {
        let lag = group.lag(logs);
        json!({
            "id": group.id,
            "state": group.state,
            "protocol": group.protocol,
            "coordinator": self.inspector.broker.coordinator.leader(&group.id),
            "members": group.members.len(),
            "topics": group.topics().len(),
            "lag": lag.map(|lag| lag.records),
            "uncommitted": lag.map(|lag| lag.uncommitted),
        })
    }
}
