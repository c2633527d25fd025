//! Warns of a dead-letter topic that cannot be written. The broker finds that out only at the first dead letter.

use anyhow::Result;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use sq_config::{DeadLetterConfig, dynamic};

use super::{Edit, Scope, Setting};
use crate::cluster_client::{ClusterClient, Route, first, text};
use crate::output::note;

const TOPIC: i8 = 2;
const ENABLE: &str = "errors.deadletterqueue.group.enable";

fn value<'a>(settings: &'a [Setting], name: &str) -> Option<&'a str> {
    let found = settings
        .iter()
        .find(|setting| setting.name.as_str() == name);
    found?.value.as_deref()
}

pub(super) async fn warn(client: &mut ClusterClient, edits: &[Edit]) -> Result<()> {
    let is_name = |(key, _): &&Edit| dynamic::group_key(key) == Ok(DeadLetterConfig::TOPIC_KEY);
    let named = edits
        .iter()
        .find(is_name)
        .and_then(|(_, name)| name.as_deref());
    let Some(name) = named.map(str::trim).filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let (id, _) = first("the cluster", client.every_broker().await?)?;
    // A user may be allowed to describe the topic but not the broker.
    let broker = Scope::Broker(id).describe(client).await.unwrap_or_default();
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(text(name))
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let topic = first(
        name,
        client.call(Route::Any, 4, &request, |_| 0).await?.results,
    )?;
    let prefix = value(&broker, "errors.deadletterqueue.topic.name.prefix").unwrap_or_default();
    let creates =
        value(&broker, "errors.deadletterqueue.auto.create.topics.enable") == Some("true");
    let cause = if !name.starts_with(prefix) {
        format!("does not start with {prefix:?}")
    } else if topic.error_code == ResponseError::UnknownTopicOrPartition.code() && !creates {
        format!("does not exist; create it with {ENABLE}=true")
    } else if value(&topic.configs, ENABLE) == Some("false") {
        format!("takes no dead letters; set {ENABLE}=true on it")
    } else {
        return Ok(());
    };
    note(format_args!(
        "warning: topic {name:?} {cause}. Until that is corrected, the records that the group gives up stay in its backlog"
    ));
    Ok(())
}
