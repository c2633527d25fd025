//! `sq cluster recover-quorum`: rebuilds the metadata quorum from a stopped survivor.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use futures_util::future::BoxFuture;
use serde_json::json;
use sq_cli::finish;
use sq_cli::output::{Cell, Format, FormatFlag, Table};
use sq_meta::{BrokerId, PartitionId, StoreConfig};
use sq_partition::data_dir::layout::{DELETIONS_PAUSED_FILE, SEGMENTS_DIR};
use sq_partition::data_dir::offline::OfflineDir;
use sq_partition::metadata::META_LOG_DIR;
use sq_replication::{RecoveryPlan, unlisted_replicas};
use sq_sim::OsFileSystem;
use sq_storage::journal::{JournaledFileSystem, unjournaled};

use super::owner::Target;

/// Arguments of `sq cluster recover-quorum`.
#[derive(Clone, Debug, Args)]
pub struct RecoverQuorumArgs {
    /// Data directory of a stopped survivor. Choose the one with the newest metadata.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Brokers to give up for good, separated by commas. Without ids, all are kept.
    #[arg(long, value_name = "ID", value_delimiter = ',', num_args = 0..)]
    lost: Option<Vec<u32>>,
    /// The metadata to recover from: @raft, or a copy @raft-REVISION in the data directory. The
    /// default is @raft, or the newer copy if an earlier recovery with these lost brokers set one aside.
    #[arg(long, value_name = "NAME")]
    metadata: Option<PathBuf>,
    /// Rewrite the metadata. Without this, only show what may be lost.
    #[arg(long, requires = "lost")]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
}

impl RecoverQuorumArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let mut output = String::new();
        let result = self.execute_boxed(&mut output).await;
        finish(output.as_bytes(), result)
    }

    /// Boxed, so that it is compiled in this crate, where it shares the broker's storage code.
    #[cfg_attr(fuzzing, inline)]
    fn execute_boxed<'a>(&'a self, output: &'a mut String) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.execute(output))
    }

    async fn execute(&self, output: &mut String) -> Result<()> {
        let fs = unjournaled(Arc::new(OsFileSystem::inline()));
        let dir = OfflineDir::lock(Arc::clone(&fs), &self.data_dir).await?;
        let outcome = self.recover(fs, &dir, output).await;
        // Even a preview may have created the lock file.
        Target::survey(&self.data_dir).give_back();
        outcome
    }

    async fn recover(
        &self,
        fs: Arc<JournaledFileSystem>,
        dir: &OfflineDir,
        output: &mut String,
    ) -> Result<()> {
        let path = &self.data_dir;
        let failed = |error: &dyn std::error::Error| anyhow!("{}: {error}", path.display());
        let store = StoreConfig::new(path.join(META_LOG_DIR));
        let lost = self.lost.iter().flatten().copied().map(BrokerId).collect();
        let chosen = self.metadata.as_ref().map(|name| path.join(name));
        let plan = RecoveryPlan::read(Arc::clone(&fs), path, &store, &lost, chosen).await;
        let plan = plan.map_err(|error| failed(&error))?;
        let segments = path.join(SEGMENTS_DIR);
        let unlisted = unlisted_replicas(&*fs, &segments, &plan.recovered, plan.source).await;
        let is_outdated = dir.is_outdated(plan.current().state.revision()).await;
        let is_outdated = is_outdated.map_err(|error| failed(&error))?;
        let unlisted = unlisted.map_err(|error| failed(&error))?;
        let report = Report::new(&plan, &unlisted, is_outdated);
        let text = report.render(self.format.get(), self.yes)?;
        if self.yes {
            dir.upgrade().await.map_err(|error| failed(&error))?;
            // No survivor can know whether the lost brokers had lengthened a retention.
            let paused = dir.pause_deletions().await;
            paused.map_err(|error| failed(&error))?;
            // First, because the recovery raises the revision above the marks.
            if is_outdated {
                dir.accept_loss().await.map_err(|error| failed(&error))?;
            }
            let applied = plan.apply(Arc::clone(&fs), &store).await;
            applied.map_err(|error| failed(&error))?;
        }
        *output = text;
        Ok(())
    }
}

struct Report<'a> {
    plan: &'a RecoveryPlan,
    is_outdated: bool,
    brokers: Table<4>,
    lost_segments: Table<4>,
    offline_partitions: Table<3>,
    unlisted_replicas: Table<3>,
}

