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
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem, OsFileSystem, SystemClock};
use sq_storage::scheduler::IoClass;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The folder that has one for each topic, which has one for each partition.
const DATA: &str = "data";
/// How often a writer creates its folder. Each broker's cleaner may remove it once.
const FOLDER_TRIES: u32 = 100;

/// Direct writes cover whole pages.
const PAGE_BYTES: usize = 4096;

/// A broker's data directory, and the file system that schedules the I/O of its disk.
#[derive(Clone, Debug)]
pub struct DataDisk {
    pub fs: Arc<dyn FileSystem>,
    pub dir: PathBuf,
}

impl DataDisk {
    async fn holds(&self, file: &Path) -> bool {
        let device = async |path: &Path| self.fs.path_info(path).await.ok()?.device;
        // The dot follows a link to the directory.
        let own = device(&self.dir.join(".")).await;
        own.is_some() && own == device(file).await
    }
}

pub(super) struct Directory {
    disk: Option<DataDisk>,
    root: PathBuf,
    /// How long a staging file must have been idle, and the interval between cleanups.
    max_idle: Duration,
    /// The cluster folders that this process has written to, and therefore cleans.
    cleaned: Mutex<BTreeSet<String>>,
}

impl Directory {
    pub(super) fn new(root: PathBuf, delete_delay: Duration, disk: Option<DataDisk>) -> Self {
        Self {
            disk,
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
        let writing = write(self.root.join(key), chunks, self.disk.clone());
        runtime.spawn(sq_sim::task::child(async {
            Ok(IoClass::Upload.scope(writing).await?)
        }))
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = tokio::task::spawn_blocking(work)
        .await
        .map_err(sq_sim::task::report_blocking);
    result.map_err(|()| io::Error::other("the write panicked or was cancelled"))?
}

async fn write(
    path: PathBuf,
    chunks: mpsc::Receiver<Option<Bytes>>,
    disk: Option<DataDisk>,
) -> io::Result<()> {
    let folder = path.parent().ok_or(ErrorKind::InvalidInput)?.to_owned();
    let places = (folder.clone(), path.clone());
    let (lock, staged) = blocking(move || in_folder(&places.0, || stage(&places.1))).await?;
    let (fs, is_shared) = match disk {
        Some(disk) if disk.holds(&staged).await => (disk.fs, true),
        _ => (Arc::new(OsFileSystem::blocking_pool()) as _, false),
    };
    let publishing = async {
        fill(&*fs.open(&staged).await?, chunks, is_shared).await?;
        fs.rename(&staged, &path).await
    };
    if let Err(error) = publishing.await {
        drop(fs.remove_file(&staged).await);
        return Err(error);
    }
    drop(lock);
    fs.sync_dir(&folder).await
}

/// On a disk that is shared with the broker, pages are written as they come. One sync of them all would hold up appends.
async fn fill(
    file: &dyn FileHandle,
    mut chunks: mpsc::Receiver<Option<Bytes>>,
    is_shared: bool,
) -> io::Result<()> {
    let (mut position, mut rest) = (0, BytesMut::new());
    while let Some(chunk) = chunks.recv().await.ok_or(ErrorKind::Interrupted)? {
        let len = rest.len() + chunk.len();
        let Some(taken) = (len - len % PAGE_BYTES)
            .checked_sub(rest.len())
            .filter(|n| *n > 0)
        else {
            rest.extend_from_slice(&chunk);
            continue;
        };
        let pages = [rest.split().freeze(), chunk.slice(..taken)];
        if is_shared {
            file.write_direct_at(position, &pages).await?;
        } else {
            file.write_at(position, &pages).await?;
        }
        position += (len - len % PAGE_BYTES) as u64;
        rest.extend_from_slice(&chunk.slice(taken..));
    }
    file.write_at(position, &[rest.freeze()]).await?;
    file.sync_all().await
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
        run(write(path.into(), received, None)).unwrap();
    }

    fn run<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        runtime.unwrap().block_on(work)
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
        run(write(root.path().join("key"), received, None)).unwrap_err();
        assert_eq!(names(root.path()), BTreeSet::new());
    }

    #[test]
    fn only_uploads_to_the_data_disk_pass_its_scheduler() {
        let root = tempfile::tempdir().unwrap();
        let content =
            Bytes::from_iter((0..300_000u32).map(|at| at.to_be_bytes()[2] ^ at.to_be_bytes()[3]));
        for (data_dir, scheduled) in [(root.path(), 300_000), (Path::new("/dev"), 0)] {
            let fs = sq_storage::journal::Journal::default()
                .wrap(Arc::new(OsFileSystem::blocking_pool().with_direct_writes()));
            let clock: Arc<dyn Clock> = Arc::new(SystemClock);
            fs.schedule(sq_storage::scheduler::Schedulers::new(
                data_dir.join("journal"),
                false,
                Vec::new(),
                &clock,
            ));
            let disk = DataDisk {
                fs: Arc::new(fs.clone()),
                dir: data_dir.into(),
            };
            let directory = Directory::new(root.path().into(), Duration::MAX, Some(disk));
            let (chunks, received) = mpsc::channel(10);
            for ends in [0, 10, 4096, 4096, 9000, 12_287, 299_999, 300_000].windows(2) {
                chunks
                    .try_send(Some(content.slice(ends[0]..ends[1])))
                    .unwrap();
            }
            chunks.try_send(None).unwrap();
            let written =
                run(async { directory.upload(&Handle::current(), "key", received).await });
            assert!(written.unwrap().is_ok());
            assert!(fs::read(root.path().join("key")).unwrap() == content);
            let classes = &fs.schedulers().unwrap().stats()[0].classes;
            assert_eq!(classes[IoClass::Upload as usize].bytes, scheduled);
        }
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
