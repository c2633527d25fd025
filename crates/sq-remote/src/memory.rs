//! A bucket in memory that fails on demand, for tests and the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{Clock, Instant};

use crate::bucket::{Bucket, Error, Filter, Listing, Upload};

/// What goes wrong with requests. The numbers are probabilities.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Fails without effect.
    pub errors: f64,
    /// Takes effect, and fails.
    pub lost_replies: f64,
    /// A download has a flipped bit.
    pub corrupt_reads: f64,
    /// The most that a request, and then its reply, takes.
    pub max_delay: Duration,
}

/// How the bucket treats deletions.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// How long a new object can be neither deleted nor replaced.
    pub retention: Duration,
    /// The keys under a hold.
    pub held: BTreeSet<String>,
    /// What the deletion of each object takes.
    pub delete_time: Duration,
    /// How long a deleted object can be brought back.
    pub soft_delete: Duration,
}

/// Clones share the objects.
#[derive(Clone, Debug)]
pub struct MemoryBucket {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    objects: BTreeMap<String, Bytes>,
    policy: Policy,
    protected_until: BTreeMap<String, Instant>,
    soft_deleted_until: BTreeMap<String, Instant>,
    refusals: usize,
    faults: Faults,
    rng: StdRng,
    requests: u64,
}

impl MemoryBucket {
    pub fn new(seed: u64, clock: Arc<dyn Clock>) -> Self {
        let state = State {
            objects: BTreeMap::new(),
            policy: Policy::default(),
            protected_until: BTreeMap::new(),
            soft_deleted_until: BTreeMap::new(),
            refusals: 0,
            faults: Faults::default(),
            rng: StdRng::seed_from_u64(seed),
            requests: 0,
        };
        let state = Arc::new(Mutex::new(state));
        Self { clock, state }
    }

    pub fn set_faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    pub fn set_policy(&self, policy: Policy) {
        self.state.lock().policy = policy;
    }

    /// How often an object's deletion was refused.
    pub fn refusals(&self) -> usize {
        self.state.lock().refusals
    }

    pub fn requests(&self) -> u64 {
        self.state.lock().requests
    }

    /// Inspects or damages the objects.
    pub fn with_objects<T>(&self, action: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> T {
        action(&mut self.state.lock().objects)
    }

    async fn travel(&self) {
        let delay = {
            let state = &mut *self.state.lock();
            state.faults.max_delay.mul_f64(state.rng.random())
        };
        if !delay.is_zero() {
            self.clock.sleep(delay).await;
        }
    }

    async fn request<T>(
        &self,
        effect: impl FnOnce(&mut State) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.state.lock().requests += 1;
        self.travel().await;
        let outcome = {
            let state = &mut *self.state.lock();
            if state.rng.random_bool(state.faults.errors) {
                return Err(Error::Failed("the bucket is down".to_owned()));
            }
            let outcome = effect(state);
            if state.rng.random_bool(state.faults.lost_replies) {
                return Err(Error::Failed("the bucket's reply was lost".to_owned()));
            }
            outcome
        };
        self.travel().await;
        outcome
    }
}

const PROTECTED: &str = "the bucket protects the object";

impl State {
    fn is_protected(&self, key: &str, now: Instant) -> bool {
        let is_retained = self.protected_until.get(key).is_some_and(|end| now < *end);
        self.objects.contains_key(key) && (is_retained || self.policy.held.contains(key))
    }

    fn put(&mut self, key: &str, content: Bytes, now: Instant) -> Result<(), Error> {
        if self.is_protected(key, now) {
            return Err(Error::Failed(PROTECTED.to_owned()));
        }
        if !self.policy.retention.is_zero() {
            self.protected_until
                .insert(key.to_owned(), now + self.policy.retention);
        }
        self.objects.insert(key.to_owned(), content);
        Ok(())
    }

    fn delete(&mut self, keys: Vec<String>, now: Instant) -> Result<(), Error> {
        let mut count = 0;
        for key in keys {
            if self.is_protected(&key, now) {
                count += 1;
            } else if self.objects.remove(&key).is_some() && !self.policy.soft_delete.is_zero() {
                self.soft_deleted_until
                    .insert(key, now + self.policy.soft_delete);
            }
        }
        self.refusals += count;
        if count == 0 {
            return Ok(());
        }
        Err(Error::Kept {
            count,
            is_protected: true,
            reason: PROTECTED.to_owned(),
        })
    }

    fn object(&self, key: &str) -> Result<Bytes, Error> {
        let found = self.objects.get(key).cloned();
        found.ok_or_else(|| Error::Missing(key.to_owned()))
    }
}

#[async_trait]
impl Bucket for MemoryBucket {
    fn upload(&self, key: &str) -> Box<dyn Upload> {
        Box::new(MemoryUpload(self.clone(), key.to_owned(), Vec::new()))
    }

    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        self.request(|state| {
            let whole = state.object(key)?;
            let at = |position| {
                usize::try_from(position)
                    .unwrap_or(usize::MAX)
                    .min(whole.len())
            };
            let range = range.unwrap_or(0..u64::MAX);
            let mut bytes = whole.slice(at(range.start)..at(range.end)).to_vec();
            let victim = state.rng.random_range(0..=bytes.len());
            if let Some(byte) = bytes.get_mut(victim) {
                *byte ^= u8::from(state.rng.random_bool(state.faults.corrupt_reads));
            }
            Ok(bytes.into())
        })
        .await
    }

    async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error> {
        let prefix = format!("{folder}/");
        let sizes = |state: &mut State| {
            let objects = state.objects.iter();
            Ok(objects
                .map(|(key, bytes)| (key.clone(), bytes.len() as u64))
                .collect())
        };
        let mut keys: Listing = self.request(sizes).await?;
        keys.retain(|key, _| key.starts_with(&prefix) && filter(key));
        Ok(keys)
    }

    async fn list_versions(
        &self,
        folder: &str,
        _: &str,
        filter: Filter,
    ) -> Result<BTreeSet<String>, Error> {
        let (prefix, now) = (format!("{folder}/"), self.clock.now());
        let all = |state: &mut State| {
            let deleted = state
                .soft_deleted_until
                .iter()
                .filter(|(_, end)| now < **end);
            Ok(state
                .objects
                .keys()
                .chain(deleted.map(|(key, _)| key))
                .cloned()
                .collect())
        };
        let mut keys: BTreeSet<String> = self.request(all).await?;
        keys.retain(|key| key.starts_with(&prefix) && filter(key));
        Ok(keys)
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.request(|state| {
            let tops = state.objects.keys().filter_map(|key| key.split_once('/'));
            let mut folders: Vec<_> = tops.map(|(top, _)| top.to_owned()).collect();
            folders.dedup();
            Ok(folders)
        })
        .await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), Error> {
        self.request(|state| state.put(to, state.object(from)?, self.clock.now()))
            .await
    }

    async fn delete(&self, keys: Vec<String>) -> Result<(), Error> {
        let time = self.state.lock().policy.delete_time;
        if !time.is_zero() {
            self.clock
                .sleep(time * u32::try_from(keys.len()).unwrap_or(u32::MAX))
                .await;
        }
        self.request(|state| state.delete(keys, self.clock.now()))
            .await
    }
}

struct MemoryUpload(MemoryBucket, String, Vec<u8>);

#[async_trait]
impl Upload for MemoryUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        self.2.extend_from_slice(&bytes);
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<(), Error> {
        let Self(bucket, key, content) = *self;
        let store = |state: &mut State| state.put(&key, content.into(), bucket.clock.now());
        bucket.request(store).await
    }
}
