//! Follows topics that are deleted, return or get another name.
//!
//! Readers of `__consumer_offsets` know topics by name. They get tombstones for the old name, and the offsets again for
//! the new one.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::Groups;
use super::context::Context;
use super::offsets::OFFSETS_PER_RECORD;
use super::record::{Record, Withdrawn};

#[derive(Debug, Default)]
pub(super) struct Followed {
    topics_version: u64,
    /// The topics with offsets here. `None` for one that is deleted.
    names: BTreeMap<Uuid, Option<String>>,
}

fn name_of(cx: &Context<'_>, id: Uuid) -> Option<String> {
    cx.topics.with_id(id).map(|topic| topic.name.to_owned())
}

impl Followed {
    pub(super) fn add(&mut self, cx: &Context<'_>, id: Uuid) {
        self.names.entry(id).or_insert_with(|| name_of(cx, id));
    }
}

impl Groups {
    pub(super) fn begin_following(&mut self, cx: &Context<'_>) {
        for (topic, _) in self.by_id.values().flat_map(|group| group.offsets.keys()) {
            self.followed.add(cx, *topic);
        }
    }

    /// Call it before every transition, so that no commit comes between a change of the topics and its effects.
    pub fn follow_topics(&mut self, cx: &mut Context<'_>) {
        let followed = &mut self.followed;
        if std::mem::replace(&mut followed.topics_version, cx.topics_version) == cx.topics_version {
            return;
        }
        let mut renamed = Vec::new();
        followed.names.retain(|id, name| {
            let now = cx.topics.with_id(*id).map(|topic| topic.name);
            if name.as_deref() != now {
                renamed.push((*id, std::mem::replace(name, now.map(str::to_owned))));
            }
            now.is_some() || cx.topics.is_held(*id)
        });
        // All tombstones first, because another topic may have taken the name.
        for (topic, name) in &renamed {
            self.withdraw(cx, *topic, name.as_deref());
        }
        for (topic, _) in renamed {
            self.repeat_offsets(cx, topic);
        }
        self.follow_returns(cx);
    }

    fn withdraw(&self, cx: &mut Context<'_>, topic: Uuid, name: Option<&str>) {
        let Some(name) = name else { return };
        for (id, group) in &self.by_id {
            let offsets = group.offsets.range((topic, 0)..=(topic, i32::MAX));
            let partitions: Vec<_> = offsets.map(|((_, partition), _)| *partition).collect();
            let records = partitions.chunks(OFFSETS_PER_RECORD).map(|some| Record {
                withdrawn: Some(Withdrawn {
                    topic: name.to_owned(),
                    partitions: some.to_vec(),
                }),
                ..Record::new(id)
            });
            cx.effects.records.extend(records);
        }
    }

    fn repeat_offsets(&self, cx: &mut Context<'_>, topic: Uuid) {
        if cx.topics.with_id(topic).is_none() {
            return;
        }
        for (id, group) in &self.by_id {
            let offsets = group.offsets.range((topic, 0)..=(topic, i32::MAX));
            let offsets = offsets.map(|(key, committed)| (*key, Some(committed.clone())));
            cx.effects
                .records
                .extend(super::offsets::to_records(id, offsets));
        }
    }

    /// The members of a share group have no positions, and stay.
    pub(super) fn remove_members(&mut self, cx: &mut Context<'_>, id: &str) {
        let members = self.membership(id).map(|group| group.consumer_ids());
        let members = members.unwrap_or_default();
        let _ = self.leave(cx, id, members.iter().map(|member| (member.as_str(), None)));
    }
}
