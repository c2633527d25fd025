//! `sq topic create`.

use std::process::ExitCode;

use clap::Args;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::CreateTopicsRequest;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use sq_config::REPLICATION_FACTOR;

use super::{canonical, describe, retention, warn_of_crossed_lags};
use crate::cluster_client::{
    Broker, ClusterClient, Route, TopicError, accepted, first, text, topic_name,
};
use crate::output::{FormatFlag, note};
use crate::{key_value, several};

/// Arguments of `sq topic create`.
#[derive(Clone, Debug, Args)]
pub struct CreateTopicArgs {
    /// Topic names: letters, digits, dots, hyphens and underscores.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<String>,
    /// Partition count [default: the broker's].
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Replicas of each partition [default: 3, or the number of brokers if fewer].
    #[arg(short, long, value_name = "N")]
    replication_factor: Option<u8>,
    /// Set a topic setting, such as retention.ms=7d (repeatable).
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    config: Vec<(String, String)>,
    /// Succeed if a topic exists, and leave it as it is.
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    broker: Broker,
}

impl CreateTopicArgs {
    pub async fn run(mut self, format: FormatFlag) -> ExitCode {
        let factor = self.replication_factor;
        self.config
            .extend(factor.map(|n| (REPLICATION_FACTOR.to_owned(), n.to_string())));
        several::run(
            &self.broker,
            &self.names,
            None,
            async |client, name| match create(name, self.partitions, &self.config, client).await {
                Ok(()) => Ok(format.get().done("created", name)),
                Err(TopicError::Refused {
                    error: ResponseError::TopicAlreadyExists,
                    ..
                }) if self.if_not_exists => {
                    self.warn_of_differences(client, name).await;
                    Ok(format.get().exists("topic", name))
                }
                Err(error) => Err(error.into()),
            },
        )
        .await
    }

    /// Compares what the user may describe.
    async fn warn_of_differences(&self, client: &mut ClusterClient, name: &str) {
        if let Some(wanted) = self.partitions
            && let Ok(count) = client.topic(name, false).await.map(|t| t.partitions.len())
            && usize::try_from(wanted) != Ok(count)
        {
            note(format_args!(
                "warning: the partition count of {name} is {count}, not {wanted}"
            ));
        }
        if self.config.is_empty() {
            return;
        }
        let settings = describe::settings(name, client).await.unwrap_or_default();
        for (key, wanted) in canonical(name, &self.config).unwrap_or_default() {
            let found = retention::value_after(&settings, &[], &[], key);
            if let Some(found) = found.filter(|found| *found != wanted) {
                note(format_args!(
                    "warning: {name} has {key}={found}, not {wanted}"
                ));
            }
        }
    }
}

pub(super) async fn create(
    name: &str,
    partitions: Option<i32>,
    config: &[(String, String)],
    client: &mut ClusterClient,
) -> Result<(), TopicError> {
    let config = canonical(name, config)?;
    for (index, (key, value)) in config.iter().enumerate() {
        let last = config.iter().skip(index).rfind(|(other, _)| other == key);
        if let Some((_, last)) = last.filter(|(_, last)| last != value) {
            let [key, value, last] = [*key, value, last].map(str::escape_debug);
            note(format_args!(
                "warning: {key}={value} has no effect, because {key}={last} overrides it"
            ));
        }
    }
    warn_of_crossed_lags(|name| retention::value_after(&[], &config, &[], name));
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
    let inherits_compaction = result.configs.iter().flatten().any(|setting| {
        setting.name.as_str() == "cleanup.policy"
            && setting.config_source != describe::SET_FOR_TOPIC
            && setting
                .value
                .as_deref()
                .is_some_and(|policy| policy.contains("compact"))
    });
    if inherits_compaction {
        note(format_args!(
            "{name} is compacted, because that is the broker's default cleanup policy"
        ));
    }
    accepted(name, result.error_code, result.error_message.as_deref())
}
