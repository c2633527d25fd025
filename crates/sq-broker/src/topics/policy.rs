//! Applies the [`TopicPolicy`] to changes of topics.
//!
//! Rules:
//! - Whatever adds partitions for a client proposes its operation within the [`Guards`] that admitted it. Another broker
//!   may be admitting the same user's topic.
//!   Checked by `brokers_that_create_at_once_keep_the_limits`.
//! - Whatever replaces a topic's stored configs keeps its owner.
//!   Checked by `a_users_partitions_stay_counted`.

use std::collections::BTreeMap;

use sq_config::{TopicFacts, TopicOverrides, TopicPolicy, Violation};
use sq_meta::{Feature, Guard, OWNER_KEY, Operation, TopicId};
use sq_protocol::admin::cluster::TopicViolation;
use sq_security::acl::Policy;

use super::{Topic, Topics};

/// Who asks for partitions.
#[derive(Clone, Debug, Default)]
pub(crate) enum Requester {
    /// A super user, or the program that runs the broker. Its topics have no owner.
    #[default]
    Operator,
    /// A client of a broker without authorization, which has no super users to leave room for.
    Trusted(String),
    /// Any other user.
    Tenant(String),
}

impl Requester {
    /// `acls` is `None` if authorization is off.
    pub(crate) fn new(acls: Option<Policy>, principal: &str) -> Self {
        match acls {
            None => Self::Trusted(principal.to_owned()),
            Some(acls) if acls.is_super_user(principal) => Self::Operator,
            Some(_) => Self::Tenant(principal.to_owned()),
        }
    }

    pub(super) fn owner(&self) -> Option<&str> {
        match self {
            Self::Operator => None,
            Self::Trusted(principal) | Self::Tenant(principal) => Some(principal),
        }
    }
}

/// What must still hold when admitted partitions are committed.
#[derive(Debug, Default)]
pub(crate) struct Guards(Vec<Guard>);

impl Guards {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn and(mut self, more: Self) -> Self {
        self.0.extend(more.0);
        self
    }

    pub(super) fn around(self, operation: Operation) -> Operation {
        let guards = self.0.into_iter();
        guards.fold(operation, |inner, guard| guard.around(inner))
    }
}

/// `configs` as the metadata stores them for a topic with this owner.
pub(super) fn with_owner(
    mut configs: BTreeMap<String, String>,
    owner: Option<&str>,
) -> BTreeMap<String, String> {
    configs.extend(owner.map(|owner| (OWNER_KEY.to_owned(), owner.to_owned())));
    configs
}

impl Topics {
    pub(crate) fn policy(&self) -> TopicPolicy {
        // A refusal must not lag behind the metadata.
        self.dynamic.refresh();
        self.dynamic.get(|settings| settings.policy.clone())
    }

    pub(crate) fn facts(
        &self,
        partitions: u32,
        factor: usize,
        overrides: &TopicOverrides,
    ) -> TopicFacts {
        let config = overrides.over(&self.defaults_in_force());
        let undo_window_ms = self.undo_window_with(overrides);
        TopicFacts::new((partitions, factor), overrides, &config, undo_window_ms)
    }

    pub(crate) fn facts_of(&self, topic: &Topic) -> TopicFacts {
        self.facts(
            topic.record.partitions,
            topic.replicas.wanted,
            &topic.overrides,
        )
    }

    /// Checks a change of a topic, whose facts `change` edits.
    pub(crate) fn check_change(
        &self,
        topic: &Topic,
        change: impl FnOnce(&mut TopicFacts),
    ) -> Result<(), Violation> {
        let (policy, before) = (self.policy(), self.facts_of(topic));
        let mut after = before;
        change(&mut after);
        policy.check(topic.record.name.as_str(), &after, Some(&before))
    }

    /// Whether the metadata may have owners and their guards.
    pub(super) fn has_owners(&self) -> bool {
        self.meta.has(Feature::TopicPolicies)
    }

    /// Checks that a user's topics may have `added` more partitions.
    pub(super) fn admit_owned(&self, owner: Option<&str>, added: u32) -> Result<Guards, Violation> {
        let (policy, added) = (self.policy(), u64::from(added));
        let Some((owner, limit)) = owner.zip(policy.max_partitions_per_user) else {
            return Ok(Guards::default());
        };
        let present = self.meta.applied().partitions_of(Some(owner));
        policy.check_owner(owner, present + added)?;
        Ok(self.guard_partitions(Some(owner), limit - added))
    }

    /// Checks that the owner of a held topic may have its partitions again.
    pub(crate) fn admit_return(&self, id: TopicId) -> Result<Guards, Violation> {
        let held = self.current().stored(id).cloned();
        held.map_or(Ok(Guards::default()), |topic| {
            self.admit_owned(topic.owner(), topic.record.partitions)
        })
    }

    /// Standalone, the change lock excludes other writers.
    pub(super) fn guard_partitions(&self, owner: Option<&str>, at_most: u64) -> Guards {
        let guard = Guard::Partitions {
            owner: owner.map(str::to_owned),
            at_most,
        };
        let is_needed = self.is_clustered() && self.has_owners();
        Guards(Vec::from_iter(is_needed.then_some(guard)))
    }

    /// Every rule that an existing topic breaks, by topic.
    pub(crate) fn violations(&self) -> Vec<TopicViolation> {
        let (policy, topics) = (self.policy(), self.current());
        let mut owned = BTreeMap::<_, u64>::new();
        for topic in topics.iter() {
            *owned.entry(topic.owner()).or_default() += u64::from(topic.record.partitions);
        }
        let mut all = Vec::new();
        for topic in topics.iter() {
            let mut broken = policy.violations(&self.facts_of(topic), None);
            let total = topic.owner().zip(owned.get(&topic.owner()));
            broken.extend(total.and_then(|(owner, total)| policy.check_owner(owner, *total).err()));
            all.extend(broken.iter().map(|violation| TopicViolation {
                topic: topic.record.name.to_string(),
                rule: violation.rule().to_owned(),
                reason: violation.to_string(),
            }));
        }
        all
    }
}
