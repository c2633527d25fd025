//! One I/O scheduler for each disk, which keeps the disk's own queue short. Internal.
//!
//! A network disk serves requests in order and ignores priorities, so the queue must form here.
//!
//! 1. A **task** names its [`IoClass`]. I/O without one is an append or a consumer's read.
//! 2. The **file system wrapper** passes small appends, the metadata and reads from the page cache
//!    straight through. It queues everything else.
//! 3. The **policy** shares the disk among the classes by weight, and grants one chunk at a time
//!    while its [`Window`] has room.
//! 4. Each chunk's latency adjusts the window: it grows while chunks take little longer than on an
//!    idle disk, and shrinks otherwise.
//!
//! Invariant: every queued operation starts. Each class has a share, a large operation is passed by
//! a bounded number of bytes, and one that hangs gives up its room.

mod class;
mod direct;
mod disk;
mod fs;
mod gate;
mod handle;
mod policy;
#[cfg(test)]
mod tests;
mod window;

pub use self::class::IoClass;
pub(crate) use self::disk::Scheduler;
pub use self::disk::{ClassStats, DiskStats, Schedulers};
pub(crate) use self::fs::ScheduledFileSystem;
pub use self::gate::{Gate, Policy, Ticket};
pub use self::window::{Baseline, Slot, Window};
