//! `sq topic purge`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use sq_protocol::admin::undo::{Leftover, Purged, undo_command};
use sq_sim::{Clock, SystemClock};

use super::undo::held_table;
use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::holds::be_patient;
use crate::output::{Format, FormatFlag, note};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What remains, by broker.
type Leftovers = Vec<(i32, Leftover)>;

/// Arguments of `sq topic purge`.
#[derive(Clone, Debug, Args)]
pub struct PurgeArgs {
    /// Topic name. It covers the topic in use and all deleted ones that had the name.
    topic: String,
    /// Purge only the topic with this id.
    #[arg(long)]
    id: Option<String>,
    /// Erase the records for good. Without it, only show what is held.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

impl PurgeArgs {
    /// Runs the command. It fails unless every broker has confirmed that nothing is left.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        let mut output = String::new();
        let result = self.execute(&mut output).await;
        context.finish(output.as_bytes(), result).await
    }

    async fn execute(&self, output: &mut String) -> Result<()> {
        let client = &mut ClusterClient::connect(&self.broker).await?;
        be_patient(client).await?;
        let (topic, id, dry_run) = (self.topic.clone(), self.id.clone(), !self.yes);
        let command = undo_command::Purge { topic, id, dry_run };
        let purged = call_admin(client, Route::Any, &command).await?;
        let name = self.topic.escape_debug();
        if purged.held.is_empty() {
            let rest = if self.yes {
                ", so this only checks for files of earlier deletions"
            } else {
                ""
            };
            note(format_args!("warning: nothing of {name} is held{rest}"));
        }
        let left = if self.yes {
            self.erase(client, &purged).await?
        } else {
            Vec::new()
        };
        *output = self.report(&purged, &left);
        let only = self
            .id
            .as_ref()
            .map_or_else(String::new, |id| format!(" --id {id}"));
        ensure!(
            left.is_empty(),
            "nothing of {name} can be brought back any more, but its erasure is not confirmed; \
             to check again, run `sq topic purge {name}{only} --yes{}`",
            self.broker.flags()
        );
        Ok(())
    }

    /// Waits for as long as any broker makes progress.
    async fn erase(&self, client: &mut ClusterClient, purged: &Purged) -> Result<Leftovers> {
        let is_going = |left: &Leftovers| left.iter().any(|(_, l)| l.progress.is_some());
        let (mut last, mut deadline) = (Vec::new(), client.deadline());
        loop {
            let left = self.ask_all(client, purged, false).await?;
            if left != last {
                deadline = client.deadline();
            }
            let is_over = SystemClock.now() >= deadline;
            if !is_going(&left) || is_over {
                // A follower learns of its files only after the leader has deleted.
                let left = self.ask_all(client, purged, true).await?;
                if !is_going(&left) || is_over {
                    return Ok(left);
                }
            }
            last = left;
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    async fn ask_all(
        &self,
        client: &mut ClusterClient,
        purged: &Purged,
        is_last: bool,
    ) -> Result<Leftovers> {
        let routes: BTreeMap<_, _> = client.every_broker().await?.into_iter().collect();
        let (mut left, mut checks_bucket) = (Vec::new(), true);
        for broker in &purged.brokers {
            let command = undo_command::Erase {
                topics: purged.topics.clone(),
                all_deleted: self.id.is_none(),
                is_last,
                checks_bucket,
            };
            let answer = match routes.get(broker) {
                Some(route) => call_admin(client, *route, &command).await,
                None => Err(anyhow::anyhow!(
                    "it is down; start it, or decommission it and wipe its disk"
                )),
            };
            checks_bucket &= answer.is_err();
            let unchecked = |error| {
                vec![Leftover {
                    reason: format!("not checked: {error:#}"),
                    progress: None,
                }]
            };
            left.extend(
                answer
                    .unwrap_or_else(unchecked)
                    .into_iter()
                    .map(|l| (*broker, l)),
            );
        }
        Ok(left)
    }

    fn report(&self, purged: &Purged, left: &Leftovers) -> String {
        let (table, format) = (held_table(&purged.held), self.format.get());
        let is_erased = self.yes && left.is_empty();
        if format == Format::Json {
            let left = left
                .iter()
                .map(|(broker, l)| json!({ "broker": broker, "reason": l.reason }));
            let report = json!({
                "topic": self.topic,
                "dry_run": !self.yes,
                "held": table.json(),
                "erased": is_erased,
                "remaining": left.collect::<Vec<_>>(),
            });
            return format!("{report}\n");
        }
        let mut lines: Vec<_> = left
            .iter()
            .map(|(broker, l)| {
                self.broker
                    .context()
                    .complete(format!("broker {broker}: {}\n", l.reason))
            })
            .collect();
        if is_erased {
            lines.push(format!(
                "no broker has deleted records of {}\n",
                self.topic.escape_debug()
            ));
        } else if !self.yes {
            lines.push("nothing was erased; repeat with --yes\n".to_owned());
        }
        let table = (!purged.held.is_empty()).then(|| table.render(format));
        table.unwrap_or_default() + &lines.concat()
    }
}
