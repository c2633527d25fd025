//! Gets tokens with a client's id and secret (RFC 6749, section 4.4).

use std::time::Duration;
use std::{fmt, io};

use serde_json::Value;
use sq_sim::{Clock, FileSystem, Instant};

use super::http::{self, Endpoint};
use crate::tls::PemSource;

/// The errors of RFC 6749. Any other text of a response is not repeated, because it may hold the secret.
const KNOWN_ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// A longer lifetime counts as this, so that adding it to the clock cannot overflow.
const MAX_LIFETIME_SECONDS: u64 = 86_400;

/// A token endpoint, and the last token that it gave. The connections of a client share it.
pub struct TokenSource {
    endpoint: Endpoint,
    scope: Option<String>,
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
    pub async fn new(
        (url, scope): (&str, Option<String>),
        ca: Option<PemSource>,
        fs: &impl FileSystem,
        now_ms: u64,
    ) -> io::Result<Self> {
        Ok(Self {
            endpoint: Endpoint::new(url, ca, fs, now_ms).await?,
            scope,
            last: None.into(),
        })
    }

    /// Whether others on the network can read the secret.
    pub fn is_exposed(&self) -> bool {
        self.endpoint.is_exposed()
    }

    /// A token is used for a third of its life, so that a session's renewal gets a new one. While the
    /// issuer fails, it is used until it expires.
    pub async fn token(&self, id: &str, secret: &str, clock: &dyn Clock) -> io::Result<String> {
        let mut last = self.last.lock().await;
        let within = |token: &Token, part: u32| {
            let is_young = clock.now() < token.requested_at + token.lifetime / part;
            is_young.then(|| token.text.clone())
        };
        if let Some(text) = last.as_ref().and_then(|token| within(token, 3)) {
            return Ok(text);
        }
        match self.request(id, secret, clock.now()).await {
            Ok(token) => Ok(last.insert(token).text.clone()),
            Err(error) => last
                .as_ref()
                .and_then(|token| within(token, 1))
                .ok_or(error),
        }
    }

    /// Drops a token that a broker has refused.
    pub async fn forget(&self) {
        *self.last.lock().await = None;
    }

    async fn request(&self, id: &str, secret: &str, now: Instant) -> io::Result<Token> {
        let mut form = self.endpoint.url.clone();
        form.query_pairs_mut()
            .clear()
            .append_pair("grant_type", "client_credentials")
            .extend_pairs(self.scope.iter().map(|scope| ("scope", scope)));
        let request = (self.endpoint.client.post(self.endpoint.url.clone()))
            .basic_auth(id, Some(secret))
            .header("content-type", "application/x-www-form-urlencoded")
            .body(form.query().unwrap_or_default().to_owned());
        let (status, body) = http::send(request).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = |field| body.get(field).and_then(Value::as_str);
        if !status.is_success() {
            let known = text("error").filter(|error| KNOWN_ERRORS.contains(error));
            let reason = known.map_or_else(String::new, |error| format!(" ({error})"));
            return Err(io::Error::other(format!("HTTP status {status}{reason}")));
        }
        let token = text("access_token").filter(|t| t.bytes().all(|b| b.is_ascii_graphic()));
        let token = token.ok_or_else(|| io::Error::other("the response has no access_token"))?;
        // Some issuers send the number as a string. Without one, the token is used once.
        let seconds = body.get("expires_in").and_then(Value::as_u64);
        let seconds = seconds.or_else(|| text("expires_in")?.parse().ok());
        Ok(Token {
            text: token.to_owned(),
            requested_at: now,
            lifetime: Duration::from_secs(seconds.unwrap_or(0).min(MAX_LIFETIME_SECONDS)),
        })
    }
}
