//! A read-only client of Confluent's schema registry API.
//!
//! 1. A **reader** asks the **registry** for the schema that a record names, and a **writer** for a
//!    version of a subject. An id is sent with the topic's subject, by which the registry finds its context.
//! 2. The response lists references, each a subject and a version. They are fetched in turn.
//! 3. The reader caches the compiled schema, or the failure.

mod cache;
mod http;
mod references;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use sq_sim::{Clock, FileSystem, task};

use crate::codec::Codec;
use crate::error::{Error, Result, ensure, error};
use crate::json::Json;
use crate::schema::{Decoded, Schema};
use crate::sources::{Format, check_references};
use crate::wire::{Frame, SchemaId};
use cache::{Cache, Key, Lookup};
use http::{Failure, Servers};
pub use http::{Settings, redact_url};
use references::{Recent, Reference};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    schema: String,
    schema_type: Option<String>,
    id: Option<u32>,
    subject: Option<String>,
    references: Option<Vec<Reference>>,
    rule_set: Option<RuleSet>,
}

/// An entry in the list of the versions that have an id.
#[derive(Deserialize)]
struct Version {
    subject: String,
}

/// An entry in the list of the ids that a GUID has.
#[derive(Deserialize)]
struct ContextId {
    context: String,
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

    /// `subject` is the schema's own, in case the response has none.
    fn qualified(mut self, subject: Option<&str>) -> Result<Self, Failure> {
        let references = self.references.as_deref_mut().unwrap_or_default();
        references::qualify(references, [self.subject.as_deref(), subject])?;
        Ok(self)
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
    recent: Mutex<Recent>,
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
        fs: &dyn FileSystem,
        clock: Arc<dyn Clock>,
    ) -> Result<Self> {
        Ok(Self {
            servers: Servers::new(settings, fs, Arc::clone(&clock)).await?,
            cache: Cache::new().into(),
            recent: Mutex::default(),
            lookup: tokio::sync::Mutex::default(),
            clock,
        })
    }

    /// Returns `None` unless [`is_framed`](crate::is_framed). `subject` is `TOPIC-key` or `TOPIC-value`. It is cancel-safe.
    pub async fn decode(
        &self,
        bytes: &[u8],
        id_header: Option<&[u8]>,
        subject: &str,
    ) -> Option<Result<Decoded>> {
        let frame = Frame::parse(bytes, id_header)?;
        let key = Key::new(frame.id, subject);
        let schema = match self.cached(&key) {
            Some(known) => known,
            None => self.look_up(&key).await,
        };
        let decoded = schema.and_then(|schema| schema.decode(Some(frame), frame.payload));
        Some(decoded.map_err(|why| why.context(format!("schema {}", frame.id))))
    }

    /// Whether `decoded`, the last result for `bytes`, encodes to them again.
    pub fn encodes_back(&self, decoded: &Decoded, bytes: &[u8], subject: &str) -> bool {
        let schema = decoded
            .id
            .and_then(|id| self.cached(&Key::new(id, subject))?.ok());
        schema.is_some_and(|schema| schema.encodes_back(decoded, bytes))
    }

    /// The schema to write with. Without a version it is the latest.
    pub async fn subject(
        &self,
        name: &str,
        version: Option<u32>,
        message: Option<&str>,
    ) -> Result<Codec> {
        let version = version.map_or("latest".to_owned(), |version| version.to_string());
        let root = task::boxed(self.version(name, &version, &[]));
        let codec = self.codec(root, None, message).await;
        codec.map_err(|why| why.context(format!("subject {name}, version {version}")))
    }

    /// The schema to write with: the one that the id means to the readers of `subject`.
    pub async fn id(&self, id: u32, subject: &str, message: Option<&str>) -> Result<Codec> {
        let key = Key::new(SchemaId::Number(id), subject);
        let codec = self
            .codec(task::boxed(self.by_id(&key)), Some(id), message)
            .await;
        codec.map_err(|why| why.context(format!("schema {id}")))
    }

