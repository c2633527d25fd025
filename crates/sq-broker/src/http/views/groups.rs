//! Consumer groups and share groups.

use serde_json::{Value, json};
use sq_coordinator::group::{GroupSummary, SHARE};
use sq_coordinator::lag::{catch_up_ms, diagnose, explain_missed};
use sq_coordinator::share::{self, PartitionStatus, Totals};
use sq_protocol::admin::lag::{Basis, GroupLag};

use super::View;
use crate::http::inspector::Query;

/// The field of a group's row that says how far behind it is.
const WORST_BY: &str = "lag";
const MAX_MEMBERS: usize = 500;
const MAX_EXHAUSTED_RUNS: usize = 100;

impl View<'_> {
    /// All groups, or those that read a topic and their lag in it.
    pub(super) async fn groups(&mut self, topic: Option<String>) -> Value {
        if self.params.sort.is_empty() {
            self.params.sort = format!("-{WORST_BY}");
        }
        let all = self.group_rows(topic).await;
        self.rows(&all, Value::clone)
    }

    /// The group with the most lag, among those that are behind.
    pub(super) async fn worst_group(&mut self) -> Option<Value> {
        let lag = |row: &Value| row.get(WORST_BY).and_then(Value::as_u64);
        let is_behind = |row: &Value| row.get("is_behind") == Some(&Value::Bool(true));
        let all = self.group_rows(None).await.into_iter();
        all.filter(|row| is_behind(row) && lag(row) > Some(0))
            .rev()
            .max_by_key(lag)
    }

    /// A row for each visible group that matches the filter, by id.
    async fn group_rows(&mut self, topic: Option<String>) -> Vec<Value> {
        let _turn = self.inspector.group_pages.acquire().await;
        let mut groups = self.load_lags(None).await;
        groups.retain_mut(|group| {
            group
                .topics
                .retain(|name, _| topic.as_ref().is_none_or(|topic| topic == name));
            self.matches(&group.id) && (topic.is_none() || !group.topics.is_empty())
        });
        groups.iter().map(|group| self.group_row(group)).collect()
    }

    pub(super) async fn group(&mut self) -> Option<Value> {
        let group = self.load_lags(Some(self.params.name.clone())).await.pop()?;
        let mut view = json!({
            "summary": self.group_row(&group),
            "members": group.members.iter().take(MAX_MEMBERS).collect::<Vec<_>>(),
            "explanation": diagnose(&group).map(|found| found.to_string()),
            "missed_explanation": explain_missed(&group),
        });
        let (key, partitions) = if group.protocol == SHARE {
            let shares = self.load_shares(group.id).await?;
            ("share", self.share_partitions(&shares))
        } else {
            ("offsets", self.group_offsets(&group))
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

    fn group_offsets(&self, group: &GroupLag) -> Value {
        let rows: Vec<_> = group
            .rows()
            .filter(|(topic, _)| self.matches(topic))
            .collect();
        self.rows(&rows, |(topic, row)| {
            json!({
                "topic": topic,
                "partition": row.partition,
                "committed": row.committed,
                "end": row.range.map(|(_, end)| end),
                "lag": row.lag,
                "behind_ms": row.age_ms,
                "is_by_fetches": row.basis == Basis::LastFetch,
                "owner": group.owner(row),
            })
        })
    }

    /// One group or all, in order, as far as they are visible.
    async fn load_lags(&mut self, id: Option<String>) -> Vec<GroupLag> {
        self.check_group_coordinators(id.as_deref()).await;
        let answers = self.ask_all::<Vec<GroupLag>>(&Query::Lags(id)).await;
        let mut groups: Vec<_> = answers.into_values().flatten().collect();
        // A former coordinator may still answer, with an older measurement.
        groups.sort_by(|a, b| (&a.id, b.time_ms).cmp(&(&b.id, a.time_ms)));
        groups.dedup_by(|a, b| a.id == b.id);
        groups.retain_mut(|group| self.viewer.filter_lag(group));
        groups
    }

    async fn load_shares(&mut self, id: String) -> Option<Vec<PartitionStatus>> {
        let answers = self
            .ask_all::<Vec<GroupSummary>>(&Query::Groups(vec![id]))
            .await;
        let mut groups: Vec<_> = answers.into_values().flatten().collect();
        groups.retain_mut(|group| self.viewer.filter_group(group));
        self.inspector.measure_shares(&mut groups).await;
        Some(groups.pop()?.shares)
    }

    fn group_row(&self, group: &GroupLag) -> Value {
        let (totals, diagnosis) = (group.totals(), diagnose(group));
        let cause = diagnosis.and_then(|found| found.cause.name());
        json!({
            "id": group.id,
            "state": group.state,
            "protocol": group.protocol,
            "coordinator": self.inspector.broker.coordinator.leader(&group.id),
            "members": group.members.len(),
            "topics": group.topics.len(),
            "lag": totals.lag,
            "uncommitted": totals.uncommitted,
            "behind_ms": totals.age_ms,
            "catch_up_ms": diagnosis.and_then(|_| catch_up_ms(group)),
            "commit_age_ms": totals.commit_age_ms,
            "missed": totals.missed,
            "cause": cause,
            // A share group has no cause, only a backlog.
            "is_behind": cause.is_some() || diagnosis.is_none(),
        })
    }
}
