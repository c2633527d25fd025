//! `sq topic list` and `sq topic describe`.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::Args;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use serde_json::json;
use sq_client::explain;
use sq_config::{FORMER_DEFAULT_POLICY, FixedSetting, TopicKey, TopicOverrides, WRITE_CACHING};

use super::TOPIC;
use super::usage::Usage;
use crate::cluster_client::{Broker, ClusterClient, Route, TopicError, accepted, first, text};
use crate::output::{Cell, Format, FormatFlag, Table, note};
use crate::several;

/// The `config_source` of a setting that the topic overrides.
pub(crate) const SET_FOR_TOPIC: i8 = 1;
const FACTOR: &str = "replication.factor";
/// Settings whose defaults matter to a compacted topic.
const COMPACTION: [&str; 4] = [
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
];

pub(super) async fn list(broker: &Broker, format: Format) -> Result<String, TopicError> {
    let mut client = ClusterClient::connect(broker).await?;
    let mut topics = client.metadata(None).await?.topics;
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let (mut plain, mut table) = (String::new(), Table::new(["topic", "partitions"]));
    for topic in topics {
        let name = topic.name.as_deref().map_or("", |name| name.as_str());
        let _ = writeln!(plain, "{name}\t{} partitions", topic.partitions.len());
        table.row([name.into(), topic.partitions.len().into()]);
    }
    Ok(match format {
        Format::Plain => plain,
        _ => table.render(format),
    })
}

/// Arguments of `sq topic describe`.
#[derive(Clone, Debug, Args)]
pub struct DescribeTopicArgs {
    /// Topic names.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<String>,
    /// Print the tables with offsets, sizes and groups to a pipe too.
    #[arg(long)]
    wide: bool,
    /// Succeed if a topic does not exist.
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    broker: Broker,
}

impl DescribeTopicArgs {
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        let (format, mut separator) = (format.get(), "");
        several::run(&self.broker, &self.names, None, async |client, name| {
            let output =
                match describe(name, client, &self.broker.context(), format, self.wide).await {
                    Err(error) if self.if_exists && several::is_unknown_topic(&error) => {
                        return Ok(format.missing("topic", name));
                    }
                    output => format!("{separator}{}", output?),
                };
            separator = if format == Format::Json { "" } else { "\n" };
            Ok(output)
        })
        .await
    }
}

pub(super) async fn describe(
    name: &str,
    client: &mut ClusterClient,
    context: &crate::Context,
    format: Format,
    is_wide: bool,
) -> Result<String, TopicError> {
    let topic = client.topic(name, false).await?;
    let id = topic.topic_id.to_string();
    let settings = settings(name, client).await;
    if settings.as_deref().is_ok_and(is_caching_overruled) {
        note(
            "warning: write.caching has no effect, because flush.messages or flush.ms=0 syncs every write",
        );
    }
    if format == Format::Plain && !is_wide {
        let count = topic.partitions.len();
        let mut plain = format!("topic\t{name}\nid\t{id}\npartitions\t{count}\n");
        plain.extend(topic.partitions.iter().map(partition_line));
        setting_table(&settings?, &mut plain);
        return Ok(plain);
    }
    let settings = match settings {
        Err(TopicError::Refused {
            error: ResponseError::TopicAuthorizationFailed,
            ..
        }) => {
            note("the settings are left out; they need DescribeConfigs on the topic");
            None
        }
        settings => Some(setting_table(&settings?, &mut String::new())),
    };
    let usage = Usage::gather(client, context, name, &topic.partitions).await?;
    let (partitions, groups) = (
        partition_table(&topic.partitions, &usage),
        usage.group_table(),
    );
    if format == Format::Json {
        let object = json!({
            "topic": name, "id": id, "partitions": partitions.json(),
            "settings": settings.as_ref().map(Table::json), "groups": groups.json(),
        });
        return Ok(format!("{object}\n"));
    }
    let mut parts = vec![
        format!("topic {name}, id {id}\n"),
        partitions.render(format),
    ];
    parts.extend(settings.map(|table| table.render(format)));
    parts.extend(usage.has_groups().then(|| groups.render(format)));
    Ok(parts.join("\n"))
}

