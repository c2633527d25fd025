//! The SASL exchange that precedes all other requests on a SASL listener, and renews a [`Lease`].
//!
//! 1. The client may send `ApiVersions`, and then names a mechanism in `SaslHandshake`.
//! 2. It proves its password with one token (PLAIN) or two (SCRAM), or sends that of an OAuth issuer. The broker
//!    answers each.
//! 3. The last answer carries the session's lifetime. After a failure the connection is closed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use kafka_protocol::protocol::StrBytes;
use sq_config::SecuritySettings;
use sq_protocol::message::{RequestError, RequestFrame, RequestHead, UnencodableResponse};
use sq_protocol::table::{AnyRequest, AnyResponse, ApiId};
use sq_protocol::{FrameError, ResponseError};
use sq_security::oauth::TokenError;
use sq_security::sasl::bearer::{ClientMessage, MAX_MESSAGE_BYTES, REFUSAL};
use sq_security::sasl::scram::{ScramHash, new_nonce};
use sq_security::sasl::server::{ClientFirst, INVALID_CREDENTIALS, parse_plain};
use sq_security::{Grant, Mechanism, Principal, SaslError, Security, Session};
use sq_sim::Clock;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::lease::{Expiry, Lease};
use crate::broker::Broker;
use crate::handlers::api_versions;
use crate::quota::{Slot, Stage};

pub(super) const MAX_FRAME_BYTES: usize = 16 << 10;
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// A client sends `ApiVersions` twice at most, and then its handshake.
const MAX_NEGOTIATION_REQUESTS: usize = 8;

const CHANGED_IDENTITY: SaslError =
    SaslError::new("re-authentication must use the same user and mechanism");

/// A handshake that arrived during a session.
pub(super) struct Renewal {
    pub(super) handshake: RequestFrame,
    pub(super) previous: Grant,
}

