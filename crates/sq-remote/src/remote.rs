//! A cluster's part of a bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use sq_config::RemoteSettings;
use sq_macros::boxed;
use sq_meta::codec::Damage;
use sq_meta::{PartitionId, TierObject};
use sq_replication::Entry;
use sq_sim::{Clock, CollectMap};
use tokio::sync::Semaphore;

use crate::bucket::{Bucket, Error, Filter, Listing, Upload};
use crate::cache::Cache;
use crate::garbage::{GarbageList, GarbageLists};
use crate::keys::{Keys, Mark, ObjectKey, number_in};
use crate::manifest::Manifest;
use crate::object::{BLOCK_BYTES, Encoder, TAIL_BYTES, decode_index, decode_tail, index_bytes};
use crate::outline::Outlines;

/// Totals since the start. A listing, a deletion or an upload counts once, whatever its size.
#[derive(Debug, Default)]
pub struct Counters {
    pub gets: AtomicU64,
    pub puts: AtomicU64,
    pub lists: AtomicU64,
    pub deletes: AtomicU64,
    pub failures: AtomicU64,
    pub damaged: AtomicU64,
    pub downloaded_bytes: AtomicU64,
    pub uploaded_bytes: AtomicU64,
}

impl Counters {
    fn count<T>(&self, counter: &AtomicU64, outcome: Result<T, Error>) -> Result<T, Error> {
        counter.fetch_add(1, Relaxed);
        let has_failed = !matches!(
            outcome,
            Ok(_)
                | Err(Error::Kept {
                    is_protected: true,
                    ..
                })
        );
        self.failures.fetch_add(has_failed.into(), Relaxed);
        outcome
    }
}

#[derive(Debug)]
pub struct Remote {
    pub settings: RemoteSettings,
    pub keys: Keys,
    pub counters: Counters,
    bucket: Arc<dyn Bucket>,
    /// The objects that were found missing or corrupt, by partition and id, with the reason.
    pub suspects: Mutex<BTreeMap<(PartitionId, u64), String>>,
    pub(crate) cache: Cache,
    /// Permits in KiB for the blocks of lookups, which leave half of the cache to consumers.
    pub(crate) lookups: Semaphore,
    pub(crate) outlines: Mutex<Outlines>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) block_bytes: usize,
}

