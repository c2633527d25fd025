//! What the applications wrote and were told, and the checks of each observation against it.
//!
//! Every record carries its number in a header, so that a tombstone can be recognized too. Every
//! transaction writes to a topic without compaction, where a consumer learns its outcome. A
//! producer commits only after all its batches were acknowledged, so a committed record's offset is
//! known.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use sq_protocol::batch::{BatchBuilder, Record};
use sq_sim::Clock;

use crate::client::TopicPartition;
use crate::host::Turmoil;

/// Only transactions write to these, and nothing is deleted.
pub(crate) const OUTPUTS: [TopicPartition; 2] = [
    TopicPartition::new("output", 0),
    TopicPartition::new("output", 1),
];
/// Has `cleanup.policy=compact`.
pub(crate) const TABLE: TopicPartition = TopicPartition::new("table", 0);
/// Has `cleanup.policy=compact,delete`.
pub(crate) const TRIMMED_TABLE: TopicPartition = TopicPartition::new("trimmed", 0);
pub(crate) const PARTITIONS: [TopicPartition; 4] = [OUTPUTS[0], OUTPUTS[1], TABLE, TRIMMED_TABLE];
pub(crate) const DELETE_RETENTION_MS: i64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    Aborted,
}

/// What a record says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Value {
        key: i64,
    },
    Tombstone {
        key: i64,
    },
    /// The output for the input record at this offset.
    Copy {
        input: i64,
    },
}

impl Content {
    pub(crate) fn key(self) -> i64 {
        match self {
            Self::Value { key } | Self::Tombstone { key } | Self::Copy { input: key } => key,
        }
    }

    pub(crate) fn is_tombstone(self) -> bool {
        matches!(self, Self::Tombstone { .. })
    }
}

#[derive(Clone, Copy)]
struct Written {
    partition: TopicPartition,
    content: Content,
    timestamp_ms: i64,
    transaction: Option<usize>,
    offset: Option<i64>,
}

impl Written {
    fn record(&self, number: usize) -> Record {
        Record {
            offset: self.offset.unwrap_or(0),
            timestamp: self.timestamp_ms,
            key: Some(self.content.key().to_string().into()),
            value: (!self.content.is_tombstone()).then(|| format!("value {number}").into()),
            headers: vec![(Bytes::from("n"), Some(number.to_string().into()))],
        }
    }
}

#[derive(Default)]
struct Transaction {
    is_commit_sent: bool,
    outcome: Option<Outcome>,
}

#[derive(Default)]
pub(crate) struct History {
    /// Deadlines are wall times, so they mean little once a broker's clock was wrong.
    pub(crate) had_wrong_clock: bool,
    records: Vec<Written>,
    transactions: Vec<Transaction>,
    by_offset: BTreeMap<(TopicPartition, i64), usize>,
    by_key: BTreeMap<(TopicPartition, i64), Vec<usize>>,
    /// The highest offset that was ever sent in a `DeleteRecords` request.
    starts: BTreeMap<TopicPartition, i64>,
}

impl History {
    pub(crate) fn records(&self) -> usize {
        self.by_offset.len()
    }

    /// The offset below which a client asked to delete records.
    pub(crate) fn start(&self, partition: TopicPartition) -> i64 {
        self.starts.get(&partition).copied().unwrap_or(0)
    }

    pub(crate) fn set_start(&mut self, partition: TopicPartition, offset: i64) {
        self.starts.insert(partition, offset);
    }

    /// The offset after the last record that a client has seen.
    pub(crate) fn end(&self, partition: TopicPartition) -> i64 {
        let mut known = self.by_offset.range((partition, 0)..(partition, i64::MAX));
        known.next_back().map_or(0, |((_, last), _)| last + 1)
    }

    /// The key after the highest that was written.
    pub(crate) fn next_key(&self, partition: TopicPartition) -> i64 {
        let mut known = self.by_key.range((partition, 0)..(partition, i64::MAX));
        known.next_back().map_or(0, |((_, last), _)| last + 1)
    }

    /// The known offsets in a range.
    pub(crate) fn offsets(&self, partition: TopicPartition, range: Range<i64>) -> Vec<i64> {
        let from = (partition, range.start.min(range.end));
        let known = self.by_offset.range(from..(partition, range.end));
        known.map(|((_, offset), _)| *offset).collect()
    }

    pub(crate) fn begin(&mut self) -> usize {
        self.transactions.push(Transaction::default());
        self.transactions.len() - 1
    }

    /// Notes new records, and returns their numbers and their batch.
    pub(crate) fn write(
        &mut self,
        partition: TopicPartition,
        transaction: Option<usize>,
        contents: &[Content],
    ) -> (Range<usize>, BatchBuilder) {
        let (first, mut batch) = (self.records.len(), BatchBuilder::new());
        for (number, &content) in (first..).zip(contents) {
            let written = Written {
                partition,
                content,
                timestamp_ms: Turmoil.wall_ms().cast_signed(),
                transaction,
                offset: None,
            };
            let record = written.record(number);
            let (key, value) = (record.key.as_deref(), record.value.as_deref());
            batch.push(record.timestamp, key, value, &record.headers);
            self.records.push(written);
            let same_key = self.by_key.entry((partition, content.key()));
            same_key.or_default().push(number);
        }
        (first..self.records.len(), batch)
    }

    pub(crate) fn acknowledge(&mut self, numbers: Range<usize>, base: i64) -> Result<()> {
        numbers
            .zip(base..)
            .try_for_each(|(number, offset)| self.place(number, offset).map(drop))
    }