/// No variant repeats what the client sent, which may be a password.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoginError {
    #[error("before authentication: {0}")]
    Frame(#[from] FrameError),
    #[error("before authentication: {0}")]
    Request(#[from] RequestError),
    #[error(transparent)]
    Encode(#[from] UnencodableResponse),
    #[error("unexpected request before authentication; this listener requires SASL")]
    Unexpected,
    #[error("not authenticated within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Rejected(#[from] SaslError),
    /// Clients try again after a closed connection, but many give up after a refusal.
    #[error("cannot check a token, because the OAuth issuer's keys cannot be read")]
    NoKeys,
    #[error("closed before authentication")]
    Closed,
}

impl From<io::Error> for LoginError {
    fn from(error: io::Error) -> Self {
        Self::Frame(error.into())
    }
}

/// What a login needs of its broker, which may still be starting.
#[derive(Clone, Copy)]
pub(super) struct LoginEnv<'a> {
    pub(super) security: &'a Security,
    pub(super) settings: &'a SecuritySettings,
    pub(super) clock: &'a dyn Clock,
    pub(super) slot: &'a Slot,
}

impl<'a> LoginEnv<'a> {
    pub(super) fn of(broker: &'a Broker, slot: &'a Slot) -> Self {
        Self {
            security: &broker.security,
            settings: &broker.settings.security,
            clock: &*broker.clock,
            slot,
        }
    }
}

/// Authenticates the client. Returns `None` if it left or was rejected. Requests that it sent
/// after its last token remain in `buffer`.
pub(super) async fn authenticate(
    env: LoginEnv<'_>,
    session: &Session,
    renewal: Option<Renewal>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    buffer: &mut BytesMut,
) -> Result<Option<Lease>, LoginError> {
    let login = Login {
        env,
        session,
        address: session.peer.ip(),
        stream,
        buffer,
        is_framed: false,
        pending: None,
        user: String::new(),
    };
    tokio::select! {
        biased;
        () = env.clock.sleep(TIMEOUT) => Err(LoginError::Timeout),
        result = login.run(session, renewal) => result,
    }
}

struct Login<'a, S> {
    env: LoginEnv<'a>,
    session: &'a Session,
    address: IpAddr,
    stream: S,
    buffer: &'a mut BytesMut,
    /// Whether tokens travel in `SaslAuthenticate`. After `SaslHandshake` v0 they have only a length.
    is_framed: bool,
    /// The `SaslAuthenticate` request that awaits its response.
    pending: Option<RequestHead>,
    /// The name that the client claims.
    user: String,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Login<'_, S> {
    async fn run(
        mut self,
        session: &Session,
        renewal: Option<Renewal>,
    ) -> Result<Option<Lease>, LoginError> {
        match self.exchange(renewal).await {
            Ok(lease) => Ok(Some(lease)),
            Err(LoginError::Closed) => Ok(None),
            Err(LoginError::Rejected(error)) => {
                self.env.slot.advance(Stage::Refused);
                self.env
                    .security
                    .login_failed(session, &self.user, error)
                    .await;
                if let Some(head) = self.pending {
                    let response = SaslAuthenticateResponse::default()
                        .with_error_code(ResponseError::SaslAuthenticationFailed.code())
                        .with_error_message(Some(StrBytes::from_string(format!(
                            "Authentication failed: {error}"
                        ))));
                    self.respond(head, response.into()).await?;
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    async fn exchange(&mut self, renewal: Option<Renewal>) -> Result<Lease, LoginError> {
        let (handshake, previous) = match renewal {
            Some(renewal) => (renewal.handshake, Some(renewal.previous)),
            None => (self.negotiate().await?, None),
        };
        self.env.slot.advance(Stage::Authenticating);
        let mechanism = self.handshake(handshake).await?;
        let mut lifetime = self.env.settings.session_lifetime;
        let (grant, last_token) = match ScramHash::of(mechanism) {
            Some(hash) => self.scram(mechanism, hash).await?,
            None if mechanism == Mechanism::OAuthBearer => {
                let (grant, left) = Box::pin(self.bearer()).await?;
                if lifetime.is_zero() || left < lifetime {
                    lifetime = left;
                }
                (grant, String::new())
            }
            None => (self.plain().await?, String::new()),
        };
        if previous.is_some_and(|old| old.user != grant.user || old.mechanism != mechanism) {
            return Err(CHANGED_IDENTITY.into());
        }
        // The password may have changed during the exchange.
        if !self.env.security.is_current(&grant) {
            return Err(INVALID_CREDENTIALS.into());
        }
        // Clients try again after a closed connection.
        if !self.env.slot.admit(&Principal::user(&grant.user)) {
            return Err(LoginError::Closed);
        }
        // Before the write, so that a client cannot prolong its session by reading slowly.
        let expiry = Expiry::after(lifetime, self.env.clock.now());
        self.write_token(&last_token, lifetime).await?;
        Ok(Lease { grant, expiry })
    }

    /// Answers `ApiVersions` requests, and returns the handshake that follows them.
    async fn negotiate(&mut self) -> Result<RequestFrame, LoginError> {
        for _ in 0..MAX_NEGOTIATION_REQUESTS {
            let frame = self.read_frame(MAX_FRAME_BYTES).await?;
            if is_for(ApiId::SaslHandshake, &frame) {
                return Ok(RequestFrame::new(frame)?);
            }
            if let Ok(request) = RequestFrame::new(frame.clone()) {
                note_software(self.env.slot, &request);
            }
            let response = answer_api_versions(frame).ok_or(LoginError::Unexpected)?;
            self.env.slot.advance(Stage::Negotiating);
            sq_protocol::write_frame(&mut self.stream, &response).await?;
        }
        Err(LoginError::Unexpected)
    }

    async fn handshake(&mut self, frame: RequestFrame) -> Result<Mechanism, LoginError> {
        let head = frame.head();
        let (header, AnyRequest::SaslHandshake(request)) = frame.decode()? else {
            return Err(LoginError::Unexpected);
        };
        self.session
            .set_client_id(header.client_id.as_deref().unwrap_or_default());
        self.is_framed = head.version >= 1;
        let offered = &self.env.settings.sasl_mechanisms;
        let chosen = offered
            .iter()
            .copied()
            .find(|m| m.name() == request.mechanism.as_str());
        let response = SaslHandshakeResponse::default()
            .with_error_code(chosen.map_or(ResponseError::UnsupportedSaslMechanism.code(), |_| 0))
            .with_mechanisms(offered.iter().map(|m| m.name().into()).collect());
        self.respond(head, response.into()).await?;
        Ok(chosen.ok_or(SaslError::new(
            "the client's mechanism is not in security.sasl_mechanisms",
        ))?)
    }

    async fn plain(&mut self) -> Result<Grant, LoginError> {
        let token = self.read_token(MAX_FRAME_BYTES).await?;
        let (user, password) = parse_plain(&token)?;
        user.clone_into(&mut self.user);
        self.env.slot.advance(Stage::Checking);
        let grant = self.env.security.verify(self.address, user, password).await;
        Ok(grant.ok_or(INVALID_CREDENTIALS)?)
    }

    /// Also returns the time until the token expires.
    async fn bearer(&mut self) -> Result<(Grant, Duration), LoginError> {
        let message = self.read_token(MAX_FRAME_BYTES + MAX_MESSAGE_BYTES).await?;
        let message = ClientMessage::parse(&message)?;
        self.env.slot.advance(Stage::Checking);
        match self
            .env
            .security
            .verify_token(self.address, message.token)
            .await
        {
            Ok((grant, lifetime)) => {
                message.check_user(&grant.user)?;
                Ok((grant, lifetime))
            }
            Err(TokenError::NoKeys) => Err(LoginError::NoKeys),
            Err(TokenError::Invalid(error)) => {
                self.env.slot.advance(Stage::Refused);
                // Some clients leave instead of acknowledging the refusal. It is counted either way.
                if self.write_token(REFUSAL, Duration::ZERO).await.is_ok() {
                    let _ = self.read_token(MAX_FRAME_BYTES).await;
                }
                Err(error.into())
            }
        }
    }

    /// Also returns the server's last token.
    async fn scram(
        &mut self,
        mechanism: Mechanism,
        hash: ScramHash,
    ) -> Result<(Grant, String), LoginError> {
        let token = self.read_token(MAX_FRAME_BYTES).await?;
        let first = ClientFirst::parse(&token)?;
        self.user.clone_from(&first.user);
        self.env.slot.advance(Stage::Checking);
        let grant = self
            .env
            .security
            .claim(self.address, &first.user, mechanism)
            .await;
        let challenge = first.challenge(hash, grant.credential.clone(), &new_nonce()?);
        self.write_token(&challenge.message, Duration::ZERO).await?;
        let signature = challenge.verify(&self.read_token(MAX_FRAME_BYTES).await?)?;
        Ok((grant, signature))
    }

    async fn read_token(&mut self, max_bytes: usize) -> Result<Bytes, LoginError> {
        let frame = self.read_frame(max_bytes).await?;
        if !self.is_framed {
            return Ok(frame);
        }
        if !is_for(ApiId::SaslAuthenticate, &frame) {
            return Err(LoginError::Unexpected);
        }
        let frame = RequestFrame::new(frame)?;
        self.pending = Some(frame.head());
        match frame.decode()? {
            (_, AnyRequest::SaslAuthenticate(request)) => Ok(request.0.auth_bytes),
            _ => Err(LoginError::Unexpected),
        }
    }

    async fn write_token(&mut self, token: &str, lifetime: Duration) -> Result<(), LoginError> {
        if let Some(head) = self.pending.take() {
            let response = SaslAuthenticateResponse::default()
                .with_error_message(None)
                .with_session_lifetime_ms(lifetime.as_millis().try_into().unwrap_or(i64::MAX))
                .with_auth_bytes(token.to_owned().into());
            return self.respond(head, response.into()).await;
        }
        let length = u32::try_from(token.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.stream
            .write_all(&[&length, token.as_bytes()].concat())
            .await?;
        Ok(self.stream.flush().await?)
    }

    async fn read_frame(&mut self, max_bytes: usize) -> Result<Bytes, LoginError> {
        sq_protocol::read_frame(&mut self.stream, self.buffer, max_bytes)
            .await?
            .ok_or(LoginError::Closed)
    }

    async fn respond(&mut self, head: RequestHead, body: AnyResponse) -> Result<(), LoginError> {
        Ok(sq_protocol::write_frame(&mut self.stream, &head.encode_response(body)?).await?)
    }
}

/// Only the errors of an expected API are reported, because any other frame may be a bare password.
pub(super) fn is_for(api: ApiId, frame: &[u8]) -> bool {
    RequestHead::parse(frame).is_ok_and(|head| head.api == api)
}

/// Remembers the client library that an `ApiVersions` request names (KIP-511).
pub(super) fn note_software(slot: &Slot, frame: &RequestFrame) {
    if frame.head().api == ApiId::ApiVersions
        && let Ok((_, AnyRequest::ApiVersions(body))) = frame.clone().decode()
        && !body.client_software_name.is_empty()
    {
        let both = [&body.client_software_name, &body.client_software_version];
        let _ = slot
            .activity
            .software
            .set(Box::new(both.map(|text| sq_util::quote::quote(text))));
    }
}

/// `None` unless the frame is an `ApiVersions` request that can be answered.
pub(super) fn answer_api_versions(frame: Bytes) -> Option<sq_protocol::Encoded> {
    let head = RequestHead::parse(&frame)
        .ok()
        .filter(|head| head.api == ApiId::ApiVersions)?;
    match head.check(frame).and_then(RequestFrame::decode) {
        Ok((_, AnyRequest::ApiVersions(body))) => head
            .encode_response(api_versions::handle(head.version, &body).into())
            .ok(),
        Ok(_) => None,
        Err(error) => error.answer(),
    }
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Request before authentication, bytes", MAX_FRAME_BYTES);
    sq_util::testing::assert_limit("SASL login, seconds", TIMEOUT.as_secs());
}

#[test]
fn a_stalled_login_times_out() {
    use crate::testing::{block_on, broker, disk, pass};
    block_on(async {
        let (fs, clock) = (disk(1).await, sq_sim::VirtualClock::new());
        let broker = broker(&fs, &clock, |_| {}).await;
        let (mut client, stream) = tokio::io::duplex(64);
        client.write_all(&[0, 0, 0, 20, 0]).await.unwrap();
        let (session, mut buffer) = (
            Session::anonymous(([127, 0, 0, 1], 1).into()),
            BytesMut::new(),
        );
        let slot = Slot::unlimited(clock.now());
        let (result, ()) = tokio::join!(
            authenticate(
                LoginEnv::of(&broker, &slot),
                &session,
                None,
                stream,
                &mut buffer
            ),
            pass(&clock, TIMEOUT)
        );
        assert!(matches!(result, Err(LoginError::Timeout)));
    });
}
