//! Offsets that commit with a transaction (KIP-98, KIP-447).
//!
//! 1. The **producer** sends offsets. Once its coordinator has named the transaction's number, the
//!    **group** stores them as pending, unless it has already ended that number.
//! 2. The transaction coordinator's marker makes them the committed offsets, or drops them.
//!
//! A consumer that requires stable offsets waits while a partition has pending ones.
//!
//! When memory is short, a group does not record the marker of a producer that it does not know. Such a
//! producer's offsets therefore need a token from before their verification, which that marker or a
//! load cancels.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse};
use rand::RngExt;
use sq_protocol::batch::Marker;

use super::context::{ITEM_BYTES, TopicPartition, wire};
use super::offsets::{Change, to_records};
use super::record::{Committed, Progress, Record, TransactionRecord};
use super::{Context, Groups, group_bytes};

/// How long an ended transaction's number is kept. Only a request in flight needs it.
const ENDED_RETENTION_MS: u64 = 3_600_000;

/// The `OffsetCommit` version whose membership rules apply.
const COMMIT_VERSION: i16 = 9;

/// Producer ids share this many tokens.
const TOKEN_SLOTS: i64 = 1_024;

/// A verified `TxnOffsetCommit`.
#[derive(Debug)]
pub struct TransactionalCommit {
    pub producer_id: i64,
    pub number: u32,
    pub request: OffsetCommitRequest,
    /// Whether the producer knows `STALE_MEMBER_EPOCH` and `GROUP_ID_NOT_FOUND` (KIP-1319).
    pub knows_group_errors: bool,
}

/// What one producer has in a group.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    progress: Progress,
    pending: BTreeMap<TopicPartition, Committed>,
    /// Whether offsets were accepted since the load. An entry that only a marker made may be older than
    /// an unrecorded marker.
    is_verified: bool,
}

impl Transaction {
    pub(super) fn bytes(&self) -> usize {
        ITEM_BYTES + self.pending.values().map(Committed::bytes).sum::<usize>()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn to_records(&self, id: &str, producer_id: i64) -> Vec<Record> {
        let pending = self
            .pending
            .iter()
            .map(|(key, offset)| (*key, Some(offset.clone())));
        records(id, producer_id, Some(self.progress), pending)
    }
}

/// At least one record.
fn records(
    id: &str,
    producer_id: i64,
    progress: Option<Progress>,
    pending: impl IntoIterator<Item = Change>,
) -> Vec<Record> {
    let mut records: Vec<_> = to_records(id, pending.into_iter()).collect();
    records.resize(records.len().max(1), Record::new(id));
    for record in &mut records {
        record.transaction = Some(TransactionRecord {
            producer_id,
            progress,
            pending: std::mem::take(&mut record.offsets),
        });
    }
    records
}

impl Groups {
    pub(super) fn apply_transaction(&mut self, id: &str, record: TransactionRecord) {
        let all = &mut self.get_or_create(id).transactions;
        let old = all.remove(&record.producer_id);
        let (before, mut after) = (old.as_ref().map_or(0, Transaction::bytes), 0);
        if let Some(progress) = record.progress {
            let continues =
                |old: &Transaction| old.progress.number == progress.number && !progress.is_ended;
            let is_verified = old.as_ref().is_some_and(|old| old.is_verified);
            let mut pending = old.filter(continues).unwrap_or_default().pending;
            for offset in record.pending {
                let key = (offset.topic.into(), offset.partition);
                match offset.committed {
                    Some(committed) => pending.insert(key, committed),
                    None => pending.remove(&key),
                };
            }
            let transaction = Transaction {
                progress,
                pending,
                is_verified,
            };
            after = transaction.bytes();
            all.insert(record.producer_id, transaction);
        }
        self.resize(id, before, after);
    }

    /// Drops all pending offsets. After a replay with gaps, their markers may never come.
    pub fn clear_pending_offsets(&mut self) {
        for group in self.by_id.values_mut() {
            let all = group.transactions.values_mut();
            let pending = all.flat_map(|transaction| std::mem::take(&mut transaction.pending));
            let freed: usize = pending.map(|(_, offset)| offset.bytes()).sum();
            group.charge.resize(group.charge.bytes() - freed);
            self.bytes -= freed;
        }
    }

    fn write_all(&mut self, cx: &mut Context<'_>, records: Vec<Record>) {
        for record in records {
            self.replay(record.clone());
            cx.effects.records.push(record);
        }
    }

    fn transactions(&self, id: &str) -> impl Iterator<Item = (&i64, &Transaction)> {
        self.by_id
            .get(id)
            .into_iter()
            .flat_map(|group| &group.transactions)
    }

    fn transaction(&self, id: &str, producer_id: i64) -> Option<&Transaction> {
        self.by_id.get(id)?.transactions.get(&producer_id)
    }

