//! Classifies the entries of a data directory.
//!
//! Topic and partition directories may be symbolic links or mount points, and may hold files that
//! are not the broker's.
//!
//! Rules:
//! - sq's own names in the data directory start with `@`, which no topic name can contain.
//!   Checked by `names_that_could_leave_the_data_directory_are_refused`.

use std::io;
use std::path::Path;

use sq_macros::boxed;
use sq_sim::{DirEntry, EntryKind, FileSystem};
use sq_storage::TopicName;
use sq_storage::wal::manifest::MANIFEST_NAME;

/// The directory of the metadata log, in the data directory.
pub const META_LOG_DIR: &str = "@raft";

/// Holds the replicas of a cluster member.
pub const SEGMENTS_DIR: &str = "@segments";

/// Found at the root of a mounted file system, and usually readable only by root.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// An operator creates this file in a log's directory to resume without what was lost.
pub const ACCEPT_LOSS_FILE: &str = "accept-data-loss";

/// Pauses retention and compaction. An accepted loss of metadata creates it, and an operator deletes it.
pub const DELETIONS_PAUSED_FILE: &str = "@deletions-paused";

/// Durably creates an empty file in `dir`, unless it exists.
pub(super) async fn create_marker(fs: &dyn FileSystem, dir: &Path, name: &str) -> io::Result<()> {
    match fs.create_new(&dir.join(name)).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => drop(created?),
    }
    fs.sync_dir(dir).await
}

/// Whether an entry is a directory or link with a valid topic name.
pub fn is_topic(entry: &DirEntry) -> bool {
    entry.kind != EntryKind::File
        && entry
            .name
            .to_str()
            .is_some_and(|name| TopicName::stored(name).is_ok())
}

/// Lists a data directory without the hidden directories that have no partition, such as `.config`
/// and `.ssh`. The data directory is often the home of the broker's user.
pub(super) async fn list_without_home(
    fs: &dyn FileSystem,
    dir: &Path,
) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in fs.list_dir(dir).await? {
        // A topic's name may start with a dot too.
        if is_topic(&entry)
            && entry.name.to_string_lossy().starts_with('.')
            && let Ok(inside) = fs.list_dir(&dir.join(&entry.name)).await
            && inside.iter().all(|e| partition_number(e).is_none())
        {
            continue;
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// The number of an entry that is a partition directory, or a link named like one.
pub fn partition_number(entry: &DirEntry) -> Option<u32> {
    let name = entry.name.to_str()?;
    let number: u32 = name.parse().ok()?;
    (entry.kind != EntryKind::File && number.to_string() == name).then_some(number)
}

/// Whether an entry of a partition directory is one of the log's files.
pub(crate) fn is_log_file(entry: &DirEntry) -> bool {
    const EXTENSIONS: [&str; 9] = [
        "wal",
        "index",
        "sidecar",
        "point",
        "prepared",
        "spare",
        "producers",
        "aside",
        "manifest",
    ];
    let name = entry.name.to_string_lossy();
    // Temporary and set-aside files add a suffix to the extension.
    let extension = name
        .rsplit_once('.')
        .and_then(|(_, rest)| rest.split(['-', '@']).next());
    let is_known = extension.is_some_and(|extension| EXTENSIONS.contains(&extension));
    entry.kind != EntryKind::Directory
        && (is_known || name == MANIFEST_NAME || name == ACCEPT_LOSS_FILE)
}

/// Whether a topic or partition directory holds nothing but empty partition directories, as when
/// an operator has prepared it on another disk.
pub(super) async fn is_unused(fs: &dyn FileSystem, dir: &Path) -> io::Result<bool> {
    for entry in fs.list_dir(dir).await? {
        let is_unused = if partition_number(&entry).is_some() {
            let files = fs.list_dir(&dir.join(&entry.name)).await?;
            files.iter().all(|file| file.name == LOST_AND_FOUND)
        } else {
            entry.name == LOST_AND_FOUND
        };
        if !is_unused {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Lists a directory. A path that is missing or is not a directory has no entries.
#[boxed]
pub async fn list(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs.list_dir(dir).await {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(Vec::new())
        }
        entries => entries,
    }
}
