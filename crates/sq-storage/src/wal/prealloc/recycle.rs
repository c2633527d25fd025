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

/// How long a spare is kept, and how long a preparation counts as demand for one. A log that rolls less often gains
/// little from recycling.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The limit per partition.
const MAX_SPARES: usize = 64;

/// The name of segment `id`'s file once it is a spare.
pub(crate) fn file_name(id: u64) -> String {
    format!("{id:016x}.spare")
}

pub(crate) fn is_spare(name: &OsStr) -> bool {
    let id = name.to_str().and_then(|name| name.strip_suffix(".spare"));
    let id = id.and_then(|id| u64::from_str_radix(id, 16).ok());
    id.is_some_and(|id| name == OsStr::new(&file_name(id)))
}

/// A purged segment whose file may be recycled.
#[derive(Debug)]
pub(crate) struct Offer {
    /// Alive while anything may still use the file.
    segment: Weak<Segment>,
    reuse: Arc<ReuseFlag>,
    /// The segment's length.
    bytes: u64,
}

/// A file kept for recycling.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    since: Instant,
    /// Its share of the spares budget.
    _held: BudgetPermit,
}

/// One partition's spare files, and the recent demand that limits their number.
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
    /// Purged segments by id.
    offers: HashMap<u64, Offer>,
    /// Oldest first.
    spares: VecDeque<Spare>,
    /// The times of recent preparations.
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

    /// Offers a segment that is about to be purged.
    pub(crate) fn offer(&self, segment: &Arc<Segment>) {
        let offer = Offer {
            segment: Arc::downgrade(segment),
            reuse: Arc::clone(&segment.reuse),
            bytes: segment.extent().bytes,
        };
        self.state.lock().offers.insert(segment.id, offer);
    }

    /// Records a preparation, which predicts another one soon.
    pub(crate) fn want(&self, now: Instant) {
        let wanted_at = &mut self.state.lock().wanted_at;
        if wanted_at.len() == MAX_SPARES {
            wanted_at.pop_front();
        }
        wanted_at.push_back(now);
    }

    /// Returns the offer if the file should be kept, counting `more` spares that are not in the pool yet. Each offer is
    /// tried once, since a cancelled attempt leaves the file unsafe to recycle.
    pub(crate) fn claim(&self, id: u64, more: usize, now: Instant) -> Option<Offer> {
        let mut state = self.state.lock();
        let offer = state.offers.remove(&id)?;
        state.wanted_at.retain(|at| !is_old(*at, now));
        let is_wanted =
            state.spares.len() + more < state.wanted_at.len() && !self.is_out_of_space();
        let is_let_go = offer.segment.strong_count() == 0;
        (is_wanted && is_let_go && !offer.reuse.is_tainted()).then_some(offer)
    }

    /// Returns a spare at `path` if a file of `len` bytes qualifies and the budget has room.
    pub(crate) fn accept(
        &self,
        offer: &Offer,
        len: u64,
        path: &Path,
        now: Instant,
    ) -> Option<Spare> {
        // Only a sync marker may follow the last record.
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

    pub(crate) fn count(&self) -> usize {
        self.state.lock().spares.len()
    }

    pub(crate) fn put(&self, spare: Spare) {
        self.state.lock().spares.push_back(spare);
    }

    pub(crate) fn take(&self) -> Option<Spare> {
        self.state.lock().spares.pop_front()
    }

    /// Whether a spare should be deleted: it has expired or the disk is full.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        let state = self.state.lock();
        let oldest = state.spares.front();
        oldest.is_some_and(|spare| is_old(spare.since, now) || self.is_out_of_space())
    }

    /// Forgets recent demand and all offers.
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
    fn zero_padding_fits_a_length_field_and_ends_on_a_page_boundary() {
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
    fn unfinished_operation_taints_the_file() {
        let reuse = ReuseFlag::default();
        reuse.begin().done();
        assert!(!reuse.is_tainted());
        drop(reuse.begin());
        assert!(reuse.is_tainted());
    }
}
