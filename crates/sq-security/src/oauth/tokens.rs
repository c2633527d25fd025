//! Gets tokens with a client's id and secret (RFC 6749, section 4.4).

use std::time::Duration;
use std::{fmt, io};

use reqwest::{RequestBuilder, StatusCode};
use serde_json::Value;
use sq_macros::boxed;
use sq_sim::{Clock, FileSystem, Instant};

use super::http::{self, Endpoint};
use crate::tls::{Connector, Source};

/// The errors of RFC 6749 and RFC 8707. Any other text of a response is not repeated, because it may
/// hold the secret.
const KNOWN_ERRORS: [&str; 8] = [
    "access_denied",
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
    "invalid_target",
];

/// A longer lifetime counts as this, so that adding it to the clock cannot overflow.
const MAX_LIFETIME_SECONDS: u64 = 86_400;

/// The pauses before a request is repeated that a busy issuer has turned away.
const RETRY_DELAYS_MS: [u64; 3] = [100, 400, 1_600];

/// How a client presents its id and secret to the issuer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuthMethod {
    /// In the `Authorization` header as they are, as Kafka's clients do by default.
    #[default]
    Basic,
    /// There too, but form-encoded first, as RFC 6749 demands (KIP-1025).
    BasicUrlencoded,
    /// As form fields.
    Post,
}

impl std::str::FromStr for ClientAuthMethod {
    type Err = io::Error;

    fn from_str(name: &str) -> io::Result<Self> {
        match name {
            "basic" => Ok(Self::Basic),
            "basic-urlencoded" => Ok(Self::BasicUrlencoded),
            "post" => Ok(Self::Post),
            _ => Err(io::Error::other("expected basic, basic-urlencoded or post")),
        }
    }
}

/// What a client asks of a token endpoint. Not `Debug`, because a field may be a secret.
#[derive(Default)]
pub struct TokenRequest {
    /// The form's fields, such as `scope`. A `grant_type` replaces the default.
    pub fields: Vec<(String, String)>,
    pub method: ClientAuthMethod,
    /// Replaces the default limit for one request.
    pub timeout: Option<Duration>,
}

/// A token endpoint, and the last token that it gave. The connections of a client share it.
pub struct TokenSource {
    endpoint: Endpoint,
    request: TokenRequest,
    last: tokio::sync::Mutex<Option<Token>>,
}

struct Token {
    text: String,
    requested_at: Instant,
    lifetime: Duration,
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenSource").finish_non_exhaustive()
    }
}

impl TokenSource {
    /// `ca` replaces the system's CAs.
    #[boxed]
    pub async fn new(
        (url, request): (&str, TokenRequest),
        ca: Option<Source>,
        fs: &dyn FileSystem,
        now_ms: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            endpoint: Endpoint::new(url, ca, fs, now_ms).await?,
            request,
            last: None.into(),
        })
    }

    pub fn connector(&self) -> &Connector {
        &self.endpoint.connector
    }

    /// Whether others on the network can read the secret.
    pub fn is_exposed(&self) -> bool {
        self.endpoint.is_exposed()
    }

    /// A token is used for a third of its life, so that a session's renewal gets a new one. While the
    /// issuer fails, it is used until it expires.
    #[boxed]
    pub async fn token(&self, id: &str, secret: &str, clock: &dyn Clock) -> io::Result<String> {
        let mut last = self.last.lock().await;
        let within = |token: &Token, part: u32| {
            let is_young = clock.now() < token.requested_at + token.lifetime / part;
            is_young.then(|| token.text.clone())
        };
        if let Some(text) = last.as_ref().and_then(|token| within(token, 3)) {
            return Ok(text);
        }
        let has_spare = last.as_ref().and_then(|token| within(token, 1)).is_some();
        match self.fetch((id, secret), !has_spare, clock).await {
            Ok(token) => Ok(last.insert(token).text.clone()),
            Err(error) => last
                .as_ref()
                .and_then(|token| within(token, 1))
                .ok_or(error),
        }
    }

    /// Drops a token that a broker has refused.
    #[boxed]
    pub async fn forget(&self) {
        *self.last.lock().await = None;
    }

    async fn fetch(
        &self,
        client: (&str, &str),
        retries: bool,
        clock: &dyn Clock,
    ) -> io::Result<Token> {
        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        loop {
            let now = clock.now();
            let (status, body) = http::send(self.build(client)).await?;
            let is_busy = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            match delays_ms.next().filter(|_| is_busy && retries) {
                Some(ms) => clock.sleep(Duration::from_millis(ms)).await,
                None => return Token::parse(status, &body, now),
            }
        }
    }

    fn build(&self, (id, secret): (&str, &str)) -> RequestBuilder {
        let Endpoint { url, client, .. } = &self.endpoint;
        let encode = |fields: &[(&str, &str)]| {
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(fields);
            form.query().unwrap_or_default().to_owned()
        };
        let given = self.request.fields.iter();
        let mut fields: Vec<_> = given.map(|(name, value)| (&**name, &**value)).collect();
        if fields.iter().all(|(name, _)| *name != "grant_type") {
            fields.insert(0, ("grant_type", "client_credentials"));
        }
        let mut request = client.post(url.clone());
        match self.request.method {
            ClientAuthMethod::Basic => request = request.basic_auth(id, Some(secret)),
            ClientAuthMethod::BasicUrlencoded => {
                let pair = encode(&[(id, secret)]);
                let (id, secret) = pair.split_once('=').unwrap_or_default();
                request = request.basic_auth(id, Some(secret));
            }
            ClientAuthMethod::Post => fields.extend([("client_id", id), ("client_secret", secret)]),
        }
        if let Some(timeout) = self.request.timeout {
            request = request.timeout(timeout);
        }
        request
            .header("accept", "application/json")
            .header("content-type", "application/x-www-form-urlencoded")
            .body(encode(&fields))
    }
}

