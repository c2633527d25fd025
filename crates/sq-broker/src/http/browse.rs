//! Turns the console's request for records into a [`Search`] of each leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use futures_util::future::join_all;
use serde::Deserialize;
use sq_meta::BrokerId;

use super::decode::Format;
use super::filter::Filter;
use super::health::{ClusterView, Health};
use super::inspector::{Inspector, Query, Unanswered};
use super::login::Viewer;
use super::search::{Bounds, Page, Search};
use super::{Failure, NOT_FOUND};

pub(super) const MAX_PARTITIONS: u32 = 256;
const MAX_FILTER_BYTES: usize = 1024;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Request {
    name: String,
    /// The first and last partition.
    first: u32,
    last: Option<u32>,
    /// Where to start, oldest first. Without either, the newest records come first.
    offset: Option<u64>,
    time: Option<i64>,
    /// `PARTITION:START:END,…` replaces the start of these partitions. `END` may be empty.
    ranges: String,
    key: String,
    value: String,
    header: String,
    key_format: Option<Format>,
    value_format: Option<Format>,
    uncommitted: bool,
    detailed: bool,
    /// Asks for lines of JSON, from this byte of each.
    export: Option<usize>,
}

impl Request {
    fn ranges(&self) -> Option<BTreeMap<u32, Bounds>> {
        let parse = |text: &str| {
            let (partition, offsets) = text.split_once(':')?;
            let offsets = match offsets.split_once(':')? {
                (start, "") => start.parse().ok()?..u64::MAX,
                (start, end) => start.parse().ok()?..end.parse().ok()?,
            };
            Some((partition.parse().ok()?, Bounds::Offsets(offsets)))
        };
        self.ranges.split_terminator(',').map(parse).collect()
    }

    /// The search, without its partitions.
    fn search(&self) -> Result<Search, Failure> {
        let filters = [&self.key, &self.value, &self.header];
        if filters.iter().any(|text| text.len() > MAX_FILTER_BYTES) {
            return Err((StatusCode::BAD_REQUEST, "A filter exceeds 1 KiB.\n"));
        }
        // This bounds the response.
        if self.export.is_some() && self.last != Some(self.first) {
            return Err((StatusCode::BAD_REQUEST, "An export reads one partition.\n"));
        }
        Ok(Search {
            topic: self.name.clone(),
            partitions: BTreeMap::new(),
            is_backward: self.offset.is_none() && self.time.is_none(),
            key: Filter::new(&self.key),
            value: Filter::new(&self.value),
            header: Filter::new(&self.header),
            decoded_key: Filter::for_json(&self.key),
            decoded_value: Filter::for_json(&self.value),
            decoded_header: Filter::for_json(&self.header),
            key_format: self.key_format.unwrap_or(Format::Auto),
            value_format: self.value_format.unwrap_or(Format::Auto),
            with_uncommitted: self.uncommitted,
            is_detailed: self.detailed,
            export_skip_bytes: self.export,
        })
    }
}

pub(super) async fn search(
    inspector: &Arc<Inspector>,
    viewer: &Viewer<'_>,
    request: &Request,
) -> Result<Page, Failure> {
    let search = request.search()?;
    let asked = by_leader(inspector, viewer, request)?.into_iter();
    let pages = asked.map(|((leader, is_online), partitions)| {
        let search = Search {
            partitions,
            ..search.clone()
        };
        ask(inspector, leader, is_online, search)
    });
    let pages = join_all(pages).await.into_iter();
    Ok(pages.fold(Page::default(), |all, page| search.merge(all, page)))
}

/// The partitions to search, by their leader and whether it serves them.
type Plan = BTreeMap<(BrokerId, bool), BTreeMap<u32, Bounds>>;

fn by_leader(
    inspector: &Inspector,
    viewer: &Viewer<'_>,
    request: &Request,
) -> Result<Plan, Failure> {
    let (topics, name) = (inspector.broker.topics.current(), &request.name);
    let topic = topics.by_name(name).filter(|_| viewer.sees_topic(name));
    let topic = topic.ok_or(NOT_FOUND)?;
    if !viewer.check_read(name) {
        return Err((
            StatusCode::FORBIDDEN,
            "Records require Read on the topic.\n",
        ));
    }
    let malformed = (
        StatusCode::BAD_REQUEST,
        "The offset ranges are malformed.\n",
    );
    let mut ranges = request.ranges().ok_or(malformed)?;
    let start = match request.time {
        Some(time_ms) => Bounds::Since(time_ms.max(0)),
        None => Bounds::Offsets(request.offset.unwrap_or(0)..u64::MAX),
    };
    let (cluster, mut plan) = (ClusterView::of(&inspector.broker), Plan::new());
    let indexes = request.first..=request.last.unwrap_or(u32::MAX);
    for index in indexes.take(MAX_PARTITIONS as usize) {
        if let Some(partition) = cluster.partition(topic, index) {
            let leader = (partition.chain.leader, partition.health != Health::Offline);
            let bounds = ranges.remove(&index).unwrap_or_else(|| start.clone());
            plan.entry(leader).or_default().insert(index, bounds);
        }
    }
    if plan.is_empty() {
        return Err((StatusCode::NOT_FOUND, "The topic has no such partition.\n"));
    }
    Ok(plan)
}

async fn ask(
    inspector: &Arc<Inspector>,
    leader: BrokerId,
    is_online: bool,
    search: Search,
) -> Page {
    let id = leader.0;
    if !is_online {
        return search.failed(&format!("Offline. The last leader was broker {id}."));
    }
    let query = Query::Search(search.clone());
    let answer = inspector.try_ask(leader, &query).await;
    answer.unwrap_or_else(|why| {
        search.failed(&match why {
            Unanswered::Silent => format!("The leader, broker {id}, does not answer."),
            Unanswered::Unsupported => format!("The leader, broker {id}, is still starting."),
        })
    })
}