    /// A record has one offset and an offset has one record, for every observer.
    fn place(&mut self, number: usize, offset: i64) -> Result<Written> {
        let written = self.records.get_mut(number).context("no such record")?;
        let (partition, before) = (written.partition, written.offset.replace(offset));
        ensure!(
            before.is_none_or(|before| before == offset),
            "safety: the record at {partition}:{offset} was also at {before:?}"
        );
        let before = self.by_offset.insert((partition, offset), number);
        ensure!(
            before.is_none_or(|before| before == number),
            "safety: the record at {partition}:{offset} changed"
        );
        Ok(*written)
    }

    pub(crate) fn send_commit(&mut self, transaction: usize) {
        if let Some(transaction) = self.transactions.get_mut(transaction) {
            transaction.is_commit_sent = true;
        }
    }

    /// A transaction has one outcome for every observer, and commits only if its producer asked.
    pub(crate) fn decide(
        &mut self,
        number: usize,
        outcome: Outcome,
        evidence: std::fmt::Arguments<'_>,
    ) -> Result<()> {
        let transaction = self
            .transactions
            .get_mut(number)
            .context("no transaction")?;
        if let Some(before) = transaction.outcome.replace(outcome) {
            ensure!(
                before == outcome,
                "safety: transaction {number} was {before:?}, but {evidence}"
            );
        }
        ensure!(
            outcome == Outcome::Aborted || transaction.is_commit_sent,
            "safety: transaction {number} is open or abandoned, but {evidence}"
        );
        Ok(())
    }

    fn outcome(&self, written: &Written) -> Option<Outcome> {
        match written.transaction {
            Some(number) => self.transactions.get(number)?.outcome,
            None => Some(Outcome::Committed),
        }
    }

    /// Checks a fetched record, which the consumer either delivers or drops as aborted.
    pub(crate) fn read(
        &mut self,
        partition: TopicPartition,
        record: &Record,
        outcome: Outcome,
    ) -> Result<Content> {
        let offset = record.offset;
        let number = record.headers.first().and_then(|(_, number)| {
            let number = str::from_utf8(number.as_ref()?).ok()?.parse().ok()?;
            (number < self.records.len()).then_some(number)
        });
        let Some(number) = number else {
            bail!("safety: nobody wrote the record at {partition}:{offset}");
        };
        let written = self.place(number, offset)?;
        ensure!(
            written.partition == partition && written.record(number) == *record,
            "safety: the record at {partition}:{offset} changed"
        );
        if let Some(transaction) = written.transaction {
            let evidence = format_args!("{partition}:{offset} was read as {outcome:?}");
            self.decide(transaction, outcome, evidence)?;
        }
        Ok(written.content)
    }

    /// Whether a later record of the same key is committed, or may yet be.
    pub(crate) fn is_superseded(&self, partition: TopicPartition, key: i64, offset: i64) -> bool {
        let same_key = self.by_key.get(&(partition, key)).into_iter().flatten();
        same_key
            .rev()
            .filter_map(|number| self.records.get(*number))
            .filter(|other| self.outcome(other) != Some(Outcome::Aborted))
            .any(|other| other.offset.is_none_or(|other| other > offset))
    }

    /// Checks that a fetch was right to leave out the record at a known offset. Returns its content
    /// if it was committed, which means that compaction removed it.
    pub(crate) fn skip(
        &mut self,
        partition: TopicPartition,
        offset: i64,
    ) -> Result<Option<Content>> {
        let number = self.by_offset.get(&(partition, offset));
        let written = *number
            .and_then(|number| self.records.get(*number))
            .context("no such record")?;
        if let Some(transaction) = written.transaction.filter(|_| OUTPUTS.contains(&partition)) {
            let evidence = format_args!("{partition}:{offset} is missing");
            self.decide(transaction, Outcome::Aborted, evidence)?;
        }
        if self.outcome(&written) != Some(Outcome::Committed) {
            return Ok(None);
        }
        let key = written.content.key();
        if !self.is_superseded(partition, key, offset) {
            ensure!(
                written.content.is_tombstone(),
                "safety: the last value of key {key}, at {partition}:{offset}, is lost"
            );
            let age_ms = Turmoil.wall_ms().cast_signed() - written.timestamp_ms;
            ensure!(
                age_ms >= DELETE_RETENTION_MS || self.had_wrong_clock,
                "safety: the tombstone at {partition}:{offset} was dropped within {age_ms} ms"
            );
        }
        Ok(Some(written.content))
    }

    /// With all outcomes known, the output holds each input below the group's offset once.
    pub(crate) fn check_copies(&self, committed_offset: i64) -> Result<()> {
        let mut copies: Vec<_> = self
            .records
            .iter()
            .filter(|written| matches!(written.content, Content::Copy { .. }))
            .filter(|written| self.outcome(written) == Some(Outcome::Committed))
            .map(|written| written.content.key())
            .collect();
        copies.sort_unstable();
        ensure!(
            copies.iter().copied().eq(0..committed_offset),
            "safety: the committed offset is {committed_offset}, but the output has {copies:?}"
        );
        Ok(())
    }

    /// The outcomes so far, for the log.
    pub(crate) fn count(&self, outcome: Outcome) -> usize {
        let all = self.transactions.iter();
        all.filter(|other| other.outcome == Some(outcome)).count()
    }
}
