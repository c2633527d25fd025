//! The recent changes to the offsets of one shard's groups, including deleted groups, and their records.

use std::collections::BTreeMap;
use std::ops::Bound;

use sq_protocol::admin::undo::Cause;

use crate::group::context::{Context, ITEM_BYTES, TopicPartition};
use crate::group::group_bytes;
use crate::group::record::{Committed, Earlier, EarlierRecord, Record, ShareState};

/// The most changes that a group keeps of those that are certain, and of each other cause.
const MAX_CERTAIN: usize = 16;
const MAX_OTHERS: usize = 6;
/// Keeps a record within the log's batch size even if every offset has the largest metadata.
const ENTRIES_PER_RECORD: usize = 1_000;

/// By their stored value. Version 0.1.4 has only the first four.
const CAUSES: [Cause; 8] = [
    Cause::Step,
    Cause::Rewind,
    Cause::Takeover,
    Cause::Deletion,
    Cause::Advance,
    Cause::Read,
    Cause::Reset,
    Cause::Undo,
];

impl Earlier {
    /// Without offsets.
    pub(super) fn new(cause: Cause, time_ms: u64) -> Self {
        let code = |cause| (0..).zip(CAUSES).find(|(_, c)| *c == cause).map(|(n, _)| n);
        let nearest = match cause {
            Cause::Reset => Cause::Takeover,
            Cause::Advance | Cause::Read | Cause::Undo => Cause::Step,
            known => known,
        };
        Self {
            old_cause: code(nearest).unwrap_or(0),
            cause: code(cause),
            time_ms,
            ..Self::default()
        }
    }

    fn decoded_cause(&self) -> Cause {
        let code = self.cause.unwrap_or(self.old_cause);
        CAUSES.get(code as usize).copied().unwrap_or(Cause::Rewind)
    }

    pub(super) fn position(&self) -> Option<i64> {
        super::position(self.committed.as_ref(), self.share.as_ref())
    }

    fn bytes(&self) -> usize {
        let committed = self.committed.as_ref().map_or(0, Committed::bytes);
        2 * ITEM_BYTES + committed + self.share.as_ref().map_or(0, ShareState::bytes)
    }
}

pub(super) type Entries = BTreeMap<TopicPartition, Earlier>;

/// What one request has replaced.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) cause: Cause,
    pub(super) time_ms: u64,
    pub(super) entries: Entries,
    /// The monotonic time of the first retention check that saw it.
    seen_ms: Option<u64>,
    /// Whether version 0.1.4 stored it, which keeps one entry for each partition.
    is_unnumbered: bool,
}

/// A group's changes by their ids, which ascend.
pub(super) type Changes = BTreeMap<u64, Change>;

impl Change {
    /// How many offsets it has skipped or repeated.
    fn distance(&self) -> u64 {
        let each = self.entries.values().map(|entry| {
            let [old, new] = [entry.position(), entry.new_offset].map(|at| at.unwrap_or(0));
            old.abs_diff(new)
        });
        each.fold(0, u64::saturating_add)
    }
}

#[derive(Debug, Default)]
pub(in crate::group) struct History {
    by_group: BTreeMap<String, Changes>,
    bytes: usize,
}

fn to_records(
    id: &str,
    change: u64,
    entries: impl Iterator<Item = (TopicPartition, Option<Earlier>)>,
) -> Vec<Record> {
    let entries = entries.map(|((topic, partition), earlier)| EarlierRecord {
        topic: topic.into(),
        partition,
        earlier,
        change,
    });
    let mut entries = entries.peekable();
    let mut records = Vec::new();
    while let Some(first) = entries.next() {
        // The progress of a share group can be large.
        let is_small = |e: &EarlierRecord| e.earlier.as_ref().is_none_or(|e| e.share.is_none());
        let more = std::iter::from_fn(|| entries.next_if(is_small));
        let earlier = [first].into_iter().chain(more).take(ENTRIES_PER_RECORD);
        records.push(Record {
            earlier: earlier.collect(),
            ..Record::new(id)
        });
    }
    records
}

/// The changes to drop, so that one more of this cause fits.
fn surplus(changes: &Changes, cause: Cause) -> Vec<u64> {
    let is_alike = |other: Cause| other == cause || other.is_certain() && cause.is_certain();
    let alike = changes.iter().filter(|(_, change)| is_alike(change.cause));
    // Of the commits that moved forward, the furthest are the likeliest resets.
    let worth = |change: &Change| (cause == Cause::Advance).then(|| change.distance());
    let mut ranked: Vec<_> = alike.map(|(id, change)| (worth(change), *id)).collect();
    ranked.sort_unstable();
    let max = if cause.is_certain() {
        MAX_CERTAIN
    } else {
        MAX_OTHERS
    };
    ranked.truncate((ranked.len() + 1).saturating_sub(max));
    ranked.into_iter().map(|(_, id)| id).collect()
}

