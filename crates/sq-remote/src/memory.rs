//! A bucket in memory that fails on demand, for tests and the simulation.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::Clock;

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

/// Clones share the objects.
#[derive(Clone, Debug)]
pub struct MemoryBucket {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    objects: BTreeMap<String, Bytes>,
    faults: Faults,
    rng: StdRng,
    requests: u64,
}

impl MemoryBucket {
    pub fn new(seed: u64, clock: Arc<dyn Clock>) -> Self {
        let state = State {
            objects: BTreeMap::new(),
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

impl State {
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
        self.request(|state| {
            state.objects.insert(to.to_owned(), state.object(from)?);
            Ok(())
        })
        .await
    }

    async fn delete(&self, keys: Vec<String>) -> Result<(), Error> {
        self.request(|state| {
            for key in keys {
                state.objects.remove(&key);
            }
            Ok(())
        })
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
        let store = |state: &mut State| {
            state.objects.insert(key, content.into());
            Ok(())
        };
        bucket.request(store).await
    }
}
