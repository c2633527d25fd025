//! `sq mirror promote`. The brokers allow writes only when this command asks them to, so an interrupted
//! command promotes nothing.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde_json::json;
use sq_protocol::admin::failure::Kind;
use sq_protocol::admin::mirror::{MirrorStatus, PromotionStep, TopicStatus, mirror_command};
use sq_sim::{Clock, Instant, SystemClock};
use sq_util::words::{counted, duration};

use super::status::{findings, names, printable, problems, topics_table};
use super::{Session, Target, describe};
use crate::output::{Format, note};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NOTE_INTERVAL: Duration = Duration::from_secs(3);
/// The most partitions that a warning lists.
const LISTED: usize = 20;
/// Kafka's protocol does not say which partitions a transaction has written to, so a mirror cannot tell that one is missing.
const PARTIAL_TRANSACTIONS: &str = "warning: a transaction that the source committed may be here in part, even if none is open, \
    because each partition is copied at its own pace; its offsets may be missing too, so groups may read records again";

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct PromoteArgs {
    #[command(flatten)]
    pub(super) target: Target,
    /// Promote only this topic. Repeat it, or separate names with commas [default: the whole mirror].
    #[arg(long, alias = "topics", value_name = "NAME", value_delimiter = ',')]
    topic: Vec<String>,
    /// Promote. Without it, only show what would happen.
    #[arg(long)]
    yes: bool,
    /// Also compare every batch with the source's, which reads the topics again.
    #[arg(long)]
    verify: bool,
    /// Promote although the copy or its groups differ from the source. The differences are printed.
    #[arg(long)]
    accept_differences: bool,
    /// Do not ask the source, because it is gone. What was not copied is missing, even parts of committed transactions.
    /// Open transactions are aborted, and groups go back to offsets whose outputs were copied.
    #[arg(long, conflicts_with_all = ["verify", "max_wait"])]
    force: bool,
    /// Give up after this long, such as 5m, and go on copying [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::timeout_ms)]
    max_wait: Option<u32>,
}

fn is_promoted(topic: &TopicStatus) -> bool {
    matches!(&*topic.state, "promoted" | "source-grew")
}

impl PromoteArgs {
    fn selects(&self, topic: &str) -> bool {
        self.topic.is_empty() || self.topic.iter().any(|name| name == topic)
    }

    pub(super) async fn run(self, format: Format) -> Result<String> {
        let session = &mut self.target.connect().await?;
        let status = session.call(mirror_command::Status {}).await?;
        for name in &self.topic {
            let is_known = status.topics.iter().any(|topic| topic.topic == *name);
            ensure!(is_known, "the mirror has no topic {name:?}");
        }
        let selected = status.topics.iter().filter(|t| self.selects(&t.topic));
        let open: Vec<_> = selected.filter(|topic| !is_promoted(topic)).collect();
        let is_done = open.is_empty() && (status.is_promoted || !self.topic.is_empty());
        self.warn(&status, &open);
        if is_done {
            note("the topics are promoted already");
        } else if !self.yes {
            for line in self.effects(session).await {
                self.target.broker.context().note(printable(&line));
            }
            note(format_args!(
                "nothing was changed; pass --yes to promote {}",
                counted(open.len(), "topic")
            ));
            return Ok(render(false, &open, format));
        } else {
            self.promote(session).await?;
        }
        let status = session.call(mirror_command::Status {}).await?;
        for line in findings(&status).filter(|_| !is_done) {
            self.target.broker.context().note(printable(&line));
        }
        let promoted = status.topics.iter().filter(|t| self.selects(&t.topic));
        Ok(render(true, &promoted.collect::<Vec<_>>(), format))
    }

