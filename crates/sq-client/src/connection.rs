//! A connection to one broker, with one call in flight.
//!
//! 1. The client opens the transport and asks for the broker's API versions.
//! 2. If it has a login, it names the SASL mechanism and exchanges messages until both sides are done.
//! 3. It sends each request in the highest version that both sides know. A broker lists sq's own APIs only
//!    on request, so the client asks for them when it first needs one.
//! 4. If the broker limits sessions (KIP-368), it repeats step 2 once half of the lifetime has passed.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{ApiVersionsRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use kafka_protocol::protocol::Request;
use sq_config::HostPort;
use sq_protocol::schema;
use sq_protocol::table::{FIRST_PRIVATE_KEY, PRIVATE_APIS_TAG};
use sq_security::SaslClient;
use sq_sim::Instant;

use crate::codec::{self, Api, Call};
use crate::error::ClientError;
use crate::explain::explain;
use crate::transport::{Dialer, Transport};

/// Longer session lifetimes count as this, so that adding one to the clock cannot overflow.
const MAX_LIFETIME: Duration = Duration::from_hours(48);
/// The first version of `ApiVersions` with tagged fields.
const TAGS_SINCE: i16 = 3;

/// Drop it after a failed or cancelled call, because the response may still arrive.
#[derive(Debug)]
pub struct Connection {
    transport: Transport,
    dialer: Dialer,
    correlation_id: i32,
    versions: BTreeMap<i16, (i16, i16)>,
    /// When to log in again.
    renewal: Option<Instant>,
}

