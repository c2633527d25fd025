//! `sq backup`: has every leader upload what it has acknowledged, and then writes a manifest.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use sq_protocol::backup::{Backup, UploadStatus, Uploads};
use sq_protocol::cluster_admin::AdminCommand;
use sq_sim::{Clock, SystemClock};

use crate::cluster::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Cell, Format, FormatFlag, Table, note};
use crate::{finish, flags};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `sq backup`.
#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    /// How long to wait for the uploads. What is uploaded by then is backed up.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = flags::duration_ms)]
    wait: i64,
    /// Use the bucket although it is another than before, or another copy of this cluster has used it.
    #[arg(long)]
    take_over: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

/// The partitions that the backup waits for, with what their leader last said.
#[derive(Default)]
struct Waiting(BTreeMap<(String, u32), Option<UploadStatus>>);

impl Waiting {
    fn new(uploads: &Uploads) -> Self {
        let topics = uploads.topics.iter();
        let partitions =
            topics.flat_map(|(topic, count)| (0..*count).map(|index| (topic.clone(), index)));
        Self(partitions.map(|key| (key, None)).collect())
    }

    fn update(&mut self, uploads: Uploads) {
        for mut status in uploads.led {
            let key = (status.topic.clone(), status.partition);
            let Some(known) = self.0.get_mut(&key) else {
                continue;
            };
            // A new leader reports a later offset.
            status.acknowledged = known
                .as_ref()
                .map_or(status.acknowledged, |first| first.acknowledged);
            if status.uploaded >= status.acknowledged {
                self.0.remove(&key);
            } else {
                *known = Some(status);
            }
        }
    }

    /// Describes the partition that is most likely to be stuck.
    fn describe(&self) -> Option<String> {
        let reasons = self.0.iter().map(|(key, status)| match status {
            Some(UploadStatus {
                error: Some(error), ..
            }) => (0, key, error.as_str()),
            None => (1, key, "no leader has answered"),
            Some(status) if status.stable < status.acknowledged => {
                (2, key, "a transaction is open")
            }
            Some(_) => (3, key, "the upload is under way"),
        });
        let (_, (topic, partition), reason) = reasons.min()?;
        Some(format!(
            "{} partitions are not uploaded yet; {topic}/{partition}: {reason}",
            self.0.len()
        ))
    }
}

impl BackupArgs {
    pub(crate) async fn run(self) -> ExitCode {
        let mut output = String::new();
        let result = self.execute(&mut output).await;
        finish(output.as_bytes(), result)
    }

    async fn execute(&self, output: &mut String) -> Result<()> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        let write = |take_over| AdminCommand::WriteManifest { take_over };
        // Finds a wrong bucket or key at once, and brings this broker's topics up to date.
        let first: Backup = call_admin(&mut client, Route::Any, &write(self.take_over)).await?;
        let missing = self
            .wait_for_uploads(&mut client, first.manifest)
            .await?
            .describe();
        let backup = call_admin(&mut client, Route::Any, &write(false)).await?;
        *output = render(&backup, missing.is_none(), self.format.get())?;
        match missing {
            Some(missing) => bail!("the backup is incomplete: {missing}"),
            None => Ok(()),
        }
    }

    async fn wait_for_uploads(&self, client: &mut ClusterClient, request: u64) -> Result<Waiting> {
        let (command, began) = (AdminCommand::Upload { request }, SystemClock.now());
        let mut waiting = Waiting::new(&call_admin(client, Route::Any, &command).await?);
        let mut noted_at = began;
        loop {
            let mut topics = BTreeMap::new();
            for (id, route) in client.every_broker().await? {
                match call_admin::<Uploads>(client, route, &command).await {
                    Ok(mut uploads) => {
                        topics.extend(uploads.topics.drain(..));
                        waiting.update(uploads);
                    }
                    Err(error) if error.is::<crate::TopicError>() => {
                        note(format_args!("broker {id}: {error}"));
                    }
                    Err(error) => bail!("broker {id}: {error}"),
                }
            }
            // A topic may have been deleted.
            waiting
                .0
                .retain(|(topic, _), _| topics.is_empty() || topics.contains_key(topic));
            let now = SystemClock.now();
            if waiting.0.is_empty()
                || now - began >= Duration::from_millis(self.wait.unsigned_abs())
            {
                return Ok(waiting);
            }
            if now >= noted_at + NOTE_INTERVAL {
                waiting.describe().into_iter().for_each(note);
                noted_at = now;
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }
}

fn render(backup: &Backup, is_complete: bool, format: Format) -> Result<String> {
    let untiered = backup.topics.iter().filter(|topic| !topic.tiered);
    let untiered: Vec<_> = untiered.map(|topic| topic.topic.as_str()).collect();
    if !untiered.is_empty() {
        note(format_args!(
            "the records of these topics are not backed up, because they are not tiered: {}",
            untiered.join(", ")
        ));
    }
    if format == Format::Json {
        let mut json = serde_json::to_value(backup)?;
        json.as_object_mut()
            .map(|fields| fields.insert("complete".into(), is_complete.into()));
        return Ok(format!("{json}\n"));
    }
    let mut table = Table::new(["topic", "partition", "start_offset", "end_offset", "bytes"]);
    for topic in &backup.topics {
        for partition in &topic.partitions {
            table.row([
                topic.topic.as_str().into(),
                partition.partition.into(),
                partition.start_offset.into(),
                partition.end_offset.into(),
                Cell::bytes(partition.bytes),
            ]);
        }
    }
    note(format_args!(
        "manifest {} of cluster {} in {} has the topic settings, users, ACLs, group offsets and these records",
        backup.manifest,
        backup.cluster_id,
        backup.url.as_deref().unwrap_or_default(),
    ));
    Ok(table.render(format))
}