    /// What else cannot be undone.
    async fn effects(&self, session: &mut Session) -> Vec<String> {
        let mut lines = vec![
            "a promotion cannot be undone: the topics and their groups stop following the source, and the topics' own \
             retention begins to apply"
                .to_owned(),
        ];
        if self.topic.is_empty() {
            lines.push(
                "the mirror takes no more topics, not even those that it has not copied yet"
                    .to_owned(),
            );
        }
        if self.force {
            lines.push(
                "transactions are aborted and groups go back as soon as the command starts; if it is interrupted, a \
                 partition with an aborted transaction cannot resume copying"
                    .to_owned(),
            );
            let topics = self.topic.clone();
            match session.call(mirror_command::Rewinds { topics }).await {
                Ok(rewinds) => lines.extend(rewinds),
                Err(error) => lines.push(format!(
                    "cannot tell how far groups go back: {}",
                    describe(&error)
                )),
            }
        }
        lines
    }

    fn warn(&self, status: &MirrorStatus, open: &[&TopicStatus]) {
        let (fenced, open): (Vec<&TopicStatus>, Vec<_>) =
            open.iter().partition(|t| t.state == "fenced");
        // What would be lost comes first.
        let is_lossy = self.force && !open.is_empty();
        let mut lines = Vec::from_iter(
            is_lossy.then(|| lost_span(status.complete_at_ms, SystemClock.wall_ms())),
        );
        let partitions = open
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|p| (&topic.topic, p)));
        let mut details = partitions.filter_map(|(topic, partition)| {
            let ends = partition.source_end_offset.zip(partition.end_offset);
            let last_lag = ends.map(|(theirs, ours)| theirs.saturating_sub(ours));
            let detail = match (self.force, partition.end_offset, last_lag) {
                (false, ..) if self.yes => return None,
                (false, ..) => format!("would wait: {}", partition.waiting_for.as_ref()?),
                (true, Some(end), Some(lag @ 1..)) => {
                    format!(
                        "lacks at least {}, from offset {end} on",
                        counted(lag, "offset")
                    )
                }
                (true, Some(end), _) => format!("may lack the records from offset {end} on"),
                (true, None, _) => "has no leader, and may lack any records".to_owned(),
            };
            let aborted = partition.open_from.filter(|_| self.force);
            let aborted = aborted
                .map(|from| format!("; its open transactions from offset {from} on are aborted"));
            let aborted = aborted.unwrap_or_default();
            Some(format!("{topic}/{} {detail}{aborted}", partition.partition))
        });
        lines.extend(details.by_ref().take(LISTED));
        if let more @ 1.. = details.count() {
            lines.push(format!(
                "and {more} more; see `sq mirror status NAME --partitions`"
            ));
        }
        if is_lossy {
            lines.push(PARTIAL_TRANSACTIONS.to_owned());
            lines.extend(stopped_topics(status));
        } else if !status.groups.active_at_source.is_empty() && !open.is_empty() {
            lines.push(format!(
                "warning: these groups have members at the source, and what they commit after the promotion is not \
                 copied: {}",
                names(&status.groups.active_at_source)
            ));
        }
        // The reconciliation knows better than a status from before the last copy.
        let is_reconciled = self.yes && !self.force;
        if !status.groups.moved.is_empty() && !open.is_empty() && !is_reconciled {
            lines.push(format!(
                "these groups have consumed here, and keep their offsets here instead of the source's: {}",
                names(&status.groups.moved)
            ));
        }
        if self.force && !fenced.is_empty() {
            lines.push(
                "warning: this ends a switch without asking the other cluster; if that was promoted, both take writes".to_owned(),
            );
        }
        lines.extend(problems(status, |topic| self.selects(topic)));
        for line in lines {
            self.target.broker.context().note(printable(&line));
        }
    }

    async fn promote(&self, session: &mut Session) -> Result<()> {
        let start = mirror_command::Promote {
            topics: self.topic.clone(),
            verify: self.verify,
            force: self.force,
        };
        let id = session.call(start).await?;
        let (began, mut progress) = (SystemClock.now(), Progress::new());
        let limit = self.max_wait.map(|ms| Duration::from_millis(ms.into()));
        let mut accepts = false;
        let reason = loop {
            let step = if accepts {
                session.call(mirror_command::Accept { id }).await
            } else {
                session.call(mirror_command::Finish { id }).await
            };
            let waiting = match step {
                Ok(PromotionStep::Done) => return Ok(()),
                // An older broker reports no differences, and does not know `Accept`.
                Err(error) if Kind::of(&error) == Kind::CopyDiffers => {
                    if self.accept_differences {
                        accepts = true;
                        continue;
                    }
                    break differences(&error);
                }
                Ok(PromotionStep::Failed(reason)) => break reason,
                Ok(PromotionStep::Waiting(reasons)) => reasons,
                // A broker may be restarting.
                Err(error) => vec![describe(&error)],
            };
            if limit.is_some_and(|limit| SystemClock.now() >= began + limit) {
                break format!("timed out while waiting for:{}", indented(&waiting));
            }
            progress.note(&self.target.broker.context(), waiting);
            SystemClock.sleep(POLL_INTERVAL).await;
        };
        // The last request may have finished it, and lost its answer.
        match session.call(mirror_command::Cancel { id }).await {
            Ok(true) => Ok(()),
            Ok(false) => bail!("nothing was promoted: {reason}"),
            Err(error) => bail!(
                "{reason}\nthen: {}; see `sq mirror status NAME`",
                describe(&error)
            ),
        }
    }
}

