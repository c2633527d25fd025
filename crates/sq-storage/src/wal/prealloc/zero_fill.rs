//! Zero-fills the active segment ahead of appends, so that syncs need no metadata update.
//!
//! The lead grows with the segment, so quiet partitions cost little, and the pace rises as the lead
//! shrinks.
//!
//! Ranges are claimed ahead of the write position, and an append that reaches one waits for it. A
//! cancelled fill may still complete at any time, so the segment ends before its range.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem, Instant};
use tokio::sync::Notify;

use super::tuner::ZeroFillTuner;
use crate::wal::budget::{BudgetPermit, Zeroing};
use crate::wal::state::Segment;

/// Zeros are written and counted in whole pages.
pub(crate) const PAGE_LEN: u64 = 4096;

/// So many bytes and what is left of the last page: writes are padded to its end.
pub(crate) fn whole_pages(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(PAGE_LEN).unwrap_or(bytes)
}

/// How much is zeroed at a time, in bytes. An append or two wait for each piece, and the sync behind it also writes the
/// file system's journal: with records of 1 KiB this keeps them below one in a hundred. Larger pieces hold up fewer, for
/// longer.
const PIECE_LEN: u64 = 384 << 10;

/// The shortest lead, in bytes: what a segment costs that takes little.
const LEAST_LEAD: u64 = 256 << 10;

/// How far in front of the head the first piece begins, in bytes, so that appends that go on meanwhile
/// do not run into it.
const GAP_LEN: u64 = 64 << 10;

/// A segment of no more than this is zeroed without a gap.
const SMALL_SEGMENT_LEN: u64 = 1 << 20;

/// A larger segment is zeroed only once it holds this many bytes, so that the first write to thousands of
/// partitions does not cost gigabytes of zeros.
const START_LEN: u64 = 16 << 10;

/// The lead is this part of what the segment has taken. Each piece holds up an append or two, so no more
/// of them are written than a burst needs.
const LEAD_SHARE: u64 = 4;

/// Nor is the lead longer than so many writes: behind a burst of large ones, small ones would meet one piece after the
/// other until it was there again.
const LEAD_WRITES: u64 = 4096;

/// A segment that has taken less has to leave some of the budget to others.
const SMALL_LEN: u64 = 1 << 20;

/// Where writes are as long as this, in bytes, zeros in front of them may cost the disk more than they spare it, which
/// writes everything twice. That is tried.
const LARGE_WRITE_LEN: u64 = 96 << 10;

/// How much is zeroed at a time in front of large writes, in bytes: each piece costs a change of the file's metadata,
/// which is what the writes are spared.
const LARGE_PIECE_LEN: u64 = 2 << 20;

/// From this length on, in bytes, zeros never pay.
const LARGEST_WRITE_LEN: u64 = 512 << 10;

/// How often zeroing a segment may fail.
const MAX_FAILURES: u32 = 3;

/// The pause between two pieces while more than half of the lead is there: 25 MB a second.
const LONG_PAUSE: Duration = Duration::from_millis(10);

/// The pause while more than a quarter is: 250 MB a second.
const SHORT_PAUSE: Duration = Duration::from_millis(1);

/// What is known of the zeros in the active segment.
#[derive(Debug, Default)]
pub(crate) struct ZeroFiller {
    zone: Mutex<Option<Zone>>,
    /// How the segment before was written to.
    writes: Mutex<Writes>,
    /// A claimed piece was settled.
    settled: Notify,
    /// Held by whoever zeroes a piece.
    turn: tokio::sync::Mutex<()>,
}

