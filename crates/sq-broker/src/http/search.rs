//! A search for records and its result, as brokers exchange them.
//!
//! 1. The broker that serves the console checks the ACLs and sends each leader a [`Search`] of its
//!    partitions (`browse`).
//! 2. A leader reads and decodes them within a budget, and answers with one [`Page`] (`scan`).
//! 3. The pages are merged. The result names the offsets that are left in each partition, which the
//!    browser sends back for the next page. No broker keeps any state.
//!
//! Rules:
//! - A new field that changes the result of a `Search` needs a new query, or a field of [`Progress`] that confirms it,
//!   because the last release ignores it.
//! - Saved links contain the checksum, so that must not change.

use std::collections::BTreeMap;
use std::ops::Range;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use sq_protocol::batch::Record;
use sq_sim::CollectMap;

use super::decode::{Decoder, Format, Outcome};
use super::export::{PART_BYTES, Part};
use super::filter::Filter;

const PAGE_ROWS: usize = 50;
const PREVIEW_BYTES: usize = 512;
const DETAIL_BYTES: usize = 1 << 20;
const MAX_HEADERS: usize = 100;
const HEADER_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Search {
    pub(super) topic: String,
    pub(super) partitions: BTreeMap<u32, Bounds>,
    /// Newest first.
    pub(super) is_backward: bool,
    #[serde(rename = "key_parts")]
    pub(super) key: Filter,
    pub(super) value: Filter,
    pub(super) header: Filter,
    /// A key, value or header whose bytes do not match may contain these as JSON, stored or decoded.
    pub(super) decoded_key: Filter,
    pub(super) decoded_value: Filter,
    pub(super) decoded_header: Filter,
    pub(super) key_format: Format,
    pub(super) value_format: Format,
    /// Includes what a `read_committed` consumer would not get.
    pub(super) with_uncommitted: bool,
    /// Asks for one record with its headers, instead of a page of previews.
    pub(super) is_detailed: bool,
    /// Asks for each row's `line`, from this byte on.
    pub(super) export_skip_bytes: Option<usize>,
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
    /// Covers the offsets that this page took from `rest`.
    pub(super) counts: Option<Counts>,
    /// The reason for the first of the undecoded records.
    pub(super) decode_error: Option<String>,
    /// Whether the filters ignored the spacing and escapes of JSON. The last release does not.
    #[serde(default)]
    pub(super) is_json_aware: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) searched: u64,
    /// The records with a key or value that the search needed and could not decode.
    pub(super) undecoded: u64,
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
    /// Tells the record from another that later has its offset.
    pub(super) checksum: Option<u32>,
    /// The partition's counts if the page ends before this row.
    pub(super) counts_before: Option<Counts>,
    /// The size of the record's line of JSON, and the part that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) line: Option<Field>,
}

/// The size of some bytes, and their beginning.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Field {
    size: usize,
    base64: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<Box<DecodedField>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decode_error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct DecodedField {
    format: String,
    schema_id: Option<String>,
    message: Option<String>,
    warning: Option<String>,
    /// Sent as bytes, because a browser's parser would round 64-bit integers.
    json: Field,
}

impl Field {
    fn new(bytes: &[u8], max_bytes: usize) -> Self {
        Self {
            size: bytes.len(),
            base64: BASE64_STANDARD.encode(bytes.get(..max_bytes).unwrap_or(bytes)),
            decoded: None,
            decode_error: None,
        }
    }

    fn with_outcome(bytes: &[u8], outcome: Outcome, max_bytes: usize) -> Self {
        let mut field = Self::new(bytes, max_bytes);
        match outcome {
            Some(Ok(decoded)) => {
                field.decoded = Some(Box::new(DecodedField {
                    format: decoded.format,
                    schema_id: decoded.schema_id,
                    message: decoded.message,
                    warning: decoded.warning,
                    json: Self::new(decoded.json.as_bytes(), max_bytes),
                }));
            }
            Some(Err(reason)) => field.decode_error = Some(reason),
            None => {}
        }
        field
    }
}

impl Search {
    pub(super) fn max_rows(&self) -> usize {
        if self.is_detailed { 1 } else { PAGE_ROWS }
    }

