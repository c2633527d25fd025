//! File system calls for which a missing file is no error.

use std::io;
use std::path::Path;

use sq_sim::{DirEntry, FileSystem};

/// Maps `NotFound` to `None`.
pub(super) fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(super) async fn list(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<DirEntry>> {
    Ok(found(fs.list_dir(dir).await)?.unwrap_or_default())
}
