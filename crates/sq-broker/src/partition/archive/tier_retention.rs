//! Retention of a tiered partition. The topic's retention deletes objects, and local retention
//! deletes the brokers' copy of what the objects hold.

use std::time::Duration;

use sq_config::Tiering;
use sq_meta::Command;
use sq_meta::internal::{Tier, TierChange, TierObject};
use sq_replication::internal::LiveSegment;
use sq_sim::FileSystem;
use sq_storage::Retention;
use sq_storage::wal::retention::Candidate;

use super::PartitionArchive;
use super::tier::stale;
use crate::cluster::metadata::MetaError;
use crate::partition::{DeleteTo, Partition};

impl<F: FileSystem> Partition<F> {
    /// The caller excludes other deletions.
    pub(super) async fn retain_tier(
        &self,
        archive: &PartitionArchive<F>,
        retention: Retention,
        tiering: Tiering,
    ) -> anyhow::Result<()> {
        let (Ok(reader), Some(tier)) = (self.try_readable(), archive.view.tier()) else {
            return Ok(());
        };
        let (epoch, local_start) = (archive.view.epoch(), reader.local_start_offset());
        let local_retention = match tiering {
            Tiering::On(local_retention) => local_retention,
            Tiering::Off { deletes } if deletes || local_start <= tier.start => {
                return Ok(archive.change_tier(epoch, TierChange::Clear).await?);
            }
            _ => Retention::default(),
        };
        let (current, mut local) = (archive.view.current().unwrap_or_default(), Vec::new());
        if retention.max_bytes.is_some() || local_retention != Retention::default() {
            local.extend(current.segments.iter().map(|archived| LiveSegment {
                offsets: archived.sealed.base..archived.sealed.end,
                bytes: archived.bytes,
                is_sealed: true,
            }));
            let live = reader.live_segments().await?.into_iter();
            local.extend(live.filter(|segment| segment.offsets.end > current.end()));
        }
        let copies = Copies {
            tier: &tier,
            local: &local,
            now_ms: archive.clock.earliest_ms(),
        };
        // Objects that follow compaction may be out of date, and span any time.
        let (start, scanned) = if !current.segments.is_empty() && local_start <= tier.start {
            archive.expire(&current, &reader, retention).await?
        } else {
            (copies.start(retention), Ok(()))
        };
        let start = start.min(tier.end());
        let uploaded = stale(&tier, &current, 0)
            .first()
            .map_or(tier.end(), |object| object.base);
        // The listed objects may be gone if the bucket is another, or a later state has used it.
        let remote = archive.metadata.remote();
        let is_lost = remote.is_some_and(|remote| remote.is_foreign())
            || archive.metadata.state().backups().is_superseded;
        let uploaded = if is_lost { 0 } else { uploaded };
        #[cfg(feature = "mutants")]
        let uploaded = if sq_replication::mutants::Mutant::DeleteBeforeUpload.is_planted() {
            u64::MAX
        } else {
            uploaded
        };
        let local_start = copies.local_start(local_retention, uploaded, reader.high_watermark());
        drop(tier);
        archive.trim_tier(start).await?;
        let local_start = local_start.max(start);
        if local_start > current.partition_start(reader.live_start_offset()) {
            archive.trim(local_start).await?;
            self.delete_live(DeleteTo::Offset(local_start), "retention")
                .await?;
        }
        if !self.is_replicated() {
            archive
                .drop_deleted_segments(epoch, reader.live_start_offset())
                .await?;
        }
        Ok(scanned?)
    }
}

impl<F: FileSystem> PartitionArchive<F> {
    /// A standalone log tells the metadata only at its next roll, and until then the segment chain
    /// would show records on the broker that only the bucket has.
    async fn drop_deleted_segments(&self, epoch: u32, live_start: u64) -> Result<(), MetaError> {
        let partition = self.view.id;
        let start = self
            .metadata
            .state()
            .partition(partition)
            .and_then(|chain| {
                let is_deleted = chain.sealed.front()?.end <= live_start;
                is_deleted.then_some(live_start.min(chain.active.base))
            });
        if let Some(log_start) = start {
            self.metadata
                .submit(Command::AdvanceLogStart {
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
    local: &'a [LiveSegment],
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
    fn start(&self, retention: Retention) -> u64 {
        let (mut all, end) = (self.objects(), self.tier.end());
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

    /// Where the brokers' copy starts after `retention`: at the end of a segment below `uploaded`.
    fn local_start(&self, retention: Retention, uploaded: u64, high_watermark: u64) -> u64 {
        let by_age = Retention {
            max_bytes: None,
            ..retention
        };
        let sizes = self
            .local
            .iter()
            .map(|s| local_candidate(s.offsets.end, s.bytes, !s.is_sealed));
        let by_size = purge_to(retention, &sizes.collect::<Vec<_>>());
        let limit = purge_to(by_age, &self.objects()).max(by_size).min(uploaded);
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
    let segment = |n: u64| LiveSegment {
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
        all.map(|retention| copies.start(retention)),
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
    assert_eq!(
        all.map(|retention| copies.local_start(retention, 45, 80)),
        [0, 20, 40, 0, 20, 40]
    );
    assert_eq!(copies.local_start(age(0), 45, 45), 45);
}
