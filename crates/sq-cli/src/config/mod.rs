//! `sq config set`, `unset` and `list`: the settings of a running cluster.

mod dead_letters;
mod retention;

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{
    DescribeConfigsRequest, IncrementalAlterConfigsRequest, ListConfigResourcesRequest,
};
use sq_config::dynamic;

use crate::cluster_client::{Broker, ClusterClient, Route, check, first, text};
use crate::key_value;
use crate::output::{Cell, Format, FormatFlag, Table, note};

/// Resource types and sources of settings, as the protocol numbers them.
const BROKER: i8 = 4;
const GROUP: i8 = 32;
const SET_FOR_BROKER: i8 = 2;
const SET_FOR_CLUSTER: i8 = 3;
const SET_IN_FILE: i8 = 4;
const SET_FOR_GROUP: i8 = 8;

/// A key and its new value; `None` removes it.
type Edit = (String, Option<String>);

/// The `sq config` commands that talk to a broker.
#[derive(Clone, Debug, Subcommand)]
pub enum SettingsCommand {
    /// Change settings of a running cluster, broker or group.
    Set {
        /// Keys have sq's names or Kafka's, such as log.retention.ms=3d.
        #[arg(
            value_name = "KEY=VALUE",
            required = true,
            allow_negative_numbers = true
        )]
        settings: Vec<String>,
        #[command(flatten)]
        change: Change,
    },
    /// Remove settings that `sq config set` made.
    Unset {
        /// Keys have sq's names or Kafka's.
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
        #[command(flatten)]
        change: Change,
    },
    /// List what `sq config set` has set, or every setting of a running broker or group.
    #[command(alias = "describe")]
    List(Target),
}

#[derive(Clone, Debug, Args)]
pub struct Change {
    /// Go ahead if this shortens a retention or the undo window.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Debug, Args)]
pub struct Target {
    /// Only the broker with this id. Its values beat the cluster's.
    #[arg(long = "broker", value_name = "ID", value_parser = clap::value_parser!(i32).range(0..))]
    broker_id: Option<i32>,
    /// Only this consumer group.
    #[arg(long, value_name = "GROUP", conflicts_with = "broker_id")]
    group: Option<String>,
    #[command(flatten)]
    connection: Broker,
}

#[derive(Clone, Debug, PartialEq)]
enum Scope {
    Cluster,
    Broker(i32),
    Group(String),
}

impl Target {
    fn scope(&self) -> Scope {
        let scope = self.group.clone().map(Scope::Group);
        scope
            .or(self.broker_id.map(Scope::Broker))
            .unwrap_or(Scope::Cluster)
    }
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Broker(id) => write!(f, "broker {id}"),
            Self::Group(id) => write!(f, "group {}", id.escape_debug()),
        }
    }
}

impl Scope {
    fn resource(&self) -> (i8, String) {
        match self {
            Self::Cluster => (BROKER, String::new()),
            Self::Broker(id) => (BROKER, id.to_string()),
            Self::Group(id) => (GROUP, id.clone()),
        }
    }

    /// The source that its own values have.
    fn source(&self) -> i8 {
        match self {
            Self::Cluster => SET_FOR_CLUSTER,
            Self::Broker(_) => SET_FOR_BROKER,
            Self::Group(_) => SET_FOR_GROUP,
        }
    }

