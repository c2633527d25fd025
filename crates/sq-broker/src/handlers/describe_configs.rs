//! `DescribeConfigs`: the settings of a topic, the broker, the cluster or a group, and where each comes from.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use sq_config::dynamic::{self, Layers};
use sq_config::{
    CLEANUP_POLICY, ConfigType, FORMER_DEFAULT_POLICY, FixedSetting, ListenerConfig, LogLevel,
    MIN_INSYNC_REPLICAS, REPLICATION_FACTOR, Settings, TopicConfig, TopicKey, TopicOverrides,
    kafka_names,
};
use sq_meta::Scope;
use sq_protocol::ResponseError;
use sq_storage::TopicName;

use super::admin::{BROKER, BROKER_LOGGER, GROUP, Refusal, TOPIC, unknown_topic};
use super::dynamic_configs::is_dynamic;
use super::{overrides, short, text};
use crate::broker::{BROKER_ID, Broker, Identity};
use crate::topics::Topics;

/// The whole log, and the crates that write to it.
const LOGGERS: [&str; 11] = [
    LogLevel::ROOT,
    "sq_broker",
    "sq_coordinator",
    "sq_meta",
    "sq_mirror",
    "sq_partition",
    "sq_remote",
    "sq_replication",
    "sq_roll",
    "sq_security",
    "sq_storage",
];

/// The source of a setting, with the protocol's numbering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum Source {
    /// Set on the topic.
    Topic = 1,
    /// Set at run time for this broker.
    DynamicBroker = 2,
    /// Set at run time for all brokers.
    DynamicCluster = 3,
    /// In the broker's file.
    Broker = 4,
    /// Built in.
    Default = 5,
    Logger = 6,
    /// Set on the group.
    Group = 8,
}

/// A setting in the response.
#[derive(Clone, Debug)]
pub(crate) struct Described {
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) source: Source,
    pub(crate) read_only: bool,
    type_code: i8,
    pub(crate) documentation: &'static str,
    /// The value at each source, in order of precedence.
    synonyms: Vec<(&'static str, String, Source)>,
}

pub(crate) async fn handle(
    broker: &Broker,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    if request
        .resources
        .iter()
        .any(|r| is_dynamic(r.resource_type))
    {
        overrides::catch_up(broker).await;
    } else if broker.topics.lacks_any(
        request
            .resources
            .iter()
            .filter(|r| r.resource_type == TOPIC)
            .map(|r| r.resource_name.as_str()),
    ) {
        broker.topics.catch_up().await;
    }
    let (synonyms, documentation) = (request.include_synonyms, request.include_documentation);
    let results = merged(request.resources).into_iter().map(|resource| {
        let result = DescribeConfigsResult::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone());
        match describe(broker, &resource) {
            Ok(described) => {
                let asked = |d: &Described| is_asked(&resource, d.name);
                let configs = described.into_iter().filter(asked);
                let configs = configs
                    .map(|d| d.into_wire(synonyms, documentation))
                    .collect();
                result.with_error_message(None).with_configs(configs)
            }
            Err((error, message)) => result
                .with_error_code(error.code())
                .with_error_message(Some(short(message))),
        }
    });
    DescribeConfigsResponse::default().with_results(results.collect())
}

/// Merges the keys of repeated resources, so that repetition cannot inflate the response.
fn merged(resources: Vec<DescribeConfigsResource>) -> Vec<DescribeConfigsResource> {
    let mut positions = BTreeMap::new();
    let mut merged = Vec::<DescribeConfigsResource>::new();
    for mut resource in resources {
        resource.configuration_keys.take_if(|keys| keys.is_empty());
        let key = (resource.resource_type, resource.resource_name.clone());
        let position = *positions.entry(key).or_insert(merged.len());
        let Some(first) = merged.get_mut(position) else {
            merged.push(resource);
            continue;
        };
        match (&mut first.configuration_keys, resource.configuration_keys) {
            (Some(keys), Some(more)) => keys.extend(more),
            (keys, _) => *keys = None,
        }
    }
    merged
}

