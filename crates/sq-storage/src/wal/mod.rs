//! A partition's log: a chain of segment files with continuous offsets.

mod budget;
mod cache;
mod config;
mod format;
mod maintenance;
pub mod manifest;
#[cfg(feature = "mutants")]
#[doc(hidden)]
pub mod mutants;
mod prealloc;
mod reader;
mod recovery;
pub mod retention;
mod sealed;
pub mod segment;
mod state;
pub(crate) mod write_cache;
mod writer;

pub use crate::error::Damage;
pub use budget::Spares;
pub use budget::Zeroing;
#[doc(hidden)]
pub use budget::{Reclaimed, Shortage};
pub use cache::SegmentCache;
pub use cache::tail::TailCache;
pub use config::{MaintenanceMode, Rotation, SegmentIds, SyncPolicy, WalConfig};
pub use format::payload::Payload;
pub use format::snapshot::{RecoveryVisitor, StateSnapshot};
pub use format::stored_frame::StoredFrame;
pub use maintenance::Maintenance;
pub use maintenance::removal::{Removal, remove_file_in_steps};
pub use maintenance::scrub::{Scrub, ScrubFinding, ScrubTotals};
pub use reader::{LogReader, SegmentInfo};
pub use recovery::{RecoveryPoint, RecoveryReport, UnacknowledgedTail};
pub use retention::{Expiry, Retention};
#[doc(hidden)]
pub use sealed::encode_sealed_log;
pub use segment::prepared_id;

#[doc(hidden)]
pub use segment::CACHED_MARK;
#[doc(hidden)]
pub use write_cache::{CachedFile, MAX_UNSYNCED_OFFSETS, PAUSES_AT_STOP, WriteCache};
pub use writer::WalWriter;
pub use writer::batch::{ActiveSegment, Batch, ClosedSegment};
pub(crate) use writer::extension::{Extension, Placed};
pub(crate) use writer::framed::{FrameContent, Framed, Summary};
pub use writer::prepared::{Pace, Preparation, Prepared, Preparer};
pub use writer::previous::SegmentSync;