impl History {
    pub(super) fn of(&self, id: &str) -> &Changes {
        static NONE: Changes = Changes::new();
        self.by_group.get(id).unwrap_or(&NONE)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (&String, &Changes)> {
        self.by_group.iter()
    }

    pub(in crate::group) fn replay(&mut self, id: &str, record: EarlierRecord) {
        let (key, is_unnumbered) = ((record.topic.into(), record.partition), record.change == 0);
        let changes = self.by_group.entry(id.to_owned()).or_insert_with(|| {
            self.bytes += group_bytes(id);
            Changes::new()
        });
        changes.retain(|number, change| {
            if *number == record.change || is_unnumbered && change.is_unnumbered {
                self.bytes -= change.entries.remove(&key).map_or(0, |old| old.bytes());
            }
            !change.entries.is_empty()
        });
        if let Some(earlier) = record.earlier {
            let (cause, time_ms) = (earlier.decoded_cause(), earlier.time_ms);
            let number = if is_unnumbered {
                time_ms
            } else {
                record.change
            };
            let change = changes.entry(number).or_insert_with(|| Change {
                cause,
                time_ms,
                entries: Entries::new(),
                seen_ms: None,
                is_unnumbered,
            });
            change.cause = change.cause.max(cause);
            change.time_ms = change.time_ms.max(time_ms);
            (change.seen_ms, change.is_unnumbered) = (None, is_unnumbered);
            self.bytes += earlier.bytes();
            let old = change.entries.insert(key, earlier);
            self.bytes -= old.map_or(0, |old| old.bytes());
        }
        if changes.is_empty() {
            self.by_group.remove(id);
            self.bytes -= group_bytes(id);
        }
    }

    pub(in crate::group) fn first_after(&self, from: Bound<&str>) -> Option<&String> {
        let mut later = self.by_group.range::<str, _>((from, Bound::Unbounded));
        later.next().map(|(id, _)| id)
    }

    pub(in crate::group) fn snapshot(&self, id: &str) -> Vec<Record> {
        let records = self.of(id).iter().flat_map(|(number, change)| {
            let entries = change.entries.iter();
            to_records(id, *number, entries.map(|(key, e)| (*key, Some(e.clone()))))
        });
        records.collect()
    }

    fn write(&mut self, cx: &mut Context<'_>, id: &str, records: Vec<Record>) {
        for entry in records.iter().flat_map(|record| &record.earlier) {
            self.replay(id, entry.clone());
        }
        cx.effects.records.extend(records);
    }

    fn remove(&mut self, cx: &mut Context<'_>, id: &str, numbers: Vec<u64>) {
        for number in numbers {
            let change = self.of(id).get(&number).into_iter();
            let keys = change.flat_map(|change| change.entries.keys());
            let records = to_records(id, number, keys.map(|key| (*key, None)));
            self.write(cx, id, records);
        }
    }

    /// Adds a change, and drops others to stay within `limit_bytes`.
    pub(super) fn add(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        (cause, entries): (Cause, Entries),
        limit_bytes: usize,
    ) {
        let changes = self.of(id);
        if entries.values().map(Earlier::bytes).sum::<usize>() >= limit_bytes {
            // An older change must not pass for the last one.
            return self.remove(cx, id, changes.keys().copied().collect());
        }
        let may_matter = cause >= Cause::Rewind || changes.values().any(|c| c.cause.is_certain());
        let number = match changes.last_key_value() {
            Some((last, change)) if cause == Cause::Step && change.cause == cause => *last,
            _ if !may_matter && self.bytes >= limit_bytes / 2 => return,
            last => {
                let next = last.map_or(1, |(last, _)| last.saturating_add(1));
                self.remove(cx, id, surplus(changes, cause));
                next.max(cx.wall_ms)
            }
        };
        let entries = entries.into_iter().map(|(key, entry)| (key, Some(entry)));
        self.write(cx, id, to_records(id, number, entries));
        if self.bytes > limit_bytes {
            self.shrink_to(cx, limit_bytes - limit_bytes / 8);
        }
    }

    /// Drops the commits that follow no certain change, and then the oldest changes.
    fn shrink_to(&mut self, cx: &mut Context<'_>, bytes: usize) {
        let mut ranked = Vec::new();
        for (id, changes) in &self.by_group {
            let mut matters = false;
            for (number, change) in changes {
                matters |= change.cause.is_certain();
                ranked.push((matters, *number, id.clone()));
            }
        }
        ranked.sort_unstable();
        for (_, number, id) in ranked {
            if self.bytes <= bytes {
                break;
            }
            self.remove(cx, &id, vec![number]);
        }
    }

    /// Only running time counts, so a new coordinator begins the window again.
    pub(in crate::group) fn expire(&mut self, cx: &mut Context<'_>) {
        let mut ended = Vec::new();
        for (id, changes) in &mut self.by_group {
            let numbers = changes.iter_mut().filter_map(|(number, change)| {
                let seen_ms = *change.seen_ms.get_or_insert(cx.now_ms);
                (cx.now_ms.saturating_sub(seen_ms) >= cx.undo_window_ms).then_some(*number)
            });
            ended.push((id.clone(), numbers.collect()));
        }
        for (id, numbers) in ended {
            self.remove(cx, &id, numbers);
        }
    }
}
