//! Deletes old manifests, and the objects that only they list. The **controller**, or a standalone broker:
//!
//! 1. lists the objects, catches up with the metadata, and stores the garbage in a list that is named
//!    after the next manifest, so that a restart or another controller can go on;
//! 2. deletes a manifest once a later one is older than the delete delay, but keeps the newest few;
//! 3. deletes the objects of a garbage list once every manifest before its number is gone, or is held and does not list them.
//!
//! Invariants:
//! - Every stored manifest can be restored, and so can the state of any moment within the delete delay.
//! - Only the bucket's uncontested writer deletes, and only while its newest manifest is intact.
//! - A list has all the garbage of its time, so it replaces those before it.
//!
//! Rules:
//! - Delete an object only after the manifests that list it, and only below this cluster's id. Clusters may share a
//!   bucket.
//!   Checked by `small_objects_are_merged_garbage_is_collected_and_then_writes_stop`,
//!   `a_held_manifest_keeps_only_what_it_lists` and `only_the_keys_of_this_cluster_are_parsed`.
//! - No step depends on the deletion or replacement of an object. A retention policy or a hold may refuse it for good.
//!   Checked by `garbage_goes_when_the_retention_policy_allows_it` and `a_held_object_keeps_no_other`.

mod pins;
mod sweep;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use pins::{Pins, split_held};
use sq_protocol::admin::backup::Standing;
use sq_remote::{Error, GarbageList, GarbageLists, Mark, ObjectKey};
use sq_sim::Instant;
use sweep::{Kind, Sweeps};
use tokio::sync::RwLockWriteGuard;

use super::manifests::{COPIES, RETRY_INTERVAL};
use super::{CHECK_INTERVAL, Tiering};

const ROUNDS_PER_DELAY: u32 = 4;
const MAX_ROUND_INTERVAL: Duration = Duration::from_hours(1);

/// What the controller remembers between rounds.
#[derive(Default)]
struct Collector {
    /// The revision at which garbage was last looked for.
    searched: Option<u64>,
    next_round: Option<Instant>,
    /// Since when the bucket has been this cluster's alone.
    own_since: Option<Instant>,
    /// The newest manifest of earlier rounds. They expire in time even if a wrong clock stamped them.
    seen: VecDeque<(Instant, u64)>,
    sweeps: Sweeps,
    pins: Pins,
}

impl Collector {
    /// Notes the `newest` manifest, and returns the last that was seen at least `delay` ago, or 0.
    fn observe(&mut self, newest: u64, now: Instant, delay: Duration) -> u64 {
        if self.seen.back().is_none_or(|(_, last)| *last != newest) {
            self.seen.push_back((now, newest));
        }
        let old = self.seen.partition_point(|(at, _)| *at + delay <= now);
        self.seen.drain(..old.saturating_sub(1));
        let first = self.seen.front().filter(|_| old > 0);
        first.map_or(0, |(_, number)| *number)
    }
}