    async fn describe(&self, client: &mut ClusterClient) -> Result<Vec<Setting>> {
        let route = match self {
            Self::Broker(id) => {
                let mut all = client.every_broker().await?.into_iter();
                let found = all.find(|(live, _)| live == id);
                found.ok_or_else(|| anyhow!("{self} is not running"))?.1
            }
            _ => Route::Any,
        };
        let (kind, name) = self.resource();
        let resource = DescribeConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(&name))
            .with_configuration_keys(None);
        let request = DescribeConfigsRequest::default()
            .with_resources(vec![resource])
            .with_include_synonyms(true);
        let response = client.call(route, 4, &request, |_| 0).await?;
        let result = first(&self.to_string(), response.results)?;
        check(
            &self.to_string(),
            result.error_code,
            result.error_message.as_deref(),
        )?;
        Ok(result.configs)
    }

    async fn alter(
        &self,
        client: &mut ClusterClient,
        edits: &[Edit],
        validate_only: bool,
    ) -> Result<()> {
        let configs = edits.iter().map(|(key, value)| {
            AlterableConfig::default()
                .with_name(text(key))
                .with_config_operation(value.is_none().into())
                .with_value(value.as_deref().map(text))
        });
        let (kind, name) = self.resource();
        let resource = AlterConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(&name))
            .with_configs(configs.collect());
        let request = IncrementalAlterConfigsRequest::default()
            .with_resources(vec![resource])
            .with_validate_only(validate_only);
        // Only a broker itself knows its open-file limit. Any other takes the change if it is down.
        let mut all = client.every_broker().await?.into_iter();
        let own = all.find(|(id, _)| matches!(self, Self::Broker(own) if own == id));
        let route = own.map_or(Route::Any, |(_, route)| route);
        let response = client.call(route, 1, &request, |r| {
            r.responses.first().map_or(0, |r| r.error_code)
        });
        let result = first(&self.to_string(), response.await?.responses)?;
        check(
            &self.to_string(),
            result.error_code,
            result.error_message.as_deref(),
        )
    }
}

impl SettingsCommand {
    fn broker(&self) -> &Broker {
        match self {
            Self::Set { change, .. } | Self::Unset { change, .. } => &change.target.connection,
            Self::List(target) => &target.connection,
        }
    }

    /// Runs the command and returns its exit code.
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        let context = self.broker().context();
        let format = format.get();
        let output = match self {
            Self::Set { settings, change } => match assignments(settings) {
                Ok(edits) => change.make(&edits, format).await,
                Err(error) => Err(error),
            },
            Self::Unset { keys, change } => {
                let edits: Vec<_> = keys.into_iter().map(|key| (key, None)).collect();
                change.make(&edits, format).await
            }
            Self::List(target) => list(&target).await.map(|table| table.render(format)),
        };
        context.finish_with(output).await
    }
}

/// Also takes one key and its value as two words.
fn assignments(words: Vec<String>) -> Result<Vec<Edit>> {
    if let [key, value] = &words[..]
        && !key.contains('=')
    {
        return Ok(vec![(key.clone(), Some(value.clone()))]);
    }
    let pairs = words.into_iter().map(|word| match key_value(&word) {
        Ok((key, value)) => Ok((key, Some(value))),
        Err(error) => Err(anyhow!("{word:?}: {error}")),
    });
    pairs.collect()
}

impl Change {
    async fn make(&self, edits: &[Edit], format: Format) -> Result<String> {
        let client = &mut ClusterClient::connect(&self.target.connection).await?;
        let scope = self.target.scope();
        scope.alter(client, edits, true).await?;
        if !self.yes {
            retention::check_limits(client, &scope, edits).await?;
            retention::check_window(client, &scope, edits).await?;
        }
        // A user may be allowed to alter settings but not to describe them.
        let _ = warn_of_no_effect(client, &scope, edits).await;
        let _ = dead_letters::warn(client, edits).await;
        scope.alter(client, edits, false).await?;
        let mut remarks: Vec<_> = edits.iter().filter_map(remark).collect();
        remarks.dedup();
        for remark in remarks {
            self.target.connection.context().note(remark);
        }
        Ok(format.done("altered", &scope.to_string()))
    }
}

