//! Replica set changes for sealed segments.

use super::MetaState;
use crate::ids::{PartitionId, ReplicaSet, SegmentId};
use crate::operation::Rejection;

impl MetaState {
    pub(super) fn set_replicas(
        &mut self,
        id: PartitionId,
        segment: SegmentId,
        expected: &ReplicaSet,
        replicas: &ReplicaSet,
    ) -> Result<(), Rejection> {
        let sealed = self
            .known(id)?
            .sealed
            .iter()
            .find(|s| s.segment.id == segment);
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
        self.change(id, |p| {
            if let Some(sealed) = p.sealed.iter_mut().find(|s| s.segment.id == segment) {
                sealed.segment.replicas = replicas.clone();
            }
        });
        Ok(())
    }
}
