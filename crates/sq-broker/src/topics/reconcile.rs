//! Brings the topic map in line with the metadata. Every change is served through here.

use std::sync::Arc;

use sq_sim::FileSystem;

use super::{Changes, Topic, Topics, overrides_of, wal_config};
use crate::cluster::metadata::TopicRecord;
use crate::config::TopicConfigError;
use crate::partition::{Partition, PartitionId};

impl<F: FileSystem> Topics<F> {
    /// Applies the current metadata: opens new topics and partitions, applies changed settings and
    /// removes deleted topics. Call it after a change that did not go through `Topics`.
    pub async fn reconcile(self: &Arc<Self>) {
        let topics = Arc::clone(self);
        // Spawned so that cancellation cannot leave a change half applied.
        let _ = tokio::spawn(async move {
            let mut changes = topics.changing.lock().await;
            topics.reconcile_locked(&mut changes).await;
        })
        .await;
    }

    /// Like [`reconcile`](Self::reconcile), but does not wait for a change in progress.
    pub async fn settle(self: &Arc<Self>) {
        if self.changing.try_lock().is_ok() {
            self.reconcile().await;
        }
    }

    pub(super) async fn reconcile_locked(self: &Arc<Self>, changes: &mut Changes) {
        match changes {
            Changes::Stopped => return,
            Changes::Accepted => {}
            Changes::InDoubt => {
                if let Err(error) = self.meta.settle().await {
                    tracing::warn!(%error, "the outcome of a topic change is still unknown");
                    return;
                }
                *changes = Changes::Accepted;
            }
        }
        let (state, current) = (self.meta.state(), self.current());
        let outdated: Vec<_> = state
            .topics()
            .filter(|topic| {
                !current
                    .by_id
                    .get(&topic.id)
                    .is_some_and(|served| served.serves(topic))
            })
            .map(|topic| TopicRecord::of(topic))
            .collect();
        let deleted: Vec<_> = current
            .all()
            .filter(|topic| state.topic(topic.record.id).is_none())
            .collect();
        drop(state);
        for topic in deleted {
            self.finish_deletion(topic).await;
        }
        for record in outdated {
            let name = record.name.clone();
            let mut served = current.by_id.get(&record.id);
            // Closing it for a deletion that then failed may have lost unsynced records.
            if served.take_if(|topic| topic.is_closed()).is_some()
                && let Err(error) = self.data_dir.raise_leader_epoch().await
            {
                tracing::warn!(%name, %error, "cannot raise the leader epoch; the topic stays offline");
                continue;
            }
            match self.open(record, served.map_or(&[], |topic| topic.partitions())) {
                Ok(topic) => self.replace(self.current().with(topic)),
                Err(error) => tracing::error!(%name, %error, "cannot apply the topic's settings"),
            }
        }
    }

    /// Builds a topic from its `running` partitions, reconfiguring them and starting the rest.
    pub(super) fn open(
        &self,
        record: TopicRecord,
        running: &[Partition<F>],
    ) -> Result<Arc<Topic<F>>, TopicConfigError> {
        let overrides = overrides_of(&record)?;
        let config = overrides.over(&self.defaults);
        let mut wal = wal_config(&self.env.wal, &config);
        wal.sync = overrides.sync_policy(wal.sync);
        for partition in running {
            partition.reconfigure(&wal);
        }
        let leader_epoch = self.data_dir.leader_epoch();
        let started = (0..record.partitions).skip(running.len()).map(|partition| {
            let id = PartitionId {
                topic: record.name.clone(),
                partition,
            };
            Partition::start(Arc::clone(&self.env), id, wal.clone(), leader_epoch)
        });
        Ok(Arc::new(Topic {
            partitions: running.iter().cloned().chain(started).collect(),
            timestamp_type: overrides.timestamp_type(),
            timestamp_before_max_ms: overrides.limit("message.timestamp.before.max.ms"),
            compression: overrides.compression(),
            record: Arc::new(record),
            overrides,
            config,
        }))
    }
}

impl<F: FileSystem> Topic<F> {
    fn serves(&self, wanted: &sq_meta::Topic) -> bool {
        self.partitions.len() == wanted.partitions.len()
            && self.record.configs == wanted.configs
            && !self.is_closed()
    }
}
