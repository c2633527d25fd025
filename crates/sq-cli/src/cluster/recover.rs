//! `sq topic recover`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args};
use futures_util::future::join_all;
use sq_protocol::cluster_admin::{AdminCommand, OfflinePartition, Readiness, RecoveredPartition};

use super::{Options, call_admin};
use crate::cluster_client::{ClusterClient, Route};
use crate::output::{Format, Table, note};
use crate::{finish, suggestion};

/// A recovery mostly waits for syncs, and a connection runs one at a time.
const CONNECTIONS: usize = 16;

/// Arguments of `sq topic recover`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("chosen").args(["topic", "all"])))]
pub struct RecoverArgs {
    /// Topic name. Without it, list the offline partitions of all topics.
    #[arg(requires = "partition")]
    topic: Option<String>,
    /// The partition to recover.
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<u32>,
    /// Recover every offline partition, those of internal topics included.
    #[arg(long, conflicts_with = "partition")]
    all: bool,
    /// Give up the lost offsets. Without it, only show them.
    #[arg(long, requires = "chosen")]
    yes: bool,
    #[command(flatten)]
    options: Options,
}

impl RecoverArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        finish(&[], self.execute().await.map_err(explain_old_broker))
    }

    async fn execute(self) -> Result<()> {
        let options = self.options;
        if self.all {
            return recover_all(&options, !self.yes).await;
        }
        let Some((topic, partition)) = self.topic.zip(self.partition) else {
            let offline: Vec<_> = options.call(&AdminCommand::OfflinePartitions).await?;
            options.print(&offline, &offline_table(&offline, options.format.get()))?;
            if offline.iter().any(|offline| offline.state == "lost") {
                note("`sq topic recover --all` shows what they have lost");
            }
            return Ok(());
        };
        let command = AdminCommand::Recover {
            topic,
            partition,
            dry_run: !self.yes,
        };
        let recovered = options.call(&command).await?;
        let text = report(std::slice::from_ref(&recovered));
        options.print(&recovered, &text)
    }
}

/// A standalone broker up to version 0.1.2 advises forming a cluster, which recovers nothing.
fn explain_old_broker(error: anyhow::Error) -> anyhow::Error {
    if !format!("{error:#}").contains("--bootstrap-cluster") {
        return error;
    }
    anyhow::anyhow!(
        "this standalone broker is too old for the command; upgrade it, or create an empty file named \
         accept-data-loss in the directory of each offline partition that its log names"
    )
}

/// One failure does not hold up the other partitions. A dry run succeeds only if it has checked
/// every offline partition, and a recovery only if none is left.
async fn recover_all(options: &Options, dry_run: bool) -> Result<()> {
    let list = AdminCommand::OfflinePartitions;
    let offline: Vec<OfflinePartition> = options.call(&list).await?;
    let shares = offline.chunks(offline.len().div_ceil(CONNECTIONS).max(1));
    let shares = join_all(shares.map(|share| recover_each(options, share, dry_run))).await;
    let (mut recovered, mut outcomes) = (Vec::new(), BTreeMap::new());
    for (offline, result) in shares.into_iter().flatten() {
        let outcome = result.map(|done| recovered.push(done));
        outcomes.insert((&offline.topic, offline.partition), outcome);
    }
    // What was given up is shown even if the broker has stopped answering.
    if !recovered.is_empty() {
        options.print(&recovered, &report(&recovered))?;
    }
    // A partition may have failed only because it came back by itself.
    let left: Vec<OfflinePartition> = options.call(&list).await?;
    let mut unchecked = 0;
    for offline in &left {
        let (topic, partition) = (&offline.topic, offline.partition);
        match outcomes.get(&(topic, partition)) {
            _ if offline.state == "electing" => note(format!(
                "{topic}/{partition} needs no recovery; it elects a leader once enough brokers are running"
            )),
            Some(Ok(())) => {}
            Some(Err(error)) => {
                note(format!("{error:#}"));
                unchecked += 1;
            }
            None => unchecked += 1,
        }
    }
    if recovered.is_empty() && unchecked == 0 {
        options.print(&recovered, "no partition has records to give up")?;
    }
    let (problem, count) = if dry_run {
        ("could not be checked", unchecked)
    } else {
        ("are still offline", left.len())
    };
    ensure!(
        count == 0,
        "partitions that {problem}: {count}; deal with any cause above, and run the command again"
    );
    Ok(())
}

