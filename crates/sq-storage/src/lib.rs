//! A crash-safe, segmented write-ahead log.
//!
//! A [`WalWriter`] appends records or opaque batches to one partition, a chain of segment files with
//! contiguous 64-bit offsets. A [`log::Log`] adds group commit for concurrent callers. Any number of
//! [`LogReader`]s see each record once it is acknowledged. Many logs can share their syncs through a
//! [`journal`].
//!
//! ```
//! use std::sync::Arc;
//! use sq_sim::OsFileSystem;
//! use sq_storage::{Header, Record, TopicName, WalConfig, WalWriter};
//!
//! # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! let fs = Arc::new(OsFileSystem::inline());
//! let config = WalConfig { max_segment_bytes: 1 << 20, ..WalConfig::new(dir) };
//! let orders = TopicName::new("orders")?;
//!
//! let mut log = WalWriter::new(fs.clone(), config.clone(), orders.clone(), 0).await?;
//! let headers = [Header::new("trace", "4bf92f")];
//! let offset = log.append(Some(b"customer-7"), b"two of them", &headers, 1_700_000_000_000).await?;
//! assert_eq!(offset, 0); // The record is durable.
//! drop(log); // Not closed: as if the process had died.
//!
//! let log = WalWriter::new(fs, config, orders, 0).await?;
//! assert_eq!(log.next_offset(), 1);
//! let frames = log.reader().read(0, 1 << 20).await?;
//! let record = Record::decode(frames[0].payload.clone())?;
//! assert_eq!(record.value.as_deref(), Some(&b"two of them"[..]));
//! log.close().await?; // Records the log end for the next open.
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Scope
//! The log has no key lookups, no deletes within a segment, no cross-partition transactions and no Kafka
//! types. The caller locks the data directory ([`FileSystem::lock`](sq_sim::FileSystem::lock)) and runs
//! [`Removal`], [`Scrub`] and [`Retention`]. Only a [`log::Executor`] starts threads or tasks; otherwise
//! an append runs on the task that polls it.
//!
//! # Guarantees
//! 1. An offset is returned only after the record and its file name are durable. Under
//!    [`SyncPolicy::Every`], they are durable within the interval.
//! 2. No crash, failed sync, full disk or cancelled call loses or moves a durable record, or reassigns
//!    its offset.
//! 3. A failed or cancelled append is not visible. After a crash its record may appear, at the offset it
//!    would have had.
//! 4. A torn write is never reported as damage. Damage is reported whenever a later frame, a successor
//!    or the manifest proves that the record was acknowledged. The last write before a crash has no such
//!    proof until [`WalWriter::mark`] or [`WalWriter::close`] adds it.
//! 5. Damage is contained: lost offsets return [`ReadError::Damaged`], other records stay readable, and
//!    appends continue.
//! 6. [`WalWriter::truncate_from`], [`WalWriter::purge_to`] and [`WalWriter::advance_start`] are atomic
//!    and durable. The start and end offsets survive the deletion of every segment.
//! 7. Recovery is idempotent, even if it is interrupted by further crashes.
//! 8. A file with another hard link is never truncated for deletion or recycled.
//!
//! The disk must behave as [`sq_sim`] describes: an interrupted overwrite preserves unchanged bytes, and
//! a successful sync makes earlier writes durable unless a previous sync of that file failed.
//!
//! # Background work
//! [`WalWriter::preparation`] creates the next segment while appends continue, and [`WalWriter::arm`]
//! hands it to the writer. At the size limit, or on [`WalWriter::switch`], the log rolls with one
//! ordinary write and sync. [`Maintenance`] then renames the new file, trims and indexes the old one and
//! updates the manifest, in the background under [`MaintenanceMode::Handed`]. It also zero-fills the
//! active segment ahead of appends ([`Zeroing`]). Deleted segment files are recycled as successors
//! ([`Spares`]).
//!
//! # Recovery
//! Recovery reads the manifest and scans the active segment from its last recovery point, so its
//! duration depends on [`WalConfig::recovery_point_bytes`] and not on the segment size. Damage in
//! earlier data is found by a read or a [`Scrub`]. [`WalWriter::recovery_report`] lists the findings.
//!
//! # Reads
//! Recent appends are served from the shared [`TailCache`]. Each sealed segment has a sparse index. The
//! [`SegmentCache`] bounds open files and loaded indexes.
//!
//! # Application state
//! State derived from records, such as producer sequences, can be recovered with the log.
//! [`WalWriter::set_snapshot_source`] stores a [`StateSnapshot`] at each seal and recovery point.
//! [`WalWriter::visited`] passes the newest valid one to a [`RecoveryVisitor`] and replays the later
//! frames. Without a usable snapshot, whole segments are replayed.
//!
//! # Testing
//! The tests in `tests/it/` run on [`InMemoryFileSystem`](sq_sim::InMemoryFileSystem). They crash after
//! each operation, including during recovery, tear writes, flip bits, cancel calls at each await, and
//! compare random histories with a model. For a longer run, use `SQ_SEEDS=20000 cargo test --release -p
//! sq-storage --test it model`.
//!
//! # Errors
//! | [`Error::action`] | Cause | Remedy |
//! |---|---|---|
//! | [`Action::Retry`] | Full disk, failed sync, too many open files, successor not ready | Append again |
//! | [`Action::Reopen`] | Repeated file failures, or [`Error::Stopped`] | Call [`WalWriter::allow_writes`], or reopen if still the leader |
//! | [`Action::Repair`] | Missing, damaged, misplaced or newer files | Restore them, upgrade, or set [`WalConfig::serve_around_missing`] |
//! | [`Action::GiveUp`] | Invalid size, count or timestamp | Fix the call |
//!
//! # File formats
//! [`wal::segment`], [`frame`], [`record`] and [`wal::manifest`] have byte diagrams. Integers are
//! big-endian, and every incompatible change raises a version. Segments are version 1, or 2 if recycled;
//! [`Spares::none`] keeps them at 1. Another segment version is rejected, or counts as damage if the
//! manifest lists the segment. Manifests are version 2, and version 1 is upgraded. A newer manifest is
//! rejected unless all its lines are readable.

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod error;
pub mod frame;
pub mod journal;
pub mod log;
pub mod record;
mod reserve;
#[doc(hidden)]
pub mod scheduler;
mod topic;
mod versions;
pub mod wal;

pub use error::{Action, DamageReason, Error, Evidence, ReadError, Result};
pub use record::{Header, Record};
pub use reserve::Reserve;
pub use topic::{InvalidTopicName, MAX_TOPIC_NAME_LEN, TopicName};
pub use wal::{
    ActiveSegment, Batch, ClosedSegment, Damage, Expiry, LogReader, Maintenance, MaintenanceMode,
    Pace, Payload, Preparation, Prepared, Preparer, RecoveryPoint, RecoveryReport, RecoveryVisitor,
    Removal, Retention, Rotation, Scrub, ScrubFinding, ScrubTotals, SegmentCache, SegmentIds,
    SegmentInfo, Spares, StateSnapshot, StoredFrame, SyncPolicy, TailCache, WalConfig, WalWriter,
    Zeroing,
};
