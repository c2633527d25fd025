//! File system and clock traits, with real and simulated implementations.
//!
//! Code written against [`FileSystem`], [`FileHandle`] and [`Clock`] runs on [`OsFileSystem`] and
//! [`SystemClock`] in production. In tests, [`InMemoryFileSystem`] injects seeded power losses, full
//! disks and failed syncs, and a [`VirtualClock`] advances only on request.
//!
//! The simulation combines the worst behaviors of several file systems. It does not model networks
//! or scheduling: run the code on one thread, and under turmoil for a cluster.
//!
//! # Example
//!
//! This example replaces a file but does not sync the directory. A power loss may restore the old file,
//! but never a partial one.
//!
//! ```
//! use bytes::Bytes;
//! use sq_sim::{FileSystem, InMemoryFileSystem, Keep};
//!
//! async fn replace(fs: &impl FileSystem, text: &'static str) -> std::io::Result<()> {
//!     let new = fs.create_new("/new".as_ref()).await?;
//!     new.write_at(0, &[Bytes::from_static(text.as_bytes())]).await?;
//!     new.sync_data().await?;
//!     fs.rename("/new".as_ref(), "/conf".as_ref()).await
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! let mut seen = std::collections::BTreeSet::new();
//! for seed in 0..50 {
//!     let disk = InMemoryFileSystem::new(seed);
//!     disk.write_file("/conf", *b"old").unwrap();
//!     replace(&disk.for_this_process(), "new").await.unwrap();
//!     disk.power_loss(Keep::Mixed);
//!     seen.insert(disk.read_file("/conf").unwrap());
//! }
//! assert_eq!(seen.into_iter().collect::<Vec<_>>(), [b"new", b"old"]);
//! # });
//! ```
//!
//! # Durability
//!
//! | Change | Visible | Durable |
//! |---|---|---|
//! | File data and length | when written | after the file is synced |
//! | Create, rename, remove | at once | after `sync_dir` (for a rename, of the target directory) |
//!
//! Closing a file syncs nothing, and syncing a file does not sync its name. Some file systems do more,
//! but POSIX does not require it. A rename is atomic. Changes to different names are independent, and a
//! change that depends on a lost one is lost too.
//!
//! The model assumes [power-safe overwrite](https://www.sqlite.org/psow.html): a power loss or failed
//! sync affects only bytes that an unsynced write *changed*. Frames share sectors and recovery rewrites
//! them in place, so a drive that violates this could damage acknowledged records.
//!
//! # Faults
//!
//! A fault is *survivable* if a log on one disk can keep its acknowledged records and continue.
//!
//! | Fault | Models | Survivable |
//! |---|---|---|
//! | [`power_loss`] with [`Keep::None`] | power loss before any write-back | yes |
//! | [`Keep::All`] | power loss after write-back | yes |
//! | [`Keep::Prefix`] | interrupted ordered write-back | yes |
//! | [`Keep::Sectors`], [`SectorFate`] | unordered write-back: old, new, intermediate, zeroed, garbage or torn sectors | yes |
//! | [`LengthFate`] | delayed allocation: length and data disagree | yes |
//! | [`EntryFate`] | unsynced directory changes | yes |
//! | [`process_crash`] | kill -9: cached data may not be on disk | yes |
//! | [`crash_after`], [`Effect::Crash`] | a crash at any operation or within a write | yes |
//! | [`SyncFailure::Lost`] | failed write-back that marks pages clean (ext4, XFS) | yes, in a new file |
//! | [`SyncFailure::Reverted`] | failed write-back that restores old data (btrfs) | yes |
//! | [`SyncFailure::Kept`] | an error reported for durable data | yes |
//! | [`SyncFailure::Torn`] | partial write-back | yes |
//! | [`SyncFailure::StillDirty`] | write-back that the kernel retries | yes |
//! | [`Effect::Fail`] on [`OpKind::SyncDir`] | an aborted journal | yes |
//! | [`Effect::Fail`] | EIO, ENOSPC, EDQUOT, EROFS, EACCES, EMFILE, ENFILE | yes; lost data is detectable |
//! | [`Effect::FailAfterwards`] | a completed call whose reply was lost | yes |
//! | [`Effect::ShortWrite`] | a filling disk or a signal | yes |
//! | [`set_free_space`] | a full disk | yes |
//! | [`set_max_open_files`] | `ulimit -n` | yes |
//! | [`Fault::bytes`] with [`Errno::Io`] | a bad sector | detectable |
//! | [`flip_bit`] | bit rot | detectable |
//! | [`Effect::FlipBitOfRead`] | a transient read error | yes |
//! | [`Effect::Misdirect`] | a misdirected write | detectable |
//! | [`Effect::DropWrite`] | a silently lost write | no |
//! | [`Effect::IgnoreSync`] | a drive that ignores flushes | no |
//! | [`Fault::delay`] | a slow disk | yes |
//!
//! Not modelled: links, permissions, sparse memory use (holes take memory but no disk space), a failed
//! directory sync that marks its changes clean, a rename that leaves both names, and write-back other
//! than at a crash.
//!
//! # Determinism
//!
//! The same seed and calls give the same results and [trace]. Every operation yields before and after
//! its effect, so a test can cancel it on either side ([`poll_n_then_drop`]). `write_and_sync_at` counts
//! as two operations, yields between them and takes the longer of their delays. [`for_this_process`]
//! keeps a task that outlives a crash away from the next process's files.
//!
//! [`power_loss`]: InMemoryFileSystem::power_loss
//! [`process_crash`]: InMemoryFileSystem::process_crash
//! [`crash_after`]: InMemoryFileSystem::crash_after
//! [`set_free_space`]: InMemoryFileSystem::set_free_space
//! [`set_max_open_files`]: InMemoryFileSystem::set_max_open_files
//! [`flip_bit`]: InMemoryFileSystem::flip_bit
//! [`for_this_process`]: InMemoryFileSystem::for_this_process
//! [trace]: InMemoryFileSystem::trace

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod clock;
mod collect;
mod draws;
mod durable_dir;
mod error;
mod forward;
mod fs;
mod memory;
#[cfg(feature = "net")]
mod net;
mod os;
mod resolver;
#[doc(hidden)]
pub mod rounds;
mod step;
mod supervisor;
#[doc(hidden)]
pub mod task;
mod test_depth;
#[cfg(feature = "test-support")]
#[doc(hidden)]
pub mod test_network;
mod virtual_clock;

pub use clock::{Clock, Instant, SystemClock};
#[doc(hidden)]
pub use collect::CollectMap;
pub use durable_dir::create_dir_durably;
pub use error::{PathError, is_out_of_handles, os_error_number};
pub use fs::{
    DirEntry, DurableWriteError, EntryKind, FileHandle, FileLock, FileSystem, PathInfo, ReadAhead,
};
#[doc(hidden)]
pub use memory::DiskLimits;
pub use memory::{
    ContentFate, Crashed, Effect, EntryFate, Errno, Fault, FileFate, InMemoryFileSystem, Keep,
    LengthFate, Op, OpKind, Outcome, PathPattern, PowerLoss, SectorFate, Stop, SyncFailure,
};
#[cfg(feature = "net")]
pub use net::{Listener, Network, Stream, TcpNetwork};
pub use os::{DescriptorCache, OsFileSystem};
#[doc(hidden)]
pub use resolver::{Lookup, Resolver};
pub use step::poll_n_then_drop;
pub use test_depth::{test_sample, test_scale};
pub use virtual_clock::VirtualClock;