impl<'a> Report<'a> {
    fn new(plan: &'a RecoveryPlan, unlisted: &[(String, PartitionId)], is_outdated: bool) -> Self {
        let mut report = Self {
            plan,
            is_outdated,
            brokers: Table::new(["id", "peer_address", "voter", "lost"]),
            lost_segments: Table::new(["topic", "partition", "start_offset", "end_offset"]),
            offline_partitions: Table::new(["topic", "partition", "start_offset"]),
            unlisted_replicas: Table::new(["topic", "partition", "directory"]),
        };
        let before = &plan.log.state;
        let topic = |id: PartitionId| Cell::from(before.topic(id.topic).map(|t| t.name.as_str()));
        for member in before.members().filter(|m| !before.is_removed(m.id)) {
            report.brokers.row([
                member.id.0.into(),
                member.peer_address.as_str().into(),
                plan.log.voters.contains(&member.id).into(),
                plan.recovered.is_removed(member.id).into(),
            ]);
        }
        for (id, offsets) in plan.lost_segments() {
            let (start, end) = (offsets.start.into(), offsets.end.into());
            let row = [topic(id), id.partition.into(), start, end];
            report.lost_segments.row(row);
        }
        for (id, start) in plan.offline_partitions() {
            let row = [topic(id), id.partition.into(), start.into()];
            report.offline_partitions.row(row);
        }
        for (name, id) in unlisted {
            let row = [topic(*id), id.partition.into(), name.as_str().into()];
            report.unlisted_replicas.row(row);
        }
        report
    }

    fn render(&self, format: Format, is_applied: bool) -> Result<String> {
        let plan = self.plan;
        let recovery = plan.recovered.lineage().recovery.as_ref();
        let recovery = recovery.context("the plan has no recovery")?;
        let (source, term, index) = (plan.source, plan.log.term, plan.log.index);
        let name = plan.log_dir.file_name().unwrap_or_default().display();
        if format == Format::Json {
            let report = json!({
                "applied": is_applied,
                "cluster_id": plan.cluster_id,
                "broker": source.0,
                "metadata": name.to_string(),
                "term": term,
                "index": index,
                "outdated": self.is_outdated,
                "deletions_paused": is_applied,
                "keeps_majority": plan.keeps_majority(),
                "brokers": self.brokers.json(),
                "lost_segments": self.lost_segments.json(),
                "offline_partitions": self.offline_partitions.json(),
                "unlisted_replicas": self.unlisted_replicas.json(),
                "first_epoch": recovery.first_epoch,
                "first_broker_id": recovery.first_broker_id.0,
                "first_producer_id": plan.recovered.next_producer_id(),
            });
            return Ok(format!("{report}\n"));
        }
        let position = format!(
            "Broker {source} of cluster {}: its metadata ends at term {term}, index {index}.\n\
             The survivor with the highest term, and then index, has the newest. Later changes are lost.\n",
            plan.cluster_id.escape_debug()
        );
        let majority = "The brokers that are kept include a majority of the voters. Unless more are lost, \
                        start them instead.\nBrokers that were restored from copies of different ages do need this recovery.\n";
        let outcome = if is_applied {
            format!(
                "Recovered. Start broker {source}, then the other survivors. Do not run this on them.\n\
                 Join new brokers if fewer remain than min.insync.replicas requires.\n\
                 Then run `sq topic recover --all`, which shows the partitions that have lost their newest records.\n\
                 Retention and compaction are paused, because lost changes may have lengthened a retention. Check\n\
                 the topics' settings, then delete {DELETIONS_PAUSED_FILE} in this directory and restart broker {source}.\n"
            )
        } else {
            "Nothing was changed. To recover from this broker, run again with --lost and --yes.\n\
             That pauses retention and compaction until you have checked the topics' settings.\n"
                .to_owned()
        };
        let lost = "Sealed segments without a surviving replica";
        let offline =
            "Partitions that stay offline, because an open segment has no surviving replica";
        let unlisted =
            "Replicas here that the metadata does not list, and that the next start sets aside";
        let mut parts = vec![
            position,
            section("Brokers", &self.brokers, format),
            section(lost, &self.lost_segments, format),
            section(offline, &self.offline_partitions, format),
            section(unlisted, &self.unlisted_replicas, format),
        ];
        if plan.replaced.is_some() {
            parts.push(format!(
                "This is the metadata in {name}, which an earlier recovery set aside. Recovering from it undoes\n\
                 that recovery. The records written since are set aside and no longer served, and brokers that\n\
                 joined since are lost. To recover from the current metadata instead, add --metadata {META_LOG_DIR}.\n"
            ));
        }
        if self.is_outdated {
            parts.push(
                "This metadata is older than the other files in the directory. A recovery from it accepts that\n\
                 loss: the broker sets aside the files that it does not know. See \"Outdated metadata\" in\n\
                 sq/docs/recovery.md.\n"
                    .to_owned(),
            );
        } else if plan.keeps_majority() && !is_applied {
            parts.push(majority.to_owned());
        }
        parts.push(outcome);
        Ok(parts.join("\n"))
    }
}

fn section<const N: usize>(title: &str, table: &Table<N>, format: Format) -> String {
    if table.json() == json!([]) {
        format!("{title}: none\n")
    } else {
        format!("{title}:\n{}", table.render(format))
    }
}
