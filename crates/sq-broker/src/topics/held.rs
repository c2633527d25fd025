//! Deleted topics that the undo window holds.
//!
//! The metadata renames such a topic, and it keeps running where no client can reach it, so that
//! transaction markers, repair and uploads still do. A standalone broker stores topics by name, so
//! it closes the topic, moves its directory and opens it again.
//!
//! Rules:
//! - `TopicMap::by_id` hides held topics, and `stored` does not. Ask `is_held` before dropping a missing topic's state,
//!   because the topic may return.
//!   Checked by `a_deleted_topic_returns_beside_a_new_one_of_its_name` and
//!   `the_reassignment_of_a_held_topic_is_hidden_and_returns_with_it`.

use std::collections::BTreeMap;
use std::io::ErrorKind::{CrossesDevices, QuotaExceeded, ResourceBusy, StorageFull};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use sq_config::{TopicOverrides, UNDO_WINDOW};
use sq_meta::{Feature, Note, Operation, UndoChange};
use sq_partition::metadata::{MetaError, TopicId, TopicRecord};
use sq_sim::Instant;
use sq_storage::TopicName;

use super::change::check_parts;
use super::{INTERNAL_KEY, Topic, Topics};

const NOTES_PER_COMMIT: usize = 256;

/// What this broker's metrics show of the undo window.
#[derive(Debug, Default)]
pub(crate) struct UndoStatus {
    pub(crate) disk_releases: AtomicU64,
    pub(crate) partition_releases: AtomicU64,
    pub(crate) damage_releases: AtomicU64,
    /// Notified when a directory could not be moved.
    pub(crate) unmoved: tokio::sync::Notify,
    /// Notified when a topic has been deleted, has returned or has got another name.
    pub(crate) renamed: Arc<tokio::sync::Notify>,
    pub(crate) expiries: Mutex<BTreeMap<TopicId, Expiries>>,
}

/// What retention has hidden of the partitions of a topic that this broker leads.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    pub(crate) last_bytes: u64,
    /// The time and the bytes of the last sudden one.
    pub(crate) sudden: Option<(Instant, u64)>,
}

pub(super) fn log_rename(old: &TopicName, new: &sq_meta::Topic) {
    if new.name.is_held() {
        tracing::info!(name = %old, id = %new.id, "topic deleted; `sq topic undo` can bring it back");
    } else if old.is_held() {
        tracing::info!(name = %new.name, id = %new.id, "topic brought back");
    } else {
        tracing::info!(name = %new.name, id = %new.id, %old, "topic renamed");
    }
}

impl Topics {
    pub(super) fn undo_window_ms(&self, record: &TopicRecord, overrides: &TopicOverrides) -> u64 {
        if record.configs.contains_key(INTERNAL_KEY) {
            return 0;
        }
        self.undo_window_with(overrides)
    }

    pub(super) fn undo_window_with(&self, overrides: &TopicOverrides) -> u64 {
        let own = overrides.option(UNDO_WINDOW).and_then(|ms| ms.parse().ok());
        own.unwrap_or_else(|| self.dynamic.get(|settings| settings.undo_window_ms))
    }

    /// A directory that another topic uses too cannot move.
    pub(crate) async fn may_hold(&self, topic: &Topic) -> bool {
        topic.undo_window_ms > 0
            && self
                .meta
                .topic_in_directory_of(&topic.record.name)
                .is_none()
            && !self.is_disk_full().await
    }

    pub(super) async fn hold(&self, topic: &Topic) -> Result<(), MetaError> {
        let change = UndoChange::HoldTopic {
            topic: topic.record.id,
            name: topic.record.name.clone(),
            time_ms: self.expiry_clock().latest_ms(),
        };
        let mark = self.mark_absence(topic.record.id);
        let mark = mark.filter(|_| !self.is_clustered());
        let batch = Operation::Batch([change.into()].into_iter().chain(mark).collect());
        check_parts(self.meta.propose(batch).await?, 0..1)?;
        Ok(())
    }

    pub(crate) fn has_notes(&self) -> bool {
        self.meta.has(Feature::UndoNotes)
    }

    /// Records who has deleted these topics, for `sq topic undo`. The audit log has it in any case.
    pub(crate) async fn note_deletions(&self, ids: Vec<TopicId>, by: &str) {
        let held = ids
            .into_iter()
            .filter(|id| self.meta.applied().undo().topics.contains_key(id));
        self.note(held.collect(), Note::DeletedBy(by.to_owned()))
            .await;
    }

    /// The same for trims, which some applications repeat all the time.
    pub(crate) async fn note_trims(&self, mut ids: Vec<TopicId>, by: &str) {
        ids.retain(|id| {
            let state = self.meta.applied();
            let undo = state.undo();
            undo.ranges_of(*id).next().is_some()
                && undo.trimmed_by.get(id).is_none_or(|last| last != by)
        });
        self.note(ids, Note::TrimmedBy(by.to_owned())).await;
    }

