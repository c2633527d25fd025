//! `sq topic`: creates, lists, describes, alters, trims and deletes topics.

mod create;
mod damage;
mod delete;
mod describe;
mod purge;
mod retention;
mod trim;
pub(crate) mod undo;
mod usage;
mod violations;

use std::io::Write;
use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{CreatePartitionsRequest, IncrementalAlterConfigsRequest};
use sq_config::{REPLICATION_FACTOR, UNDO_WINDOW, topic_input};

use super::cluster::{RecoverArgs, SegmentsArgs, UnpinArgs};
use super::cluster_client::{
    Broker, ClusterClient, Route, TopicError, accepted, first, text, topic_name,
};
use super::output::{FormatFlag, note};
use super::{confirm, key_value, several};
use create::CreateTopicArgs;
use damage::SkipDamageArgs;
use describe::DescribeTopicArgs;
pub(crate) use describe::SET_FOR_TOPIC;
pub(crate) use describe::settings;
use trim::TrimArgs;
use {delete::DeleteTopicArgs, purge::PurgeArgs, undo::UndoArgs};

/// The `ConfigResource` type of a topic.
pub(crate) const TOPIC: i8 = 2;

/// The `sq topic` subcommands.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create topics.
    Create(CreateTopicArgs),
    /// List the topics.
    List(Broker),
    /// Show each topic's partitions with their offsets and sizes, its settings and its groups.
    Describe(DescribeTopicArgs),
    /// Delete topics and their records.
    Delete(DeleteTopicArgs),
    /// Add partitions or change settings.
    Alter(AlterTopicArgs),
    /// Delete the records before an offset or a time.
    Trim(TrimArgs),
    /// List the deleted topics and records that can be brought back, or bring them back.
    Undo(UndoArgs),
    /// Erase a topic's deleted records now, so that they can no longer be brought back.
    Purge(PurgeArgs),
    /// List the topics that are outside the cluster's topic policy, with the rules that they break.
    Violations(Broker),
    /// Show each partition's segments with their offsets and replicas.
    Segments(SegmentsArgs),
    /// Hand partitions that a replica list pinned to brokers back to the balancer.
    Unpin(UnpinArgs),
    /// List offline partitions, or bring back those that lost files or all replicas of an open segment.
    Recover(RecoverArgs),
    /// Find the offsets of a partition that no store can serve, and give them up.
    SkipDamage(SkipDamageArgs),
}

impl TopicCommand {
    pub(crate) fn run(self, format: FormatFlag) -> LocalBoxFuture<'static, ExitCode> {
        match self {
            Self::Create(args) => Box::pin(args.run(format)),
            Self::List(broker) => Box::pin(async move {
                let listed = describe::list(&broker, format.get()).await;
                broker.context().finish_with(listed).await
            }),
            Self::Describe(args) => Box::pin(args.run(format)),
            Self::Delete(args) => Box::pin(args.run(format)),
            Self::Alter(args) => Box::pin(args.run()),
            Self::Trim(args) => Box::pin(args.run()),
            Self::Undo(args) => Box::pin(args.run()),
            Self::Purge(args) => Box::pin(args.run()),
            Self::Violations(broker) => Box::pin(async move {
                let listed = violations::list(&broker, format.get()).await;
                broker.context().finish_with(listed).await
            }),
            Self::Segments(args) => Box::pin(args.run()),
            Self::Unpin(args) => Box::pin(args.run()),
            Self::Recover(args) => Box::pin(args.run()),
            Self::SkipDamage(args) => Box::pin(args.run()),
        }
    }
}

/// Arguments of `sq topic alter`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub struct AlterTopicArgs {
    /// Topic name.
    name: String,
    /// New partition count. It can only grow.
    #[arg(short, long, group = "change", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Set a topic setting, such as retention.ms=7d (repeatable).
    #[arg(long, group = "change", value_name = "KEY=VALUE", value_parser = key_value)]
    config: Vec<(String, String)>,
    /// New replication factor.
    #[arg(short, long, group = "change", value_name = "N")]
    replication_factor: Option<u8>,
    /// Reset a topic setting to its default (repeatable).
    #[arg(long, group = "change", value_name = "KEY")]
    delete_config: Vec<String>,
    /// Succeed if the topic does not exist.
    #[arg(long)]
    if_exists: bool,
    /// Check the changes without applying them.
    #[arg(long)]
    validate_only: bool,
    /// Do not ask on a terminal, and go ahead if this makes a deletion final, as a shorter undo window does.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

