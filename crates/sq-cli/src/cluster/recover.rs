//! `sq topic recover`.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args};
use futures_util::future::{join, join_all};
use sq_client::{ClientError, TopicError};
use sq_protocol::admin::cluster::{OfflinePartition, RecoveredPartition, admin};

use super::Options;
use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route};
use crate::output::{Format, Table, note};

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
        let context = self.options.broker.context();
        context.finish(&[], self.execute().await).await
    }

    async fn execute(self) -> Result<()> {
        let options = self.options;
        if self.all {
            return recover_all(&options, !self.yes).await;
        }
        let Some((topic, partition)) = self.topic.zip(self.partition) else {
            let offline = options.call(&admin::OfflinePartitions {}).await?;
            options.print(&offline, &offline_table(&offline, options.format.get()))?;
            if offline.iter().any(|offline| offline.state == "lost") {
                options
                    .broker
                    .context()
                    .note("`sq topic recover --all` shows what they have lost");
            }
            return show_earlier_losses(&options).await;
        };
        let command = admin::Recover {
            topic: topic.clone(),
            partition,
            dry_run: !self.yes,
        };
        let recovered = match options.call(&command).await {
            Err(error) if self.yes && is_unanswered(&error) => {
                bail!(unknown_outcome(&topic, partition, &error))
            }
            result => result?,
        };
        let text = report(&options, std::slice::from_ref(&recovered));
        options.print(&recovered, &text)
    }
}

/// The partitions that went on without some records are online, so no other output names them.
async fn show_earlier_losses(options: &Options) -> Result<()> {
    let status = options.call(&admin::Status {}).await?;
    let more = "`sq topic recover TOPIC --partition N` names those of one partition";
    for line in super::losses::warnings(&status, usize::MAX, more) {
        options.broker.context().note(line);
    }
    Ok(())
}

/// One failure does not hold up the other partitions. A dry run succeeds only if it has checked
/// every offline partition, and a recovery only if none is left and it has shown every loss.
async fn recover_all(options: &Options, dry_run: bool) -> Result<()> {
    let list = admin::OfflinePartitions {};
    let mut client = ClusterClient::connect(&options.broker).await?;
    let offline = call_admin(&mut client, Route::Any, &list).await?;
    let taken = AtomicUsize::new(0);
    let queue = || iter::from_fn(|| offline.get(taken.fetch_add(1, Relaxed)));
    // A broker at its connection limit may refuse these.
    let others = (1..offline.len().min(CONNECTIONS)).map(|_| async {
        let mut client = ClusterClient::connect(&options.broker).await.ok()?;
        responds(&mut client).await.then_some(())?;
        Some(recover_each(&mut client, queue(), dry_run).await)
    });
    let first = recover_each(&mut client, queue(), dry_run);
    let (mut results, others) = join(first, join_all(others)).await;
    results.extend(others.into_iter().flatten().flatten());

    let (mut recovered, mut outcomes, mut unknown) = (Vec::new(), BTreeMap::new(), 0);
    for (key @ (topic, partition), result) in results {
        match result {
            Err(error) if !dry_run && is_unanswered(&error) => {
                options
                    .broker
                    .context()
                    .note(unknown_outcome(topic, partition, &error));
                unknown += 1;
            }
            result => drop(outcomes.insert(key, result.map(|done| recovered.push(done)))),
        }
    }
    // What was given up is shown even if the broker has stopped answering.
    if !recovered.is_empty() {
        options.print(&recovered, &report(options, &recovered))?;
    }
    // A partition may have been refused only because it came back by itself.
    let left = call_admin(&mut client, Route::Any, &list).await?;
    let mut unchecked = 0;
    for offline in &left {
        let (topic, partition) = (offline.topic.as_str(), offline.partition);
        match outcomes.get(&(topic, partition)) {
            _ if offline.state == "electing" => note(format!(
                "{topic}/{partition} needs no recovery; it elects a leader once enough brokers are running"
            )),
            Some(Ok(())) => {}
            Some(Err(error)) => {
                options.broker.context().note(format!("{error:#}"));
                unchecked += 1;
            }
            None => unchecked += 1,
        }
    }
    if recovered.is_empty() && unchecked + unknown == 0 {
        options.print(&recovered, "no partition has records to give up")?;
        show_earlier_losses(options).await?;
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
    ensure!(
        unknown == 0,
        "every partition is online, but the losses of {unknown} could not be shown"
    );
    Ok(())
}

/// Takes no more partitions from the queue once the broker stops answering.
async fn recover_each<'a>(
    client: &mut ClusterClient,
    queue: impl Iterator<Item = &'a OfflinePartition>,
    dry_run: bool,
) -> BTreeMap<(&'a str, u32), Result<RecoveredPartition>> {
    let mut results = BTreeMap::new();
    for offline in queue {
        let command = admin::Recover {
            topic: offline.topic.clone(),
            partition: offline.partition,
            dry_run,
        };
        let result = call_admin(client, Route::Any, &command).await;
        let is_gone = result.as_ref().is_err_and(is_unanswered) && !responds(client).await;
        results.insert((offline.topic.as_str(), offline.partition), result);
        if is_gone {
            break;
        }
    }
    results
}

async fn responds(client: &mut ClusterClient) -> bool {
    let probe = call_admin(client, Route::Any, &admin::Readiness {});
    probe.await.is_ok()
}

/// A broker that responds with an error has recovered nothing. Without a response, it may have.
fn is_unanswered(error: &anyhow::Error) -> bool {
    use ClientError::{Closed, Connection, NotKafka, Timeout};
    matches!(
        error.downcast_ref(),
        Some(TopicError::Client(
            Timeout { .. } | Connection { .. } | Closed { .. } | NotKafka { .. }
        ))
    )
}

fn unknown_outcome(topic: &str, partition: u32, error: &anyhow::Error) -> String {
    format!(
        "{topic}/{partition} may have been recovered: {error}; the broker logs the records that it gives up"
    )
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
fn report(options: &Options, all: &[RecoveredPartition]) -> String {
    let mut lines: Vec<_> = all.iter().flat_map(losses).collect();
    if all.iter().any(|each| each.reason.is_some()) {
        let caveat = "later records may be lost too, and their offsets are assigned again; if consumers stop at \
             a missing segment, run `sq topic skip-damage TOPIC --partition N`";
        lines.push(caveat.to_owned());
    }
    let mut steps: Vec<_> = all.iter().map(next_step).collect();
    steps.dedup();
    lines.extend(steps);
    options.broker.context().complete(lines.join("\n"))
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
