//! Zero-fills the active segment ahead of appends, so that syncs need no metadata update.
//!
//! The lead grows with the segment, so quiet partitions cost little, and the pace rises as the lead
//! shrinks.
//!
//! Ranges are claimed ahead of the write position, and an append that reaches one waits for it. A
//! cancelled fill may still complete at any time, so the segment ends before its range.
//!
//! Rules:
//! - Zero-filling never syncs. It could consume an error that belongs to the records in that file.
//!   Checked by `zero_fill_never_syncs`.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem, Instant};
use tokio::sync::Notify;

use crate::scheduler::IoClass;
use crate::wal::budget::{BudgetPermit, Zeroing};
use crate::wal::state::Segment;

/// Zeros are written and counted in whole pages.
pub(crate) const PAGE_LEN: u64 = 4096;

/// Rounds up to a page boundary, as writes are padded to one.
pub(crate) fn whole_pages(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(PAGE_LEN).unwrap_or(bytes)
}

/// The zero-fill chunk size. Each chunk delays an append or two, and the next sync also writes the file system's
/// journal. With 1 KiB records, this size affects under 1% of appends. Larger chunks delay fewer, for longer.
const PIECE_LEN: u64 = 384 << 10;

/// The minimum lead in bytes, which is the cost of a low-traffic segment.
const LEAST_LEAD: u64 = 256 << 10;

/// The gap between the write position and the first chunk, so that concurrent appends do not reach the chunk.
const GAP_LEN: u64 = 64 << 10;

/// Segments up to this size are zero-filled without a gap.
const SMALL_SEGMENT_LEN: u64 = 1 << 20;

/// A larger segment is zeroed only once it holds this many bytes, so that the first write to thousands of
/// partitions does not cost gigabytes of zeros.
const START_LEN: u64 = 16 << 10;

/// The lead is the segment's length divided by this. Each chunk delays appends, so fill only what a burst needs.
const LEAD_SHARE: u64 = 4;

/// Caps the lead in average writes. Otherwise, after a burst of large writes, small ones would be delayed by chunk
/// after chunk while the lead is rebuilt.
const LEAD_WRITES: u64 = 4096;

/// A segment that holds less than this must leave part of the budget to others.
const SMALL_LEN: u64 = 1 << 20;

/// From this write size on, writing everything twice may cost more than it saves, so the tuner decides.
/// A write's size leaves out the page that it shares with the previous one.
const TUNED_WRITE_LEN: u64 = (32 << 10) - PAGE_LEN;

/// From this write size on, chunks are larger.
const LARGE_WRITE_LEN: u64 = 96 << 10;

/// The chunk size for large writes. Each chunk costs a metadata update, which is what zero-filling should save.
const LARGE_PIECE_LEN: u64 = 2 << 20;

/// From this write size on, zero-filling never pays off.
const LARGEST_WRITE_LEN: u64 = 512 << 10;

/// Zero-filling of a segment stops after this many failures.
const MAX_FAILURES: u32 = 3;

/// The pause between chunks while at least half of the lead is filled: 25 MB/s.
const LONG_PAUSE: Duration = Duration::from_millis(10);

/// The pause while at least a quarter is filled: 250 MB/s.
const SHORT_PAUSE: Duration = Duration::from_millis(1);

/// Tracks and extends the zero-filled range of the active segment.
#[derive(Debug, Default)]
pub(crate) struct ZeroFiller {
    zone: Mutex<Option<Zone>>,
    /// The previous segment's write statistics.
    writes: Mutex<Writes>,
    /// Notified when a claim ends.
    settled: Notify,
    /// Held while a chunk is written.
    turn: tokio::sync::Mutex<()>,
}

/// The zero-fill state of one segment.
#[derive(Debug)]
pub(crate) struct Zone {
    pub(crate) segment: Arc<Segment>,
    pub(crate) budget: Zeroing,
    /// The segment's maximum size in bytes.
    pub(crate) end: u64,
    /// In a recycled file, the blocks before this position are already written and need no zeros.
    written: u64,
    /// The lead grows with the bytes written after this position.
    origin: u64,
    /// The maximum lead in bytes.
    pub(crate) most: u64,
    /// Positions before this are reserved for appends and are never zero-filled.
    pub(crate) reserved: u64,
    /// The zero-filled range ahead of the write position.
    pub(crate) zeros: Range<u64>,
    /// The budget held for `zeros`.
    pub(crate) held: BudgetPermit,
    claimed: Option<Range<u64>>,
    /// The handle from the previous chunk. Small segments do not keep it, to limit open files.
    file: Option<Box<dyn FileHandle>>,
    /// The start of a cancelled fill, which may still complete at any time.
    spoilt_from: Option<u64>,
    failures: u32,
    writes: Writes,
    last_piece_at: Option<Instant>,
    /// The pause that the waiting task last saw; `None` if it waits for a notification.
    told: Option<Duration>,
}

