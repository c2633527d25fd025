//! Committing, fetching, deleting and expiring offsets.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest};
use sq_config::GroupConfig;
use sq_protocol::admin::undo::Cause;
use uuid::Uuid;

use super::context::{
    Catalog, Context, ITEM_BYTES, MAX_ID_BYTES, TopicInfo, TopicPartition, error_code, wire,
};
use super::embedded::CONSUMER;
use super::record::{Committed, OffsetRecord, Record};
use super::requests::check_group_id;
use super::transactions::Transaction;
use super::undo::Committer;
use super::{Group, Groups, Membership, group_bytes};

/// Keeps a record within the log's batch size even if every offset has the largest metadata.
pub(super) const OFFSETS_PER_RECORD: usize = 1_000;

/// The first `OffsetCommit` version that can report `GROUP_ID_NOT_FOUND`.
const GROUP_NOT_FOUND_VERSION: i16 = 9;

/// A new offset for a partition, or `None` to delete it.
pub(super) type Change = (TopicPartition, Option<Committed>);

pub(super) fn check_interval_ms(config: &GroupConfig) -> u64 {
    config.offsets_retention_ms.clamp(100, 600_000)
}

pub(super) fn to_records(
    id: &str,
    changes: impl Iterator<Item = Change>,
) -> impl Iterator<Item = Record> {
    let mut changes = changes.map(|((topic, partition), committed)| OffsetRecord {
        topic: topic.into(),
        partition,
        committed,
    });
    std::iter::from_fn(move || {
        let offsets: Vec<_> = changes.by_ref().take(OFFSETS_PER_RECORD).collect();
        (!offsets.is_empty()).then(|| Record {
            offsets,
            ..Record::new(id)
        })
    })
}

/// Builds a response. `results` gives, for a topic of the request, the result of each of its partitions.
fn commit_response<R: Fn(&OffsetCommitRequestPartition) -> Result<(), ResponseError>>(
    request: &OffsetCommitRequest,
    results: impl Fn(&OffsetCommitRequestTopic) -> R,
) -> OffsetCommitResponse {
    let topics = request.topics.iter().filter(|t| !t.partitions.is_empty());
    let topics = topics.map(|topic| {
        let result = results(topic);
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error_code(result(partition)))
        });
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_topic_id(topic.topic_id)
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

/// A response with the same error for every partition.
pub fn failed_commit(request: &OffsetCommitRequest, error: ResponseError) -> OffsetCommitResponse {
    commit_response(request, |_| |_: &_| Err(error))
}

/// `id` is nil unless the request has topic ids. A recreated topic has the name, but not the id.
fn find<'a>(catalog: &'a dyn Catalog, name: &str, id: Uuid) -> Option<TopicInfo<'a>> {
    catalog
        .named(name)
        .filter(|topic| id.is_nil() || topic.id == id)
}

fn locate(topic: Option<&TopicInfo<'_>>, index: i32) -> Result<TopicPartition, ResponseError> {
    let topic = topic.filter(|topic| (0..topic.partitions).contains(&index));
    Ok((
        topic.ok_or(ResponseError::UnknownTopicOrPartition)?.id,
        index,
    ))
}

fn metadata<'a>(
    config: &GroupConfig,
    partition: &'a OffsetCommitRequestPartition,
) -> Result<&'a str, ResponseError> {
    let metadata = partition.committed_metadata.as_deref().unwrap_or_default();
    let fits = metadata.len() <= config.offset_metadata_max_bytes;
    fits.then_some(metadata)
        .ok_or(ResponseError::OffsetMetadataTooLarge)
}

fn fetched(index: i32, committed: Option<&Committed>) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions::default()
        .with_partition_index(index)
        .with_committed_offset(committed.map_or(-1, |c| c.offset))
        .with_committed_leader_epoch(committed.map_or(-1, |c| c.leader_epoch))
        .with_metadata(Some(wire(committed.map_or("", |c| &c.metadata))))
}

impl Committed {
    pub(super) fn bytes(&self) -> usize {
        let at_cuts = self.at_cuts.iter();
        let at_cuts = at_cuts.map(|at| size_of_val(at) + at.metadata.len());
        let missed = self
            .missed
            .as_ref()
            .map_or(0, |missed| ITEM_BYTES + size_of_val(&*missed.runs));
        2 * ITEM_BYTES + self.metadata.len() + at_cuts.sum::<usize>() + missed
    }
}

