//! A `read_committed` consumer. It filters each response by the aborted list as the Java client
//! does, and checks both the records that it got and those that it did not.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use sq_protocol::batch::{BatchHeader, Record, checksum, records, split};

use crate::client::{Client, TopicPartition};
use crate::history::Outcome;
use crate::workload::Workload;

const ABORT_MARKER_KEY: &[u8] = &[0; 4];

/// One batch of a response.
pub(crate) struct Fetched {
    pub(crate) bytes: Bytes,
    pub(crate) header: BatchHeader,
    pub(crate) records: Vec<Record>,
    pub(crate) is_aborted: bool,
}

/// Decodes the batches of a response, and marks those that its aborted list hides.
pub(crate) fn unpack(partition: TopicPartition, answer: &PartitionData) -> Result<Vec<Fetched>> {
    let listed = answer.aborted_transactions.iter().flatten();
    let mut listed: BTreeSet<_> = listed
        .map(|aborted| (aborted.first_offset, aborted.producer_id.0))
        .collect();
    let (mut aborting, mut batches) = (BTreeSet::new(), Vec::new());
    for bytes in split(answer.records.clone().unwrap_or_default()) {
        let header = BatchHeader::parse(&bytes).context("no batch header")?;
        let base = header.base_offset;
        ensure!(
            header.crc == checksum(&bytes),
            "safety: the batch at {partition}:{base} is corrupt"
        );
        let records: Vec<Record> = records(&bytes, usize::MAX)
            .and_then(Iterator::collect)
            .with_context(|| format!("safety: the batch at {partition}:{base} is malformed"))?;
        while let Some(&(first_offset, producer)) = listed.first()
            && first_offset <= header.last_offset()
        {
            aborting.insert(producer);
            listed.pop_first();
        }
        let key = records.first().and_then(|marker| marker.key.as_deref());
        if header.attributes.is_control() && key == Some(ABORT_MARKER_KEY) {
            aborting.remove(&header.producer_id);
        }
        let is_aborted =
            header.attributes.is_transactional() && aborting.contains(&header.producer_id);
        batches.push(Fetched {
            bytes,
            header,
            records,
            is_aborted,
        });
    }
    Ok(batches)
}

/// What a consumer met since it last moved its position.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Committed records that compaction has removed.
    pub(crate) removed: usize,
    /// Aborted records, superseded records and tombstones that are still there.
    pub(crate) removable: usize,
}

/// What one broker has shown. A deposed leader may show an older log than its successor did.
#[derive(Default)]
struct View {
    host: usize,
    high_watermark: i64,
    /// Per key, the offset of the last tombstone that compaction has removed.
    removed_tombstones: BTreeMap<i64, i64>,
    /// The scans that began at this broker.
    scans: u32,
}

pub(crate) struct Consumer {
    workload: Rc<Workload>,
    client: Client,
    partition: TopicPartition,
    position: i64,
    view: View,
    counts: Counts,
}

impl Consumer {
    pub(crate) fn new(workload: Rc<Workload>, partition: TopicPartition) -> Self {
        let mut client = workload.client();
        client.choose_rack(partition);
        Self {
            client,
            workload,
            partition,
            position: 0,
            view: View::default(),
            counts: Counts::default(),
        }
    }

    pub(crate) fn position(&self) -> i64 {
        self.position
    }

    pub(crate) fn seek(&mut self, offset: i64) {
        (self.position, self.counts) = (offset, Counts::default());
    }

    fn start(&self) -> i64 {
        self.workload.history.borrow().start(self.partition)
    }

    /// Reads from the start to the high watermark, and so waits for open transactions to end.
    pub(crate) async fn scan(&mut self) -> Result<Counts> {
        self.seek(0);
        self.view.scans += 1;
        let end = self.workload.history.borrow().end(self.partition);
        while !self.poll(16_384).await? || self.position < end {}
        Ok(self.counts)
    }

