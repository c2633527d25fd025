//! Fetches the references of a schema, each in the context of the schema that lists it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use sq_sim::Instant;

use super::http::Failure;
use super::{Registry, Response};
use crate::error::Error;
use crate::limits::{MAX_SCHEMA_BYTES, check_name};
use crate::sources::{Sources, check_references};

/// For all references of a schema together.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Short, because a subject that is deleted counts its versions from 1 again.
const LIFETIME: Duration = Duration::from_secs(10);
const MAX_RECENT_BYTES: usize = 4 * MAX_SCHEMA_BYTES;

#[derive(Clone, Deserialize)]
pub(super) struct Reference {
    name: String,
    subject: String,
    version: i32,
}

/// The `:.eu:` of `:.eu:orders-value`.
fn context(subject: &str) -> Option<&str> {
    subject.get(..subject.strip_prefix(":.")?.find(':')? + 3)
}

/// Puts the references without a context into that of the first of `subjects` that has one.
pub(super) fn qualify(
    references: &mut [Reference],
    subjects: [Option<&str>; 2],
) -> Result<(), Error> {
    let own = subjects
        .into_iter()
        .flatten()
        .find_map(context)
        .unwrap_or_default();
    check_name(own.len())?;
    check_references(references.len())?;
    for reference in references {
        check_name(reference.name.len().max(reference.subject.len()))?;
        if context(&reference.subject).is_none() {
            reference.subject.insert_str(0, own);
        }
    }
    Ok(())
}

/// The references that were just fetched. The schemas of a topic often share them.
#[derive(Default)]
pub(super) struct Recent {
    /// By subject and version.
    entries: BTreeMap<(String, i32), (String, Vec<Reference>)>,
    memory_bytes: usize,
    until: Option<Instant>,
}

impl Recent {
    fn get(&mut self, key: &(String, i32), now: Instant) -> Option<(String, Vec<Reference>)> {
        if self.until.is_some_and(|until| until <= now) || self.memory_bytes > MAX_RECENT_BYTES {
            *self = Self::default();
        }
        self.entries.get(key).cloned()
    }

    fn put(&mut self, key: (String, i32), entry: (String, Vec<Reference>), now: Instant) {
        let listed = entry
            .1
            .iter()
            .map(|each| 128 + each.name.len() + each.subject.len());
        self.memory_bytes += 256 + key.0.len() + entry.0.len() + listed.sum::<usize>();
        self.until.get_or_insert(now + LIFETIME);
        self.entries.insert(key, entry);
    }
}

impl Registry {
    /// Of two references with one name, the first in a depth-first walk counts, as in Confluent's serializers.
    pub(super) async fn sources(&self, root: Response) -> Result<Sources, Failure> {
        let deadline = self.clock.now() + TIMEOUT;
        let mut sources = Sources::new(root.format()?, root.schema)?;
        let mut pending = root.references.unwrap_or_default();
        pending.reverse();
        while let Some(reference) = pending.pop() {
            if sources.references.contains_key(&reference.name) {
                continue;
            }
            if self.clock.now() > deadline {
                let why =
                    format!("the schema registry took over {TIMEOUT:?} for a schema's references");
                return Err(Failure::Outage(Error::unavailable(why)));
            }
            let (text, references) = self.referenced(&reference).await?;
            sources.add(reference.name, text)?;
            pending.extend(references.into_iter().rev());
        }
        Ok(sources)
    }

    /// The text of a reference, and its own references.
    async fn referenced(&self, reference: &Reference) -> Result<(String, Vec<Reference>), Failure> {
        let (subject, is_latest) = (&reference.subject, reference.version == -1);
        let key = (subject.clone(), reference.version);
        if let Some(entry) = self.recent.lock().get(&key, self.clock.now()) {
            return Ok(entry);
        }
        // Records outlive the soft deletion of their schemas.
        let (version, query): (_, &[_]) = if is_latest {
            ("latest".to_owned(), &[])
        } else {
            (reference.version.to_string(), &[("deleted", "true")])
        };
        let response = match self.version(subject, &version, query).await {
            Err(Failure::Refused(why)) => Err(Failure::Refused(
                why.context(format!("its reference to {subject}, version {version}")),
            )),
            other => other,
        }?;
        let entry = (response.schema, response.references.unwrap_or_default());
        if !is_latest {
            self.recent.lock().put(key, entry.clone(), self.clock.now());
        }
        Ok(entry)
    }
}
