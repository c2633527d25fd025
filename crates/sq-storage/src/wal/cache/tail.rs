//! The tail cache, which serves recent appends from memory.
//!
//! One [`TailCache`] bounds all partitions and evicts the oldest write first. Each partition's [`Tail`]
//! holds contiguous, published frames, so a failed append never appears. Frames are stored and evicted
//! per write, in the original buffers.
//!
//! Caching is about a fifth of the cost of a journaled append, and most replicas in a cluster are never read. So a
//! log keeps the appends that are in the journal or the page cache only for a while after its start and after each read.
//!
//! An *elastic* cache exceeds its base size only for readers that lag. A tail whose oldest append is due for eviction,
//! but still lies ahead of a recent reader, moves to a second pool, which only the maximum size bounds.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::readers::Readers;
use super::write_buffer::WriteBuffer;
use crate::wal::format::stored_frame::StoredFrame;

/// The appends that are kept before the first read. They let a consumer find a new segment in the cache.
const UNREAD_APPENDS: u32 = 16;
/// The appends that are kept after a read. A consumer that is further behind has most likely left.
const APPENDS_AFTER_READ: u32 = 1 << 16;

/// An in-memory cache of recent appends, shared by all partitions. Clones share it.
///
/// Buffers over 4 KiB are kept without copying. A slice keeps its whole parent allocation alive, so
/// callers that append slices must bound that memory.
#[derive(Clone)]
pub struct TailCache(Arc<Shared>);

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for TailCache {}
impl RefUnwindSafe for TailCache {}

struct Shared {
    /// The limit of the tails without a lagging reader.
    base_bytes: usize,
    /// The calls of [`TailCache::expire_readers`].
    ticks: AtomicU32,
    max_bytes: usize,
    max_partition_bytes: usize,
    order: Mutex<Order>,
}

/// The eviction order across partitions.
///
/// Lock it before any tail.
#[derive(Default)]
struct Order {
    next_turn: u64,
    base: Pool,
    lagging: Pool,
}

#[derive(Default)]
struct Pool {
    bytes: usize,
    /// The non-empty tails, by the sequence number of their oldest append.
    oldest: BTreeMap<u64, Weak<Tail>>,
}

impl Order {
    fn bytes(&self) -> usize {
        self.base.bytes + self.lagging.bytes
    }

    fn pool(&mut self, is_lagging: bool) -> &mut Pool {
        if is_lagging {
            &mut self.lagging
        } else {
            &mut self.base
        }
    }
}

impl Shared {
    fn is_elastic(&self) -> bool {
        self.base_bytes < self.max_bytes
    }

    /// Evicts until the limits hold. Returns the tails that it visited, to be dropped after the lock is released.
    fn evict(&self, order: &mut Order, dropped: &mut Dropped) -> SmallVec<Arc<Tail>, 2> {
        let mut visited = SmallVec::new();
        loop {
            let oldest = if order.base.bytes > self.base_bytes {
                order.base.oldest.pop_first()
            } else if order.bytes() > self.max_bytes {
                order.lagging.oldest.pop_first()
            } else {
                None
            };
            let Some((_, oldest)) = oldest else {
                return visited;
            };
            // A tail that is being dropped removes itself.
            if let Some(tail) = oldest.upgrade() {
                // Evict only one append: the tail's next one may be newer than those of other tails.
                tail.change(order, |held, _| held.make_room(self, dropped));
                visited.push(tail);
            }
        }
    }
}

impl TailCache {
    /// Creates a cache of this many bytes, including overhead. One partition may use half. 0 disables
    /// it.
    pub fn new(max_bytes: usize) -> Self {
        Self::with_share(max_bytes, max_bytes / 2)
    }

    /// Creates a cache in which one partition may use `max_partition_bytes`.
    pub fn with_share(max_bytes: usize, max_partition_bytes: usize) -> Self {
        Self::with_limits(max_bytes, max_bytes, max_partition_bytes)
    }

    /// Creates a cache of `base_bytes` that grows to `max_bytes` for readers that lag. The caller runs
    /// [`expire_readers`](Self::expire_readers).
    #[doc(hidden)]
    pub fn elastic(base_bytes: usize, max_bytes: usize) -> Self {
        Self::with_limits(base_bytes.min(max_bytes), max_bytes, max_bytes / 2)
    }

    /// Forgets the readers that have not read during the last three intervals between calls, and frees what
    /// was kept for them.
    #[doc(hidden)]
    pub fn expire_readers(&self) {
        self.0.ticks.fetch_add(1, Relaxed);
        let lagging: Vec<_> = self
            .0
            .order
            .lock()
            .lagging
            .oldest
            .values()
            .cloned()
            .collect();
        for tail in lagging.iter().filter_map(Weak::upgrade) {
            let (mut dropped, mut order) = (Dropped::new(), self.0.order.lock());
            tail.change(&mut order, |held, _| held.fit(&self.0, &mut dropped));
            let _visited = self.0.evict(&mut order, &mut dropped);
            drop(order);
        }
    }

