//! A topic's partitions as `Metadata` last encoded them. Clients ask far more often than leaders change.

use std::sync::Arc;

use parking_lot::Mutex;
use sq_protocol::metadata::EncodedPartitions;
use sq_replication::membership::Liveness;

/// The kinds of clients whose encoding is kept.
const MAX_AUDIENCES: usize = 4;

/// All that the description of a [`Topic`](super::Topic)'s partitions depends on. Take it before they are described.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    pub(crate) revision: u64,
    /// `None` on a standalone broker.
    pub(crate) liveness: Option<Arc<Liveness>>,
    /// A standalone partition's leader and epoch are not in the metadata.
    pub(crate) local_changes: u64,
    /// The request's version and listener.
    pub(crate) audience: (i16, Option<Arc<str>>),
}

#[derive(Debug, Default)]
pub(crate) struct Described(Mutex<Vec<(Basis, EncodedPartitions)>>);

impl Described {
    pub(crate) fn get(&self, basis: &Basis) -> Option<EncodedPartitions> {
        let all = self.0.lock();
        let (_, encoded) = all.iter().find(|(other, _)| other == basis)?;
        Some(encoded.clone())
    }

    pub(crate) fn put(&self, basis: &Basis, encoded: &EncodedPartitions) {
        let mut all = self.0.lock();
        all.retain(|(other, _)| other.audience != basis.audience);
        all.truncate(MAX_AUDIENCES - 1);
        all.insert(0, (basis.clone(), encoded.clone()));
    }
}
