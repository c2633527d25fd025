//! Restores a whole cluster into the data directory of a new standalone broker.
//!
//! 1. Mark the directory, so that no broker starts on it. The mark holds the new cluster id.
//! 2. Copy the objects below that id, so that the two clusters never delete each other's data.
//! 3. Write the metadata, the group offsets, and an empty log at the end of each tier.
//! 4. Remove the mark.
//!
//! A repeat after a failure checks and keeps the copies, and writes the directory anew.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use rand::RngExt;
use rand::rngs::StdRng;
use sq_partition::data_dir::{DataDir, restoring};
use sq_protocol::admin::restore::{Loss, PointFilter, Transactions};
use sq_protocol::batch::decoding::Decoding;
use sq_remote::{Bucket, Remote};
use sq_sim::{Clock, CollectMap};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{SegmentIds, WalConfig};

use super::Report;
use super::copy::{Copier, Folder, accept};
use super::directory::{Writer, defaults, overrides};
use super::plan::{Planned, bytes, is_internal};
use super::points::{Chosen, Points, topics};
use crate::cluster::ids::{BROKER_ID, kafka_text};
use crate::tiering::writer::is_contested;

/// A restore. It is public only for the simulation.
#[derive(Debug)]
pub struct Restore {
    pub fs: Arc<JournaledFileSystem>,
    pub clock: Arc<dyn Clock>,
    /// The bucket of the new cluster.
    pub bucket: Arc<dyn Bucket>,
    /// The cluster to restore, if the bucket has several.
    pub cluster_id: Option<String>,
    /// The manifest to restore, if not the newest.
    pub manifest: Option<u64>,
    pub allows_missing: bool,
}

/// The backup to read.
pub(crate) struct Source {
    /// It is only read, unless it is the new cluster's too.
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) before_ms: Option<u64>,
}

/// What a restore has done.
#[derive(Debug, Default, serde::Serialize)]
pub struct Restored {
    pub source_cluster_id: String,
    pub cluster_id: String,
    pub manifest: u64,
    pub manifest_time_ms: u64,
    pub transactions: Transactions,
    pub topics: usize,
    pub objects: usize,
    pub bytes: u64,
    pub group_offsets: u64,
    /// Those that lay beyond the end of their partition.
    pub lowered_group_offsets: u64,
    /// The keys of the missing and the damaged objects.
    pub missing_objects: Vec<String>,
    pub lost: Vec<Loss>,
    /// Newer manifests that were passed over.
    pub damaged_manifests: Vec<u64>,
    /// The settings that decide deletions, as the new broker has them unless it sets them.
    pub defaults: BTreeMap<String, String>,
    /// Whether they are the source's. Otherwise they keep everything.
    pub has_source_defaults: bool,
    /// The retention that was set at run time, which beats the new broker's configuration.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dynamic_retention: BTreeMap<String, String>,
    /// What the new broker needs in order to start.
    #[serde(skip)]
    pub protection: sq_meta::Protection,
    /// Whether the source was a cluster and not a standalone broker.
    pub was_cluster: bool,
    /// Whether more than one copy of the source may have written manifests.
    pub was_contested: bool,
}

