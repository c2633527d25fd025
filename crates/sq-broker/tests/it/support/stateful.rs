//! Keyed records, a transactional producer and a `read_committed` consumer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    OffsetFetchRequest, TxnOffsetCommitRequest,
};
use sq_protocol::batch::{self, BatchBuilder, BatchHeader, Marker, Record};

use super::{Client, FETCH, eventually, fetch, name, produce};

pub(crate) const CONCURRENT: i16 = 51;

/// A batch from `key=value` words; a bare key is a tombstone. Each record has a header, and the
/// timestamps count up from `timestamp_ms`.
pub(crate) fn keyed(words: &str, timestamp_ms: i64) -> BatchBuilder {
    let mut builder = BatchBuilder::new();
    for (timestamp, word) in (timestamp_ms..).zip(words.split(' ')) {
        let (key, value) = word
            .split_once('=')
            .map_or((word, None), |(k, v)| (k, Some(v)));
        let header = (Bytes::from("word"), Some(Bytes::from(word.to_owned())));
        builder.push(
            timestamp,
            Some(key.as_bytes()),
            value.map(str::as_bytes),
            &[header],
        );
    }
    builder
}

/// The records as `offset:key=value` words.
pub(crate) fn words(records: &[Record]) -> String {
    let text = |bytes: &Bytes| {
        String::from_utf8_lossy(bytes)
            .trim_end_matches('.')
            .to_owned()
    };
    let word = |record: &Record| {
        let value = record.value.iter().map(|value| format!("={}", text(value)));
        format!(
            "{}:{}",
            record.offset,
            record.key.iter().map(text).chain(value).collect::<String>()
        )
    };
    records.iter().map(word).collect::<Vec<_>>().join(" ")
}

impl Client {
    pub(crate) async fn fetch_at(
        &mut self,
        topic: &str,
        offset: i64,
        is_committed: bool,
        max_bytes: i32,
    ) -> PartitionData {
        let mut request = fetch(topic, 0, offset).with_isolation_level(is_committed.into());
        request.topics[0].partitions[0].partition_max_bytes = max_bytes;
        self.call(FETCH, &request).await.responses[0]
            .partitions
            .remove(0)
    }

    /// Reads to the end as the Java consumer does. `None` if a fetch fails.
    pub(crate) async fn consume(
        &mut self,
        topic: &str,
        mut offset: i64,
        is_committed: bool,
        max_bytes: i32,
    ) -> Option<Vec<Record>> {
        let mut found = Vec::new();
        loop {
            let part = self.fetch_at(topic, offset, is_committed, max_bytes).await;
            let end = if is_committed {
                part.last_stable_offset
            } else {
                part.high_watermark
            };
            if part.error_code != 0 || offset >= end {
                return (part.error_code == 0).then_some(found);
            }
            let (mut listed, mut aborted) = (part.aborted_transactions.unwrap(), BTreeSet::new());
            assert!(is_committed || listed.is_empty());
            for bytes in batch::split(part.records.unwrap()) {
                let header = BatchHeader::parse(&bytes).unwrap();
                assert_eq!(header.crc, batch::checksum(&bytes));
                let begun =
                    listed.extract_if(.., |listed| listed.first_offset <= header.last_offset());
                aborted.extend(begun.map(|listed| listed.producer_id.0));
                if let Some(marker) = Marker::parse(&bytes) {
                    aborted.retain(|id| marker.is_commit || *id != marker.producer_id);
                } else if !aborted.contains(&header.producer_id) {
                    let records = batch::records(&bytes, 1 << 20).unwrap().map(Result::unwrap);
                    found.extend(records.filter(|record| record.offset >= offset));
                }
                offset = header.last_offset() + 1;
            }
        }
    }

    /// Waits until a `read_committed` consumer of the whole topic gets exactly `expected`.
    pub(crate) async fn expect_words(&mut self, topic: &str, expected: &str) {
        eventually(expected, async || {
            let start = self.list_offsets(9, topic, -2).await.offset;
            self.consume(topic, start, true, 1 << 20)
                .await
                .is_some_and(|found| words(&found) == expected)
        })
        .await;
    }

