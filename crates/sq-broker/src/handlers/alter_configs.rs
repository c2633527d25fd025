//! `AlterConfigs`, which replaces all overrides, and `IncrementalAlterConfigs` (KIP-339).

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, alter_configs_response, incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;
use sq_config::{ConfigEdit, EditKind, TopicOverrides};
use sq_protocol::ResponseError;
use sq_security::Session;
use sq_storage::TopicName;
use sq_util::quote::quote;

use super::admin::{Deadline, Refusal, TOPIC, distinct, error_fields, find_topic, invalid_request};
use super::dynamic_configs::{self, is_dynamic};
use crate::broker::Broker;
use crate::topics::{AlterError, Alteration};

const SET: i8 = 0;

pub(super) async fn replace(
    broker: &Broker,
    by: &Session,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    broker.topics.catch_up().await;
    let mut responses = Vec::new();
    for (resource, unique) in distinct(request.resources, |r| {
        (r.resource_type, r.resource_name.clone())
    }) {
        tokio::task::consume_budget().await;
        let result = async {
            unique?;
            check_unique(resource.configs.iter().map(|config| &config.name))?;
            // A null value resets the setting, as omitting it does.
            let set = resource
                .configs
                .iter()
                .filter(|config| config.value.is_some());
            if is_dynamic(resource.resource_type) {
                let edits = set.map(|config| edit(&config.name, SET, config.value.as_deref()));
                let alteration = dynamic_configs::Alteration {
                    resource: (resource.resource_type, &resource.resource_name),
                    edits: edits.collect::<Result<_, _>>()?,
                    replaces: true,
                    validate_only: request.validate_only,
                };
                return dynamic_configs::alter(broker, by, alteration).await;
            }
            let name = topic_name(resource.resource_type, &resource.resource_name)?;
            let overrides =
                TopicOverrides::from_pairs(set.map(|c| (c.name.as_str(), c.value.as_deref())));
            let alteration = Alteration::ReplaceConfigs(overrides.map_err(AlterError::from)?);
            let id = find_topic(broker, name.as_str())?.record.id;
            Ok(broker
                .topics
                .alter(id, alteration, request.validate_only)
                .await?)
        };
        let mut response = alter_configs_response::AlterConfigsResourceResponse::default();
        (response.error_code, response.error_message) =
            error_fields(Deadline::new(broker, 0).run(result).await);
        responses.push(
            response
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name),
        );
    }
    AlterConfigsResponse::default().with_responses(responses)
}

pub(super) async fn incremental(
    broker: &Broker,
    by: &Session,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    broker.topics.catch_up().await;
    let mut responses = Vec::new();
    for (resource, unique) in distinct(request.resources, |r| {
        (r.resource_type, r.resource_name.clone())
    }) {
        tokio::task::consume_budget().await;
        let result = async {
            unique?;
            check_unique(resource.configs.iter().map(|config| &config.name))?;
            let edits = resource.configs.iter();
            let edits = edits.map(|c| edit(&c.name, c.config_operation, c.value.as_deref()));
            if is_dynamic(resource.resource_type) {
                let alteration = dynamic_configs::Alteration {
                    resource: (resource.resource_type, &resource.resource_name),
                    edits: edits.collect::<Result<_, _>>()?,
                    replaces: false,
                    validate_only: request.validate_only,
                };
                return dynamic_configs::alter(broker, by, alteration).await;
            }
            let name = topic_name(resource.resource_type, &resource.resource_name)?;
            let edits: Vec<_> = edits.collect::<Result<_, _>>()?;
            // As in Kafka, an invalid setting is reported before an unknown topic.
            let topic = find_topic(broker, name.as_str()).map_err(|unknown| {
                let invalid = TopicOverrides::default().edited(&edits).err();
                invalid.map_or(unknown, |error| AlterError::from(error).into())
            });
            let id = topic?.record.id;
            Ok(broker
                .topics
                .alter(id, Alteration::EditConfigs(edits), request.validate_only)
                .await?)
        };
        let mut response =
            incremental_alter_configs_response::AlterConfigsResourceResponse::default();
        (response.error_code, response.error_message) =
            error_fields(Deadline::new(broker, 0).run(result).await);
        responses.push(
            response
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name),
        );
    }
    IncrementalAlterConfigsResponse::default().with_responses(responses)
}

fn topic_name(resource_type: i8, name: &str) -> Result<TopicName, Refusal> {
    match resource_type {
        TOPIC if name.is_empty() => Err(invalid_request(
            "a topic name is required; the defaults of topics are settings of the brokers",
        )),
        TOPIC => {
            TopicName::new(name).map_err(|e| (ResponseError::InvalidTopicException, e.to_string()))
        }
        other => Err(invalid_request(format!(
            "resource type {other} is unsupported"
        ))),
    }
}

fn check_unique<'a>(mut names: impl Iterator<Item = &'a StrBytes>) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(name.as_str())) {
        Some(name) => Err(invalid_request(format!(
            "duplicate setting {}",
            quote(name)
        ))),
        None => Ok(()),
    }
}

fn edit(name: &str, operation: i8, value: Option<&str>) -> Result<ConfigEdit, Refusal> {
    // No valid name is long enough to be shortened by `quote`.
    let name = quote(name);
    if value.is_some_and(|value| i16::try_from(value.len()).is_err()) {
        let message = format!("{name}: a value has at most {} bytes", i16::MAX);
        return Err((ResponseError::InvalidConfig, message));
    }
    let kind = match (operation, value.map(str::to_owned)) {
        (SET, Some(value)) => EditKind::Set(value),
        (1, _) => EditKind::Delete,
        (2, Some(value)) => EditKind::Append(value),
        (3, Some(value)) => EditKind::Subtract(value),
        (0..=3, None) => return Err(invalid_request(format!("{name}: a value is required"))),
        (other, _) => {
            return Err(invalid_request(format!(
                "{name}: unknown operation {other}"
            )));
        }
    };
    Ok(ConfigEdit { name, kind })
}