impl Remote {
    pub fn new(
        bucket: Arc<dyn Bucket>,
        cluster_id: &str,
        settings: &RemoteSettings,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: settings.clone(),
            keys: Keys::new(cluster_id),
            counters: Counters::default(),
            bucket,
            suspects: Mutex::default(),
            cache: Cache::new(settings.cache_bytes, Arc::clone(&clock)),
            lookups: Semaphore::new(lookup_kib(settings) as usize),
            outlines: Mutex::default(),
            clock,
            // A small cache must still hold a few blocks.
            block_bytes: BLOCK_BYTES.min(settings.cache_bytes / 4),
        })
    }

    pub fn cached_bytes(&self) -> usize {
        self.cache.used_bytes()
    }

    /// Why an upload below `folder` is repeating a request, if one is.
    pub fn retry_reason(&self, folder: impl Fn(&Keys) -> String) -> Option<String> {
        let is_below = |key: &str| {
            let rest = key.strip_prefix(&folder(&self.keys));
            rest.is_some_and(|rest| rest.starts_with('/'))
        };
        let mut retries = self.bucket.retries().into_iter();
        retries.find_map(|(key, reason)| is_below(&key).then_some(reason))
    }

    #[boxed]
    pub async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        let counters = &self.counters;
        let bytes = counters.count(&counters.gets, self.bucket.get(key, range).await)?;
        counters
            .downloaded_bytes
            .fetch_add(bytes.len() as u64, Relaxed);
        Ok(bytes)
    }

    #[boxed]
    pub async fn put(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        self.complete(self.bucket.upload(key), bytes).await
    }

    async fn write(&self, upload: &mut dyn Upload, bytes: Bytes) -> Result<(), Error> {
        let (counters, len) = (&self.counters, bytes.len() as u64);
        if let Err(error) = upload.write(bytes).await {
            return counters.count(&counters.puts, Err(error));
        }
        counters.uploaded_bytes.fetch_add(len, Relaxed);
        Ok(())
    }

    async fn complete(&self, mut upload: Box<dyn Upload>, last: Bytes) -> Result<(), Error> {
        self.write(&mut *upload, last).await?;
        self.counters
            .count(&self.counters.puts, upload.finish().await)
    }

    #[boxed]
    pub async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error> {
        let listed = self.bucket.list(folder, filter).await;
        self.counters.count(&self.counters.lists, listed)
    }

    /// The keys of the objects of records that the bucket has or can bring back.
    #[boxed]
    pub async fn list_versions(&self, filter: Filter) -> Result<BTreeSet<String>, Error> {
        let (keys, newest) = (&self.keys, self.manifests().await?.pop());
        let (folder, recent) = (
            keys.data(),
            newest.map_or_else(|| keys.owner(), |number| keys.manifest(number)),
        );
        let listed = self.bucket.list_versions(&folder, &recent, filter).await;
        self.counters.count(&self.counters.lists, listed)
    }

    #[boxed]
    pub async fn delete(&self, keys: Vec<String>) -> Result<(), Error> {
        if keys.is_empty() {
            return Ok(());
        }
        let deleted = self.bucket.delete(keys).await;
        self.counters.count(&self.counters.deletes, deleted)
    }

    /// Writes an object that counts only by its name, and that may exist. A retention policy refuses to replace it.
    async fn ensure(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        match self.put(key, bytes).await {
            Err(error) if self.get(key, None).await.is_err() => Err(error),
            _ => Ok(()),
        }
    }

    /// Marks the bucket as the one that this cluster uses.
    #[boxed]
    pub async fn claim(&self) -> Result<(), Error> {
        self.ensure(&self.keys.owner(), "sq\n".into()).await
    }

    /// Whether the bucket has that mark. One that was emptied or unmounted has not.
    #[boxed]
    pub async fn is_claimed(&self) -> Result<bool, Error> {
        match self.get(&self.keys.owner(), None).await {
            Err(Error::Missing(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    #[boxed]
    pub async fn marks(&self) -> Result<BTreeSet<Mark>, Error> {
        let listed = self.list(&self.keys.writers(), Box::new(|_| true)).await?;
        let keys = listed.keys();
        Ok(keys.filter_map(|key| self.keys.parse_mark(key)).collect())
    }

    #[boxed]
    pub async fn put_mark(&self, mark: Mark) -> Result<(), Error> {
        self.ensure(&self.keys.mark(mark), Bytes::new()).await
    }

    /// The numbers of the stored manifests, in order.
    #[boxed]
    pub async fn manifests(&self) -> Result<Vec<u64>, Error> {
        Ok(self
            .numbered(&self.keys.manifests())
            .await?
            .into_keys()
            .collect())
    }

    #[boxed]
    pub async fn garbage_lists(&self) -> Result<GarbageLists, Error> {
        let sizes = self.numbered(&self.keys.garbage_lists()).await?;
        let last_void = sizes
            .iter()
            .rfind(|(_, bytes)| **bytes == 0)
            .map(|(number, _)| *number);
        let (void, valid) = sizes
            .into_keys()
            .partition(|number| Some(*number) <= last_void);
        Ok(GarbageLists { void, valid })
    }

    /// A damaged list is empty.
    #[boxed]
    pub async fn garbage_list(&self, number: u64) -> Result<GarbageList, Error> {
        let bytes = self.get(&self.keys.garbage_list(number), None).await?;
        Ok(GarbageList::decode(&bytes).unwrap_or_default())
    }

    /// Makes the stored lists void. That needs no deletion, which the bucket may refuse.
    #[boxed]
    pub async fn void_garbage_lists(&self) -> Result<(), Error> {
        let Some(last) = self.garbage_lists().await?.valid.pop() else {
            return Ok(());
        };
        self.put(
            &self.keys.garbage_list(last.saturating_add(1)),
            Bytes::new(),
        )
        .await
    }

    /// The sizes of the objects in `folder`, by their numbers.
    async fn numbered(&self, folder: &str) -> Result<BTreeMap<u64, u64>, Error> {
        let listed = self.list(folder, Box::new(|_| true)).await?.into_iter();
        Ok(listed
            .filter_map(|(key, bytes)| Some((number_in(folder, &key)?, bytes)))
            .collect_map())
    }

    /// When a manifest was written. Downloads only its header.
    #[boxed]
    pub async fn manifest_time_ms(&self, number: u64) -> Result<u64, Error> {
        let key = self.keys.manifest(number);
        let header = self.get(&key, Some(0..Manifest::HEADER_BYTES)).await?;
        Manifest::time_ms(&header).map_err(|damage| undecodable(&key, &damage))
    }

    /// What a read needs to know of an object of this size that the metadata does not list.
    #[boxed]
    pub async fn describe(&self, key: ObjectKey, bytes: u64) -> Result<TierObject, Error> {
        let name = self.keys.object(key);
        let truncated = || Error::damaged(&name, "it is truncated");
        let start = bytes.checked_sub(TAIL_BYTES).ok_or_else(truncated)?;
        let tail = self.get(&name, Some(start..bytes)).await?;
        let (end, blocks) = decode_tail(&tail).ok_or_else(truncated)?;
        let object = TierObject {
            end,
            bytes,
            blocks,
            ..TierObject::empty(key.id, key.sequence, key.base)
        };
        // A damaged count must not cause a download of the whole object.
        let first = index_bytes(&object)
            .start
            .max(bytes.saturating_sub(BLOCK_BYTES as u64));
        let index = self.get(&name, Some(first..bytes)).await?;
        decode_index(&object, &index).map_err(|damage| Error::damaged(&name, damage))?;
        Ok(object)
    }

    /// Begins to write `object`, which is empty.
    pub fn upload(&self, partition: PartitionId, object: TierObject) -> ObjectUpload<'_> {
        let key = self.keys.object(ObjectKey::of(partition, &object));
        ObjectUpload {
            remote: self,
            upload: self.bucket.upload(&key),
            encoder: Encoder::new(object, self.block_bytes),
        }
    }
}

pub(crate) fn lookup_kib(settings: &RemoteSettings) -> u32 {
    u32::try_from((settings.cache_bytes / 2) >> 10).unwrap_or(u32::MAX >> 4)
}

fn undecodable(key: &str, damage: &Damage) -> Error {
    match damage {
        Damage::Version(_) => Error::Failed(format!("{key} is from a later version; upgrade sq")),
        _ => Error::damaged(key, damage),
    }
}

/// An object being written. Dropping this abandons it.
pub struct ObjectUpload<'a> {
    remote: &'a Remote,
    upload: Box<dyn Upload>,
    encoder: Encoder,
}

impl ObjectUpload<'_> {
    /// Adds entries that continue the object's offsets.
    #[boxed]
    pub async fn write(&mut self, entries: &[Entry]) -> Result<(), Error> {
        let bytes = self.encoder.encode(entries);
        self.remote.write(&mut *self.upload, bytes).await
    }

    /// Returns once the object is durable, with its end, sizes and largest timestamp.
    pub async fn finish(self) -> Result<TierObject, Error> {
        let (last, object) = self.encoder.finish();
        self.remote.complete(self.upload, last).await?;
        Ok(object)
    }
}