    fn with_limits(base_bytes: usize, max_bytes: usize, max_partition_bytes: usize) -> Self {
        Self(Arc::new(Shared {
            base_bytes,
            ticks: AtomicU32::new(0),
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
        self.0.order.lock().bytes()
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
    /// The appends that are still kept without a read.
    appends_left: AtomicU32,
}

#[derive(Debug, Default)]
struct Held {
    /// Each append's sequence number and frames, oldest first. They are non-empty and contiguous, up to the log end.
    appends: VecDeque<(u64, WriteBuffer)>,
    bytes: usize,
    /// Empty unless the cache is elastic.
    readers: Readers,
    is_lagging: bool,
}

/// Evicted writes, which are freed after the locks are released.
type Dropped = SmallVec<WriteBuffer, 2>;

impl Held {
    /// Whether a reader has yet to read the oldest append.
    fn is_awaited(&self, cache: &Shared) -> bool {
        let slowest = self.readers.slowest(cache.ticks.load(Relaxed));
        slowest.is_some()
            && self
                .appends
                .front()
                .is_some_and(|(_, oldest)| slowest < oldest.end_offset())
    }

    /// Evicts the oldest append, or moves to the lagging pool to keep it.
    fn make_room(&mut self, cache: &Shared, dropped: &mut Dropped) {
        if !self.is_lagging && self.is_awaited(cache) {
            self.is_lagging = true;
        } else {
            self.pop_oldest(dropped);
        }
    }

    /// Enforces one partition's share.
    fn fit(&mut self, cache: &Shared, dropped: &mut Dropped) {
        self.is_lagging = self.is_lagging && self.is_awaited(cache);
        while self.bytes > cache.max_partition_bytes
            || cache.is_elastic() && !self.is_lagging && self.bytes > cache.base_bytes / 2
        {
            self.make_room(cache, dropped);
        }
    }

    fn pop_oldest(&mut self, dropped: &mut Dropped) {
        let popped = self.appends.pop_front();
        self.let_go(popped, dropped);
    }

    fn pop_newest(&mut self, dropped: &mut Dropped) {
        let popped = self.appends.pop_back();
        self.let_go(popped, dropped);
    }

    fn let_go(&mut self, popped: Option<(u64, WriteBuffer)>, dropped: &mut Dropped) {
        let Some((_, written)) = popped else {
            return;
        };
        self.bytes -= written.cost();
        dropped.push(written);
        // Spare capacity is not charged to the cache, so free it after a burst.
        if self.appends.capacity() > 4 * self.appends.len().max(4) {
            self.appends.shrink_to(2 * self.appends.len());
        }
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
            appends_left: UNREAD_APPENDS.into(),
        })
    }

    /// Whether caching is enabled.
    pub(crate) fn is_on(&self) -> bool {
        self.cache.0.max_partition_bytes > 0
    }

    /// Whether to keep an append that is in the journal or the page cache. If not, the tail is emptied, because it would no longer reach the log end.
    pub(crate) fn admit_if_read(self: &Arc<Self>) -> bool {
        let count = |left: u32| left.checked_sub(1);
        if (self.appends_left.try_update(Relaxed, Relaxed, count)).is_ok() {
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
        let mut dropped = Dropped::new();
        let Some(first) = written.start_offset() else {
            return;
        };
        let shared = &*self.cache.0;
        written.shrink_to(shared.max_partition_bytes);
        let mut order = shared.order.lock();
        self.change(&mut order, |held, next_turn| {
            let (added, start) = (written.cost(), written.start_offset());
            // Frames before a gap are useless.
            while held
                .end()
                .is_some_and(|end| end != first || start != Some(first))
            {
                held.pop_oldest(&mut dropped);
            }
            if start.is_some() {
                held.appends.push_back((next_turn, written));
                held.bytes += added;
            }
            held.fit(shared, &mut dropped);
        });
        let _visited = shared.evict(&mut order, &mut dropped);
        drop(order);
    }

    /// Drops the frames from `offset` on, after a truncation.
    pub(crate) fn forget_from(self: &Arc<Self>, offset: u64) {
        let mut dropped = Dropped::new();
        let mut order = self.cache.0.order.lock();
        self.change(&mut order, |held, _| {
            while held.end() > Some(offset) {
                if let Some((_, newest)) = held.appends.back_mut() {
                    newest.forget_from(offset);
                    if newest.end_offset().is_some() {
                        break;
                    }
                }
                held.pop_newest(&mut dropped);
            }
        });
        drop(order);
    }

    /// Drops the frames before `offset`, after a purge.
    pub(crate) fn forget_before(self: &Arc<Self>, offset: u64) {
        let mut dropped = Dropped::new();
        let mut order = self.cache.0.order.lock();
        self.change(&mut order, |held, _| {
            while let Some((_, oldest)) = held.appends.front_mut() {
                oldest.forget_before(offset);
                if oldest.end_offset().is_some() {
                    break;
                }
                held.pop_oldest(&mut dropped);
            }
        });
        drop(order);
    }

    /// Applies `change` and updates the eviction order. `change` gets the next sequence number.
    fn change(self: &Arc<Self>, order: &mut Order, change: impl FnOnce(&mut Held, u64)) {
        let mut held = self.held.lock();
        let (before, was_lagging) = (held.turn(), held.is_lagging);
        order.pool(was_lagging).bytes -= held.bytes;
        change(&mut held, order.next_turn);
        order.next_turn += 1;
        order.pool(held.is_lagging).bytes += held.bytes;
        if (held.turn(), held.is_lagging) == (before, was_lagging) {
            return;
        }
        if let Some(turn) = before {
            order.pool(was_lagging).oldest.remove(&turn);
        }
        if let Some(turn) = held.turn() {
            order
                .pool(held.is_lagging)
                .oldest
                .insert(turn, Arc::downgrade(self));
        }
    }

    /// Records that a reader got these offsets, from the cache or from a file.
    pub(crate) fn note_read(&self, offsets: Range<u64>) {
        let cache = &self.cache.0;
        if cache.is_elastic() {
            self.held
                .lock()
                .readers
                .note(offsets, cache.ticks.load(Relaxed));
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
        self.appends_left.store(APPENDS_AFTER_READ, Relaxed);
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
        let pool = order.pool(held.is_lagging);
        pool.bytes -= held.bytes;
        if let Some(turn) = held.turn() {
            pool.oldest.remove(&turn);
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

    #[test]
    fn a_log_stops_caching_after_its_last_reader_has_left() {
        let tail = Tail::new(TailCache::default());
        let kept = || (0..1 << 20).take_while(|_| tail.admit_if_read()).count();
        assert_eq!(kept(), UNREAD_APPENDS as usize);
        for _ in 0..2 {
            tail.push(written(0, &[10]));
            assert!(tail.read(0, 2, &mut 1, &mut Vec::new()));
            assert_eq!((kept(), tail.start()), (APPENDS_AFTER_READ as usize, None));
        }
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
        assert_eq!(order.bytes(), bytes);
        assert!(bytes <= cache.max_bytes());
        assert!(order.base.bytes <= cache.0.base_bytes);
        let listed = order.base.oldest.keys().chain(order.lagging.oldest.keys());
        let mut listed: Vec<_> = listed.copied().collect();
        listed.sort_unstable();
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

    /// Appends to each tail in turn, with a reader for each of `lags`, in appends. Returns the misses.
    fn follow(cache: &TailCache, tails: &[Arc<Tail>], lags: &[u64]) -> usize {
        let mut misses = 0;
        for n in 0..300 {
            for tail in tails {
                tail.push(written(2 * n, &[1000]));
                for lag in lags.iter().filter(|lag| n < 2 || n > **lag + 1) {
                    let offset = 2 * if n < 2 { n } else { n - lag };
                    misses += usize::from(!tail.read(offset, offset + 2, &mut 1, &mut Vec::new()));
                    tail.note_read(offset..offset + 2);
                }
            }
            check(cache, tails, &vec![2 * n + 2; tails.len()]);
        }
        misses
    }

    #[test]
    fn an_elastic_cache_grows_only_for_lagging_readers_and_shrinks_without_them() {
        let readers = [&[][..], &[0], &[0; 20], &[30], &[0, 30]];
        for (count, lags) in readers.into_iter().flat_map(|lags| [(1, lags), (4, lags)]) {
            let cache = TailCache::elastic(20_000, 300_000);
            let tails: Vec<_> = (0..count).map(|_| Tail::new(cache.clone())).collect();
            assert_eq!(follow(&cache, &tails, lags), 0, "{lags:?}");
            for _ in 0..4 {
                assert_eq!(cache.held_bytes() > 20_000, lags.contains(&30), "{lags:?}");
                assert!(cache.held_bytes() < count * 50_000);
                cache.expire_readers();
            }
            assert!((5_000..=20_000).contains(&cache.held_bytes()));
            check(&cache, &tails, &[600; 4]);
        }
    }

    #[test]
    fn an_elastic_cache_keeps_its_limit_when_a_reader_lags_too_far() {
        let cache = TailCache::elastic(20_000, 100_000);
        let tails = [(); 4].map(|()| Tail::new(cache.clone()));
        assert_eq!(follow(&cache, &tails, &[0, 199]), 396);
        drop(tails);
        assert_eq!(cache.held_bytes(), 0);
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
