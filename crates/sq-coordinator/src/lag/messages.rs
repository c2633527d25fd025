//! What a coordinator asks other brokers about the topics of its groups.

use prost::Message;

use crate::group::{Run, TopicId};

#[derive(Clone, PartialEq, Message)]
pub struct Query {
    /// For their logs and their fetchers.
    #[prost(message, repeated, tag = "1")]
    pub topics: Vec<TopicId>,
    /// In the order of urgency. The leader may leave some out.
    #[prost(message, repeated, tag = "2")]
    pub reads: Vec<Read>,
    /// Whether a read may need the bucket.
    #[prost(bool, tag = "3")]
    pub may_download: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    #[prost(message, repeated, tag = "1")]
    pub logs: Vec<Log>,
    #[prost(message, repeated, tag = "2")]
    pub fetchers: Vec<Fetcher>,
    #[prost(message, repeated, tag = "3")]
    pub found: Vec<Found>,
}

/// A partition that the broker leads.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Log {
    /// An index into the query's topics.
    #[prost(uint32, tag = "1")]
    pub topic: u32,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(uint64, tag = "3")]
    pub start: u64,
    /// The high watermark.
    #[prost(uint64, tag = "4")]
    pub end: u64,
    /// The last stable offset. `None` from a server that tells only the other two, and nothing of its fetchers.
    #[prost(uint64, optional, tag = "5")]
    pub stable: Option<u64>,
    /// The age of the oldest open transaction.
    #[prost(uint64, tag = "6")]
    pub open_ms: u64,
}

/// A connection that fetches, or has done so lately.
#[derive(Clone, PartialEq, Message)]
pub struct Fetcher {
    /// Shortened as for the log.
    #[prost(string, tag = "1")]
    pub client_id: String,
    /// As a member's.
    #[prost(string, tag = "2")]
    pub host: String,
    #[prost(bool, tag = "3")]
    pub is_open: bool,
    #[prost(bool, tag = "4")]
    pub reads_committed: bool,
    #[prost(bool, tag = "5")]
    pub is_throttled: bool,
    #[prost(message, repeated, tag = "6")]
    pub positions: Vec<FetchPosition>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct FetchPosition {
    /// An index into the query's topics.
    #[prost(uint32, tag = "1")]
    pub topic: u32,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Where it began to read.
    #[prost(uint64, tag = "3")]
    pub first: u64,
    /// The offset after the last batch that it was sent.
    #[prost(uint64, tag = "4")]
    pub next: u64,
    /// The time since it asked for this partition.
    #[prost(uint64, tag = "5")]
    pub idle_ms: u64,
    /// From offsets that it lately asked for and found deleted, to those at which it went on.
    #[prost(message, optional, tag = "6")]
    pub skipped: Option<Run>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Read {
    #[prost(message, required, tag = "1")]
    pub topic: TopicId,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// It may be held.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}

/// What follows an offset. Markers, gaps and aborted batches have no records.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Found {
    #[prost(message, required, tag = "1")]
    pub read: Read,
    /// The offset of the first record, or else `end`.
    #[prost(uint64, tag = "2")]
    pub first_record: u64,
    /// The offset after the last batch that was read.
    #[prost(uint64, tag = "3")]
    pub end: u64,
    /// Whether the log had more.
    #[prost(bool, tag = "4")]
    pub has_more: bool,
    #[prost(uint64, tag = "5")]
    pub records: u64,
    /// Of the first batch with records, as are the next two.
    #[prost(uint64, tag = "6")]
    pub bytes_per_record: u64,
    #[prost(uint64, optional, tag = "7")]
    pub append_time_ms: Option<u64>,
    #[prost(uint64, optional, tag = "8")]
    pub timestamp_ms: Option<u64>,
    /// Whether damage comes before the first record.
    #[prost(bool, tag = "9")]
    pub is_unreadable: bool,
}
