//! `sq restore`: builds a data directory from a backup in a bucket.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::{StdRng, SysRng};
use sq_cli::finish;
use sq_cli::output::{Cell, Format, FormatFlag, note};
use sq_remote::Patience;
use sq_sim::{Clock, OsFileSystem, SystemClock};
use sq_storage::journal::Journal;

use super::serve::load_settings;
use crate::tiering::restore::{Restore, Restored};

const NOTE_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `sq restore`.
#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// The bucket [default: remote.url].
    url: Option<String>,
    /// New data directory [default: ./sq-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The cluster to restore, if the bucket has several.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    cluster: Option<String>,
    /// Restore this manifest instead of the newest.
    #[arg(long, value_name = "NUMBER")]
    manifest: Option<u64>,
    /// Go on if objects are missing. Consumers skip their offsets.
    #[arg(long)]
    allow_missing: bool,
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set any key of the configuration file (repeatable).
    #[arg(long, value_name = "KEY=VALUE", value_parser = sq_cli::key_value)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    format: FormatFlag,
}

impl RestoreArgs {
    /// Runs the command. Boxed, so that it is compiled in this crate.
    #[cfg_attr(fuzzing, inline)]
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async move {
            match Box::pin(self.execute()).await {
                Ok(output) => finish(output.as_bytes(), Ok::<_, String>(())),
                Err(error) => finish(&[], Err(format!("{error:#}"))),
            }
        })
    }

    async fn execute(self) -> Result<String> {
        let mut loader = load_settings(self.config, &self.set)?;
        if let Some(url) = &self.url {
            loader.set("remote.url", url)?;
        }
        loader.flag("data_dir", self.data_dir, |s, v| s.config.data_dir = v);
        let settings = loader.settings;
        settings.validate()?;
        let bucket = sq_remote::open(&settings.remote, Patience::Long)?;
        let restore = Restore {
            fs: Arc::new(Journal::default().wrap(Arc::new(OsFileSystem::blocking_pool()))),
            clock: Arc::new(SystemClock),
            bucket: bucket.context("name the bucket, or set remote.url")?,
            cluster_id: self.cluster,
            manifest: self.manifest,
            allows_missing: self.allow_missing,
        };
        let noted_at = Mutex::new(SystemClock.now());
        let report = |done: u64, total: u64| {
            let (mut noted_at, now) = (noted_at.lock(), SystemClock.now());
            if done == total || now >= *noted_at + NOTE_INTERVAL {
                note(format_args!("copied {} of {}", size(done), size(total)));
                *noted_at = now;
            }
        };
        let path = &settings.config.data_dir;
        let restored = restore
            .run(path, StdRng::try_from_rng(&mut SysRng)?, &report)
            .await?;
        for key in &restored.missing_objects {
            note(format_args!("restored without {key}"));
        }
        Ok(match self.format.get() {
            Format::Json => format!("{}\n", serde_json::to_string(&restored)?),
            _ => describe(&restored, &path.display().to_string()),
        })
    }
}

fn size(bytes: u64) -> String {
    Cell::bytes(bytes).text(Format::Terminal)
}

fn describe(restored: &Restored, path: &str) -> String {
    let time = Cell::time_ms(restored.manifest_time_ms).text(Format::Terminal);
    format!(
        "Restored manifest {} of cluster {}, written at {time}, as cluster {}.\n\
         Topics: {}. Records: {} in {} objects. Group offsets: {}, of which {} were lowered to the end of their partition.\n\
         Start `sq serve --data-dir {path}` with the same remote.url. For a cluster, add --bootstrap-cluster.\n",
        restored.manifest,
        restored.source_cluster_id.escape_debug(),
        restored.cluster_id,
        restored.topics,
        size(restored.bytes),
        restored.objects,
        restored.group_offsets,
        restored.lowered_group_offsets,
    )
}
