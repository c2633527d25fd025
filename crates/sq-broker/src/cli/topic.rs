//! `sq topic`: creates, lists, describes, alters and deletes topics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write;
use std::process::ExitCode;

use clap::{ArgGroup, Args, Subcommand};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    IncrementalAlterConfigsRequest,
};

use super::cluster_client::{
    Broker, ClusterClient, Route, TopicError, accepted, first, text, topic_name,
};
use super::{finish, key_value};
use crate::config::REPLICATION_FACTOR;

/// The `ConfigResource` type of a topic.
const TOPIC: i8 = 2;

/// The `sq topic` subcommands, except [`alter`](AlterTopicArgs).
#[derive(Clone, Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic.
    Create {
        /// Topic name: letters, digits, dots, hyphens and underscores.
        name: String,
        /// Partition count [default: the broker's].
        #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
        partitions: Option<i32>,
        /// Set a topic setting (repeatable).
        #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
        config: Vec<(String, String)>,
        /// Connection options.
        #[command(flatten)]
        broker: Broker,
    },
    /// List the topics.
    List {
        /// Connection options.
        #[command(flatten)]
        broker: Broker,
    },
    /// Show a topic's partitions and settings.
    Describe {
        /// The topic.
        name: String,
        /// Connection options.
        #[command(flatten)]
        broker: Broker,
    },
    /// Delete a topic and its records.
    Delete {
        /// The topic.
        name: String,
        /// Connection options.
        #[command(flatten)]
        broker: Broker,
    },
}

impl TopicCommand {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let mut out = Vec::new();
        let result = self.execute(&mut out).await;
        finish(&out, result)
    }

    /// Runs the command, writing its output to `out`.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn execute(self, out: &mut impl Write) -> Result<(), TopicError> {
        match self {
            Self::Create {
                name,
                partitions,
                config,
                broker,
            } => {
                create(&name, partitions, &config, &broker).await?;
                writeln!(out, "created {name}")?;
            }
            Self::List { broker } => {
                let mut client = ClusterClient::connect(&broker).await?;
                let mut topics = client.metadata(None).await?.topics;
                topics.sort_by(|a, b| a.name.cmp(&b.name));
                for topic in topics {
                    let name = topic.name.as_deref().map_or("", |name| name.as_str());
                    writeln!(out, "{name}\t{} partitions", topic.partitions.len())?;
                }
            }
            Self::Describe { name, broker } => describe(&name, &broker, out).await?,
            Self::Delete { name, broker } => {
                delete(&name, &broker).await?;
                writeln!(out, "deleted {name}")?;
            }
        }
        Ok(())
    }
}

/// Arguments of `sq topic alter`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub struct AlterTopicArgs {
    /// Topic name.
    name: String,
    /// New partition count. It can only grow.
    #[arg(long, group = "change", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Set a topic setting (repeatable).
    #[arg(long, group = "change", value_name = "KEY=VALUE", value_parser = key_value)]
    config: Vec<(String, String)>,
    /// New replication factor.
    #[arg(long, group = "change", value_name = "N")]
    replication_factor: Option<u8>,
    /// Reset a topic setting to its default (repeatable).
    #[arg(long, group = "change", value_name = "KEY")]
    delete_config: Vec<String>,
    /// Check the changes without applying them.
    #[arg(long)]
    validate_only: bool,
    #[command(flatten)]
    broker: Broker,
}

