//! Keeps schemas and failures, and decides when the registry is asked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use sq_sim::Instant;

use super::http::Failure;
use crate::error::{Error, Result};
use crate::limits::MAX_CACHE_BYTES;
use crate::schema::Schema;
use crate::wire::SchemaId;

/// An entry without a schema. It covers an error's text.
const ENTRY_BYTES: usize = 4096;
/// An id keeps its meaning, unless the registry is emptied and filled again.
const SCHEMA_LIFETIME: Duration = Duration::from_mins(5);
const INVALID_LIFETIME: Duration = Duration::from_mins(1);
const REFUSAL_LIFETIME: Duration = Duration::from_secs(5);
/// For ids of one magnitude within [`REFUSAL_LIFETIME`].
const MAX_REFUSALS: u32 = 16;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

pub(super) type Lookup = Result<Arc<Schema>>;

/// An id means a schema only together with the subject, by which the registry finds its context.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) id: SchemaId,
    pub(super) subject: String,
}

impl Key {
    pub(super) fn new(id: SchemaId, subject: &str) -> Self {
        let subject = subject.to_owned();
        Self { id, subject }
    }
}

pub(super) struct Cache {
    /// Each with its expiry.
    entries: LruCache<Key, (Instant, Lookup)>,
    memory_bytes: usize,
    /// The end of the pause, and its cause.
    outage: Option<(Instant, Error)>,
    refusals: BTreeMap<u32, Refusals>,
}

struct Refusals {
    until: Instant,
    count: u32,
    last: Error,
}

/// Binary data mostly yields huge ids. Counting those apart keeps the real ones readable.
fn magnitude(id: SchemaId) -> u32 {
    match id {
        SchemaId::Number(number) => number.leading_zeros() / 4,
        SchemaId::Guid(_) => u32::MAX,
    }
}

fn memory_bytes(lookup: &Lookup) -> usize {
    let schema_bytes = lookup.as_ref().map_or(0, |schema| schema.memory_bytes());
    (ENTRY_BYTES + schema_bytes).min(MAX_CACHE_BYTES)
}

impl Cache {
    pub(super) fn new() -> Self {
        Self {
            entries: LruCache::unbounded(),
            memory_bytes: 0,
            outage: None,
            refusals: BTreeMap::new(),
        }
    }

    /// `None` means that the registry should be asked.
    pub(super) fn get(&mut self, key: &Key, now: Instant) -> Option<Lookup> {
        if let Some((_, lookup)) = self.entries.get(key).filter(|(until, _)| now < *until) {
            return Some(lookup.clone());
        }
        let outage = self.outage.as_ref().filter(|(until, _)| now < *until);
        let why = outage.map(|(_, why)| why.clone()).or_else(|| {
            let Refusals { until, count, last } = self.refusals.get(&magnitude(key.id))?;
            (now < *until && *count >= MAX_REFUSALS).then(|| {
                last.clone()
                    .context("not looked up, because many similar ids have just failed")
            })
        })?;
        Some(self.schema(key).ok_or(why))
    }

    /// An expired schema serves until the registry replaces it.
    fn schema(&self, key: &Key) -> Option<Arc<Schema>> {
        self.entries.peek(key)?.1.clone().ok()
    }

    pub(super) fn record(
        &mut self,
        key: &Key,
        result: Result<Schema, Failure>,
        started: Instant,
        now: Instant,
    ) -> Lookup {
        let (lifetime, lookup) = match result {
            Ok(schema) => (SCHEMA_LIFETIME, Ok(Arc::new(schema))),
            Err(Failure::Invalid(why)) => (INVALID_LIFETIME, Err(why)),
            Err(Failure::Refused(why)) => {
                let running = self
                    .refusals
                    .get(&magnitude(key.id))
                    .filter(|refusals| now < refusals.until);
                let (until, count) = running.map_or((now + REFUSAL_LIFETIME, 1), |old| {
                    (old.until, old.count + 1)
                });
                self.refusals.insert(
                    magnitude(key.id),
                    Refusals {
                        until,
                        count,
                        last: why.clone(),
                    },
                );
                (REFUSAL_LIFETIME, self.schema(key).ok_or(why))
            }
            Err(Failure::Outage(why)) => {
                // A registry that hangs then takes a sixth of a reader's time.
                let pause = (5 * (now - started)).clamp(MIN_PAUSE, MAX_PAUSE);
                self.outage = Some((now + pause, why.clone()));
                return self.schema(key).ok_or(why);
            }
        };
        self.memory_bytes += memory_bytes(&lookup);
        if let Some((_, old)) = self
            .entries
            .put(key.clone(), (now + lifetime, lookup.clone()))
        {
            self.memory_bytes -= memory_bytes(&old);
        }
        while self.memory_bytes > MAX_CACHE_BYTES
            && let Some((_, (_, old))) = self.entries.pop_lru()
        {
            self.memory_bytes -= memory_bytes(&old);
        }
        lookup
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, SystemClock};

    use super::*;
    use crate::sources::{Format, Sources};

    fn key(id: u32) -> Key {
        Key::new(SchemaId::Number(id), "t-value")
    }

    #[test]
    fn the_least_recently_used_schemas_are_dropped() {
        let (mut cache, now) = (Cache::new(), SystemClock.now());
        let sources = Sources::new(Format::Avro, r#""int""#.to_owned()).unwrap();
        for id in 1..=5 {
            let mut schema = crate::avro::Schema::parse(&sources).unwrap();
            schema.memory_bytes = 10 << 20;
            cache
                .record(&key(id), Ok(Schema::Avro(schema)), now, now)
                .unwrap();
            assert!(cache.get(&key(1), now).is_some());
            assert!(cache.memory_bytes <= MAX_CACHE_BYTES);
        }
        let kept = (1..=5).filter(|id| cache.get(&key(*id), now).is_some());
        assert_eq!(kept.collect::<Vec<_>>(), [1, 4, 5]);
    }

    #[test]
    fn an_expired_schema_outlasts_an_outage() {
        let (mut cache, id, now) = (Cache::new(), &key(1), SystemClock.now());
        cache.record(id, Ok(Schema::json(None)), now, now).unwrap();
        let now = now + SCHEMA_LIFETIME;
        assert!(cache.get(id, now).is_none());
        let outage = Failure::Outage(Error::unavailable("down"));
        assert!(cache.record(id, Err(outage), now, now).is_ok());
        assert!(cache.get(id, now).unwrap().is_ok());
        assert!(cache.get(id, now + MIN_PAUSE).is_none());
    }
}
