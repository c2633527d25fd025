//! The names in a bucket. A cluster writes and deletes only below its own id.
//!
//! ```text
//!   {cluster}/owner
//!   {cluster}/manifests/{number}
//!   {cluster}/data/{topic id}/{partition}/{base offset}-{sequence}-{object id}
//! ```

use sq_meta::internal::TierObject;
use sq_meta::{MetaState, PartitionId, TopicId};

/// The keys of one cluster.
#[derive(Clone, Debug)]
pub struct Keys(String);

/// What the key of an object says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectKey {
    pub partition: PartitionId,
    pub base: u64,
    pub sequence: u64,
    pub id: u64,
}

impl ObjectKey {
    pub fn of(partition: PartitionId, object: &TierObject) -> Self {
        Self {
            partition,
            base: object.base,
            sequence: object.sequence,
            id: object.id,
        }
    }

    /// Whether the object is not listed and never can be. `state` must be newer than its upload.
    pub fn is_garbage(&self, state: &MetaState) -> bool {
        let Some(tier) = state.tier(self.partition) else {
            return state.topic(self.partition.topic).is_none();
        };
        let mut candidates = tier.from(self.base).first().into_iter().chain(&tier.state);
        self.sequence < tier.sequence && !candidates.any(|object| object.id == self.id)
    }
}

impl Keys {
    pub fn new(cluster_id: &str) -> Self {
        Self(cluster_id.to_owned())
    }

    /// An object that shows that this is the bucket which the cluster has been using.
    pub fn owner(&self) -> String {
        format!("{}/owner", self.0)
    }

    pub fn manifests(&self) -> String {
        format!("{}/manifests", self.0)
    }

    pub fn manifest(&self, number: u64) -> String {
        format!("{}/{number:020}", self.manifests())
    }

    pub fn parse_manifest(&self, key: &str) -> Option<u64> {
        let number = key.rsplit('/').next()?.parse().ok()?;
        (self.manifest(number) == key).then_some(number)
    }

    pub fn data(&self) -> String {
        format!("{}/data", self.0)
    }

    pub fn object(&self, key: ObjectKey) -> String {
        let (topic, partition) = (key.partition.topic.uuid(), key.partition.partition);
        let name = format!("{:020}-{}-{:016x}", key.base, key.sequence, key.id);
        format!("{}/{topic}/{partition}/{name}", self.data())
    }

    /// `None` for a key that sq did not write.
    pub fn parse_object(&self, key: &str) -> Option<ObjectKey> {
        let mut parts = key.rsplit('/');
        let mut name = parts.next()?.split('-');
        let parsed = ObjectKey {
            partition: PartitionId {
                partition: parts.next()?.parse().ok()?,
                topic: TopicId::from_uuid(uuid::Uuid::try_parse(parts.next()?).ok()?),
            },
            base: name.next()?.parse().ok()?,
            sequence: name.next()?.parse().ok()?,
            id: u64::from_str_radix(name.next()?, 16).ok()?,
        };
        (self.object(parsed) == key).then_some(parsed)
    }
}
