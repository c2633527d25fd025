//! How many replicas a topic has.
//!
//! A topic stores the factor that it was created with. If that was the default and the cluster was
//! too small for it, the topic also stores the default, and follows the cluster up to it.

use std::collections::{BTreeMap, BTreeSet};

use sq_config::{ClusterSettings, MIN_INSYNC_REPLICAS, TopicOverrides};
use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, MemberState, MetaState};
use sq_partition::metadata::MAX_FACTOR_KEY;

use super::INTERNAL_KEY;

/// Not a setting, because brokers that disagreed would undo each other's repairs.
const INTERNAL_FACTOR: usize = 3;

/// A broker's defaults for topics that do not set their own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaDefaults {
    pub(super) factor: usize,
    min_insync: Option<usize>,
}

impl ReplicaDefaults {
    pub(crate) fn of(settings: &ClusterSettings) -> Self {
        Self {
            factor: settings.default_replication_factor,
            min_insync: settings.min_insync_replicas,
        }
    }

    /// The counts of a topic with this factor that does not set `min.insync.replicas`.
    pub(crate) fn with_factor(self, wanted: usize) -> ReplicaCount {
        let least = self.min_insync.unwrap_or(if wanted >= 3 { 2 } else { 1 });
        ReplicaCount {
            wanted,
            least: least.min(wanted),
        }
    }

    /// Like [`count`](Self::count). A held topic shrinks with the cluster, because nobody can lower its factor.
    pub(super) fn of_topic(
        self,
        state: &MetaState,
        topic: &sq_meta::Topic,
        overrides: &TopicOverrides,
    ) -> ReplicaCount {
        let count = self.count(state, &topic.configs, overrides);
        if !topic.name.is_held() {
            return count;
        }
        let wanted = count.wanted.min(active_members(state).len().max(1));
        ReplicaCount {
            wanted,
            least: count.least.min(wanted),
        }
    }

    /// The counts of a topic, from its stored `configs` and the `overrides` among them.
    pub(super) fn count(
        self,
        state: &MetaState,
        configs: &BTreeMap<String, String>,
        overrides: &TopicOverrides,
    ) -> ReplicaCount {
        let up_to = |most: usize| active_members(state).len().min(most);
        if configs.contains_key(INTERNAL_KEY) {
            let built_in = Self::of(&ClusterSettings::default());
            return built_in.with_factor(up_to(INTERNAL_FACTOR).max(1));
        }
        let stored = overrides.replicas().wanted;
        let own = overrides.option(MIN_INSYNC_REPLICAS);
        let min_insync = own.and_then(|text| text.parse().ok()).or(self.min_insync);
        Self { min_insync, ..self }.with_factor(max_factor(configs).map_or(0, up_to).max(stored))
    }
}

/// The factor up to which a topic follows the cluster, if it does.
pub(super) fn max_factor(configs: &BTreeMap<String, String>) -> Option<usize> {
    configs.get(MAX_FACTOR_KEY)?.parse().ok()
}

/// `configs` as the metadata stores them for a topic with this [`max_factor`].
pub(super) fn with_max_factor(
    mut configs: BTreeMap<String, String>,
    max_factor: Option<usize>,
) -> BTreeMap<String, String> {
    configs.extend(max_factor.map(|most| (MAX_FACTOR_KEY.to_owned(), most.to_string())));
    configs
}

/// The brokers that may receive replicas, running or not. Empty for a standalone broker.
pub(super) fn active_members(state: &MetaState) -> BTreeSet<BrokerId> {
    let active = state
        .members()
        .filter(|m| m.state == MemberState::Active && state.broker(m.id).is_some());
    active.map(|member| member.id).collect()
}
