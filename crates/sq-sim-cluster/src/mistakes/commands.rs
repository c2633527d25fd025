//! The operator's commands, each of which may be run twice.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use sq_protocol::admin::backup::{Backup, TakeOver, TakeOverCheck, Uploads};
use sq_protocol::admin::cluster::AdminCommand;
use sq_protocol::admin::damage::{DamageCommand, DamageReport, SkipDamage};
use sq_protocol::admin::restore::{PointFilter, Progress, RestoreCommand, TopicRestore};
use sq_protocol::admin::undo::{UndoCommand, UndoRequest, Undone};
use sq_sim::Clock;

use super::brokers::{BACKOFF, Brokers};
use super::ledger::{Excused, LOG, TABLE};
use super::operator::Operator;
use crate::client::TopicPartition;
use crate::host::Turmoil;
use crate::trace::now;

#[derive(Debug)]
pub(super) enum Command {
    Create(TopicPartition),
    Delete(TopicPartition),
    Alter(TopicPartition, &'static str, String),
    Trim(TopicPartition, i64),
    Grow(TopicPartition, i32),
    Backup {
        take_over: bool,
    },
    /// A take-over that gives up what another copy of the cluster has uploaded.
    AcceptDataLoss,
    /// Brings a deleted topic back from the newest manifest that has it.
    Restore(TopicPartition),
    /// Brings back a deleted topic, or else its deleted records.
    Undo(TopicPartition),
    /// The brokers may refuse it.
    Admin(AdminCommand),
}

impl Command {
    async fn execute(&self, brokers: &mut Brokers, shape: (i16, u32)) -> Result<()> {
        match self {
            Self::Create(partition) => create(brokers, *partition, shape).await,
            Self::Delete(topic) => brokers.retry(async |c| c.delete_topic(*topic).await).await,
            Self::Alter(topic, key, value) => {
                brokers
                    .retry(async |c| c.alter_topic(*topic, key, value).await)
                    .await
            }
            // Kafka's request is refused for a compacted topic.
            Self::Trim(TABLE, offset) => {
                let command = AdminCommand::Damage(DamageCommand::Trim {
                    topic: TABLE.topic.to_owned(),
                    partition: TABLE.index,
                    offset: offset.cast_unsigned(),
                });
                brokers
                    .retry(async |c| c.admin(&command).await?.result::<u64>())
                    .await
                    .map(drop)
            }
            Self::Undo(topic) => undo(brokers, topic.topic).await,
            Self::Trim(partition, offset) => {
                brokers
                    .retry(async |c| c.delete_records(*partition, *offset).await)
                    .await
            }
            Self::Grow(topic, count) => {
                brokers
                    .retry(async |c| c.create_partitions(*topic, *count).await)
                    .await
            }
            Self::Backup { take_over } => back_up(brokers, *take_over).await,
            Self::AcceptDataLoss => {
                let command = AdminCommand::TakeOver(TakeOver::AcceptDataLoss);
                brokers
                    .retry(async |c| c.admin(&command).await?.result::<Backup>())
                    .await
                    .map(drop)
            }
            Self::Restore(topic) => restore(brokers, topic.topic).await,
            Self::Admin(command) => {
                let answer = brokers.retry(async |c| c.admin(command).await).await?;
                tracing::info!("the answer is {answer:?}");
                Ok(())
            }
        }
    }
}

/// The topic inherits its retention, which is what a lost setting puts at risk.
async fn create(
    brokers: &mut Brokers,
    partition: TopicPartition,
    (factor, segment_bytes): (i16, u32),
) -> Result<()> {
    let mut configs = vec![("segment.bytes", segment_bytes.to_string())];
    if partition == TABLE {
        configs.extend([
            ("cleanup.policy", "compact".to_owned()),
            ("min.cleanable.dirty.ratio", "0.001".to_owned()),
            ("max.compaction.lag.ms", "1500".to_owned()),
        ]);
    }
    let name = partition.topic;
    brokers
        .retry(async |c| c.create_topic_with(name, 1, factor, &configs).await)
        .await
}

/// Does what `sq backup --take-over` does first, until it succeeds.
async fn take_bucket(brokers: &mut Brokers) -> Result<Backup> {
    let deadline = now() + brokers.patience;
    loop {
        let mut check = TakeOverCheck::default();
        for client in brokers.running() {
            let answer = client.admin(&AdminCommand::CheckTakeOver).await;
            let found = answer.and_then(|answer| answer.result::<TakeOverCheck>());
            check.merge(found.unwrap_or_default());
        }
        let command = AdminCommand::TakeOver(TakeOver::Compared(check.compared));
        let taken = brokers
            .any(async |c| c.admin(&command).await?.result::<Backup>())
            .await;
        if taken.is_ok() || now() >= deadline {
            return taken.with_context(|| format!("{check:?}"));
        }
        Turmoil.sleep(BACKOFF).await;
    }
}

/// Does what `sq backup` does.
async fn back_up(brokers: &mut Brokers, take_over: bool) -> Result<()> {
    let write = async |brokers: &mut Brokers| {
        let command = AdminCommand::WriteManifest { take_over: false };
        brokers
            .retry(async |c| c.admin(&command).await?.result::<Backup>())
            .await
    };
    let request = if take_over {
        take_bucket(brokers).await?.manifest
    } else {
        write(brokers).await?.manifest
    };
    let command = if take_over {
        AdminCommand::Verify { request }
    } else {
        AdminCommand::Upload { request }
    };
    let (deadline, mut wanted, mut done) = (now() + brokers.patience, 0, BTreeSet::new());
    let mut error = None;
    while wanted == 0 || done.len() < wanted {
        ensure!(now() < deadline, "the uploads did not finish: {error:?}");
        for client in brokers.running() {
            let answer = client.admin(&command).await;
            let Ok(uploads) = answer.and_then(|answer| answer.result::<Uploads>()) else {
                continue;
            };
            wanted = uploads
                .topics
                .iter()
                .map(|(_, count)| *count as usize)
                .sum();
            for status in uploads.led {
                if status.uploaded >= status.acknowledged {
                    done.insert((status.topic, status.partition));
                }
                error = status.error.or(error);
            }
        }
        Turmoil.sleep(BACKOFF).await;
    }
    write(brokers).await?;
    write(brokers).await.map(drop)
}

/// Does what `sq restore --topic` does.
async fn restore(brokers: &mut Brokers, topic: &str) -> Result<()> {
    let start = AdminCommand::Restore(RestoreCommand::Start(TopicRestore {
        source: PointFilter {
            topic: Some(topic.to_owned()),
            ..PointFilter::default()
        },
        name: topic.to_owned(),
        allows_missing: false,
    }));
    let restored = brokers.retry(async |client| {
        let id = client.admin(&start).await?.result()?;
        let poll = AdminCommand::Restore(RestoreCommand::Poll { id });
        loop {
            match client.admin(&poll).await?.result()? {
                Progress::Done(_) => return Ok(()),
                Progress::Failed(reason) if reason.contains("already exists") => return Ok(()),
                Progress::Failed(reason) => bail!(reason),
                _ => Turmoil.sleep(BACKOFF).await,
            }
        }
    });
    restored.await
}

/// Does what `sq topic undo --yes` does. A repeat finds nothing to undo.
async fn undo(brokers: &mut Brokers, topic: &str) -> Result<()> {
    let command = AdminCommand::Undo(UndoCommand::Restore(UndoRequest {
        topic: topic.to_owned(),
        ..UndoRequest::default()
    }));
    let undone =
        brokers.retry(
            async |client| match client.admin(&command).await?.result::<Undone>() {
                Err(error) if error.to_string().starts_with("nothing of") => Ok(()),
                outcome => outcome.map(drop),
            },
        );
    undone.await
}

/// Does what `sq topic skip-damage --yes --drop-in-doubt` does, and returns the dropped offsets.
async fn skip_damage(brokers: &mut Brokers, partition: TopicPartition) -> Result<Vec<Range<u64>>> {
    let command = AdminCommand::Damage(DamageCommand::Skip(SkipDamage {
        id: Turmoil.wall_ms(),
        topic: partition.topic.to_owned(),
        partition: partition.index,
        offsets: 0..u64::MAX,
        dry_run: false,
        drops_in_doubt: true,
    }));
    let skipped = brokers.retry(async |client| {
        let report: DamageReport = client.admin(&command).await?.result()?;
        ensure!(report.is_done, "the check is at {:?}", report.checked);
        Ok([report.damaged, report.in_doubt].concat())
    });
    skipped.await
}

impl Operator {
    /// Gives up a topic's damaged offsets. Only the records that `may_go` can be among them.
    pub(super) fn skip_damage(
        &mut self,
        partition: TopicPartition,
        may_go: impl Fn(i64) -> bool,
    ) -> Result<()> {
        for _ in 0..=u8::from(self.repeats) {
            let skipped = self.client(async move |mut b| skip_damage(&mut b, partition).await);
            let skipped = skipped.context("liveness: skip-damage failed")?;
            tracing::info!("gave up {skipped:?} of {partition}");
            for offset in skipped.into_iter().flatten().map(u64::cast_signed) {
                let was_needed = self.ledger.borrow_mut().give_up(partition, offset);
                ensure!(
                    !was_needed || may_go(offset),
                    "safety: the intact record at {partition}:{offset} was given up"
                );
            }
        }
        Ok(())
    }

