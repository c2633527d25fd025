//! Consumer groups and share groups as pure state machines.
//!
//! [`Groups`] holds the groups of one state log partition. A transition takes time, topics and
//! randomness from a [`Context`] and leaves its log records and delayed responses there.

mod backup;
mod classic;
mod consumer;
mod context;
pub mod embedded;
mod members;
mod membership;
mod mirror;
mod missed;
mod offsets;
pub mod offsets_view;
mod partitions;
mod record;
mod renames;
mod requests;
mod returns;
mod share;
mod share_requests;
mod summary;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod transactions;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

pub use classic::{join_error, sync_error};
pub use consumer::HeartbeatError;
pub use context::{
    Catalog, CheckedPattern, Client, Context, Departure, Effects, MAX_ID_BYTES, MatchJob, Matches,
    Ticket, TopicInfo, error_code,
};
pub use mirror::{CopiedOffsets, GroupOffsets, LocalGroup, LocalOffset, PromotedLogs};
pub use missed::Evidence;
pub use offsets::failed_commit;
pub use record::{Missed, Record, Run, TopicId, Viewer};
pub use share::SHARE;
pub use summary::{Commit, GroupSummary};
pub use transactions::TransactionalCommit;
pub use undo::{Choice, Committer, UndoError};

use sq_util::accounts::Charge;

use classic::ClassicGroup;
use consumer::ConsumerGroup;
use context::{ENTRY_BYTES, TopicPartition};
use membership::Membership;
use record::{Committed, ShareState};

/// A check for timeouts visits every member, so the next one waits a millisecond for this many.
const MEMBERS_CHECKED_PER_MS: usize = 32;

#[derive(Debug)]
struct Group {
    membership: Membership,
    /// Keyed by topic id, so that offsets do not carry over to a re-created topic.
    offsets: BTreeMap<TopicPartition, Committed>,
    /// In place of offsets, in a share group.
    shares: BTreeMap<TopicPartition, ShareState>,
    /// By producer id.
    transactions: BTreeMap<i64, transactions::Transaction>,
    /// This group's entry in [`Groups::timers`]. Heartbeats do not update it, so it may be early.
    timer_ms: Option<u64>,
    /// The timer is set no earlier.
    next_check_ms: u64,
    /// The members' share of [`Groups::bytes`].
    member_bytes: usize,
    /// Its whole share, and the user that this counts toward.
    charge: Charge,
    /// The monotonic time of the first retention check since the last member or commit. It bounds
    /// how long a clock that was ahead delays expiry.
    unused_since_ms: Option<u64>,
}

/// The groups of one state log partition.
#[derive(Debug, Default)]
pub struct Groups {
    by_id: BTreeMap<String, Group>,
    timers: BTreeSet<(u64, String)>,
    retention_check_ms: u64,
    /// By slot of producer ids. A marker that is not recorded removes its slot's token.
    commit_tokens: BTreeMap<i64, u64>,
    earlier: undo::History,
    followed: renames::Followed,
    returns: returns::Handled,
    bytes: usize,
}

/// Estimated memory of a group without members or offsets. Its id is stored three times.
fn group_bytes(id: &str) -> usize {
    4 * ENTRY_BYTES + 3 * id.len()
}

impl Group {
    /// The committed offsets, or a share group's progress.
    fn position_records(&self, id: &str) -> impl Iterator<Item = Record> {
        let offsets = self.offsets.iter();
        let offsets = offsets.map(|(key, committed)| (*key, Some(committed.clone())));
        let shares = self.shares.iter();
        let shares =
            shares.map(|(key, state)| share_requests::to_record(id, *key, Some(state.clone())));
        offsets::to_records(id, offsets).chain(shares)
    }
}

