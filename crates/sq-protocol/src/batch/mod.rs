//! Kafka record batches (format version 2): parsing, validation and encoding.
//!
//! ```text
//!  0       8      12      16  17      21  23      27        35        43         51    53     57      61
//!  +-------+-------+-------+---+-------+---+-------+---------+---------+----------+-----+------+-------+----
//!  | base  | batch | leader| 2 | CRC-  |at-| last  | base    | max     | producer |prod.| base | re-   | re-
//!  | offset| length| epoch |   | 32C   |tr.| offset| time-   | time-   | id       |epoch| se-  | cord  | cords
//!  |       |       |       |   |       |   | delta | stamp   | stamp   |          |     | quen.| count | ...
//!  +-------+-------+-------+---+-------+---+-------+---------+---------+----------+-----+------+-------+----
//!                                      '-------------- what the checksum covers ------------------------
//! ```
//!
//! Header integers are big-endian, and the batch length counts the bytes after it. The broker
//! assigns the base offset and leader epoch. The checksum covers neither, so the rest of a batch is
//! stored and served byte for byte unless the topic sets a codec or log append time, or is compacted.
//!
//! Timestamps always come from the records: some clients send a wrong max timestamp.

mod builder;
mod codec;
pub mod decoding;
mod header;
mod lookup;
mod marker;
mod record;
mod thin;
mod validate;

pub use builder::{BatchBuilder, recompress};
pub use codec::Compression;
pub use header::{Attributes, BatchHeader, HEADER_LEN, PREFIX_LEN, assign, assigned_prefix, split};
pub use header::{checksum, stamp_append_time, without_transaction};
pub use lookup::{LookupError, greatest_timestamp, lookup_greatest, lookup_timestamp};
pub use marker::{MARKER_LEN, Marker};
pub use record::{
    RawRecord, Record, RecordError, RecordSummary, records, shared_records, validate_records,
    verify,
};
pub use thin::{Thinned, Unpacked, compacted_batch, empty_batch, unsynced_batch};
pub use validate::{
    BatchError, check_timestamp, too_old, validate_in_transaction, validate_produced,
};