/// Uses one connection, and omits the remaining partitions once the broker stops answering.
async fn recover_each<'a>(
    options: &Options,
    share: &'a [OfflinePartition],
    dry_run: bool,
) -> Vec<(&'a OfflinePartition, Result<RecoveredPartition>)> {
    let mut client = match ClusterClient::connect(&options.broker).await {
        Ok(client) => client,
        Err(error) => return share.iter().zip([Err(error.into())]).collect(),
    };
    let mut results = Vec::new();
    for offline in share {
        let command = AdminCommand::Recover {
            topic: offline.topic.clone(),
            partition: offline.partition,
            dry_run,
        };
        let result = call_admin(&mut client, Route::Any, &command).await;
        let probe = call_admin::<Readiness>(&mut client, Route::Any, &AdminCommand::Readiness);
        let is_gone = result.is_err() && probe.await.is_err();
        results.push((offline, result));
        if is_gone {
            break;
        }
    }
    results
}

fn offline_table(offline: &[OfflinePartition], format: Format) -> String {
    if offline.is_empty() && format == Format::Terminal {
        return "no partition is offline".to_owned();
    }
    if offline.iter().any(|offline| offline.reason.is_some()) {
        let rows = offline.iter().map(|offline| {
            [
                offline.topic.as_str().into(),
                offline.partition.into(),
                offline.state.as_str().into(),
                offline.reason.as_deref().into(),
            ]
        });
        let header = ["topic", "partition", "state", "reason"];
        return Table::new(header).with_rows(rows).render(format);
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

/// What each partition loses, and then each next step once.
fn report(all: &[RecoveredPartition]) -> String {
    let mut lines: Vec<_> = all.iter().flat_map(losses).collect();
    if all.iter().any(|each| each.reason.is_some()) {
        let caveat = "later records may be lost too, and their offsets are assigned again; if consumers stop at \
             a missing segment, run `sq topic skip-damage TOPIC --partition N`";
        lines.push(caveat.to_owned());
    }
    let mut steps: Vec<_> = all.iter().map(next_step).collect();
    steps.dedup();
    lines.extend(steps);
    suggestion::complete(&lines.join("\n"))
}

fn losses(recovered: &RecoveredPartition) -> Vec<String> {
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
    if let Some(reason) = &recovered.reason {
        let remedy = recovered.state_log.as_ref().map_or_else(String::new, |name| {
            format!("; if its coordinator then stays unavailable, restart with {name}.skip_damaged_records = true")
        });
        return vec![format!("{verb} {topic}/{partition}: {reason}{remedy}")];
    }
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
            None => {
                format!("give them up with `sq topic skip-damage {topic} --partition {partition}`")
            }
        };
        let sealed = ranges(&recovered.lost_sealed);
        lines.push(format!(
            "the sealed offsets {sealed} are lost too; {remedy}"
        ));
    }
    lines
}

fn next_step(recovered: &RecoveredPartition) -> String {
    match recovered.state_log.as_deref() {
        _ if recovered.dry_run => "nothing was changed; repeat with --yes".to_owned(),
        Some("group") => {
            "check the offsets of the groups with `sq group describe GROUP`".to_owned()
        }
        log => format!(
            "if transactions are in use, look for hanging ones with \
             `sq transaction describe --topic {}`",
            log.map_or(recovered.topic.as_str(), |_| "TOPIC")
        ),
    }
}

fn ranges(all: &[Range<u64>]) -> String {
    let texts: Vec<_> = all.iter().map(|range| format!("{range:?}")).collect();
    texts.join(", ")
}
