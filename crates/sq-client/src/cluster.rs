//! A client that routes requests to the right broker and retries transient failures.
//!
//! 1. It resolves a [`Route`] to an address, with cached metadata or by asking the current broker.
//! 2. It sends the request on its connection to that address, which it opens on first use.
//! 3. After a transient failure it forgets all leaders, backs off and starts again, until the timeout.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest, MetadataResponse};
use kafka_protocol::protocol::Request;
use sq_config::HostPort;
use sq_macros::boxed;
use sq_sim::Instant;

use crate::bootstrap::{Config, ConfigSource, connect_to_any};
use crate::codec::{Api, Call, TypedCall};
use crate::connection::Connection;
use crate::error::{
    ClientError, TopicError, accepted, default_address, first, is_transient, refused,
};
use crate::request::{text, topic_name};
use crate::transport::Dialer;

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Other clients may share the quota, and have their turn first.
const THROTTLE_MARGIN: Duration = Duration::from_secs(30);

/// The broker that must receive a request.
#[derive(Clone, Copy, Debug)]
pub enum Route<'a> {
    Any,
    Controller,
    Broker(i32),
    Leader(&'a str, i32),
    Coordinator(&'a str),
    TransactionCoordinator(&'a str),
}

impl Route<'_> {
    /// A leader may not have heard of a new topic yet. If the topic is gone, the next lookup of its
    /// leader says so.
    fn is_transient(self, code: i16) -> bool {
        let is_unknown = code == ResponseError::UnknownTopicOrPartition.code();
        is_transient(code) || is_unknown && matches!(self, Self::Leader(..))
    }
}

#[derive(Debug)]
pub struct ClusterClient {
    /// The broker for [`Route::Any`]: the bootstrap address until it fails.
    current: HostPort,
    pub(crate) dialer: Dialer,
    /// A response may take this long, if that is more than the timeout.
    pub patience: Duration,
    connections: BTreeMap<String, Connection>,
    brokers: BTreeMap<i32, HostPort>,
    leaders: BTreeMap<(String, i32), i32>,
    partition_counts: BTreeMap<String, i32>,
}

impl ClusterClient {
    /// Connects to a bootstrap address, as [`connect_to_any`] chooses it.
    pub fn connect(source: &dyn ConfigSource) -> BoxFuture<'_, Result<Self, ClientError>> {
        Box::pin(async move {
            let Config {
                mut bootstrap,
                dialer,
            } = source.config().await?;
            if bootstrap.is_empty() {
                bootstrap.push(default_address());
            }
            let connected = connect_to_any(&bootstrap, &dialer).await;
            source.report_connection(&dialer, connected.as_ref().map(|(address, _)| address));
            let (current, connection) = connected?;
            Ok(Self {
                connections: [(current.to_string(), connection)].into(),
                current,
                dialer,
                patience: Duration::ZERO,
                brokers: BTreeMap::new(),
                leaders: BTreeMap::new(),
                partition_counts: BTreeMap::new(),
            })
        })
    }

    pub fn timeout_ms(&self) -> i32 {
        i32::try_from(self.dialer.timeout.as_millis()).unwrap_or(i32::MAX)
    }

    /// Takes note of a response's `throttle_time_ms`. A broker holds the next requests of a throttled
    /// client back, and giving up on them would only send them again.
    pub fn allow_for_throttle(&mut self, throttle_time_ms: i32) {
        if let Ok(ms @ 1..) = u64::try_from(throttle_time_ms) {
            self.patience = self
                .patience
                .max(Duration::from_millis(ms) + THROTTLE_MARGIN);
        }
    }

    /// When an operation that starts now gives up.
    pub fn deadline(&self) -> Instant {
        self.dialer.clock.now() + self.dialer.timeout
    }

    /// The highest version of a request that a connected broker supports.
    pub fn highest<R: Request>(&self) -> Option<i16> {
        self.connections.values().next()?.highest::<R>()
    }

    /// Whether a connected broker is known not to list an API of sq's own, as other servers and old releases do not.
    pub async fn lacks_own<R: Request>(&mut self) -> bool {
        let Some(connection) = self.connections.values_mut().next() else {
            return false;
        };
        connection.prepare(Api::of::<R>()).await.is_ok() && connection.highest::<R>() <= Some(0)
    }

    /// Sends a request in at most `version`. Until the timeout, it is rerouted and resent while
    /// `error_code` of the response is transient. The caller checks the final response's code.
    pub async fn call<R: Request<Response: Send> + Sync>(
        &mut self,
        route: Route<'_>,
        version: i16,
        request: &R,
        error_code: impl Fn(&R::Response) -> i16 + Sync,
    ) -> Result<R::Response, TopicError> {
        let responses = self.pipeline(route, version, slice::from_ref(request), &error_code);
        first("the result", responses.await?)
    }

    /// Like [`Self::call`], but sends all requests before it reads a response. Either the requests or the responses
    /// must therefore fit a socket's buffer. If the first error is transient, all requests are sent again.
    pub async fn pipeline<R: Request<Response: Send> + Sync>(
        &mut self,
        route: Route<'_>,
        version: i16,
        requests: &[R],
        error_code: &(dyn Fn(&R::Response) -> i16 + Sync),
    ) -> Result<Vec<R::Response>, TopicError> {
        let mut call = TypedCall::new(requests, error_code);
        self.send_with_retries(route, version, &mut call).await?;
        Ok(call.responses)
    }

    fn send_with_retries<'a>(
        &'a mut self,
        route: Route<'a>,
        version: i16,
        call: &'a mut dyn Call,
    ) -> BoxFuture<'a, Result<i16, TopicError>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let mut is_retry = false;
            loop {
                let result = match self.resolve(route, is_retry).await {
                    Ok(address) => self.send(address, version, call).await,
                    Err(error) => Err(error),
                };
                is_retry = match &result {
                    Ok(code) => route.is_transient(*code),
                    Err(TopicError::Refused { error, .. }) => is_transient(error.code()),
                    Err(TopicError::Client(
                        ClientError::NotKafka { .. } | ClientError::NoCommonVersion { .. },
                    )) => false,
                    // Before the first metadata response, a wrong address is the likely cause.
                    Err(_) => !self.brokers.is_empty(),
                };
                if !is_retry || self.dialer.clock.now() >= deadline {
                    return result;
                }
                self.leaders.clear();
                self.dialer.clock.sleep(RETRY_BACKOFF).await;
            }
        })
    }

    /// Metadata of the given topics, or of all. Creates none.
    pub async fn metadata(
        &mut self,
        topics: Option<&[&str]>,
    ) -> Result<MetadataResponse, TopicError> {
        let response = self
            .call(Route::Any, i16::MAX, &metadata_request(topics), |r| {
                r.error_code
            })
            .await?;
        self.remember(&response);
        Ok(response)
    }

    /// The id of each live broker, and its route.
    pub async fn every_broker(&mut self) -> Result<Vec<(i32, Route<'static>)>, TopicError> {
        Ok(match &self.metadata(Some(&[])).await?.brokers[..] {
            // A single broker may be reachable only at the bootstrap address.
            [only] => vec![(only.node_id.0, Route::Any)],
            all => {
                let ids = all.iter().map(|broker| broker.node_id.0);
                ids.map(|id| (id, Route::Broker(id))).collect()
            }
        })
    }

    /// Metadata of one topic, with its partitions in order.
    pub async fn topic(
        &mut self,
        name: &str,
        auto_create: bool,
    ) -> Result<MetadataResponseTopic, TopicError> {
        let request = metadata_request(Some(&[name])).with_allow_auto_topic_creation(auto_create);
        let code = |r: &MetadataResponse| r.topics.first().map_or(0, |topic| topic.error_code);
        let response = self.call(Route::Any, i16::MAX, &request, code).await?;
        self.remember(&response);
        let mut topic = first(name, response.topics)?;
        accepted(name, topic.error_code, None)?;
        topic.partitions.sort_by_key(|p| p.partition_index);
        Ok(topic)
    }

    /// A partition's leader according to the latest metadata.
    pub fn cached_leader(&self, topic: &str, partition: i32) -> Option<i32> {
        self.leaders.get(&(topic.to_owned(), partition)).copied()
    }

    /// Splits `partitions` into groups of at most `size` that have the same leader.
    #[boxed]
    pub async fn by_leader<'a>(
        &mut self,
        partitions: &[(&'a str, i32)],
        size: usize,
    ) -> Vec<Vec<(&'a str, i32)>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for of_topic in partitions.chunk_by(|a, b| a.0 == b.0) {
            if let Some(&(topic, index)) = of_topic.first() {
                // A request for the partition reports the error.
                let _ = self.resolve(Route::Leader(topic, index), false).await;
            }
            for &(topic, index) in of_topic {
                let leader = self.cached_leader(topic, index);
                all.entry(leader).or_default().push((topic, index));
            }
        }
        let groups = all.values().flat_map(|led| led.chunks(size));
        groups.map(<[_]>::to_vec).collect()
    }

    /// A topic's number of partitions according to the latest metadata.
    pub fn cached_partition_count(&self, topic: &str) -> Option<i32> {
        self.partition_counts.get(topic).copied()
    }

    pub(crate) async fn resolve(
        &mut self,
        route: Route<'_>,
        is_retry: bool,
    ) -> Result<HostPort, TopicError> {
        let (subject, id) = match route {
            Route::Any => return Ok(self.current.clone()),
            // Brokers normally forward to the controller.
            Route::Controller if !is_retry => return Ok(self.current.clone()),
            Route::Controller => (
                "controller".to_owned(),
                self.refresh(&[]).await?.controller_id.0,
            ),
            Route::Broker(id) => {
                self.refresh(&[]).await?;
                (format!("broker {id}"), id)
            }
            Route::Leader(topic, partition) => {
                let subject = format!("{topic}/{partition}");
                if self.cached_leader(topic, partition).is_none() {
                    let described = first(topic, self.refresh(&[topic]).await?.topics)?;
                    accepted(&subject, described.error_code, None)?;
                }
                let unknown = || refused(&subject, ResponseError::UnknownTopicOrPartition, None);
                let leader = self.cached_leader(topic, partition).ok_or_else(unknown)?;
                (subject, leader)
            }
            Route::Coordinator(key) | Route::TransactionCoordinator(key) => {
                self.refresh(&[]).await?;
                let request = FindCoordinatorRequest::default()
                    .with_key_type(matches!(route, Route::TransactionCoordinator(_)).into())
                    .with_key(text(key));
                let found = self.ask_current(3, &request).await?;
                accepted(key, found.error_code, found.error_message.as_deref())?;
                (key.to_owned(), found.node_id.0)
            }
        };
        // A single broker may be reachable only at the bootstrap address, as through a tunnel.
        if self.brokers.len() == 1 && !matches!(route, Route::Broker(_)) {
            return Ok(self.current.clone());
        }
        let address = self.brokers.get(&id).cloned();
        address.ok_or_else(|| refused(&subject, ResponseError::LeaderNotAvailable, None))
    }

    async fn refresh(&mut self, topics: &[&str]) -> Result<MetadataResponse, TopicError> {
        let request = metadata_request(Some(topics));
        let response = self.ask_current(i16::MAX, &request).await?;
        self.remember(&response);
        Ok(response)
    }

    fn remember(&mut self, metadata: &MetadataResponse) {
        for broker in &metadata.brokers {
            let address = HostPort::new(
                broker.host.as_str(),
                u16::try_from(broker.port).unwrap_or(0),
            );
            self.brokers.insert(broker.node_id.0, address);
        }
        for topic in &metadata.topics {
            let name = topic.name.as_ref().map_or("", |name| name.as_str());
            if let Ok(count @ 1..) = topic.partitions.len().try_into() {
                self.partition_counts.insert(name.to_owned(), count);
            }
            let leaders = topic.partitions.iter();
            self.leaders
                .extend(leaders.map(|p| ((name.to_owned(), p.partition_index), p.leader_id.0)));
        }
    }

    /// Asks the current broker once.
    async fn ask_current<R: Request<Response: Send> + Sync>(
        &mut self,
        version: i16,
        request: &R,
    ) -> Result<R::Response, TopicError> {
        let mut call = TypedCall::new(slice::from_ref(request), &|_| 0);
        self.send(self.current.clone(), version, &mut call).await?;
        first("the result", call.responses)
    }

    async fn send(
        &mut self,
        address: HostPort,
        version: i16,
        call: &mut dyn Call,
    ) -> Result<i16, TopicError> {
        let result = async {
            // A failed connection is not put back.
            let mut connection = match self.connections.remove(&address.to_string()) {
                Some(connection) => connection,
                None => Connection::open(&self.dialer, &address).await?,
            };
            connection.set_timeout(self.dialer.timeout.max(self.patience));
            let code = connection.send(call, version).await?;
            self.connections.insert(address.to_string(), connection);
            Ok(code)
        }
        .await;
        if result.is_err() && address == self.current && self.brokers.len() > 1 {
            let next = self
                .brokers
                .values()
                .skip_while(|known| **known != address)
                .nth(1);
            self.current = next
                .or(self.brokers.values().next())
                .cloned()
                .unwrap_or(address);
        }
        result
    }
}

fn metadata_request(topics: Option<&[&str]>) -> MetadataRequest {
    let topic = |name: &&str| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    MetadataRequest::default()
        .with_topics(topics.map(|names| names.iter().map(topic).collect()))
        .with_allow_auto_topic_creation(false)
}

#[test]
fn only_a_leader_is_asked_again_about_an_unknown_topic() {
    let unknown = ResponseError::UnknownTopicOrPartition.code();
    let routes = [Route::Leader("t", 0), Route::Any, Route::Controller];
    assert_eq!(
        routes.map(|route| route.is_transient(unknown)),
        [true, false, false]
    );
}
