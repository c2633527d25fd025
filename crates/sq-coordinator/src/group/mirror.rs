//! Offsets that a mirror copies from another cluster.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use uuid::Uuid;

use super::Groups;
use super::context::{Context, MAX_ID_BYTES};
use super::record::Committed;

/// An unchanged offset is written again after this long, so that it does not expire before the source's.
const REFRESH_MS: u64 = 3_600_000;

/// Offsets and their metadata, by topic id and partition.
pub type CopiedOffsets = BTreeMap<(Uuid, i32), (i64, String)>;

impl Groups {
    /// Stores the offsets, except where the group consumes or has committed here. Returns whether it stored them all.
    pub fn copy_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: CopiedOffsets,
    ) -> Result<bool, ResponseError> {
        if id.len() > MAX_ID_BYTES {
            return Err(ResponseError::InvalidGroupId);
        }
        let group = self.by_id.get(id);
        let subscribed = group.map(|group| group.membership.subscribed_topics(cx.topics));
        let (mut changes, mut has_all) = (BTreeMap::new(), true);
        for (key, (offset, metadata)) in offsets {
            if metadata.len() > cx.config.offset_metadata_max_bytes {
                return Err(ResponseError::OffsetMetadataTooLarge);
            }
            let current = group.and_then(|group| group.offsets.get(&key));
            let is_consumed = subscribed
                .as_ref()
                .is_some_and(|topics| topics.as_ref().is_none_or(|all| all.contains(&key.0)));
            let is_current = current.is_some_and(|current| {
                (current.offset, &current.metadata) == (offset, &metadata)
                    && current.timestamp_ms.abs_diff(cx.wall_ms) < REFRESH_MS
            });
            if is_consumed || current.is_some_and(|current| !current.is_copied) {
                has_all = false;
            } else if !is_current {
                let committed = Committed {
                    offset,
                    // Each cluster has its own leader epochs.
                    leader_epoch: -1,
                    metadata,
                    timestamp_ms: cx.wall_ms,
                    is_copied: true,
                    ..Committed::default()
                };
                changes.insert(key, committed);
            }
        }
        if !changes.is_empty() {
            self.check_memory(cx, id, &changes)?;
        }
        let changes = changes.into_iter().map(|(key, offset)| (key, Some(offset)));
        self.write_offsets(cx, id, changes);
        Ok(has_all)
    }

    /// Lowers the offsets that lie beyond these ends. Their consumers would skip the records that are written next.
    pub fn lower_offsets(&mut self, cx: &mut Context<'_>, ends: &BTreeMap<(Uuid, i32), i64>) {
        let lowered = self.by_id.iter().map(|(id, group)| {
            let changes = group.offsets.iter().filter_map(|(key, committed)| {
                let lowered = Committed {
                    offset: *ends.get(key).filter(|end| **end < committed.offset)?,
                    leader_epoch: -1,
                    ..committed.clone()
                };
                Some((*key, Some(lowered)))
            });
            (id.clone(), changes.collect::<Vec<_>>())
        });
        for (id, changes) in lowered.collect::<Vec<_>>() {
            self.write_offsets(cx, &id, changes);
        }
    }
}