impl Token {
    fn parse(status: StatusCode, body: &[u8], requested_at: Instant) -> io::Result<Self> {
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |field| body.get(field).and_then(Value::as_str);
        if !status.is_success() {
            let known = text("error").filter(|error| KNOWN_ERRORS.contains(error));
            let reason = known.map_or_else(String::new, |error| format!(" ({error})"));
            return Err(io::Error::other(http::explain(status) + &reason));
        }
        // Kafka's Java client falls back to the ID token too.
        let token = text("access_token").or_else(|| text("id_token"));
        let token = token.filter(|t| t.bytes().all(|b| b.is_ascii_graphic()));
        let token = token.ok_or_else(|| io::Error::other("the response has no access_token"))?;
        // Some issuers send the number as a string. Without one, the token is used once.
        let seconds = body.get("expires_in").and_then(Value::as_u64);
        let seconds = seconds.or_else(|| text("expires_in")?.parse().ok());
        Ok(Self {
            text: token.to_owned(),
            requested_at,
            lifetime: Duration::from_secs(seconds.unwrap_or(0).min(MAX_LIFETIME_SECONDS)),
        })
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::ClientAuthMethod::{Basic, BasicUrlencoded, Post};
    use super::*;

    #[tokio::test]
    async fn the_secret_is_sent_as_the_method_says() {
        const FORM: &str = "grant_type=client_credentials&audience=https%3A%2F%2Fa";
        let fs = sq_sim::InMemoryFileSystem::new(1);
        for (method, header, more) in [
            (Basic, Some("a:p:b+/= é"), ""),
            (BasicUrlencoded, Some("a%3Ap:b%2B%2F%3D+%C3%A9"), ""),
            (
                Post,
                None,
                "&client_id=a%3Ap&client_secret=b%2B%2F%3D+%C3%A9",
            ),
        ] {
            let request = TokenRequest {
                fields: vec![("audience".into(), "https://a".into())],
                method,
                timeout: None,
            };
            let source = TokenSource::new(("http://localhost/t?p=1", request), None, &fs, 0);
            let built = source.await.unwrap().build(("a:p", "b+/= é"));
            let built = built.build().unwrap();
            let sent = built.headers().get("authorization");
            assert_eq!(
                sent.map(|value| value.to_str().unwrap().to_owned()),
                header.map(|text| format!("Basic {}", BASE64_STANDARD.encode(text)))
            );
            let body = built.body().unwrap().as_bytes().unwrap();
            assert_eq!(body, format!("{FORM}{more}").as_bytes());
            assert_eq!(built.url().query(), Some("p=1"));
        }
    }
}