    fn codec<'a>(
        &'a self,
        root: task::Boxed<'a, Result<Response, Failure>>,
        id: Option<u32>,
        message: Option<&'a str>,
    ) -> task::Boxed<'a, Result<Codec>> {
        task::boxed(async move {
            let root = root.await.map_err(Failure::into_error)?;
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

    fn cached(&self, key: &Key) -> Option<Lookup> {
        self.cache.lock().get(key, self.clock.now())
    }

    fn look_up<'a>(&'a self, key: &'a Key) -> task::Boxed<'a, Lookup> {
        task::boxed(async move {
            let _turn = self.lookup.lock().await;
            if let Some(known) = self.cached(key) {
                return known;
            }
            let started = self.clock.now();
            let result = self.fetch(key).await;
            self.cache
                .lock()
                .record(key, result, started, self.clock.now())
        })
    }

    async fn fetch(&self, key: &Key) -> Result<Schema, Failure> {
        let root = self.by_id(key).await?;
        if root.format()? == Format::Json {
            return Ok(Schema::json(Json::parse(&root.schema).ok().as_ref()));
        }
        Ok(Schema::compile(&self.sources(root).await?, None)?)
    }

    async fn by_id(&self, key: &Key) -> Result<Response, Failure> {
        let (id, subject) = (key.id.to_string(), key.subject.as_str());
        if matches!(key.id, SchemaId::Guid(_)) {
            return self.by_guid(&id, subject).await;
        }
        let (path, query) = (["schemas", "ids", &id], [("subject", subject)]);
        let root = match self.get(&path, &query).await {
            // Confluent disregards a subject that lacks the id, but other registries may not.
            Err(Failure::Refused(why)) if !why.is_unavailable() => {
                return self.get(&path, &[]).await?.qualified(None);
            }
            other => other?,
        };
        if root.subject.is_some() || root.references.as_ref().is_none_or(Vec::is_empty) {
            return root.qualified(None);
        }
        // An older registry does not say in which context it found the id.
        let query = [("subject", subject), ("deleted", "true")];
        let versions: Vec<Version> = match self
            .servers
            .get(&["schemas", "ids", &id, "versions"], &query)
            .await
        {
            Ok(body) => serde_json::from_slice(&body).unwrap_or_default(),
            Err(outage @ Failure::Outage(_)) => return Err(outage),
            Err(_) => Vec::new(),
        };
        root.qualified(versions.first().map(|version| version.subject.as_str()))
    }

    /// A GUID is the same in all contexts, but the references of its schema are not.
    async fn by_guid(&self, guid: &str, subject: &str) -> Result<Response, Failure> {
        let root = self.get(&["schemas", "guids", guid], &[]).await?;
        if root.subject.is_some() || root.references.as_ref().is_none_or(Vec::is_empty) {
            return root.qualified(None);
        }
        let body = self
            .servers
            .get(&["schemas", "guids", guid, "ids"], &[])
            .await?;
        let ids: Vec<ContextId> = serde_json::from_slice(&body).unwrap_or_default();
        let in_context = |id: &ContextId| match id.context.trim_matches([':', '.']) {
            "" => subject.to_owned(),
            context => format!(":.{context}:{subject}"),
        };
        let mut subjects: BTreeSet<_> = ids.iter().map(in_context).collect();
        if subjects.len() > 1 {
            check_references(subjects.len())?;
            for subject in subjects.clone() {
                match self.version(&subject, "latest", &[]).await {
                    Err(Failure::Refused(why)) if !why.is_unavailable() => {
                        subjects.remove(&subject)
                    }
                    found => found.map(|_| true)?,
                };
            }
        }
        let own = subjects.pop_first().filter(|_| subjects.is_empty());
        let own = own.ok_or_else(|| {
            error!("the registry does not say in which context its references are")
        })?;
        root.qualified(Some(&own))
    }

    async fn version(
        &self,
        subject: &str,
        version: &str,
        query: &[(&str, &str)],
    ) -> Result<Response, Failure> {
        let response = self
            .get(&["subjects", subject, "versions", version], query)
            .await?;
        response.qualified(Some(subject))
    }

    async fn get(&self, path: &[&str], query: &[(&str, &str)]) -> Result<Response, Failure> {
        let body = self.servers.get(path, query).await?;
        serde_json::from_slice(&body).map_err(|_| {
            Failure::Refused(Error::unavailable(
                "the response is not a schema; check the schema registry's URL",
            ))
        })
    }
}
