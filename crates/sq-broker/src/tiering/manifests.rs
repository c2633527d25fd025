//! Manifests and garbage collection. The **controller**, or a standalone broker:
//!
//! 1. writes a manifest after each interval in which the metadata changed;
//! 2. lists the objects, catches up with the metadata, notes the garbage, and writes a manifest;
//! 3. after the delete delay, verifies that manifest, deletes the older ones, and then the garbage.
//!
//! Invariants:
//! - Every stored manifest can be restored, and stays for the delete delay after the next is written.
//! - The metadata numbers a manifest before it is written. A higher number in the bucket shows that
//!   another copy of the cluster has moved on, and then this one writes and deletes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sq_meta::internal::{Backups, Change, TIER_LEVEL, TierChange};
use sq_meta::{MetaState, PartitionId};
use sq_protocol::backup::{BackedUpPartition, BackedUpTopic, Backup};
use sq_remote::Manifest;
use sq_replication::membership::Cluster;
use sq_sim::FileSystem;

use super::{Tiering, restore};

const SUPERSEDED: &str = "the bucket has a later backup than this cluster knows of, so another copy of the cluster \
    has used it; if that copy is gone for good, run `sq backup --take-over`";
const FOREIGN: &str = "this is not the bucket that the cluster has been using, or it was emptied; give every broker \
    the same remote.url, or run `sq backup --take-over` to go on with this one";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct ManifestState {
    writing: tokio::sync::Mutex<()>,
    is_failing: AtomicBool,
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
    /// The revision up to which garbage is known.
    listed: Option<u64>,
    /// A manifest, and objects that neither it nor a later one lists.
    garbage: Option<(u64, Vec<String>)>,
}

