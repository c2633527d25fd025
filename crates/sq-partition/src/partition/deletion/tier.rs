//! Retention of a tiered partition. The topic's retention deletes objects, and local retention
//! deletes the brokers' copy of what the objects hold.

use std::ops::Range;
use std::time::Duration;

use sq_config::Tiering;
use sq_macros::boxed;
use sq_meta::{Operation, Tier, TierChange, TierObject};
use sq_sim::Clock;
use sq_storage::Retention;
use sq_storage::wal::retention::{Candidate, Moments};

use crate::metadata::MetaError;
use crate::partition::archive::PartitionArchive;
use crate::partition::live::LiveLog;
use crate::partition::outdated::stale;
use crate::partition::view::{LocalSegment, PartitionView};
use crate::partition::{DeleteTo, Partition, PartitionReader, ReadError};

/// Offsets that local retention would delete from the brokers, and the objects that hold them.
pub struct Eviction {
    pub offsets: Range<u64>,
    pub objects: Vec<TierObject>,
}

impl Eviction {
    fn is_proven(&self, id: sq_meta::PartitionId, proofs: &[sq_remote::ReadBack]) -> bool {
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::EvictUnseen.is_planted() {
            return true;
        }
        let mut pairs = self.objects.iter().zip(proofs);
        proofs.len() == self.objects.len()
            && pairs.all(|(object, proof)| proof.proves(id, object, &self.offsets))
    }
}

/// The objects that hold `offsets`, if they reach that far and compaction has not outdated them.
fn holding(view: &PartitionView, offsets: &Range<u64>) -> Option<Vec<TierObject>> {
    let objects = view.tier().from(offsets.start).iter();
    let objects = objects.take_while(|object| object.base < offsets.end);
    (offsets.end <= uploaded(view)).then(|| objects.cloned().collect())
}

/// The offset below which the objects have the same records as the brokers.
fn uploaded(view: &PartitionView) -> u64 {
    #[cfg(feature = "mutants")]
    if sq_replication::mutants::Mutant::DeleteBeforeUpload.is_planted() {
        return u64::MAX;
    }
    let first_stale = stale(view.tier(), view.archive(), 0).first();
    first_stale.map_or(view.tier().end(), |object| object.base)
}

impl Partition {
    /// Lists an uploaded object.
    #[boxed]
    pub async fn commit_object(
        &self,
        archive: &PartitionArchive,
        epoch: u32,
        object: TierObject,
    ) -> anyhow::Result<()> {
        let _guard = self.exclude_deletions(archive).await;
        let start = self.try_stored()?.start_offset();
        Ok(archive
            .change_tier(epoch, TierChange::Commit { object, start })
            .await?)
    }

    /// Applies the topic's retention. The caller excludes other deletions.
    pub(super) async fn retain_tier(
        &self,
        archive: &PartitionArchive,
        retention: Retention,
        tiering: Tiering,
    ) -> anyhow::Result<()> {
        let (Ok(reader), true) = (self.try_stored(), archive.view.tier().is_some()) else {
            return Ok(());
        };
        if tiering == (Tiering::Off { deletes: true }) {
            return Ok(archive
                .change_tier(archive.view.epoch(), TierChange::Clear)
                .await?);
        }
        let (start, scanned) = archive.expire_tiered(&reader, retention).await?;
        archive.trim_tier(start).await?;
        self.delete_local(archive, start).await?;
        Ok(scanned?)
    }

    /// The next segments that local `retention` would delete: about `max_bytes`, but at least one.
    #[boxed]
    pub async fn plan_eviction(
        &self,
        archive: &PartitionArchive,
        retention: Retention,
        max_bytes: u64,
    ) -> anyhow::Result<Option<Eviction>> {
        let reader = self.try_stored()?;
        let (live, view) = (reader.live_segments().await?, reader.view());
        let (local, start) = (view.segments(live), view.local_start());
        let copies = Copies {
            tier: view.tier(),
            local: &local,
            now_ms: archive.clock.earliest_ms(),
        };
        // Only the last object has no later one to show when its appends had ended.
        let last_append_ms = match view.tier().objects.last() {
            Some(last) if last.newest_ms > copies.now_ms && start < last.end => {
                let batches = Box::pin(reader.read_segment(last.end - 1, 1)).await;
                batches.ok().and_then(|b| Some(b.first()?.append_time_ms))
            }
            _ => None,
        };
        let expired = copies.expired_locally(retention, last_append_ms);
        let mut bytes = 0_u64;
        let last = local
            .iter()
            .filter(|s| s.offsets.end > start)
            .find(|segment| {
                bytes = bytes.saturating_add(segment.bytes);
                bytes >= max_bytes
            });
        let limit = last
            .map_or(u64::MAX, |last| last.offsets.end)
            .min(uploaded(&view));
        let offsets = start..copies.local_start(retention, expired, limit, reader.high_watermark());
        let objects = holding(&view, &offsets).filter(|_| !offsets.is_empty());
        Ok(objects.map(|objects| Eviction { offsets, objects }))
    }

