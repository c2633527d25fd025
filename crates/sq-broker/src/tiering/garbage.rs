//! Deletes old manifests, and the objects that only they list. The **controller**, or a standalone broker:
//!
//! 1. lists the objects, catches up with the metadata, and stores the garbage in a list that is named
//!    after the next manifest, so that a restart or another controller can go on;
//! 2. deletes a manifest once a later one is older than the delete delay, but keeps the newest few;
//! 3. deletes the objects of a garbage list once every manifest before its number is gone.
//!
//! Invariants:
//! - Every stored manifest can be restored, and so can the state of any moment within the delete delay.
//! - Only the bucket's uncontested writer deletes, and only while its newest manifest is intact.
//!
//! Rules:
//! - Delete an object only after the manifests that list it, and only below this cluster's id. Clusters may share a
//!   bucket.
//!   Checked by `small_objects_are_merged_garbage_is_collected_and_then_writes_stop` and
//!   `only_the_keys_of_this_cluster_are_parsed`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use sq_protocol::backup::Standing;
use sq_remote::{Error, GarbageList, ObjectKey};
use sq_sim::{FileSystem, Instant};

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

impl<F: FileSystem> Tiering<F> {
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

    /// Runs a round if one is due.
    async fn collect(&self, collector: &mut Collector) -> Result<()> {
        let now = self.clock.now();
        if collector.next_round.is_none_or(|due| due <= now)
            && let Ok(_guard) = self.deleting.try_write()
        {
            self.run_round(collector).await?;
            let interval = self.delete_delay() / ROUNDS_PER_DELAY;
            collector.next_round = Some(now + interval.min(MAX_ROUND_INTERVAL));
        }
        Ok(())
    }

    async fn run_round(&self, collector: &mut Collector) -> Result<()> {
        let (copies, revision) = (&self.manifests.copies, self.meta.applied().revision());
        let stored = self.list_manifests().await?;
        let standing = self.recheck_writer().await?;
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
        // Metadata that has lost changes would take the objects of the lost topics for garbage.
        if standing != Standing::Own || self.topics()?.are_deletions_paused() {
            collector.own_since = None;
            return Ok(());
        }
        let (remote, mut oldest_kept) = (&self.remote, 0);
        if now >= *collector.own_since.get_or_insert(now) + self.grace_period() {
            oldest_kept = self.oldest_to_keep(&stored, expired).await?;
            let older = stored.iter().take_while(|number| **number < oldest_kept);
            remote
                .delete(older.map(|n| remote.keys.manifest(*n)).collect())
                .await?;
        }
        let lists = remote.garbage_lists().await?;
        match lists.last() {
            Some(number) if *number <= oldest_kept => {
                self.delete_garbage(*number).await?;
                let lists = lists.iter().map(|n| remote.keys.garbage_list(*n));
                remote.delete(lists.collect()).await?;
            }
            None if collector.searched != Some(revision) => {}
            Some(number) => {
                // It waits for later manifests, which an idle cluster would not write.
                let later = stored.iter().filter(|stored| *stored >= number);
                copies.fetch_min(later.count(), Relaxed);
                return Ok(());
            }
            None => return Ok(()),
        }
        self.list_garbage().await?;
        collector.searched = Some(revision);
        Ok(())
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

    async fn list_garbage(&self) -> Result<()> {
        let garbage = self.find_garbage().await?;
        if !garbage.is_empty() {
            self.claim_again().await?;
            let next = self.meta.applied().backups().manifest.saturating_add(1);
            let (key, list) = (
                self.remote.keys.garbage_list(next),
                GarbageList::new(garbage),
            );
            self.remote.put(&key, list.encode()).await?;
        }
        Ok(())
    }

    /// The objects of a damaged list stay, and are listed again.
    async fn delete_garbage(&self, number: u64) -> Result<()> {
        let (remote, keys) = (&self.remote, &self.remote.keys);
        let list = remote.get(&keys.garbage_list(number), None).await?;
        let list = GarbageList::decode(&list).unwrap_or_default();
        let garbage = self.find_garbage().await?.into_iter();
        let due = garbage.filter(|key| list.contains(*key));
        let due = due.map(|key| keys.object(key)).collect();
        // The listing may have taken long.
        if self.recheck_writer().await? == Standing::Own {
            remote.delete(due).await?;
        }
        Ok(())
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
