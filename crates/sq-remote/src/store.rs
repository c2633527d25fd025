//! Buckets in S3, Azure, Google Cloud and directories, through the `object_store` crate.
//!
//! Requests run on threads of their own, because signing and encrypting a part takes milliseconds.

#[cfg(feature = "s3")]
pub(crate) mod cloud;
mod directory;
mod error;
mod transfer;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt};
use sq_config::{BucketUrl, Cloud, RemoteSettings};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::bucket::{Bucket, Error, Filter, Listing, Upload};
pub use directory::DataDisk;
use directory::Directory;
use error::StoreError;
use transfer::{Uploader, download};

/// How often a request is repeated, and how long a store may take to copy an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// For a broker, which repeats what fails.
    Short,
    /// For a restore, where one request copies a whole object.
    Long,
}

/// Prepares access to the configured bucket, without a request. `None` if there is none. A broker names its `disk`, which a
/// directory may share.
pub fn open(
    settings: &RemoteSettings,
    patience: Patience,
    disk: Option<DataDisk>,
) -> Result<Option<Arc<dyn Bucket>>, Error> {
    let Some(url) = &settings.url else {
        return Ok(None);
    };
    let invalid = |error: &dyn fmt::Display| Error::Failed(format!("cannot use {url}: {error}"));
    let (objects, backend) = match url {
        BucketUrl::Directory(path) if path.is_file() => return Err(invalid(&"it is a file")),
        BucketUrl::Directory(path) => {
            let path = std::path::absolute(path).map_err(|error| invalid(&error))?;
            let prefix = Path::from_absolute_path(&path).map_err(|error| invalid(&error))?;
            let files = PrefixStore::new(LocalFileSystem::new().with_fsync(true), prefix);
            let directory = Directory::new(path, settings.delete_delay, disk);
            (Arc::new(files) as Objects, Backend::Directory(directory))
        }
        #[cfg(feature = "s3")]
        BucketUrl::Cloud(service, bucket, prefix) => {
            let prefix = Path::parse(prefix).map_err(|error| invalid(&error))?;
            let place = (*service, bucket.as_str(), prefix);
            cloud::connect(settings, place, patience, cloud::environment())
                .map_err(|error| invalid(&error))?
        }
        #[cfg(not(feature = "s3"))]
        BucketUrl::Cloud(..) => {
            let _ = patience;
            return Err(invalid(&"sq was built without the s3 feature"));
        }
    };
    let store = Store::start(url, objects, backend).map_err(|error| invalid(&error))?;
    Ok(Some(Arc::new(store)))
}

/// Only Linux has a priority for each thread.
fn yield_to_clients() {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(10);
    }
}

type Objects = Arc<dyn ObjectStore>;
type Connect = Box<dyn FnOnce() -> Option<Objects> + Send>;
/// A second client for S3, which deletes objects one by one.
type OneByOne = Arc<LazyLock<Option<Objects>, Connect>>;

enum Backend {
    Directory(Directory),
    #[cfg_attr(not(feature = "s3"), expect(dead_code, reason = "only a cloud has it"))]
    Cloud(Service),
}

struct Service {
    uploader: Arc<Uploader>,
    one_by_one: Option<OneByOne>,
    #[cfg(feature = "s3")]
    versions: Arc<cloud::Versions>,
}