/// A log's write statistics. They carry over to the next segment.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// The moving average of the write size, in bytes.
    len: u64,
    /// The current write's length and whether its range was zero-filled. `None` if it needs no zeros.
    under_way: Option<(u64, bool)>,
    /// Whether the last one went to a shared journal.
    is_journaled: bool,
}

impl Writes {
    fn is_tuned(&self) -> bool {
        !self.is_journaled && (TUNED_WRITE_LEN..LARGEST_WRITE_LEN).contains(&self.len)
    }

    fn want_zeros(&self, budget: &Zeroing) -> bool {
        if self.is_tuned() {
            return budget.tuner().has_zeros();
        }
        !self.is_journaled && self.len < TUNED_WRITE_LEN
    }
}

/// Whether a write may proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Free,
    /// A chunk in its range is being zero-filled.
    Busy,
    /// A cancelled fill may still overwrite its range.
    Spoilt,
}

impl Zone {
    /// The zone of a segment whose next frame goes to `position`.
    pub(crate) fn new(
        segment: Arc<Segment>,
        budget: &Zeroing,
        end: u64,
        most: u64,
        position: u64,
    ) -> Self {
        let reserved = position.next_multiple_of(PAGE_LEN);
        Self {
            segment,
            budget: budget.clone(),
            end: whole_pages(end),
            written: 0,
            origin: 0,
            most,
            reserved,
            zeros: reserved..reserved,
            held: budget.take(0, 1, true),
            claimed: None,
            file: None,
            spoilt_from: None,
            failures: 0,
            writes: Writes::default(),
            last_piece_at: None,
            told: None,
        }
    }

    /// Marks the start of the file as zero-filled, up to the size of `held`.
    pub(crate) fn zeroed(self, held: BudgetPermit) -> Self {
        let mut zone = Self {
            zeros: 0..held.bytes(),
            held,
            ..self
        };
        zone.pass(zone.reserved);
        zone
    }

    /// Marks the first `written` bytes of a recycled file as already written.
    pub(crate) fn recycled(self, written: u64) -> Self {
        let written = written - written % PAGE_LEN;
        Self { written, ..self }
    }

    /// Reserves everything before `end` for appends, and releases its budget.
    fn pass(&mut self, end: u64) {
        self.reserved = self.reserved.max(end);
        self.zeros.start = self.zeros.start.max(self.reserved);
        self.zeros.end = self.zeros.end.max(self.zeros.start);
        self.held.shrink_to(self.zeros.end - self.zeros.start);
    }

    fn cut(&mut self, length: u64) {
        let length = length - length % PAGE_LEN;
        self.zeros.end = self.zeros.end.min(length);
        self.written = self.written.min(length);
        self.pass(self.reserved);
    }

    fn reserve(&mut self, end: u64) -> Way {
        if self.spoilt_from.is_some_and(|from| from < end) {
            return Way::Spoilt;
        }
        if self.claimed.as_ref().is_some_and(|c| c.start < end) {
            return Way::Busy;
        }
        let len = end.saturating_sub(self.reserved);
        self.writes.len = match self.writes.len {
            // A new log's large writes must not pass for small ones.
            0 => len,
            average => average - average / 8 + len / 8,
        };
        self.writes.under_way = (self.written < end).then_some((len, end <= self.zeros.end));
        self.pass(end.next_multiple_of(PAGE_LEN));
        Way::Free
    }

    /// How far ahead of the write position to zero-fill.
    fn lead(&self) -> u64 {
        let lead = if self.has_large_writes() {
            // Keep it short: it is wasted if zero-filling turns out not to pay off.
            2 * LARGE_PIECE_LEN
        } else {
            let writes = self.writes.len.saturating_mul(LEAD_WRITES);
            ((self.reserved - self.origin) / LEAD_SHARE)
                .min(writes)
                .max(LEAST_LEAD)
        };
        lead.min(self.most)
    }

    fn has_large_writes(&self) -> bool {
        self.writes.len >= LARGE_WRITE_LEN
    }

    /// The chunk size, if the lead has room for it.
    fn piece_len(&self) -> u64 {
        if self.has_large_writes() {
            LARGE_PIECE_LEN
        } else {
            PIECE_LEN
        }
    }

    /// Whether zero-filling saves more than it costs.
    fn pays(&self) -> bool {
        let starts_at_once = self.end <= SMALL_SEGMENT_LEN && self.origin == 0;
        (starts_at_once || self.reserved - self.origin >= START_LEN)
            && self.writes.want_zeros(&self.budget)
            // Each large write would catch up with a short lead, and wait for its zeros.
            && (!self.has_large_writes() || self.most >= 2 * LARGEST_WRITE_LEN)
    }

