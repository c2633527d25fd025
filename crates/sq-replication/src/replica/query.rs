//! Reads and timestamp lookups within one replica, clamped to the committed offsets.

use sq_storage::LogReader;
use sq_storage::journal::JournaledFileSystem;

use super::envelope::{ENVELOPE_LEN, decode_envelope};
use super::staging::Staged;
use crate::model::entry::Entry;
use crate::model::messages::{Query, Read, ReplicaError, Response, Summary};

/// The most that one read returns, except for a single larger entry.
const MAX_READ_BYTES: u64 = 16 << 20;
const SCAN_BYTES: u64 = 1 << 20;

/// The query, if a replica that ends at `end` can answer it.
fn check(read: Read, end: u64) -> Result<Query, ReplicaError> {
    let Some(query) = read
        .query
        .filter(|_| (read.base..read.end).contains(&read.from))
    else {
        return Err(ReplicaError::unavailable("invalid read request"));
    };
    let needed = if matches!(query, Query::Entries(_) | Query::Intact(())) {
        read.from + 1
    } else {
        read.end
    };
    if end < needed {
        return Err(ReplicaError::Damaged(format!(
            "the replica ends at offset {end}, expected {}",
            read.end
        )));
    }
    Ok(query)
}

/// Like [`run`], for a replica in memory.
pub(super) fn run_staged(staged: &Staged, read: Read) -> Result<Response, ReplicaError> {
    let (query, all) = (check(read, staged.end())?, &staged.append.entries);
    let first = all.partition_point(|entry| entry.end() <= read.from);
    let mut wanted = all
        .iter()
        .skip(first)
        .take_while(|entry| entry.offset < read.end);
    let gap =
        |offset| ReplicaError::Damaged(format!("the staged entry at offset {offset} is lost"));
    let (mut response, mut next) = (Response::default(), read.from);
    if matches!(query, Query::Timestamp(_) | Query::Summary(())) {
        next = wanted.clone().fold(
            next,
            |next, e| if e.offset <= next { e.end() } else { next },
        );
        if next < read.end {
            return Err(gap(next));
        }
    }
    match query {
        Query::Entries(most_bytes) => {
            let mut bytes = 0;
            for entry in wanted {
                bytes += (ENVELOPE_LEN + entry.payload.len()) as u64;
                if entry.offset > next || bytes > most_bytes && next > read.from {
                    break;
                }
                next = entry.end();
                response.entries.push(entry.clone());
            }
            if response.entries.is_empty() {
                return Err(gap(next));
            }
        }
        Query::Timestamp(ms) => {
            let found = wanted.find(|entry| entry.max_timestamp_ms >= ms);
            response.entries.extend(found.cloned());
        }
        Query::Intact(()) => response.entries.extend(wanted.next().map(|entry| Entry {
            payload: bytes::Bytes::new(),
            ..*entry
        })),
        Query::Summary(()) => {
            let timestamps = wanted.clone().map(|entry| entry.max_timestamp_ms);
            response.summary = Some(Summary {
                bytes: staged.file_bytes(),
                max_timestamp_ms: timestamps.max().unwrap_or(-1),
                last_append_ms: wanted.last().map_or(0, |entry| entry.append_time_ms),
                since_append_ms: None,
            });
        }
    }
    Ok(response)
}

pub(super) async fn run(
    reader: &LogReader<JournaledFileSystem>,
    read: Read,
) -> Result<Response, ReplicaError> {
    let query = check(read, read.base.saturating_add(reader.end_offset()))?;
    let mut response = Response::default();
    match query {
        Query::Entries(bytes) => response.entries = entries(reader, read, bytes).await?,
        Query::Timestamp(ms) => response
            .entries
            .extend(Box::pin(find(reader, read, ms)).await?),
        Query::Intact(()) => response
            .entries
            .extend(Box::pin(first_intact(reader, read)).await?),
        Query::Summary(()) => response.summary = Some(Box::pin(summarize(reader, read)).await?),
    }
    Ok(response)
}

async fn entries(
    reader: &LogReader<JournaledFileSystem>,
    read: Read,
    bytes: u64,
) -> Result<Vec<Entry>, ReplicaError> {
    let bytes = usize::try_from(bytes.min(MAX_READ_BYTES)).unwrap_or(0);
    let frames = reader.read(read.from - read.base, bytes).await?;
    let committed = frames
        .iter()
        .take_while(|frame| frame.base_offset < read.end - read.base);
    committed
        .map(|frame| {
            let offset = read.base + frame.base_offset;
            let entry = decode_envelope(frame)
                .map(|(entry, _)| entry)
                .filter(|entry| entry.offset == offset);
            entry.ok_or_else(|| {
                ReplicaError::Damaged(format!("invalid envelope at offset {offset}"))
            })
        })
        .collect()
}

async fn first_intact(
    reader: &LogReader<JournaledFileSystem>,
    mut read: Read,
) -> Result<Option<Entry>, ReplicaError> {
    loop {
        let next = reader.skip_damage(read.from - read.base).await?;
        read.from = read.base.saturating_add(next);
        if next >= reader.end_offset() || read.from >= read.end {
            return Ok(None);
        }
        match entries(reader, read, 1).await {
            Err(ReplicaError::Damaged(_)) => read.from += 1,
            found => {
                let mut first = found?.into_iter().next();
                if let Some(entry) = &mut first {
                    entry.payload.clear();
                }
                return Ok(first);
            }
        }
    }
}

async fn find(
    reader: &LogReader<JournaledFileSystem>,
    mut read: Read,
    timestamp_ms: i64,
) -> Result<Option<Entry>, ReplicaError> {
    let Some(first) = reader.find_by_timestamp(timestamp_ms).await? else {
        return Ok(None);
    };
    // The index also covers deleted records; if it points at one, scan on from the start.
    read.from = read.from.max(read.base.saturating_add(first.base_offset));
    let mut bytes = 1;
    while read.from < read.end {
        for entry in entries(reader, read, bytes).await? {
            if entry.max_timestamp_ms >= timestamp_ms {
                return Ok(Some(entry));
            }
            read.from = entry.end();
        }
        bytes = SCAN_BYTES;
    }
    Ok(None)
}

async fn summarize(
    reader: &LogReader<JournaledFileSystem>,
    read: Read,
) -> Result<Summary, ReplicaError> {
    let last = entries(
        reader,
        Read {
            from: read.end - 1,
            ..read
        },
        1,
    )
    .await?
    .pop()
    .unwrap_or_default();
    let newest = reader
        .find_max_timestamp_from(read.from - read.base)
        .await?;
    let (mut low, mut high) = match newest {
        Some(frame) if frame.base_offset >= read.end - read.base => {
            (last.max_timestamp_ms, frame.max_timestamp_ms)
        }
        Some(frame) => (frame.max_timestamp_ms, frame.max_timestamp_ms),
        None => (-1, -1),
    };
    // The newest entry is uncommitted: bisect for the largest timestamp in range.
    while low < high {
        let probe = low.midpoint(high).max(low + 1);
        match find(reader, read, probe).await? {
            Some(entry) => low = entry.max_timestamp_ms,
            None => high = probe - 1,
        }
    }
    let bytes = reader.segments().iter().map(|segment| segment.bytes).sum();
    Ok(Summary {
        bytes,
        max_timestamp_ms: low,
        last_append_ms: last.append_time_ms,
        since_append_ms: None,
    })
}