struct Store {
    url: Arc<str>,
    objects: Objects,
    backend: Backend,
    handle: Handle,
    runtime: Option<Runtime>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Store {
    fn start(url: &BucketUrl, objects: Objects, backend: Backend) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("sq-remote")
            .on_thread_start(yield_to_clients)
            .enable_all()
            .build()?;
        Ok(Self {
            url: url.to_string().into(),
            objects,
            backend,
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    fn cloud(&self) -> Option<Cloud> {
        match &self.backend {
            Backend::Directory(_) => None,
            Backend::Cloud(Service { uploader, .. }) => Some(uploader.cloud),
        }
    }

    async fn run<T: Send + 'static, R: Future<Output = error::Result<T>> + Send + 'static>(
        &self,
        (action, key): (&str, &str),
        request: impl FnOnce(Arc<dyn ObjectStore>, Path) -> R,
    ) -> Result<T, Error> {
        let task = self.handle.spawn(sq_sim::task::child(request(
            Arc::clone(&self.objects),
            key.into(),
        )));
        let error = match (AbortOnDropHandle::new(task).await, self.cloud()) {
            (Ok(Ok(value)), _) => return Ok(value),
            (Ok(Err(error)), Some(cloud)) => error.of(cloud),
            (Ok(Err(error)), None) => error,
            (Err(error), _) => StoreError::from(error),
        };
        if error.is_missing {
            return Err(Error::Missing(key.to_owned()));
        }
        Err(failed(&self.url, action, key, &error))
    }

    /// A folder without objects has an empty listing, so a 404 is always a failure.
    async fn run_listing<T: Send + 'static, R>(
        &self,
        subject: (&str, &str),
        request: impl FnOnce(Arc<dyn ObjectStore>, Path) -> R,
    ) -> Result<T, Error>
    where
        R: Future<Output = error::Result<T>> + Send + 'static,
    {
        let fail = |mut error: StoreError| {
            error.is_missing = false;
            error
        };
        let request = |store, path| request(store, path).map_err(fail);
        self.run(subject, request).await
    }
}

#[async_trait]
impl Bucket for Store {
    fn upload(&self, key: &str) -> Box<dyn Upload> {
        let (chunks, received) = mpsc::channel(1);
        let abandoned = CancellationToken::new();
        let task = match &self.backend {
            Backend::Directory(directory) => directory.upload(&self.handle, key, received),
            Backend::Cloud(Service { uploader, .. }) => {
                let cloud = uploader.cloud;
                let upload = Arc::clone(uploader).upload(key.into(), received, abandoned.clone());
                let upload = upload.map_err(move |error| error.of(cloud));
                self.handle.spawn(sq_sim::task::child(upload))
            }
        };
        Box::new(StoreUpload {
            url: Arc::clone(&self.url),
            key: key.to_owned(),
            chunks,
            task,
            _abandon: abandoned.drop_guard(),
        })
    }

    fn retries(&self) -> Vec<(String, String)> {
        let Backend::Cloud(Service { uploader, .. }) = &self.backend else {
            return Vec::new();
        };
        let all = uploader.retries.lock().clone().into_iter();
        all.map(|((key, _), reason)| (key, reason)).collect()
    }

    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        let is_cloud = self.cloud().is_some();
        self.run(("read", key), |store, path| async move {
            let read = match range.clone() {
                range if is_cloud => download(&store, &path, range).await,
                Some(range) => store
                    .get_range(&path, range)
                    .await
                    .map_err(StoreError::from),
                None => Ok(store.get(&path).await?.bytes().await?),
            };
            if let Some(range) = range
                && read.as_ref().is_err_and(|error| error.may_be_bad_range)
                && store.head(&path).await?.size <= range.start
            {
                return Ok(Bytes::new());
            }
            read
        })
        .await
    }

    async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error> {
        self.run_listing(("list", folder), |store, path| async move {
            let (mut listing, mut keys) = (store.list(Some(&path)), Listing::new());
            while let Some(object) = listing.try_next().await? {
                if filter(object.location.as_ref()) {
                    keys.insert(object.location.into(), object.size);
                }
            }
            Ok(keys)
        })
        .await
    }

    #[cfg(feature = "s3")]
    async fn list_versions(
        &self,
        folder: &str,
        recent: &str,
        filter: Filter,
    ) -> Result<BTreeSet<String>, Error> {
        let Backend::Cloud(service) = &self.backend else {
            return Ok(self.list(folder, filter).await?.into_keys().collect());
        };
        let (versions, recent) = (Arc::clone(&service.versions), Path::from(recent));
        let is_s3 = self.cloud() == Some(Cloud::S3);
        self.run_listing(
            ("list the old versions in", folder),
            |store, path| async move {
                let listed = versions.list(&path, filter).await;
                // That needs a permission of its own. A bucket that has ever had versioning names a version for each object.
                if listed.is_err()
                    && is_s3
                    && store
                        .head(&recent)
                        .await
                        .is_ok_and(|object| object.version.is_none())
                {
                    return Ok(BTreeSet::new());
                }
                listed
            },
        )
        .await
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.run_listing(("list", ""), |store, _| async move {
            let folders = store.list_with_delimiter(None).await?.common_prefixes;
            Ok(folders.into_iter().map(String::from).collect())
        })
        .await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), Error> {
        if self.cloud() == Some(Cloud::Azure) {
            // `object_store` does not wait for a pending copy, which has no content and refuses other writes.
            return Err(Error::Failed(format!(
                "cannot copy {from}: Azure may finish a copy later"
            )));
        }
        let to = Path::from(to);
        let copy =
            |store: Arc<dyn ObjectStore>, from| async move { Ok(store.copy(&from, &to).await?) };
        self.run(("copy", from), copy).await
    }

    async fn delete(&self, keys: Vec<String>) -> Result<(), Error> {
        let fallback = match &self.backend {
            Backend::Directory(_) => None,
            Backend::Cloud(service) => service.one_by_one.clone(),
        };
        // Azure's 404 is a part of its answer to a batch, which no proxy makes up.
        let is_gone: IsGone = match self.cloud() {
            Some(Cloud::Google) => StoreError::has_missing_code,
            _ => |error| error.is_missing,
        };
        let deleting = |store, _| async move {
            let mut left = keys.into_iter().map(Path::from).collect();
            let Some(fallback) = fallback else {
                return Ok(delete_all(store, &mut left, is_gone).await);
            };
            // Stores without bulk delete differ in how they refuse it. Some answer 404.
            let kept = delete_all(store, &mut left, |_| false).await;
            Ok(match kept.as_ref().and_then(|_| Option::clone(&fallback)) {
                Some(one_by_one) => delete_all(one_by_one, &mut left, is_gone).await,
                None => kept,
            })
        };
        let Some((count, error)) = self.run(("delete from", ""), deleting).await? else {
            return Ok(());
        };
        let error = match self.cloud() {
            Some(cloud) => error.of(cloud),
            None => error,
        };
        Err(Error::Kept {
            count,
            is_protected: error.is_protected(),
            reason: failed(&self.url, "delete from", "", &error).to_string(),
        })
    }
}

/// Whether a deletion failed only because the object does not exist.
type IsGone = fn(&StoreError) -> bool;

/// Removes from `left` what it deletes. Returns how many objects remain, with the gravest reason.
async fn delete_all(
    store: Objects,
    left: &mut BTreeSet<Path>,
    is_gone: IsGone,
) -> Option<(usize, StoreError)> {
    let mut outcomes = store.delete_stream(stream::iter(left.clone()).map(Ok).boxed());
    let (mut gone, mut gravest) = (0, None);
    while let Some(outcome) = outcomes.next().await {
        match outcome.map_err(StoreError::from) {
            Ok(path) => drop(left.remove(&path)),
            Err(error) if is_gone(&error) => gone += 1,
            Err(error) if gravest.as_ref().is_none_or(StoreError::is_protected) => {
                gravest = Some(error);
            }
            Err(_) => {}
        }
    }
    Some((left.len().saturating_sub(gone), gravest?))
}

struct StoreUpload {
    url: Arc<str>,
    key: String,
    /// `None` completes the object.
    chunks: mpsc::Sender<Option<Bytes>>,
    /// Outlives a dropped upload, to remove its parts.
    task: JoinHandle<error::Result<()>>,
    _abandon: DropGuard,
}

impl StoreUpload {
    async fn outcome(&mut self) -> Result<(), Error> {
        let outcome = (&mut self.task)
            .await
            .unwrap_or_else(|error| Err(error.into()));
        outcome.map_err(|error| failed(&self.url, "write", &self.key, &error))
    }
}

#[async_trait]
impl Upload for StoreUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        match self.chunks.send(Some(bytes)).await {
            Ok(()) => Ok(()),
            Err(_) => self.outcome().await,
        }
    }

    async fn finish(mut self: Box<Self>) -> Result<(), Error> {
        let _ = self.chunks.send(None).await;
        self.outcome().await
    }
}

fn failed(url: &str, action: &str, key: &str, error: &StoreError) -> Error {
    Error::Failed(format!("cannot {action} {url}/{key}: {error}"))
}
