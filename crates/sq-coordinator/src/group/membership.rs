//! The members of a group, under any protocol.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::classic::ClassicGroup;
use super::consumer::ConsumerGroup;
use super::context::{Catalog, Context};
use super::embedded::CONSUMER;
use super::record::Record;
use super::share::{SHARE, ShareGroup};

#[derive(Debug)]
pub(super) enum Membership {
    Classic(ClassicGroup),
    Consumer(ConsumerGroup),
    Share(ShareGroup),
}

/// Evaluates the same expression for any kind of group.
macro_rules! for_any {
    ($membership:expr, $group:ident => $body:expr) => {
        match $membership {
            Membership::Classic($group) => $body,
            Membership::Consumer($group) => $body,
            Membership::Share($group) => $body,
        }
    };
}

impl Membership {
    pub(super) fn member_count(&self) -> usize {
        for_any!(self, group => group.member_count())
    }

    pub(super) fn is_empty(&self) -> bool {
        for_any!(self, group => group.is_empty())
    }

    pub(super) fn empty_since_ms(&self) -> u64 {
        for_any!(self, group => group.empty_since_ms)
    }

    pub(super) fn state_name(&self) -> &'static str {
        for_any!(self, group => group.state_name())
    }

    pub(super) fn bytes(&self) -> usize {
        for_any!(self, group => group.bytes())
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        for_any!(self, group => group.deadline_ms())
    }

    pub(super) fn to_record(&self) -> Record {
        for_any!(self, group => group.to_record())
    }

    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        for_any!(self, group => group.resume(cx));
        self.downgrade_if_due(cx);
    }

    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        for_any!(self, group => group.expire(cx));
        self.downgrade_if_due(cx);
    }

    /// Makes a KIP-848 group classic once it has only classic members.
    pub(super) fn downgrade_if_due(&mut self, cx: &mut Context<'_>) {
        if let Self::Consumer(group) = self
            && let Some(mut classic) = group.to_classic(cx.topics)
        {
            cx.effects.records.push(classic.to_record());
            classic.resume(cx);
            *self = Self::Classic(classic);
        }
    }

    pub(super) fn leave(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), kafka_protocol::ResponseError> {
        match self {
            Self::Classic(group) => group.leave(cx, id, instance_id),
            Self::Consumer(group) => group.leave(cx, id, instance_id),
            Self::Share(_) => Err(kafka_protocol::ResponseError::UnknownMemberId),
        }
    }

    /// None for a share group.
    pub(super) fn consumer_ids(&self) -> Vec<String> {
        match self {
            Self::Classic(group) => group.member_ids(),
            Self::Consumer(group) => group.member_ids(),
            Self::Share(_) => Vec::new(),
        }
    }

    pub(super) fn clear(&mut self, id: &str, wall_ms: u64) {
        *self = match self {
            Self::Classic(old) => {
                let mut group = ClassicGroup::new(id);
                group.protocol_type = std::mem::take(&mut old.protocol_type);
                Self::Classic(group)
            }
            Self::Consumer(_) => Self::Consumer(ConsumerGroup::new(id)),
            Self::Share(_) => Self::Share(ShareGroup::new(id)),
        };
        for_any!(self, group => group.empty_since_ms = wall_ms);
    }

    pub(super) fn is_in_use(&self) -> bool {
        match self {
            Self::Classic(group) => group.is_in_use(),
            _ => !self.is_empty(),
        }
    }

    pub(super) fn is_share(&self) -> bool {
        matches!(self, Self::Share(_))
    }

    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Classic(_) => "classic",
            Self::Consumer(_) => "consumer",
            Self::Share(_) => SHARE,
        }
    }

    pub(super) fn protocol_type(&self) -> &str {
        match self {
            Self::Classic(group) => &group.protocol_type,
            Self::Consumer(_) => CONSUMER,
            Self::Share(_) => SHARE,
        }
    }

    /// The topics that members subscribe to, or `None` if they could be any.
    pub(super) fn subscribed_topics(&self, catalog: &dyn Catalog) -> Option<BTreeSet<Uuid>> {
        match self {
            Self::Classic(group) => {
                let names = group.subscribed_topics()?.into_iter();
                Some(
                    names
                        .filter_map(|name| Some(catalog.named(name)?.id))
                        .collect(),
                )
            }
            Self::Consumer(group) => group.subscribed_topics(catalog),
            // This keeps a mirror from storing offsets in it.
            Self::Share(_) => None,
        }
    }
}
