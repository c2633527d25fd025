//! Legacy producer snapshots (`{offset:020}.producers`), deleted once the log has state snapshots.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use sq_sim::FileSystem;
use sq_util::atomic_file::{self, TEMPORARY_SUFFIX};

const SUFFIX: &str = ".producers";

/// The size limit. Ten thousand producers take one megabyte.
const MAX_FILE_BYTES: usize = 256 << 20;

/// The legacy snapshots in a partition directory.
#[derive(Debug)]
pub(crate) struct LegacySnapshots<T> {
    /// The newest readable snapshot and its end offset.
    pub(crate) newest: Option<(T, u64)>,
    /// All snapshot files, including damaged ones.
    files: Vec<PathBuf>,
}

impl<T> LegacySnapshots<T> {
    /// Removes the files. Any that remain are removed later.
    pub(crate) async fn remove(&self, fs: &dyn FileSystem) {
        for path in &self.files {
            if let Err(error) = atomic_file::remove_if_there(fs, path).await {
                let path = path.display();
                tracing::debug!(%path, %error, "an old producer snapshot could not be removed");
            }
        }
    }
}

/// Finds the legacy snapshots. `decode` returns the state in a file and its end offset.
pub(crate) async fn load<T, E: Display>(
    fs: &dyn FileSystem,
    directory: &Path,
    decode: impl Fn(&[u8]) -> Result<(T, u64), E>,
) -> io::Result<LegacySnapshots<T>> {
    let mut legacy = LegacySnapshots {
        newest: None,
        files: Vec::new(),
    };
    let entries = match fs.list_dir(directory).await {
        Ok(entries) => entries,
        // Nothing was ever appended.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(legacy),
        Err(e) => return Err(e),
    };
    let mut snapshots = Vec::new();
    for entry in entries {
        let Some(name) = entry.name.to_str() else {
            continue;
        };
        let path = directory.join(name);
        let whole = name.strip_suffix(SUFFIX);
        if let Some(offset) = whole.and_then(|offset| offset.parse::<u64>().ok()) {
            snapshots.push((offset, path.clone()));
        }
        let unfinished = name.strip_suffix(TEMPORARY_SUFFIX);
        if whole.is_some() || unfinished.is_some_and(|name| name.ends_with(SUFFIX)) {
            legacy.files.push(path);
        }
    }
    snapshots.sort_unstable();
    for (offset, path) in snapshots.into_iter().rev() {
        let content = atomic_file::read_whole(fs, &path, MAX_FILE_BYTES).await;
        let error = match content.map(|content| decode(&content.unwrap_or_default())) {
            Ok(Ok(snapshot)) if snapshot.1 == offset => {
                legacy.newest = Some(snapshot);
                break;
            }
            Ok(Ok((_, end))) => format!("its end offset {end} does not match its name"),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(path = %path.display(), error, "skipping an invalid producer snapshot");
    }
    Ok(legacy)
}
