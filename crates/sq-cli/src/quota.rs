//! `sq quota`: limits on users, client ids and addresses.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::describe_client_quotas_response::EntryData as Described;
use kafka_protocol::messages::{AlterClientQuotasRequest, DescribeClientQuotasRequest};
use serde_json::Value;
use sq_config::{QuotaKind, Unit};

use crate::cluster_client::{Broker, ClusterClient, Route, check, first, text};
use crate::key_value;
use crate::output::{Cell, FormatFlag, Table, note};

/// Stands for a default entity in listings, as in Kafka's tool.
const DEFAULT: &str = "<default>";
const ENTITY_TYPES: [&str; 3] = ["user", "client-id", "ip"];

/// The arguments of `sq quota`.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// List the quotas, or those of an entity.
    #[command(alias = "describe")]
    List {
        #[command(flatten)]
        entity: Entity,
        #[command(flatten)]
        broker: Broker,
    },
    /// Set quotas. Each broker allows the whole rate.
    #[command(alias = "add")]
    Set {
        /// `producer_byte_rate` or `consumer_byte_rate` (such as 10MiB), `request_percentage`,
        /// `controller_mutation_rate`, or `connection_creation_rate` for an address.
        #[arg(value_name = "QUOTA=VALUE", required = true, value_parser = quota_value)]
        quotas: Vec<(QuotaKind, f64)>,
        #[command(flatten)]
        entity: Entity,
        #[command(flatten)]
        broker: Broker,
    },
    /// Remove quotas.
    #[command(aliases = ["remove", "delete"])]
    Unset {
        /// The quotas to remove [default: all of the entity's].
        #[arg(value_name = "QUOTA")]
        quotas: Vec<QuotaKind>,
        #[command(flatten)]
        entity: Entity,
        #[command(flatten)]
        broker: Broker,
    },
}

#[derive(Debug, Args)]
struct Entity {
    /// A user, without "User:".
    #[arg(long, value_name = "NAME", value_parser = user_name)]
    user: Option<String>,
    /// Each user that has no quota of its own.
    #[arg(long, conflicts_with = "user")]
    default_user: bool,
    /// A client id. With a user, it stands for that user's clients with this id.
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Each client id that has no quota of its own.
    #[arg(long, conflicts_with = "client_id")]
    default_client_id: bool,
    /// An IP address.
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<IpAddr>,
    /// Each address that has no quota of its own.
    #[arg(long, conflicts_with = "ip")]
    default_ip: bool,
}

fn user_name(name: &str) -> Result<String, &'static str> {
    let name = Some(name.to_owned()).filter(|name| !name.starts_with("User:"));
    name.ok_or("give the user name without \"User:\"")
}

#[expect(clippy::cast_precision_loss, reason = "the protocol has only floats")]
fn quota_value(argument: &str) -> Result<(QuotaKind, f64)> {
    let (name, value) = key_value(argument).map_err(anyhow::Error::msg)?;
    let kind: QuotaKind = name.parse()?;
    let number = match value.parse() {
        Ok(number) => number,
        Err(_) if kind.is_in_bytes() => {
            let bytes = Unit::BytesPerSecond.parse(&value);
            bytes.map_err(|expected| anyhow!("{value:?} is neither {expected}"))? as f64
        }
        Err(_) => bail!("{value:?} is not a number"),
    };
    Ok((kind, kind.check(number)?))
}

impl Entity {
    /// The types and names that the flags give; a default has no name.
    fn parts(&self) -> Vec<(&'static str, Option<String>)> {
        let given = [
            (self.user.clone(), self.default_user),
            (self.client_id.clone(), self.default_client_id),
            (self.ip.map(|ip| ip.to_string()), self.default_ip),
        ];
        let parts = ENTITY_TYPES.into_iter().zip(given);
        let parts = parts.filter(|(_, (name, is_default))| name.is_some() || *is_default);
        parts.map(|(kind, (name, _))| (kind, name)).collect()
    }

    fn title(&self) -> Result<String> {
        let parts = self.parts().into_iter().map(|(kind, name)| match name {
            Some(name) => format!("{kind} {}", name.escape_debug()),
            None => format!("the default {kind}"),
        });
        let title = parts.collect::<Vec<_>>().join(" and ");
        ensure!(
            !title.is_empty(),
            "name an entity with --user, --client-id or --ip, or with --default-user, --default-client-id or --default-ip"
        );
        Ok(title)
    }

    /// If `strict`, only of this entity; otherwise of all that include it.
    async fn describe(&self, client: &mut ClusterClient, strict: bool) -> Result<Vec<Described>> {
        let components = self.parts().into_iter().map(|(kind, name)| {
            ComponentData::default()
                .with_entity_type(kind.into())
                .with_match_type(name.is_none().into())
                .with_match(name.as_deref().map(text))
        });
        let request = DescribeClientQuotasRequest::default()
            .with_components(components.collect())
            .with_strict(strict);
        let response = client
            .call(Route::Any, 1, &request, |r| r.error_code)
            .await?;
        check(
            "quotas",
            response.error_code,
            response.error_message.as_deref(),
        )?;
        Ok(response.entries.unwrap_or_default())
    }