impl AlterTopicArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        let mut out = Vec::new();
        let result = self.execute(&mut out).await;
        context.finish(&out, result).await
    }

    async fn execute(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        // Validate both changes first, so that a mistake in one does not leave the other applied.
        match self.send(&mut client, true).await {
            Err(error) if self.if_exists && several::is_unknown_topic(&error) => {
                return Ok(write!(
                    out,
                    "{}",
                    self.format.get().missing("topic", &self.name)
                )?);
            }
            validated => validated?,
        }
        let is_undoable = match describe::settings(&self.name, &mut client).await {
            Ok(settings) => self.review(&mut client, &settings).await?,
            // A user may be allowed to alter settings but not to describe them.
            Err(_) if self.has_agreed() || self.config.len() + self.delete_config.len() == 0 => {
                false
            }
            Err(error) => {
                let reason = format!("cannot tell what this would delete: {error}");
                return Err(confirm::needs_yes(reason));
            }
        };
        let verb = if self.validate_only {
            "validated"
        } else {
            self.send(&mut client, false).await?;
            if is_undoable {
                let command = undo::command(&self.broker, &self.name, "");
                note(format_args!(
                    "if that is a mistake, `{command}` brings back what has expired"
                ));
            }
            "altered"
        };
        Ok(write!(out, "{}", self.format.get().done(verb, &self.name))?)
    }

    fn has_agreed(&self) -> bool {
        self.yes || self.validate_only
    }

    /// Warns, asks or fails before the change. Returns whether it expires records that an undo brings back.
    async fn review(
        &self,
        client: &mut ClusterClient,
        settings: &[Setting],
    ) -> anyhow::Result<bool> {
        let (name, deleted) = (&self.name, &self.delete_config);
        for key in deleted.iter().map(|key| topic_input::name(key)) {
            let mut own = settings.iter().filter(|s| s.config_source == SET_FOR_TOPIC);
            if !own.any(|setting| &*setting.name == key) {
                note(format_args!(
                    "warning: --delete-config {key} has no effect, because {name} does not set it"
                ));
            }
        }
        let set = canonical(name, &self.config)?;
        warn_of_crossed_lags(|key| retention::value_after(settings, &set, deleted, key));
        let protection = confirm::protection(client, Some(name)).await;
        let erasure = retention::final_deletion(settings, &set, deleted, &protection);
        match &erasure {
            Some(reason) if self.has_agreed() => note(format_args!("warning: {reason}")),
            Some(reason) => return Err(confirm::needs_yes(reason)),
            None => {}
        }
        if retention::becomes_compacted(settings, &set, deleted) {
            let advice = if self.validate_only {
                ""
            } else {
                "; if that is a mistake, set cleanup.policy back now"
            };
            note(format_args!(
                "warning: compaction keeps only the last record of each key in {name}{advice}"
            ));
        }
        let Some(limits) = retention::new_limits(settings, &set, deleted) else {
            return Ok(false);
        };
        note(format_args!(
            "warning: with this change, retention deletes records of {name} in every partition, by {limits}"
        ));
        if !self.has_agreed() && confirm::is_interactive() {
            confirm::ask(client, &format!("Shorten the retention of {name}")).await?;
        }
        let window = retention::value_after(settings, &set, deleted, UNDO_WINDOW);
        Ok(window.is_some_and(|ms| ms != "0"))
    }

    async fn send(
        &self,
        client: &mut ClusterClient,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        const DELETE: i8 = 1;
        let name = &self.name;
        let edit = |key: &str| AlterableConfig::default().with_name(text(key));
        let config = canonical(name, &self.config)?;
        let set = config
            .iter()
            .map(|(key, value)| edit(key).with_value(Some(text(value))));
        let deleted = self
            .delete_config
            .iter()
            .map(|key| edit(topic_input::name(key)).with_config_operation(DELETE));
        let factor = self
            .replication_factor
            .map(|n| edit(REPLICATION_FACTOR).with_value(Some(n.to_string().into())));
        let edits: Vec<_> = set.chain(factor).chain(deleted).collect();
        if !edits.is_empty() {
            let resource = AlterConfigsResource::default()
                .with_resource_type(TOPIC)
                .with_resource_name(text(name))
                .with_configs(edits);
            let request = IncrementalAlterConfigsRequest::default()
                .with_resources(vec![resource])
                .with_validate_only(validate_only);
            let response = client.call(Route::Controller, 1, &request, |r| {
                r.responses.first().map_or(0, |r| r.error_code)
            });
            let result = first(name, response.await?.responses)?;
            accepted(name, result.error_code, result.error_message.as_deref())?;
        }
        let Some(count) = self.partitions else {
            return Ok(());
        };
        let topic = CreatePartitionsTopic::default()
            .with_name(topic_name(name))
            .with_count(count)
            .with_assignments(None);
        let request = CreatePartitionsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(client.timeout_ms())
            .with_validate_only(validate_only);
        let response = client.call(Route::Controller, 3, &request, |r| {
            r.results.first().map_or(0, |r| r.error_code)
        });
        let result = first(name, response.await?.results)?;
        accepted(name, result.error_code, result.error_message.as_deref())
    }
}

fn warn_of_crossed_lags(value: impl Fn(&str) -> Option<String>) {
    if let Some(warning) = topic_input::crossed_lags(value) {
        note(format_args!("warning: {warning}"));
    }
}

/// Converts units and spellings in `--config`, which brokers do not accept.
fn canonical<'a>(
    topic: &str,
    config: &'a [(String, String)],
) -> Result<Vec<(&'a str, String)>, TopicError> {
    let pairs = config.iter().map(|(key, value)| {
        topic_input::value(key, value).map(|value| (topic_input::name(key), value))
    });
    pairs
        .collect::<Result<_, _>>()
        .map_err(|error| TopicError::Refused {
            topic: topic.to_owned(),
            error: ResponseError::InvalidConfig,
            detail: Some(error.to_string()),
        })
}
