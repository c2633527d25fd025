//! Gives a held topic its name back while another topic, the newcomer, has it.
//!
//! 1. A **standalone broker** closes the newcomer, and moves its directory to its held name.
//! 2. One commit renames both topics, and records a [return](super::returns) for each.
//! 3. Each broker serves them under their new names. Standalone, it first moves both directories.
//!
//! Rules:
//! - The newcomer is never held in the metadata, where a window or a full disk could release it. A start moves a
//!   directory with a held name to the name that the metadata has, so a crash after step 1 changes nothing.
//!   Checked by `a_crash_at_any_step_of_a_swap_keeps_both_topics`.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use sq_meta::{Operation, UndoChange};
use sq_partition::metadata::TopicId;
use sq_protocol::admin::failure::Failure;
use sq_storage::TopicName;

use super::change::check_parts;
use super::{Topic, Topics};

pub(crate) struct Swap {
    pub(crate) returning: TopicId,
    pub(crate) configs: BTreeMap<String, String>,
    pub(crate) newcomer: TopicId,
    pub(crate) new_name: TopicName,
}

impl Topics {
    /// On return both topics are served here.
    pub(crate) async fn swap(self: &Arc<Self>, swap: Swap) -> Result<()> {
        let this = Arc::clone(self);
        let swapping = sq_sim::task::spawn(async move { this.swap_now(swap).await });
        swapping.await.context("the broker is stopping")?
    }

    async fn swap_now(self: &Arc<Self>, swap: Swap) -> Result<()> {
        let changes = self.begin_change().await;
        let mut changes = changes.context("the broker is stopping")?;
        let newcomer = self.current().by_id(swap.newcomer).cloned();
        let newcomer =
            newcomer.context("the topic that has the name was just deleted; try again")?;
        self.prepare_name(swap.returning, &swap.new_name).await?;
        let guards = self.admit_return(swap.returning)?;
        let ids = [swap.returning, swap.newcomer];
        let parts = self.swap_parts(swap, &newcomer).await;
        let restores = 1..parts.len();
        let operation = guards.around(newcomer.guard().around(Operation::Batch(parts)));
        if !self.is_clustered()
            && let Err(error) = self.vacate_directory(&newcomer).await
        {
            self.reconcile_locked(&mut changes).await;
            return Err(error).context("cannot move the directory of the topic that has the name");
        }
        // A commit that was retried finds the newcomer renamed, and refuses only the hold.
        let swapped = self.meta.propose(operation).await;
        let swapped = swapped.and_then(|outcome| check_parts(outcome, restores));
        let swapped = swapped.map_err(Into::into);
        if let Err(error) = self.end_change(&mut changes, swapped).await {
            // Opens the newcomer again.
            self.reconcile_locked(&mut changes).await;
            let failure = Failure::other(format!("cannot swap the topics: {error}"));
            return Err(failure
                .suggest("see what is held with", "sq topic undo")
                .into());
        }
        ensure!(
            !ids.iter().any(|id| self.current().is_moving(*id)),
            "the topics are swapped, but stay offline until their directories have moved; see the broker's log"
        );
        Ok(())
    }

    async fn swap_parts(&self, swap: Swap, newcomer: &Topic) -> Vec<Operation> {
        let name = &newcomer.record.name;
        let hold = UndoChange::HoldTopic {
            topic: swap.newcomer,
            name: name.clone(),
            time_ms: self.expiry_clock().latest_ms(),
        };
        let restores = [
            UndoChange::RestoreTopic {
                topic: swap.newcomer,
                name: swap.new_name,
                configs: newcomer.stored_configs(),
            },
            UndoChange::RestoreTopic {
                topic: swap.returning,
                name: name.clone(),
                configs: swap.configs,
            },
        ];
        let mut parts = vec![hold.into()];
        parts.extend(self.mark_absence(swap.newcomer));
        parts.extend(self.before_return(swap.returning).await);
        parts.extend(restores.map(Operation::from));
        parts
    }

    pub(super) async fn vacate_directory(&self, topic: &Topic) -> std::io::Result<()> {
        let id = topic.record.id;
        self.edit(|map| {
            map.remove(id);
            map.moving.insert(id);
        });
        // Whatever the outcome, the next reconciliation must open it.
        *self.reconciled.lock() = None;
        topic.close(false).await;
        self.data_dir.vacate(&topic.record.name, id).await
    }
}
