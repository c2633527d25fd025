//! The open logs of one disk, any of which may be asked for its unused space.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use sq_sim::{Clock, Instant};

/// A pass starts on no further log after this long.
const PASS_TIME: Duration = Duration::from_secs(1);
/// After a pass found nothing on a full disk, appends start none for this long.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How badly a disk needs the space that its logs have allocated and not used.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Logs keep what their write rate calls for.
    None,
    /// Only logs that are being written keep a little. Spare files go.
    Low,
    /// Logs keep nothing.
    Full,
}

/// The result of a pass over a disk's logs.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Reclaimed {
    /// The space given back, including that of concurrent passes.
    pub bytes: u64,
    /// The pass ran out of time.
    pub has_more: bool,
}

/// Where a pass runs. An append thread has a file system of its own, and must not wait for the blocking pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Append,
    Background,
}

#[async_trait]
pub(crate) trait Holder: Send + Sync {
    /// Estimates without I/O what [`give_back`](Self::give_back) would free.
    fn excess_bytes(&self, shortage: Shortage) -> u64;

    /// Frees unused space, and adds it to `freed_bytes`.
    async fn give_back(&self, shortage: Shortage, caller: Caller, freed_bytes: &AtomicU64);
}

#[derive(Debug, Default)]
pub(crate) struct Holders {
    state: Mutex<State>,
    freed_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    logs: Vec<Weak<dyn Holder>>,
    exhausted_until: Option<Instant>,
}

impl Holders {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, log: Weak<dyn Holder>) {
        let mut state = self.state();
        if state.logs.len() == state.logs.capacity() {
            state.logs.retain(|log| log.strong_count() > 0);
            let open = state.logs.len();
            state.logs.reserve(open);
        }
        state.logs.push(log);
        state.exhausted_until = None;
    }

    /// The total of all passes.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes.load(Ordering::Acquire)
    }

    /// Asks the logs with the most unused space, until `wanted_bytes` are free.
    pub(crate) async fn reclaim(
        &self,
        clock: &dyn Clock,
        shortage: Shortage,
        wanted_bytes: u64,
        caller: Caller,
    ) -> Reclaimed {
        let began = clock.now();
        let before = self.freed_bytes();
        let mut reclaimed = Reclaimed::default();
        if caller == Caller::Append && Some(began) < self.state().exhausted_until {
            return reclaimed;
        }
        for log in self.ranked(shortage).iter().filter_map(Weak::upgrade) {
            reclaimed.has_more = clock.now() >= began + PASS_TIME;
            if reclaimed.has_more {
                break;
            }
            log.give_back(shortage, caller, &self.freed_bytes).await;
            reclaimed.bytes = self.freed_bytes() - before;
            if reclaimed.bytes >= wanted_bytes {
                break;
            }
        }
        if shortage == Shortage::Full && reclaimed.bytes == 0 {
            self.state().exhausted_until = Some(clock.now() + RETRY_DELAY);
        }
        reclaimed
    }

    fn ranked(&self, shortage: Shortage) -> Vec<Weak<dyn Holder>> {
        let logs = self.state().logs.clone();
        let mut ranked: Vec<_> = logs
            .into_iter()
            .filter_map(|log| Some((log.upgrade()?.excess_bytes(shortage), log)))
            .filter(|(bytes, _)| *bytes > 0)
            .collect();
        ranked.sort_by_key(|(bytes, _)| Reverse(*bytes));
        ranked.into_iter().map(|(_, log)| log).collect()
    }
}
