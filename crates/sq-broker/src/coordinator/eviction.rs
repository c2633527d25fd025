//! Frees transaction memory by evicting the least recently used idle ids of all of a broker's shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kafka_protocol::ResponseError;
use sq_coordinator::transaction::IdleId;
use sq_sim::task::timeout;
use sq_util::log_throttle::LogThrottle;

use super::TransactionCoordinator;
use super::shard::Shard;
use super::transactions::TransactionMachine;

/// A round frees this share of the limit beyond what is needed, so that few requests wait for one.
const SPARE_DIVISOR: usize = 64;
/// A user with at most this share of the limit keeps its ids.
const SMALL_USER_DIVISOR: usize = 16;
/// The most that one round frees: about 2,000 ids of usual length.
const MAX_ROUND_BYTES: usize = 1 << 20;
/// How long a request waits for a round before its client is asked to retry.
const ROUND_WAIT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Evictions {
    /// Requests that find the memory full share one round.
    round: tokio::sync::Mutex<()>,
    count: AtomicU64,
    last_idle_ms: AtomicU64,
    warnings: LogThrottle,
}

impl TransactionCoordinator {
    /// The number of evicted ids, and for how long the last one had been idle.
    pub(crate) fn evictions(&self) -> (u64, Duration) {
        let evictions = &self.env.shared.evictions;
        let idle = Duration::from_millis(evictions.last_idle_ms.load(Relaxed));
        (evictions.count.load(Relaxed), idle)
    }

    /// Evicts ids other than `id`, which needs `bytes`. After a success the request is worth repeating.
    pub(crate) async fn make_room(&self, id: &str, bytes: usize) -> Result<(), ResponseError> {
        let round = Box::pin(self.run_round(id.into(), bytes));
        let outcome = timeout(&*self.env.clock, ROUND_WAIT, round).await;
        outcome.unwrap_or(Err(ResponseError::ConcurrentTransactions))
    }

    async fn run_round(&self, keep: Arc<str>, bytes: usize) -> Result<(), ResponseError> {
        let _round = self.env.shared.evictions.round.lock().await;
        let limit = self.env.limit_bytes();
        let missing = || (self.used_bytes() + bytes).saturating_sub(limit);
        if missing() == 0 {
            return Ok(());
        }
        let wanted = (missing() + limit / SPARE_DIVISOR).min(MAX_ROUND_BYTES);
        // If small users fill the memory together, their ids must make room too.
        let small = limit / SMALL_USER_DIVISOR;
        let are_few = self.env.accounts.held_by_small_users(small) <= limit / 2;
        let spared = if are_few { small } else { 0 };
        let idle = self.inspect_shards(move |shard| {
            shard
                .machine
                .transactions
                .oldest_idle(&keep, wanted, spared)
        });
        let chosen: Arc<[IdleId]> = IdleId::oldest(idle.await, wanted).into();
        if chosen.iter().map(|idle| idle.bytes).sum::<usize>() < missing().min(wanted) {
            return Err(ResponseError::PolicyViolation);
        }
        // Nothing waits for the log. If the records are lost, the ids are merely back.
        let evicting = self.inspect_shards::<()>(move |shard| {
            shard.evict(&chosen);
            Vec::new()
        });
        evicting.await;
        Ok(())
    }
}

impl Shard<TransactionMachine> {
    /// Evicts those of `chosen` that this shard has.
    fn evict(&mut self, chosen: &[IdleId]) {
        let evicted: Vec<_> = self.transition(|transactions, cx| {
            chosen
                .iter()
                .filter(|idle| transactions.evict(cx, idle))
                .collect()
        });
        let (Some(newest), env) = (evicted.last(), &self.env) else {
            return;
        };
        let idle_ms = env
            .expiry_clock
            .earliest_ms()
            .saturating_sub(newest.used_ms);
        let evictions = &env.shared.evictions;
        evictions.count.fetch_add(evicted.len() as u64, Relaxed);
        evictions.last_idle_ms.store(idle_ms, Relaxed);
        if evictions.warnings.should_log(env.clock.now()).is_some() {
            tracing::warn!(
                idle_ms,
                total = evictions.count.load(Relaxed),
                "evicting idle transactional ids; raise transaction.memory_bytes if running producers pause for that long"
            );
        }
    }
}
