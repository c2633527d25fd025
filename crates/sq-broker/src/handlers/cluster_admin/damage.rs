//! The commands behind `sq topic skip-damage`, and `sq topic trim` for a compacted topic.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use futures_util::future::BoxFuture;
use sq_meta::Cause;
use sq_partition::{DeleteTo, Partition, Unavailable};
use sq_protocol::admin::cluster::ClusterAdminResponse;
use sq_protocol::admin::command::Command;
use sq_protocol::admin::damage::{DamageCommand, damage_command};
use sq_protocol::admin::failure::Failure;

use crate::broker::Broker;
use crate::compaction::damage::Uploader;
use crate::tiering::Tiering;
use crate::topics::Topic;

pub(super) async fn execute(this: &Broker, command: DamageCommand) -> Result<ClusterAdminResponse> {
    match command {
        DamageCommand::Skip(request) => {
            let (topic, partition) = find_led(this, &request.topic, request.partition)?;
            let id = partition.archive().ok_or_else(Failure::not_leader)?.view.id;
            this.meta
                .applied()
                .check_may_lose(id.topic)
                .map_err(anyhow::Error::msg)?;
            let uploader = this.tiering.clone().map(|tiering| {
                Arc::new(Objects {
                    tiering,
                    topic,
                    partition,
                }) as _
            });
            let report = this
                .compaction
                .damage
                .ask(id, request, uploader, this.clock.now());
            report.map(damage_command::Skip::reply)
        }
        DamageCommand::Trim {
            topic,
            partition,
            offset,
        } => {
            let (topic, partition) = find_led(this, &topic, partition)?;
            this.topics
                .policy()
                .check_trim(topic.record.name.as_str())?;
            topic.check_writable().map_err(anyhow::Error::msg)?;
            let start = partition
                .hide_records(DeleteTo::Offset(offset), Cause::Request)
                .await?;
            tracing::info!(id = %partition.id(), start, "trimmed a partition");
            Ok(damage_command::Trim::reply(start))
        }
    }
}

fn find_led(this: &Broker, name: &str, index: i32) -> Result<(Arc<Topic>, Partition)> {
    let topics = this.topics.current();
    let topic = topics.by_name(name).context("no such topic")?;
    let partition = topic.partition(index).context("no such partition")?;
    match partition.try_readable() {
        Ok(_) => Ok((Arc::clone(topic), partition.clone())),
        Err(why @ Unavailable::Failed(_)) => bail!(why),
        Err(_) => bail!(Failure::not_leader()),
    }
}

#[derive(Debug)]
struct Objects {
    tiering: Arc<Tiering>,
    topic: Arc<Topic>,
    partition: Partition,
}

impl Uploader for Objects {
    fn check_bucket(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.tiering.check_writer().await })
    }

    fn give_up<'a>(&'a self, damaged: &'a [Range<u64>]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.tiering
                .give_up_damage(&self.topic, &self.partition, damaged)
                .await
        })
    }
}