    /// The filled part of the lead, in bytes.
    fn zeroed_ahead(&self) -> u64 {
        let end = self.zeros.end.max(self.written);
        end.saturating_sub(self.reserved)
    }

    fn is_small(&self) -> bool {
        self.reserved < SMALL_LEN
    }

    /// The next range to zero-fill.
    fn next(&self) -> Option<Range<u64>> {
        if self.claimed.is_some() || self.spoilt_from.is_some() || self.failures >= MAX_FAILURES {
            return None;
        }
        if !self.pays() {
            return None;
        }
        let (lead, piece_len) = (self.lead(), self.piece_len());
        let target = self.reserved.saturating_add(lead).min(self.end);
        let gap = if self.end > SMALL_SEGMENT_LEN {
            GAP_LEN
        } else {
            0
        };
        let start = if self.zeros.is_empty() {
            self.reserved + gap
        } else {
            self.zeros.end
        };
        let start = start.max(self.written);
        let stop = target.min(start.saturating_add(piece_len));
        let stop = stop - stop % PAGE_LEN;
        let len = stop.checked_sub(start).filter(|&len| len > 0)?;
        // Avoid small chunks: each one delays an append, whatever its size.
        let is_worth_it = len >= piece_len.min(lead / 2) || stop == self.end;
        (is_worth_it && self.budget.has_room(PAGE_LEN, self.is_small())).then_some(start..stop)
    }

    /// How long the next chunk can wait.
    fn pause(&self) -> Duration {
        let (ahead, lead) = (self.zeroed_ahead(), self.lead());
        if ahead >= lead / 2 {
            LONG_PAUSE
        } else if ahead >= lead / 4 {
            SHORT_PAUSE
        } else {
            Duration::ZERO
        }
    }

    /// The pause before the next chunk, if one is needed.
    fn wanted(&self) -> Option<Duration> {
        self.next().map(|_| self.pause())
    }

    /// Whether to wake the waiting task: a chunk is needed that it does not expect, or sooner than it expects. This
    /// avoids a wakeup per write.
    fn is_news(&mut self) -> bool {
        let wanted = self.wanted();
        let is_news = wanted.is_some_and(|pause| self.told.is_none_or(|told| pause < told));
        if is_news {
            self.told = wanted;
        }
        is_news
    }

    /// The time until the next chunk is due, if one is needed.
    fn due_in(&self, now: Instant) -> Option<Duration> {
        let pause = self.wanted()?;
        let Some(last) = self.last_piece_at else {
            return Some(Duration::ZERO);
        };
        let since = now.saturating_duration_since(last);
        Some(pause.saturating_sub(since))
    }
}

impl ZeroFiller {
    /// Starts zero-filling a new active segment.
    pub(crate) fn begin(&self, zone: Zone) {
        self.end();
        let writes = *self.writes.lock();
        *self.zone.lock() = Some(Zone { writes, ..zone });
    }

    /// Stops zero-filling the current segment.
    pub(crate) fn end(&self) {
        if let Some(zone) = self.zone.lock().take() {
            *self.writes.lock() = zone.writes;
        }
    }

    /// Waits for the chunk in progress.
    pub(crate) async fn settle(&self) {
        let _ = self.turn.lock().await;
    }

    /// Records that the file was truncated to `length`.
    pub(crate) fn cut(&self, length: u64) {
        if let Some(zone) = &mut *self.zone.lock() {
            zone.cut(length);
        }
    }

    /// Records that segment `id` gave back its space beyond `length`. Its lead grows again like a new segment's.
    pub(crate) fn restart_at(&self, id: u64, length: u64) {
        if let Some(zone) = self
            .zone
            .lock()
            .as_mut()
            .filter(|zone| zone.segment.id == id)
        {
            zone.cut(length);
            zone.origin = zone.reserved;
        }
    }

    /// Reserves the file up to `end` for a write. Returns whether that succeeded (if not, the segment must be closed),
    /// and whether to wake the waiting task.
    pub(crate) async fn make_way(&self, end: u64) -> (bool, bool) {
        loop {
            let settled = self.settled.notified();
            let (way, is_news) = match &mut *self.zone.lock() {
                Some(zone) => (zone.reserve(end), zone.is_news()),
                None => (Way::Free, false),
            };
            match way {
                Way::Free => return (true, is_news),
                Way::Spoilt => return (false, is_news),
                Way::Busy => settled.await,
            }
        }
    }

    /// Leaves the file up to `end` to the writer, unless zeros are on their way there.
    pub(crate) fn try_pass(&self, end: u64) -> bool {
        let mut zone = self.zone.lock();
        let is_free = |zone: &Zone| zone.spoilt_from.is_none() && zone.claimed.is_none();
        match &mut *zone {
            Some(zone) if is_free(zone) => zone.pass(end),
            Some(_) => return false,
            None => {}
        }
        true
    }

