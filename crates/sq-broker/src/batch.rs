//! Kafka record batches (format version 2): parsing, validation and encoding.

pub use sq_protocol::batch::{
    Attributes, BatchBuilder, BatchError, BatchHeader, Compression, HEADER_LEN, LookupError,
    Record, RecordError, RecordSummary, assign, check_timestamp, greatest_timestamp,
    lookup_greatest, lookup_timestamp, recompress, records, split, validate_produced,
    validate_records, verify,
};

/// Runs decompression off the network threads.
pub mod decoding {
    pub use sq_protocol::batch::decoding::Decoding;
}
