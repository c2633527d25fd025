//! The bucket that the hosts of a tiered cluster share, and its faults.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use sq_remote::{Bucket, Error, Faults, Filter, Listing, MemoryBucket, Upload};

use crate::host::Turmoil;

/// Longer than any request takes, as in a real cluster.
const DELETE_DELAY_MS: u64 = 1200;
const MAX_DELAY_MS: u64 = 1000;
pub(crate) const HEALTHY: Faults = Faults {
    errors: 0.0,
    lost_replies: 0.0,
    corrupt_reads: 0.0,
    max_delay: Duration::from_millis(4),
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Get,
    PutObject,
    PutManifest,
    List,
    Copy,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    BeforeRequest,
    BeforeReply,
    /// While the next step is under way, such as the commit of an object.
    AfterReply,
}

thread_local! {
    /// The next host that gets here crashes.
    static CRASH_POINT: Cell<Option<(Request, Moment)>> = const { Cell::new(None) };
    /// The host that got there.
    pub(crate) static CRASHING: Cell<Option<usize>> = const { Cell::new(None) };
    /// The downloads of records.
    pub(crate) static DOWNLOADS: Cell<usize> = const { Cell::new(0) };
    /// Whether every request that would change the bucket is refused.
    pub(crate) static IS_READ_ONLY: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn healthy_bucket(seed: u64) -> MemoryBucket {
    let objects = MemoryBucket::new(seed, Arc::new(Turmoil));
    objects.set_faults(HEALTHY);
    objects
}

pub(crate) struct SharedBucket {
    pub(crate) objects: MemoryBucket,
    /// Not the world's, so that a change here leaves the other faults of a seed as they are.
    pub(crate) rng: StdRng,
    /// Whether the run ends with a restore.
    pub(crate) restores: bool,
    /// The intact content of the corrupt objects that healing puts back.
    originals: BTreeMap<String, Bytes>,
}

impl SharedBucket {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.rotate_left(16));
        Self {
            objects: healthy_bucket(rng.random()),
            restores: rng.random_ratio(2, 5),
            rng,
            originals: BTreeMap::new(),
        }
    }

    /// The brokers' settings. A block is a quarter of the cache, so most objects have several.
    pub(crate) fn settings(&mut self) -> String {
        let mut either = |a: u32, b: u32| if self.rng.random() { a } else { b };
        format!(
            "
retention_check_interval_ms = 500
remote.delete_delay_ms = {DELETE_DELAY_MS}
remote.manifest_interval_ms = 400
remote.upload_interval_ms = {}
remote.cache_bytes = {}
topic.local.retention.ms = {}
topic.local.retention.bytes = {}",
            either(200, 1500),
            either(3072, 8192),
            either(300, 3000),
            either(0, 4096),
        )
    }

    /// Changes how requests fail, and sometimes sets a crash point.
    pub(crate) fn inject(&mut self) {
        use Request::{Delete, Get, List, PutManifest, PutObject};
        if CRASH_POINT.get().is_none() && self.rng.random_ratio(1, 4) {
            self.crash_at(&[Get, PutObject, PutObject, PutManifest, List, Delete]);
        }
        let mut faults = HEALTHY;
        match self.rng.random_range(0..10) {
            0 => faults.errors = 1.0,
            1 => faults.errors = 0.3,
            2 => faults.lost_replies = 0.5,
            3 => faults.corrupt_reads = 0.5,
            4 => faults.max_delay = Duration::from_millis(self.rng.random_range(0..MAX_DELAY_MS)),
            5 => return self.make_unreliable(),
            6 | 7 => {}
            _ => return,
        }
        tracing::info!("the bucket now has {faults:?}");
        self.objects.set_faults(faults);
    }

    /// A little of every fault, so that a backup or a restore succeeds after some attempts.
    pub(crate) fn make_unreliable(&self) {
        tracing::info!("the bucket is now unreliable");
        self.objects.set_faults(Faults {
            errors: 0.04,
            lost_replies: 0.04,
            corrupt_reads: 0.1,
            max_delay: Duration::from_millis(30),
        });
    }

    pub(crate) fn crash_at(&mut self, requests: &[Request]) {
        use Moment::{AfterReply, BeforeReply, BeforeRequest};
        let request = requests.choose(&mut self.rng).copied();
        let moment = [BeforeRequest, BeforeReply, AfterReply].choose(&mut self.rng);
        CRASH_POINT.set(request.zip(moment.copied()));
    }

    /// Flips a bit in one of the objects. Healing undoes it unless the brokers keep those records.
    pub(crate) fn corrupt(&mut self, keys: &[String], is_kept: impl Fn(&str) -> bool) {
        let intact = keys.iter().filter(|key| !self.originals.contains_key(*key));
        let Some(key) = intact.choose(&mut self.rng) else {
            return;
        };
        tracing::info!("corrupting {key}");
        let original = self.objects.with_objects(|objects| {
            let mut bytes = objects.get(key)?.to_vec();
            *bytes.iter_mut().choose(&mut self.rng)? ^= 1;
            objects.insert(key.clone(), bytes.into())
        });
        let original = original.filter(|_| self.restores || !is_kept(key));
        self.originals
            .extend(original.map(|bytes| (key.clone(), bytes)));
    }

    pub(crate) fn heal(&mut self) {
        CRASH_POINT.take();
        self.objects.set_faults(HEALTHY);
        self.objects.with_objects(|objects| {
            for (key, bytes) in std::mem::take(&mut self.originals) {
                objects.entry(key).and_modify(|stored| *stored = bytes);
            }
        });
    }
}

