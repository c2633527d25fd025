//! Matches subscription patterns against topic names, on the blocking pool.
//!
//! Topics are numbered in the order in which this broker first sees them. A job compiles one
//! pattern and matches it from a given number on, until it runs out of topics or has used its share
//! of work. So a pattern meets each topic once, slow patterns take turns with others, and only
//! running jobs hold a compiled pattern.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sq_coordinator::group::{Catalog, Matches};
use sq_coordinator::pattern::{Pattern, PatternError};
use sq_protocol::batch::decoding::Decoding;
use uuid::Uuid;

use super::host::Host;

/// Concurrent jobs for patterns that clients send, and for those that groups have.
const REQUEST_JOBS: usize = 2;
const BACKGROUND_JOBS: usize = 1;

#[derive(Clone)]
struct NumberedTopic {
    number: u64,
    id: Uuid,
    name: Arc<str>,
}

/// The current topics, in the order of their numbers.
#[derive(Default)]
struct TopicIndex {
    catalog: Option<Weak<dyn Catalog>>,
    topics: Arc<[NumberedTopic]>,
    next_number: u64,
}

impl TopicIndex {
    fn update(&mut self, catalog: &Arc<dyn Catalog>) {
        let current = Arc::downgrade(catalog);
        let seen = self.catalog.replace(Weak::clone(&current));
        if seen.is_some_and(|seen| seen.ptr_eq(&current)) {
            return;
        }
        let known: BTreeSet<_> = self.topics.iter().map(|topic| topic.id).collect();
        let kept = self.topics.iter();
        let kept = kept.filter(|topic| catalog.with_id(topic.id).is_some());
        let added = catalog.all().into_iter();
        let added = added.filter(|topic| !known.contains(&topic.id));
        let added = added.map(|topic| {
            self.next_number += 1;
            NumberedTopic {
                number: self.next_number - 1,
                id: topic.id,
                name: topic.name.into(),
            }
        });
        self.topics = kept.cloned().chain(added).collect();
    }
}

/// Shared by all shards of a broker.
pub(super) struct Matcher {
    host: Arc<dyn Host>,
    index: Mutex<TopicIndex>,
    /// Separate queues, so that a reload of many patterns does not hold up joining members.
    pub(super) requests: Decoding,
    background: Decoding,
}

impl Matcher {
    pub(super) fn new(host: Arc<dyn Host>, executor: &Decoding) -> Arc<Self> {
        Arc::new(Self {
            host,
            index: Mutex::default(),
            requests: executor.with_own_limit(REQUEST_JOBS),
            background: executor.with_own_limit(BACKGROUND_JOBS),
        })
    }

    /// Validates a pattern that a client sent, and runs its first job.
    pub(super) async fn start(self: Arc<Self>, pattern: String) -> Result<Matches, PatternError> {
        let executor = self.requests.clone();
        let job = executor.run(move || {
            let compiled = Pattern::compile(&pattern)?;
            Ok(scan(compiled, &self.topics()?))
        });
        job.await.unwrap_or(Err(PatternError::Stopped))
    }

    /// Runs a job for the topics from number `from` on.
    pub(super) async fn resume(
        self: Arc<Self>,
        pattern: Arc<str>,
        from: u64,
    ) -> Result<Matches, PatternError> {
        let executor = self.background.clone();
        let job = executor.run(move || {
            let topics = self.topics()?;
            let start = topics.partition_point(|topic| topic.number < from);
            match topics.get(start..) {
                None | Some([]) => Ok(Matches::none_from(from)),
                Some(new) => Ok(scan(Pattern::compile(&pattern)?, new)),
            }
        });
        job.await.unwrap_or(Err(PatternError::Stopped))
    }

    fn topics(&self) -> Result<Arc<[NumberedTopic]>, PatternError> {
        // Locked first, so that the index never goes back to an older catalog.
        let mut index = self.index.lock();
        index.update(&self.host.catalog().ok_or(PatternError::Stopped)?);
        Ok(Arc::clone(&index.topics))
    }
}

/// Matches at least one topic, and stops when the DFA's cache has filled up.
fn scan(mut pattern: Pattern, topics: &[NumberedTopic]) -> Matches {
    let mut matches = Matches::none_from(0);
    for topic in topics {
        if pattern.has_filled_cache() {
            matches.is_complete = false;
            break;
        }
        if pattern.is_match(&topic.name) {
            matches.topics.push(topic.id);
        }
        matches.next_number = topic.number + 1;
    }
    matches
}
