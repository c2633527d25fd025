//! Manifests. The **controller**, or a standalone broker, writes one after each interval in which the
//! metadata changed. It repeats the last one, so that a damaged manifest costs no record.
//!
//! Invariant: the metadata numbers a manifest before it is written. A higher number in the bucket shows
//! that another copy of the cluster has moved on, and then this one writes and deletes nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sq_meta::{Backups, MetaState, Operation, PartitionId};
use sq_protocol::admin::backup::{BackedUpPartition, BackedUpTopic, Backup, TakeOver};
use sq_remote::Manifest;

use super::cuts::transaction_log;
use super::{CHECK_INTERVAL, Tiering, restore};

/// How often a state that stays is written, and how many manifests are kept whatever their age.
pub(super) const COPIES: usize = 3;
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct ManifestState {
    writing: tokio::sync::Mutex<()>,
    is_failing: AtomicBool,
    coverage: parking_lot::Mutex<Coverage>,
    /// How many of the last manifests have the same content. The collector lowers it to ask for more.
    pub(super) copies: AtomicUsize,
}

/// What the manifests of this broker hold.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    /// Everything that was committed before this Unix time, unless uploads were late.
    before_ms: Option<u64>,
    /// The revision of the last one, if a restore of it leaves out nothing that is uploaded.
    whole_revision: Option<u64>,
}

impl ManifestState {
    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Relaxed)
    }
}

/// What the controller has done since it became one.
#[derive(Default)]
struct Term {
    /// The revision of the last manifest.
    written: Option<u64>,
}

impl Tiering {
    /// Whether this broker writes the manifests and collects the garbage.
    pub(super) fn maintains_bucket(&self) -> bool {
        self.meta.is_controller()
    }

