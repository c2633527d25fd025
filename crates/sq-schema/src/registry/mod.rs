//! A read-only client of Confluent's schema registry API.
//!
//! 1. A **reader** asks the **registry** for the schema that a record names, and a **writer** for a
//!    version of a subject.
//! 2. The response lists references, each a subject and a version. They are fetched in turn.
//! 3. The reader caches the compiled schema, or the failure.

mod cache;
mod http;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use sq_sim::{Clock, FileSystem, task};

use crate::codec::{Codec, Decoded, Schema};
use crate::error::{Error, Result, ensure, error};
use crate::limits::check_name;
use crate::sources::{Format, Sources, check_references};
use crate::wire::{Frame, SchemaId};
use cache::{Cache, Lookup};
use http::{Failure, Servers};
pub use http::{Settings, redact_url};

/// For all references of a schema together.
const REFERENCES_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    schema: String,
    schema_type: Option<String>,
    id: Option<u32>,
    references: Option<Vec<Reference>>,
    rule_set: Option<RuleSet>,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuleSet {
    domain_rules: Option<Vec<IgnoredAny>>,
    encoding_rules: Option<Vec<IgnoredAny>>,
}

impl Response {
    fn format(&self) -> Result<Format> {
        match self.schema_type.as_deref() {
            None | Some("AVRO") => Ok(Format::Avro),
            Some("PROTOBUF") => Ok(Format::Protobuf),
            Some("JSON") => Ok(Format::Json),
            Some(other) => Err(error!("unknown schema type {other}")),
        }
    }

    fn has_rules(&self) -> bool {
        let lists = self
            .rule_set
            .iter()
            .flat_map(|set| [&set.domain_rules, &set.encoding_rules]);
        lists.flatten().any(|rules| !rules.is_empty())
    }
}

pub struct Registry {
    servers: Servers,
    cache: Mutex<Cache>,
    /// One lookup runs at a time, so that readers share its result and its memory is needed once.
    lookup: tokio::sync::Mutex<()>,
    clock: Arc<dyn Clock>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

impl Registry {
    /// Checks the settings and reads the TLS files. It sends no request.
    pub async fn new(
        settings: Settings,
        fs: &impl FileSystem,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        Ok(Self {
            servers: Servers::new(settings, fs, Arc::clone(&clock)).await?,
            cache: Cache::new().into(),
            lookup: tokio::sync::Mutex::default(),
            clock,
        })
    }

    /// Returns `None` unless [`is_framed`](crate::is_framed). It is cancel-safe.
    pub async fn decode(&self, bytes: &[u8], id_header: Option<&[u8]>) -> Option<Result<Decoded>> {
        let frame = Frame::parse(bytes, id_header)?;
        let schema = match self.cached(frame.id) {
            Some(known) => known,
            None => self.look_up(frame.id).await,
        };
        let decoded = schema.and_then(|schema| schema.decode(frame));
        Some(decoded.map_err(|why| why.context(format!("schema {}", frame.id))))
    }

    /// The schema to write with. Without a version it is the latest.
    pub async fn subject(
        &self,
        name: &str,
        version: Option<u32>,
        message: Option<&str>,
    ) -> Result<Codec> {
        let version = version.map_or("latest".to_owned(), |version| version.to_string());
        let codec = self
            .codec(&["subjects", name, "versions", &version], None, message)
            .await;
        codec.map_err(|why| why.context(format!("subject {name}, version {version}")))
    }

    /// The schema to write with.
    pub async fn id(&self, id: u32, message: Option<&str>) -> Result<Codec> {
        let codec = self
            .codec(&["schemas", "ids", &id.to_string()], Some(id), message)
            .await;
        codec.map_err(|why| why.context(format!("schema {id}")))
    }

    fn codec<'a>(
        &'a self,
        path: &'a [&'a str],
        id: Option<u32>,
        message: Option<&'a str>,
    ) -> task::Boxed<'a, Result<Codec>> {
        task::boxed(async move {
            let root = self.get(path, None).await.map_err(Failure::into_error)?;
            // Ignoring them could store a field in the clear.
            ensure!(
                !root.has_rules(),
                "the schema has rules, such as field encryption, which sq cannot apply"
            );
            let id = id
                .or(root.id)
                .ok_or_else(|| error!("the registry's response has no id"))?;
            let sources = self.sources(root).await.map_err(Failure::into_error)?;
            Ok(Codec::new(&sources, message)?.with_id(id))
        })
    }

    fn cached(&self, id: SchemaId) -> Option<Lookup> {
        self.cache.lock().get(id, self.clock.now())
    }

    fn look_up(&self, id: SchemaId) -> task::Boxed<'_, Lookup> {
        task::boxed(async move {
            let _turn = self.lookup.lock().await;
            if let Some(known) = self.cached(id) {
                return known;
            }
            let started = self.clock.now();
            let result = self.fetch(id).await;
            self.cache
                .lock()
                .record(id, result, started, self.clock.now())
        })
    }

    async fn fetch(&self, id: SchemaId) -> Result<Schema, Failure> {
        let kind = match id {
            SchemaId::Number(_) => "ids",
            SchemaId::Guid(_) => "guids",
        };
        let root = self.get(&["schemas", kind, &id.to_string()], None).await?;
        if root.format()? == Format::Json {
            return Ok(Schema::Json);
        }
        Ok(Schema::compile(&self.sources(root).await?, None)?)
    }

    /// Of two references with one name, that closer to the root counts.
    async fn sources(&self, root: Response) -> Result<Sources, Failure> {
        let deadline = self.clock.now() + REFERENCES_TIMEOUT;
        let mut sources = Sources::new(root.format()?, root.schema)?;
        let (mut listed, mut pending, mut seen) =
            (root.references, VecDeque::new(), BTreeSet::new());
        loop {
            for reference in listed.unwrap_or_default() {
                check_name(reference.name.len().max(reference.subject.len()))?;
                if seen.insert(reference.name.clone()) {
                    check_references(seen.len())?;
                    pending.push_back(reference);
                }
            }
            let Some(reference) = pending.pop_front() else {
                return Ok(sources);
            };
            if self.clock.now() > deadline {
                let why = format!(
                    "the schema registry took over {REFERENCES_TIMEOUT:?} for a schema's references"
                );
                return Err(Failure::Outage(Error::unavailable(why)));
            }
            let response = self.referenced(&reference).await?;
            sources.add(reference.name, response.schema)?;
            listed = response.references;
        }
    }

    async fn referenced(&self, reference: &Reference) -> Result<Response, Failure> {
        let Reference {
            subject, version, ..
        } = reference;
        // Records outlive the soft deletion of their schemas.
        let (version, query) = match version {
            -1 => ("latest".to_owned(), None),
            _ => (version.to_string(), Some("deleted=true")),
        };
        match self
            .get(&["subjects", subject, "versions", &version], query)
            .await
        {
            Err(Failure::Refused(why)) => Err(Failure::Refused(
                why.context(format!("its reference to {subject}, version {version}")),
            )),
            other => other,
        }
    }

    async fn get(&self, path: &[&str], query: Option<&str>) -> Result<Response, Failure> {
        let body = self.servers.get(path, query).await?;
        serde_json::from_slice(&body).map_err(|_| {
            Failure::Refused(Error::unavailable(
                "the response is not a schema; check the schema registry's URL",
            ))
        })
    }
}
