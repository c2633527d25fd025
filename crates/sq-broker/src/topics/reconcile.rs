//! Reconciles the topic map with the metadata. Every change takes effect through here.
//!
//! Only the topics that the metadata has changed since the last time are compared.

use std::sync::Arc;
use std::time::Duration;

use sq_config::{CLEANUP_POLICY, Tiering, TopicConfigError, TopicOverrides, topic_input};
use sq_meta::MetaState;
use sq_partition::metadata::TopicRecord;
use sq_partition::{Partition, PartitionId};
use sq_sim::task::{Restarts, boxed};
use sq_storage::Retention;
use sq_storage::frame::FRAME_HEADER_LEN;

use super::factor::{ReplicaDefaults, max_factor};
use super::{Changes, INTERNAL_KEY, Topic, Topics, held, overrides_of, wal_config};

const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

impl Topics {
    /// Applies the current metadata: opens new topics and partitions, applies changed settings and
    /// removes deleted topics. Call it after a change that did not go through `Topics`.
    pub async fn reconcile(self: &Arc<Self>) {
        let topics = Arc::clone(self);
        // Spawned so that cancellation cannot leave a change half applied.
        let _ = sq_sim::task::spawn(async move {
            let mut changes = topics.changing.lock().await;
            // A topic may have been closed without a change of the metadata.
            *topics.reconciled.lock() = None;
            topics.reconcile_locked(&mut changes).await;
        })
        .await;
    }