    /// The error code and offset of partition 0 of `t` in group `g`.
    pub(crate) async fn group_offset(&mut self, require_stable: bool) -> (i16, i64) {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(name("t"))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(name("g").0.into())
            .with_topics(Some(vec![topic]))
            .with_require_stable(require_stable);
        let response = self.call(7, &request).await;
        let partition = response.topics.first().map(|topic| &topic.partitions[0]);
        partition.map_or((response.error_code, -1), |p| {
            (p.error_code, p.committed_offset)
        })
    }
}

/// A producer of transaction version 1 or 2. It writes to partition 0.
#[derive(Clone)]
pub(crate) struct Producer {
    transactional_id: &'static str,
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    is_v2: bool,
    sequences: BTreeMap<String, i32>,
}

impl Producer {
    pub(crate) async fn init(
        client: &mut Client,
        transactional_id: &'static str,
        version: u8,
        timeout_ms: i32,
    ) -> Self {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(name(transactional_id).0.into()))
            .with_transaction_timeout_ms(timeout_ms);
        loop {
            let response = client.call(4, &request).await;
            if response.error_code == 0 {
                return Self {
                    transactional_id,
                    id: response.producer_id.0,
                    epoch: response.producer_epoch,
                    is_v2: version == 2,
                    sequences: BTreeMap::new(),
                };
            }
            assert!(
                matches!(response.error_code, 14 | CONCURRENT),
                "{response:?}"
            );
        }
    }

    /// Sends a batch without adding its partition first. Returns the error code.
    pub(crate) async fn send_only(&mut self, client: &mut Client, topic: &str, words: &str) -> i16 {
        let (mut batch, sequence) = (
            keyed(words, 1_000),
            self.sequences.entry(topic.to_owned()).or_default(),
        );
        batch.set_producer(self.id, self.epoch, *sequence);
        batch.set_transactional();
        let count = i32::try_from(batch.record_count()).unwrap();
        let request = produce(topic, 0, -1, batch.finish())
            .with_transactional_id(Some(name(self.transactional_id).0.into()));
        let response = client.call(if self.is_v2 { 12 } else { 9 }, &request).await;
        let code = response.responses[0].partition_responses[0].error_code;
        *sequence += count * i32::from(code == 0);
        code
    }

    pub(crate) async fn send(&mut self, client: &mut Client, topic: &str, words: &str) {
        let added = AddPartitionsToTxnTopic::default()
            .with_name(name(topic))
            .with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(name(self.transactional_id).0.into())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![added]);
        eventually("the batch is accepted", async || {
            if !self.is_v2 {
                let response = client.call(3, &request).await;
                match response.results_by_topic_v3_and_below[0].results_by_partition[0]
                    .partition_error_code
                {
                    CONCURRENT => return false,
                    code => assert_eq!(code, 0),
                }
            }
            let code = self.send_only(client, topic, words).await;
            assert!(matches!(code, 0 | 6 | 19), "{code}");
            code == 0
        })
        .await;
    }

    /// Sends the offset of partition 0 of `t` in group `g`.
    pub(crate) async fn send_offset(&self, client: &mut Client, offset: i64) {
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(name(self.transactional_id).0.into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(name("g").0.into());
        let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![partition]);
        let commit = TxnOffsetCommitRequest::default()
            .with_transactional_id(add.transactional_id.clone())
            .with_producer_id(add.producer_id)
            .with_producer_epoch(self.epoch)
            .with_group_id(add.group_id.clone())
            .with_topics(vec![topic]);
        eventually("the offset is accepted", async || {
            let version = if self.is_v2 { 5 } else { 3 };
            (self.is_v2 || client.call(3, &add).await.error_code == 0)
                && client.call(version, &commit).await.topics[0].partitions[0].error_code == 0
        })
        .await;
    }

    /// Ends the transaction and waits for its markers. Returns the error code.
    pub(crate) async fn end(&mut self, client: &mut Client, is_commit: bool) -> i16 {
        let request = EndTxnRequest::default()
            .with_transactional_id(name(self.transactional_id).0.into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(is_commit);
        let version = if self.is_v2 { 5 } else { 3 };
        let first = client.call(version, &request).await;
        if first.error_code == 0 {
            eventually("a repeat succeeds", async || {
                client.call(version, &request).await.error_code == 0
            })
            .await;
            if self.is_v2 {
                (self.id, self.epoch) = (first.producer_id.0, first.producer_epoch);
                self.sequences.clear();
            }
        }
        first.error_code
    }
}