    /// Whether writes like the recent ones gain from zeros.
    pub(crate) fn wants_zeros(&self) -> bool {
        let zone = self.zone.lock();
        zone.as_ref()
            .is_none_or(|zone| zone.writes.want_zeros(&zone.budget))
    }

    /// Records a write's duration, including its sync. Zero-filling pauses while writes are journaled.
    pub(crate) fn note_write(&self, took: Duration, is_journaled: bool) {
        let Some(zone) = &mut *self.zone.lock() else {
            return;
        };
        zone.writes.is_journaled = is_journaled;
        if zone.writes.is_tuned()
            && let Some((len, found_zeros)) = zone.writes.under_way.take()
        {
            zone.budget.tuner().note(len, took, found_zeros);
        }
    }

    /// The time until the next chunk is due, if one is needed.
    pub(crate) fn due_in(&self, now: Instant) -> Option<Duration> {
        self.zone.lock().as_ref()?.due_in(now)
    }

    /// Like [`due_in`](Self::due_in), for a task that will sleep that long or until it is notified.
    pub(crate) fn wait_for(&self, now: Instant) -> Option<Duration> {
        let mut slot = self.zone.lock();
        let zone = slot.as_mut()?;
        zone.told = zone.wanted();
        zone.due_in(now)
    }

    /// Zero-fills the next chunk if it is due. `at_once` ignores the pacing. Returns whether a chunk was attempted.
    pub(crate) async fn zero<F: FileSystem>(
        &self,
        fs: &F,
        clock: &dyn Clock,
        at_once: bool,
    ) -> bool {
        let _turn = self.turn.lock().await;
        let now = (!at_once).then(|| clock.now());
        let Some(mut piece) = self.claim(now) else {
            return false;
        };
        let zeroed = IoClass::ZeroFill.scope(piece.write(fs)).await;
        piece.settle(zeroed);
        true
    }

    fn claim(&self, now: Option<Instant>) -> Option<Piece<'_>> {
        let mut slot = self.zone.lock();
        let zone = slot.as_mut()?;
        if now.is_some_and(|now| zone.due_in(now).is_none_or(|d| !d.is_zero())) {
            return None;
        }
        let wanted = zone.next()?;
        let held = zone
            .budget
            .take(wanted.end - wanted.start, PAGE_LEN, zone.is_small());
        let range = wanted.start..wanted.start + held.bytes();
        if range.is_empty() {
            return None;
        }
        if zone.writes.is_tuned() {
            zone.budget.tuner().note_fill(held.bytes());
        }
        zone.claimed = Some(range.clone());
        zone.last_piece_at = now;
        Some(Piece {
            ahead: self,
            segment: Arc::clone(&zone.segment),
            range,
            file: zone.file.take(),
            held: Some(held),
        })
    }

    /// Releases the claim on a chunk.
    fn unclaim(&self, segment: &Segment, outcome: impl FnOnce(&mut Zone)) {
        if let Some(zone) = &mut *self.zone.lock()
            && zone.segment.id == segment.id
        {
            zone.claimed = None;
            outcome(zone);
        }
        self.settled.notify_waiters();
    }
}

/// A chunk in progress. If it is dropped before it is settled, the write may still complete.
struct Piece<'a> {
    ahead: &'a ZeroFiller,
    segment: Arc<Segment>,
    range: Range<u64>,
    file: Option<Box<dyn FileHandle>>,
    /// `None` once it is settled.
    held: Option<BudgetPermit>,
}

impl Piece<'_> {
    async fn write<F: FileSystem>(&mut self, fs: &F) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => self.segment.open(fs).await?,
        };
        let Range { start, end } = self.range;
        file.zero_range(start, end - start).await?;
        self.file = Some(file);
        Ok(())
    }

    fn settle(mut self, zeroed: io::Result<()>) {
        let Some(held) = self.held.take() else {
            return;
        };
        let range = self.range.clone();
        let file = self.file.take();
        let path = &self.segment.path;
        self.ahead.unclaim(&self.segment, |zone| match zeroed {
            Ok(()) => {
                if zone.zeros.is_empty() {
                    zone.zeros.start = range.start;
                }
                zone.zeros.end = range.end;
                zone.held.join(held);
                zone.file = file.filter(|_| !zone.is_small());
            }
            Err(error) => {
                zone.failures += 1;
                zone.segment.reuse.taint();
                tracing::warn!(path = %path.display(), %error, "failed to zero-fill the segment; appends may be slower");
            }
        });
    }
}

impl Drop for Piece<'_> {
    fn drop(&mut self) {
        if self.held.is_some() {
            let from = self.range.start;
            self.segment.reuse.taint();
            self.ahead
                .unclaim(&self.segment, |zone| zone.spoilt_from = Some(from));
        }
    }
}