    pub(super) async fn maintain(self: Arc<Self>) {
        let mut term = Term::default();
        loop {
            if !self.maintains_bucket() {
                term = Term::default();
                self.manifests.is_failing.store(false, Relaxed);
                *self.manifests.coverage.lock() = Coverage::default();
                self.clock.sleep(CHECK_INTERVAL).await;
                continue;
            }
            let outcome = Box::pin(self.update_manifests(&mut term)).await;
            let mut pause = self.remote.settings.manifest_interval;
            let was_failing = self.manifests.is_failing.swap(outcome.is_err(), Relaxed);
            if let Err(error) = outcome {
                pause = pause.min(RETRY_INTERVAL);
                if self.errors.should_log(self.clock.now()).is_some() || !was_failing {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "cannot update the backup in the bucket; will retry"
                    );
                }
            }
            self.clock.sleep(pause).await;
        }
    }

    async fn update_manifests(&self, term: &mut Term) -> Result<()> {
        let copies = &self.manifests.copies;
        if term.written != Some(self.meta.applied().revision()) {
            self.claim_again().await?;
        } else if copies.load(Relaxed) >= COPIES {
            let now_ms = self.topics()?.expiry_clock().latest_ms();
            self.note_coverage(&self.meta.applied(), now_ms);
            return Ok(());
        }
        let revision = self.write_manifest(None).await?.revision();
        // Numbering the manifest is one revision.
        if term.written.replace(revision) != revision.checked_sub(1) {
            copies.store(0, Relaxed);
        }
        copies.fetch_add(1, Relaxed);
        Ok(())
    }

    /// The numbers of the stored manifests. Records it if one is later than this cluster's.
    pub(super) async fn list_manifests(&self) -> Result<Vec<u64>> {
        let stored = self.remote.manifests().await?;
        self.meta.settle().await?;
        let known = self.meta.applied().backups();
        if stored.last().is_some_and(|newest| *newest > known.manifest) {
            let superseded = Backups {
                is_superseded: true,
                ..known
            };
            self.meta.propose(Operation::Backups(superseded)).await?;
        }
        Ok(stored)
    }

    /// Commits a number above the `stored` ones and the cluster's own.
    pub(super) async fn number_manifest(&self, stored: &[u64]) -> Result<()> {
        let known = self.meta.applied().backups().manifest;
        let backups = Backups {
            manifest: stored
                .iter()
                .copied()
                .fold(known, u64::max)
                .saturating_add(1),
            is_superseded: false,
        };
        self.meta.propose(Operation::Backups(backups)).await?;
        Ok(())
    }

    /// Writes a manifest of everything committed so far, and returns its metadata.
    async fn write_manifest(&self, take_over: Option<TakeOver>) -> Result<Arc<MetaState>> {
        let (_guard, remote) = (self.manifests.writing.lock().await, &self.remote);
        if let Some(grounds) = take_over {
            Box::pin(self.take_over(grounds)).await?;
        } else {
            let stored = self.list_manifests().await?;
            self.recheck_writer().await?;
            if self.meta.applied().backups().manifest == 0 {
                remote.claim().await?;
            }
            self.number_manifest(&stored).await?;
        }
        let topics = self.topics()?;
        let manifest = Manifest {
            time_ms: topics.expiry_clock().latest_ms(),
            leader_epoch: topics.leader_epoch().unsigned_abs(),
            state: self.meta.applied().keep(),
            // Read after the state, so that it covers all of that.
            feature_level: self.meta.feature_level(),
        };
        drop(topics);
        let (state, time_ms) = (Arc::clone(&manifest.state), manifest.time_ms);
        let bytes = self.decoding.run(move || manifest.encode()).await;
        let key = remote.keys.manifest(state.backups().manifest);
        remote
            .put(&key, bytes.context("encoding the manifest panicked")?)
            .await?;
        self.note_coverage(&state, time_ms);
        Ok(state)
    }

    /// Notes that the newest manifest has `state`, which was current at `time_ms`.
    fn note_coverage(&self, state: &MetaState, time_ms: u64) {
        let cut = state.cuts().complete.as_ref();
        let cut =
            cut.filter(|cut| transaction_log(state).is_some() && state.has_uploads_after(cut));
        let interval_ms = self.remote.settings.upload_interval.as_millis();
        let uploaded_ms = time_ms.saturating_sub(interval_ms.try_into().unwrap_or(u64::MAX));
        let mut coverage = self.manifests.coverage.lock();
        *coverage = Coverage {
            before_ms: coverage
                .before_ms
                .max(Some(cut.map_or(uploaded_ms, |cut| cut.time_ms))),
            whole_revision: cut.is_none().then_some(state.revision()),
        };
    }

    /// On the controller, the age of the oldest upload's records that a restore may lack.
    pub(super) fn manifest_age(&self) -> Duration {
        let coverage = *self.manifests.coverage.lock();
        let is_behind = self.maintains_bucket()
            && coverage.whole_revision != Some(self.meta.applied().revision());
        match (coverage.before_ms, self.topics()) {
            (Some(before_ms), Ok(topics)) if is_behind => {
                Duration::from_millis(topics.expiry_clock().latest_ms().saturating_sub(before_ms))
            }
            _ => Duration::ZERO,
        }
    }

    /// Whether a manifest is in the bucket and can be decoded.
    pub(super) async fn is_intact(&self, number: u64) -> Result<bool> {
        let bytes = match self
            .remote
            .get(&self.remote.keys.manifest(number), None)
            .await
        {
            Err(sq_remote::Error::Missing(_)) => return Ok(false),
            bytes => bytes?,
        };
        let decode = move || Manifest::decode(&bytes).is_ok();
        Ok(self.decoding.run(decode).await == Some(true))
    }

    /// Writes a manifest. A take-over succeeds only if it needs no other broker's comparison.
    pub(crate) async fn back_up(&self, takes_over: bool, cluster_id: &str) -> Result<Backup> {
        let grounds = if takes_over {
            let check = Box::pin(self.check_take_over()).await?;
            check.require_no_loss()?;
            Some(TakeOver::Compared(check.compared))
        } else {
            self.claim_again().await?;
            None
        };
        self.write_backup(grounds, cluster_id).await
    }

    /// Writes a manifest, and describes what it covers.
    pub(crate) async fn write_backup(
        &self,
        take_over: Option<TakeOver>,
        cluster_id: &str,
    ) -> Result<Backup> {
        let state = self.write_manifest(take_over).await?;
        let number = state.backups().manifest;
        ensure!(
            self.is_intact(number).await?,
            "manifest {number} was written, but the bucket does not return it intact"
        );
        let current = self.topics()?.current();
        let topics = current.iter().filter_map(|topic| {
            let chains = (0..).zip(&state.topic(topic.record.id)?.partitions);
            let partitions = chains.map(|(partition, chain)| {
                let id = PartitionId {
                    topic: topic.record.id,
                    partition,
                };
                let offsets = restore::offsets(&state, id, chain);
                let objects = state
                    .tier(id)
                    .into_iter()
                    .flat_map(|tier| tier.from(offsets.start));
                BackedUpPartition {
                    partition,
                    start_offset: offsets.start,
                    end_offset: offsets.end,
                    bytes: objects.map(|object| object.bytes).sum(),
                }
            });
            Some(BackedUpTopic {
                topic: topic.record.name.to_string(),
                tiered: topic.tiering.uploads(),
                partitions: partitions.collect(),
            })
        });
        Ok(Backup {
            url: self.remote.settings.url.as_ref().map(ToString::to_string),
            cluster_id: cluster_id.to_owned(),
            manifest: number,
            topics: topics.collect(),
        })
    }
}