/// A null or empty key list selects all settings.
fn is_asked(resource: &DescribeConfigsResource, name: &str) -> bool {
    resource
        .configuration_keys
        .as_ref()
        .is_none_or(|keys| keys.iter().any(|key| key.as_str() == name))
}

fn describe(
    broker: &Broker,
    resource: &DescribeConfigsResource,
) -> Result<Vec<Described>, Refusal> {
    let name = resource.resource_name.as_str();
    let is_this_broker = name == broker.identity.broker_id.to_string();
    match resource.resource_type {
        TOPIC => {
            let name = TopicName::new(name)
                .map_err(|e| (ResponseError::InvalidTopicException, e.to_string()))?;
            let topic = broker.topics.current().readable(name.as_str()).cloned();
            let topic = topic.ok_or_else(|| unknown_topic(name.as_str()))?;
            Ok(describe_topic(
                &broker.topics,
                &topic.overrides,
                topic.replicas.wanted,
            ))
        }
        BROKER if name.is_empty() => Ok(describe_cluster(broker)),
        BROKER if is_this_broker => Ok(describe_broker(broker)),
        BROKER_LOGGER if is_this_broker => Ok(describe_loggers(broker)),
        BROKER | BROKER_LOGGER => {
            let this = broker.identity.broker_id;
            let message = format!("broker {this} cannot describe another broker's settings");
            Err((ResponseError::InvalidRequest, message))
        }
        GROUP => Ok(describe_group(broker, name)),
        other => {
            let message = format!("resource type {other} is unsupported");
            Err((ResponseError::InvalidRequest, message))
        }
    }
}

/// The settings of a topic, by name.
pub(crate) fn describe_topic(
    topics: &Topics,
    overrides: &TopicOverrides,
    factor: usize,
) -> Vec<Described> {
    let layers = &topics.dynamic.layers();
    let own = TopicKey::ALL.into_iter();
    let own = own.map(|key| {
        let set = overrides.get(key).map(|value| value.to_string());
        let mut default = broker_key(key, layers);
        // Another broker's longer retention applies to the topic.
        let in_force = layers.effective.topic.get(key).to_string();
        if in_force != default.value {
            default.set(Some(in_force), Source::Broker);
        }
        default.inherited_by(key.name(), set, Source::Topic)
    });
    let options = FixedSetting::accepted().map(|option| {
        let set = overrides.option(option.name);
        if let Some(mut default) = option_default(option.name, overrides, factor, layers) {
            if set.is_some() || default.documentation != FORMER_DEFAULT_POLICY {
                default.documentation = option.documentation;
            }
            return default.inherited_by(option.name, set.map(str::to_owned), Source::Topic);
        }
        let (default, set) = match option.name {
            // Tools copy a topic's own settings to Kafka, which refuses this one.
            REPLICATION_FACTOR => (factor.to_string(), None),
            sq_config::UNDO_WINDOW => (layers.effective.undo_window_ms.to_string(), set),
            name => {
                let remote = topics.metadata().remote();
                let default = remote.and_then(|remote| remote.settings.topic_default(name));
                (default.unwrap_or_else(|| option.value.to_owned()), set)
            }
        };
        let mut described = setting(
            option.name,
            option.config_type,
            option.documentation,
            default.clone(),
            default,
        );
        described.type_code = option.type_code();
        if option.name.starts_with("local.retention.") && topics.metadata().remote().is_some() {
            described = described.overridden(&format!("topic.{}", option.name), layers);
        }
        described.inherited_by(option.name, set.map(str::to_owned), Source::Topic)
    });
    let mut all: Vec<_> = own.chain(options).collect();
    all.sort_by_key(|described| described.name);
    all
}

/// The broker setting that supplies a topic setting's default, under its Kafka name.
fn broker_key(key: TopicKey, layers: &Layers) -> Described {
    let name = kafka_names::topic_default(key);
    let built_in = TopicConfig::default().get(key).to_string();
    let value = layers.configured.topic.get(key).to_string();
    setting(
        name,
        key.config_type(),
        key.documentation(),
        value,
        built_in,
    )
    .overridden(&format!("topic.{}", key.name()), layers)
}