impl Restore {
    /// Restores into `path`, within one bucket. `report` gets the bytes copied so far, and their total.
    ///
    /// # Errors
    /// The backup cannot be read, or the directory is not empty.
    pub async fn run(
        &self,
        path: &Path,
        rng: StdRng,
        report: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Restored> {
        let source = Source {
            bucket: Arc::clone(&self.bucket),
            before_ms: None,
        };
        Box::pin(self.run_from(source, path, rng, report, &|_| {})).await
    }

    /// `finishing` gets the new cluster's id once all is written, while a repeat would still resume the restore.
    pub(crate) async fn run_from(
        &self,
        Source { bucket, before_ms }: Source,
        path: &Path,
        mut rng: StdRng,
        report: Report<'_>,
        finishing: &(dyn Fn(&str) + Sync),
    ) -> Result<Restored> {
        let (source_cluster_id, remote) =
            choose_cluster(&bucket, self.cluster_id.as_deref(), &self.clock).await?;
        let filter = PointFilter {
            topic: None,
            before_ms,
            manifest: self.manifest,
        };
        let (chosen, source) = (choose(&remote, &filter).await?, Folder { bucket, remote });
        let (manifest, mut planned) = (&chosen.manifest, Planned::all(&chosen.manifest.state));

        let random_id = uuid::Builder::from_random_bytes(rng.random()).into_uuid();
        let id = restoring::begin(&*self.fs, path, random_id).await;
        let id = id.with_context(|| path.display().to_string())?;
        let (fs, now_ms) = (Arc::clone(&self.fs), self.clock.wall_ms());
        let level = manifest.feature_level;
        let data_dir = DataDir::open_at(fs, path, BROKER_ID, (id, level), now_ms).await?;
        // An interrupted restore may have chosen an older manifest.
        data_dir.level().raise(level).await?;
        if data_dir.ignores_case().await? {
            check_names_differ(&planned)?;
        }
        let mut restored = summarize((source_cluster_id, kafka_text(id)), &chosen, &planned);
        restored.was_contested = is_contested(&source.remote.marks().await?);
        let copier = Copier {
            state: &manifest.state,
            source: &source,
            target: &self.claim(&restored.cluster_id).await?,
            allows_missing: self.allows_missing,
            salt: rng.random(),
        };
        restored.lost = copier.copy(&mut planned, report).await.map_err(resumable)?;

        let epoch = manifest.state.highest_epoch().max(manifest.leader_epoch);
        data_dir.skip_leader_epochs(epoch, now_ms).await?;
        let writer = Writer {
            fs: &self.fs,
            clock: &self.clock,
            wal: WalConfig {
                segment_ids: SegmentIds::seeded(rng.random()),
                ..WalConfig::new(path)
            },
            old: &manifest.state,
            topics: &planned,
        };
        Box::pin(writer.write_metadata(&data_dir, &source)).await?;
        let offsets = Box::pin(writer.write_offsets(&source))
            .await
            .map_err(resumable)?;
        (restored.group_offsets, restored.lowered_group_offsets) = (offsets.count, offsets.lowered);
        restored.lost.extend(offsets.lost);
        accept(&restored.lost, self.allows_missing)?;
        let keys: BTreeSet<_> = restored
            .lost
            .iter()
            .map(|loss| loss.object.clone())
            .collect();
        restored.missing_objects = keys.into_iter().collect();
        Box::pin(writer.write_logs()).await?;
        finishing(&restored.cluster_id);
        restoring::finish(&*self.fs, path).await?;
        Ok(restored)
    }

    /// Creates the new cluster's folder. It comes first, so that a read-only bucket fails at once.
    async fn claim(&self, cluster_id: &str) -> Result<Folder> {
        let folder = Folder::new(&self.bucket, cluster_id, &self.clock);
        folder.remote.claim().await.map_err(|error| {
            anyhow!(
                "{error}; the new cluster needs a bucket that it can write to. To use another, set \
                 remote.url to it, and name the backup's bucket as the argument"
            )
        })?;
        Ok(folder)
    }
}

fn resumable(error: anyhow::Error) -> anyhow::Error {
    error.context("the restore has stopped; run it again to resume it")
}

fn summarize(ids: (String, String), chosen: &Chosen, planned: &[Planned]) -> Restored {
    let state = &chosen.manifest.state;
    Restored {
        source_cluster_id: ids.0,
        cluster_id: ids.1,
        manifest: chosen.number,
        manifest_time_ms: chosen.manifest.time_ms,
        transactions: super::transactions::describe(&chosen.manifest),
        topics: planned
            .iter()
            .filter(|topic| !is_internal(&topic.source) && !topic.source.name.is_held())
            .count(),
        objects: planned.iter().map(Planned::objects).sum(),
        bytes: planned
            .iter()
            .flat_map(|topic| &topic.tiers)
            .map(bytes)
            .sum(),
        damaged_manifests: chosen.damaged.clone(),
        defaults: defaults(state),
        protection: state.past_protection(),
        has_source_defaults: !state.defaults().is_empty(),
        dynamic_retention: (overrides(state).into_iter().flat_map(|change| change.set))
            .filter(|(key, _)| sq_config::dynamic::RETENTION_KEYS.contains(&&**key))
            .collect_map(),
        was_cluster: state.members().next().is_some(),
        ..Restored::default()
    }
}

async fn choose(remote: &Remote, filter: &PointFilter) -> Result<Chosen> {
    let decoding = &Decoding::inline();
    Points { remote, decoding }.choose(filter, &|_, _| {}).await
}

/// The `wanted` cluster of a bucket, or its only one.
pub(crate) async fn choose_cluster(
    bucket: &Arc<dyn Bucket>,
    wanted: Option<&str>,
    clock: &Arc<dyn Clock>,
) -> Result<(String, Arc<Remote>)> {
    let mut found = Vec::new();
    for folder in bucket.folders().await? {
        let remote = Folder::new(bucket, &folder, clock).remote;
        if wanted == Some(folder.as_str()) {
            return Ok((folder, remote));
        }
        // Anything else in the bucket is not listed.
        if folder.len() == 22 && !remote.manifests().await?.is_empty() {
            found.push((folder, remote));
        }
    }
    match &found[..] {
        [] => bail!("{bucket:?} holds no backup"),
        [only] if wanted.is_none() => return Ok(only.clone()),
        _ => {}
    }
    let (mut lines, any) = (Vec::new(), PointFilter::default());
    for (folder, remote) in &found {
        let summary = match choose(remote, &any).await {
            Ok(Chosen {
                number, manifest, ..
            }) => {
                let time = UNIX_EPOCH + Duration::from_millis(manifest.time_ms.min(1 << 47));
                let time = humantime::format_rfc3339_seconds(time);
                format!(
                    "manifest {number} of {time}, {} topics",
                    topics(&manifest, &any).count()
                )
            }
            Err(error) => format!("{error:#}"),
        };
        lines.push(format!("  {}  {summary}", folder.escape_debug()));
    }
    bail!(
        "choose one of the bucket's clusters with --cluster:\n{}",
        lines.join("\n")
    )
}

/// Fails if two topics would have one directory on a disk that ignores letter case.
fn check_names_differ(topics: &[Planned]) -> Result<()> {
    let mut seen = BTreeMap::new();
    for name in topics.iter().map(|topic| &topic.source.name) {
        if let Some(other) = seen.insert(name.as_str().to_ascii_lowercase(), name) {
            anyhow::bail!(
                "the backup has the topics {other} and {name}, but this disk ignores letter case; restore to a case-sensitive disk"
            );
        }
    }
    Ok(())
}