    /// Deletes the brokers' copy, given a proof for each object. `false` if the tier now has others.
    #[boxed]
    pub async fn evict(
        &self,
        archive: &PartitionArchive,
        eviction: &Eviction,
        proofs: &[sq_remote::ReadBack],
    ) -> anyhow::Result<bool> {
        anyhow::ensure!(
            eviction.is_proven(archive.view.id, proofs),
            "an object was not read back from the bucket"
        );
        let _guard = archive.deleting.lock().await;
        let (view, offsets) = (self.try_stored()?.view(), &eviction.offsets);
        // A download for compaction may have put earlier offsets back on the brokers.
        let is_unchanged = holding(&view, offsets).as_ref() == Some(&eviction.objects)
            && view.local_start() == offsets.start;
        drop(view);
        if is_unchanged {
            self.delete_local(archive, offsets.end).await?;
        }
        Ok(is_unchanged)
    }

    async fn delete_local(&self, archive: &PartitionArchive, start: u64) -> anyhow::Result<()> {
        let (reader, epoch) = (self.try_stored()?, archive.view.epoch());
        let current = archive.view.current().unwrap_or_default();
        if start > current.partition_start(reader.live_start_offset()) {
            archive.trim(start).await?;
            self.delete_live(DeleteTo::Offset(start), "retention")
                .await?;
        }
        if !self.is_replicated() {
            archive
                .drop_deleted_segments(epoch, reader.live_start_offset())
                .await?;
        }
        Ok(())
    }

    /// The time from which the live log's retention counts the age of the segment that holds `offset`.
    /// Unlike the stored times, it is right even if the clock was wrong at the append.
    #[boxed]
    pub async fn newest_live_ms(&self, offset: u64, clock: &dyn Clock) -> Option<u64> {
        let (reader, steady) = (self.try_stored().ok()?, &self.archive()?.clock);
        let age = match &reader.live {
            LiveLog::Replicated(log) => Box::pin(log.age_at(offset)).await?,
            LiveLog::Local(log) => {
                let (times, appended_at) = log.last_append(offset).await?;
                let since = clock.now().saturating_duration_since(appended_at);
                let moments = Moments {
                    opened_ms: steady.steady_ms().saturating_sub(millis(since)),
                    appended_before_ms: 0,
                    since_opened: since,
                    since_append: Some(since),
                    now_ms: clock.wall_ms(),
                };
                moments.age_of(times)
            }
        };
        Some(steady.steady_ms().saturating_sub(millis(age)))
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

impl PartitionArchive {
    /// The start offset after `retention`, and whether the scan for a later one failed.
    pub(super) async fn expire_tiered(
        &self,
        reader: &PartitionReader,
        retention: Retention,
    ) -> Result<(u64, Result<(), ReadError>), ReadError> {
        let live = match retention.max_bytes {
            Some(_) => reader.live_segments().await?,
            None => Vec::new(),
        };
        let view = reader.view();
        // Objects that follow compaction may be out of date, and span any time.
        let is_archived = !view.archive().from(view.hidden_end()).is_empty()
            && view.local_start() <= view.tier().start.max(view.hidden_end());
        let (start, scanned) = if is_archived {
            self.expire(&view, live, reader, retention).await
        } else {
            let copies = Copies {
                tier: view.tier(),
                local: &view.segments(live),
                now_ms: self.clock.earliest_ms(),
            };
            (copies.start(retention, view.hidden_end()), Ok(()))
        };
        Ok((start.min(view.tier().end()), scanned))
    }

    /// A standalone log tells the metadata only at its next roll, and until then the segment chain
    /// would show records on the broker that only the bucket has.
    async fn drop_deleted_segments(&self, epoch: u32, live_start: u64) -> Result<(), MetaError> {
        let partition = self.view.id;
        let start = self
            .metadata
            .applied()
            .partition(partition)
            .and_then(|chain| {
                let is_deleted = chain.sealed.front()?.end <= live_start;
                is_deleted.then_some(live_start.min(chain.active.base))
            });
        if let Some(log_start) = start {
            self.metadata
                .submit(Operation::AdvanceLogStart {
                    partition,
                    epoch,
                    log_start,
                })
                .await?;
        }
        Ok(())
    }
}

/// A partition's objects, and its segments on the brokers.
struct Copies<'a> {
    tier: &'a Tier,
    local: &'a [LocalSegment<'a>],
    now_ms: u64,
}

