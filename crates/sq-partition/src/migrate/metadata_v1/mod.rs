//! The legacy metadata file, which is imported into the metadata log and then deleted.

mod format;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
pub(crate) use format::decode;
#[cfg(test)]
pub(crate) use format::encode;
use sq_meta::TopicId;
use sq_sim::FileSystem;
use sq_storage::TopicName;
use sq_util::atomic_file;

/// The file's name in the data directory.
pub const META_FILE: &str = "@meta";

/// No valid metadata file exceeds this size.
const MAX_FILE_BYTES: usize = 1 << 30;

/// The file's content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MetaImage {
    /// The number of changes applied.
    pub(crate) revision: u64,
    /// The first unallocated producer id.
    pub(crate) next_producer_id: i64,
    /// The topics by name.
    pub(crate) topics: BTreeMap<TopicName, LegacyTopic>,
    /// Deleted topics whose directories may still exist.
    pub(crate) deleting: BTreeMap<TopicId, TopicName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LegacyTopic {
    pub(crate) name: TopicName,
    pub(crate) id: TopicId,
    pub(crate) partitions: u32,
    pub(crate) configs: BTreeMap<String, String>,
}

/// Reads the file, if it exists, and syncs it in case a crash left it only in the page cache.
pub(crate) async fn read(fs: &dyn FileSystem, path: &Path) -> io::Result<Option<Bytes>> {
    atomic_file::read_durably(fs, path, MAX_FILE_BYTES).await
}

/// Removes the file, durably.
pub(crate) async fn remove(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<()> {
    atomic_file::remove_if_there(fs, &data_dir.join(META_FILE)).await?;
    fs.sync_dir(data_dir).await
}
