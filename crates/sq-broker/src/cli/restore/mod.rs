//! `sq restore`: builds a data directory from a backup, restores one topic, or lists the restore points.

mod buckets;
mod next_steps;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use buckets::Buckets;
use clap::{ArgGroup, Args};
use futures_util::future::LocalBoxFuture;
use next_steps::NextSteps;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::{StdRng, SysRng};
use sq_cli::Broker;
use sq_cli::output::{Format, FormatFlag};
use sq_cli::restore::{self as client, ProgressNotes};
use sq_config::{BucketUrl, Loader};
use sq_protocol::admin::restore::{PointFilter, PointQuery, Progress, TopicRestore};
use sq_protocol::batch::decoding::Decoding;
use sq_sim::{Clock, OsFileSystem, SystemClock};
use sq_storage::journal::unjournaled;

use super::owner::Target;
use super::serve::load_settings;
use crate::tiering::restore::{Points, Restore, Source, choose_cluster};

/// Arguments of `sq restore`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("topic_action").args(["new_name", "list"]))]
pub struct RestoreArgs {
    /// The bucket to read. The new cluster uses it too, unless remote.url names another [default: remote.url].
    url: Option<String>,
    /// New data directory [default: ./sq-data].
    #[arg(long, value_name = "DIR", conflicts_with = "topic_action")]
    data_dir: Option<PathBuf>,
    /// The cluster to restore, if the bucket has several.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    cluster: Option<String>,
    /// The server of the bucket to read [default: remote.endpoint].
    #[arg(long, value_name = "URL", requires = "url")]
    source_endpoint: Option<String>,
    /// Restore this manifest instead of the newest.
    #[arg(long, value_name = "NUMBER", conflicts_with = "before")]
    manifest: Option<u64>,
    /// Restore the last manifest before this time, such as 2026-01-31T12:00:00Z or -1h.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = client::time_ms)]
    before: Option<u64>,
    /// Go on if objects are missing or damaged. Consumers skip the lost offsets.
    #[arg(long)]
    allow_missing: bool,
    /// Restore only this topic, into a running cluster. With --list, show its offsets.
    #[arg(long, value_name = "NAME", requires = "topic_action")]
    topic: Option<String>,
    /// The name of the restored topic. It must not be in use.
    #[arg(long = "as", value_name = "NAME", requires = "topic",
        conflicts_with_all = ["url", "cluster", "config", "set"])]
    new_name: Option<String>,
    /// List the restore points, newest first. With --manifest, list that one's topics.
    #[arg(long)]
    list: bool,
    /// The most points to list [default: all, or 20 with --topic].
    #[arg(long, value_name = "N", conflicts_with_all = ["new_name", "data_dir"])]
    limit: Option<std::num::NonZeroUsize>,
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set any key of the configuration file (repeatable).
    #[arg(long, value_name = "KEY=VALUE", value_parser = sq_cli::key_value)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

