//! Keeps an issuer's keys current, and checks tokens against them.
//!
//! The keys are read in the background: at the start, periodically, and when a token fits none of
//! them. A failed read keeps the last ones. Any valid key set replaces them, even an empty one.

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_config::OAuthSettings;
use sq_sim::{Clock, FileSystem, Instant};
use sq_util::atomic_file;

use super::http::{self, Endpoint, MAX_RESPONSE_BYTES};
use super::keys::{KeySet, is_about_keys};
use crate::sasl::SaslError;
use crate::tls::PemSource;

/// The time between reads of a file, reads after a failure, and reads that tokens cause.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[async_trait]
pub(super) trait KeySource: Send + Sync {
    async fn read(&self) -> io::Result<KeySet>;
}

struct Configured<F> {
    settings: OAuthSettings,
    fs: Arc<F>,
    clock: Arc<dyn Clock>,
}

#[async_trait]
impl<F: FileSystem> KeySource for Configured<F> {
    async fn read(&self) -> io::Result<KeySet> {
        if let Some(path) = &self.settings.jwks_file {
            let content = atomic_file::read_whole(&*self.fs, path, MAX_RESPONSE_BYTES).await?;
            return KeySet::parse(&content.ok_or_else(|| io::Error::other("no such file"))?);
        }
        let endpoint = endpoint(&self.settings, &*self.fs, self.clock.wall_ms()).await?;
        match http::send(endpoint.client.get(endpoint.url)).await? {
            (status, body) if status.is_success() => KeySet::parse(&body),
            (status, _) => Err(io::Error::other(format!("HTTP status {status}"))),
        }
    }
}

async fn endpoint(
    settings: &OAuthSettings,
    fs: &impl FileSystem,
    now_ms: u64,
) -> io::Result<Endpoint> {
    let url = settings.jwks_url.as_deref().unwrap_or_default();
    Endpoint::new(
        url,
        settings.ca_file.clone().map(PemSource::Path),
        fs,
        now_ms,
    )
    .await
}

/// Reads the keys once, and returns their number.
pub async fn check_keys<F: FileSystem>(
    settings: &OAuthSettings,
    fs: Arc<F>,
    clock: Arc<dyn Clock>,
) -> io::Result<usize> {
    let settings = settings.clone();
    let source = Configured {
        settings,
        fs,
        clock,
    };
    let keys = source.read().await?;
    keys.problem()
        .map_or(Ok(keys.len()), |problem| Err(io::Error::other(problem)))
}

/// Whom a valid token names.
#[derive(Debug, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    /// The time until the token expires; never zero.
    pub lifetime: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    Invalid(SaslError),
    /// The token may be valid, so its client should try again.
    NoKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyStatus {
    pub keys: usize,
    /// Whether the last read failed, or found no usable key or too many.
    pub is_failing: bool,
}

pub struct Issuer {
    settings: OAuthSettings,
    source: Box<dyn KeySource>,
    clock: Arc<dyn Clock>,
    /// The last valid key set, and [`KeyStatus::is_failing`].
    keys: Mutex<(Option<Arc<KeySet>>, bool)>,
    /// Held during a read. It has the time of the last one that a token caused.
    reading: tokio::sync::Mutex<Option<Instant>>,
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").finish_non_exhaustive()
    }
}

impl Issuer {
    /// `None` without an issuer. Does not wait for the keys.
    pub async fn start<F: FileSystem>(
        settings: &OAuthSettings,
        fs: &Arc<F>,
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
            keys: Mutex::default(),
            reading: None.into(),
        });
        let weak = Arc::downgrade(&issuer);
        let refresh = move || Self::refresh(weak.clone());
        sq_sim::task::spawn(sq_sim::task::restarting(clock, "oauth_keys", refresh));
        issuer
    }

    async fn refresh(issuer: Weak<Self>) {
        let mut due = None;
        while let Some(issuer) = issuer.upgrade() {
            let (clock, interval) = (Arc::clone(&issuer.clock), issuer.settings.jwks_refresh);
            let is_urgent = issuer.settings.jwks_file.is_some() || issuer.status().is_failing;
            if is_urgent || due.is_none_or(|due| clock.now() >= due) {
                let _reading = issuer.reading.lock().await;
                issuer.read().await;
                due = Some(clock.now() + interval);
            }
            drop(issuer);
            clock.sleep(interval.min(RETRY_INTERVAL)).await;
        }
    }

    async fn read(&self) {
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
        let mut keys = self.keys.lock();
        keys.1 = read.is_err() || problem.is_some();
        keys.0 = read.ok().map(Arc::new).or(keys.0.take());
    }

    pub fn status(&self) -> KeyStatus {
        let (keys, is_failing) = &*self.keys.lock();
        KeyStatus {
            keys: keys.as_ref().map_or(0, |keys| keys.len()),
            is_failing: *is_failing,
        }
    }

    pub async fn verify(&self, token: &str) -> Result<Identity, TokenError> {
        match self.check(token) {
            Err(TokenError::NoKeys) => {}
            Err(TokenError::Invalid(error)) if is_about_keys(error) => {}
            checked => return checked,
        }
        let mut read_at = self.reading.lock().await;
        let now = self.clock.now();
        if read_at.is_none_or(|at| now >= at + RETRY_INTERVAL) {
            *read_at = Some(now);
            self.read().await;
        }
        drop(read_at);
        self.check(token)
    }

    fn check(&self, token: &str) -> Result<Identity, TokenError> {
        let keys = self.keys.lock().0.clone().ok_or(TokenError::NoKeys)?;
        let checked = keys.check(token, &self.settings, self.clock.wall_ms());
        let (user, lifetime) = checked.map_err(TokenError::Invalid)?;
        Ok(Identity { user, lifetime })
    }
}
