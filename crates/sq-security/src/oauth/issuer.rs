//! Keeps an issuer's keys current, and checks tokens against them.
//!
//! The keys are read in the background: at the start, periodically, and when a token fits none of
//! them. A failed read keeps the last ones. Any valid key set replaces them, even an empty one.
//!
//! A token is refused for its key only after a read that began later than its login. So tokens with
//! made-up keys can delay one with a new key, but cannot get it refused.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use sq_config::OAuthSettings;
use sq_macros::boxed;
use sq_sim::{Clock, FileSystem};
use sq_util::atomic_file;
use tokio::sync::watch;

use super::http::{self, Endpoint, MAX_RESPONSE_BYTES};
use super::jwt::Jwt;
use super::keys::KeySet;
use crate::sasl::SaslError;
use crate::tls::{Expiry, Source};
use crate::verifiers::Verifiers;

/// The time between reads of a file, and between reads after a failure.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The least time between reads that tokens cause.
pub(super) const READ_PAUSE: Duration = Duration::from_secs(2);

/// Kubernetes serves its keys only under the first type.
const KEY_SET_TYPES: &str = "application/jwk-set+json, application/json, */*;q=0.1";

#[async_trait]
pub(super) trait KeySource: Send + Sync {
    async fn read(&self) -> io::Result<KeySet>;

    fn expiries(&self) -> Vec<Expiry> {
        Vec::new()
    }
}

struct Configured {
    settings: OAuthSettings,
    fs: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
    /// Of the CAs at the last request.
    expiries: parking_lot::Mutex<Vec<Expiry>>,
}

#[async_trait]
impl KeySource for Configured {
    async fn read(&self) -> io::Result<KeySet> {
        if let Some(path) = &self.settings.jwks_file {
            let content = atomic_file::read_whole(&*self.fs, path, MAX_RESPONSE_BYTES).await?;
            return KeySet::parse(&content.ok_or_else(|| io::Error::other("no such file"))?);
        }
        let endpoint = endpoint(&self.settings, &*self.fs, self.clock.wall_ms()).await?;
        let mut request = endpoint.client.get(endpoint.url);
        if let Some(path) = &self.settings.jwks_token_file {
            request = request.bearer_auth(http::read_token_file(&*self.fs, path).await?);
        }
        let response = http::send(request.header("accept", KEY_SET_TYPES)).await;
        *self.expiries.lock() = endpoint.connector.expiries();
        match response? {
            (status, body) if status.is_success() => KeySet::parse(&body),
            (status, _) => Err(io::Error::other(http::explain(status))),
        }
    }

    fn expiries(&self) -> Vec<Expiry> {
        self.expiries.lock().clone()
    }
}

async fn endpoint(
    settings: &OAuthSettings,
    fs: &dyn FileSystem,
    now_ms: u64,
) -> io::Result<Endpoint> {
    let url = settings.jwks_url.as_deref().unwrap_or_default();
    Endpoint::new(url, settings.ca_file.clone().map(Source::file), fs, now_ms).await
}

/// Reads the keys once, and returns their number.
#[boxed]
pub async fn check_keys(
    settings: &OAuthSettings,
    fs: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
) -> io::Result<usize> {
    let settings = settings.clone();
    let source = Configured {
        settings,
        fs,
        clock,
        expiries: Vec::new().into(),
    };
    let keys = source.read().await?;
    keys.problem()
        .map_or(Ok(keys.len()), |problem| Err(io::Error::other(problem)))
}

/// Whom a valid token names.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub groups: Vec<String>,
    /// The time until the token expires; never zero.
    pub lifetime: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    Invalid(SaslError),
    /// The keys cannot be read. The token may be valid, so its client should try again.
    NoKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyStatus {
    pub keys: usize,
    /// Whether the last read failed, or found no usable key or too many.
    pub is_failing: bool,
}

/// What the reads so far have found.
#[derive(Clone, Default)]
struct Known {
    /// The last valid key set.
    keys: Option<Arc<KeySet>>,
    /// The number of the last read that has ended.
    read: u64,
    has_read_failed: bool,
}

pub struct Issuer {
    settings: OAuthSettings,
    source: Box<dyn KeySource>,
    clock: Arc<dyn Clock>,
    known: watch::Sender<Known>,
    begun_reads: AtomicU64,
    /// Whether a token waits for a read that has not begun.
    is_read_wanted: watch::Sender<bool>,
    verifiers: Verifiers,
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").finish_non_exhaustive()
    }
}

impl Issuer {
    /// `None` without an issuer. Does not wait for the keys.
    #[boxed]
    pub async fn start(
        settings: &OAuthSettings,
        fs: &Arc<dyn FileSystem>,
        clock: &Arc<dyn Clock>,
    ) -> Option<Arc<Self>> {
        settings.issuer.as_ref()?;
        let endpoint = endpoint(settings, &**fs, clock.wall_ms()).await;
        if endpoint.is_ok_and(|endpoint| endpoint.is_exposed()) {
            tracing::warn!(
                "security.oauth.jwks_url is not encrypted, so anyone on its path can forge tokens; use https://"
            );
        }
        let source = Configured {
            settings: settings.clone(),
            fs: Arc::clone(fs),
            clock: Arc::clone(clock),
            expiries: Vec::new().into(),
        };
        Some(Self::with_source(settings, Box::new(source), clock))
    }

