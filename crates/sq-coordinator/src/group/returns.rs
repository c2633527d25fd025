//! Follows the returns of deleted topics.
//!
//! Members know their positions by name, and may have them from a topic that had the name meanwhile. They are removed
//! when a topic returns, and so start again from the group's offsets.
//!
//! Rules:
//! - The log says which returns were handled, after the removals. So a coordinator that loads later removes the same
//!   members, and none that have joined since.
//!   Checked by `members_are_removed_once_for_each_return_whenever_the_coordinator_loads`.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::OffsetCommitRequest;
use uuid::Uuid;

use super::context::{Context, TopicPartition};
use super::record::{Committed, Record, ReturnRecord};
use super::{Group, Groups};

/// The id under which a snapshot has what belongs to no group.
pub(super) const NO_GROUP: &str = "";

/// The number of the last return that was handled, by topic.
#[derive(Debug, Default)]
pub(super) struct Handled(BTreeMap<Uuid, u64>);

fn to_record(topic: Uuid, number: u64) -> Record {
    let topic = topic.into();
    Record {
        returned: Some(ReturnRecord { topic, number }),
        ..Record::new(NO_GROUP)
    }
}

impl Handled {
    pub(super) fn replay(&mut self, record: ReturnRecord) {
        self.0.insert(record.topic.into(), record.number);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn snapshot(&self) -> impl Iterator<Item = Record> {
        let all = self.0.iter();
        all.map(|(topic, number)| to_record(*topic, *number))
    }
}

impl Group {
    fn reads_any(&self, cx: &Context<'_>, topics: &[(Uuid, u64)]) -> bool {
        let subscribed = self.membership.subscribed_topics(cx.topics);
        topics.iter().any(|(id, _)| {
            // A regular expression may not have been matched against it yet.
            let mut offsets = self.offsets.range((*id, 0)..=(*id, i32::MAX));
            subscribed.as_ref().is_some_and(|all| all.contains(id)) || offsets.next().is_some()
        })
    }
}

impl Groups {
    pub(super) fn follow_returns(&mut self, cx: &mut Context<'_>) {
        let handled = &mut self.returns.0;
        handled.retain(|id, _| cx.topics.with_id(*id).is_some() || cx.topics.is_held(*id));
        let mut returned = cx.topics.returned();
        returned.retain(|(id, number)| handled.insert(*id, *number) != Some(*number));
        if returned.is_empty() {
            return;
        }
        let reading = self.by_id.iter().filter(|(_, group)| {
            let membership = &group.membership;
            !(membership.is_empty() || membership.is_share()) && group.reads_any(cx, &returned)
        });
        for id in reading.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.remove_members(cx, &id);
            // A classic group that waits for a new member has not stored the removals.
            let record = self.membership(&id).map(|group| group.to_record());
            cx.effects.records.extend(record);
        }
        let records = returned.into_iter().map(|(id, n)| to_record(id, n));
        cx.effects.records.extend(records);
    }

    /// Refuses positions from another topic of the same name. Their consumer may be no member, or may have joined
    /// again before its leader knew of the return.
    pub(super) fn check_positions(
        &mut self,
        cx: &mut Context<'_>,
        request: &OffsetCommitRequest,
        offsets: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), ResponseError> {
        let mut all = offsets.iter();
        if !all.any(|((topic, _), offset)| cx.topics.was_absent_in(*topic, offset.leader_epoch)) {
            return Ok(());
        }
        let member = (request.member_id.as_str(), None);
        let _ = self.leave(cx, &request.group_id, [member].into_iter());
        Err(ResponseError::UnknownMemberId)
    }
}