    /// Like [`reconcile`](Self::reconcile), but compares only the topics that have changed.
    pub(crate) async fn finish_changes(self: &Arc<Self>) {
        let topics = Arc::clone(self);
        let _ = sq_sim::task::spawn(async move { drop(topics.begin_change().await) }).await;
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
            _ if self.is_clustered() => return self.reconcile_replicated(),
            Changes::Accepted => {}
            Changes::InDoubt => {
                if let Err(error) = self.meta.settle().await {
                    tracing::warn!(%error, "the outcome of a topic change is still unknown");
                    return;
                }
                *changes = Changes::Accepted;
            }
        }
        let (deleted, outdated) = self.diff();
        for topic in deleted {
            self.finish_deletion(&topic).await;
        }
        self.forget_unmoved().await;
        for record in outdated {
            let name = record.name.clone();
            let mut served = self.served(&record);
            let renamed = served.take_if(|topic| topic.record.name != name);
            if (renamed.is_some() || self.current().is_moving(record.id))
                && !Box::pin(self.move_files(&record, renamed)).await
            {
                *self.reconciled.lock() = None;
                continue;
            }
            // Closing it for a deletion that then failed may have lost unsynced records.
            if served.take_if(|topic| topic.is_closed()).is_some()
                && let Err(error) = self.data_dir.raise_leader_epoch().await
            {
                tracing::warn!(%name, %error, "cannot raise the leader epoch; the topic stays offline");
                *self.reconciled.lock() = None;
                continue;
            }
            self.publish(&record, served.as_ref());
        }
    }

    /// The topics that the metadata has deleted, and those that it has added or changed. The caller
    /// must apply them all, or reset `reconciled`.
    fn diff(&self) -> (Vec<Arc<Topic>>, Vec<Arc<sq_meta::Topic>>) {
        if self.meta.has(sq_meta::Feature::CacheRing) {
            self.env.fs.allow_cache();
        }
        let mut reconciled = self.reconciled.lock();
        let (state, current) = (self.meta.applied(), self.current());
        let since = reconciled.replace(state.revision());
        let ids = match since.and_then(|revision| state.changes_since(revision)) {
            Some(changes) => changes.topics(),
            None => (current.by_id.keys().copied())
                .chain(state.topics().map(|topic| topic.id))
                .collect(),
        };
        let (mut deleted, mut outdated) = (Vec::new(), Vec::new());
        let defaults = self.defaults_in_force();
        for id in ids {
            match (current.by_id.get(&id), state.topic(id)) {
                (Some(served), Some(wanted))
                    if served.serves(&state, wanted, self.replica_defaults())
                        && served.config == served.overrides.over(&defaults)
                        && (served.compression, served.timestamp_type)
                            == self.batch_format(&served.record, &served.overrides)
                        && served.undo_window_ms
                            == self.undo_window_ms(&served.record, &served.overrides)
                        && served.tiering == self.tiering(&served.record, &served.overrides) => {}
                (_, Some(wanted)) => outdated.push(Arc::clone(wanted)),
                (served, None) => deleted.extend(served.cloned()),
            }
        }
        (deleted, outdated)
    }

    fn served(&self, record: &sq_meta::Topic) -> Option<Arc<Topic>> {
        self.current().by_id.get(&record.id).cloned()
    }

    /// Reconciles after every metadata change, until the topics are dropped.
    pub(super) fn follow_cluster(self: &Arc<Self>) {
        let (topics, mut states) = (Arc::downgrade(self), self.meta.watch());
        states.mark_changed();
        let mut restarts = Restarts::new(&self.env.clock, "topics");
        sq_sim::task::spawn(async move {
            loop {
                let following = boxed(async {
                    while states.changed().await.is_ok()
                        && let Some(topics) = topics.upgrade()
                    {
                        topics.reconcile_replicated();
                    }
                });
                let (None, Some(topics)) = (restarts.run(following).await, topics.upgrade()) else {
                    return;
                };
                // The panic may have left a change half applied.
                *topics.reconciled.lock() = None;
                states.mark_changed();
            }
        });
    }

    /// The replicator owns the files in a cluster, so this never waits.
    fn reconcile_replicated(&self) {
        let following = self.following.lock();
        if !*following {
            return;
        }
        let (deleted, outdated) = self.diff();
        for topic in deleted {
            self.forget(topic.record.id);
            tracing::info!(name = %topic.record.name, id = %topic.record.id, "topic deleted");
            sq_sim::task::spawn(async move { topic.close(true).await });
        }
        for record in outdated {
            self.publish(&record, self.served(&record).as_ref());
        }
    }

    /// In a cluster, waits briefly for changes that other brokers have committed. Costs one commit.
    pub(crate) async fn catch_up(&self) {
        if self
            .meta
            .of_cluster(|cluster| cluster.liveness().borrow().in_session)
        {
            tokio::select! {
            biased;
            _ = self.meta.settle() => self.reconcile_replicated(),
            () = self.env.clock.sleep(CATCH_UP_TIMEOUT) => {}
            }
        }
    }

    /// Whether any of these topics is unknown here.
    pub(crate) fn lacks_any<'a>(&self, mut names: impl Iterator<Item = &'a str>) -> bool {
        let current = self.current();
        names.any(|name| current.by_name(name).is_none())
    }

    fn publish(&self, record: &sq_meta::Topic, served: Option<&Arc<Topic>>) {
        let name = record.name.clone();
        let mut running = served.map_or_else(Vec::new, |topic| topic.partitions.clone());
        if let Some(old) = served
            .map(|topic| &topic.record)
            .filter(|old| old.name != name)
        {
            held::log_rename(&old.name, record);
            running = running.iter().map(|p| p.renamed(name.clone())).collect();
        }
        match self.open(record, &running) {
            Ok(topic) => {
                let retention = (topic.retention(), topic.tiering);
                let is_renamed = served.map_or_else(
                    || self.current().is_moving(record.id),
                    |old| old.record.name != name || old.last_return() != topic.last_return(),
                );
                if topic.mirror.is_some() && served.is_some_and(|old| old.mirror.is_none()) {
                    self.edit_and_fence(|map| map.add(topic));
                } else {
                    self.edit(|map| map.add(topic));
                }
                if is_renamed {
                    self.undo.renamed.notify_one();
                }
                if served.is_some_and(|old| (old.retention(), old.tiering) != retention) {
                    self.retention_changed.notify_one();
                }
            }
            Err(error) => {
                tracing::error!(%name, %error, "cannot apply the topic's settings");
                *self.reconciled.lock() = None;
            }
        }
    }

    /// A state log's records are not tiered, and a held topic's stay on the brokers.
    fn tiering(&self, record: &TopicRecord, overrides: &TopicOverrides) -> Tiering {
        let has_bucket = self.meta.remote().is_some() && !record.configs.contains_key(INTERNAL_KEY);
        match self
            .dynamic
            .get(|settings| overrides.tiering(has_bucket.then_some(&settings.remote)))
        {
            Tiering::On(_) if record.name.is_held() => Tiering::On(Retention::default()),
            tiering => tiering,
        }
    }

    /// Builds a topic from its `running` partitions, reconfiguring them and starting the rest.
    pub(super) fn open(
        &self,
        stored: &sq_meta::Topic,
        running: &[Partition],
    ) -> Result<Arc<Topic>, TopicConfigError> {
        let record = TopicRecord::of(stored);
        let overrides = overrides_of(&record)?;
        let config = overrides.over(&self.defaults_in_force());
        let mut wal = wal_config(&self.env.wal, &config);
        let mirror = self.meta.applied().mirror_of(stored).map(str::to_owned);
        if mirror.is_some() {
            // The source may have accepted larger batches earlier.
            let largest = sq_mirror::Mirrors::MAX_BATCH_BYTES + FRAME_HEADER_LEN;
            wal.max_frame_bytes = wal.max_frame_bytes.max(largest);
        }
        let setting = |name: &str| match name {
            CLEANUP_POLICY => Some(overrides.policy().to_owned()),
            name => stored.configs.get(name).cloned(),
        };
        if let Some(warning) = topic_input::crossed_lags(setting) {
            tracing::warn!(topic = %record.name, "{warning}");
        }
        let compaction = overrides.compaction();
        if let Some(max_lag_ms) = compaction.and_then(|policy| policy.max_lag_ms) {
            // Only sealed segments are compacted.
            wal.max_segment_age = wal
                .max_segment_age
                .min(Duration::from_millis(max_lag_ms.max(1)));
        }
        let replicas = self
            .replica_defaults()
            .of_topic(&self.meta.applied(), stored, &overrides);
        for partition in running {
            partition.set_replicas(replicas);
            partition.reconfigure(&wal);
        }
        let leader_epoch = self.data_dir.leader_epoch();
        let started = (0..record.partitions).skip(running.len()).map(|partition| {
            let id = PartitionId {
                topic: record.name.clone(),
                partition,
            };
            let Some(replicator) = self.meta.replicator() else {
                return Partition::start(Arc::clone(&self.env), id, wal.clone(), leader_epoch);
            };
            let meta_id = sq_meta::PartitionId {
                topic: record.id,
                partition,
            };
            Partition::replicated(&self.env, replicator, id, meta_id, &wal, replicas)
        });
        let partitions: Vec<_> = running.iter().cloned().chain(started).collect();
        let undo_window_ms = self.undo_window_ms(&record, &overrides);
        // A mirror's copy and a state log are always synced.
        let may_cache = mirror.is_none() && !record.configs.contains_key(INTERNAL_KEY);
        let broker =
            (self.dynamic.started().sync_interval).filter(|_| self.meta.replicator().is_none());
        let interval = overrides.caching_interval(broker).filter(|_| may_cache);
        let returns = self.returns_of(record.id);
        for partition in &partitions {
            if let Some(epoch) = returns.as_ref().and_then(|returns| returns.epoch()) {
                partition.set_returned_in(epoch);
            }
            partition.set_caching(interval);
            partition.set_holds(undo_window_ms > 0);
        }
        let (compression, timestamp_type) = self.batch_format(&record, &overrides);
        // Series go by name, so a renamed topic's counters would look like a burst of traffic.
        let served = self
            .served(stored)
            .filter(|old| old.record.name == record.name);
        Ok(Arc::new(Topic {
            traffic: served.map_or_else(Arc::default, |old| Arc::clone(&old.traffic)),
            partitions,
            undo_window_ms,
            returns,
            caches_writes: interval.is_some(),
            former_name: self.meta.applied().former_name(&stored.name).cloned(),
            timestamp_type,
            timestamp_before_max_ms: overrides.timestamp_before_max_ms(),
            compression,
            tiering: self.tiering(&record, &overrides),
            record: Arc::new(record),
            described: super::described::Described::default(),
            max_factor: max_factor(&stored.configs),
            owner: stored.owner().map(str::to_owned),
            mirror,
            is_standby: self.meta.applied().is_standby(stored),
            compaction,
            replicas,
            overrides,
            config,
        }))
    }
}

impl Topic {
    fn serves(
        &self,
        state: &MetaState,
        wanted: &sq_meta::Topic,
        defaults: ReplicaDefaults,
    ) -> bool {
        self.partitions.len() == wanted.partitions.len()
            && self.record.name == wanted.name
            && TopicRecord::configs_of(wanted).eq(&self.record.configs)
            && self.max_factor == max_factor(&wanted.configs)
            && self.owner() == wanted.owner()
            && self.replicas == defaults.of_topic(state, wanted, &self.overrides)
            && self.mirror.as_deref() == state.mirror_of(wanted)
            && self.is_standby == state.is_standby(wanted)
            && self.returns.as_ref() == state.returns(wanted.id)
            && !self.is_closed()
    }
}