    /// Whether the group has ended this transaction, or seen a later one.
    fn is_past(&self, id: &str, producer_id: i64, number: u32) -> bool {
        self.transaction(id, producer_id)
            .is_some_and(|Transaction { progress, .. }| {
                let is_open = progress.number == number && !progress.is_ended;
                !is_open && !Marker::is_later(number, progress.number)
            })
    }

    /// Whether a transaction has involved the group lately.
    pub fn is_transactional(&self, id: &str) -> bool {
        self.transactions(id).next().is_some()
    }

    pub(super) fn has_pending_offsets(&self, id: &str) -> bool {
        self.transactions(id)
            .any(|(_, transaction)| transaction.has_pending())
    }

    /// The memory that a producer's first record in a group takes.
    fn entry_growth(&self, id: &str, producer_id: i64) -> usize {
        match self.by_id.get(id) {
            Some(group) if group.transactions.contains_key(&producer_id) => 0,
            Some(_) => ITEM_BYTES,
            None => ITEM_BYTES + group_bytes(id),
        }
    }

    /// The memory that pending offsets take. A partition's only one counts as replacing its committed
    /// offset, so that running applications go on when the memory is used up.
    fn pending_growth(
        &self,
        id: &str,
        producer_id: i64,
        offsets: &BTreeMap<TopicPartition, Committed>,
    ) -> usize {
        let own = self.transaction(id, producer_id);
        let replaced = offsets.keys().filter_map(|key| {
            if self
                .transactions(id)
                .any(|(_, t)| t.pending.contains_key(key))
            {
                own?.pending.get(key)
            } else {
                self.by_id.get(id)?.offsets.get(key)
            }
        });
        let freed: usize = replaced.map(Committed::bytes).sum();
        let needed: usize = offsets.values().map(Committed::bytes).sum();
        self.entry_growth(id, producer_id) + needed.saturating_sub(freed)
    }

    /// Checks that no unrecorded marker can have overtaken a producer's verification. Otherwise it must be
    /// verified again, and return with the token in the error.
    pub fn check_commit_token(
        &mut self,
        cx: &mut Context<'_>,
        commit: &TransactionalCommit,
        token: Option<u64>,
    ) -> Result<(), u64> {
        let (id, producer_id) = (&commit.request.group_id, commit.producer_id);
        if token.is_none()
            && self
                .transaction(id, producer_id)
                .is_some_and(|t| t.is_verified)
        {
            return Ok(());
        }
        let slot = self.commit_tokens.entry(producer_id % TOKEN_SLOTS);
        let current = *slot.or_insert_with(|| cx.rng.random());
        (token == Some(current)).then_some(()).ok_or(current)
    }

    pub fn commit_in_transaction(
        &mut self,
        cx: &mut Context<'_>,
        commit: &TransactionalCommit,
    ) -> OffsetCommitResponse {
        let (request, id) = (&commit.request, &commit.request.group_id);
        self.commit_with(cx, request, |groups, cx, offsets| {
            if groups
                .membership(id)
                .is_some_and(|members| members.is_share())
            {
                return Err(ResponseError::GroupIdNotFound);
            }
            // Producers before KIP-447, and those without a consumer, name no member.
            if request.generation_id_or_member_epoch >= 0
                || !request.member_id.is_empty()
                || request.group_instance_id.is_some()
            {
                match groups.check_committer(cx, COMMIT_VERSION, request, &offsets) {
                    Ok(()) | Err(ResponseError::RebalanceInProgress) => {}
                    Err(ResponseError::StaleMemberEpoch | ResponseError::GroupIdNotFound)
                        if !commit.knows_group_errors =>
                    {
                        return Err(ResponseError::IllegalGeneration);
                    }
                    Err(error) => return Err(error),
                }
            }
            if groups.is_past(id, commit.producer_id, commit.number) {
                // The marker came first. The retry is verified again, and gets the final answer.
                return Err(ResponseError::CoordinatorLoadInProgress);
            }
            if groups.pending_growth(id, commit.producer_id, &offsets) > cx.free_bytes {
                return Err(ResponseError::InvalidCommitOffsetSize);
            }
            let pending: Vec<_> = offsets
                .into_iter()
                .map(|(key, mut offset)| {
                    let others = groups
                        .transactions(id)
                        .filter_map(|(_, t)| t.pending.get(&key));
                    let orders = others.map(|other| other.pending_order.saturating_add(1));
                    offset.pending_order = orders.max().unwrap_or(0);
                    (key, Some(offset))
                })
                .collect();
            let progress = Progress {
                number: commit.number,
                is_ended: false,
                updated_ms: cx.wall_ms,
            };
            groups.write_all(cx, records(id, commit.producer_id, Some(progress), pending));
            if let Some(group) = groups.by_id.get_mut(id.as_str())
                && let Some(open) = group.transactions.get_mut(&commit.producer_id)
            {
                open.is_verified = true;
            }
            Ok(())
        })
    }

