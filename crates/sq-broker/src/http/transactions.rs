//! Lists the transactional ids that this broker coordinates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sq_coordinator::transaction::{Phase, Record};
use sq_meta::TopicId;
use sq_sim::FileSystem;

use crate::broker::Broker;

/// About 4,000 ids of usual length.
const LISTING_BYTES: usize = 1 << 20;
const ROW_OVERHEAD_BYTES: usize = 200;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) rows: Vec<Transaction>,
    pub(super) is_truncated: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Transaction {
    pub(super) id: String,
    state: String,
    /// Text, because JavaScript rounds large integers.
    producer_id: String,
    epoch: i16,
    timeout_ms: u32,
    started_ms: Option<u64>,
    pub(super) open_ms: Option<u64>,
    /// The number of partitions, by topic.
    pub(super) topics: BTreeMap<String, usize>,
    coordinator: i32,
}

/// The ids that contain `filter` in lower case, open ones first. `None` while a shard is loading.
pub(super) async fn list<F: FileSystem>(broker: &Broker<F>, filter: String) -> Option<Listing> {
    let select = move |record: &Record| {
        let is_match = record.id.to_lowercase().contains(&filter);
        is_match.then(|| record.clone())
    };
    let mut records = broker.transactions.list(select).await.ok()?;
    records.sort_by_key(|record| !record.phase().is_open());
    let (now_ms, current) = (broker.clock.wall_ms(), broker.topics.current());
    let (mut listing, mut bytes) = (Listing::default(), 0);
    for record in records {
        if bytes > LISTING_BYTES {
            listing.is_truncated = true;
            break;
        }
        let (phase, mut topics) = (record.phase(), BTreeMap::<String, usize>::new());
        for participant in &record.participants {
            if let Some(topic) = current.by_id(TopicId::from_uuid(participant.topic())) {
                *topics.entry(topic.record.name.to_string()).or_default() += 1;
            }
        }
        let names: usize = topics.keys().map(String::len).sum();
        bytes += ROW_OVERHEAD_BYTES + record.id.len() + names;
        let open_ms = now_ms.saturating_sub(record.started_ms);
        listing.rows.push(Transaction {
            state: format!("{phase:?}"),
            producer_id: record.producer.id.to_string(),
            epoch: record.producer.epoch(),
            timeout_ms: record.timeout_ms,
            started_ms: (phase != Phase::Empty).then_some(record.started_ms),
            open_ms: phase.is_open().then_some(open_ms),
            topics,
            coordinator: broker.identity.broker_id,
            id: record.id,
        });
    }
    Some(listing)
}
