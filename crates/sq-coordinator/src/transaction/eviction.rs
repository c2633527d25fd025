//! Idle ids make room when the broker's transaction memory is full.
//!
//! 1. Each **shard** names its least recently used idle ids.
//! 2. The **broker** chooses the oldest of them all.
//! 3. Each shard removes those that are still idle.
//!
//! An eviction is an early expiry. The log has the same record for both, and the producer sees the same.

use super::{Context, Phase, Record, Transactions};

/// An id without an open transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdleId {
    /// Unix time of its last use.
    pub used_ms: u64,
    pub id: String,
    pub bytes: usize,
}

impl IdleId {
    /// The least recently used of `all` that free at least `bytes`, or all of them.
    pub fn oldest(mut all: Vec<Self>, bytes: usize) -> Vec<Self> {
        all.sort();
        take_bytes(all.into_iter(), bytes)
    }
}

fn take_bytes(ids: impl Iterator<Item = IdleId>, mut bytes: usize) -> Vec<IdleId> {
    let wanted = ids.take_while(|idle| {
        let is_wanted = bytes > 0;
        bytes = bytes.saturating_sub(idle.bytes);
        is_wanted
    });
    wanted.collect()
}

impl Transactions {
    /// The least recently used idle ids besides `keep` that free at least `bytes`, or all of them.
    /// It leaves out those of users that hold at most `spared_bytes`.
    pub fn oldest_idle(&self, keep: &str, bytes: usize, spared_bytes: usize) -> Vec<IdleId> {
        // Idle ids expire in the order of their last use.
        let records = self.timers.iter().filter_map(|(_, id)| {
            let entry = self.by_id.get(id)?;
            let user = entry.charge.account();
            user.is_none_or(|user| user.held_bytes() > spared_bytes)
                .then_some(&entry.record)
        });
        let idle = records.filter(|record| !record.phase().is_open() && record.id != keep);
        let idle = idle.map(|record| IdleId {
            used_ms: record.updated_ms,
            id: record.id.clone(),
            bytes: record.bytes(),
        });
        take_bytes(idle, bytes)
    }

    /// Removes an id unless it has been used since it was chosen. Returns whether it did.
    pub fn evict(&mut self, cx: &mut Context<'_>, idle: &IdleId) -> bool {
        let is_unused =
            |record: &&Record| !record.phase().is_open() && record.updated_ms == idle.used_ms;
        let Some(mut record) = self.get(&idle.id).filter(is_unused).cloned() else {
            return false;
        };
        record.set_phase(Phase::Dead);
        self.store(cx, record);
        true
    }
}