/// The zeros of one segment.
#[derive(Debug)]
pub(crate) struct Zone {
    pub(crate) segment: Arc<Segment>,
    pub(crate) budget: Zeroing,
    /// Where the segment ends, in bytes.
    pub(crate) end: u64,
    /// In front of this the file was written when it was another segment's: that is as good as zeros.
    written: u64,
    /// The longest lead, in bytes.
    pub(crate) most: u64,
    /// Nothing in front of this will be zeroed: it is written, or about to be.
    pub(crate) reserved: u64,
    /// Where zeros are on the disk; what the head has passed is not in it.
    pub(crate) zeros: Range<u64>,
    /// The budget that they take.
    pub(crate) held: BudgetPermit,
    claimed: Option<Range<u64>>,
    /// The file, opened for the piece before. Only of a segment that takes much: many that take little
    /// would keep many files open.
    file: Option<Box<dyn FileHandle>>,
    /// From here on zeros may be written at any time.
    spoilt_from: Option<u64>,
    failures: u32,
    writes: Writes,
    last_piece_at: Option<Instant>,
    /// The pause before the next piece that whoever waits knows of; `None` if it waits for news.
    told: Option<Duration>,
}

/// How a log is written to. What its last segment has shown holds for the next.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// The length of one, averaged over the last ones, in bytes.
    len: u64,
    /// The length of the one under way, and whether there were zeros for it. `None` where it needs none.
    under_way: Option<(u64, bool)>,
    /// Whether zeros in front of large ones pay.
    trial: ZeroFillTuner,
    /// Whether the last one went to a shared journal.
    is_journaled: bool,
}