    pub(super) fn is_full(&self, rows: &[Row]) -> bool {
        let lines = rows.iter().filter_map(|row| row.line.as_ref());
        rows.len() >= self.max_rows()
            || self.export_skip_bytes.is_some()
                && lines.map(|line| line.size).sum::<usize>() >= PART_BYTES / 2
    }

    pub(super) fn has_filter(&self) -> bool {
        !(self.key.is_empty() && self.value.is_empty() && self.header.is_empty())
    }

    /// Whether the record matches. Decodes its key and value into `outcomes` if it does, and otherwise
    /// only what the filters need.
    pub(super) async fn matches(
        &self,
        record: &Record,
        decoder: &mut Decoder,
        outcomes: &mut [Outcome; 2],
    ) -> bool {
        let [key, value] = outcomes;
        if !self
            .header
            .matches_headers(&self.decoded_header, &record.headers)
        {
            return false;
        }
        let needs_key =
            !self
                .key
                .matches(&self.decoded_key, record.key.as_deref(), self.key_format);
        if needs_key {
            *key = decoder.key(record, self.key_format).await;
            if !self.decoded_key.is_in_decoded(key) {
                return false;
            }
        }
        *value = decoder.value(record, self.value_format).await;
        if !self.value.matches(
            &self.decoded_value,
            record.value.as_deref(),
            self.value_format,
        ) && !self.decoded_value.is_in_decoded(value)
        {
            return false;
        }
        if !needs_key {
            *key = decoder.key(record, self.key_format).await;
        }
        true
    }

    pub(super) fn row(
        &self,
        (partition, partition_count): (u32, u32),
        record: &Record,
        state: State,
        decoded: [Outcome; 2],
    ) -> Row {
        let (max_bytes, max_headers) = if self.is_detailed {
            (DETAIL_BYTES, MAX_HEADERS)
        } else {
            (PREVIEW_BYTES, 0)
        };
        let line = self.export_skip_bytes.map(|skip_bytes| {
            let part = Part::of((partition, partition_count), record, &decoded, skip_bytes);
            Field {
                size: part.line_bytes,
                ..Field::new(&part.kept, PART_BYTES)
            }
        });
        let [key, value] = decoded;
        let field =
            |bytes: Option<&[u8]>, outcome| Some(Field::with_outcome(bytes?, outcome, max_bytes));
        let header = |bytes: &[u8]| Field::new(bytes, HEADER_BYTES);
        let headers = record.headers.iter().take(max_headers);
        Row {
            partition,
            offset: record.offset.cast_unsigned(),
            timestamp_ms: record.timestamp,
            state,
            compression: None,
            key: field(record.key.as_deref(), key),
            value: field(record.value.as_deref(), value),
            header_count: record.headers.len(),
            headers: headers
                .map(|(name, value)| (header(name), value.as_deref().map(header)))
                .collect(),
            error: None,
            checksum: Some(checksum(record)),
            counts_before: None,
            line,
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
            partitions: self
                .partitions
                .keys()
                .map(|id| (*id, progress()))
                .collect_map(),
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
            if let Some(progress) = partitions.get_mut(&row.partition)
                && let Some(rest) = &mut progress.rest
            {
                progress.counts = progress.counts.min(row.counts_before);
                *rest = rest.start.min(row.offset)..rest.end.max(row.offset.saturating_add(1));
            }
        }
        Page { rows, partitions }
    }
}

/// The key, the value, and the name and value of each header.
pub(super) fn fields(record: &Record) -> impl Iterator<Item = Option<&[u8]>> {
    let headers = record.headers.iter();
    let headers = headers.flat_map(|(name, value)| [Some(&**name), value.as_deref()]);
    [record.key.as_deref(), record.value.as_deref()]
        .into_iter()
        .chain(headers)
}

/// Saved links contain it, so it must not change.
fn checksum(record: &Record) -> u32 {
    fields(record).fold(0, |sum, field| {
        let size = field.map_or(u64::MAX, |bytes| bytes.len() as u64);
        let sum = crc32c::crc32c_append(sum, &size.to_be_bytes());
        crc32c::crc32c_append(sum, field.unwrap_or_default())
    })
}
