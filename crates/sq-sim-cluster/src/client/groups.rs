//! The requests of a consumer that is the only member of its group, and that knows leader epochs (KIP-320).

use anyhow::{Context, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::StrBytes;
use sq_client::request::{self, Isolation};

use super::{Client, TopicPartition, check};

/// Longer than an outage, so that no timeout removes the member.
const SESSION_MS: i32 = 60_000;
const REBALANCE_MS: i32 = 1_000;

pub(crate) struct Member {
    pub(crate) group: &'static str,
    pub(crate) partition: TopicPartition,
    pub(crate) is_classic: bool,
    id: StrBytes,
    /// Its epoch or generation; 0 until it has joined.
    pub(crate) epoch: i32,
    owned: Vec<kafka::consumer_group_heartbeat_request::TopicPartitions>,
}

/// The next offset to read, and the leader epoch of the record before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) offset: i64,
    pub(crate) epoch: i32,
}

impl Member {
    pub(crate) fn new(group: &'static str, partition: TopicPartition, is_classic: bool) -> Self {
        Self {
            group,
            partition,
            is_classic,
            id: if is_classic { "" } else { group }.into(),
            epoch: 0,
            owned: Vec::new(),
        }
    }

    fn group_id(&self) -> kafka::GroupId {
        StrBytes::from_static_str(self.group).into()
    }

    /// Makes it join again after an error that asks for that.
    fn check(&mut self, error_code: i16) -> Result<()> {
        use ResponseError as E;
        match E::try_from_code(error_code) {
            Some(E::UnknownMemberId | E::GroupIdNotFound | E::FencedMemberEpoch) => {
                *self = Self::new(self.group, self.partition, self.is_classic);
            }
            Some(E::IllegalGeneration | E::RebalanceInProgress) => self.epoch = 0,
            _ => {}
        }
        check(error_code)
    }
}

impl Client {
    /// Also joins the group.
    pub(crate) async fn heartbeat(&mut self, member: &mut Member) -> Result<()> {
        if !member.is_classic {
            return self.consumer_heartbeat(member).await;
        } else if member.epoch == 0 {
            return self.join(member).await;
        }
        let request = kafka::HeartbeatRequest::default()
            .with_group_id(member.group_id())
            .with_member_id(member.id.clone())
            .with_generation_id(member.epoch);
        member.check(self.call(3, request).await?.error_code)
    }

    async fn join(&mut self, member: &mut Member) -> Result<()> {
        let topic = member.partition.topic;
        let length = u16::try_from(topic.len())?.to_be_bytes();
        let subscription = [&[0, 0, 0, 0, 0, 1][..], &length, topic.as_bytes()].concat();
        let protocol = kafka::join_group_request::JoinGroupRequestProtocol::default()
            .with_name("range".into())
            .with_metadata(subscription.into());
        let request = kafka::JoinGroupRequest::default()
            .with_group_id(member.group_id())
            .with_member_id(member.id.clone())
            .with_session_timeout_ms(SESSION_MS)
            .with_rebalance_timeout_ms(REBALANCE_MS)
            .with_protocol_type("consumer".into())
            .with_protocols(vec![protocol]);
        let joined = self.call(4, request).await?;
        if joined.error_code == ResponseError::MemberIdRequired.code() {
            member.id = joined.member_id;
        }
        member.check(joined.error_code)?;
        let request = kafka::SyncGroupRequest::default()
            .with_group_id(member.group_id())
            .with_member_id(member.id.clone())
            .with_generation_id(joined.generation_id);
        member.check(self.call(3, request).await?.error_code)?;
        member.epoch = joined.generation_id;
        Ok(())
    }