    /// Runs a command, which must succeed. A repeat follows it, or overlaps it.
    pub(super) fn run(&mut self, command: Command) -> Result<()> {
        tracing::info!(repeats = self.repeats, "running {command:?}");
        match command {
            Command::Trim(partition, offset) => self.ledger.borrow_mut().trim(partition, offset),
            Command::Delete(partition) => self.ledger.borrow_mut().delete(partition),
            _ => {}
        }
        let mut hosts = self.machines(self.hosts.clone());
        hosts.rotate_left(self.rng.random_range(0..self.hosts.len()));
        let (mut second, repeats) = (Brokers::new(&hosts), self.repeats);
        let delay = Duration::from_millis(1 << self.rng.random_range(0..10));
        let segment_bytes = 1024 << (2 * self.rng.random_range(0..3));
        let shape = (i16::try_from(hosts.len().min(3))?, segment_bytes);
        self.client(async move |mut first| {
            let repeat = async {
                if repeats {
                    Turmoil.sleep(delay).await;
                    command.execute(&mut second, shape).await?;
                }
                Ok(())
            };
            let (first, second) = tokio::join!(biased; command.execute(&mut first, shape), repeat);
            first
                .and(second)
                .with_context(|| format!("liveness: {command:?} failed"))
        })
    }
}

/// Runs a series of commands on healthy brokers, each of them twice.
pub(super) fn repeat(operator: &mut Operator) -> Result<()> {
    operator.repeats = true;
    operator.begin()?;
    if operator.is_tiered() {
        operator.set_local_retention(Some(Duration::from_millis(500)))?;
    }
    for count in 2..7 {
        for command in choose(operator, count) {
            operator.run(command)?;
        }
        operator.write()?;
    }
    operator.skip_damage(TABLE, |_| false)?;
    operator.read(Excused::NONE)
}

/// The wrong topic is deleted, and restored from the bucket.
pub(super) fn delete_topic(operator: &mut Operator) -> Result<()> {
    operator.begin()?;
    if operator.rng.random() {
        operator.evict()?;
    }
    operator.run(Command::Backup { take_over: false })?;
    let topic = if operator.rng.random() { LOG } else { TABLE };
    // The ledger keeps the records, because they must return.
    let ledger = std::mem::take(&mut operator.ledger);
    operator.run(Command::Delete(topic))?;
    operator.ledger = ledger;
    operator.run(Command::Restore(topic))
}

fn choose(operator: &mut Operator, count: i32) -> Vec<Command> {
    let (is_tiered, rng) = (operator.is_tiered(), &mut operator.rng);
    let (partition, broker) = (
        if rng.random() { LOG } else { TABLE },
        rng.random_range(1..=3),
    );
    let admin = |commands: Vec<_>| commands.into_iter().map(Command::Admin).collect();
    match rng.random_range(0..9) {
        0 => vec![Command::Create(partition)],
        1 => vec![Command::Delete(partition), Command::Create(partition)],
        2 => vec![Command::Grow(partition, count)],
        3 => admin(vec![AdminCommand::Recover {
            topic: partition.topic.to_owned(),
            partition: 0,
            dry_run: false,
        }]),
        4 => admin(vec![
            AdminCommand::PauseBalancing {
                paused: rng.random(),
            },
            AdminCommand::Drain {
                broker,
                cancel: false,
            },
            AdminCommand::Decommission {
                broker,
                force: false,
            },
            AdminCommand::Drain {
                broker,
                cancel: true,
            },
        ]),
        5 | 6 if is_tiered => vec![Command::Backup {
            take_over: rng.random(),
        }],
        _ => {
            let ledger = operator.ledger.borrow();
            let offset = rng.random_range(ledger.start(LOG)..ledger.end(LOG));
            vec![Command::Trim(LOG, offset)]
        }
    }
}
