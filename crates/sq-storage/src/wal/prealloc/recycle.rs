//! Recycles deleted segment files as successors.
//!
//! Overwriting written blocks needs neither a metadata update nor zero-filling. A purged segment is
//! therefore renamed to `{id}.spare` for the next preparation.
//!
//! Stale frames cannot be mistaken for new ones: they carry another segment id and lower offsets. A file
//! with a failed or cancelled operation is [tainted](ReuseFlag) and never recycled.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;

use crate::frame::FRAME_HEADER_LEN;
use crate::reserve::Reserve;
use crate::wal::budget::{BudgetPermit, Spares};
use crate::wal::config::WalConfig;
use crate::wal::state::Segment;
use crate::wal::state::reuse::ReuseFlag;

/// How long a spare is kept, and how long after a preparation another one is expected. A log that takes
/// longer over a segment gains little by a spare, and an idle one nothing.
const MAX_AGE: Duration = Duration::from_mins(10);

/// How many are kept for a partition at most.
const MAX_SPARES: usize = 64;

/// The name of a spare file that was the file of segment `id`.
pub(crate) fn file_name(id: u64) -> String {
    format!("{id:016x}.spare")
}

/// Whether a file is a spare one.
pub(crate) fn is_spare(name: &OsStr) -> bool {
    let id = name.to_str().and_then(|name| name.strip_suffix(".spare"));
    let id = id.and_then(|id| u64::from_str_radix(id, 16).ok());
    id.is_some_and(|id| name == OsStr::new(&file_name(id)))
}

/// A purged segment, as far as its file may be kept.
#[derive(Debug)]
pub(crate) struct Offer {
    /// Alive as long as somebody may read its file, or do something else with it.
    segment: Weak<Segment>,
    reuse: Arc<ReuseFlag>,
    /// The bytes up to its end.
    bytes: u64,
}

/// A file that is kept.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    since: Instant,
    /// Its part of the bound.
    _held: BudgetPermit,
}

/// The spare files of one partition, and what decides on how many there are.
#[derive(Debug)]
pub(crate) struct RecyclePool {
    spares: Spares,
    /// The current segment size. Files from half to twice this size are kept.
    pub(crate) segment_bytes: AtomicU64,
    reserve: Option<Reserve>,
    state: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    /// Segments that were purged, by their ids.
    offers: HashMap<u64, Offer>,
    /// Oldest first.
    spares: VecDeque<Spare>,
    /// When successors were prepared, of late.
    wanted_at: VecDeque<Instant>,
}

impl RecyclePool {
    pub(crate) fn new(config: &WalConfig) -> Self {
        Self {
            spares: config.spares.clone(),
            segment_bytes: AtomicU64::new(config.max_segment_bytes),
            reserve: config.reserve.clone(),
            state: Mutex::default(),
        }
    }

    /// A segment that is about to be purged.
    pub(crate) fn offer(&self, segment: &Arc<Segment>) {
        let offer = Offer {
            segment: Arc::downgrade(segment),
            reuse: Arc::clone(&segment.reuse),
            bytes: segment.extent().bytes,
        };
        self.state.lock().offers.insert(segment.id, offer);
    }

    /// A successor is prepared: before long, another will be.
    pub(crate) fn want(&self, now: Instant) {
        let wanted_at = &mut self.state.lock().wanted_at;
        if wanted_at.len() == MAX_SPARES {
            wanted_at.pop_front();
        }
        wanted_at.push_back(now);
    }

    /// Whether the file of a purged segment is to be kept, beside `more` than there are. Asked once: whoever
    /// goes on with a file, and is dropped, leaves it worn.
    pub(crate) fn claim(&self, id: u64, more: usize, now: Instant) -> Option<Offer> {
        let mut state = self.state.lock();
        let offer = state.offers.remove(&id)?;
        state.wanted_at.retain(|at| !is_old(*at, now));
        let is_wanted =
            state.spares.len() + more < state.wanted_at.len() && !self.is_out_of_space();
        let is_let_go = offer.segment.strong_count() == 0;
        (is_wanted && is_let_go && !offer.reuse.is_tainted()).then_some(offer)
    }

    /// What becomes a spare at `path`, if a file of `len` bytes is fit to be one.
    pub(crate) fn accept(
        &self,
        offer: &Offer,
        len: u64,
        path: &Path,
        now: Instant,
    ) -> Option<Spare> {
        // A mark is all that may stand behind the last record.
        let is_whole = len <= offer.bytes.saturating_add(FRAME_HEADER_LEN as u64);
        let segment = self.segment_bytes.load(Ordering::Relaxed);
        let fits = (segment / 2..=segment.saturating_mul(2)).contains(&len);
        let held = (is_whole && fits).then(|| self.spares.take(len))??;
        Some(Spare {
            path: path.to_owned(),
            since: now,
            _held: held,
        })
    }

    /// A file is a spare from now on.
    pub(crate) fn put(&self, spare: Spare) {
        self.state.lock().spares.push_back(spare);
    }

    /// Takes a spare, if there is one.
    pub(crate) fn take(&self) -> Option<Spare> {
        self.state.lock().spares.pop_front()
    }

    /// Whether there is a spare that is better removed.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        let state = self.state.lock();
        let oldest = state.spares.front();
        oldest.is_some_and(|spare| is_old(spare.since, now) || self.is_out_of_space())
    }

    /// Expects no preparation for now, and forgets what was purged.
    pub(crate) fn give_up(&self) {
        let mut state = self.state.lock();
        state.wanted_at.clear();
        state.offers.clear();
    }

    fn is_out_of_space(&self) -> bool {
        self.reserve.as_ref().is_some_and(Reserve::is_given_back)
    }
}

fn is_old(then: Instant, now: Instant) -> bool {
    now.saturating_duration_since(then) >= MAX_AGE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::segment::end_of_zeros;

    #[test]
    fn a_length_of_zero_follows_every_write_and_ends_with_a_page() {
        for (end, zeros) in [
            (32, 4096),
            (4092, 4096),
            (4093, 8192),
            (4096, 8192),
            (4097, 8192),
        ] {
            assert_eq!(end_of_zeros(end), zeros, "{end}");
        }
        assert_eq!(end_of_zeros(u64::MAX), u64::MAX);
    }

    #[test]
    fn names_that_are_not_exactly_ours_are_not_spares() {
        assert!(is_spare(OsStr::new(&file_name(0xfeed))));
        for name in [
            "1.spare",
            "000000000000000A.spare",
            "000000000000000a.spare.aside",
            "000000000000000a.prepared",
        ] {
            assert!(!is_spare(OsStr::new(name)), "{name}");
        }
    }

    #[test]
    fn an_operation_that_is_not_done_wears_a_file() {
        let reuse = ReuseFlag::default();
        reuse.begin().done();
        assert!(!reuse.is_tainted());
        drop(reuse.begin());
        assert!(reuse.is_tainted());
    }
}
