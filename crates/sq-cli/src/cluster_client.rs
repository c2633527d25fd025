//! The connection options of the client commands, and what the commands use of `sq-client`.

use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use clap::{Args, FromArgMatches, ValueEnum};
pub use sq_client::TopicError;
pub(super) use sq_client::request::{text, topic_name};
use sq_client::{ClientError, Config, ConfigSource, Dialer, request};
pub(super) use sq_client::{ClusterClient, Route, accepted, check, first, is_transient};
pub(super) use sq_util::quote::shell_word as quoted;

use super::bootstrap::AddressList;
use super::context::Context;
use super::credentials::SecurityFlags;
use super::diagnosis::Contact;
use super::profile::{Connection, ProfileFlag};
use super::registry::{RegistryFlags, URL_FLAG};

pub(super) type CommandError = anyhow::Error;

/// Connection options shared by the client commands.
#[derive(Clone, Debug, Args)]
pub struct Broker {
    #[command(flatten)]
    profile: Box<ProfileFlag>,
    /// Address of any broker, or a comma-separated list to try. A missing port is 9092 [default: 127.0.0.1:9092].
    #[arg(short, long, value_name = "HOST[:PORT]", env = "SQ_BOOTSTRAP")]
    bootstrap: Vec<AddressList>,
    /// How long to wait for a response, and to retry: milliseconds, or a duration such as 30s.
    #[arg(long, value_name = "MS", default_value_t = 10_000,
        value_parser = super::flags::timeout_ms)]
    timeout_ms: u32,
    #[command(flatten)]
    security: Box<SecurityFlags>,
    #[arg(skip)]
    ignores_profiles: bool,
    /// Decided once, so that a command that reconnects stays with its cluster.
    #[arg(skip)]
    connection: OnceLock<Box<Connection>>,
    #[arg(skip)]
    context: Context,
}

impl Broker {
    /// As if a command had only `--profile`.
    pub(super) fn of_profile(name: &str) -> Result<Self, clap::Error> {
        let command = Self::augment_args(clap::Command::new("sq"));
        Self::from_arg_matches(&command.try_get_matches_from(["sq", "--profile", name])?)
    }

    pub fn context(&self) -> Context {
        self.context.clone()
    }

    /// Whether a flag or a variable gives an address or a profile.
    pub fn is_named(&self) -> bool {
        !self.bootstrap.is_empty()
            || self.profile.is_named()
            || self.security.properties.has(sq_client::properties::SERVERS)
    }

    /// The flags that lead a suggested command to the same cluster, each after a space.
    pub(super) fn flags(&self) -> String {
        let has_profile = self.connection().is_ok_and(|c| c.has_profile);
        let words = self.profile.words(self.given(), has_profile);
        words
            .iter()
            .flat_map(|word| [" ".to_owned(), quoted(word)])
            .collect()
    }

    /// Whether the command line itself names the registry. `flags` must be parsed after these options.
    pub(super) fn is_registry_flag(&self, flags: &RegistryFlags) -> bool {
        flags.url.is_some() && !self.profile.is_variable(URL_FLAG)
    }

    /// The schema registry of the flags, the properties or the profile. It is not contacted yet.
    pub(super) async fn registry(
        &self,
        flags: &RegistryFlags,
    ) -> anyhow::Result<Option<sq_schema::Registry>> {
        let (connection, mut flags) = (self.connection()?, flags.clone());
        if self.profile.is_flag() {
            flags.drop_variables(|id| self.profile.is_variable(id));
        }
        let opened = Box::pin(flags.open(&connection.security, &connection.saved_registry)).await;
        opened.map_err(|error| anyhow::anyhow!("{error:#}"))
    }

    pub(super) fn has_several_addresses(&self) -> bool {
        self.connection().is_ok_and(|c| c.addresses.len() > 1)
    }

    pub(super) fn without_profile(mut self) -> Self {
        (self.ignores_profiles, self.connection) = (true, OnceLock::new());
        self
    }

    fn given(&self) -> Connection {
        let lists = self.bootstrap.iter();
        Connection {
            addresses: lists.flat_map(|list| list.0.clone()).collect(),
            security: (*self.security).clone(),
            has_profile: false,
            saved_registry: RegistryFlags::default(),
        }
    }

    fn connection(&self) -> Result<&Connection, ClientError> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let resolved = self.profile.resolve(self.given(), !self.ignores_profiles);
        let resolved = resolved.map_err(|error| ClientError::Unconnected(error.to_string()))?;
        Ok(self.connection.get_or_init(|| Box::new(resolved)))
    }
}

#[async_trait]
impl ConfigSource for Broker {
    fn report_connection(
        &self,
        dialer: &Dialer,
        outcome: Result<&sq_config::HostPort, &ClientError>,
    ) {
        self.context
            .record(self.flags(), Contact::of(dialer, outcome));
    }

    async fn config(&self) -> Result<Config, ClientError> {
        let connection = self.connection()?;
        let mut bootstrap = connection.addresses.clone();
        let credentials = connection.security.load(&mut bootstrap).await;
        let credentials =
            credentials.map_err(|error| ClientError::Unconnected(format!("{error:#}")))?;
        let mut dialer = Dialer::system(credentials, Duration::from_millis(self.timeout_ms.into()));
        if let Some(id) = self.security.properties.client_id() {
            dialer.client_id = id.leak();
        }
        Ok(Config { bootstrap, dialer })
    }
}

/// Kafka's isolation levels, with their codes in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[repr(i8)]
pub(super) enum Isolation {
    /// Every record, also of open and aborted transactions.
    #[value(alias = "read_uncommitted")]
    ReadUncommitted = 0,
    /// Leave out aborted transactions, and stop at the first open one.
    #[value(alias = "read_committed")]
    ReadCommitted = 1,
}

impl From<Isolation> for request::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadUncommitted => Self::ReadUncommitted,
            Isolation::ReadCommitted => Self::ReadCommitted,
        }
    }
}
