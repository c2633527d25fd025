//! Connections to the source cluster, and its metadata. Every request here only reads.
//!
//! Rules:
//! - The source's responses are untrusted, and their lengths could exhaust the memory. Each needs a schema in
//!   sq-protocol's `response_schemas.rs`.
//!   Checked by `any_bytes_are_refused_or_decoded`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{
    CreateDelegationTokenRequest, ListOffsetsResponse, MetadataRequest,
};
use kafka_protocol::protocol::Request;
use sq_client::request::{list_offsets_in, topic_name};
use sq_client::{ClientError, Config, Connection, Dialer};
use sq_config::HostPort;
use sq_meta::MirrorConfig;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};
use sq_protocol::admin::command::Command;
use sq_protocol::admin::failure::Kind;
use sq_util::quote::quote;

use crate::context::{Env, describe};

/// How often a source with TLS is connected anew, to pick up renewed certificates.
const RELOAD_INTERVAL_MS: u64 = 10 * 60 * 1000;
/// The limit for connecting and for a request, except for a fetch.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Each takes a thread.
const MAX_PARALLEL_LOOKUPS: usize = 128;
/// The first version of `Metadata` that can ask for the client's permissions.
const OPERATIONS_SINCE: i16 = 8;

/// By topic and partition.
pub(crate) type Offsets = BTreeMap<(String, i32), u64>;

/// The client's advice names the flags of the commands, where a mirror has only its file.
pub(crate) fn without_flags(message: &str) -> anyhow::Error {
    let advice = [
        ("--tls or --tls-ca", "security.protocol=SSL or SASL_SSL"),
        ("--oauth-token-url", "sasl.oauthbearer.token.endpoint.url"),
        (" in the --command-config file", ""),
        ("--tls-ca", "ssl.ca.location"),
        ("--tls-cert", "ssl.certificate.location"),
        ("--tls-key", "ssl.key.location"),
        ("--sasl-username", "sasl.username or sasl.jaas.config"),
    ];
    let replace = |text: String, (flag, key): (&str, &str)| text.replace(flag, key);
    anyhow!(advice.into_iter().fold(message.to_owned(), replace))
}

fn client_error(error: &ClientError, dialer: &Dialer) -> anyhow::Error {
    let mut message = error.to_string();
    if matches!(error, ClientError::Closed { .. }) && dialer.credentials.sasl.is_none() {
        message += " (the broker has no quorum, or its listener needs --sasl-username)";
    }
    without_flags(&dialer.credentials.provided.hide(&message))
}

/// The addresses in the file lead to another cluster than they did.
#[derive(Debug, thiserror::Error)]
#[error("the source is now cluster {found:?} instead of {expected:?}")]
pub(crate) struct OtherCluster {
    found: String,
    expected: String,
}

/// A broker of the source, and the connection to it once there is one.
pub(crate) struct Link {
    address: HostPort,
    dialer: Dialer,
    connection: Option<Connection>,
}

impl Link {
    pub(crate) async fn connect(&mut self) -> Result<&mut Connection> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => (Connection::open(&self.dialer, &self.address).await)
                .map_err(|error| client_error(&error, &self.dialer))?,
        };
        Ok(self.connection.insert(connection))
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.dialer.timeout = timeout;
    }

    pub(crate) async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response> {
        self.call_up_to(i16::MAX, request).await
    }

    pub(crate) async fn call_up_to<R: Request>(
        &mut self,
        version: i16,
        request: &R,
    ) -> Result<R::Response> {
        let connection = self.connect().await?;
        let response = match connection.highest::<R>() {
            Some(highest) => connection.call_in(request, highest.min(version)).await,
            None => connection.call(request).await,
        };
        response.map_err(|error| {
            self.connection = None;
            client_error(&error, &self.dialer)
        })
    }

    /// The offsets at a timestamp, of those partitions for which the broker has an answer.
    pub(crate) async fn offsets(
        &mut self,
        partitions: &[(&str, i32)],
        timestamp: i64,
    ) -> Result<Offsets> {
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for (topic, partition) in partitions {
            topics.entry(*topic).or_default().push(*partition);
        }
        let request = list_offsets_in(&Vec::from_iter(topics), timestamp);
        let ListOffsetsResponse { topics, .. } = self.call(&request).await?;
        let found = topics.iter().flat_map(|topic| {
            let answered = topic.partitions.iter().filter(|p| p.error_code == 0);
            answered.filter_map(|p| {
                let key = (topic.name.to_string(), p.partition_index);
                Some((key, p.offset.try_into().ok()?))
            })
        });
        Ok(found.collect())
    }
}