/// The broker setting that supplies the default of a topic's option, if one does.
fn option_default(
    name: &str,
    overrides: &TopicOverrides,
    factor: usize,
    layers: &Layers,
) -> Option<Described> {
    if name == MIN_INSYNC_REPLICAS {
        return Some(min_insync_default(factor, layers));
    }
    let row = kafka_names::option_default(name, &layers.configured)?;
    let (config_type, built_in) = (row.config_type, row.built_in.clone());
    let current = describe_row(row, layers);
    let kept = overrides.fallback_policy(&current.value);
    if name == CLEANUP_POLICY && kept != current.value {
        // Not shown as the topic's own, which tools that manage topics would try to remove.
        return Some(setting(
            current.name,
            config_type,
            FORMER_DEFAULT_POLICY,
            kept.to_owned(),
            built_in,
        ));
    }
    Some(current)
}

/// Its built-in value depends on the replication factor.
fn min_insync_default(factor: usize, layers: &Layers) -> Described {
    let built_in = TopicOverrides::default().or_factor(factor).replicas().least;
    let mut described = setting(
        MIN_INSYNC_REPLICAS,
        ConfigType::Int,
        "Default of a topic's min.insync.replicas.",
        built_in.to_string(),
        built_in.to_string(),
    );
    let configured = layers.configured.cluster.min_insync_replicas;
    described.set(configured.map(|count| count.to_string()), Source::Broker);
    described.overridden("cluster.min_insync_replicas", layers)
}

fn describe_row(row: kafka_names::Row, layers: &Layers) -> Described {
    let described = setting(
        row.name,
        row.config_type,
        row.documentation,
        row.value,
        row.built_in,
    );
    match row.dynamic_key {
        Some(key) => described.overridden(key, layers),
        None => described,
    }
}

/// As in Kafka, only what is set for all brokers.
fn describe_cluster(broker: &Broker) -> Vec<Described> {
    let mut all = describe_broker(broker);
    let state = broker.meta.applied();
    // Also what this broker has skipped, since others may have taken it.
    let stored = state.overrides().of(&Scope::Cluster);
    all.retain_mut(|described| {
        let Some(value) = dynamic::find(described.name).and_then(|key| stored.get(key)) else {
            return false;
        };
        described.synonyms.clear();
        described.set(Some(value.clone()), Source::DynamicCluster);
        true
    });
    all
}

fn describe_group(broker: &Broker, id: &str) -> Vec<Described> {
    let (state, layers) = (broker.meta.applied(), broker.topics.dynamic.layers());
    let own = state.overrides().of(&Scope::Group(id.to_owned()));
    let defaults = kafka_names::group(&layers.configured).into_iter();
    let described = defaults.map(|row| {
        let set = row.dynamic_key.and_then(|key| own.get(key));
        let name = row.name.trim_start_matches("group.");
        describe_row(row, &layers).inherited_by(name, set.cloned(), Source::Group)
    });
    described.collect()
}

/// Kafka's tool changes only the loggers that are listed.
fn describe_loggers(broker: &Broker) -> Vec<Described> {
    let level = broker.setting(|s| s.log_level.clone()).unwrap_or_default();
    let described = LOGGERS.into_iter().map(|name| {
        let value = level.of(name).to_ascii_uppercase();
        let documentation = "The level of this part of the log.";
        let mut logger = setting(
            name,
            ConfigType::String,
            documentation,
            value.clone(),
            value,
        );
        (logger.source, logger.read_only) = (Source::Logger, false);
        logger.synonyms.clear();
        logger
    });
    described.collect()
}