/// Whether a write may go ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Free,
    /// A piece is just being zeroed there.
    Busy,
    /// Zeros may be written there at any time.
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

    /// The same of a file that is zeroed up to some page, on this part of the budget.
    pub(crate) fn zeroed(self, held: BudgetPermit) -> Self {
        let mut zone = Self {
            zeros: 0..held.bytes(),
            held,
            ..self
        };
        zone.pass(zone.reserved);
        zone
    }

    /// The same of a file of which so much was written when it was another segment's.
    pub(crate) fn recycled(self, written: u64) -> Self {
        let written = written - written % PAGE_LEN;
        Self { written, ..self }
    }

    /// The head is about to pass everything in front of `end`.
    fn pass(&mut self, end: u64) {
        self.reserved = self.reserved.max(end);
        self.zeros.start = self.zeros.start.max(self.reserved);
        self.zeros.end = self.zeros.end.max(self.zeros.start);
        self.held.shrink_to(self.zeros.end - self.zeros.start);
    }

    fn reserve(&mut self, end: u64) -> Way {
        if self.spoilt_from.is_some_and(|from| from < end) {
            return Way::Spoilt;
        }
        if self.claimed.as_ref().is_some_and(|c| c.start < end) {
            return Way::Busy;
        }
        let len = end.saturating_sub(self.reserved);
        self.writes.len = self.writes.len - self.writes.len / 8 + len / 8;
        self.writes.under_way = (self.written < end).then_some((len, end <= self.zeros.end));
        self.pass(end.next_multiple_of(PAGE_LEN));
        Way::Free
    }

    /// How far ahead of the head there should be zeros.
    fn lead(&self) -> u64 {
        let lead = if self.has_large_writes() {
            // What is there when zeros turn out not to pay was written for nothing.
            2 * LARGE_PIECE_LEN
        } else {
            let writes = self.writes.len.saturating_mul(LEAD_WRITES);
            (self.reserved / LEAD_SHARE).min(writes).max(LEAST_LEAD)
        };
        lead.min(self.most)
    }

    fn has_large_writes(&self) -> bool {
        self.writes.len >= LARGE_WRITE_LEN
    }

    /// How much is zeroed at a time, where the lead has room for it.
    fn piece_len(&self) -> u64 {
        if self.has_large_writes() {
            LARGE_PIECE_LEN
        } else {
            PIECE_LEN
        }
    }

    /// Whether zeros spare the writes more than they cost.
    fn pays(&self) -> bool {
        if self.writes.is_journaled || self.end > SMALL_SEGMENT_LEN && self.reserved < START_LEN {
            return false;
        }
        !self.has_large_writes()
            || self.writes.len < LARGEST_WRITE_LEN && self.writes.trial.has_zeros()
    }

    /// What of the lead is there.
    fn zeroed_ahead(&self) -> u64 {
        let end = self.zeros.end.max(self.written);
        end.saturating_sub(self.reserved)
    }

    fn is_small(&self) -> bool {
        self.reserved < SMALL_LEN
    }

    /// What should be zeroed next.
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
        // Each piece holds up an append, however long it is.
        let is_worth_it = len >= piece_len.min(lead / 2) || stop == self.end;
        (is_worth_it && self.budget.has_room(PAGE_LEN, self.is_small())).then_some(start..stop)
    }

    /// How long the head can do without the next piece.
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

    /// The pause before the next piece, if one is wanted.
    fn wanted(&self) -> Option<Duration> {
        self.next().map(|_| self.pause())
    }

    /// Whether a piece is wanted of which whoever waits does not know, or not that it is so soon: that is
    /// told, and not every write.
    fn is_news(&mut self) -> bool {
        let wanted = self.wanted();
        let is_news = wanted.is_some_and(|pause| self.told.is_none_or(|told| pause < told));
        if is_news {
            self.told = wanted;
        }
        is_news
    }

    /// When the next piece is due, if one is wanted.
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
    /// A segment is active from now on.
    pub(crate) fn begin(&self, zone: Zone) {
        self.end();
        let writes = *self.writes.lock();
        *self.zone.lock() = Some(Zone { writes, ..zone });
    }

    /// No segment is active any more, or none that should be zeroed.
    pub(crate) fn end(&self) {
        if let Some(zone) = self.zone.lock().take() {
            *self.writes.lock() = zone.writes;
        }
    }

    /// Waits for the piece that is being zeroed.
    pub(crate) async fn settle(&self) {
        let _ = self.turn.lock().await;
    }

    /// The file was cut to this length.
    pub(crate) fn cut(&self, length: u64) {
        if let Some(zone) = &mut *self.zone.lock() {
            let length = length - length % PAGE_LEN;
            zone.zeros.end = zone.zeros.end.min(length);
            zone.written = zone.written.min(length);
            zone.pass(zone.reserved);
        }
    }

    /// Makes room for a write that ends at `end`. Not if there is none: then the segment has to end.
    /// Says also whether a piece is wanted for which nobody has been waiting.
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

    /// Whether the active segment's last write went to a shared journal.
    pub(crate) fn is_journaled(&self) -> bool {
        let zone = self.zone.lock();
        zone.as_ref().is_some_and(|zone| zone.writes.is_journaled)
    }

    /// Records a write's duration, including its sync. Zero-filling pauses while writes are journaled.
    pub(crate) fn note_write(&self, took: Duration, is_journaled: bool) {
        let Some(zone) = &mut *self.zone.lock() else {
            return;
        };
        zone.writes.is_journaled = is_journaled;
        if zone.has_large_writes()
            && let Some((len, found_zeros)) = zone.writes.under_way.take()
        {
            zone.writes.trial.note(len, took, found_zeros);
        }
    }

    /// When the next piece is due, if one is wanted.
    pub(crate) fn due_in(&self, now: Instant) -> Option<Duration> {
        self.zone.lock().as_ref()?.due_in(now)
    }

    /// [`due_in`](Self::due_in) for somebody who is going to wait that long, or for news.
    pub(crate) fn wait_for(&self, now: Instant) -> Option<Duration> {
        let mut slot = self.zone.lock();
        let zone = slot.as_mut()?;
        zone.told = zone.wanted();
        zone.due_in(now)
    }

    /// Zeroes the next piece, if it is due, or where `at_once` if it is wanted at all. Whether it was.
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
        let zeroed = piece.write(fs).await;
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

    /// Ends the claim of a segment's piece.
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

/// A piece that is being zeroed. Dropped before it is settled, it may still be written.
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