impl RestoreArgs {
    /// Runs the command. Boxed, so that it is compiled in this crate.
    #[cfg_attr(fuzzing, inline)]
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async move {
            let context = self.broker.context();
            let output = Box::pin(self.execute()).await;
            context
                .finish_with(output.map_err(|error| format!("{error:#}")))
                .await
        })
    }

    async fn execute(self) -> Result<String> {
        let filter = PointFilter {
            topic: self.topic.clone(),
            before_ms: self.before,
            manifest: self.manifest,
        };
        if self.list {
            if self.allow_missing {
                sq_cli::output::note("warning: --allow-missing has no effect with --list");
            }
            return self.list(filter).await;
        }
        ensure!(self.limit.is_none(), "--limit needs --list");
        let Some(name) = self.new_name.clone() else {
            return Box::pin(self.restore_cluster()).await;
        };
        let request = TopicRestore {
            source: filter,
            name,
            allows_missing: self.allow_missing,
        };
        client::restore_topic(&self.broker, request, self.format.get()).await
    }

    /// Variables may be set for other commands.
    fn has_broker_flag(&self) -> bool {
        let is_set = |variable| std::env::var_os(variable).is_some();
        self.broker.is_named() && !is_set("SQ_BOOTSTRAP") && !is_set("SQ_PROFILE")
    }

    fn load(&self) -> Result<Loader> {
        let mut loader = load_settings(self.config.clone(), &self.set)?;
        loader.flag("data_dir", self.data_dir.clone(), |s, v| {
            s.data_dir = v;
        });
        Ok(loader)
    }

    fn buckets(&self, loader: &mut Loader) -> Result<Buckets> {
        Buckets::resolve(loader, self.url.as_deref(), self.source_endpoint.as_deref())
    }

    /// Asks a broker if one is named or no bucket is. Otherwise it needs no broker.
    async fn list(&self, filter: PointFilter) -> Result<String> {
        let (mut loader, format) = (self.load()?, self.format.get());
        let names_bucket = self.url.is_some() || self.cluster.is_some();
        if !names_bucket && (self.broker.is_named() || loader.settings.remote.url.is_none()) {
            return client::list_on_broker(&self.broker, filter, self.limit, format).await;
        }
        if self.has_broker_flag() {
            sq_cli::output::note(
                "warning: the bucket is read directly, so the broker is not asked",
            );
        }
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let bucket = self.buckets(&mut loader)?.open_source()?;
        let (_, remote) = choose_cluster(&bucket, self.cluster.as_deref(), &clock).await?;
        let points = Points {
            remote: &remote,
            decoding: &Decoding::inline(),
        };
        let page = async |query: PointQuery| points.list(&query, &*clock).await;
        client::list(page, filter, self.limit, format).await
    }

    async fn restore_cluster(&self) -> Result<String> {
        ensure!(
            !self.has_broker_flag(),
            "--profile or --bootstrap needs --topic and --as, or --list; a whole cluster is restored into a new data directory, without a broker"
        );
        let mut loader = self.load()?;
        let buckets = self.buckets(&mut loader)?;
        loader.settings.validate()?;
        let (source, target) = buckets.open()?;
        let restore = Restore {
            fs: unjournaled(Arc::new(OsFileSystem::blocking_pool())),
            clock: Arc::new(SystemClock),
            bucket: target,
            cluster_id: self.cluster.clone(),
            manifest: self.manifest,
            allows_missing: self.allow_missing,
        };
        let source = Source {
            bucket: source,
            before_ms: self.before,
        };
        let notes = Mutex::new(ProgressNotes::default());
        let report = |done, total| notes.lock().show(&Progress::Copying { done, total });
        let (path, rng) = (
            &loader.settings.data_dir,
            StdRng::try_from_rng(&mut SysRng)?,
        );
        let give_back = give_back(path, loader.settings.remote.url.as_ref());
        let restored = Box::pin(restore.run_from(source, path, rng, &report, &give_back)).await?;
        client::warn(
            &restored.damaged_manifests,
            restored.manifest,
            &restored.lost,
            restored.transactions,
        );
        if restored.was_contested {
            sq_cli::output::note(
                "warning: a data directory of the source was copied or moved, so this manifest may be the \
                 copy's; compare the points with `sq restore --list`, and choose one with --manifest",
            );
        }

        let mut set = self.set.clone();
        next_steps::keep_security(&mut loader, &mut set, restored.protection)?;
        let next = NextSteps::new(&loader, self.config.as_deref(), &set, &restored);
        if self.format.get() != Format::Json {
            return Ok(next.describe());
        }
        next.warn_of_unknown_defaults();
        let mut json = serde_json::to_value(&restored)?;
        let fields = json.as_object_mut().context("the result is no object")?;
        fields.insert("next_command".into(), next.start_command().into());
        Ok(format!("{json}\n"))
    }
}

/// Notes who owns the directories. The result gives that user what root has since written for a new cluster.
fn give_back(data_dir: &Path, url: Option<&BucketUrl>) -> impl Fn(&str) + Sync + use<> {
    let data = Target::survey(data_dir);
    let bucket = match url {
        Some(BucketUrl::Directory(path)) => Some(Target::survey(path)),
        _ => None,
    };
    move |cluster_id| {
        if let Some(bucket) = &bucket {
            bucket.give_back_folder(cluster_id, &data);
        }
        data.give_back();
    }
}