    /// Applies a transaction's marker, unless it is a repeat. It was decided after the backup's `cut` began.
    pub fn end_transaction(&mut self, cx: &mut Context<'_>, id: &str, marker: Marker, cut: u64) {
        let producer_id = marker.producer_id;
        let Some(number) = marker.number.filter(|n| !self.is_past(id, producer_id, *n)) else {
            return;
        };
        // An older coordinator has no tokens, so the number is recorded while half of the memory is free.
        let spare_bytes = cx.free_bytes.saturating_sub(cx.config.memory_bytes / 2);
        if self.entry_growth(id, producer_id) > spare_bytes {
            self.commit_tokens.remove(&(producer_id % TOKEN_SLOTS));
            return;
        }
        let open = self.transaction(id, producer_id);
        if let Some(open) = open.filter(|open| marker.is_commit && open.progress.number == number) {
            // Written before the end, so that a crash in between repeats them.
            let offsets = open.pending.clone();
            let keys: Vec<_> = offsets
                .iter()
                .map(|(key, o)| (*key, o.pending_order))
                .collect();
            let changes = offsets.into_iter().map(|(key, o)| (key, Some(o)));
            self.write_offsets_after(cx, id, changes, Some(cut));
            self.supersede(cx, id, &keys);
        }
        let progress = Progress {
            number,
            is_ended: true,
            updated_ms: cx.wall_ms,
        };
        self.write_all(cx, records(id, producer_id, Some(progress), []));
    }

    /// Drops each partition's pending offsets that come before the given order.
    pub(super) fn supersede(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        keys: &[(TopicPartition, u32)],
    ) {
        let mut changes = Vec::new();
        for (producer_id, open) in self.transactions(id).filter(|(_, t)| t.has_pending()) {
            let is_older = |(key, order): &&(_, u32)| {
                open.pending
                    .get(key)
                    .is_some_and(|offset| offset.pending_order < *order)
            };
            let older: Vec<_> = keys
                .iter()
                .filter(is_older)
                .map(|(key, _)| (*key, None))
                .collect();
            if !older.is_empty() {
                changes.extend(records(id, *producer_id, Some(open.progress), older));
            }
        }
        self.write_all(cx, changes);
    }

    pub(super) fn expire_transactions(&mut self, cx: &mut Context<'_>, id: &str) {
        let expired = self.transactions(id).filter(|(_, transaction)| {
            let idle_ms = cx.expiry_ms.saturating_sub(transaction.progress.updated_ms);
            !transaction.has_pending() && idle_ms >= ENDED_RETENTION_MS
        });
        let removals = expired.flat_map(|(producer_id, _)| records(id, *producer_id, None, []));
        let removals = removals.collect();
        self.write_all(cx, removals);
    }

    /// Like [`fetch_offsets`](Self::fetch_offsets), with an error for each pending partition.
    pub fn fetch_stable_offsets(
        &self,
        cx: &Context<'_>,
        request: &OffsetFetchRequestGroup,
    ) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
        let mut topics = self.fetch_offsets(cx, request)?;
        let mut unstable = BTreeMap::<&str, BTreeMap<_, _>>::new();
        for (topic, index) in self
            .transactions(&request.group_id)
            .flat_map(|(_, t)| t.pending.keys())
        {
            let error = OffsetFetchResponsePartitions::default()
                .with_partition_index(*index)
                .with_committed_offset(-1)
                .with_error_code(ResponseError::UnstableOffsetCommit.code());
            if let Some(topic) = cx.topics.with_id(*topic) {
                unstable
                    .entry(topic.name)
                    .or_default()
                    .insert(*index, error);
            }
        }
        for topic in &mut topics {
            let Some(errors) = unstable.get(topic.name.as_str()) else {
                continue;
            };
            for partition in &mut topic.partitions {
                if let Some(error) = errors.get(&partition.partition_index) {
                    partition.clone_from(error);
                }
            }
        }
        if request.topics.is_none() {
            add_first_commits(cx, &mut topics, unstable);
        }
        Ok(topics)
    }
}

/// Lists the unstable partitions that have no committed offset yet.
fn add_first_commits(
    cx: &Context<'_>,
    topics: &mut Vec<OffsetFetchResponseTopics>,
    mut unstable: BTreeMap<&str, BTreeMap<i32, OffsetFetchResponsePartitions>>,
) {
    for topic in topics.iter_mut() {
        let mut errors = unstable.remove(topic.name.as_str()).unwrap_or_default();
        for partition in &topic.partitions {
            errors.remove(&partition.partition_index);
        }
        topic.partitions.extend(errors.into_values());
    }
    topics.extend(unstable.into_iter().map(|(name, errors)| {
        OffsetFetchResponseTopics::default()
            .with_name(wire(name).into())
            .with_topic_id(cx.topics.named(name).map_or_default(|t| t.id))
            .with_partitions(errors.into_values().collect())
    }));
}