pub(crate) fn connect(objects: &MemoryBucket, host: usize) -> Arc<dyn Bucket> {
    let objects = objects.clone();
    Arc::new(Connection { host, objects })
}

/// One host's access to the bucket.
#[derive(Debug)]
struct Connection {
    host: usize,
    objects: MemoryBucket,
}

/// Sends a request, and stops at the crash point.
async fn send<T>(
    host: usize,
    request: Request,
    reply: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    if IS_READ_ONLY.get() && !matches!(request, Request::Get | Request::List) {
        return Err(Error::Failed("access denied".to_owned()));
    }
    let pass = |moment| async move {
        if CRASH_POINT.get() == Some((request, moment)) {
            tracing::info!("host{host} is at the crash point: {request:?}, {moment:?}");
            CRASH_POINT.take();
            CRASHING.set(Some(host));
            if moment != Moment::AfterReply {
                std::future::pending::<()>().await;
            }
        }
    };
    pass(Moment::BeforeRequest).await;
    let reply = reply.await;
    pass(Moment::BeforeReply).await;
    pass(Moment::AfterReply).await;
    reply
}

#[async_trait]
impl Bucket for Connection {
    fn upload(&self, key: &str) -> Box<dyn Upload> {
        let request = if key.contains("/data/") {
            Request::PutObject
        } else {
            Request::PutManifest
        };
        Box::new(Put(self.host, request, self.objects.upload(key)))
    }

    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        DOWNLOADS.set(DOWNLOADS.get() + usize::from(key.contains("/data/")));
        send(self.host, Request::Get, self.objects.get(key, range)).await
    }

    async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error> {
        send(self.host, Request::List, self.objects.list(folder, filter)).await
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        send(self.host, Request::List, self.objects.folders()).await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), Error> {
        send(self.host, Request::Copy, self.objects.copy(from, to)).await
    }

    async fn delete(&self, keys: Vec<String>) -> Result<(), Error> {
        send(self.host, Request::Delete, self.objects.delete(keys)).await
    }
}

struct Put(usize, Request, Box<dyn Upload>);

#[async_trait]
impl Upload for Put {
    async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        self.2.write(bytes).await
    }

    async fn finish(self: Box<Self>) -> Result<(), Error> {
        send(self.0, self.1, self.2.finish()).await
    }
}
