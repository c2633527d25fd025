//! Crash-safe reading and replacement of small files.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sq_macros::boxed;
use sq_sim::FileSystem;

/// The suffix of a file being written. No topic name can contain `@`.
pub const TEMPORARY_SUFFIX: &str = "@tmp";

/// Reads a whole file, or `None` if there is none.
///
/// # Errors
/// An I/O error; `FileTooLarge` for one that is longer than `limit` bytes, of which
/// nothing is read.
#[boxed]
pub async fn read_whole(
    fs: &dyn FileSystem,
    path: &Path,
    limit: usize,
) -> io::Result<Option<Bytes>> {
    let file = match fs.open_read_only(path).await {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let len = file.len().await?;
    let len = usize::try_from(len)
        .ok()
        .filter(|len| *len <= limit)
        .ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("{} has {len} bytes, more than {limit}", path.display()),
            )
        })?;
    file.read_at(0, len).await.map(Some)
}

/// Like [`read_whole`], followed by [`make_durable`].
///
/// # Errors
/// As for those two.
#[boxed]
pub async fn read_durably(
    fs: &dyn FileSystem,
    path: &Path,
    limit: usize,
) -> io::Result<Option<Bytes>> {
    let content = read_whole(fs, path, limit).await?;
    if let Some(content) = &content {
        make_durable(fs, path, content).await?;
    }
    Ok(content)
}

/// Rewrites `content` in place and syncs the file and its directory. After a process crash the page
/// cache can hold data that a power loss would still discard. Needs no free space.
///
/// # Errors
/// An I/O error.
#[boxed]
pub async fn make_durable(fs: &dyn FileSystem, path: &Path, content: &Bytes) -> io::Result<()> {
    if !content.is_empty() {
        let file = fs.open(path).await?;
        file.write_and_sync_at(0, std::slice::from_ref(content))
            .await?;
    }
    fs.sync_dir(directory_of(path)?).await
}

/// Why a file was not replaced.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The old file is intact.
    #[error(transparent)]
    Unchanged(io::Error),
    /// A crash may leave either the old or the new file.
    #[error(transparent)]
    Unknown(io::Error),
}

impl From<ReplaceError> for io::Error {
    fn from(error: ReplaceError) -> Self {
        match error {
            ReplaceError::Unchanged(error) | ReplaceError::Unknown(error) => error,
        }
    }
}

/// Atomically and durably replaces the file at `path`.
///
/// # Errors
/// [`ReplaceError::Unchanged`] if the new content could not be written and synced,
/// [`ReplaceError::Unknown`] if the rename or the directory's sync failed.
#[boxed]
pub async fn replace(fs: &dyn FileSystem, path: &Path, content: Bytes) -> Result<(), ReplaceError> {
    let temporary = write_temporary(fs, path, content)
        .await
        .map_err(ReplaceError::Unchanged)?;
    let directory = directory_of(path).map_err(ReplaceError::Unchanged)?;
    fs.rename(&temporary, path)
        .await
        .map_err(ReplaceError::Unknown)?;
    fs.sync_dir(directory).await.map_err(ReplaceError::Unknown)
}

async fn write_temporary(fs: &dyn FileSystem, path: &Path, content: Bytes) -> io::Result<PathBuf> {
    let temporary = temporary_name(path)?;
    // Never reuse a file left by a crash or a failed sync: its pages may be marked clean.
    remove_if_there(fs, &temporary).await?;
    let file = fs.create_new(&temporary).await?;
    file.write_and_sync_at(0, &[content]).await?;
    Ok(temporary)
}

/// Removes a file if it exists.
///
/// # Errors
/// An I/O error.
#[boxed]
pub async fn remove_if_there(fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
    match fs.remove_file(path).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn temporary_name(path: &Path) -> io::Result<PathBuf> {
    let mut name: OsString = path.file_name().ok_or_else(no_name)?.to_owned();
    name.push(TEMPORARY_SUFFIX);
    Ok(path.with_file_name(name))
}

fn directory_of(path: &Path) -> io::Result<&Path> {
    path.parent().ok_or_else(no_name)
}

fn no_name() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        "the path must name a file in a directory",
    )
}
