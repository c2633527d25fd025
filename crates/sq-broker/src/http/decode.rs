//! Decodes the keys and values of a search, with the schema registry of this broker's settings.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use sq_config::{SchemaRegistrySettings, Secret};
use sq_protocol::batch::Record;
use sq_protocol::batch::decoding::Decoding;
use sq_schema::{Integer, KEY_ID_HEADER, Registry, VALUE_ID_HEADER, is_framed};
use sq_security::read_password;
use sq_security::tls::Source;
use sq_sim::{Clock, Instant, OsFileSystem, task};
use tokio::sync::Semaphore;

use super::offload::offload;
use crate::retrying_fs::retrying;

/// No search waits for the registry beyond this time from its start.
const LOOKUP_TIME: Duration = Duration::from_secs(4);
/// Binary records can look as if each had another schema, so a search stops after this many lookups.
const MAX_LOOKUPS: usize = 100;

/// How to read a key or a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Format {
    /// Not decoded.
    #[default]
    Raw,
    /// Decoded if it has a schema id.
    Auto,
    Integer,
}

#[derive(Debug)]
pub(super) struct Decoded {
    pub(super) json: String,
    pub(super) format: String,
    pub(super) schema_id: Option<String>,
    pub(super) message: Option<String>,
    pub(super) warning: Option<String>,
    /// Whether a copy needs the stored bytes, because the JSON would encode to others.
    pub(super) needs_bytes: bool,
}

/// A decoded key or value, or the reason why it is not. `None` if there was nothing to decode.
pub(super) type Outcome = Option<Result<Decoded, String>>;

/// Reads the files that the settings name. It does not contact the registry.
pub(crate) async fn open_registry(
    settings: &SchemaRegistrySettings,
    clock: Arc<dyn Clock>,
) -> Result<Registry, String> {
    let url = settings.expose_urls();
    let url = url.ok_or("schema_registry.url is not set")?;
    let password = read_secret(settings.password_file.clone()).await?;
    let password = password.or_else(|| settings.password.clone());
    let login = settings.user.clone().zip(password);
    let login = login.map(|(user, password)| format!("{user}:{}", password.expose()));
    let settings = sq_schema::Settings {
        url,
        user_info: login.map(Secret::new),
        token: read_secret(settings.token_file.clone()).await?,
        ca: settings.ca_file.clone().map(Source::file),
        cert: settings.cert_file.clone().map(Source::file),
        key: settings.key_file.clone().map(Source::file),
        ..sq_schema::Settings::default()
    };
    let registry = Registry::new(settings, &retrying(OsFileSystem::inline()), clock).await;
    registry.map_err(|error| error.to_string())
}