fn is_caching_overruled(settings: &[DescribeConfigsResourceResult]) -> bool {
    let own = settings.iter().filter(|s| s.config_source == SET_FOR_TOPIC);
    let pairs = own.map(|s| (s.name.as_str(), s.value.as_deref()));
    let pairs = pairs.filter(|(name, _)| *name == WRITE_CACHING || name.starts_with("flush."));
    TopicOverrides::from_pairs(pairs).is_ok_and(|topic| {
        topic.option(WRITE_CACHING) == Some("true") && topic.caching_interval(None).is_none()
    })
}

/// Also appends the lines for a pipe to `plain`.
fn setting_table(settings: &[DescribeConfigsResourceResult], plain: &mut String) -> Table<3> {
    let mut table = Table::new(["key", "value", "source"]);
    let is_compacted = settings.iter().any(|setting| {
        let value = setting.value.as_deref().unwrap_or("");
        setting.name.as_str() == "cleanup.policy" && value.contains("compact")
    });
    for setting in settings {
        let (key, value) = (
            setting.name.as_str(),
            setting.value.as_deref().unwrap_or(""),
        );
        // The broker calls the factor a default, so that mirroring tools do not copy it.
        let is_set = setting.config_source == SET_FOR_TOPIC || key == FACTOR && value != "1";
        let is_listed = is_always_listed(key) || is_compacted && COMPACTION.contains(&key);
        let (source, phrase) = match (is_set, is_listed) {
            (true, _) => ("topic", "set for this topic"),
            _ if setting.documentation.as_deref() == Some(FORMER_DEFAULT_POLICY) => {
                ("inherited", "inherited at creation")
            }
            (false, true) => ("default", "default"),
            (false, false) => continue,
        };
        let _ = writeln!(plain, "{key}={value}\t({phrase})");
        table.row([key.into(), Cell::setting(key, value.into()), source.into()]);
    }
    table
}

/// Most of Kafka's settings have no effect, and are shown only when they are set.
fn is_always_listed(key: &str) -> bool {
    key == FACTOR
        || TopicKey::ALL.iter().any(|own| own.name() == key)
        || FixedSetting::ALL.iter().any(|fixed| fixed.name == key)
}

/// An offline partition has no leader.
fn leader(partition: &MetadataResponsePartition) -> Option<i32> {
    Some(partition.leader_id.0).filter(|id| *id >= 0)
}

fn partition_line(partition: &MetadataResponsePartition) -> String {
    let replicas = partition.replica_nodes.iter().map(|id| id.0.to_string());
    let error = ResponseError::try_from_code(partition.error_code);
    format!(
        "partition {}\tleader {}\treplicas {}{}\n",
        partition.partition_index,
        leader(partition).map_or("none".to_owned(), |id| id.to_string()),
        replicas.collect::<Vec<_>>().join(","),
        error.map_or(String::new(), |error| format!("\t{error}")),
    )
}

fn partition_table(partitions: &[MetadataResponsePartition], usage: &Usage) -> Table<7> {
    let rows = partitions.iter().map(|partition| {
        let index = partition.partition_index;
        let replicas: Vec<_> = partition.replica_nodes.iter().map(|id| id.0).collect();
        let error = ResponseError::try_from_code(partition.error_code);
        [
            index.into(),
            leader(partition).into(),
            replicas.into(),
            usage.starts.get(&index).copied().into(),
            usage.ends.get(&index).copied().into(),
            Cell::bytes(usage.sizes.get(&index).copied()),
            Cell::from(error.map(|error| error.to_string()))
                .readable(|_| error.map(|error| explain(error.code()))),
        ]
    });
    let header = [
        "partition",
        "leader",
        "replicas",
        "start_offset",
        "end_offset",
        "size_bytes",
        "error",
    ];
    Table::new(header).with_rows(rows)
}

pub(crate) async fn settings(
    name: &str,
    client: &mut ClusterClient,
) -> Result<Vec<DescribeConfigsResourceResult>, TopicError> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(text(name))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true)
        .with_include_documentation(client.highest::<DescribeConfigsRequest>() >= Some(3));
    let response = client.call(Route::Any, 4, &request, |r| {
        r.results.first().map_or(0, |r| r.error_code)
    });
    let result = first(name, response.await?.results)?;
    accepted(name, result.error_code, result.error_message.as_deref())?;
    let mut settings = result.configs;
    settings.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(settings)
}
