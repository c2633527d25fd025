//! Changes the version in the `@stamp` file, and with it the releases that can open the directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_macros::boxed;
use sq_meta::FEATURE_LEVEL;
use sq_replication::DirectoryLevel;
use sq_storage::journal::JournaledFileSystem;
use sq_util::atomic_file;

use super::identity::Version;
use super::{DataDir, DirectoryIdentity, STAMP_FILE, is_full, with_reserve};

#[derive(Debug)]
pub(super) struct Stamp {
    fs: Arc<JournaledFileSystem>,
    dir: PathBuf,
    pub(super) identity: DirectoryIdentity,
    version: Mutex<Version>,
    /// Held during a change. True after a failed or cancelled one, which may have taken effect.
    is_in_doubt: tokio::sync::Mutex<bool>,
}

impl Stamp {
    pub(super) fn new(
        fs: &Arc<JournaledFileSystem>,
        dir: &Path,
        identity: DirectoryIdentity,
        version: Version,
    ) -> Arc<Self> {
        Arc::new(Self {
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
            identity,
            version: Mutex::new(version),
            is_in_doubt: false.into(),
        })
    }

    /// Makes the stamp durable at a start. `found` is the content of the file, if it exists.
    pub(super) async fn store(&self, found: Option<&[u8]>) -> io::Result<()> {
        let version = *self.version.lock();
        let content = self.identity.encode(version);
        if found == Some(&content[..]) {
            return atomic_file::make_durable(&*self.fs, &self.dir.join(STAMP_FILE), &content)
                .await;
        }
        self.replace(version, found.is_some()).await
    }

    async fn replace(&self, version: Version, exists: bool) -> io::Result<()> {
        let fs = &*self.fs;
        let path = self.dir.join(STAMP_FILE);
        let content = self.identity.encode(version);
        let replace = || async { Ok(atomic_file::replace(fs, &path, content.clone()).await?) };
        match with_reserve(fs, &self.dir, replace).await {
            // Overwriting needs no space, and the stamp lies within one sector.
            Err(error) if exists && is_full(&error) => {
                atomic_file::make_durable(fs, &path, &content).await
            }
            replaced => replaced,
        }
    }

    async fn change(&self, change: impl FnOnce(&mut Version)) -> io::Result<()> {
        let mut is_in_doubt = self.is_in_doubt.lock().await;
        let old = *self.version.lock();
        let mut new = old;
        change(&mut new);
        if new != old || *is_in_doubt {
            *is_in_doubt = true;
            self.replace(new, true).await?;
            *self.version.lock() = new;
            *is_in_doubt = false;
        }
        Ok(())
    }
}

#[async_trait]
impl DirectoryLevel for Stamp {
    fn level(&self) -> u32 {
        self.version.lock().level
    }

    fn refuses_older_releases(&self) -> bool {
        !self.is_in_doubt.try_lock().is_ok_and(|doubt| !*doubt)
    }

    async fn raise(&self, level: u32) -> io::Result<()> {
        if level > FEATURE_LEVEL {
            return Err(io::Error::other(format!(
                "feature level {level} is not supported (the latest is {FEATURE_LEVEL}); upgrade sq"
            )));
        }
        self.change(|version| version.level = version.level.max(level))
            .await
    }
}

impl DataDir {
    /// The directory's feature level.
    pub fn level(&self) -> Arc<dyn DirectoryLevel> {
        self.stamp.clone()
    }

    /// Makes the releases before the last one refuse the directory, because it holds a fact that they would ignore.
    /// It lasts across restarts, and does not finalize an upgrade.
    pub async fn refuse_older_releases(&self) -> io::Result<()> {
        let refuse = |version: &mut Version| version.refuses_older_releases = true;
        self.stamp.change(refuse).await
    }

    /// Ends [`refuse_older_releases`](Self::refuse_older_releases).
    #[boxed]
    pub async fn allow_older_releases(&self) -> io::Result<()> {
        let allow = |version: &mut Version| version.refuses_older_releases = false;
        self.stamp.change(allow).await
    }
}

#[cfg(test)]
mod tests {
    use sq_meta::AUTOMATIC_LEVEL;
    use sq_sim::{InMemoryFileSystem, Keep};
    use sq_storage::journal::unjournaled;
    use uuid::Uuid;

    use super::super::identity::VERSION;
    use super::*;

    async fn open(fs: &InMemoryFileSystem, level: u32) -> DataDir {
        let fs = Arc::new(fs.for_this_process());
        let opened = DataDir::open_at(
            unjournaled(fs),
            Path::new("/data"),
            1,
            (Uuid::nil(), level),
            0,
        );
        opened.await.unwrap()
    }

    /// The version that an older release finds after a power loss.
    fn durable_version(fs: &InMemoryFileSystem, dir: DataDir) -> u16 {
        drop(dir);
        fs.power_loss(Keep::None);
        fs.read_file("/data/@stamp").unwrap()[5].into()
    }

    #[tokio::test]
    async fn a_refusal_outlasts_a_restart_and_finalizes_nothing() {
        let fs = InMemoryFileSystem::new(1);
        let dir = open(&fs, AUTOMATIC_LEVEL).await;
        dir.refuse_older_releases().await.unwrap();
        assert_eq!(durable_version(&fs, dir), 20);
        let dir = open(&fs, FEATURE_LEVEL).await;
        assert_eq!(durable_version(&fs, dir), 20);
        let dir = open(&fs, FEATURE_LEVEL).await;
        assert!(!dir.level().refuses_older_releases());
        assert_eq!(dir.level().level(), AUTOMATIC_LEVEL);
        dir.allow_older_releases().await.unwrap();
        assert_eq!(durable_version(&fs, dir), 17);
    }

    #[tokio::test]
    async fn a_raised_level_never_falls() {
        let fs = InMemoryFileSystem::new(1);
        let dir = open(&fs, AUTOMATIC_LEVEL).await;
        dir.refuse_older_releases().await.unwrap();
        fs.set_free_space(Some(0));
        dir.level().raise(FEATURE_LEVEL).await.unwrap();
        dir.level().raise(AUTOMATIC_LEVEL).await.unwrap();
        dir.level().raise(FEATURE_LEVEL + 1).await.unwrap_err();
        dir.allow_older_releases().await.unwrap();
        assert_eq!(durable_version(&fs, dir), VERSION);
    }

    #[tokio::test]
    async fn a_crash_leaves_either_version() {
        for at in 0.. {
            let fs = InMemoryFileSystem::new(at);
            let dir = open(&fs, AUTOMATIC_LEVEL).await;
            fs.crash_after(at);
            let is_raised = dir.level().raise(FEATURE_LEVEL).await.is_ok();
            assert_eq!(dir.level().refuses_older_releases(), !is_raised);
            let version = durable_version(&fs, dir);
            assert!(version == VERSION || version == 17 && !is_raised);
            if is_raised {
                break;
            }
            let reopened = open(&fs, FEATURE_LEVEL).await;
            assert_eq!(durable_version(&fs, reopened), version);
        }
    }
}