    async fn note(&self, ids: Vec<TopicId>, note: Note) {
        for some in ids.chunks(NOTES_PER_COMMIT).filter(|_| self.has_notes()) {
            let all = some
                .iter()
                .map(|id| UndoChange::Note(*id, note.clone()).into());
            let _ = self.meta.propose(Operation::Batch(all.collect())).await;
        }
    }

    /// Gives a standalone topic the directory of its new name. Returns whether it can be opened there.
    pub(super) async fn move_files(
        self: &Arc<Self>,
        record: &sq_meta::Topic,
        served: Option<Arc<Topic>>,
    ) -> bool {
        let (id, in_headers) = (
            record.id,
            served.as_ref().and_then(|old| old.former_name.clone()),
        );
        if let Some(old) = served {
            // In one step, or a group coordinator could drop the topic's offsets.
            self.edit(|map| {
                map.remove(id);
                map.moving.insert(id);
            });
            old.close(false).await;
            log_rename(&old.record.name, record);
        }
        let moving = async {
            self.data_dir
                .move_held(&self.meta.applied().keep(), record, in_headers.as_ref())
                .await?;
            // The close may have lost unsynced records, and the name may have had a later topic.
            self.data_dir.raise_leader_epoch().await
        };
        let Err(error) = moving.await else {
            return true;
        };
        // A mount point cannot move, and a deletion must free a full disk.
        let is_final = matches!(
            error.kind(),
            ResourceBusy | CrossesDevices | StorageFull | QuotaExceeded
        );
        if is_final
            && record.name.is_held()
            && let Ok(is_moved) = self.data_dir.has_topic_dir(&record.name).await
        {
            tracing::warn!(%id, %error, "a deleted topic cannot be held, so its files are removed now");
            let release = UndoChange::ReleaseTopic {
                topic: id,
                is_moved,
            };
            // After a failure the topic is still moving, and the next attempt repeats this.
            let _ = self.meta.propose(release.into()).await;
            self.forget_unmoved().await;
        } else {
            tracing::error!(name = %record.name, %id, %error, "cannot move a topic's directory; will retry");
        }
        self.undo.unmoved.notify_waiters();
        false
    }

    /// Removes the files of the topics that were deleted while they were closed for a move.
    pub(super) async fn forget_unmoved(self: &Arc<Self>) {
        let (state, moving) = (self.meta.applied().keep(), self.current().moving.clone());
        for id in moving.into_iter().filter(|id| state.topic(*id).is_none()) {
            self.forget(id);
            if let Some((_, deleted)) = state.deleted().find(|(deleted, _)| *deleted == id) {
                self.remove_files(&deleted.name, id).await;
            }
        }
    }

    /// Whether a directory has yet to move, which [`reconcile`](Self::reconcile) retries.
    pub(crate) fn has_moving(&self) -> bool {
        !self.current().moving.is_empty()
    }

    /// Fails unless a held topic can take this name.
    pub(crate) fn check_free(&self, name: &TopicName) -> anyhow::Result<()> {
        ensure!(
            self.meta.applied().topic_named(name).is_none(),
            "topic {name} exists; give --as or --swap a name that is not in use"
        );
        Ok(self.check_directory(name)?)
    }

    /// Stops serving a topic for good.
    pub(super) fn forget(&self, id: TopicId) {
        self.edit(|map| map.remove(id));
        self.undo.renamed.notify_one();
    }

    /// Fails unless the held `topic` can return, and a directory can get this name.
    pub(super) async fn prepare_name(
        &self,
        topic: TopicId,
        name: &TopicName,
    ) -> anyhow::Result<()> {
        if self.current().is_moving(topic) {
            bail!("the topic's directory cannot be moved; see the broker's log");
        }
        self.check_free(name)?;
        self.free_name(name).await?;
        ensure!(
            self.is_clustered() || !self.data_dir.has_topic_dir(name).await?,
            "{} exists; remove it, or choose another name",
            self.data_dir.topic_path(name).display()
        );
        Ok(())
    }

    /// Shows a held topic again. On return it is served here.
    pub(crate) async fn restore_held(
        self: &Arc<Self>,
        topic: TopicId,
        name: TopicName,
        configs: BTreeMap<String, String>,
    ) -> anyhow::Result<()> {
        let this = Arc::clone(self);
        let restoring = async move {
            let mut changes = this
                .begin_change()
                .await
                .context("the broker is stopping")?;
            this.prepare_name(topic, &name).await?;
            let guards = this.admit_return(topic)?;
            let change = UndoChange::RestoreTopic {
                topic,
                name,
                configs,
            };
            let mut parts = this.before_return(topic).await;
            parts.push(change.into());
            let all = 0..parts.len();
            let restored = this
                .meta
                .propose(guards.around(Operation::Batch(parts)))
                .await;
            let restored = restored.and_then(|outcome| check_parts(outcome, all));
            this.end_change(&mut changes, restored.map_err(Into::into))
                .await?;
            ensure!(
                !this.current().is_moving(topic),
                "the topic is restored, but stays offline until its directory has moved; see the broker's log"
            );
            Ok(())
        };
        sq_sim::task::spawn(restoring)
            .await
            .context("the broker is stopping")?
    }
}
