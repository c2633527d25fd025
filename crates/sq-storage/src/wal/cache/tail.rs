//! The tail cache, which serves recent appends from memory.
//!
//! One [`TailCache`] bounds all partitions and evicts the oldest write first. Each partition's [`Tail`]
//! holds contiguous, published frames, so a failed append never appears. Frames are stored and evicted
//! per write, in the original buffers.
//!
//! Caching is about a fifth of the cost of a journaled append, and most replicas in a cluster are never read. So a
//! log that nobody has read caches only its first journaled appends.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::write_buffer::WriteBuffer;
use crate::wal::format::stored_frame::StoredFrame;

/// The journaled appends that are cached before the first read. They let a consumer find a new segment in the cache.
const UNREAD_APPENDS: u32 = 16;

/// An in-memory cache of recent appends, shared by all partitions. Clones share it.
///
/// Buffers over 4 KiB are kept without copying. A slice keeps its whole parent allocation alive, so
/// callers that append slices must bound that memory.
#[derive(Clone)]
pub struct TailCache(Arc<Shared>);

struct Shared {
    max_bytes: usize,
    max_partition_bytes: usize,
    order: Mutex<Order>,
}

/// The eviction order across partitions.
///
/// Lock it before any tail.
#[derive(Default)]
struct Order {
    bytes: usize,
    next_turn: u64,
    /// The non-empty tails, by the sequence number of their oldest append.
    oldest: BTreeMap<u64, Weak<Tail>>,
}

impl TailCache {
    /// Creates a cache of this many bytes, including overhead. One partition may use half. 0 disables
    /// it.
    pub fn new(max_bytes: usize) -> Self {
        Self::with_share(max_bytes, max_bytes / 2)
    }

    /// Creates a cache in which one partition may use `max_partition_bytes`.
    pub fn with_share(max_bytes: usize, max_partition_bytes: usize) -> Self {
        Self(Arc::new(Shared {
            max_bytes,
            max_partition_bytes: max_partition_bytes.min(max_bytes),
            order: Mutex::default(),
        }))
    }

    /// A cache that holds nothing.
    pub fn off() -> Self {
        Self::new(0)
    }

    /// The capacity in bytes.
    pub fn max_bytes(&self) -> usize {
        self.0.max_bytes
    }

    /// The current size in bytes.
    pub fn held_bytes(&self) -> usize {
        self.0.order.lock().bytes
    }
}

impl Default for TailCache {
    /// 64 MiB.
    fn default() -> Self {
        Self::new(64 << 20)
    }
}

impl fmt::Debug for TailCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TailCache")
            .field("max_bytes", &self.0.max_bytes)
            .field("held_bytes", &self.held_bytes())
            .finish_non_exhaustive()
    }
}

/// One partition's part of the cache.
#[derive(Debug)]
pub(crate) struct Tail {
    cache: TailCache,
    held: Mutex<Held>,
    was_read: AtomicBool,
    /// The journaled appends that were cached before the first read.
    unread_appends: AtomicU32,
}

#[derive(Debug, Default)]
struct Held {
    /// Each append's sequence number and frames, oldest first. They are non-empty and contiguous, up to the log end.
    appends: VecDeque<(u64, WriteBuffer)>,
    bytes: usize,
}

/// Evicted writes, which are freed after the locks are released.
type Dropped = SmallVec<[WriteBuffer; 2]>;

impl Held {
    /// Evicts the oldest append and returns its cost.
    fn pop_oldest(&mut self, dropped: &mut Dropped) -> usize {
        let popped = self.appends.pop_front();
        self.let_go(popped, dropped)
    }

    fn pop_newest(&mut self, dropped: &mut Dropped) -> usize {
        let popped = self.appends.pop_back();
        self.let_go(popped, dropped)
    }

    fn let_go(&mut self, popped: Option<(u64, WriteBuffer)>, dropped: &mut Dropped) -> usize {
        let Some((_, written)) = popped else {
            return 0;
        };
        let cost = written.cost();
        self.bytes -= cost;
        dropped.push(written);
        // Spare capacity is not charged to the cache, so free it after a burst.
        if self.appends.capacity() > 4 * self.appends.len().max(4) {
            self.appends.shrink_to(2 * self.appends.len());
        }
        cost
    }

    fn turn(&self) -> Option<u64> {
        self.appends.front().map(|(turn, _)| *turn)
    }

    fn start(&self) -> Option<u64> {
        self.appends.front()?.1.start_offset()
    }

    fn end(&self) -> Option<u64> {
        self.appends.back()?.1.end_offset()
    }
}

impl Tail {
    pub(crate) fn new(cache: TailCache) -> Arc<Self> {
        Arc::new(Self {
            cache,
            held: Mutex::default(),
            was_read: AtomicBool::new(false),
            unread_appends: AtomicU32::new(0),
        })
    }

    /// Whether caching is enabled.
    pub(crate) fn is_on(&self) -> bool {
        self.cache.0.max_partition_bytes > 0
    }

