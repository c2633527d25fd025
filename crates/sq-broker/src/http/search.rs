//! A search for records and its result, as brokers exchange them.
//!
//! 1. The broker that serves the console checks the ACLs and sends each leader a [`Search`] of its
//!    partitions (`browse`).
//! 2. A leader reads them within a budget, and answers with one [`Page`] (`scan`).
//! 3. The pages are merged. The result names the offsets that are left in each partition, which the
//!    browser sends back for the next page. No broker keeps any state.

use std::collections::BTreeMap;
use std::ops::Range;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use sq_protocol::batch::Record;

const PAGE_ROWS: usize = 50;
const PREVIEW_BYTES: usize = 512;
const DETAIL_BYTES: usize = 1 << 20;
const MAX_HEADERS: usize = 100;
const HEADER_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Search {
    pub(super) topic: String,
    pub(super) partitions: BTreeMap<u32, Bounds>,
    /// Newest first.
    pub(super) is_backward: bool,
    /// A key must contain one of these, unless there are none.
    pub(super) key_parts: Vec<Vec<u8>>,
    /// Includes what a `read_committed` consumer would not get.
    pub(super) with_uncommitted: bool,
    /// Asks for one record with its headers, instead of a page of previews.
    pub(super) is_detailed: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Bounds {
    Offsets(Range<u64>),
    /// From the first record at or after this Unix time in milliseconds.
    Since(i64),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Page {
    pub(super) rows: Vec<Row>,
    pub(super) partitions: BTreeMap<u32, Progress>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The offsets left to search. `None` if the search did not begin.
    pub(super) rest: Option<Range<u64>>,
    /// Where a search for newer records starts.
    pub(super) end: Option<u64>,
    /// The offsets that an open transaction hides.
    pub(super) held_back: u64,
    /// Whether the budget ran out before the page was full.
    pub(super) is_limited: bool,
    pub(super) error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    Committed,
    Aborted,
    /// At or beyond the last stable offset.
    Unstable,
    CommitMarker,
    AbortMarker,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) timestamp_ms: i64,
    pub(super) state: State,
    pub(super) compression: Option<String>,
    pub(super) key: Option<Field>,
    pub(super) value: Option<Field>,
    pub(super) header_count: usize,
    pub(super) headers: Vec<(Field, Option<Field>)>,
    /// Set if the row stands for the records of a batch that cannot be decoded.
    pub(super) error: Option<String>,
}

/// The size of some bytes, and their beginning.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Field {
    size: usize,
    base64: String,
}

impl Field {
    fn new(bytes: &[u8], max_bytes: usize) -> Self {
        Self {
            size: bytes.len(),
            base64: BASE64_STANDARD.encode(bytes.get(..max_bytes).unwrap_or(bytes)),
        }
    }
}

impl Search {
    pub(super) fn max_rows(&self) -> usize {
        if self.is_detailed { 1 } else { PAGE_ROWS }
    }

    pub(super) fn matches(&self, key: Option<&[u8]>) -> bool {
        let contains = |part: &Vec<u8>| key.and_then(|key| memchr::memmem::find(key, part));
        self.key_parts.is_empty() || self.key_parts.iter().find_map(contains).is_some()
    }

    pub(super) fn row(&self, partition: u32, record: &Record, state: State) -> Row {
        let (max_bytes, max_headers) = if self.is_detailed {
            (DETAIL_BYTES, MAX_HEADERS)
        } else {
            (PREVIEW_BYTES, 0)
        };
        let field = |bytes: &[u8]| Field::new(bytes, max_bytes);
        let header = |bytes: &[u8]| Field::new(bytes, HEADER_BYTES);
        let headers = record.headers.iter().take(max_headers);
        Row {
            partition,
            offset: record.offset.cast_unsigned(),
            timestamp_ms: record.timestamp,
            state,
            compression: None,
            key: record.key.as_deref().map(field),
            value: record.value.as_deref().map(field),
            header_count: record.headers.len(),
            headers: headers
                .map(|(name, value)| (header(name), value.as_deref().map(header)))
                .collect(),
            error: None,
        }
    }

    /// The page that reports an error for every partition.
    pub(super) fn failed(&self, error: &str) -> Page {
        let progress = || Progress {
            error: Some(error.to_owned()),
            ..Progress::default()
        };
        Page {
            rows: Vec::new(),
            partitions: self.partitions.keys().map(|id| (*id, progress())).collect(),
        }
    }

    /// Interleaves two pages by timestamp, keeping each partition in offset order. Rows that do not
    /// fit are left for the next page.
    pub(super) fn merge(&self, first: Page, second: Page) -> Page {
        let mut partitions = first.partitions;
        partitions.extend(second.partitions);
        let mut ours = first.rows.into_iter().peekable();
        let mut rows = Vec::new();
        for row in second.rows {
            let precedes = |other: &Row| {
                if self.is_backward {
                    other.timestamp_ms >= row.timestamp_ms
                } else {
                    other.timestamp_ms <= row.timestamp_ms
                }
            };
            rows.extend(std::iter::from_fn(|| ours.next_if(precedes)));
            rows.push(row);
        }
        rows.extend(ours);
        for row in rows.split_off(rows.len().min(self.max_rows())) {
            let progress = partitions.get_mut(&row.partition);
            if let Some(rest) = progress.and_then(|progress| progress.rest.as_mut()) {
                *rest = rest.start.min(row.offset)..rest.end.max(row.offset.saturating_add(1));
            }
        }
        Page { rows, partitions }
    }
}