    async fn consumer_heartbeat(&mut self, member: &mut Member) -> Result<()> {
        let request = kafka::ConsumerGroupHeartbeatRequest::default()
            .with_group_id(member.group_id())
            .with_member_id(member.id.clone())
            .with_member_epoch(member.epoch)
            .with_rebalance_timeout_ms(SESSION_MS)
            .with_subscribed_topic_names(Some(vec![member.partition.name()]))
            .with_topic_partitions(Some(member.owned.clone()));
        let response = self.call(1, request).await?;
        member.check(response.error_code)?;
        member.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let owned = assignment.topic_partitions.into_iter().map(|topic| {
                kafka::consumer_group_heartbeat_request::TopicPartitions::default()
                    .with_topic_id(topic.topic_id)
                    .with_partitions(topic.partitions)
            });
            member.owned = owned.collect();
        }
        Ok(())
    }

    pub(crate) async fn commit_as(
        &mut self,
        member: &mut Member,
        position: Position,
    ) -> Result<()> {
        use kafka::offset_commit_request::{
            OffsetCommitRequestPartition, OffsetCommitRequestTopic,
        };
        let partition = OffsetCommitRequestPartition::default()
            .with_committed_offset(position.offset)
            .with_committed_leader_epoch(position.epoch);
        let topic = OffsetCommitRequestTopic::default()
            .with_name(member.partition.name())
            .with_partitions(vec![partition]);
        let request = kafka::OffsetCommitRequest::default()
            .with_group_id(member.group_id())
            .with_member_id(member.id.clone())
            .with_generation_id_or_member_epoch(member.epoch)
            .with_topics(vec![topic]);
        let response = self.call(9, request).await?;
        let answer = response.topics.first().and_then(|t| t.partitions.first());
        member.check(answer.context("no partition")?.error_code)
    }

    /// The offset is -1 if the group has none.
    pub(crate) async fn committed_position(&mut self, member: &Member) -> Result<Position> {
        let topic = kafka::offset_fetch_request::OffsetFetchRequestTopic::default()
            .with_name(member.partition.name())
            .with_partition_indexes(vec![0]);
        let request = kafka::OffsetFetchRequest::default()
            .with_group_id(member.group_id())
            .with_topics(Some(vec![topic]));
        let response = self.call(5, request).await?;
        check(response.error_code)?;
        let answer = response.topics.first().and_then(|t| t.partitions.first());
        let answer = answer.context("no partition")?;
        Ok(Position {
            offset: answer.committed_offset,
            epoch: answer.committed_leader_epoch,
        })
    }

    pub(crate) async fn leader_epoch(&mut self, partition: TopicPartition) -> Result<i32> {
        let topic = kafka::metadata_request::MetadataRequestTopic::default()
            .with_name(Some(partition.name()));
        let request = kafka::MetadataRequest::default()
            .with_topics(Some(vec![topic]))
            .with_allow_auto_topic_creation(false);
        let response = self.call(7, request).await?;
        let answer = response.topics.first().and_then(|t| t.partitions.first());
        Ok(answer.context("no partition")?.leader_epoch)
    }

    /// Where the leader of `current` ends the epoch of a position.
    pub(crate) async fn validate(
        &mut self,
        partition: TopicPartition,
        current: i32,
        position: Position,
    ) -> Result<i64> {
        use kafka::offset_for_leader_epoch_request::{
            OffsetForLeaderPartition, OffsetForLeaderTopic,
        };
        let asked = OffsetForLeaderPartition::default()
            .with_current_leader_epoch(current)
            .with_leader_epoch(position.epoch);
        let topic = OffsetForLeaderTopic::default()
            .with_topic(partition.name())
            .with_partitions(vec![asked]);
        let request = kafka::OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
        let response = self.call(3, request).await?;
        let answer = response.topics.first().and_then(|t| t.partitions.first());
        let answer = answer.context("no partition")?;
        check(answer.error_code).map(|()| answer.end_offset)
    }

    /// Fetches from the leader of `current`.
    pub(crate) async fn fetch_in(
        &mut self,
        partition: TopicPartition,
        current: i32,
        offset: i64,
    ) -> Result<kafka::fetch_response::PartitionData> {
        let offsets = [(partition.index, offset)];
        let mut request = request::fetch(partition.topic, offsets, 1024, Isolation::ReadCommitted)
            .with_max_wait_ms(50);
        for wanted in request.topics.iter_mut().flat_map(|t| &mut t.partitions) {
            wanted.current_leader_epoch = current;
        }
        let mut response = self.call(11, request).await?;
        let answer = response
            .responses
            .pop()
            .and_then(|mut t| t.partitions.pop());
        let answer = answer.context("no partition")?;
        check(answer.error_code).map(|()| answer)
    }
}