/// Tells the operator what a command waits for, whenever that has changed and lasts.
pub(super) struct Progress {
    noted: Vec<String>,
    noted_at: Instant,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            noted: Vec::new(),
            noted_at: SystemClock.now(),
        }
    }

    pub(super) fn note(&mut self, context: &crate::Context, waiting: Vec<String>) {
        let now = SystemClock.now();
        if now >= self.noted_at + NOTE_INTERVAL && waiting != self.noted && !waiting.is_empty() {
            context.note(format_args!("waiting for:{}", indented(&waiting)));
            (self.noted, self.noted_at) = (waiting, now);
        }
    }
}

pub(super) fn indented(lines: &[String]) -> String {
    let add = |text: String, line: &String| text + "\n  " + printable(line).as_str();
    lines.iter().fold(String::new(), add)
}

pub(super) fn differences(error: &anyhow::Error) -> String {
    let lines: Vec<_> = error.to_string().lines().map(printable).collect();
    lines.join("\n") + "\nCorrect these and promote again, or pass --accept-differences"
}

/// The time of the last complete copy, and the offsets that groups go back to, leave these topics out.
fn stopped_topics(status: &MirrorStatus) -> Option<String> {
    let failed = status
        .topics
        .iter()
        .filter(|t| t.partitions.iter().any(|p| p.is_failed));
    let all = failed
        .map(|topic| &topic.topic)
        .chain(status.skipped_topics.keys());
    let all: BTreeSet<_> = all.cloned().collect();
    (!all.is_empty()).then(|| {
        format!(
            "warning: these topics had stopped copying and may lack older records too, so reset the groups of \
             applications that write to them: {}",
            names(&all)
        )
    })
}

/// Says since when the source's records may be missing.
fn lost_span(complete_at_ms: Option<u64>, now_ms: u64) -> String {
    let Some(at_ms) = complete_at_ms.map(|ms| ms.min(now_ms)) else {
        return "warning: the copy is not known to have ever been complete, so records of any age may be lost".to_owned();
    };
    format!(
        "warning: what the source has received since {} may be lost; that is the last {}",
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at_ms)),
        duration((now_ms - at_ms).div_ceil(1000)),
    )
}

fn render(is_done: bool, topics: &[&TopicStatus], format: Format) -> String {
    let table = topics_table(topics.iter().copied());
    match format {
        Format::Json => format!(
            "{}\n",
            json!({ "promoted": is_done, "topics": table.json() })
        ),
        _ if is_done => topics
            .iter()
            .map(|t| format.done("promoted", &t.topic))
            .collect(),
        _ => table.render(format),
    }
}
