//! Selects the records of a fetch response that a consumer sees.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::messages::fetch_response::{AbortedTransaction, PartitionData};
use sq_protocol::batch::{self, BatchHeader, Record, RecordError};

use crate::cluster_client::{CommandError, check};

pub(super) const MAX_DECOMPRESSED_BYTES: usize = 1 << 30;

type Boxed<T> = Box<dyn Iterator<Item = T> + Send>;

/// The records of one partition, except markers and those of the aborted transactions that the response
/// lists. It decompresses one batch at a time.
pub(super) struct Visible {
    subject: String,
    /// The earliest comes last.
    upcoming: Vec<AbortedTransaction>,
    aborting: BTreeSet<i64>,
    batches: Boxed<Bytes>,
    records: Boxed<Result<Record, RecordError>>,
    /// The offset after the batch that `records` are from.
    batch_end: i64,
}

impl Visible {
    pub(super) fn new(topic: &str, data: PartitionData, start: i64) -> Result<Self, CommandError> {
        let subject = format!("{topic}/{} from offset {start}", data.partition_index);
        check(&subject, data.error_code, None)?;
        let mut upcoming = data.aborted_transactions.unwrap_or_default();
        upcoming.sort_by_key(|transaction| Reverse(transaction.first_offset));
        Ok(Self {
            subject,
            upcoming,
            aborting: BTreeSet::new(),
            batches: Box::new(batch::split(data.records.unwrap_or_default())),
            records: Box::new(std::iter::empty()),
            batch_end: start,
        })
    }

    /// The next record within `unread`. Moves the start of `unread` past each batch that is used up.
    pub(super) fn next(&mut self, unread: &mut Range<i64>) -> Result<Option<Record>, CommandError> {
        let invalid = |error| anyhow::anyhow!("{}: {error}", self.subject);
        loop {
            for record in &mut self.records {
                let record = record.map_err(invalid)?;
                if unread.contains(&record.offset) {
                    return Ok(Some(record));
                }
            }
            // Compaction may have removed the batch's last records, or all of them.
            unread.start = unread.start.max(self.batch_end.min(unread.end));
            let batch = self.batches.next().unwrap_or_default();
            let Some(header) = BatchHeader::parse(&batch) else {
                return Ok(None);
            };
            while let Some(begun) = self
                .upcoming
                .pop_if(|t| t.first_offset <= header.last_offset())
            {
                self.aborting.insert(begun.producer_id.0);
            }
            let is_aborted =
                header.attributes.is_transactional() && self.aborting.contains(&header.producer_id);
            self.records = Box::new(std::iter::empty());
            if header.attributes.is_control() {
                self.aborting.remove(&header.producer_id);
            } else if !is_aborted && header.record_count != 0 {
                self.records = Box::new(
                    batch::shared_records(&batch, MAX_DECOMPRESSED_BYTES).map_err(invalid)?,
                );
            }
            self.batch_end = header.last_offset().saturating_add(1);
        }
    }
}
