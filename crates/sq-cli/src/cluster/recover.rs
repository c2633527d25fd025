//! `sq topic recover`.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use sq_protocol::cluster_admin::{AdminCommand, OfflinePartition, RecoveredPartition};

use super::Options;
use crate::finish;
use crate::output::{Format, Table};

/// Arguments of `sq topic recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// Topic name. Without it, list the offline partitions of all topics.
    #[arg(requires = "partition")]
    topic: Option<String>,
    /// The partition to recover.
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<u32>,
    /// Give up the lost offsets. Without it, only show them.
    #[arg(long, requires = "topic")]
    yes: bool,
    #[command(flatten)]
    options: Options,
}

impl RecoverArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        finish(&[], self.execute().await)
    }

    async fn execute(self) -> Result<()> {
        let options = self.options;
        let Some((topic, partition)) = self.topic.zip(self.partition) else {
            let offline: Vec<_> = options.call(&AdminCommand::OfflinePartitions).await?;
            return options.print(&offline, &offline_table(&offline, options.format.get()));
        };
        let command = AdminCommand::Recover {
            topic,
            partition,
            dry_run: !self.yes,
        };
        let recovered = options.call(&command).await?;
        options.print(&recovered, &report(&recovered))
    }
}

fn offline_table(offline: &[OfflinePartition], format: Format) -> String {
    if offline.is_empty() && format == Format::Terminal {
        return "no partition is offline".to_owned();
    }
    let rows = offline.iter().map(|offline| {
        [
            offline.topic.as_str().into(),
            offline.partition.into(),
            offline.state.as_str().into(),
            offline.waiting_for.as_slice().into(),
        ]
    });
    let header = ["topic", "partition", "state", "waiting_for"];
    Table::new(header).with_rows(rows).render(format)
}

fn report(recovered: &RecoveredPartition) -> String {
    let RecoveredPartition {
        topic,
        partition,
        leader_epoch,
        next_offset,
        ..
    } = recovered;
    let (verb, gives_up) = if recovered.dry_run {
        ("would recover", "would give up")
    } else {
        ("recovered", "gave up")
    };
    let mut lines = vec![
        format!("{verb} {topic}/{partition} in leader epoch {leader_epoch}"),
        format!("{gives_up} offsets {}", ranges(&recovered.lost)),
        format!(
            "the next record gets offset {next_offset}; the end of the lost records is unknown, \
             so unused offsets are skipped too"
        ),
    ];
    if !recovered.lost_sealed.is_empty() {
        let remedy = match &recovered.state_log {
            Some(name) => format!("restart with {name}.skip_damaged_records = true"),
            None => "move consumers past them, or delete up to their end".to_owned(),
        };
        let sealed = ranges(&recovered.lost_sealed);
        lines.push(format!(
            "the sealed offsets {sealed} are lost too; {remedy}"
        ));
    }
    lines.push(match recovered.state_log.as_deref() {
        _ if recovered.dry_run => "nothing was changed; repeat with --yes".to_owned(),
        Some("group") => "check the offsets of the groups with `sq group describe`".to_owned(),
        log => format!(
            "if transactions are in use, look for hanging ones with \
             `sq transaction describe --topic {}`",
            log.map_or(topic.as_str(), |_| "TOPIC")
        ),
    });
    lines.join("\n")
}

fn ranges(all: &[Range<u64>]) -> String {
    let texts: Vec<_> = all.iter().map(|range| format!("{range:?}")).collect();
    texts.join(", ")
}
