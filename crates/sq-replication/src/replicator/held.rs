//! This broker's replicas of records that were deleted, for the undo window and for purges.

use std::collections::BTreeMap;

use sq_macros::boxed;
use sq_meta::{MetaState, PartitionId, TopicId};

use super::Replicator;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

impl Replicator {
    /// The end offset and the size of each replica here of a sealed segment that ends by `offset`.
    #[boxed]
    pub async fn sizes_below(&self, id: PartitionId, offset: u64) -> Vec<(u64, u64)> {
        let (state, me) = (self.cluster().state(), self.cluster().id());
        let live = state
            .partition(id)
            .into_iter()
            .flat_map(|chain| &chain.sealed);
        let own: Vec<_> = (state.archived(id).chain(live))
            .take_while(|sealed| sealed.end <= offset)
            .filter(|sealed| sealed.segment.replicas.contains(me))
            .map(|sealed| (sealed.end, SegmentKey::of(id, &sealed.segment)))
            .collect();
        drop(state);
        let mut sizes = Vec::with_capacity(own.len());
        for (end, key) in own {
            sizes.push((end, self.store.size(key).await));
        }
        sizes
    }

    /// Like [`sizes`](Self::sizes), without the segments that the undo window hides entirely.
    #[boxed]
    pub async fn visible_sizes(&self) -> BTreeMap<PartitionId, u64> {
        let mut sizes = self.sizes().await;
        for (id, bytes) in &mut sizes {
            let hidden_end = self.cluster().state().hidden_end(*id);
            let hidden = self.sizes_below(*id, hidden_end).await.into_iter();
            *bytes = bytes.saturating_sub(hidden.map(|(_, bytes)| bytes).sum());
        }
        sizes
    }

    /// The size of the `chosen` topics' replicas here that `state` does not list, with one more for each.
    pub async fn weigh_unlisted(&self, state: &MetaState, chosen: impl Fn(TopicId) -> bool) -> u64 {
        self.store.weigh_unlisted(state, chosen).await
    }

    /// Removes the entries of deleted replicas from the staging log.
    #[boxed]
    pub async fn erase_staged(&self) -> Result<(), ReplicaError> {
        self.store.erase_staged().await
    }
}