impl Groups {
    /// Estimated memory use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn charge(&mut self, id: &str) -> Option<&mut Charge> {
        self.by_id.get_mut(id).map(|group| &mut group.charge)
    }

    /// Updates the memory estimates after a part of a group has changed its size.
    fn resize(&mut self, id: &str, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        if let Some(charge) = self.charge(id) {
            charge.resize(charge.bytes() + after - before);
        }
    }

    /// Applies a record from the log. Call [`Self::resume`] after the last one.
    pub fn replay(&mut self, record: Record) {
        let id = &record.group_id;
        if record.deleted {
            self.remove(id);
        }
        if let Some(returned) = record.returned {
            self.returns.replay(returned);
        }
        if let Some(classic) = record.classic {
            self.get_or_create(id).membership =
                Membership::Classic(ClassicGroup::from_record(id, classic));
        }
        if let Some(consumer) = record.consumer {
            let membership = &mut self.get_or_create(id).membership;
            if !matches!(membership, Membership::Consumer(_)) {
                *membership = Membership::Consumer(ConsumerGroup::new(id));
            }
            if let Membership::Consumer(group) = membership {
                group.replay(consumer);
            }
        }
        if let Some(share) = record.share
            && let Some(group) = self.replayed_share_group(id)
        {
            group.replay(share);
        }
        if let Some(state) = record.share_state {
            self.apply_share_state(id, state);
        }
        for offset in record.offsets {
            self.apply_offset(id, offset);
        }
        if let Some(transaction) = record.transaction {
            self.apply_transaction(id, transaction);
        }
        for earlier in record.earlier {
            self.earlier.replay(id, earlier);
        }
    }

    /// Makes all members join again. A replay with gaps could give a partition two owners.
    pub fn clear_members(&mut self, wall_ms: u64) {
        for (id, group) in &mut self.by_id {
            group.membership.clear(id, wall_ms);
        }
    }

    /// Starts the timers of replayed groups.
    pub fn resume(&mut self, cx: &mut Context<'_>) {
        self.retention_check_ms = cx.now_ms + offsets::check_interval_ms(cx.config);
        self.begin_following(cx);
        for id in self.by_id.keys().cloned().collect::<Vec<_>>() {
            self.get_or_create(&id).membership.resume(cx);
            self.reindex(&id);
        }
    }

    /// The id and whole state of the first group after `after`, for an incremental snapshot.
    pub fn snapshot_next(&self, after: Option<&str>) -> Option<(String, Vec<Record>)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = self.by_id.range::<str, _>((from, Bound::Unbounded));
        let next = later.next().map(|(id, _)| id);
        let ids = next.into_iter().chain(self.earlier.first_after(from));
        let has_returns = after.is_none() && !self.returns.is_empty();
        let id = ids
            .map(String::as_str)
            .chain(has_returns.then_some(returns::NO_GROUP))
            .min()?;
        let mut records = Vec::new();
        if let Some(group) = self.by_id.get(id) {
            records.push(group.membership.to_record());
            records.extend(group.position_records(id));
            for (producer_id, transaction) in &group.transactions {
                records.extend(transaction.to_records(id, *producer_id));
            }
        }
        records.extend(self.earlier.snapshot(id));
        if has_returns {
            records.extend(self.returns.snapshot());
        }
        Some((id.to_owned(), records))
    }

    /// When [`Self::expire`] must be called next.
    pub fn deadline_ms(&self) -> u64 {
        let timer_ms = self.timers.first().map_or(u64::MAX, |(at, _)| *at);
        timer_ms.min(self.retention_check_ms)
    }

    /// Applies member timeouts and offset retention.
    pub fn expire(&mut self, cx: &mut Context<'_>) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= cx.now_ms);
        for id in due.map(|(_, id)| id.clone()).collect::<Vec<_>>() {
            self.expire_members(cx, &id);
        }
        if self.retention_check_ms <= cx.now_ms {
            self.retention_check_ms = cx.now_ms + offsets::check_interval_ms(cx.config);
            for id in self.by_id.keys().cloned().collect::<Vec<_>>() {
                self.expire_transactions(cx, &id);
                self.forget_deleted_shares(cx, &id);
                self.apply_retention(cx, &id);
            }
            self.earlier.expire(cx);
        }
    }

    fn expire_members(&mut self, cx: &mut Context<'_>, id: &str) {
        if let Some(group) = self.by_id.get_mut(id) {
            group.membership.expire(cx);
            let pause_ms = group.membership.member_count() / MEMBERS_CHECKED_PER_MS;
            group.next_check_ms = cx.now_ms + pause_ms as u64;
            self.reindex(id);
        }
    }

    fn membership(&mut self, id: &str) -> Option<&mut Membership> {
        self.by_id.get_mut(id).map(|group| &mut group.membership)
    }

    fn get_or_create(&mut self, id: &str) -> &mut Group {
        self.by_id.entry(id.to_owned()).or_insert_with(|| {
            self.bytes += group_bytes(id);
            Group {
                membership: Membership::Classic(ClassicGroup::new(id)),
                offsets: BTreeMap::new(),
                shares: BTreeMap::new(),
                transactions: BTreeMap::new(),
                timer_ms: None,
                next_check_ms: 0,
                member_bytes: 0,
                charge: Charge::new(None, group_bytes(id)),
                unused_since_ms: None,
            }
        })
    }

    /// Updates the timer and the memory estimate after a group's members changed.
    fn reindex(&mut self, id: &str) {
        let Some(group) = self.by_id.get_mut(id) else {
            return;
        };
        let after = group.membership.bytes();
        let before = std::mem::replace(&mut group.member_bytes, after);
        if group.membership.is_in_use() {
            group.unused_since_ms = None;
        }
        if let Some(at) = group.timer_ms {
            self.timers.remove(&(at, id.to_owned()));
        }
        let deadline_ms = group.membership.deadline_ms();
        group.timer_ms = deadline_ms.map(|at| at.max(group.next_check_ms));
        self.timers
            .extend(group.timer_ms.map(|at| (at, id.to_owned())));
        self.resize(id, before, after);
    }

    fn remove(&mut self, id: &str) {
        let Some(group) = self.by_id.remove(id) else {
            return;
        };
        self.bytes -= group.charge.bytes();
        if let Some(at) = group.timer_ms {
            self.timers.remove(&(at, id.to_owned()));
        }
    }

    fn remove_durably(&mut self, cx: &mut Context<'_>, id: &str) {
        // Readers of `__consumer_offsets` need a tombstone for each offset.
        let keys = self
            .by_id
            .get(id)
            .into_iter()
            .flat_map(|g| g.offsets.keys());
        let mut records: Vec<_> = offsets::to_records(id, keys.map(|key| (*key, None))).collect();
        let last = records.pop().unwrap_or_else(|| Record::new(id));
        records.push(Record {
            deleted: true,
            ..last
        });
        cx.effects.records.extend(records);
        self.remove(id);
    }
}
