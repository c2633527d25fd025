//! What sq needs from an object store.

mod operations;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0} is missing from the bucket")]
    Missing(String),
    #[error("{key} in the bucket is damaged: {reason}")]
    Damaged { key: String, reason: String },
    /// The request may still have taken effect.
    #[error("{0}")]
    Failed(String),
    /// A deletion has left `count` of its objects.
    #[error("{reason}")]
    Kept {
        count: usize,
        /// Whether a retention policy or a hold keeps each of them.
        is_protected: bool,
        reason: String,
    },
}

impl Error {
    pub(crate) fn damaged(key: &str, reason: &(impl ToString + ?Sized)) -> Self {
        let (key, reason) = (key.to_owned(), reason.to_string());
        Self::Damaged { key, reason }
    }
}

/// Selects the keys that a listing returns, so that it need not hold them all.
pub type Filter = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// Keys, and the sizes of their objects.
pub type Listing = BTreeMap<String, u64>;

/// A store of immutable objects. One appears whole or not at all, and is durable once written.
#[async_trait]
pub trait Bucket: Debug + Send + Sync {
    fn upload(&self, key: &str) -> Box<dyn Upload>;

    /// The keys of the uploads that are repeating a failed request, with the reason.
    fn retries(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// The whole object, or the part of `range` that it has.
    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error>;

    /// The objects at any depth below `folder`.
    async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error>;

    /// Like [`list`](Self::list), with the deleted objects that the store can bring back. A store that cannot list those may
    /// tell by the `recent` object that it keeps none.
    async fn list_versions(
        &self,
        folder: &str,
        recent: &str,
        filter: Filter,
    ) -> Result<BTreeSet<String>, Error> {
        let _ = recent;
        Ok(self.list(folder, filter).await?.into_keys().collect())
    }

    /// The names of the folders at the top.
    async fn folders(&self) -> Result<Vec<String>, Error>;

    async fn copy(&self, from: &str, to: &str) -> Result<(), Error>;

    /// Tries every key, also after a refusal. Ignores those that do not exist.
    async fn delete(&self, keys: Vec<String>) -> Result<(), Error>;
}

/// An object being written. Dropping this abandons it.
#[async_trait]
pub trait Upload: Send {
    async fn write(&mut self, bytes: Bytes) -> Result<(), Error>;

    async fn finish(self: Box<Self>) -> Result<(), Error>;
}
