//! What topics take from the broker's defaults of replicas, cleanup policy, codec and timestamp type.

use sq_config::{CLEANUP_POLICY, CompressionType, TimestampType, TopicOverrides};
use sq_partition::metadata::TopicRecord;

use super::{INTERNAL_KEY, ReplicaDefaults, Topic, Topics};

impl Topics {
    pub(crate) fn replica_defaults(&self) -> ReplicaDefaults {
        self.dynamic
            .get(|settings| ReplicaDefaults::of(&settings.cluster))
    }

    /// A topic's codec and timestamp type. Internal topics take no defaults.
    pub(super) fn batch_format(
        &self,
        record: &TopicRecord,
        overrides: &TopicOverrides,
    ) -> (CompressionType, TimestampType) {
        if record.configs.contains_key(INTERNAL_KEY) {
            return (overrides.compression(), overrides.timestamp_type());
        }
        self.dynamic
            .get(|settings| settings.topic_defaults.batch_format(overrides))
    }

    /// The overrides of a topic that a client creates.
    pub(crate) fn with_default_policy(&self, overrides: TopicOverrides) -> TopicOverrides {
        overrides.inheriting(&self.default_policy())
    }

    /// The overrides that replace those of `topic`, with the policy that it inherits from then on.
    pub(super) fn with_inherited_policy(
        &self,
        topic: &Topic,
        new: TopicOverrides,
    ) -> TopicOverrides {
        let sets_policy = |all: &TopicOverrides| all.option(CLEANUP_POLICY).is_some();
        if topic.mirror.is_some() && (sets_policy(&topic.overrides) || sets_policy(&new)) {
            // Once a copy has its source's policy, no default may take the place of that.
            return new.inheriting(TopicOverrides::default().policy());
        }
        if sets_policy(&new) {
            return new.inheriting(topic.overrides.inherited_policy());
        }
        new.inheriting(topic.overrides.fallback_policy(&self.default_policy()))
    }

    fn default_policy(&self) -> String {
        // The result is stored, so it must not lag behind the metadata.
        self.dynamic.refresh();
        self.dynamic
            .get(|settings| settings.topic_defaults.cleanup_policy.clone())
    }
}
