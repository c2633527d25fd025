//! Converts replicated entries into the batches that consumers receive.

use bytes::Buf;
use sq_protocol::batch::assigned_prefix;
use sq_replication::{Entry, LogError, ReplicaError};

use super::{ReadError, StoredBatch};

/// Converts the result of a read at `offset`. Stops before lost offsets, which fail the next read.
pub(super) fn batches(
    offset: u64,
    read: Result<impl IntoIterator<Item = Entry>, LogError>,
) -> Result<Vec<StoredBatch>, ReadError> {
    let entries = read.map_err(|error| read_error(offset, &error))?;
    let mut entries = entries.into_iter().peekable();
    if let Some(lost) = entries.next_if(|entry| entry.payload.is_empty()) {
        let reason = format!(
            "offsets {}..{} were lost before the log was replicated",
            lost.offset,
            lost.end()
        );
        return Err(ReadError::Damaged(reason.into()));
    }
    let mut batches = Vec::with_capacity(entries.size_hint().0);
    let intact = entries.take_while(|entry| !entry.payload.is_empty());
    batches.extend(intact.map(stored_batch));
    Ok(batches)
}

pub(super) fn read_error(offset: u64, error: &LogError) -> ReadError {
    match error {
        LogError::NotLeader => ReadError::NotLeader,
        LogError::OutOfRange => ReadError::OutOfRange(offset),
        LogError::Replica(ReplicaError::Damaged(_)) => ReadError::Damaged(error.to_string().into()),
        LogError::Replica(_) => ReadError::Storage(error.to_string().into()),
    }
}

/// Replicas store a batch as it was produced, without its base offset and leader epoch.
fn stored_batch(mut entry: Entry) -> StoredBatch {
    let (offset, epoch) = (entry.offset.cast_signed(), entry.leader_epoch.cast_signed());
    let prefix = assigned_prefix(&entry.payload, offset, epoch);
    entry
        .payload
        .advance(prefix.map_or(0, |prefix| prefix.len()));
    StoredBatch {
        base_offset: entry.offset,
        end_offset: entry.end(),
        max_timestamp_ms: entry.max_timestamp_ms,
        prefix,
        payload: entry.payload.into(),
        append_time_ms: entry.append_time_ms,
        archived: None,
    }
}

#[cfg(test)]
mod tests {
    use sq_protocol::batch::{BatchHeader, verify};

    use super::*;
    use crate::testing::batch;

    #[test]
    fn a_read_assigns_offset_and_epoch_and_stops_at_lost_offsets() {
        let mut intact = Entry::new(batch(None, 2, 10), 2, 1_000);
        (intact.offset, intact.leader_epoch) = (40, 3);
        let lost = Entry::new(bytes::Bytes::new(), 5, -1);
        let read = batches(40, Ok([intact.clone(), lost.clone(), intact])).unwrap();
        let header = BatchHeader::parse(&read[0].to_bytes()).unwrap();
        assert_eq!(
            (read.len(), header.base_offset, header.leader_epoch),
            (1, 40, 3)
        );
        assert_eq!(read[0].header(), Some(header));
        verify(&read[0].to_bytes(), 0).unwrap();
        assert!(matches!(
            batches(42, Ok([lost])),
            Err(ReadError::Damaged(_))
        ));
    }
}