    pub(super) fn with_source(
        settings: &OAuthSettings,
        source: Box<dyn KeySource>,
        clock: &Arc<dyn Clock>,
    ) -> Arc<Self> {
        let issuer = Arc::new(Self {
            settings: settings.clone(),
            source,
            clock: Arc::clone(clock),
            known: watch::Sender::default(),
            begun_reads: AtomicU64::new(0),
            is_read_wanted: watch::Sender::default(),
            verifiers: Verifiers::default(),
        });
        let weak = Arc::downgrade(&issuer);
        let refresh = move || Self::refresh(weak.clone());
        sq_sim::task::spawn(sq_sim::task::restarting(clock, "oauth_keys", refresh));
        issuer
    }

    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.source.expiries()
    }

    async fn refresh(issuer: Weak<Self>) {
        while let Some(issuer) = issuer.upgrade() {
            issuer.read().await;
            let mut interval = issuer.settings.jwks_refresh;
            if issuer.settings.jwks_file.is_some() || issuer.status().is_failing {
                interval = interval.min(RETRY_INTERVAL);
            }
            let (clock, mut wanted) =
                (Arc::clone(&issuer.clock), issuer.is_read_wanted.subscribe());
            drop(issuer);
            let asked = async {
                clock.sleep(READ_PAUSE).await;
                // An error means that the issuer was dropped.
                let _ = wanted.wait_for(|is_wanted| *is_wanted).await;
            };
            sq_sim::task::timeout(&*clock, interval, asked).await;
        }
    }

    async fn read(&self) {
        // In this order, so that no token's wish is cleared by a read that it cannot count.
        self.is_read_wanted.send_replace(false);
        let number = self.begun_reads.fetch_add(1, SeqCst) + 1;
        let (read, before) = (self.source.read().await, self.status());
        let problem = read.as_ref().ok().and_then(KeySet::problem);
        match (&read, &problem) {
            (Ok(keys), Some(problem)) if !before.is_failing || before.keys != keys.len() => {
                tracing::error!(problem, "cannot use the OAuth issuer's keys; will retry");
            }
            (Ok(keys), None) if before.is_failing || before.keys != keys.len() => {
                tracing::info!(keys = keys.len(), "read the OAuth issuer's keys");
            }
            (Err(error), _) if !before.is_failing => {
                tracing::warn!(%error, kept = before.keys, "cannot read the OAuth issuer's keys; will retry");
            }
            _ => {}
        }
        self.known.send_modify(|known| {
            (known.read, known.has_read_failed) = (number, read.is_err());
            known.keys = read.ok().map(Arc::new).or(known.keys.take());
        });
    }

    pub fn status(&self) -> KeyStatus {
        let known = self.known.borrow();
        let keys = known.keys.as_deref();
        KeyStatus {
            keys: keys.map_or(0, KeySet::len),
            is_failing: known.has_read_failed || keys.and_then(KeySet::problem).is_some(),
        }
    }

    /// Checks a token that came from `address`.
    #[boxed]
    pub async fn verify(&self, token: &str, address: IpAddr) -> Result<Identity, TokenError> {
        let jwt = Jwt::parse(token, &self.settings, self.clock.wall_ms());
        let jwt = Arc::new(jwt.map_err(TokenError::Invalid)?);
        let (next_read, mut reads) = (self.begun_reads.load(SeqCst) + 1, self.known.subscribe());
        loop {
            let known = reads.borrow_and_update().clone();
            match self.check_signature(known.keys, &jwt, address).await {
                Some(Ok(())) => break,
                _ if known.read < next_read => {}
                Some(Err(error)) if !known.has_read_failed => {
                    return Err(TokenError::Invalid(error));
                }
                _ => return Err(TokenError::NoKeys),
            }
            if self.begun_reads.load(SeqCst) < next_read {
                self.is_read_wanted.send_replace(true);
            }
            reads.changed().await.map_err(|_| TokenError::NoKeys)?;
        }
        let lifetime = jwt.lifetime(self.clock.wall_ms());
        Ok(Identity {
            user: jwt.user.clone(),
            groups: jwt.groups.clone(),
            lifetime: lifetime.map_err(TokenError::Invalid)?,
        })
    }

    /// `None` if it cannot be checked.
    async fn check_signature(
        &self,
        keys: Option<Arc<KeySet>>,
        jwt: &Arc<Jwt>,
        address: IpAddr,
    ) -> Option<Result<(), SaslError>> {
        let (keys, signed) = (keys?, Arc::clone(jwt));
        // Made-up key ids cost nothing, and must not queue ahead of the user's good tokens.
        if !keys.may_have_signed(jwt) {
            return Some(keys.verify(jwt));
        }
        let check = move || keys.verify(&signed);
        self.verifiers.run((address, &jwt.user), check).await
    }
}
