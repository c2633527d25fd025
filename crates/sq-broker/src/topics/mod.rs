//! The topic map: topic metadata joined with open partitions.
//!
//! Handlers work on an immutable [`TopicMap`] snapshot. Changes run one at a time, and to completion
//! even if the client disconnects.

mod alter;
mod change;
mod defaults;
mod denials;
pub(crate) mod described;
mod factor;
mod held;
mod map;
mod memory;
mod mirrored;
mod placement;
mod policy;
mod reassign;
mod reconcile;
mod returns;
mod space;
pub(crate) mod swap;
mod tiered;
mod traffic;
pub(crate) mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use sq_meta::Guard;
use sq_partition::data_dir::DataDir;
use sq_partition::metadata::{Metadata, TopicId, TopicRecord};
use sq_partition::{Partition, PartitionEnv};
use sq_sim::FileSystem;
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{MaintenanceMode, Retention, TopicName, WalConfig};

pub(crate) use alter::{AlterError, Alteration};
pub use change::{CreateTopicError, DeleteTopicError, NewTopic};
pub(crate) use factor::ReplicaDefaults;
pub(crate) use held::UndoStatus;
pub use map::TopicMap;
pub use memory::NoRoom;
pub(crate) use placement::Assignment;
pub(crate) use policy::Requester;
pub(crate) use reassign::Targets;
pub(crate) use returns::log_inherited;
pub(crate) use tiered::{MAX_TIERED_OBJECTS, TieredTopic};
pub(crate) use traffic::TopicTraffic;

use sq_config::dynamic::Layers;
use sq_config::{CompressionType, TimestampType, TopicConfig, TopicConfigError, TopicOverrides};

use crate::dynamic::DynamicSettings;

/// The maximum number of partitions in a topic.
pub const MAX_PARTITIONS_PER_TOPIC: u32 = 10_000;

/// The maximum number of partitions on a broker.
pub const MAX_PARTITIONS: u64 = 100_000;

/// The config key that marks an internal topic; its value is the kind. Clients cannot set it.
pub(crate) const INTERNAL_KEY: &str = "sq.internal";

/// The kind of the group state log.
pub(crate) const GROUPS_KIND: &str = "groups";

/// The kind of the transaction state log.
pub(crate) const TRANSACTIONS_KIND: &str = "transactions";

/// The name under which clients read the group state log in Kafka's format.
pub(crate) const OFFSETS_VIEW: &str = "__consumer_offsets";

