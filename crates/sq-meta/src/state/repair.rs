//! Replica set changes for sealed segments.

use std::sync::Arc;

use super::MetaState;
use crate::ids::{PartitionId, ReplicaSet, SegmentId};
use crate::state::outcome::Rejection;

impl MetaState {
    pub(super) fn set_replicas(
        &mut self,
        id: PartitionId,
        segment: SegmentId,
        expected: &ReplicaSet,
        replicas: &ReplicaSet,
    ) -> Result<(), Rejection> {
        let mut all = self.known(id)?.sealed.iter().chain(self.archived(id));
        let sealed = all.find(|s| s.segment.id == segment);
        drop(all);
        let current = sealed
            .ok_or(Rejection::NotSealed(segment))?
            .segment
            .replicas
            .clone();
        if current == *replicas {
            return Ok(());
        }
        if current != *expected {
            return Err(Rejection::ReplicasChanged { segment, current });
        }
        for added in replicas.iter().filter(|broker| !current.contains(*broker)) {
            self.check_broker(added)?;
        }
        if let Some(archive) = self.archives.get_mut(&id)
            && archive.find(segment).is_some()
        {
            let all = Arc::make_mut(archive).segments.iter_mut();
            for archived in all.filter(|s| s.sealed.segment.id == segment) {
                archived.sealed.segment.replicas = replicas.clone();
            }
        }
        self.change(id, |p| {
            if let Some(sealed) = p.sealed.iter_mut().find(|s| s.segment.id == segment) {
                sealed.segment.replicas = replicas.clone();
            }
        });
        Ok(())
    }
}