    /// Whether to cache a journaled append. If not, the tail is emptied, because it would no longer reach the log end.
    pub(crate) fn admit_journaled(self: &Arc<Self>) -> bool {
        let count = |appends| (appends < UNREAD_APPENDS).then_some(appends + 1);
        if self.was_read.load(Relaxed)
            || self
                .unread_appends
                .fetch_update(Relaxed, Relaxed, count)
                .is_ok()
        {
            return true;
        }
        if self.start().is_some() {
            self.forget_before(u64::MAX);
        }
        false
    }

    /// Caches one append. Call it before publishing, so that woken readers find the frames here.
    pub(crate) fn push(self: &Arc<Self>, mut written: WriteBuffer) {
        // Drop buffers and other tails only after the locks are released.
        let (mut dropped, mut visited) = (Dropped::new(), SmallVec::<[_; 2]>::new());
        let Some(first) = written.start_offset() else {
            return;
        };
        let shared = &*self.cache.0;
        written.shrink_to(shared.max_partition_bytes);
        let mut order = shared.order.lock();
        self.change(&mut order, |held, next_turn| {
            let (added, start) = (written.cost(), written.start_offset());
            let mut freed = 0;
            // Frames before a gap are useless.
            while held
                .end()
                .is_some_and(|end| end != first || start != Some(first))
            {
                freed += held.pop_oldest(&mut dropped);
            }
            if start.is_some() {
                held.appends.push_back((next_turn, written));
                held.bytes += added;
            }
            while held.bytes > shared.max_partition_bytes {
                freed += held.pop_oldest(&mut dropped);
            }
            (added, freed)
        });
        while order.bytes > shared.max_bytes
            && let Some((_, oldest)) = order.oldest.pop_first()
        {
            // A tail that is being dropped removes itself.
            let Some(tail) = oldest.upgrade() else {
                continue;
            };
            // Evict only one append: the tail's next one may be newer than those of other tails.
            tail.change(&mut order, |held, _| (0, held.pop_oldest(&mut dropped)));
            visited.push(tail);
        }
        drop(order);
    }

    /// Drops the frames from `offset` on, after a truncation.
    pub(crate) fn forget_from(self: &Arc<Self>, offset: u64) {
        let mut dropped = Dropped::new();
        let mut order = self.cache.0.order.lock();
        self.change(&mut order, |held, _| {
            let mut freed = 0;
            while held.end() > Some(offset) {
                if let Some((_, newest)) = held.appends.back_mut() {
                    newest.forget_from(offset);
                    if newest.end_offset().is_some() {
                        break;
                    }
                }
                freed += held.pop_newest(&mut dropped);
            }
            (0, freed)
        });
        drop(order);
    }

    /// Drops the frames before `offset`, after a purge.
    pub(crate) fn forget_before(self: &Arc<Self>, offset: u64) {
        let mut dropped = Dropped::new();
        let mut order = self.cache.0.order.lock();
        self.change(&mut order, |held, _| {
            let mut freed = 0;
            while let Some((_, oldest)) = held.appends.front_mut() {
                oldest.forget_before(offset);
                if oldest.end_offset().is_some() {
                    break;
                }
                freed += held.pop_oldest(&mut dropped);
            }
            (0, freed)
        });
        drop(order);
    }

    /// Applies `change` and updates the eviction order. `change` gets the next sequence number, and returns the bytes
    /// added and freed.
    fn change(
        self: &Arc<Self>,
        order: &mut Order,
        change: impl FnOnce(&mut Held, u64) -> (usize, usize),
    ) {
        let mut held = self.held.lock();
        let before = held.turn();
        let (added, freed) = change(&mut held, order.next_turn);
        order.next_turn += 1;
        order.bytes = order.bytes + added - freed;
        if held.turn() == before {
            return;
        }
        if let Some(turn) = before {
            order.oldest.remove(&turn);
        }
        if let Some(turn) = held.turn() {
            order.oldest.insert(turn, Arc::downgrade(self));
        }
    }

    /// The first cached offset, if any.
    pub(crate) fn start(&self) -> Option<u64> {
        self.held.lock().start()
    }

