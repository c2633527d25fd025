//! Selects the records of a fetch response that a consumer sees.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use kafka_protocol::messages::fetch_response::PartitionData;
use sq_protocol::batch::{self, BatchHeader, Record};

use crate::cluster_client::{CommandError, check};

pub(super) const MAX_DECOMPRESSED_BYTES: usize = 1 << 30;

/// Passes on the records within `unread`, except markers and those of the aborted transactions
/// that the response lists. Moves the start of `unread` past the last batch, or to the first record
/// for which `sink` returns false.
pub(super) fn read(
    topic: &str,
    data: PartitionData,
    unread: &mut Range<i64>,
    mut sink: impl FnMut(&Record) -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    let subject = format!(
        "{topic}/{} from offset {}",
        data.partition_index, unread.start
    );
    check(&subject, data.error_code, None)?;
    let invalid = |error| anyhow::anyhow!("{subject}: {error}");
    let mut upcoming = data.aborted_transactions.unwrap_or_default();
    upcoming.sort_by_key(|transaction| Reverse(transaction.first_offset));
    let mut aborting = BTreeSet::new();
    for batch in batch::split(data.records.unwrap_or_default()) {
        let Some(header) = BatchHeader::parse(&batch) else {
            break;
        };
        while let Some(begun) = upcoming.pop_if(|t| t.first_offset <= header.last_offset()) {
            aborting.insert(begun.producer_id.0);
        }
        let is_aborted =
            header.attributes.is_transactional() && aborting.contains(&header.producer_id);
        if header.attributes.is_control() {
            aborting.remove(&header.producer_id);
        } else if !is_aborted && header.record_count != 0 {
            for record in batch::records(&batch, MAX_DECOMPRESSED_BYTES).map_err(invalid)? {
                let record = record.map_err(invalid)?;
                if unread.contains(&record.offset) && !sink(&record)? {
                    unread.start = record.offset;
                    return Ok(());
                }
            }
        }
        // Compaction may have removed the batch's last records, or all of them.
        let next = header.last_offset().saturating_add(1);
        unread.start = unread.start.max(next.min(unread.end));
    }
    Ok(())
}
