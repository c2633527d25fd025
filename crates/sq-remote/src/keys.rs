//! The names in a bucket. A cluster writes and deletes only below its own id.
//!
//! ```text
//!   {cluster}/owner
//!   {cluster}/writers/claim-{generation}-{id}
//!   {cluster}/writers/directory-{broker}-{id}
//!   {cluster}/writers/contested
//!   {cluster}/manifests/{number}
//!   {cluster}/garbage/{manifest number}
//!   {cluster}/data/{topic id}/{partition}/{base offset}-{sequence}-{object id}
//! ```

use sq_meta::{Claim, MetaState, PartitionId, TierObject, TopicId};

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

/// An empty object that says who writes to the cluster's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    Claim(Claim),
    /// A broker has run on the data directory with this id.
    Directory {
        broker: u64,
        id: u64,
    },
    /// A copy of the cluster has lost the folder to another, and may still need its objects.
    Contested,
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
        number_in(&self.manifests(), key)
    }

    pub fn garbage_lists(&self) -> String {
        format!("{}/garbage", self.0)
    }

    pub fn garbage_list(&self, manifest: u64) -> String {
        format!("{}/{manifest:020}", self.garbage_lists())
    }

    pub fn writers(&self) -> String {
        format!("{}/writers", self.0)
    }

    pub fn mark(&self, mark: Mark) -> String {
        let name = match mark {
            Mark::Claim(Claim { generation, id }) => format!("claim-{generation}-{id}"),
            Mark::Directory { broker, id } => format!("directory-{broker}-{id}"),
            Mark::Contested => "contested".to_owned(),
        };
        format!("{}/{name}", self.writers())
    }

    pub fn parse_mark(&self, key: &str) -> Option<Mark> {
        let mut words = key.rsplit('/').next()?.split('-');
        let kind = words.next()?;
        let mut number = || words.next()?.parse().ok();
        let mark = match (kind, number().zip(number())) {
            ("claim", Some((generation, id))) => Mark::Claim(Claim { generation, id }),
            ("directory", Some((broker, id))) => Mark::Directory { broker, id },
            _ => Mark::Contested,
        };
        (self.mark(mark) == key).then_some(mark)
    }

    pub fn data(&self) -> String {
        format!("{}/data", self.0)
    }

    /// The folder of a partition's objects.
    pub fn partition(&self, id: PartitionId) -> String {
        format!("{}/{}/{}", self.data(), id.topic.uuid(), id.partition)
    }

    pub fn object(&self, key: ObjectKey) -> String {
        let name = format!("{:020}-{}-{:016x}", key.base, key.sequence, key.id);
        format!("{}/{name}", self.partition(key.partition))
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

/// The number that names an object in `folder`.
pub(crate) fn number_in(folder: &str, key: &str) -> Option<u64> {
    let number = key.rsplit('/').next()?.parse().ok()?;
    (format!("{folder}/{number:020}") == key).then_some(number)
}

#[test]
fn marks_round_trip_and_other_names_are_ignored() {
    let (keys, id) = (Keys::new("c"), u64::MAX);
    let claim = Mark::Claim(Claim { generation: 7, id });
    for mark in [claim, Mark::Directory { broker: 1, id }, Mark::Contested] {
        assert_eq!(keys.parse_mark(&keys.mark(mark)), Some(mark));
    }
    for name in [
        "claim-7",
        "claim-07-1",
        "claim-7-1#1",
        "notes",
        "a/contested",
    ] {
        assert_eq!(keys.parse_mark(&format!("c/writers/{name}")), None);
    }
}
