//! Read-only copies of groups, for metrics and the console.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Context, Group, Groups, Membership};

#[derive(Debug, Serialize, Deserialize)]
pub struct GroupSummary {
    pub id: String,
    pub state: String,
    pub protocol: String,
    /// Member id, client id and host.
    pub members: Vec<[String; 3]>,
    /// Partitions and their committed offsets, by topic.
    pub offsets: BTreeMap<String, Vec<(u32, u64)>>,
}

impl Groups {
    pub fn ids(&self) -> Vec<String> {
        self.by_id.keys().cloned().collect()
    }

    /// The groups that have an offset in a topic.
    pub fn ids_with_offsets_in(&self, cx: &Context<'_>, topic: &str) -> Vec<String> {
        let Some(topic) = cx.topics.named(topic) else {
            return Vec::new();
        };
        let found = self.by_id.iter().filter(|(_, group)| {
            let mut offsets = group.offsets.range((topic.id, 0)..=(topic.id, i32::MAX));
            offsets.any(|(_, committed)| committed.offset >= 0)
        });
        found.map(|(id, _)| id.clone()).collect()
    }

    /// Summarizes those of `ids` that exist here, or all groups.
    pub fn summarize(&self, cx: &Context<'_>, ids: Option<&[String]>) -> Vec<GroupSummary> {
        let summarize = |(id, group): (&String, &Group)| group.summarize(cx, id);
        match ids {
            Some(ids) => ids
                .iter()
                .filter_map(|id| self.by_id.get_key_value(id))
                .map(summarize)
                .collect(),
            None => self.by_id.iter().map(summarize).collect(),
        }
    }
}

impl Group {
    fn summarize(&self, cx: &Context<'_>, id: &str) -> GroupSummary {
        let members: Vec<_> = match &self.membership {
            Membership::Classic(group) => {
                let members = group.describe().members.into_iter();
                members
                    .map(|m| [m.member_id, m.client_id, m.client_host])
                    .collect()
            }
            Membership::Consumer(group) => {
                let members = group.describe(cx.topics).members.into_iter();
                members
                    .map(|m| [m.member_id, m.client_id, m.client_host])
                    .collect()
            }
        };
        let mut offsets = BTreeMap::<_, Vec<_>>::new();
        for ((topic, partition), committed) in &self.offsets {
            if let Some(topic) = cx.topics.with_id(*topic)
                && let Ok(offset) = u64::try_from(committed.offset)
            {
                offsets
                    .entry(topic.name.to_owned())
                    .or_default()
                    .push((partition.cast_unsigned(), offset));
            }
        }
        GroupSummary {
            id: id.to_owned(),
            state: self.membership.state_name().to_owned(),
            protocol: self.membership.type_name().to_owned(),
            members: members
                .into_iter()
                .map(|fields| fields.map(|field| field.to_string()))
                .collect(),
            offsets,
        }
    }
}