/// What an operator may not expect of a change.
fn remark((name, value): &Edit) -> Option<&'static str> {
    let is_append_time = |text: &str| text.eq_ignore_ascii_case("LogAppendTime");
    match dynamic::find(name)? {
        "topic.cleanup.policy" => Some(
            "existing topics keep their cleanup policy; change one with `sq topic alter TOPIC --config cleanup.policy=POLICY`",
        ),
        "topic.message.timestamp.type" if !value.as_deref().is_some_and(is_append_time) => Some(
            "warning: with CreateTime, retention deletes new records by the timestamps that their producers set",
        ),
        "leader.replication.throttled.rate" | "replica.alter.log.dirs.io.max.bytes.per.second"
            if value.is_some() =>
        {
            Some(
                "warning: of Kafka's throttles, only follower.replication.throttled.rate has an effect",
            )
        }
        key if dynamic::is_policy(key) && value.is_some() => Some(
            "existing topics stay as they are; `sq topic violations` lists those outside the policy",
        ),
        _ => None,
    }
}

async fn warn_of_no_effect(
    client: &mut ClusterClient,
    scope: &Scope,
    edits: &[Edit],
) -> Result<()> {
    let sets = |scope: &Scope, settings: &[Setting], name: &str| {
        let key = |name: &str| dynamic::find(name).or(dynamic::group_key(name).ok());
        let mut own = settings
            .iter()
            .filter(|s| s.config_source == scope.source());
        own.any(|setting| key(&setting.name) == key(name))
    };
    let settings = scope.describe(client).await?;
    for (name, _) in edits.iter().filter(|(_, value)| value.is_none()) {
        if !sets(scope, &settings, name) {
            note(format_args!("warning: {name} is not set for the {scope}"));
        }
    }
    if matches!(scope, Scope::Cluster) {
        for (id, _) in client.every_broker().await? {
            let broker = Scope::Broker(id);
            let settings = broker.describe(client).await?;
            for (name, _) in edits
                .iter()
                .filter(|(name, _)| sets(&broker, &settings, name))
            {
                note(format_args!(
                    "warning: {broker} keeps its own value of {name}"
                ));
            }
        }
    }
    Ok(())
}

/// Every broker, also one that is down, or every group that has settings.
async fn scopes_of(client: &mut ClusterClient, types: Vec<i8>) -> Result<Vec<Scope>> {
    let request = ListConfigResourcesRequest::default().with_resource_types(types);
    let response = client
        .call(Route::Any, 1, &request, |r| r.error_code)
        .await?;
    check("settings", response.error_code, None)?;
    let scopes = response.config_resources.iter().filter_map(|resource| {
        Some(match resource.resource_type {
            BROKER => Scope::Broker(resource.resource_name.parse().ok()?),
            _ => Scope::Group(resource.resource_name.to_string()),
        })
    });
    Ok(scopes.collect())
}

async fn list(target: &Target) -> Result<Table<4>> {
    let client = &mut ClusterClient::connect(&target.connection).await?;
    let mut scopes = vec![target.scope()];
    let lists_all = !matches!(target.scope(), Scope::Cluster);
    if !lists_all {
        scopes.extend(scopes_of(client, vec![BROKER, GROUP]).await?);
    }
    let mut table = Table::new(["scope", "key", "value", "source"]);
    for (index, scope) in scopes.iter().enumerate() {
        let settings = match scope.describe(client).await {
            Err(error) if index > 0 => {
                target.connection.context().note(format_args!(
                    "warning: the settings of {scope} are missing: {error}"
                ));
                continue;
            }
            settings => settings?,
        };
        let is_listed = |s: &&Setting| lists_all || s.config_source == scope.source();
        for setting in settings.iter().filter(is_listed) {
            let source = match setting.config_source {
                SET_FOR_BROKER => "broker",
                SET_FOR_CLUSTER => "cluster",
                SET_IN_FILE => "static",
                SET_FOR_GROUP => "group",
                _ => "default",
            };
            let key = setting.name.as_str();
            let value = Cell::setting(key, setting.value.as_deref().into());
            table.row([scope.to_string().into(), key.into(), value, source.into()]);
        }
    }
    Ok(table)
}