impl AlterTopicArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let mut out = Vec::new();
        let result = self.execute(&mut out).await;
        finish(&out, result)
    }

    async fn execute(&self, out: &mut impl Write) -> Result<(), TopicError> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        // Validate both changes first, so that a mistake in one does not leave the other applied.
        self.send(&mut client, true).await?;
        if self.validate_only {
            return Ok(writeln!(out, "validated {}", self.name)?);
        }
        self.send(&mut client, false).await?;
        Ok(writeln!(out, "altered {}", self.name)?)
    }

    async fn send(
        &self,
        client: &mut ClusterClient,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        const DELETE: i8 = 1;
        let name = &self.name;
        let edit = |key: &str| AlterableConfig::default().with_name(text(key));
        let set = self
            .config
            .iter()
            .map(|(key, value)| edit(key).with_value(Some(text(value))));
        let deleted = self
            .delete_config
            .iter()
            .map(|key| edit(key).with_config_operation(DELETE));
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

async fn create(
    name: &str,
    partitions: Option<i32>,
    config: &[(String, String)],
    broker: &Broker,
) -> Result<(), TopicError> {
    let mut client = ClusterClient::connect(broker).await?;
    let configs = config.iter().map(|(key, value)| {
        CreatableTopicConfig::default()
            .with_name(text(key))
            .with_value(Some(text(value)))
    });
    let topic = CreatableTopic::default()
        .with_name(topic_name(name))
        .with_num_partitions(partitions.unwrap_or(-1))
        .with_replication_factor(-1)
        .with_configs(configs.collect());
    let request = CreateTopicsRequest::default()
        .with_topics(vec![topic])
        .with_timeout_ms(client.timeout_ms());
    let response = client.call(Route::Controller, 7, &request, |r| {
        r.topics.first().map_or(0, |r| r.error_code)
    });
    let results = response.await?.topics.into_iter();
    let result = first(name, results.filter(|topic| topic.name.as_str() == name))?;
    accepted(name, result.error_code, result.error_message.as_deref())
}

async fn delete(name: &str, broker: &Broker) -> Result<(), TopicError> {
    let mut client = ClusterClient::connect(broker).await?;
    // Version 6 has the one field, those before it the other; each version drops what it lacks.
    let request = DeleteTopicsRequest::default().with_timeout_ms(client.timeout_ms());
    let request = if client
        .highest::<DeleteTopicsRequest>()
        .is_some_and(|version| version >= 6)
    {
        let topic = DeleteTopicState::default().with_name(Some(topic_name(name)));
        request.with_topics(vec![topic])
    } else {
        request.with_topic_names(vec![topic_name(name)])
    };
    let response = client.call(Route::Controller, 6, &request, |r| {
        r.responses.first().map_or(0, |r| r.error_code)
    });
    let results = response.await?.responses.into_iter();
    let result = first(
        name,
        results.filter(|topic| topic.name == Some(topic_name(name))),
    )?;
    accepted(name, result.error_code, result.error_message.as_deref())
}

async fn describe(name: &str, broker: &Broker, out: &mut impl Write) -> Result<(), TopicError> {
    let mut client = ClusterClient::connect(broker).await?;
    let topic = client.topic(name, false).await?;
    writeln!(
        out,
        "topic\t{name}\nid\t{}\npartitions\t{}",
        topic.topic_id,
        topic.partitions.len()
    )?;
    for partition in &topic.partitions {
        let replicas: Vec<_> = partition
            .replica_nodes
            .iter()
            .map(|id| id.0.to_string())
            .collect();
        // There is none where the partition's log can't be opened.
        let leader = match partition.leader_id.0 {
            ..0 => "none".to_owned(),
            id => id.to_string(),
        };
        let mut line = format!("partition {}\tleader {leader}", partition.partition_index);
        let _ = write!(line, "\treplicas {}", replicas.join(","));
        if let Some(error) = ResponseError::try_from_code(partition.error_code) {
            let _ = write!(line, "\t{error}");
        }
        writeln!(out, "{line}")?;
    }
    for (key, (value, source)) in settings(name, &mut client).await? {
        writeln!(out, "{key}={value}\t({source})")?;
    }
    Ok(())
}

/// A topic's settings by name: the value, and where it comes from.
async fn settings(
    name: &str,
    client: &mut ClusterClient,
) -> Result<BTreeMap<String, (String, &'static str)>, TopicError> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(text(name))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = client.call(Route::Any, 4, &request, |r| {
        r.results.first().map_or(0, |r| r.error_code)
    });
    let result = first(name, response.await?.results)?;
    accepted(name, result.error_code, result.error_message.as_deref())?;
    let entry = |config: DescribeConfigsResourceResult| {
        let value = config
            .value
            .map_or_else(String::new, |value| value.to_string());
        let source = if config.config_source == 1 {
            "set for this topic"
        } else {
            "default"
        };
        (config.name.to_string(), (value, source))
    };
    Ok(result.configs.into_iter().map(entry).collect())
}
