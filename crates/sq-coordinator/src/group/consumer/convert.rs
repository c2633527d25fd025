//! Converts a live group between the protocols, without changing who owns a partition.
//!
//! The first KIP-848 member upgrades a classic group: the generation becomes the epoch, and the
//! members stay as classic members. Once only they are left, the group is downgraded and rebalances.

use sq_util::quote::quote;

use super::ConsumerGroup;
use super::classic::{existing, read};
use super::member::Member;
use crate::group::classic::ClassicGroup;
use crate::group::context::{Catalog, Context};
use crate::group::embedded::{self, CONSUMER};
use crate::group::record::{ClassicMember, ClassicRecord};

const MALFORMED: &str = "a member's subscription or assignment is not a consumer's";

impl ConsumerGroup {
    /// The upgraded form of a classic group, or why it has none. It has no new targets yet.
    pub(in crate::group) fn from_classic(
        cx: &mut Context<'_>,
        id: &str,
        classic: ClassicRecord,
    ) -> Result<Self, &'static str> {
        if classic.protocol_type != CONSUMER {
            return Err("its protocol type is not consumer");
        }
        let mut group = Self {
            epoch: classic.generation,
            empty_since_ms: classic.empty_since_ms,
            ..Self::new(id)
        };
        // librdkafka's sticky assignor echoes user data that only the assignor itself reads.
        let is_sticky = classic.protocol == "cooperative-sticky";
        let mut members = Vec::new();
        for stored in classic.members {
            let epoch = stored.epoch.unwrap_or(classic.generation);
            let mut member = Member {
                epoch,
                ..Member::default()
            };
            let assigned = embedded::plain_assignment(&stored.assignment)
                .or_else(|| embedded::assigned_partitions(&stored.assignment).filter(|_| is_sticky))
                .ok_or("its assignments carry user data or are not a consumer's")?;
            for partition in existing(assigned, cx.topics) {
                if member.target.insert(partition) && !group.taken.insert(partition) {
                    return Err("its leader gave a partition to two members");
                }
                member.assigned.insert(partition, epoch);
            }
            let owned;
            (member.profile, owned) = read(stored, cx.topics).ok_or(MALFORMED)?;
            members.push((member, owned));
        }
        for (mut member, owned) in members {
            // A cooperative member holds what it was told to revoke until it joins again.
            let revoking = owned.into_iter().filter(|p| group.taken.insert(*p));
            member.revoking = revoking.map(|p| (p, member.epoch)).collect();
            group.dirty.insert(group.members.insert(member));
        }
        group.resume(cx);
        Ok(group)
    }

    /// Answers the requests that the classic group was holding when it was upgraded.
    pub(in crate::group) fn take_over_requests(
        &mut self,
        cx: &mut Context<'_>,
        classic: ClassicGroup,
    ) {
        for (ticket, stored) in classic.into_held_joins(cx) {
            let id = stored.identity.member_id.clone();
            let owned = read(stored, cx.topics).unwrap_or_default().1;
            let response = self.answer_classic_join(cx, &id, &owned);
            cx.effects.joins.push((ticket, response));
        }
        tracing::info!(group = ?quote(&self.id), "upgraded group to the consumer protocol");
    }

    /// The downgraded form of the group, if it has classic members and no others.
    pub(in crate::group) fn to_classic(&self, catalog: &dyn Catalog) -> Option<ClassicGroup> {
        let leader = self.members.keys().next()?.clone();
        if !self.members.are_all_classic() {
            return None;
        }
        let members = self.members.values().filter_map(|member| {
            let settings = member.profile.classic.clone()?;
            Some(ClassicMember {
                identity: member.profile.identity.clone(),
                session_timeout_ms: settings.session_timeout_ms,
                rebalance_timeout_ms: member.profile.rebalance_timeout_ms,
                protocols: settings.protocols,
                assignment: member.embedded_assignment(catalog),
                epoch: Some(member.epoch),
            })
        });
        tracing::info!(group = ?quote(&self.id), "downgrading group to the classic protocol");
        let record = ClassicRecord {
            generation: self.epoch,
            protocol_type: CONSUMER.to_owned(),
            protocol: String::new(),
            leader,
            rebalancing: true,
            empty_since_ms: self.empty_since_ms,
            members: members.collect(),
        };
        Some(ClassicGroup::from_record(&self.id, record))
    }
}
