//! Lists the transactional ids that this broker coordinates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use serde::{Deserialize, Serialize};
use sq_coordinator::transaction::{Phase, Record};
use sq_meta::TopicId;

use crate::broker::Broker;
use crate::topics::TopicMap;

/// About 4,000 ids of usual length.
const LISTING_BYTES: usize = 1 << 20;
const ROW_OVERHEAD_BYTES: usize = 200;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) rows: Vec<Transaction>,
    pub(super) is_truncated: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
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

impl Transaction {
    fn new(record: &Record, current: &TopicMap, now_ms: u64, coordinator: i32) -> Self {
        let (phase, mut topics) = (record.phase(), BTreeMap::<String, usize>::new());
        for participant in &record.participants {
            if let Some(topic) = current.by_id(TopicId::from_uuid(participant.topic())) {
                *topics.entry(topic.record.name.to_string()).or_default() += 1;
            }
        }
        let open_ms = now_ms.saturating_sub(record.started_ms);
        Self {
            id: record.id.clone(),
            state: format!("{phase:?}"),
            producer_id: record.producer.id.to_string(),
            epoch: record.producer.epoch(),
            timeout_ms: record.timeout_ms,
            started_ms: (phase != Phase::Empty).then_some(record.started_ms),
            open_ms: phase.is_open().then_some(open_ms),
            topics,
            coordinator,
        }
    }

    fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.id.len() + self.topics.keys().map(String::len).sum::<usize>()
    }
}

/// The ids that contain `filter` in lower case, open ones first. `None` while a shard is loading.
pub(super) async fn list(broker: &Broker, filter: String) -> Option<Listing> {
    let (now_ms, current) = (broker.clock.wall_ms(), broker.topics.current());
    let coordinator = broker.identity.broker_id;
    // Open transactions may come last, so they have room of their own.
    let copied = Arc::<(AtomicUsize, AtomicUsize)>::default();
    let select = move |record: &Record| {
        let copied = if record.phase().is_open() {
            &copied.0
        } else {
            &copied.1
        };
        if copied.load(Relaxed) > LISTING_BYTES || !record.id.to_lowercase().contains(&filter) {
            return None;
        }
        let row = Transaction::new(record, &current, now_ms, coordinator);
        copied.fetch_add(row.bytes(), Relaxed);
        Some(row)
    };
    let (mut rows, mut bytes) = (broker.transactions.list(select).await.ok()?, 0);
    rows.sort_by_key(|row| row.open_ms.is_none());
    rows.retain(|row| {
        let fits = bytes <= LISTING_BYTES;
        bytes += row.bytes();
        fits
    });
    let is_truncated = bytes > LISTING_BYTES;
    Some(Listing { rows, is_truncated })
}

#[test]
fn a_listing_is_bounded_and_starts_with_open_transactions() {
    use sq_coordinator::transaction::{Init, Participant, Verify};

    use crate::testing::{block_on, broker, disk};

    block_on(async {
        let broker = broker(&disk(1).await, &sq_sim::VirtualClock::new(), |_| {}).await;
        let init = Init {
            timeout_ms: 1_000,
            current: None,
        };
        let user = sq_security::Principal::anonymous();
        for number in 0..60 {
            let id = format!("{number:030000}");
            let key = id.clone();
            let step = broker.transactions.run(&user, &id, move |all, cx| {
                all.init(cx, &key, init, Some(number))
            });
            let producer = step.await.unwrap().unwrap();
            let participants = vec![Participant::group("g")];
            let adds = number >= 55;
            broker
                .transactions
                .verify_here(Verify {
                    id,
                    producer,
                    participants,
                    adds,
                    confirms: false,
                })
                .await
                .unwrap();
        }
        let all = list(&broker, String::new()).await.unwrap();
        let open = all.rows.iter().take_while(|row| row.open_ms.is_some());
        assert_eq!(
            (all.rows.len(), open.count(), all.is_truncated),
            (35, 5, true)
        );
        let one = list(&broker, "42".to_owned()).await.unwrap();
        assert_eq!((one.rows.len(), one.is_truncated), (1, false));
    });
}
