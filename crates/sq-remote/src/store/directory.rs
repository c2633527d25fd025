//! Writes to a bucket that is a directory, and cleans up after crashes.
//!
//! A **writer** creates the staging file `{key}#{number}`, locks it, and renames it once it is synced.
//! Listings leave such names out. A **cleaner** removes one only if nobody holds its lock and it has
//! been idle for a while, because older releases and some network file systems do not lock. It also
//! removes empty data folders, so a writer may have to create its folder again.

#![expect(
    clippy::disallowed_methods,
    reason = "a bucket is outside the data directory, and the simulation has its own"
)]

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{Clock, SystemClock};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The folder that has one for each topic, which has one for each partition.
const DATA: &str = "data";
/// How often a writer creates its folder. Each broker's cleaner may remove it once.
const FOLDER_TRIES: u32 = 100;

pub(super) struct Directory {
    root: PathBuf,
    /// How long a staging file must have been idle, and the interval between cleanups.
    max_idle: Duration,
    /// The cluster folders that this process has written to, and therefore cleans.
    cleaned: Mutex<BTreeSet<String>>,
}

impl Directory {
    pub(super) fn new(root: PathBuf, delete_delay: Duration) -> Self {
        Self {
            root,
            max_idle: delete_delay.clamp(Duration::from_secs(1), Duration::from_hours(1)),
            cleaned: Mutex::default(),
        }
    }

    /// Writes the chunks to `key`. `None` completes the object.
    pub(super) fn upload(
        &self,
        runtime: &Handle,
        key: &str,
        chunks: mpsc::Receiver<Option<Bytes>>,
    ) -> JoinHandle<super::error::Result<()>> {
        if let Some((folder, _)) = key.split_once('/')
            && self.cleaned.lock().insert(folder.to_owned())
        {
            let (root, folder) = (self.root.clone(), self.root.join(folder));
            runtime.spawn_blocking(move || protect_clusters(&root));
            runtime.spawn(sq_sim::task::child(keep_clean(folder, self.max_idle)));
        }
        let path = self.root.join(key);
        let writing = runtime.spawn_blocking(move || write(&path, chunks));
        runtime.spawn(sq_sim::task::child(async {
            let written = writing.await.map_err(sq_sim::task::report_blocking);
            Ok(written.map_err(|()| io::Error::other("the write panicked or was cancelled"))??)
        }))
    }
}

fn write(path: &Path, mut chunks: mpsc::Receiver<Option<Bytes>>) -> io::Result<()> {
    let folder = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let (mut file, staged) = in_folder(folder, || stage(path))?;
    let mut publish = || loop {
        match chunks.blocking_recv().ok_or(ErrorKind::Interrupted)? {
            Some(chunk) => file.write_all(&chunk)?,
            None => return file.sync_all().and_then(|()| fs::rename(&staged, path)),
        }
    };
    publish().inspect_err(|_| drop(fs::remove_file(&staged)))?;
    File::open(folder)?.sync_all()
}

/// Creates `folder` and runs `create`, both again if a cleaner has removed the folder in between.
fn in_folder<T>(folder: &Path, mut create: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut tries = 1;
    loop {
        match create_folder(folder).and_then(|()| create()) {
            Err(error) if error.kind() == ErrorKind::NotFound && tries < FOLDER_TRIES => tries += 1,
            created => return created,
        }
    }
}

fn stage(path: &Path) -> io::Result<(File, PathBuf)> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut number = u64::from(std::process::id());
    loop {
        let mut staged = path.as_os_str().to_owned();
        staged.push(format!("#{number}"));
        match options.open(&staged) {
            Ok(file) => {
                // Without locks, the idle time protects it.
                let _ = file.lock();
                return Ok((file, staged.into()));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}

fn create_folder(folder: &Path) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| !folder.exists()) else {
        return Ok(());
    };
    create_folder(parent)?;
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

/// Does nothing to another user's folder, or where the mount sets the permissions.
fn make_private(folder: &Path) {
    if let Ok(found) = fs::metadata(folder)
        && found.mode() & 0o077 != 0
    {
        let _ = fs::set_permissions(folder, Permissions::from_mode(found.mode() & 0o7700));
    }
}

/// Older releases left their folders readable, also that of a cluster that was since restored.
fn protect_clusters(root: &Path) {
    for cluster in fs::read_dir(root).into_iter().flatten().flatten() {
        if cluster.path().join("owner").is_file() {
            make_private(&cluster.path());
        }
    }
}

async fn keep_clean(folder: PathBuf, max_idle: Duration) {
    loop {
        let (folder, now) = (folder.clone(), Duration::from_millis(SystemClock.wall_ms()));
        let idle_since = now.saturating_sub(max_idle);
        let cleaning = tokio::task::spawn_blocking(move || clean(folder, idle_since));
        let _ = cleaning.await.map_err(sq_sim::task::report_blocking);
        SystemClock.sleep(max_idle).await;
    }
}

/// Removes the abandoned staging files and the empty data folders below a cluster's `folder`. What
/// fails is tried again in the next round.
fn clean(folder: PathBuf, idle_since: Duration) {
    let data = folder.join(DATA);
    let (mut folders, mut visited) = (vec![folder], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let is_staged = entry.file_name().to_str().is_some_and(is_staging_name);
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => folders.push(entry.path()),
                Ok(kind) if kind.is_file() && is_staged => {
                    let _ = remove_if_abandoned(&entry.path(), idle_since);
                }
                _ => {}
            }
        }
        if folder.starts_with(&data) && folder != data {
            visited.push(folder);
        }
    }
    // Children first. The removal of a folder that holds anything fails.
    for folder in visited.iter().rev() {
        let _ = fs::remove_dir(folder);
    }
}

