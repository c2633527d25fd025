//! Extends an operator's acceptance of a lost journal to the standalone logs that end early without it.

use sq_storage::TopicName;

use super::{Backend, Metadata};

impl Metadata {
    /// If `is_lost`, each existing partition may give up the end of its log at its first attempt to open.
    pub fn set_journal_lost(&self, is_lost: bool) {
        let (Backend::Standalone(_, store), true) = (&*self.backend, is_lost) else {
            return;
        };
        let (state, mut accepted) = (self.state(), store.lost_journal.lock());
        for topic in state.topics() {
            if state.check_may_lose(topic.id).is_ok() {
                let indexes = (0..).take(topic.partitions.len());
                let topic = topic.id;
                accepted.extend(indexes.map(|partition| sq_meta::PartitionId { topic, partition }));
            }
        }
    }

    /// True at most once for a partition.
    pub(crate) fn take_lost_journal(&self, topic: &TopicName, partition: u32) -> bool {
        let Backend::Standalone(_, store) = &*self.backend else {
            return false;
        };
        let id = self.partition_id(topic, partition);
        id.is_some_and(|id| store.lost_journal.lock().remove(&id))
    }
}