impl<F: FileSystem> Tiering<F> {
    pub(super) async fn maintain(self: Arc<Self>) {
        let settings = &self.remote.settings;
        let (mut term, mut collect_at) = (Term::default(), self.clock.now());
        loop {
            let is_controller = self.meta.cluster().is_none_or(Cluster::is_controller);
            if !is_controller || self.meta.tiering().is_none() {
                term = Term::default();
                self.manifests.is_failing.store(false, Relaxed);
                self.clock.sleep(CHECK_INTERVAL).await;
                continue;
            }
            let round = async {
                if term.written != Some(self.meta.state().revision()) {
                    term.written = Some(self.write_manifest(false).await?.revision());
                }
                if self.clock.now() >= collect_at {
                    self.collect(&mut term).await?;
                    collect_at = self.clock.now() + settings.delete_delay;
                }
                anyhow::Ok(())
            };
            let (outcome, mut pause) = (Box::pin(round).await, settings.manifest_interval);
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

    /// Checks that this broker's bucket is the one that the cluster has been using.
    pub(crate) async fn check_writer(&self) -> Result<()> {
        ensure!(!self.meta.state().backups().is_superseded, SUPERSEDED);
        ensure!(self.remote.is_claimed().await?, FOREIGN);
        Ok(())
    }

    /// Drops the tiers that lack an object, so that they are uploaded again. Fails instead if one
    /// has records that the brokers have deleted.
    async fn clear_incomplete_tiers(&self) -> Result<()> {
        let (remote, state) = (&self.remote, self.meta.state());
        let stored = remote.list(&remote.keys.data(), Box::new(|_| true)).await?;
        let stored: BTreeSet<_> = stored
            .keys()
            .filter_map(|key| Some(remote.keys.parse_object(key)?.id))
            .collect();
        let topics = self
            .topics
            .upgrade()
            .context("the broker is stopping")?
            .current();
        let mut clears = Vec::new();
        for partition in topics.all().flat_map(|topic| topic.partitions()) {
            let id = partition.archive().map(|archive| archive.view.id);
            let Some((id, tier, chain)) =
                id.and_then(|id| Some((id, state.tier(id)?, state.partition(id)?)))
            else {
                continue;
            };
            if tier
                .objects
                .iter()
                .chain(&tier.state)
                .all(|object| stored.contains(&object.id))
            {
                continue;
            }
            let live_start = if partition.is_replicated() {
                chain.log_start
            } else {
                partition.readable().await?.live_start_offset()
            };
            let (start, local_start) = state.start_offsets(id, live_start);
            ensure!(
                start == local_start,
                "the bucket lacks objects of {}, whose offsets below {local_start} are not on the brokers; copy the \
                 objects there, or give those offsets up with `sq topic trim`",
                partition.id()
            );
            clears.push(
                Change::Tier {
                    partition: id,
                    epoch: chain.epoch,
                    change: TierChange::Clear,
                }
                .into(),
            );
        }
        for chunk in clears.chunks(1000) {
            super::propose_all(&self.meta, chunk).await?;
        }
        Ok(())
    }

    /// The numbers of the stored manifests, after checking that they are this cluster's own.
    async fn own_manifests(&self) -> Result<Vec<u64>> {
        let stored = self.remote.manifests().await?;
        self.meta.settle().await?;
        let known = self.meta.state().backups();
        if stored.last().is_some_and(|newest| *newest > known.manifest) {
            let is_superseded = true;
            self.meta
                .propose(
                    Change::Backups(Backups {
                        is_superseded,
                        ..known
                    })
                    .into(),
                )
                .await?;
        }
        ensure!(!self.meta.state().backups().is_superseded, SUPERSEDED);
        Ok(stored)
    }

    /// Writes a manifest of everything committed so far, and returns its metadata.
    async fn write_manifest(&self, takes_over: bool) -> Result<Arc<MetaState>> {
        self.meta.require_feature("tiered storage", TIER_LEVEL)?;
        let (_guard, remote) = (self.manifests.writing.lock().await, &self.remote);
        let stored = if takes_over {
            self.meta.settle().await?;
            self.clear_incomplete_tiers().await?;
            remote.manifests().await?
        } else {
            self.own_manifests().await?
        };
        let known = self.meta.state().backups().manifest;
        if known == 0 || takes_over {
            remote.claim().await?;
        } else {
            self.check_writer().await?;
        }
        let number = stored.into_iter().fold(known, u64::max).saturating_add(1);
        let backups = Backups {
            manifest: number,
            is_superseded: false,
        };
        self.meta.propose(Change::Backups(backups).into()).await?;
        let topics = self.topics.upgrade().context("the broker is stopping")?;
        let manifest = Manifest {
            time_ms: self.clock.wall_ms(),
            leader_epoch: topics.leader_epoch().unsigned_abs(),
            state: self.meta.state(),
        };
        drop(topics);
        let state = Arc::clone(&manifest.state);
        let bytes = self.decoding.run(move || manifest.encode()).await;
        let key = remote.keys.manifest(state.backups().manifest);
        remote
            .put(&key, bytes.context("encoding the manifest panicked")?)
            .await?;
        Ok(state)
    }

    async fn collect(&self, term: &mut Term) -> Result<()> {
        let remote = &self.remote;
        let Ok(_guard) = self.deleting.try_write() else {
            return Ok(());
        };
        if let Some((number, garbage)) = &term.garbage {
            let is_intact = match remote.get(&remote.keys.manifest(*number), None).await {
                Err(sq_remote::Error::Missing(_)) => None,
                bytes => {
                    let bytes = bytes?;
                    self.decoding
                        .run(move || Manifest::decode(&bytes).is_ok())
                        .await
                }
            };
            if is_intact == Some(true) {
                let older = self
                    .own_manifests()
                    .await?
                    .into_iter()
                    .filter(|stored| stored < number);
                remote
                    .delete(older.map(|stored| remote.keys.manifest(stored)).collect())
                    .await?;
                remote.delete(garbage.clone()).await?;
            } else {
                tracing::warn!(
                    number,
                    "a manifest is missing or damaged; writing another before deleting anything"
                );
                term.listed = None;
            }
            term.garbage = None;
        }
        if term.listed == term.written {
            return Ok(());
        }
        // Only a first sieve, since the metadata may lack the newest objects. It keeps the list short.
        let (keys, states) = (remote.keys.clone(), self.meta.watch());
        let is_garbage = move |key: &str| {
            keys.parse_object(key)
                .is_some_and(|key| key.is_garbage(&states.borrow()))
        };
        let began = self.meta.state().revision();
        let garbage = remote
            .list(&remote.keys.data(), Box::new(is_garbage.clone()))
            .await?;
        self.meta.settle().await?;
        let garbage = garbage.into_keys().filter(|key| is_garbage(key)).collect();
        let state = self.write_manifest(false).await?;
        term.written = Some(state.revision());
        // Numbering the manifest is one revision.
        term.listed = term.written.filter(|written| *written == began + 1);
        term.garbage = Some((state.backups().manifest, garbage));
        Ok(())
    }

    /// Writes a manifest, and describes what it covers.
    pub(crate) async fn back_up(&self, takes_over: bool, cluster_id: &str) -> Result<Backup> {
        let state = self.write_manifest(takes_over).await?;
        let current = self
            .topics
            .upgrade()
            .context("the broker is stopping")?
            .current();
        let topics = current.iter().filter_map(|topic| {
            let chains = (0..).zip(&state.topic(topic.record.id)?.partitions);
            let partitions = chains.map(|(partition, chain)| {
                let id = PartitionId {
                    topic: topic.record.id,
                    partition,
                };
                let offsets = restore::offsets(&state, id, chain);
                let objects = state.tier(id).into_iter().flat_map(|tier| &tier.objects);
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
            manifest: state.backups().manifest,
            topics: topics.collect(),
        })
    }
}
