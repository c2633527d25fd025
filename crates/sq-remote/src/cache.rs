//! A bounded cache of verified byte ranges of objects.
//!
//! A range takes its room before it is downloaded. When more consumers read than ranges fit, a
//! download waits for one of them to finish its range. Otherwise each would evict what another needs
//! next, and every range would be downloaded many times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use sq_sim::{Clock, Instant};
use tokio::sync::Notify;

use crate::bucket::Error;

/// A range that has not been read for this long is abandoned.
const IDLE: Duration = Duration::from_secs(2);
/// After this the next download evicts a range that is in use, so that slow consumers starve nobody.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Consumers retry at once, and must not cause a download each time.
const KEEP_ERRORS: Duration = Duration::from_secs(1);
/// An eviction scans them all.
const MAX_RANGES: usize = 4096;

/// An object's id, and the position of the range in it.
pub(crate) type Key = (u64, u64);
pub(crate) type Download = BoxFuture<'static, Result<Bytes, Error>>;

#[derive(Debug)]
pub(crate) struct Cache {
    capacity_bytes: usize,
    clock: Arc<dyn Clock>,
    slots: Mutex<Slots>,
    /// Held by the download that is next to get room.
    turn: tokio::sync::Mutex<()>,
    freed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Slots {
    by_key: BTreeMap<Key, Slot>,
    bytes: usize,
}

#[derive(Debug)]
struct Slot {
    content: Shared<BoxFuture<'static, (Result<Bytes, Error>, Instant)>>,
    bytes: usize,
    used_at: Instant,
    /// A consumer has read it to its end.
    is_finished: bool,
}

impl Slot {
    fn is_spare(&self, now: Instant) -> bool {
        self.content.peek().is_some_and(|(result, loaded_at)| {
            result.is_err() || self.is_finished || now >= self.used_at.max(*loaded_at) + IDLE
        })
    }
}

impl Slots {
    fn remove(&mut self, key: Key) {
        self.bytes -= self.by_key.remove(&key).map_or(0, |slot| slot.bytes);
    }

    /// Evicts until at most `most` bytes are used. Returns whether it could.
    fn shrink_to(&mut self, most: usize, may_evict: impl Fn(&Slot) -> bool) -> bool {
        while self.bytes > most {
            let candidates = self.by_key.iter().filter(|(_, slot)| may_evict(slot));
            let oldest = candidates.min_by_key(|(_, slot)| (!slot.is_finished, slot.used_at));
            let Some((&key, _)) = oldest else {
                return false;
            };
            self.remove(key);
        }
        true
    }
}

impl Cache {
    pub(crate) fn new(capacity_bytes: usize, clock: Arc<dyn Clock>) -> Self {
        Self {
            capacity_bytes,
            clock,
            slots: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            freed: Arc::default(),
        }
    }

    fn charge(&self, bytes: usize) -> usize {
        bytes.max(self.capacity_bytes / MAX_RANGES)
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.slots.lock().bytes
    }

    /// The range, if it is here.
    pub(crate) fn peek(&self, key: Key) -> Option<Bytes> {
        let slots = self.slots.lock();
        slots.by_key.get(&key)?.content.peek()?.0.clone().ok()
    }

    /// The range of `bytes` bytes, which is downloaded unless it is here or on its way.
    pub(crate) async fn get(
        &self,
        key: Key,
        bytes: usize,
        download: impl Fn() -> Download,
    ) -> Result<Bytes, Error> {
        let mut turn = None;
        let content = loop {
            {
                let (mut slots, now) = (self.slots.lock(), self.clock.now());
                if let Some(slot) = slots.by_key.get_mut(&key) {
                    let is_stale = |(result, at): &(Result<_, _>, _)| {
                        result.is_err() && now >= *at + KEEP_ERRORS
                    };
                    if !slot.content.peek().is_some_and(is_stale) {
                        (slot.used_at, slot.is_finished) = (now, false);
                        break slot.content.clone();
                    }
                    slots.remove(key);
                }
                let most = self.capacity_bytes.saturating_sub(self.charge(bytes));
                let is_loaded = |slot: &Slot| slot.content.peek().is_some();
                if let Some((_, began)) = turn
                    && (slots.shrink_to(most, |slot| slot.is_spare(now))
                        || now >= began + MAX_WAIT && slots.shrink_to(most, is_loaded))
                {
                    self.start(&mut slots, key, bytes, download());
                    continue;
                }
            }
            if turn.is_none() {
                turn = Some((self.turn.lock().await, self.clock.now()));
            } else {
                tokio::select! {
                    biased;
                    () = self.freed.notified() => {}
                    () = self.clock.sleep(IDLE / 10) => {}
                }
            }
        };
        drop(turn);
        content.await.0
    }

    /// Starts a download, if that leaves half of the cache to the ranges that are needed now.
    pub(crate) fn prefetch(&self, key: Key, bytes: usize, download: impl FnOnce() -> Download) {
        let (mut slots, now) = (self.slots.lock(), self.clock.now());
        if slots.by_key.contains_key(&key) || self.turn.try_lock().is_err() {
            return;
        }
        let in_use = slots.by_key.values().filter(|slot| !slot.is_spare(now));
        let charge = self.charge(bytes);
        if in_use.map(|slot| slot.bytes).sum::<usize>() + charge <= self.capacity_bytes / 2
            && slots.shrink_to(self.capacity_bytes - charge, |slot| slot.is_spare(now))
        {
            self.start(&mut slots, key, bytes, download());
        }
    }

    /// Makes a range the first to be evicted.
    pub(crate) fn finish(&self, key: Key) {
        if let Some(slot) = self.slots.lock().by_key.get_mut(&key) {
            slot.is_finished = true;
        }
        self.freed.notify_one();
    }

    fn start(&self, slots: &mut Slots, key: Key, bytes: usize, download: Download) {
        let clock = Arc::clone(&self.clock);
        let content = async move { (download.await, clock.now()) }
            .boxed()
            .shared();
        // Completes even if the fetch that wanted it is gone.
        let (running, freed) = (content.clone(), Arc::clone(&self.freed));
        tokio::spawn(running.map(move |_| freed.notify_one()));
        let slot = Slot {
            content,
            bytes: self.charge(bytes),
            used_at: self.clock.now(),
            is_finished: false,
        };
        slots.bytes += slot.bytes;
        slots.by_key.insert(key, slot);
    }
}
