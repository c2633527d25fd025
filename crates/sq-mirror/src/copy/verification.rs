//! Decides whether a compacted copy and its source have the same committed records.
//!
//! Each side compacts at its own pace, so one may have records that the other has removed. Compaction removes a value only if a
//! later record has its key. So a verification notes each value that only one side has, and expects such a record on that side.
//! A value that has none is one whose tombstone or abort marker the other side has seen and this one has not.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use bytes::Bytes;
use sq_protocol::batch::{self, Record};

use super::batch::{MAX_PLAIN_BYTES, Pair};
use super::failure::Failure;

/// The offsets of one side's values that nothing has replaced so far, by the hash of their key.
type Unreplaced = BTreeMap<u64, u64>;

#[derive(Debug, Default)]
pub(super) struct Verification {
    /// The most values that are noted at once. The rest wait for another pass.
    limit: usize,
    in_source: Unreplaced,
    in_copy: Unreplaced,
    /// This pass notes no value below this offset.
    floor: u64,
    /// The first value that this pass had no room for.
    postponed: Option<u64>,
    /// The first unreplaced value of the last pass, and the log's end then.
    suspect: Option<(u64, u64)>,
    /// The last record that only the source has.
    last_absent: Option<u64>,
    /// The offset from which something has to be compared again.
    repeat_from: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Equal,
    /// Compare again from this offset.
    Repeat(u64),
    /// The operator may accept it.
    Differs(Failure),
    Fails(Failure),
}

fn records(bytes: Option<&Bytes>) -> impl Iterator<Item = Record> {
    let records = bytes.and_then(|bytes| batch::records(bytes, MAX_PLAIN_BYTES).ok());
    records.into_iter().flatten().map_while(Result::ok)
}