/// One task's view of the source.
#[derive(Default)]
pub(crate) struct Source {
    /// The broker that is asked for metadata, and the file that led to it.
    current: Option<(Link, String)>,
    /// From the last metadata, so that the bootstrap addresses may all fail.
    brokers: BTreeMap<i32, HostPort>,
    links: BTreeMap<i32, Link>,
    read_at_ms: u64,
    /// About the file.
    pub(crate) warnings: Vec<String>,
    pub(crate) cluster_id: String,
    /// Whether it may lack the markers of records that it keeps, as sq does after compaction or a restore.
    pub(crate) may_drop_markers: bool,
}

impl Source {
    /// The named topics, or all with the client's permissions. Checks the cluster id, if `config` has one.
    pub(crate) async fn topics(
        &mut self,
        env: &Env,
        config: &MirrorConfig,
        names: Option<&[&str]>,
    ) -> Result<Vec<MetadataResponseTopic>> {
        let (mut link, path) = match self.current.take() {
            Some(current) if current.1 == config.source_config => current,
            _ => (
                self.connect(env, &config.source_config).await?,
                config.source_config.clone(),
            ),
        };
        if link.dialer.credentials.tls.is_some()
            && env.now_ms() > self.read_at_ms + RELOAD_INTERVAL_MS
        {
            match self
                .connect(env, &path)
                .await
                .map_err(|error| describe(&error))
            {
                Ok(renewed) => link = renewed,
                Err(error) => tracing::warn!(
                    error,
                    "cannot reconnect to the source; keeping the previous certificates"
                ),
            }
        }
        let connection = link.connect().await?;
        let version = connection.highest::<MetadataRequest>();
        // Apache Kafka keeps them. It has listed this API since version 1.1, and sq does not.
        self.may_drop_markers = !connection.lists::<CreateDelegationTokenRequest>();
        let topic = |name: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
        let request = MetadataRequest::default()
            .with_topics(names.map(|names| names.iter().map(topic).collect()))
            .with_allow_auto_topic_creation(false)
            .with_include_topic_authorized_operations(
                names.is_none() && version >= Some(OPERATIONS_SINCE),
            );
        let response = link.call(&request).await?;
        let found = quote(response.cluster_id.as_deref().unwrap_or_default());
        // A broker that is starting may not know it yet.
        ensure!(!found.is_empty(), "the source reports no cluster id");
        if !config.source_cluster_id.is_empty() && found != config.source_cluster_id {
            self.brokers.clear();
            let expected = config.source_cluster_id.clone();
            return Err(OtherCluster { found, expected }.into());
        }
        ensure!(!response.brokers.is_empty(), "the source lists no broker");
        let brokers = response.brokers.iter().map(|broker| {
            let port = u16::try_from(broker.port).unwrap_or(0);
            (broker.node_id.0, HostPort::new(broker.host.as_str(), port))
        });
        self.brokers = brokers.collect();
        // The next connection reads the file again, which may have new credentials.
        self.links.retain(|id, link| {
            link.connection.is_some() && self.brokers.get(id) == Some(&link.address)
        });
        (self.current, self.cluster_id) = (Some((link, path)), found);
        Ok(response.topics)
    }

    async fn connect(&mut self, env: &Env, path: &str) -> Result<Link> {
        self.read_at_ms = env.now_ms();
        let config = env.host.read_config(Path::new(path)).await;
        let Config {
            mut bootstrap,
            dialer,
        } = config.with_context(|| path.to_owned())?;
        let known = self.brokers.values().filter(|a| !bootstrap.contains(a));
        bootstrap.extend(known.cloned().collect::<Vec<_>>());
        let connected = sq_client::connect_to_any(&bootstrap, &dialer).await;
        let (address, connection) = connected.map_err(|error| client_error(&error, &dialer))?;
        env.certificates.add(path, &dialer.credentials);
        self.warnings = dialer
            .credentials
            .warnings
            .iter()
            .map(|text| format!("{path}: {text}"))
            .collect();
        self.links.clear();
        Ok(Link {
            address,
            dialer,
            connection: Some(connection),
        })
    }

