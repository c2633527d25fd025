//! The constants of share groups (KIP-932).

/// The session epochs that open and close a share session.
pub const OPEN_SESSION: i32 = 0;
pub const CLOSE_SESSION: i32 = -1;

/// The acquire mode in which `max_records` is exact. The other rounds it up to the end of a batch.
pub const RECORD_LIMIT: i8 = 1;

/// Acknowledgement types.
pub const GAP: i8 = 0;
pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// sq's tagged field of `DescribeShareGroupOffsets`. In a request it asks for the same field in each
/// partition, which then has the partition's whole status as JSON.
pub const STATUS_TAG: i32 = crate::table::PRIVATE_APIS_TAG;