fn is_staging_name(name: &str) -> bool {
    name.split_once('#').is_some_and(|(key, number)| {
        let is_own = key.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
        is_own && !number.is_empty() && number.bytes().all(|c| c.is_ascii_digit())
    })
}

fn remove_if_abandoned(path: &Path, idle_since: Duration) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let found = file.metadata()?;
    // A copy is staged as a hard link, which keeps the time of the original's last write.
    let changed = if found.nlink() > 1 {
        found.ctime()
    } else {
        found.mtime()
    };
    let is_idle = u64::try_from(changed).unwrap_or(0) < idle_since.as_secs();
    if is_idle && !matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        fs::remove_file(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(path: &Path) {
        let (chunks, received) = mpsc::channel(2);
        for chunk in [Some(Bytes::from("content")), None] {
            chunks.try_send(chunk).unwrap();
        }
        write(path, received).unwrap();
    }

    fn names(folder: &Path) -> BTreeSet<PathBuf> {
        let entries = fs::read_dir(folder).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn only_idle_staging_files_without_a_writer_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("data/0");
        for name in ["00-1-ab", "notes.txt#1", "00-1-ab#x"] {
            put(&folder.join(name));
        }
        let (_writer, _) = stage(&folder.join("00-2-cd")).unwrap();
        let kept = names(&folder);
        fs::write(folder.join("00-2-ef#1"), "left by a crash").unwrap();

        clean(root.path().into(), Duration::from_secs(1));
        assert_eq!(names(&folder).len(), kept.len() + 1);
        clean(root.path().into(), Duration::MAX);
        assert_eq!(names(&folder), kept);
    }

    #[test]
    fn empty_data_folders_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let path = |key: &str| root.path().join(key);
        for folder in ["data/deleted/0", "data/deleted/1", "data/live/0", "other"] {
            fs::create_dir_all(path(folder)).unwrap();
        }
        put(&path("data/live/1/00-1-ab"));
        clean(root.path().into(), Duration::ZERO);
        assert_eq!(names(root.path()), [path("data"), path("other")].into());
        assert_eq!(names(&path("data")), [path("data/live")].into());
        assert_eq!(names(&path("data/live")), [path("data/live/1")].into());
    }

    #[test]
    fn a_write_outlasts_the_removal_of_its_folder() {
        let root = tempfile::tempdir().unwrap();
        let (folder, mut cleanups) = (root.path().join("data/topic/0"), 0..2);
        let staged = in_folder(&folder, || {
            if cleanups.next().is_some() {
                clean(root.path().into(), Duration::ZERO);
            }
            stage(&folder.join("00-1-ab"))
        });
        assert_eq!(names(&folder), [staged.unwrap().1].into());
    }

    #[test]
    fn an_abandoned_upload_leaves_no_file() {
        let root = tempfile::tempdir().unwrap();
        let (chunks, received) = mpsc::channel(1);
        drop(chunks);
        write(&root.path().join("key"), received).unwrap_err();
        assert_eq!(names(root.path()), BTreeSet::new());
    }

    #[test]
    fn new_and_existing_folders_are_private() {
        let root = tempfile::tempdir().unwrap();
        let path = |key: &str| root.path().join(key);
        for folder in ["old", "foreign"] {
            fs::create_dir_all(path(folder)).unwrap();
            fs::set_permissions(path(folder), Permissions::from_mode(0o755)).unwrap();
        }
        put(&path("old/owner"));
        protect_clusters(root.path());
        put(&path("new/data/1"));
        let modes = ["old", "new", "new/data/1", "foreign"];
        let modes = modes.map(|key| fs::metadata(path(key)).unwrap().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o700, 0o600, 0o755]);
    }
}
