//! A leader's description of its log, by which another broker can read it.

/// What a leader has committed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommittedLog {
    /// The leader epoch.
    #[prost(uint32, tag = "1")]
    pub epoch: u32,
    /// The offset after the last committed record.
    #[prost(uint64, tag = "2")]
    pub high_watermark: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) open: Vec<OpenSegment>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OpenSegment {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) writer_epoch: u32,
    #[prost(uint64, tag = "3")]
    pub(crate) base: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) end: u64,
    #[prost(uint32, repeated, tag = "5")]
    pub(crate) replicas: Vec<u32>,
}