    /// Whether one broker served the last two scans. The second then checked every tombstone that
    /// the first found removed.
    pub(crate) fn has_scanned_twice(&self) -> bool {
        self.view.scans >= 2
    }

    /// Tries one fetch. Returns whether the consumer has reached the high watermark.
    pub(crate) async fn poll(&mut self, max_bytes: i32) -> Result<bool> {
        self.position = self.position.max(self.start());
        let (partition, from) = (self.partition, self.position);
        if self.view.host != self.client.host {
            self.view = View::default();
            self.view.host = self.client.host;
        }
        let answer = match self
            .client
            .fetch_committed(partition, from, max_bytes)
            .await
        {
            Ok(answer) => answer,
            Err(error) => {
                ensure!(
                    error.downcast_ref() != Some(&ResponseError::OffsetOutOfRange)
                        || !(self.start()..self.view.high_watermark).contains(&from),
                    "safety: {partition}:{from} is out of range"
                );
                return self.client.recover(error).await.map(|()| false);
            }
        };
        let (stable, end) = (answer.last_stable_offset, answer.high_watermark);
        let fetched = self.filter(&answer)?;
        tracing::debug!(
            "host{} served {partition}:{from}..{}, stable to {stable} of {end}",
            self.client.host,
            self.position
        );
        self.check_gaps(from, &fetched)?;
        ensure!(
            stable <= end && (self.position == from || self.position <= stable),
            "safety: {partition} was read to {}, but is stable to {stable} of {end}",
            self.position
        );
        self.view.high_watermark = end;
        Ok(stable == end && self.position >= end)
    }

    /// Moves through a response, and returns the offsets of its data records.
    fn filter(&mut self, answer: &PartitionData) -> Result<BTreeSet<i64>> {
        let mut fetched = BTreeSet::new();
        for batch in unpack(self.partition, answer)? {
            let (header, position) = (batch.header, self.position);
            ensure!(
                header.last_offset() >= position,
                "safety: the batch at {}:{} is out of order",
                self.partition,
                header.base_offset
            );
            if !header.attributes.is_control() {
                for record in batch
                    .records
                    .iter()
                    .filter(|record| record.offset >= position)
                {
                    self.deliver(record, batch.is_aborted)?;
                    fetched.insert(record.offset);
                }
            }
            self.position = header.last_offset() + 1;
        }
        Ok(fetched)
    }

    fn deliver(&mut self, record: &Record, is_aborted: bool) -> Result<()> {
        let (partition, offset) = (self.partition, record.offset);
        let mut history = self.workload.history.borrow_mut();
        if is_aborted {
            self.counts.removable += 1;
            return history.read(partition, record, Outcome::Aborted).map(drop);
        }
        let content = history.read(partition, record, Outcome::Committed)?;
        let key = content.key();
        if let Some(&tombstone) = self.view.removed_tombstones.get(&key) {
            ensure!(
                offset > tombstone,
                "safety: deleted key {key} returned at {partition}:{offset}, \
                 after its tombstone at {tombstone} was dropped"
            );
        }
        let is_removable = content.is_tombstone() || history.is_superseded(partition, key, offset);
        self.counts.removable += usize::from(is_removable);
        Ok(())
    }

    fn check_gaps(&mut self, from: i64, fetched: &BTreeSet<i64>) -> Result<()> {
        let passed = from.max(self.start())..self.position;
        let mut history = self.workload.history.borrow_mut();
        for offset in history.offsets(self.partition, passed) {
            if !fetched.contains(&offset)
                && let Some(content) = history.skip(self.partition, offset)?
            {
                self.counts.removed += 1;
                // A mirror may hold a value, and miss a tombstone for it that a later record has replaced.
                let is_replaced = self.workload.has_moved()
                    && history.is_superseded(self.partition, content.key(), offset);
                if content.is_tombstone() && !is_replaced {
                    let last = self.view.removed_tombstones.entry(content.key());
                    let last = last.or_default();
                    *last = offset.max(*last);
                }
            }
        }
        Ok(())
    }
}
