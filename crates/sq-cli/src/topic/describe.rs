//! `sq topic list` and `sq topic describe`.

use std::fmt::Write as _;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use serde_json::json;
use sq_config::{FixedSetting, TopicKey};

use super::TOPIC;
use crate::cluster_client::{Broker, ClusterClient, Route, TopicError, accepted, first, text};
use crate::output::{Cell, Format, Table};

/// The `config_source` of a setting that the topic overrides.
const SET_FOR_TOPIC: i8 = 1;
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

pub(super) async fn describe(
    name: &str,
    broker: &Broker,
    format: Format,
) -> Result<String, TopicError> {
    let mut client = ClusterClient::connect(broker).await?;
    let topic = client.topic(name, false).await?;
    let id = topic.topic_id.to_string();
    let mut plain = format!(
        "topic\t{name}\nid\t{id}\npartitions\t{}\n",
        topic.partitions.len()
    );
    let partitions = partition_table(&topic.partitions, &mut plain);
    let mut table = Table::new(["key", "value", "source"]);
    let settings = settings(name, &mut client).await?;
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
            (false, true) => ("default", "default"),
            (false, false) => continue,
        };
        let _ = writeln!(plain, "{key}={value}\t({phrase})");
        table.row([key.into(), Cell::setting(key, value.into()), source.into()]);
    }
    Ok(match format {
        Format::Plain => plain,
        Format::Terminal => format!(
            "topic {name}, id {id}\n\n{}\n{}",
            partitions.render(format),
            table.render(format)
        ),
        Format::Json => {
            let (partitions, settings) = (partitions.json(), table.json());
            json!({ "topic": name, "id": id, "partitions": partitions, "settings": settings })
                .to_string()
                + "\n"
        }
    })
}

/// Most of Kafka's settings have no effect, and are shown only when they are set.
fn is_always_listed(key: &str) -> bool {
    key == FACTOR
        || TopicKey::ALL.iter().any(|own| own.name() == key)
        || FixedSetting::ALL.iter().any(|fixed| fixed.name == key)
}

/// Also appends the lines for a pipe to `plain`.
fn partition_table(partitions: &[MetadataResponsePartition], plain: &mut String) -> Table<4> {
    let mut table = Table::new(["partition", "leader", "replicas", "error"]);
    for partition in partitions {
        let index = partition.partition_index;
        let replicas: Vec<_> = partition.replica_nodes.iter().map(|id| id.0).collect();
        // An offline partition has no leader.
        let leader = Some(partition.leader_id.0).filter(|id| *id >= 0);
        let error = ResponseError::try_from_code(partition.error_code);
        let _ = writeln!(
            plain,
            "partition {index}\tleader {}\treplicas {}{}",
            leader.map_or("none".to_owned(), |id| id.to_string()),
            replicas
                .iter()
                .map(i32::to_string)
                .collect::<Vec<_>>()
                .join(","),
            error.map_or(String::new(), |error| format!("\t{error}")),
        );
        let error = error.map(|error| error.to_string());
        table.row([index.into(), leader.into(), replicas.into(), error.into()]);
    }
    table
}

async fn settings(
    name: &str,
    client: &mut ClusterClient,
) -> Result<Vec<DescribeConfigsResourceResult>, TopicError> {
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
    let mut settings = result.configs;
    settings.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(settings)
}