impl Copies<'_> {
    fn objects(&self) -> Vec<Candidate> {
        let candidate = |object: &TierObject| Candidate {
            end_offset: object.end,
            bytes: object.bytes,
            age: Some(Duration::from_millis(
                self.now_ms.saturating_sub(object.newest_ms),
            )),
            is_active: false,
            is_empty: false,
        };
        self.tier.objects.iter().map(candidate).collect()
    }

    /// The partition's start offset after `retention`, which counts each record once.
    fn start(&self, retention: Retention, hidden_end: u64) -> u64 {
        let (mut all, end) = (self.objects(), self.tier.end());
        all.retain(|object| object.end_offset > hidden_end);
        let later = self
            .local
            .iter()
            .filter(|segment| segment.offsets.end > end);
        all.extend(later.map(|segment| {
            let (base, last) = (segment.offsets.start, segment.offsets.end);
            let share = u128::from(segment.bytes) * u128::from(last - base.max(end));
            let bytes = share / u128::from(last - base).max(1);
            local_candidate(last, bytes.try_into().unwrap_or(u64::MAX), true)
        }));
        purge_to(retention, &all).max(self.tier.start)
    }

    /// The end of the objects that are too old for local `retention`. That deletes no last copy, so
    /// an object with a timestamp in the future ages from its last append.
    fn expired_locally(&self, retention: Retention, last_append_ms: Option<u64>) -> u64 {
        let (mut all, mut appended_by_ms) = (self.objects(), last_append_ms.unwrap_or(u64::MAX));
        for (candidate, object) in all.iter_mut().zip(&self.tier.objects).rev() {
            if object.newest_ms > self.now_ms {
                let age_ms = self.now_ms.saturating_sub(appended_by_ms);
                candidate.age = Some(Duration::from_millis(age_ms));
            }
            appended_by_ms = appended_by_ms.min(object.oldest_ms);
        }
        let by_age = Retention {
            max_bytes: None,
            ..retention
        };
        purge_to(by_age, &all)
    }

    /// Where the brokers' copy starts after `retention`, by which the offsets below `expired` are
    /// too old: at the end of a segment below `uploaded`.
    fn local_start(
        &self,
        retention: Retention,
        expired: u64,
        uploaded: u64,
        high_watermark: u64,
    ) -> u64 {
        let sizes = self
            .local
            .iter()
            .map(|s| local_candidate(s.offsets.end, s.bytes, !s.is_sealed));
        let by_size = purge_to(retention, &sizes.collect::<Vec<_>>());
        let limit = expired.max(by_size).min(uploaded);
        let ends = self.local.iter().filter(|segment| segment.is_sealed);
        let ends = ends
            .map(|segment| segment.offsets.end)
            .chain([high_watermark]);
        ends.filter(|end| *end <= limit).max().unwrap_or(0)
    }
}

fn local_candidate(end_offset: u64, bytes: u64, is_kept: bool) -> Candidate {
    Candidate {
        end_offset,
        bytes,
        age: None,
        is_active: is_kept,
        is_empty: false,
    }
}

fn purge_to(retention: Retention, candidates: &[Candidate]) -> u64 {
    retention
        .expiry(candidates)
        .map_or(0, |expiry| expiry.purge_to)
}

#[test]
fn retention_counts_records_once_and_keeps_what_is_not_uploaded() {
    let object = |n: u64| TierObject {
        end: 15 * n + 15,
        bytes: 150,
        newest_ms: 1000 * n,
        ..TierObject::empty(n, n, 15 * n)
    };
    let segment = |n: u64| LocalSegment {
        archived: None,
        offsets: 20 * n..20 * n + 20,
        bytes: 200,
        is_sealed: n < 3,
    };
    let tier = Tier {
        objects: (0..3).map(object).collect(),
        ..Tier::default()
    };
    let copies = Copies {
        tier: &tier,
        local: &[0, 1, 2, 3].map(segment),
        now_ms: 3000,
    };
    let bytes = |most| Retention {
        max_bytes: Some(most),
        max_age: None,
    };
    let age = |ms| Retention {
        max_bytes: None,
        max_age: Some(Duration::from_millis(ms)),
    };
    let all = [bytes(651), bytes(650), bytes(0), age(1500), age(0)];
    assert_eq!(
        all.map(|retention| copies.start(retention, 0)),
        [0, 15, 45, 30, 45]
    );
    let all = [
        bytes(601),
        bytes(600),
        bytes(0),
        age(2500),
        age(1500),
        age(0),
    ];
    let local_start = |retention, high_watermark| {
        let expired = copies.expired_locally(retention, None);
        copies.local_start(retention, expired, 45, high_watermark)
    };
    assert_eq!(
        all.map(|retention| local_start(retention, 80)),
        [0, 20, 40, 0, 20, 40]
    );
    assert_eq!(local_start(age(0), 45), 45);
}
