//! The places that can hold a partition's records.
//!
//! Purges and reassignments match on [`Store`] without a wildcard, so a new one does not compile until both handle it.

use super::{MetaState, PartitionId, Segment};

/// Declares [`Store`] and its list together, so that none is left out.
macro_rules! stores {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// In the order in which a purge checks them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Store {
            $($(#[$doc])* $name,)*
        }

        impl Store {
            /// Every store.
            pub const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

stores! {
    /// The segments that hold records as they were appended.
    LiveLog,
    /// The segments that compaction has written or is writing.
    Archive,
    /// Files that the metadata no longer lists, until they are removed.
    Deleted,
    /// The entries of replicas that have no files yet.
    StagingLog,
    /// The redo log that all partitions share.
    Journal,
    /// Directories that only an operator deletes.
    SetAside,
    /// The uploaded objects.
    Bucket,
}

impl MetaState {
    /// Every segment of a partition that has replicas.
    pub(super) fn all_segments(&self, id: PartitionId) -> impl Iterator<Item = &Segment> {
        let chain = self.partition(id);
        Store::ALL.iter().flat_map(move |store| {
            let (live, archived) = match store {
                Store::LiveLog => (chain, None),
                Store::Archive => (None, chain),
                // These have no segments of their own.
                Store::Deleted
                | Store::StagingLog
                | Store::Journal
                | Store::SetAside
                | Store::Bucket => (None, None),
            };
            let live = live.into_iter().flat_map(|chain| chain.chain());
            let archived = archived.into_iter().flat_map(move |chain| {
                let pending = self
                    .archive(id)
                    .and_then(|archive| archive.pending_in(chain));
                self.archived(id)
                    .map(|sealed| &sealed.segment)
                    .chain(pending)
            });
            live.map(|link| link.segment).chain(archived)
        })
    }
}
