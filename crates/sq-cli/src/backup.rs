//! `sq backup`: compares the brokers' buckets, has every leader upload what it has acknowledged and
//! check its objects, and then writes a manifest.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use sq_protocol::admin::backup::{
    Backup, BucketStatus, Standing, TakeOver, TakeOverCheck, UploadStatus, Uploads,
};
use sq_protocol::admin::cluster::{AdminCommand, admin};
use sq_protocol::admin::command::Command;
use sq_sim::{Clock, SystemClock};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::flags;
use crate::output::{Cell, Format, FormatFlag, Table, note};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `sq backup`.
#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    /// How long to wait for the uploads. What is uploaded by then is backed up.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = flags::duration_ms)]
    wait: i64,
    /// Also read back and check every object. This goes on past --wait for as long as it advances.
    #[arg(long)]
    verify: bool,
    /// Use the bucket although it is another than before, or another copy of this cluster has used it.
    /// Fails if that would lose records. Implies --verify.
    #[arg(long)]
    take_over: bool,
    /// With --take-over, give up the records that only another copy of this cluster has uploaded, and those whose objects are
    /// missing.
    #[arg(long, requires = "take_over")]
    accept_data_loss: bool,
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

    /// Forgets the partitions of other topics than `topics`.
    fn keep(&mut self, topics: &BTreeMap<String, u32>) {
        self.0.retain(|(topic, _), _| topics.contains_key(topic));
    }

    /// Takes out the partitions that have no leader, or whose upload fails.
    fn take_stuck(&mut self) -> Self {
        let is_going = |status: &UploadStatus| status.error.is_none() && status.lost.is_empty();
        let stuck = self
            .0
            .extract_if(.., |_, status| !status.as_ref().is_some_and(is_going));
        Self(stuck.collect())
    }

    /// The objects that cannot be uploaded again.
    fn lost(&self) -> impl Iterator<Item = &String> {
        self.0.values().flatten().flat_map(|status| &status.lost)
    }

    /// Whether waiting longer would change nothing.
    fn is_settled(&self) -> bool {
        let is_lost = |status: &UploadStatus| !status.is_checking && !status.lost.is_empty();
        self.0
            .values()
            .all(|status| status.as_ref().is_some_and(is_lost))
    }

    /// Describes the partition that is most likely to be stuck.
    fn describe(&self) -> Option<String> {
        let reasons = self.0.iter().map(|(key, status)| match status {
            Some(UploadStatus {
                error: Some(error), ..
            }) => (0, key, error.as_str()),
            None => (1, key, "no leader has answered"),
            Some(status) if status.is_checking => (3, key, "its objects are being checked"),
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
        let context = self.broker.context();
        let mut output = String::new();
        let result = self.execute(&mut output).await;
        context.finish(output.as_bytes(), result).await
    }

    async fn execute(&self, output: &mut String) -> Result<()> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        let standing = compare_buckets(&mut client).await?;
        ensure!(
            standing.may_write() || self.take_over,
            "{}; {}",
            standing.cause(),
            standing.remedy()
        );
        // Brings this broker's topics up to date.
        let first = if self.take_over {
            self.take_over(&mut client).await?
        } else {
            self.write_manifest(&mut client).await?
        };
        let waiting = self.wait_for_uploads(&mut client, first.manifest).await?;
        waiting
            .lost()
            .for_each(|line| self.broker.context().note(line));
        let missing = waiting.describe();
        // Twice, so that one damaged manifest costs nothing.
        self.write_manifest(&mut client).await?;
        let backup = self.write_manifest(&mut client).await?;
        if compare_buckets(&mut client).await? == Standing::Contested {
            let standing = Standing::Contested;
            self.broker
                .context()
                .note(format_args!("{}; {}", standing.cause(), standing.remedy()));
        }
        *output = render(&backup, missing.is_none(), self.format.get())?;
        match missing {
            Some(missing) => bail!("the backup is incomplete: {missing}"),
            None => Ok(()),
        }
    }

    /// Has every leader compare the bucket with its records, and then one broker claim it.
    async fn take_over(&self, client: &mut ClusterClient) -> Result<Backup> {
        let (mut check, mut able) = (TakeOverCheck::default(), None);
        if self.accept_data_loss {
            able = Some((Route::Any, TakeOver::AcceptDataLoss));
        } else {
            for (id, route) in client.every_broker().await? {
                match self.call(client, route, &admin::CheckTakeOver {}).await {
                    Ok(found) => {
                        check.merge(found);
                        able = Some((route, TakeOver::Compared(check.compared)));
                    }
                    // The take-over fails if this broker had anything to compare.
                    Err(error) if error.is::<crate::TopicError>() => {
                        self.broker.context().note(format_args!(
                            "broker {id} has not compared its records: {error}"
                        ));
                    }
                    Err(error) => return Err(error),
                }
            }
            check.require_no_loss()?;
        }
        let (route, grounds) = able.context("no broker has checked that a take-over loses no records; raise --wait, or stop the brokers and use `sq restore`. --accept-data-loss skips the check")?;
        self.call(client, route, &admin::TakeOver { grounds }).await
    }

    async fn write_manifest(&self, client: &mut ClusterClient) -> Result<Backup> {
        let command = admin::WriteManifest { take_over: false };
        self.call(client, Route::Any, &command).await
    }

    /// The command's requests share a slow link with the uploads, so it may take as long as they may.
    async fn call<C: Command<Set = AdminCommand>>(
        &self,
        client: &mut ClusterClient,
        route: Route<'_>,
        command: &C,
    ) -> Result<C::Response> {
        client.patience = Duration::from_millis(self.wait.unsigned_abs());
        let answer = call_admin(client, route, command).await;
        client.patience = Duration::ZERO;
        answer
    }

    /// Asks one broker how far it is.
    async fn ask(
        &self,
        client: &mut ClusterClient,
        route: Route<'_>,
        request: u64,
    ) -> Result<Uploads> {
        if self.verify || self.take_over {
            return call_admin(client, route, &admin::Verify { request }).await;
        }
        call_admin(client, route, &admin::Upload { request }).await
    }

    async fn wait_for_uploads(&self, client: &mut ClusterClient, request: u64) -> Result<Waiting> {
        let first = self.ask(client, Route::Any, request).await?;
        let mut waiting = Waiting::new(&first);
        let mut deleted = Waiting::new(&first.deleted.unwrap_or_default());
        let (mut advanced_at, mut noted_at) = (SystemClock.now(), SystemClock.now());
        // What each broker had read back at first, and has now.
        let mut verified = BTreeMap::new();
        loop {
            let (mut topics, mut deleted_topics) = (BTreeMap::new(), BTreeMap::new());
            for (id, route) in client.every_broker().await? {
                let mut uploads = match self.ask(client, route, request).await {
                    Ok(uploads) => uploads,
                    Err(error) if error.is::<crate::TopicError>() => {
                        self.broker
                            .context()
                            .note(format_args!("broker {id}: {error}"));
                        continue;
                    }
                    Err(error) => bail!("broker {id}: {error}"),
                };
                let bytes = uploads.verified_bytes;
                let (_, last) = verified.entry(id).or_insert((bytes, bytes));
                if std::mem::replace(last, bytes) != bytes && (self.verify || self.take_over) {
                    advanced_at = SystemClock.now();
                }
                topics.extend(uploads.topics.drain(..));
                if let Some(mut uploads) = uploads.deleted.take() {
                    deleted_topics.extend(uploads.topics.drain(..));
                    deleted.update(*uploads);
                }
                waiting.update(uploads);
            }
            // A topic may have been deleted or released.
            if !topics.is_empty() {
                waiting.keep(&topics);
                deleted.keep(&deleted_topics);
            }
            let now = SystemClock.now();
            let is_over = waiting.is_settled() && deleted.is_settled()
                || now - advanced_at >= Duration::from_millis(self.wait.unsigned_abs());
            if is_over || now >= noted_at + NOTE_INTERVAL {
                // A topic may have been deleted because it is broken, so it must not fail the backup.
                let left_out = if is_over {
                    std::mem::take(&mut deleted)
                } else {
                    deleted.take_stuck()
                };
                if let Some(reason) = left_out.describe() {
                    self.broker.context().note(format_args!(
                        "warning: the backup lacks records of deleted topics: {reason}"
                    ));
                }
                let read = verified
                    .values()
                    .filter_map(|(first, last)| last.checked_sub(*first));
                if let bytes @ 1.. = read.sum::<u64>() {
                    note(format_args!(
                        "read back {}",
                        Cell::bytes(bytes).text(Format::Terminal)
                    ));
                }
                if is_over {
                    return Ok(waiting);
                }
                waiting
                    .describe()
                    .or_else(|| deleted.describe())
                    .into_iter()
                    .for_each(|line| self.broker.context().note(line));
                noted_at = now;
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }
}

/// What the brokers find in their bucket. Fails unless that is the same bucket.
async fn compare_buckets(client: &mut ClusterClient) -> Result<Standing> {
    let mut found = Vec::new();
    for (id, route) in client.every_broker().await? {
        match call_admin(client, route, &admin::CheckBucket {}).await {
            Ok(status) => found.push((id, status)),
            // A broker that is down is checked when it next uses the bucket.
            Err(error) if error.is::<crate::TopicError>() => {}
            Err(error) => bail!("broker {id}: {error}"),
        }
    }
    agree(&found)
}

fn agree(found: &[(i32, BucketStatus)]) -> Result<Standing> {
    let all = || found.iter().map(|(_, status)| status);
    let Some(refused) = all().find(|status| !status.standing.may_write()) else {
        let is_contested = all().any(|status| status.standing == Standing::Contested);
        return Ok(if is_contested {
            Standing::Contested
        } else {
            Standing::Own
        });
    };
    let is_alike = |other: &BucketStatus| {
        (&other.location, other.standing) == (&refused.location, refused.standing)
    };
    let lines = found
        .iter()
        .map(|(id, BucketStatus { location, standing })| {
            format!(
                "\n  broker {id}, {}: {}",
                location.escape_debug(),
                standing.cause()
            )
        });
    ensure!(
        all().all(is_alike),
        "the brokers do not use the same bucket; give them all the same remote.url, and restart those that change:{}",
        lines.collect::<String>()
    );
    Ok(refused.standing)
}

fn render(backup: &Backup, is_complete: bool, format: Format) -> Result<String> {
    let untiered = backup.topics.iter().filter(|topic| !topic.tiered);
    let untiered: Vec<_> = untiered.map(|topic| topic.topic.as_str()).collect();
    if !untiered.is_empty() {
        note(format_args!(
            "new records of these topics are not backed up, because they are not tiered: {}",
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

#[test]
fn a_take_over_is_possible_only_if_every_broker_finds_the_same() {
    let of = |brokers: [(&str, Standing); 2]| {
        let status = |(location, standing): (&str, _)| {
            (
                1,
                BucketStatus {
                    location: location.into(),
                    standing,
                },
            )
        };
        agree(&brokers.map(status)).map_err(|error| error.to_string())
    };
    let (own, foreign) = (Standing::Own, Standing::Foreign);
    assert_eq!(of([("/mnt/a", own), ("/srv/a", own)]), Ok(own));
    assert_eq!(of([("a", foreign), ("a", foreign)]), Ok(foreign));
    for split in [
        [("a", own), ("a", foreign)],
        [("a", foreign), ("b", foreign)],
    ] {
        let error = of(split).unwrap_err();
        assert!(error.contains("same remote.url") && !error.contains("take-over"));
    }
}
