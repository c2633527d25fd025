//! The users who created topics, and how many partitions each has.

use super::{MetaState, Topic};

/// The stored config key of the principal that created a topic. It is no setting, and needs
/// [`Feature::TopicPolicies`](super::levels::Feature::TopicPolicies).
pub const OWNER_KEY: &str = "sq.owner";

impl Topic {
    /// The principal that its partitions count toward, if any.
    pub fn owner(&self) -> Option<&str> {
        self.configs.get(OWNER_KEY).map(String::as_str)
    }
}

impl MetaState {
    /// The partitions of one owner's topics, or of all, without those that are held. Visits every topic.
    pub fn partitions_of(&self, owner: Option<&str>) -> u64 {
        let all = self.topics.values().filter(|topic| !topic.name.is_held());
        let counted = all.filter(|topic| owner.is_none() || topic.owner() == owner);
        counted.map(|topic| topic.partitions.len() as u64).sum()
    }
}
