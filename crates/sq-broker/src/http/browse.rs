//! Turns the console's request for records into a [`Search`] of each leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use futures_util::future::join_all;
use serde::Deserialize;
use sq_meta::BrokerId;
use sq_sim::FileSystem;

use super::health::{ClusterView, Health};
use super::inspector::{Inspector, Query, Unanswered};
use super::login::Viewer;
use super::search::{Bounds, Page, Search};
use super::{Failure, NOT_FOUND};

pub(super) const MAX_PARTITIONS: u32 = 256;
const MAX_KEY_BYTES: usize = 1024;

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
    uncommitted: bool,
    detailed: bool,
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

    /// `0x…` may be text or hex, so it matches both.
    fn key_parts(&self) -> Vec<Vec<u8>> {
        let digit = |digit: &u8| u8::try_from(char::from(*digit).to_digit(16)?).ok();
        let byte = |pair: &[u8]| Some(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?);
        let hex = self.key.strip_prefix("0x");
        let hex = hex.and_then(|hex| {
            hex.as_bytes()
                .chunks(2)
                .map(byte)
                .collect::<Option<Vec<_>>>()
        });
        let parts = hex.into_iter().chain([self.key.clone().into_bytes()]);
        parts.filter(|part| !part.is_empty()).collect()
    }
}

pub(super) async fn search<F: FileSystem>(
    inspector: &Arc<Inspector<F>>,
    viewer: &Viewer<'_, F>,
    request: &Request,
) -> Result<Page, Failure> {
    if request.key.len() > MAX_KEY_BYTES {
        return Err((StatusCode::BAD_REQUEST, "The key filter exceeds 1 KiB.\n"));
    }
    let search = Search {
        topic: request.name.clone(),
        partitions: BTreeMap::new(),
        is_backward: request.offset.is_none() && request.time.is_none(),
        key_parts: request.key_parts(),
        with_uncommitted: request.uncommitted,
        is_detailed: request.detailed,
    };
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

fn by_leader<F: FileSystem>(
    inspector: &Inspector<F>,
    viewer: &Viewer<'_, F>,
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

async fn ask<F: FileSystem>(
    inspector: &Arc<Inspector<F>>,
    leader: BrokerId,
    is_online: bool,
    search: Search,
) -> Page {
    let id = leader.0;
    if !is_online {
        return search.failed(&format!("Offline. The last leader was broker {id}."));
    }
    let answer = inspector
        .try_ask(leader, &Query::Search(search.clone()))
        .await;
    answer.unwrap_or_else(|why| {
        search.failed(&match why {
            Unanswered::Silent => format!("The leader, broker {id}, does not answer."),
            Unanswered::Unsupported => format!(
                "The leader, broker {id}, runs an older release or is still starting. Upgrade it, or use sq consume."
            ),
        })
    })
}