impl Groups {
    pub(super) fn apply_offset(&mut self, id: &str, record: OffsetRecord) {
        let key = (record.topic.into(), record.partition);
        let after = record.committed.as_ref().map_or(0, Committed::bytes);
        let old = match record.committed {
            Some(committed) => {
                // `get_or_create` copies the id, and this runs for each partition of a commit.
                let group = match self.by_id.get_mut(id) {
                    Some(group) => group,
                    None => self.get_or_create(id),
                };
                group.unused_since_ms = None;
                group.offsets.insert(key, committed)
            }
            None => self
                .by_id
                .get_mut(id)
                .and_then(|group| group.offsets.remove(&key)),
        };
        self.resize(id, old.as_ref().map_or(0, Committed::bytes), after);
    }

    pub(super) fn write_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        changes: impl IntoIterator<Item = Change>,
    ) {
        self.write_offsets_after(cx, id, changes, None);
    }

    /// With `cut`, the changes are those of a transaction that was decided after that cut of the backup began.
    pub(super) fn write_offsets_after(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        changes: impl IntoIterator<Item = Change>,
        cut: Option<u64>,
    ) {
        for mut record in to_records(id, changes.into_iter()) {
            let group = self.by_id.get(id);
            for offset in &mut record.offsets {
                let key = (offset.topic.into(), offset.partition);
                if let Some(new) = &mut offset.committed {
                    let old = group.and_then(|group| group.offsets.get(&key));
                    new.replace(old, cut);
                    old.inspect(|old| new.inherit_missed(old));
                }
            }
            for offset in record.offsets.iter().filter(|o| o.committed.is_some()) {
                self.followed.add(cx, offset.topic.into());
            }
            self.replay(record.clone());
            cx.effects.records.push(record);
        }
    }

    /// [`commit_by`](Self::commit_by) a client of which nothing is known.
    pub fn commit(
        &mut self,
        cx: &mut Context<'_>,
        version: i16,
        request: &OffsetCommitRequest,
    ) -> OffsetCommitResponse {
        let is_continuing = false;
        self.commit_by(cx, version, request, Committer::Unknown { is_continuing })
    }

    pub fn commit_by(
        &mut self,
        cx: &mut Context<'_>,
        version: i16,
        request: &OffsetCommitRequest,
        committer: Committer,
    ) -> OffsetCommitResponse {
        self.commit_with(cx, request, |groups, cx, mut offsets| {
            groups.check_committer(cx, version, request, &offsets)?;
            groups.check_memory(cx, &request.group_id, &offsets)?;
            if request.generation_id_or_member_epoch < 0 {
                groups.keep_replaced(cx, &request.group_id, &offsets, committer);
                for committed in offsets.values_mut() {
                    committed.is_without_membership = true;
                }
            }
            let keys: Vec<_> = offsets.keys().map(|key| (*key, u32::MAX)).collect();
            let changes = offsets.into_iter().map(|(key, offset)| (key, Some(offset)));
            groups.write_offsets(cx, &request.group_id, changes);
            groups.supersede(cx, &request.group_id, &keys);
            Ok(())
        })
    }

    /// Passes the valid offsets of a request to `store`, and builds the response.
    pub(super) fn commit_with(
        &mut self,
        cx: &mut Context<'_>,
        request: &OffsetCommitRequest,
        store: impl FnOnce(
            &mut Self,
            &mut Context<'_>,
            BTreeMap<TopicPartition, Committed>,
        ) -> Result<(), ResponseError>,
    ) -> OffsetCommitResponse {
        let mut offsets = BTreeMap::new();
        for topic in &request.topics {
            let found = find(cx.topics, &topic.name, topic.topic_id);
            offsets.extend(topic.partitions.iter().filter_map(|partition| {
                let committed = Committed {
                    offset: partition.committed_offset,
                    leader_epoch: partition.committed_leader_epoch,
                    metadata: metadata(cx.config, partition).ok()?.to_owned(),
                    timestamp_ms: cx.wall_ms,
                    retention_ms: u64::try_from(request.retention_time_ms).ok(),
                    pending_order: 0,
                    is_copied: false,
                    safe_offset: None,
                    is_without_membership: false,
                    missed: None,
                    at_cuts: Vec::new(),
                };
                Some((
                    locate(found.as_ref(), partition.partition_index).ok()?,
                    committed,
                ))
            }));
        }
        let checked = self.check_positions(cx, request, &offsets);
        let allowed = checked.and_then(|()| store(self, cx, offsets));
        let (catalog, config) = (cx.topics, cx.config);
        commit_response(request, |topic| {
            let found = find(catalog, &topic.name, topic.topic_id);
            move |partition: &OffsetCommitRequestPartition| {
                locate(found.as_ref(), partition.partition_index)?;
                allowed.and(metadata(config, partition).map(drop))
            }
        })
    }

    pub(super) fn check_committer(
        &mut self,
        cx: &mut Context<'_>,
        version: i16,
        request: &OffsetCommitRequest,
        offsets: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), ResponseError> {
        // Kafka lets old clients commit under the empty group id.
        if request.group_id.len() > MAX_ID_BYTES {
            return Err(ResponseError::InvalidGroupId);
        }
        let (member_id, epoch) = (&request.member_id, request.generation_id_or_member_epoch);
        if epoch >= 0 {
            cx.allow_finishing();
            self.check_not_handed_over(cx, &request.group_id, offsets.keys())?;
        }
        match self.membership(&request.group_id) {
            Some(Membership::Share(_)) => Err(ResponseError::GroupIdNotFound),
            // Admin clients and consumers that assign their own partitions are not members.
            None if epoch < 0 => Ok(()),
            Some(membership) if epoch < 0 && membership.is_empty() => Ok(()),
            None if version >= GROUP_NOT_FOUND_VERSION => Err(ResponseError::GroupIdNotFound),
            None => Err(ResponseError::IllegalGeneration),
            Some(Membership::Classic(group)) => group.check_commit(
                cx.now_ms,
                member_id,
                request.group_instance_id.as_deref(),
                epoch,
            ),
            Some(Membership::Consumer(group)) => {
                let instance_id = request.group_instance_id.as_deref();
                group.check_commit(
                    member_id,
                    instance_id,
                    epoch,
                    version,
                    offsets.keys().copied(),
                )
            }
        }
    }

    /// Only growth counts, so running consumers can still commit when the memory is used up.
    pub(super) fn check_memory(
        &self,
        cx: &Context<'_>,
        id: &str,
        offsets: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), ResponseError> {
        let group = self.by_id.get(id);
        let replaced = offsets.keys().filter_map(|key| group?.offsets.get(key));
        let freed: usize = replaced.map(Committed::bytes).sum();
        let needed: usize = offsets.values().map(Committed::bytes).sum();
        let needed = needed + group.map_or(group_bytes(id), |_| 0);
        if needed.saturating_sub(freed) > cx.free_bytes {
            return Err(ResponseError::InvalidCommitOffsetSize);
        }
        Ok(())
    }

    /// Returns the requested offsets, or all of them. A partition without one gets -1.
    pub fn fetch_offsets(
        &self,
        cx: &Context<'_>,
        request: &OffsetFetchRequestGroup,
    ) -> Result<Vec<OffsetFetchResponseTopics>, ResponseError> {
        let group = self.by_id.get(request.group_id.as_str());
        if let Some(Membership::Consumer(group)) = group.map(|group| &group.membership) {
            group.check_fetch(
                request.member_id.as_deref().unwrap_or_default(),
                request.member_epoch,
            )?;
        }
        let topic = |name: &str, id, mut partitions: Vec<OffsetFetchResponsePartitions>| {
            // The leader would not validate it. An absence that began before feature level 17 may cover too much.
            let found = find(cx.topics, name, id);
            for epoch in partitions.iter_mut().map(|p| &mut p.committed_leader_epoch) {
                if found.is_some_and(|topic| cx.topics.was_absent_in(topic.id, *epoch)) {
                    *epoch = -1;
                }
            }
            OffsetFetchResponseTopics::default()
                .with_name(wire(name).into())
                .with_topic_id(id)
                .with_partitions(partitions)
        };
        let Some(wanted) = &request.topics else {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            for ((id, index), committed) in group.iter().flat_map(|group| &group.offsets) {
                if let Some(topic) = cx.topics.with_id(*id) {
                    all.entry((topic.name, *id))
                        .or_default()
                        .push(fetched(*index, Some(committed)));
                }
            }
            return Ok(all
                .into_iter()
                .map(|((name, id), partitions)| topic(name, id, partitions))
                .collect());
        };
        // Repeating a partition must not multiply its metadata in the response.
        let mut seen = BTreeSet::new();
        let topics = wanted.iter().map(|wanted| {
            let id = find(cx.topics, &wanted.name, wanted.topic_id).map(|topic| topic.id);
            let committed = |index| group?.offsets.get(&(id?, index));
            let indexes = wanted.partition_indexes.iter().copied();
            let indexes =
                indexes.filter(|index| committed(*index).is_none() || seen.insert((id, *index)));
            topic(
                &wanted.name,
                wanted.topic_id,
                indexes
                    .map(|index| fetched(index, committed(index)))
                    .collect(),
            )
        });
        Ok(topics.collect())
    }

    /// Deletes offsets of topics that no member subscribes to (KIP-496).
    pub fn delete_offsets(
        &mut self,
        cx: &mut Context<'_>,
        request: &OffsetDeleteRequest,
    ) -> Result<Vec<OffsetDeleteResponseTopic>, ResponseError> {
        check_group_id(&request.group_id)?;
        self.expire_members(cx, &request.group_id);
        let membership = self
            .membership(&request.group_id)
            .filter(|membership| !membership.is_share())
            .ok_or(ResponseError::GroupIdNotFound)?;
        if !membership.is_empty() && membership.protocol_type() != CONSUMER {
            return Err(ResponseError::NonEmptyGroup);
        }
        let subscribed = membership.subscribed_topics(cx.topics);
        let mut changes = BTreeMap::new();
        let mut delete = |name: &str, index| {
            let key = locate(cx.topics.named(name).as_ref(), index)?;
            if subscribed
                .as_ref()
                .is_none_or(|topics| topics.contains(&key.0))
            {
                return Err(ResponseError::GroupSubscribedToTopic);
            }
            changes.insert(key, None);
            Ok(())
        };
        let topics = request.topics.iter().filter(|t| !t.partitions.is_empty());
        let topics = topics.map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| {
                OffsetDeleteResponsePartition::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(error_code(delete(&topic.name, partition.partition_index)))
            });
            OffsetDeleteResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        let topics = topics.collect();
        let keys: Vec<_> = changes.keys().map(|key| (*key, u32::MAX)).collect();
        let deleted = changes.keys().map(|key| (*key, None));
        self.keep_earlier(cx, &request.group_id, Cause::Deletion, deleted);
        self.write_offsets(cx, &request.group_id, changes);
        self.supersede(cx, &request.group_id, &keys);
        Ok(topics)
    }

    /// Removes expired offsets (KIP-211) and those of deleted topics, and the group once unused.
    pub(super) fn apply_retention(&mut self, cx: &mut Context<'_>, id: &str) {
        let Some(Group {
            membership,
            offsets,
            unused_since_ms,
            transactions,
            shares,
            ..
        }) = self.by_id.get_mut(id)
        else {
            return;
        };
        *unused_since_ms = (!membership.is_in_use()).then(|| unused_since_ms.unwrap_or(cx.now_ms));
        let unused_ms = unused_since_ms.map_or(0, |since_ms| cx.now_ms.saturating_sub(since_ms));
        let subscribed = membership.subscribed_topics(cx.topics);
        let idle_ms = |since_ms: u64| {
            let since_ms = since_ms.max(membership.empty_since_ms());
            cx.expiry_ms.saturating_sub(since_ms).max(unused_ms)
        };
        let has_pending = transactions.values().any(Transaction::has_pending);
        let expired = offsets.iter().filter(|((topic, _), committed)| {
            let retention_ms = committed
                .retention_ms
                .unwrap_or(cx.config.offsets_retention_ms);
            let is_unused = subscribed
                .as_ref()
                .is_some_and(|topics| !topics.contains(topic));
            match cx.topics.with_id(*topic) {
                Some(_) => {
                    is_unused && !has_pending && idle_ms(committed.timestamp_ms) >= retention_ms
                }
                None => !cx.topics.is_held(*topic),
            }
        });
        let changes: Vec<_> = expired.map(|(key, _)| (*key, None)).collect();
        let is_idle = !membership.is_in_use() && idle_ms(0) >= check_interval_ms(cx.config);
        if is_idle && changes.len() == offsets.len() && transactions.is_empty() && shares.is_empty()
        {
            self.remove_durably(cx, id);
        } else {
            self.write_offsets(cx, id, changes);
        }
    }
}