impl Tiering {
    /// A task of its own, because a round may take hours.
    pub(super) async fn collect_garbage(self: Arc<Self>) {
        let mut collector = Collector::default();
        loop {
            if !self.maintains_bucket() || self.meta.applied().backups().manifest == 0 {
                collector = Collector::default();
                self.is_collection_failing.store(false, Relaxed);
                self.clock.sleep(CHECK_INTERVAL).await;
                continue;
            }
            let outcome = Box::pin(self.collect(&mut collector)).await;
            let mut pause = self.remote.settings.manifest_interval;
            let was_failing = self.is_collection_failing.swap(outcome.is_err(), Relaxed);
            if let Err(error) = outcome {
                pause = pause.min(RETRY_INTERVAL);
                if self.errors.should_log(self.clock.now()).is_some() || !was_failing {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "cannot delete garbage from the bucket; will retry"
                    );
                }
            }
            self.clock.sleep(pause).await;
        }
    }

    /// Runs a round if one is due. A deletion that has failed counts until the next round.
    async fn collect(&self, collector: &mut Collector) -> Result<()> {
        let now = self.clock.now();
        if collector.next_round.is_none_or(|due| due <= now)
            && let Ok(no_restore) = self.deleting.try_write()
        {
            collector.sweeps.failure = None;
            let was_protected = collector.sweeps.protection.take().is_some();
            self.run_round(collector, no_restore).await?;
            if let Some(reason) = collector
                .sweeps
                .protection
                .as_ref()
                .filter(|_| !was_protected)
            {
                tracing::info!(%reason, "the bucket protects some garbage, which stays until that ends");
            }
            let interval = self.delete_delay() / ROUNDS_PER_DELAY;
            collector.next_round = Some(now + interval.min(MAX_ROUND_INTERVAL));
        }
        Ok(collector.sweeps.failure.clone().map_or(Ok(()), Err)?)
    }

    /// Checks anew, because a round may take long.
    async fn may_delete(&self) -> Result<bool> {
        // Metadata that has lost changes would take the objects of the lost topics for garbage.
        Ok(self.recheck_writer().await? == Standing::Own
            && self.maintains_bucket()
            && !self.topics()?.are_deletions_paused())
    }

    async fn run_round(
        &self,
        collector: &mut Collector,
        no_restore: RwLockWriteGuard<'_, ()>,
    ) -> Result<()> {
        let (copies, revision) = (&self.manifests.copies, self.meta.applied().revision());
        let stored = self.list_manifests().await?;
        let may_delete = self.may_delete().await?;
        let (now, newest) = (self.clock.now(), stored.last().copied().unwrap_or(0));
        if !self.is_intact(newest).await? {
            // Without a copy, the first one may be on its way.
            if copies.swap(0, Relaxed) > 0 {
                tracing::warn!(
                    number = newest,
                    "the newest manifest is missing or damaged; writing another"
                );
            }
            return Ok(());
        }
        copies.fetch_min(stored.len(), Relaxed);
        let expired = collector.observe(newest, now, self.delete_delay());
        if !may_delete {
            collector.own_since = None;
            return Ok(());
        }
        let mut oldest_kept = 0;
        if now >= *collector.own_since.get_or_insert(now) + self.grace_period() {
            oldest_kept = self.oldest_to_keep(&stored, expired).await?;
        }
        let left = self
            .delete_manifests(&mut collector.sweeps, &stored, oldest_kept)
            .await?;
        let (held, rest) = split_held(&left);
        let lists = self.delete_leftovers(&mut collector.sweeps).await?;
        let due = lists
            .valid
            .iter()
            .rfind(|number| Some(*number) <= rest.first());
        // A new list follows the last one by the delete delay, even if the bucket keeps the manifests for longer.
        let waiting = lists
            .valid
            .last()
            .or(lists.void.last())
            .filter(|last| **last > oldest_kept);
        if let Some(number) = waiting {
            // It waits for later manifests, which an idle cluster would not write.
            copies.fetch_min(
                stored.iter().filter(|stored| *stored >= number).count(),
                Relaxed,
            );
        }
        if due.is_none() && (waiting.is_some() || collector.searched == Some(revision)) {
            return Ok(());
        }
        let garbage = self.find_garbage().await?;
        if waiting.is_none() {
            self.list_garbage(&garbage, lists.valid.last().copied())
                .await?;
            collector.searched = Some(revision);
        }
        // A restore that starts now neither reads nor writes any of these objects.
        drop(no_restore);
        let Some(&due) = due else {
            return Ok(());
        };
        self.pin(&mut collector.pins, held).await?;
        let is_done = self.delete_garbage(collector, due, garbage).await?;
        let used = lists
            .valid
            .iter()
            .filter(|number| **number < due || **number == due && is_done);
        let used = used.map(|number| self.remote.keys.garbage_list(*number));
        self.sweep(&mut collector.sweeps, Kind::Lists, used.collect())
            .await
            .map(drop)
    }

    /// Deletes the manifests before `oldest_kept`. Returns those that are left, up to that one.
    async fn delete_manifests(
        &self,
        sweeps: &mut Sweeps,
        stored: &[u64],
        oldest_kept: u64,
    ) -> Result<Vec<u64>> {
        let older = stored.iter().filter(|number| **number < oldest_kept);
        let older = older.map(|number| self.remote.keys.manifest(*number));
        let mut left = Vec::new();
        if !self.sweep(sweeps, Kind::Manifests, older.collect()).await? {
            left = self.remote.manifests().await?;
            left.retain(|number| *number < oldest_kept);
        }
        left.push(oldest_kept);
        Ok(left)
    }

    /// Deletes old claims and void lists, and returns the lists that are left.
    async fn delete_leftovers(&self, sweeps: &mut Sweeps) -> Result<GarbageLists> {
        let (keys, current) = (&self.remote.keys, self.meta.applied().claims().current);
        let is_old =
            |mark: &Mark| matches!(mark, Mark::Claim(old) if old.generation < current.generation);
        let claims = self.remote.marks().await?.into_iter().filter(is_old);
        self.sweep(
            sweeps,
            Kind::Claims,
            claims.map(|mark| keys.mark(mark)).collect(),
        )
        .await?;
        let mut lists = self.remote.garbage_lists().await?;
        let mut void: Vec<_> = lists
            .void
            .iter()
            .map(|number| keys.garbage_list(*number))
            .collect();
        // Without it, the others would be valid again.
        let last = void.pop().into_iter().collect();
        if self.sweep(sweeps, Kind::VoidLists, void).await?
            && self.sweep(sweeps, Kind::VoidLists, last).await?
        {
            lists.void.clear();
        }
        Ok(lists)
    }

    /// The last manifest that is older than the delete delay, as `expired` is known to be.
    async fn oldest_to_keep(&self, stored: &[u64], expired: u64) -> Result<u64> {
        let now_ms = self.topics()?.expiry_clock().earliest_ms();
        let is_old = |ms| Duration::from_millis(now_ms.saturating_sub(ms)) >= self.delete_delay();
        let mut oldest = 0;
        for number in stored.iter().rev().skip(COPIES - 1).rev().copied() {
            if number > expired {
                match self.remote.manifest_time_ms(number).await {
                    Ok(time_ms) if is_old(time_ms) => {}
                    Ok(_) => break,
                    Err(Error::Damaged { .. } | Error::Missing(_)) => continue,
                    Err(error) => return Err(error.into()),
                }
            }
            oldest = number;
        }
        Ok(oldest)
    }

    /// The objects that the metadata does not list and never can.
    async fn find_garbage(&self) -> Result<Vec<ObjectKey>> {
        let (keys, states) = (self.remote.keys.clone(), self.meta.watch());
        // Only a first sieve, since the metadata may lack the newest objects. It keeps the list short.
        let sieve = move |key: &str| {
            let key = keys.parse_object(key);
            key.is_some_and(|key| key.is_garbage(&states.borrow()))
        };
        let keys = &self.remote.keys;
        let listed = self.remote.list(&keys.data(), Box::new(sieve)).await?;
        self.meta.settle().await?;
        let (found, state) = (listed.keys(), self.meta.applied());
        let found = found.filter_map(|key| keys.parse_object(key));
        Ok(found.filter(|key| key.is_garbage(&state)).collect())
    }

    /// Stores a list, unless the `newest` has all the garbage.
    async fn list_garbage(&self, garbage: &[ObjectKey], newest: Option<u64>) -> Result<()> {
        let listed = match newest {
            Some(number) => self.remote.garbage_list(number).await?,
            None => GarbageList::default(),
        };
        if !garbage.iter().all(|key| listed.contains(*key)) {
            self.claim_again().await?;
            let next = self.meta.applied().backups().manifest.saturating_add(1);
            let list = GarbageList::new(garbage.iter().copied());
            self.remote
                .put(&self.remote.keys.garbage_list(next), list.encode())
                .await?;
        }
        Ok(())
    }

    /// Deletes the `garbage` that a list names, and returns whether all of that is gone. The objects of a damaged list
    /// stay, and are listed again.
    async fn delete_garbage(
        &self,
        collector: &mut Collector,
        number: u64,
        garbage: Vec<ObjectKey>,
    ) -> Result<bool> {
        let list = self.remote.garbage_list(number).await?;
        let due = garbage.into_iter().filter(|key| list.contains(*key));
        let (pinned, due): (Vec<_>, Vec<_>) = due.partition(|key| collector.pins.contains(*key));
        let due = due.into_iter().map(|key| self.remote.keys.object(key));
        let is_gone = self
            .sweep(&mut collector.sweeps, Kind::Objects, due.collect())
            .await?;
        Ok(is_gone && pinned.is_empty())
    }
}

#[test]
fn a_manifest_expires_a_delay_after_it_was_first_seen() {
    use sq_sim::Clock;
    let (start, mut collector) = (sq_sim::VirtualClock::new().now(), Collector::default());
    let expired = [(0, 3), (5, 3), (9, 7), (10, 8), (18, 8), (99, 8)].map(|(seconds, newest)| {
        let now = start + Duration::from_secs(seconds);
        collector.observe(newest, now, Duration::from_secs(10))
    });
    assert_eq!(expired, [0, 0, 0, 3, 3, 8]);
}
