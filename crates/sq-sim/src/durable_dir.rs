//! Durable directory creation.

use std::io;
use std::path::Path;

use crate::fs::FileSystem;

/// Durably creates a directory and its missing parents.
///
/// Each level is synced before the next is created, so an interrupted call is safe to repeat.
///
/// # Errors
/// Any I/O error, except a lack of permission to sync the parent of an existing directory.
pub async fn create_dir_durably<F: FileSystem + ?Sized>(fs: &F, dir: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    let mut level = dir;
    while !exists(fs, level).await? {
        missing.push(level);
        level = parent(level);
    }
    match fs.sync_dir(parent(level)).await {
        Err(e) if e.kind() != io::ErrorKind::PermissionDenied => return Err(e),
        _ => {}
    }
    for level in missing.into_iter().rev() {
        fs.create_dir_all(level).await?;
        fs.sync_dir(parent(level)).await?;
    }
    Ok(())
}

async fn exists<F: FileSystem + ?Sized>(fs: &F, dir: &Path) -> io::Result<bool> {
    // A listing examines every entry, which makes creating many siblings quadratic. The dot resolves
    // only in a directory, and a file system without ids may not have looked at all.
    let info = fs.path_info(&dir.join(".")).await;
    if info.is_ok_and(|info| info.id.is_some()) {
        return Ok(true);
    }
    match fs.list_dir(dir).await {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// The parent directory: the root for the root, and `.` for a relative path of one component.
fn parent(dir: &Path) -> &Path {
    match dir.parent() {
        None => dir,
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{InMemoryFileSystem, Keep};

    #[test]
    fn created_directories_survive_power_loss_after_interrupted_attempts() {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(async {
                for operations in 0..30 {
                    let fs = InMemoryFileSystem::new(operations);
                    fs.crash_after(operations);
                    let whole = create_dir_durably(&fs, "/a/b/c".as_ref()).await.is_ok();
                    fs.process_crash();
                    create_dir_durably(&fs, "/a/b/c/d".as_ref()).await.unwrap();
                    fs.power_loss(Keep::None);
                    assert!(exists(&fs, "/a/b/c/d".as_ref()).await.unwrap());
                    assert!(whole || operations < 20);
                }
            });
    }
}