/// No record replaces one without a key.
fn hash(record: &Record) -> u64 {
    let key = record.key.as_ref().ok_or(record.offset);
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

fn replace(values: &mut Unreplaced, record: &Record) {
    let (key, offset) = (hash(record), record.offset.cast_unsigned());
    if values.get(&key).is_some_and(|noted| *noted < offset) {
        values.remove(&key);
    }
}

impl Verification {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Makes a later pass compare the offsets from `offset` on.
    pub(super) fn repeat_from(&mut self, offset: u64) {
        self.repeat_from = Some(self.repeat_from.map_or(offset, |from| from.min(offset)));
    }

    /// Takes the next batch.
    pub(super) fn pass(&mut self, pair: &Pair) {
        if pair.is_equal() && self.in_source.is_empty() && self.in_copy.is_empty() {
            return;
        }
        let mut theirs = records(pair.source.as_ref()).peekable();
        for ours in records(pair.copy.as_ref()) {
            while let Some(record) = theirs.next_if(|record| record.offset < ours.offset) {
                self.note(&record, true);
            }
            if theirs.next_if(|r| r.offset == ours.offset).is_some() {
                replace(&mut self.in_source, &ours);
                replace(&mut self.in_copy, &ours);
            } else {
                self.note(&ours, false);
            }
        }
        for record in theirs {
            self.note(&record, true);
        }
    }

    /// Takes a record that only one side has.
    fn note(&mut self, record: &Record, is_of_source: bool) {
        let offset = record.offset.cast_unsigned();
        let is_full = self.in_source.len() + self.in_copy.len() >= self.limit;
        let values = if is_of_source {
            self.last_absent = self.last_absent.max(Some(offset));
            &mut self.in_source
        } else {
            &mut self.in_copy
        };
        replace(values, record);
        if record.value.is_none() || offset < self.floor || self.postponed.is_some() {
            return;
        }
        if is_full {
            self.postponed = Some(offset);
        } else {
            values.entry(hash(record)).or_insert(offset);
        }
    }

    /// Ends a pass that has reached the end of `log`.
    pub(super) fn conclude(&mut self, log: &Range<u64>, is_compacted: bool) -> Verdict {
        let first = |all: &Unreplaced| all.values().copied().filter(|at| *at >= log.start).min();
        let (absent, extra) = (first(&self.in_source), first(&self.in_copy));
        let suspect = absent.into_iter().chain(extra).min();
        let seen = suspect.map(|offset| (offset, log.end));
        // A new record may replace the value, and compaction may remove both during one pass.
        let is_confirmed = std::mem::replace(&mut self.suspect, seen) == seen;
        match (self.repeat_from.take(), suspect) {
            (None, Some(offset)) if is_confirmed && absent == suspect => {
                return Verdict::Fails(Failure::LacksValue(offset));
            }
            (None, Some(offset)) if is_confirmed => {
                return Verdict::Differs(Failure::ExtraValue(offset));
            }
            (repeat_from, _) => {
                let starts = [repeat_from, suspect, self.postponed.take()];
                if let Some(from) = starts.into_iter().flatten().min() {
                    (self.in_source, self.in_copy) = Default::default();
                    self.floor = from;
                    return Verdict::Repeat(from);
                }
            }
        }
        match self.last_absent.filter(|at| *at >= log.start) {
            Some(offset) if !is_compacted => Verdict::Differs(Failure::Compacted(offset)),
            _ => Verdict::Equal,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sq_protocol::batch::{BatchBuilder, assign};

    use super::*;

    /// A key, and whether it has a value.
    type Entry = (u8, bool);

    /// Compares two logs that have one batch for each offset at which `kept` says so.
    fn verify(log: &[Entry], kept: [&[bool]; 2], limit: usize, is_compacted: bool) -> Verdict {
        let (mut verification, mut from) = (Verification::new(limit), 0);
        for _ in 0..=2 * log.len() + 1 {
            for (offset, (key, has_value)) in log.iter().enumerate().skip(from) {
                let mut builder = BatchBuilder::new();
                builder.push(0, Some(&[*key]), has_value.then_some(b"v"), &[]);
                let bytes = assign(&builder.finish(), offset.try_into().unwrap(), 0).concat();
                let [source, copy] = kept.map(|kept| kept[offset].then(|| bytes.clone().into()));
                verification.pass(&Pair { source, copy });
            }
            match verification.conclude(&(0..log.len() as u64), is_compacted) {
                Verdict::Repeat(offset) => from = offset.try_into().unwrap(),
                verdict => return verdict,
            }
        }
        panic!("the verification does not end");
    }

    /// What is left after compaction up to one offset, and the expiry of tombstones up to an earlier one.
    fn compacted(log: &[Entry], (a, b): (usize, usize)) -> Vec<bool> {
        let cleaned = &log[..a.max(b).min(log.len())];
        let is_kept = |(at, (key, has_value)): (usize, &Entry)| {
            let is_replaced = cleaned.iter().skip(at + 1).any(|(other, _)| other == key);
            !is_replaced && (*has_value || at >= a.min(b))
        };
        log.iter().enumerate().map(is_kept).collect()
    }

    proptest! {
        #[test]
        fn any_two_compactions_agree_and_a_missed_tombstone_does_not(
            mut log in prop::collection::vec((0..6_u8, prop::bool::weighted(0.8)), 1..24),
            ends in [(0..24_usize, 0..24_usize), (0..24_usize, 0..24_usize)],
            limit in 1..5_usize,
            at in 0..24_usize,
        ) {
            let [mut source, mut copy] = ends.map(|ends| compacted(&log, ends));
            prop_assert_eq!(verify(&log, [&source, &copy], limit, true), Verdict::Equal);
            let at = at % log.len();
            log.insert(at, (9, true));
            source.insert(at, false);
            copy.insert(at, true);
            let offset = at as u64;
            let found = [[&*source, &*copy], [&*copy, &*source]].map(|kept| verify(&log, kept, limit, true));
            let expected = [Verdict::Differs(Failure::ExtraValue(offset)), Verdict::Fails(Failure::LacksValue(offset))];
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_copy_of_a_topic_that_is_not_compacted_must_have_every_record() {
        let verdict = verify(&[(1, true); 2], [&[true; 2], &[false, true]], 9, false);
        assert_eq!(verdict, Verdict::Differs(Failure::Compacted(0)));
    }
}