pub(crate) fn describe_broker(broker: &Broker) -> Vec<Described> {
    let layers = &broker.topics.dynamic.layers();
    let mut all = Vec::from(TopicKey::ALL.map(|key| broker_key(key, layers)));
    let rows = kafka_names::broker(&layers.configured).into_iter();
    all.extend(rows.map(|row| describe_row(row, layers)));
    let Identity { broker_id, .. } = &broker.identity;
    all.extend(["broker.id", "node.id"].map(|name| {
        setting(
            name,
            ConfigType::Int,
            "The broker's id.",
            broker_id.to_string(),
            BROKER_ID.to_string(),
        )
    }));
    let new_topic = broker.topics.with_default_factor(TopicOverrides::default());
    let factor = new_topic.replicas().wanted;
    all.push(setting(
        "default.replication.factor",
        ConfigType::Int,
        "The default for new topics.",
        factor.to_string(),
        factor.to_string(),
    ));
    all.push(min_insync_default(factor, layers));
    all.extend(describe_listeners(broker));
    // As in Kafka, a throttle has no default, so tools take any that is listed as set.
    all.retain_mut(|described| {
        if kafka_names::is_throttle(described.name) {
            described
                .synonyms
                .retain(|(.., source)| *source != Source::Default);
        }
        !described.synonyms.is_empty()
    });
    all.sort_by_key(|described| described.name);
    all
}

fn describe_listeners(broker: &Broker) -> [Described; 2] {
    let (mut listen, advertised) = (broker.settings.listen.clone(), &broker.identity.advertised);
    if listen.port == 0 {
        listen.port = advertised.port;
    }
    let describe = |name, documentation, single, show: fn(ListenerConfig) -> String| {
        let mut entries: Vec<_> = broker.settings.listeners.iter().map(show).collect();
        if entries.is_empty() {
            entries.push(format!("PLAINTEXT://{single}"));
        }
        let default = format!("PLAINTEXT://{}", Settings::default().listen);
        setting(
            name,
            ConfigType::List,
            documentation,
            entries.join(","),
            default,
        )
    };
    [
        describe(
            "listeners",
            "The addresses the broker listens on.",
            &listen,
            |l| format!("{}://{}", l.name, l.listen),
        ),
        describe(
            "advertised.listeners",
            "The addresses returned to clients.",
            advertised,
            |l| format!("{}://{}", l.name, l.advertised),
        ),
    ]
}

fn setting(
    name: &'static str,
    config_type: ConfigType,
    documentation: &'static str,
    value: String,
    built_in: String,
) -> Described {
    let source = if value == built_in {
        Source::Default
    } else {
        Source::Broker
    };
    let mut synonyms = vec![(name, built_in, Source::Default)];
    if source == Source::Broker {
        synonyms.insert(0, (name, value.clone(), Source::Broker));
    }
    Described {
        name,
        value,
        source,
        read_only: true,
        type_code: config_type as i8,
        documentation,
        synonyms,
    }
}

impl Described {
    /// Puts a value, if there is one, before those that it has.
    fn set(&mut self, value: Option<String>, source: Source) {
        if let Some(value) = value {
            self.synonyms.insert(0, (self.name, value.clone(), source));
            (self.value, self.source) = (value, source);
        }
    }

    /// The dynamic setting that has `self` as its configured value.
    fn overridden(mut self, key: &str, layers: &Layers) -> Self {
        self.read_only = false;
        self.set(layers.cluster.get(key).cloned(), Source::DynamicCluster);
        self.set(layers.broker.get(key).cloned(), Source::DynamicBroker);
        self
    }

    /// The writable setting of a topic or group that has `self` as its default.
    fn inherited_by(mut self, name: &'static str, value: Option<String>, source: Source) -> Self {
        (self.name, self.read_only) = (name, false);
        self.set(value, source);
        self
    }

    fn into_wire(self, synonyms: bool, documentation: bool) -> DescribeConfigsResourceResult {
        let synonym = |(name, value, source): (&str, String, Source)| {
            DescribeConfigsSynonym::default()
                .with_name(text(name))
                .with_value(Some(text(value)))
                .with_source(source as i8)
        };
        let result = DescribeConfigsResourceResult::default()
            .with_name(text(self.name))
            .with_value(Some(text(self.value)))
            .with_read_only(self.read_only)
            .with_config_source(self.source as i8)
            .with_config_type(self.type_code)
            .with_documentation(documentation.then(|| text(self.documentation)));
        if synonyms {
            result.with_synonyms(self.synonyms.into_iter().map(synonym).collect())
        } else {
            result
        }
    }
}