async fn read_secret(path: Option<PathBuf>) -> Result<Option<Secret>, String> {
    let Some(path) = path else { return Ok(None) };
    match read_password(&retrying(OsFileSystem::inline()), &path).await {
        Ok(secret) => Ok(Some(secret)),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// The registry that all searches of a broker share.
pub(super) struct SharedRegistry {
    client: Registry,
    executor: Decoding,
    late_lookups: Semaphore,
}

impl SharedRegistry {
    pub(super) fn new(client: Registry, executor: &Decoding) -> Arc<Self> {
        Arc::new(Self {
            client,
            executor: executor.clone(),
            late_lookups: Semaphore::new(1),
        })
    }

    /// Otherwise a schema that takes longer than one search would never reach the cache.
    fn finish_later(self: Arc<Self>, lookup: BoxFuture<'static, ()>) {
        task::spawn(async move {
            if let Ok(_permit) = self.late_lookups.try_acquire() {
                offload(&self.executor, lookup).await;
            }
        });
    }
}

/// One search's use of the registry.
#[derive(Clone)]
pub(super) struct Decoder {
    /// The registry, or why the search cannot use it.
    registry: Result<Arc<SharedRegistry>, String>,
    topic: String,
    is_export: bool,
    clock: Arc<dyn Clock>,
    started: Instant,
    lookups: usize,
    waited: Duration,
    /// Whether the registry was down or refused the login.
    is_unavailable: bool,
}

impl Decoder {
    pub(super) fn new(
        registry: Result<Arc<SharedRegistry>, String>,
        (topic, is_export): (&str, bool),
        clock: &Arc<dyn Clock>,
    ) -> Self {
        Self {
            registry,
            topic: topic.to_owned(),
            is_export,
            clock: Arc::clone(clock),
            started: clock.now(),
            lookups: 0,
            waited: Duration::ZERO,
            is_unavailable: false,
        }
    }

    /// The time since the search began, without its waits for the registry.
    pub(super) fn working_time(&self) -> Duration {
        (self.clock.now() - self.started).saturating_sub(self.waited)
    }

    /// Whether the search should leave further records to its next page.
    pub(super) fn is_exhausted(&self) -> bool {
        // Once the registry has failed, nothing waits for it, and the page can still fill with bytes.
        let limit = if self.is_unavailable {
            LOOKUP_TIME + LOOKUP_TIME / 8
        } else {
            LOOKUP_TIME * 7 / 8
        };
        self.lookups >= MAX_LOOKUPS || self.clock.now() - self.started >= limit
    }

    pub(super) async fn key(&mut self, record: &Record, format: Format) -> Outcome {
        let id = last_header(record, KEY_ID_HEADER);
        self.decode(record.key.as_ref()?, id, "key", format).await
    }

    pub(super) async fn value(&mut self, record: &Record, format: Format) -> Outcome {
        let id = last_header(record, VALUE_ID_HEADER);
        self.decode(record.value.as_ref()?, id, "value", format)
            .await
    }

    async fn decode(
        &mut self,
        bytes: &Bytes,
        id: Option<Bytes>,
        part: &str,
        format: Format,
    ) -> Outcome {
        match format {
            Format::Auto if is_framed(bytes, id.as_deref()) => {
                let subject = format!("{}-{part}", self.topic);
                self.with_schema(bytes.clone(), id, subject).await
            }
            Format::Auto | Format::Raw => None,
            Format::Integer => Some(integer(bytes)),
        }
    }

    async fn with_schema(&mut self, bytes: Bytes, id: Option<Bytes>, subject: String) -> Outcome {
        let registry = match self.registry.clone() {
            Ok(registry) => registry,
            Err(reason) => return Some(Err(reason)),
        };
        let (shared, is_export) = (Arc::clone(&registry), self.is_export);
        let mut decoding = Box::pin(async move {
            let decoded = shared
                .client
                .decode(&bytes, id.as_deref(), &subject)
                .await?;
            Some(decoded.map(|decoded| {
                let differs = is_export && !shared.client.encodes_back(&decoded, &bytes, &subject);
                (decoded, differs)
            }))
        });
        let mut answer = decoding.as_mut().now_or_never();
        if answer.is_none() {
            let since = self.clock.now();
            let limit = LOOKUP_TIME.saturating_sub(since - self.started);
            answer = task::timeout(&*self.clock, limit, decoding.as_mut()).await;
            self.waited += self.clock.now() - since;
            self.lookups += 1;
        }
        let Some(answer) = answer else {
            registry.finish_later(Box::pin(decoding.map(drop)));
            let reason = "the schema registry did not answer in time".to_owned();
            (self.registry, self.is_unavailable) = (Err(reason.clone()), true);
            return Some(Err(reason));
        };
        Some(match answer? {
            Ok((decoded, differs)) => Ok(Decoded {
                needs_bytes: differs || decoded.warning.is_some(),
                format: decoded.format.to_string(),
                schema_id: decoded.id.map(|id| id.to_string()),
                json: decoded.json,
                message: decoded.message,
                warning: decoded.warning.map(|why| why.to_string()),
            }),
            Err(error) => {
                self.is_unavailable |= error.is_unavailable();
                Err(error.to_string())
            }
        })
    }
}

fn last_header(record: &Record, name: &str) -> Option<Bytes> {
    let mut headers = record.headers.iter();
    let (_, value) = headers.rfind(|(key, _)| &**key == name.as_bytes())?;
    value.clone()
}

fn integer(bytes: &[u8]) -> Result<Decoded, String> {
    let size = bytes.len();
    let number = Integer::of_len(size).and_then(|integer| integer.decode(bytes).ok());
    let number = number.ok_or_else(|| format!("an integer has 2, 4 or 8 bytes, not {size}"))?;
    Ok(Decoded {
        json: number.to_string(),
        format: format!("int{}", size * 8),
        schema_id: None,
        message: None,
        warning: None,
        needs_bytes: false,
    })
}
