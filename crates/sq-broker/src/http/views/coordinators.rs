//! Finds the coordinators that do not answer, so that no page takes their groups or transactions for missing.

use std::collections::BTreeSet;

use sq_meta::BrokerId;

use super::View;
use crate::coordinator::shard_index;
use crate::http::health::Health;
use crate::http::inspector::{Query, Unanswered};
use crate::topics::GROUPS_KIND;

impl View<'_> {
    /// Checks the coordinator of one group, or of all. Call it before reading them, because a shard
    /// may finish loading in between.
    pub(super) async fn check_group_coordinators(&mut self, id: Option<&str>) {
        let (inspector, query) = (self.inspector, Query::GroupShards);
        let answers = inspector.ask_all_but(&query, &self.silent).await;
        for (broker, answer) in &answers {
            if *answer == Err::<BTreeSet<u32>, _>(Unanswered::Silent) {
                self.silent.insert(broker.0);
            }
        }
        self.check_coordinators(GROUPS_KIND, id, &|leader, shard| {
            match answers.get(&leader) {
                Some(Ok(loaded)) => loaded.contains(&shard),
                // The last release cannot tell.
                Some(Err(Unanswered::Unsupported)) => true,
                Some(Err(Unanswered::Silent)) | None => false,
            }
        });
    }

    /// Records the leaders of a state log's shards, or of the shard of `key`, and which of them do not serve it.
    pub(super) fn check_coordinators(
        &mut self,
        kind: &str,
        key: Option<&str>,
        is_loaded: &dyn Fn(BrokerId, u32) -> bool,
    ) {
        let Some(log) = self.topics.internal(kind) else {
            return;
        };
        let wanted = key.and_then(|key| shard_index(key, log.record.partitions as usize));
        for shard in self.cluster.partitions(log) {
            let (leader, index) = (shard.chain.leader, shard.id.partition);
            if wanted.is_none_or(|wanted| wanted == index as usize) {
                let is_serving = self.coordinators.entry(leader.0).or_insert(true);
                *is_serving &= shard.health != Health::Offline && is_loaded(leader, index);
            }
        }
    }

    /// The checked coordinators that did not serve a shard, or fell silent afterwards.
    pub(super) fn absent_coordinators(&self) -> Vec<u32> {
        let all = self.coordinators.iter();
        let absent = all.filter(|(id, is_serving)| !**is_serving || self.silent.contains(*id));
        absent.map(|(id, _)| *id).collect()
    }
}