    async fn alter(&self, client: &mut ClusterClient, operations: Vec<OpData>) -> Result<()> {
        let parts = self.parts().into_iter().map(|(kind, name)| {
            EntityData::default()
                .with_entity_type(kind.into())
                .with_entity_name(name.as_deref().map(text))
        });
        let entry = EntryData::default()
            .with_entity(parts.collect())
            .with_ops(operations);
        let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
        let response = client.call(Route::Controller, 1, &request, |r| {
            r.entries.first().map_or(0, |entry| entry.error_code)
        });
        let (response, title) = (response.await?, self.title()?);
        let result = first(&title, response.entries)?;
        check(&title, result.error_code, result.error_message.as_deref())
    }
}

impl QuotaArgs {
    fn broker(&self) -> &Broker {
        let (QuotaCommand::List { broker, .. }
        | QuotaCommand::Set { broker, .. }
        | QuotaCommand::Unset { broker, .. }) = &self.command;
        broker
    }

    /// Runs the command and returns its exit code.
    pub async fn run(self) -> ExitCode {
        let context = self.broker().context();
        context.finish_with(self.output().await).await
    }

    async fn output(&self) -> Result<String> {
        let operation = |name: &str| OpData::default().with_key(text(name));
        let format = self.format.get();
        match &self.command {
            QuotaCommand::List { entity, broker } => {
                let client = &mut ClusterClient::connect(broker).await?;
                Ok(table(&entity.describe(client, false).await?).render(format))
            }
            QuotaCommand::Set {
                quotas,
                entity,
                broker,
            } => {
                let title = entity.title()?;
                let set = quotas.iter();
                let set = set.map(|(kind, value)| operation(kind.name()).with_value(*value));
                let client = &mut ClusterClient::connect(broker).await?;
                entity.alter(client, set.collect()).await?;
                Ok(format.done("altered", &title))
            }
            QuotaCommand::Unset {
                quotas,
                entity,
                broker,
            } => {
                let title = entity.title()?;
                let client = &mut ClusterClient::connect(broker).await?;
                let mut names: Vec<_> = quotas.iter().map(|kind| kind.name()).collect();
                if names.is_empty() {
                    let all = QuotaKind::OF_CLIENTS
                        .into_iter()
                        .chain([QuotaKind::Connections]);
                    names.extend(all.map(QuotaKind::name));
                }
                // A user may be allowed to alter quotas but not to describe them.
                if let Ok(entries) = entity.describe(client, true).await {
                    let mut own = entries.iter().flat_map(|entry| &entry.values);
                    if !own.any(|quota| names.contains(&quota.key.as_str())) {
                        note(format_args!("warning: {title} has no such quota"));
                    }
                }
                let removed = names
                    .into_iter()
                    .map(|name| operation(name).with_remove(true));
                entity.alter(client, removed.collect()).await?;
                Ok(format.done("altered", &title))
            }
        }
    }
}

fn table(entries: &[Described]) -> Table<5> {
    let mut table = Table::new(["user", "client_id", "ip", "quota", "value"]);
    for entry in entries {
        for quota in &entry.values {
            let [user, client_id, ip] = ENTITY_TYPES.map(|kind| {
                let part = entry.entity.iter().find(|p| p.entity_type.as_str() == kind);
                Cell::from(part.map(|part| part.entity_name.as_deref().unwrap_or(DEFAULT)))
            });
            // A whole number is printed without a fraction.
            let number = quota.value.to_string().parse::<i64>();
            let value = Cell::from(number.map_or(Value::from(quota.value), Value::from));
            let is_in_bytes = quota.key.parse().is_ok_and(QuotaKind::is_in_bytes);
            let value = value.readable(|value| {
                let bytes = value.as_i64().filter(|_| is_in_bytes)?;
                Some(Unit::Bytes.format(bytes) + "/s")
            });
            table.row([user, client_id, ip, quota.key.as_str().into(), value]);
        }
    }
    table
}

#[test]
fn values_take_units_only_where_they_are_bytes() {
    let value = |text| quota_value(text).map(|(_, value)| value.to_string());
    assert_eq!(value("producer_byte_rate=2MiB/s").unwrap(), "2097152");
    assert_eq!(value("request_percentage=0.5").unwrap(), "0.5");
    for (text, reason) in [
        ("request_percentage=1MiB", "is not a number"),
        ("consumer_byte_rate=0", "positive"),
        ("consumer_byte_rate=NaN", "positive"),
        ("bytes=1", "the quotas are"),
    ] {
        let error = value(text).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