    /// Adds the frames from `offset` that start below `end` and fit in `left`, or at least one if `frames` is empty.
    /// Returns whether `offset` is cached.
    pub(crate) fn read(
        &self,
        offset: u64,
        end: u64,
        left: &mut usize,
        frames: &mut Vec<StoredFrame>,
    ) -> bool {
        self.was_read.store(true, Relaxed);
        let held = self.held.lock();
        let covers = held.start().is_some_and(|start| start <= offset)
            && held.end().is_some_and(|end| end > offset);
        if !covers {
            return false;
        }
        let ends_before = |(_, written): &(u64, WriteBuffer)| written.end_offset() <= Some(offset);
        let first = held.appends.partition_point(ends_before);
        let appends = held.appends.range(first..);
        for frame in appends.flat_map(|(_, written)| written.frames_from(offset)) {
            if frame.base_offset >= end {
                break;
            }
            let len = frame.payload.len();
            if len > *left && !frames.is_empty() {
                *left = 0;
                break;
            }
            frames.push(frame);
            // Count at least one byte, or empty payloads would never reach the limit.
            *left = left.saturating_sub(len.max(1));
            if *left == 0 {
                break;
            }
        }
        true
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        let held = std::mem::take(&mut *self.held.lock());
        let mut order = self.cache.0.order.lock();
        order.bytes -= held.bytes;
        if let Some(turn) = held.turn() {
            order.oldest.remove(&turn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::cache::write_buffer::header_at;
    use bytes::BytesMut;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// A write of frames with these body lengths and two records each.
    fn written(offset: u64, lens: &[usize]) -> WriteBuffer {
        let mut bytes = BytesMut::new();
        let mut frames = Vec::new();
        for (len, n) in lens.iter().zip(0..) {
            let header = header_at(offset + 2 * n);
            frames.push((bytes.len() as u64, header));
            header
                .encode_whole(&[vec![0; *len].into()], &mut bytes)
                .unwrap();
        }
        let len = bytes.len() as u64;
        WriteBuffer::new(vec![bytes.freeze()].into(), frames.into(), len)
    }

    #[derive(Clone, Debug)]
    enum Step {
        Push(usize, Vec<usize>),
        ForgetFrom(usize, u64),
        ForgetBefore(usize, u64),
        Reopen(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let tail = 0..3_usize;
        prop_oneof![
            6 => (tail.clone(), vec(0..400_usize, 0..5)).prop_map(|(t, f)| Step::Push(t, f)),
            1 => (tail.clone(), 0..20_u64).prop_map(|(t, o)| Step::ForgetFrom(t, o)),
            1 => (tail.clone(), 0..40_u64).prop_map(|(t, o)| Step::ForgetBefore(t, o)),
            1 => tail.prop_map(Step::Reopen),
        ]
    }

    /// Checks that each tail is a contiguous suffix of its log, and that the size limits and eviction order hold.
    fn check(cache: &TailCache, tails: &[Arc<Tail>], ends: &[u64]) {
        let mut bytes = 0;
        let mut turns = Vec::new();
        for (tail, end) in tails.iter().zip(ends) {
            let held = tail.held.lock();
            let mut next = held.start().unwrap_or(*end);
            for (_, written) in &held.appends {
                assert_eq!(written.start_offset(), Some(next));
                next = written.end_offset().unwrap();
            }
            assert_eq!(next, *end);
            let own: usize = held.appends.iter().map(|(_, written)| written.cost()).sum();
            assert_eq!(held.bytes, own);
            assert!(own <= cache.0.max_partition_bytes);
            turns.extend(held.turn());
            bytes += own;
        }
        turns.sort_unstable();
        let order = cache.0.order.lock();
        assert_eq!(order.bytes, bytes);
        assert!(bytes <= cache.max_bytes());
        let listed: Vec<_> = order.oldest.keys().copied().collect();
        assert_eq!(listed, turns);
    }

    #[test]
    fn the_slots_of_a_burst_are_freed_with_its_appends() {
        let cache = TailCache::with_share(100_000, 100_000);
        let tails = [(); 3].map(|()| Tail::new(cache.clone()));
        for (tail, len) in tails.iter().zip([1, 10_000, 10_000]) {
            for n in 0..300 {
                tail.push(written(2 * n, &[len]));
            }
        }
        assert_eq!(tails[0].start(), None);
        assert!(tails[0].held.lock().appends.capacity() <= 16);
    }

    proptest! {
        #[test]
        fn accounting_stays_consistent_under_random_operations(
            steps in vec(step(), 0..60), max in 0..3_000_usize, share in 0..2_000_usize,
        ) {
            let cache = TailCache::with_share(max, share);
            let mut tails: Vec<_> = (0..3).map(|_| Tail::new(cache.clone())).collect();
            let mut ends = [0; 3];
            for step in steps {
                match step {
                    Step::Push(t, lens) => {
                        let pushed = written(ends[t], &lens);
                        ends[t] += 2 * lens.len() as u64;
                        tails[t].push(pushed);
                    }
                    Step::ForgetFrom(t, back) => {
                        ends[t] = (ends[t].saturating_sub(back)) / 2 * 2;
                        tails[t].forget_from(ends[t]);
                    }
                    Step::ForgetBefore(t, back) => {
                        let start = ends[t].saturating_sub(back);
                        tails[t].forget_before(start);
                        let held = tails[t].held.lock();
                        prop_assert!(held.appends.iter().all(|(_, written)| written.end_offset() > Some(start)));
                    }
                    Step::Reopen(t) => tails[t] = Tail::new(cache.clone()),
                }
                check(&cache, &tails, &ends);
            }
            drop(tails);
            prop_assert_eq!(cache.held_bytes(), 0);
        }
    }
}
