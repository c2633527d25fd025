//! Object storage: access to a bucket, the names and formats of what sq keeps there, and cached reads.

mod bucket;
mod cache;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod garbage;
mod keys;
mod manifest;
#[cfg(any(test, feature = "simulation"))]
mod memory;
mod object;
mod outline;
mod read;
mod remote;
mod store;
#[cfg(test)]
mod tests;

pub use bucket::{Bucket, Error, Filter, Listing, Upload};
#[cfg(any(test, fuzzing))]
pub use fuzz::check_any_bytes;
pub use garbage::{GarbageList, GarbageLists};
pub use keys::{Keys, Mark, ObjectKey};
pub use manifest::Manifest;
#[cfg(any(test, feature = "simulation"))]
pub use memory::{Faults, MemoryBucket, Policy};
pub use read::ReadBack;
pub use remote::{Counters, ObjectUpload, Remote};
pub use store::{DataDisk, Patience, open};