/// A topic that is served.
#[derive(Debug)]
pub struct Topic {
    /// The topic's metadata.
    pub record: Arc<TopicRecord>,
    /// The settings set explicitly on the topic.
    pub overrides: TopicOverrides,
    /// The effective settings.
    pub config: TopicConfig,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`; `None` is unlimited.
    pub timestamp_before_max_ms: Option<u64>,
    /// `compression.type`.
    pub compression: CompressionType,
    /// `None` unless the topic is compacted.
    pub(crate) compaction: Option<sq_config::CompactionPolicy>,
    pub(crate) tiering: sq_config::Tiering,
    pub(crate) replicas: sq_meta::placement::ReplicaCount,
    /// The mirror that alone may write to it.
    pub(crate) mirror: Option<String>,
    /// Whether that mirror is the reverse of another, after a switch.
    pub(crate) is_standby: bool,
    /// The running time for which its deletions can be undone.
    pub(crate) undo_window_ms: u64,
    /// Whether its records are acknowledged before they are synced.
    pub(crate) caches_writes: bool,
    pub(crate) traffic: Arc<TopicTraffic>,
    pub(crate) described: described::Described,
    returns: Option<Arc<sq_meta::Returns>>,
    /// The name that it had, if it is held.
    former_name: Option<TopicName>,
    /// The factor up to which the topic follows the cluster, if it does.
    max_factor: Option<usize>,
    owner: Option<String>,
    partitions: Vec<Partition>,
}

impl Topic {
    /// A partition by its number on the wire.
    pub fn partition(&self, index: i32) -> Option<&Partition> {
        self.partitions.get(usize::try_from(index).ok()?)
    }

    /// All partitions in order.
    pub fn partitions(&self) -> &[Partition] {
        &self.partitions
    }

    /// Whether all its partitions are closed.
    pub fn is_closed(&self) -> bool {
        self.partitions.iter().all(Partition::is_closed)
    }

    pub(crate) fn internal_kind(&self) -> Option<&str> {
        self.record.configs.get(INTERNAL_KEY).map(String::as_str)
    }

    /// Whether clients read it only in translation, as [`OFFSETS_VIEW`].
    pub(crate) fn is_offsets_view(&self) -> bool {
        self.internal_kind() == Some(GROUPS_KIND)
    }

    /// Its name, as clients see it.
    pub(crate) fn client_name(&self) -> &str {
        if self.is_offsets_view() {
            OFFSETS_VIEW
        } else {
            self.record.name.as_str()
        }
    }

    /// A stored offset, as clients see it.
    pub(crate) fn client_offset(&self, offset: u64) -> u64 {
        if self.is_offsets_view() {
            offset.saturating_mul(sq_coordinator::group::offsets_view::SLOTS)
        } else {
            offset
        }
    }

    /// Whether it is deleted, and kept for the undo window.
    pub(crate) fn is_held(&self) -> bool {
        self.record.name.is_held()
    }

    pub(crate) fn is_visible(&self) -> bool {
        self.internal_kind().is_none() && !self.is_held()
    }

    /// The config overrides as the metadata stores them.
    pub(crate) fn stored_configs(&self) -> BTreeMap<String, String> {
        let configs = factor::with_max_factor(self.record.configs.clone(), self.max_factor);
        policy::with_owner(configs, self.owner())
    }

    /// The principal that its partitions count toward, if any.
    pub(crate) fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Holds for as long as the metadata has the settings of this value.
    pub(crate) fn guard(&self) -> Guard {
        Guard::TopicConfigs {
            topic: self.record.id,
            expected: self.stored_configs(),
        }
    }

    /// Fails with the message for a client if only a mirror may change the topic's records.
    pub(crate) fn check_writable(&self) -> Result<(), String> {
        self.mirror.as_ref().map_or(Ok(()), |mirror| {
            let name = &self.record.name;
            Err(if self.is_standby {
                format!("topic {name} is read-only, because a switch has made this cluster the standby; write to the source of mirror {mirror}")
            } else {
                format!("topic {name} is a read-only copy until `sq mirror promote {mirror}` has finished")
            })
        })
    }

    /// A mirrored topic deletes only what its source has deleted, and a held one returns as it was.
    pub(crate) fn retention(&self) -> Retention {
        if self.mirror.is_some() || self.is_held() {
            return Retention::default();
        }
        self.config.retention()
    }

    async fn close(&self, discard: bool) {
        let mut closing = Vec::with_capacity(self.partitions.len());
        for partition in &self.partitions {
            closing.push(partition.begin_close(discard));
        }
        for partition in closing {
            partition.closed().await;
        }
    }
}

/// Owns the topic map and applies changes to it.
#[derive(Debug)]
pub struct Topics {
    env: Arc<PartitionEnv>,
    meta: Metadata,
    data_dir: DataDir,
    pub(crate) dynamic: Arc<DynamicSettings>,
    /// The settings whose topic defaults all topics are known to have.
    applied: Mutex<Arc<Layers>>,
    rng: Mutex<StdRng>,
    current: RwLock<Arc<TopicMap>>,
    generations: Mutex<writes::Generations>,
    /// Serializes changes.
    changing: tokio::sync::Mutex<Changes>,
    /// The revision of the metadata that the map is known to serve.
    reconciled: Mutex<Option<u64>>,
    /// In a cluster, serializes updates of the map without waiting for a change. False once closed.
    following: Mutex<bool>,
    /// Wakes the retention task.
    pub(crate) retention_changed: Arc<tokio::sync::Notify>,
    pub(crate) undo: Arc<UndoStatus>,
    /// Serializes the removal of deleted topics' files.
    removing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Changes {
    Accepted,
    /// A change failed but may still commit.
    InDoubt,
    Stopped,
}

/// A failure to load the topics at start-up.
#[derive(Debug, thiserror::Error)]
pub enum TopicsError {
    /// Cleaning up the data directory failed.
    #[error("cannot clean up the data directory: {0}")]
    Tidy(#[from] std::io::Error),
    /// A topic's stored settings are unsupported.
    #[error("topic {topic}: {error}")]
    Config {
        /// The topic.
        topic: TopicName,
        /// The cause.
        #[source]
        error: TopicConfigError,
    },
}

impl Topics {
    /// Cleans up the data directory and starts all partitions. They open independently, in the background.
    pub(crate) async fn start(
        env: Arc<PartitionEnv>,
        meta: Metadata,
        data_dir: DataDir,
        dynamic: Arc<DynamicSettings>,
        rng: StdRng,
    ) -> Result<Arc<Self>, TopicsError> {
        meta.set_local_store(&env.fs, &env.clock, &env.wal);
        let state = meta.applied().keep();
        let (mut moved, mut stuck) = (Vec::new(), Vec::new());
        for (id, deleted) in state.deleted() {
            // If the move fails, the tombstone keeps the name reserved.
            match change::move_deleted(&data_dir, &meta, &deleted.name, id).await {
                Ok(_) => moved.push(id),
                Err(error) => stuck.push((deleted.name.clone(), id, error)),
            }
        }
        let forgetting = meta.clone();
        // Start-up does not wait for these commits. A remaining tombstone is removed when its name is reused.
        sq_sim::task::spawn(async move {
            for id in moved {
                if let Err(error) = forgetting.forget_deleted(id).await {
                    tracing::warn!(%id, %error, "cannot remove a deleted topic's tombstone; will retry");
                }
            }
        });
        let unmoved = match meta.cluster() {
            Some(_) => BTreeMap::new(),
            None => BTreeMap::from_iter(data_dir.move_all_held(&state).await?),
        };
        let is_unmoved = |name: &TopicName, id: &TopicId| {
            *name == id.held_name() || state.former_name(&id.held_name()) == Some(name)
        };
        // A deleted topic's directory must be removed, not quarantined.
        let is_topic = |name: &TopicName| {
            state.topic_named(name).is_some()
                || meta.topic_in_directory_of(name).is_some()
                || unmoved.keys().any(|id| is_unmoved(name, id))
                || state
                    .deleted()
                    .any(|(_, deleted)| meta.is_same_directory(&deleted.name, name))
        };
        for (name, path) in data_dir.quarantine_orphans(is_topic).await? {
            tracing::warn!(%name, path = %path.display(), "quarantined a directory that belongs to no topic");
        }
        let topics = Arc::new(Self {
            env,
            meta,
            data_dir,
            applied: Mutex::new(dynamic.layers()),
            dynamic,
            rng: Mutex::new(rng),
            current: RwLock::default(),
            generations: Mutex::default(),
            changing: tokio::sync::Mutex::new(Changes::Accepted),
            reconciled: Mutex::default(),
            following: Mutex::new(true),
            retention_changed: Arc::default(),
            undo: Arc::default(),
            removing: Arc::default(),
        });
        topics.edit_and_fence(|map| map.moving.extend(unmoved.keys()));
        for topic in state.topics().filter(|t| !unmoved.contains_key(&t.id)) {
            let opened = topics.open(topic, &[]);
            let topic = opened.map_err(|error| TopicsError::Config {
                topic: topic.name.clone(),
                error,
            })?;
            topics.edit(|map| map.add(topic));
        }
        let lives = |id| state.topic(id).is_some();
        for path in topics.data_dir.leftovers(lives).await? {
            topics.remove_in_background(path);
        }
        for (name, id, error) in stuck {
            topics.retry_remove_directory(name, id, &error);
        }
        if topics.is_clustered() {
            topics.follow_cluster();
            return Ok(topics);
        }
        let tidying = Arc::clone(&topics);
        sq_sim::task::spawn(async move { tidying.quarantine_partitions().await });
        Ok(topics)
    }

    async fn quarantine_partitions(&self) {
        for topic in self.current().all() {
            let changes = self.changing.lock().await;
            if *changes == Changes::Stopped {
                return;
            }
            if let Err(error) = self.quarantine_extra_partitions(topic.record.id).await {
                tracing::warn!(name = %topic.record.name, %error, "cannot quarantine stray directories");
            }
        }
    }

    /// Moves away directories numbered beyond the partition count, which added partitions would
    /// otherwise adopt. The caller holds `changing`.
    async fn quarantine_extra_partitions(&self, id: TopicId) -> std::io::Result<()> {
        let Some(topic) = self
            .meta
            .applied()
            .topic(id)
            .filter(|topic| self.meta.topic_in_directory_of(&topic.name).is_none())
            .map(|topic| TopicRecord::of(topic))
        else {
            return Ok(());
        };
        for path in self
            .data_dir
            .quarantine_partitions(&topic.name, topic.partitions)
            .await?
        {
            tracing::warn!(name = %topic.name, path = %path.display(),
                "quarantined a directory that belongs to no partition");
        }
        Ok(())
    }

    /// The leader epoch of a standalone broker's partitions.
    pub(crate) fn leader_epoch(&self) -> i32 {
        self.data_dir.leader_epoch()
    }

    pub(crate) fn expiry_clock(&self) -> &sq_roll::internal::ExpiryClock {
        self.env.expiry_clock()
    }

    /// Rises after each change of a standalone partition's leader or epoch.
    pub(crate) fn leadership_changes(&self) -> u64 {
        (self.env.leadership_changes).load(std::sync::atomic::Ordering::Acquire)
    }

    /// Total and available bytes of the data directory's volume, if known.
    pub(crate) async fn disk_space(&self) -> Option<(u64, u64)> {
        self.env.fs.disk_space(self.data_dir.path()).await.ok()?
    }

    /// A snapshot of the topic map.
    pub fn current(&self) -> Arc<TopicMap> {
        Arc::clone(&self.current.read())
    }

    pub(crate) fn defaults_in_force(&self) -> TopicConfig {
        self.dynamic.get(|settings| settings.topic.clone())
    }

    /// Applies the defaults in force to all topics.
    pub(crate) async fn apply_defaults(self: &Arc<Self>) {
        let layers = self.dynamic.layers();
        if !Arc::ptr_eq(&layers, &self.applied.lock()) {
            self.reconcile().await;
            *self.applied.lock() = layers;
        }
    }

    /// Closes all partitions and stops accepting changes. Returns the number of partitions with
    /// acknowledged records that could not be synced.
    pub async fn close(&self) -> usize {
        *self.changing.lock().await = Changes::Stopped;
        *self.following.lock() = false;
        let map = self.current();
        let mut closing = Vec::new();
        for partition in map.all().flat_map(|topic| topic.partitions()) {
            closing.push(partition.begin_close(false));
        }
        let mut not_durable = 0;
        for partition in closing {
            not_durable += usize::from(!partition.closed().await);
        }
        not_durable
    }

    pub fn tail_cache(&self) -> &sq_storage::TailCache {
        &self.env.wal.tail_cache
    }

    pub(crate) fn fs(&self) -> &Arc<JournaledFileSystem> {
        &self.env.fs
    }

    pub(crate) fn data_dir(&self) -> &DataDir {
        &self.data_dir
    }

    pub fn metadata(&self) -> &Metadata {
        &self.meta
    }

    pub(crate) fn is_clustered(&self) -> bool {
        self.meta.is_clustered()
    }

    /// Changes the map in place, unless someone holds a snapshot of it. Calls must not overlap.
    fn edit(&self, change: impl FnOnce(&mut TopicMap)) {
        let mut current = self.current.write();
        if Arc::strong_count(&current) == 1 {
            // Not `get_mut`: the coordinators' weak references must see a new allocation.
            return change(Arc::make_mut(&mut current));
        }
        // Requests must not wait for the copy.
        let old = Arc::clone(&current);
        drop(current);
        let mut map = TopicMap::clone(&old);
        change(&mut map);
        *self.current.write() = Arc::new(map);
    }
}

/// The WAL configuration for a topic's partitions.
pub fn wal_config(wal: &WalConfig, config: &TopicConfig) -> WalConfig {
    let mut wal = wal.clone();
    let largest_frame = config.max_message_bytes as usize + FRAME_HEADER_LEN;
    wal.max_frame_bytes = wal.max_frame_bytes.max(largest_frame);
    wal.max_segment_bytes = config.segment_bytes;
    wal.max_segment_age = Duration::from_millis(config.segment_ms);
    wal.maintenance = MaintenanceMode::Handed;
    wal
}

/// Parses the overrides stored in a topic's metadata.
///
/// # Errors
/// A setting is unknown to this version of sq.
pub fn overrides_of(record: &TopicRecord) -> Result<TopicOverrides, TopicConfigError> {
    let pairs = record
        .configs
        .iter()
        .filter(|(key, _)| *key != INTERNAL_KEY);
    TopicOverrides::from_stored(pairs)
}

#[cfg(test)]
mod at_once_tests;
#[cfg(test)]
mod case_tests;
#[cfg(test)]
mod reconcile_tests;
#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod roll_tests;
#[cfg(test)]
mod tests;