    /// Sends one of sq's own commands, after a check of the cluster id.
    pub(crate) async fn admin<C: Command<Set: Into<AdminCommand>>>(
        &mut self,
        env: &Env,
        config: &MirrorConfig,
        command: C,
    ) -> Result<C::Response> {
        self.topics(env, config, Some(&[])).await?;
        let link = self.any()?;
        // sq does not list its own API, but unlike Kafka it lacks this one.
        let is_kafka = link
            .connect()
            .await?
            .lists::<CreateDelegationTokenRequest>();
        ensure!(!is_kafka, "the source is not an sq cluster");
        let request = ClusterAdminRequest::of(&command.into_variant().into());
        let result = link.call(&request).await?.result();
        result.map_err(|error| match Kind::of(&error) {
            Kind::UnknownCommand => anyhow!("the source is too old for this; upgrade it"),
            _ => anyhow!("the source answers: {error}"),
        })
    }

    /// Resolves the brokers' names together, so that slow lookups do not add up. Connecting reports a failure.
    pub(crate) async fn resolve_brokers(&self) {
        let Some((link, _)) = &self.current else {
            return;
        };
        let mut lookups = Vec::new();
        for address in self.brokers.values().take(MAX_PARALLEL_LOOKUPS) {
            lookups.push(link.dialer.resolve(address));
        }
        join_all(lookups).await;
    }

    /// Those of the topics of which the source will not say whether it has them.
    pub(crate) async fn hidden<'a>(
        &mut self,
        env: &Env,
        config: &MirrorConfig,
        names: &[&'a str],
    ) -> Result<Vec<&'a str>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let topics = self.topics(env, config, Some(names)).await?;
        let known = topics
            .iter()
            .filter(|t| [0, ResponseError::UnknownTopicOrPartition.code()].contains(&t.error_code));
        let known: BTreeSet<_> = known
            .filter_map(|t| Some(t.name.as_ref()?.as_str()))
            .collect();
        Ok(names
            .iter()
            .copied()
            .filter(|n| !known.contains(n))
            .collect())
    }

    /// Like [`offsets`](Self::offsets), but fails unless every partition has one.
    pub(crate) async fn all_offsets(
        &mut self,
        topics: &[MetadataResponseTopic],
        timestamp: i64,
    ) -> Result<Offsets> {
        let (offsets, outcome) = self.offsets(topics, timestamp).await;
        outcome?;
        for topic in topics {
            let name = topic.name.as_ref().map_or("", |name| name.as_str());
            sq_client::check(&quote(name), topic.error_code, None)?;
            for index in topic.partitions.iter().map(|p| p.partition_index) {
                let is_found = offsets.contains_key(&(name.to_owned(), index));
                ensure!(
                    is_found,
                    "{}/{index}: the source reports no offsets",
                    quote(name)
                );
            }
        }
        Ok(offsets)
    }

    /// The offsets at a timestamp of those partitions whose leaders answer, and the last error.
    pub(crate) async fn offsets(
        &mut self,
        topics: &[MetadataResponseTopic],
        timestamp: i64,
    ) -> (Offsets, Result<()>) {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for (name, topic) in topics.iter().filter_map(|t| Some((t.name.as_ref()?, t))) {
            for partition in topic.partitions.iter().filter(|p| p.leader_id.0 >= 0) {
                let led = by_leader.entry(partition.leader_id.0).or_default();
                led.push((name.as_str(), partition.partition_index));
            }
        }
        let (mut ends, mut outcome) = (BTreeMap::new(), Ok(()));
        for (leader, partitions) in by_leader {
            match async { self.link(leader)?.offsets(&partitions, timestamp).await }.await {
                Ok(found) => ends.extend(found),
                Err(error) => outcome = Err(error),
            }
        }
        (ends, outcome)
    }

    /// Makes the next request for metadata read the file again.
    pub(crate) fn disconnect(&mut self) {
        self.current = None;
    }

    pub(crate) fn broker_ids(&self) -> Vec<i32> {
        self.brokers.keys().copied().collect()
    }

    /// The broker that answered for the metadata.
    pub(crate) fn any(&mut self) -> Result<&mut Link> {
        let (link, _) = self.current.as_mut().context("not connected")?;
        Ok(link)
    }

    pub(crate) fn new_link(&self, broker: i32) -> Option<Link> {
        Some(Link {
            address: self.brokers.get(&broker)?.clone(),
            dialer: self.current.as_ref()?.0.dialer.clone(),
            connection: None,
        })
    }

    pub(crate) fn link(&mut self, broker: i32) -> Result<&mut Link> {
        let link = self.links.remove(&broker).or_else(|| self.new_link(broker));
        let link = link.with_context(|| format!("the source does not list broker {broker}"))?;
        Ok(self.links.entry(broker).or_insert(link))
    }
}