impl Connection {
    /// Connects, negotiates API versions and logs in.
    pub fn open<'a>(
        dialer: &'a Dialer,
        broker: &'a HostPort,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            dialer.resolve(broker).await?;
            let opening =
                Transport::open(&*dialer.network, broker, dialer.credentials.tls.as_ref());
            let mut connection = Self {
                transport: dialer.within_timeout(broker, opening).await?,
                dialer: dialer.clone(),
                correlation_id: 0,
                versions: BTreeMap::new(),
                renewal: None,
            };
            if dialer.checks_responses {
                connection.transport.max_response_bytes = codec::MAX_CHECKED_RESPONSE_BYTES;
            }
            let request = ApiVersionsRequest::default();
            connection.learn_versions(&request, 0).await?;
            connection.log_in().await?;
            Ok(connection)
        })
    }

    async fn learn_versions(
        &mut self,
        request: &ApiVersionsRequest,
        version: i16,
    ) -> Result<(), ClientError> {
        let supported = self.round_trip(request, version).await?;
        if supported.error_code != 0 {
            return Err(self.not_kafka(&explain(supported.error_code)));
        }
        let apis = supported.api_keys.iter();
        let versions = apis.map(|api| (api.api_key, (api.min_version, api.max_version)));
        self.versions.extend(versions);
        Ok(())
    }

    /// Renews the session if that is due, and learns the versions of an API that is sq's own.
    pub(crate) fn prepare(&mut self, api: Api) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            self.renew_session().await?;
            if api.key < FIRST_PRIVATE_KEY || self.versions.contains_key(&api.key) {
                return Ok(());
            }
            if api.versions.max > 0 && self.highest::<ApiVersionsRequest>() >= Some(TAGS_SINCE) {
                let request = ApiVersionsRequest::default()
                    .with_client_software_name("sq".into())
                    .with_client_software_version(env!("CARGO_PKG_VERSION").into())
                    .with_unknown_tagged_field(PRIVATE_APIS_TAG, Bytes::new());
                self.learn_versions(&request, TAGS_SINCE).await?;
                // A released broker has version 0, and does not list it.
                self.versions.entry(api.key).or_insert((0, 0));
            }
            Ok(())
        })
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.dialer.timeout = timeout;
    }

    /// Whether the broker lists an API at all.
    pub fn lists<R: Request>(&self) -> bool {
        self.versions.contains_key(&R::KEY)
    }

    /// The highest version of a request that both sides know.
    pub fn highest<R: Request>(&self) -> Option<i16> {
        self.highest_of(Api::of::<R>())
    }

    /// Sends a request in the highest version that both sides know.
    pub async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        self.prepare(Api::of::<R>()).await?;
        self.call_negotiated(request).await
    }

    /// Sends a request in exactly `version`, whatever the broker advertises.
    pub async fn call_in<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, ClientError> {
        self.renew_session().await?;
        self.round_trip(request, version).await
    }

    /// Sends the requests in at most `max_version`, and returns the first error code of their responses.
    pub(crate) async fn send(
        &mut self,
        call: &mut dyn Call,
        max_version: i16,
    ) -> Result<i16, ClientError> {
        self.prepare(call.api()).await?;
        let version = self.negotiate(call.api())?.min(max_version);
        let mut ids = Vec::new();
        for index in 0..call.begin() {
            let id = *ids.push_mut(self.next_correlation_id());
            let frame = call.encode(index, version, id, self.dialer.client_id);
            self.write(frame).await?;
        }
        let mut first_error = None;
        for id in ids {
            let response = self.read(call.api().key, version).await?;
            let code = call.accept(response, version, id);
            let code = code.map_err(|error| self.not_kafka(&error))?;
            first_error = first_error.or((code != 0).then_some(code));
        }
        Ok(first_error.unwrap_or(0))
    }

    fn renew_session(&mut self) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let now = self.dialer.clock.now();
            match self.renewal.take_if(|at| *at <= now) {
                Some(_) => self.log_in().await,
                None => Ok(()),
            }
        })
    }

    async fn log_in(&mut self) -> Result<(), ClientError> {
        let Some(login) = self.dialer.credentials.sasl.clone() else {
            return Ok(());
        };
        let name = login.mechanism.name();
        let broker = self.transport.broker.clone();
        let denied = |reason: &dyn std::fmt::Display| ClientError::Connect {
            broker: broker.clone(),
            source: io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("{name} login as {:?} failed: {reason}", login.username)
                    .replace(char::is_control, "?"),
            ),
        };
        let secret = match &login.tokens {
            Some(tokens) => {
                let token = tokens.token(&login.username, &login.password, &*self.dialer.clock);
                let token = token.await;
                token.map_err(|error| denied(&format!("no token from the issuer: {error}")))?
            }
            None => login.password.clone(),
        };
        let request = SaslHandshakeRequest::default().with_mechanism(name.into());
        let offer = self.call_negotiated(&request).await?;
        match ResponseError::try_from_code(offer.error_code) {
            None => {}
            Some(ResponseError::UnsupportedSaslMechanism) => {
                return Err(denied(&format!("the broker offers {:?}", offer.mechanisms)));
            }
            Some(_) => return Err(denied(&"this listener does not use SASL")),
        }
        let (mut sasl, mut first) = SaslClient::start(login.mechanism, &login.username, &secret)
            .map_err(|error| denied(&error))?;
        if let Some(tokens) = &login.tokens {
            first = tokens.extensions.message(&secret);
        }
        let mut next = Some(first);
        while let Some(token) = next {
            let sent_at = self.dialer.clock.now();
            let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
            let reply = self.call_negotiated(&request).await?;
            if reply.error_code != 0 {
                if let Some(tokens) = &login.tokens {
                    tokens.forget().await;
                }
                return Err(denied(
                    &reply.error_message.as_deref().unwrap_or("rejected"),
                ));
            }
            let lifetime = Duration::from_millis(reply.session_lifetime_ms.try_into().unwrap_or(0));
            self.renewal = (!lifetime.is_zero()).then(|| sent_at + lifetime.min(MAX_LIFETIME) / 2);
            next = sasl
                .step(&reply.auth_bytes)
                .map_err(|error| denied(&error))?;
        }
        Ok(())
    }

    fn highest_of(&self, api: Api) -> Option<i16> {
        let (min, max) = self.versions.get(&api.key)?;
        let mut highest = api.versions.max.min(*max);
        if self.dialer.checks_responses {
            highest = highest.min(schema::highest_checked_version(api.key)?);
        }
        (highest >= api.versions.min.max(*min)).then_some(highest)
    }

    fn negotiate(&self, api: Api) -> Result<i16, ClientError> {
        let unadvertised = (api.key >= FIRST_PRIVATE_KEY).then_some(api.versions.min);
        let version = self.highest_of(api).or(unadvertised);
        version.ok_or_else(|| ClientError::NoCommonVersion {
            broker: self.transport.broker.clone(),
            api_key: api.key,
        })
    }

    async fn call_negotiated<R: Request>(
        &mut self,
        request: &R,
    ) -> Result<R::Response, ClientError> {
        let version = self.negotiate(Api::of::<R>())?;
        self.round_trip(request, version).await
    }

    async fn round_trip<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, ClientError> {
        let id = self.next_correlation_id();
        let frame = codec::encode(request, version, id, self.dialer.client_id);
        self.write(frame).await?;
        let response = self.read(R::KEY, version).await?;
        codec::decode::<R>(response, version, id).map_err(|error| self.not_kafka(&error))
    }

    fn next_correlation_id(&mut self) -> i32 {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        self.correlation_id
    }

    fn write(&mut self, frame: anyhow::Result<BytesMut>) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let frame = frame.map_err(|error| self.not_kafka(&error))?;
            let broker = self.transport.broker.clone();
            let writing = self.transport.write(&frame);
            self.dialer.within_timeout(&broker, writing).await
        })
    }

    fn read(&mut self, api_key: i16, version: i16) -> BoxFuture<'_, Result<Bytes, ClientError>> {
        Box::pin(async move {
            let broker = self.transport.broker.clone();
            let reading = self.transport.read();
            let response = self.dialer.within_timeout(&broker, reading).await?;
            if self.dialer.checks_responses {
                let checked = schema::check_response(&response, api_key, version);
                checked.map_err(|error| self.not_kafka(&error))?;
            }
            Ok(response)
        })
    }

    fn not_kafka(&self, reason: &dyn std::fmt::Display) -> ClientError {
        ClientError::NotKafka {
            broker: self.transport.broker.clone(),
            reason: format!("{reason:#}"),
        }
    }
}
