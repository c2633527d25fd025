//! A harness that drives [`Groups`] with a manual clock and keeps its log in memory.

mod classic;
mod consumer;
mod lag;
mod large;
mod memory;
mod migration;
mod mirror;
mod missed;
mod offsets;
mod patterns;
mod properties;
mod returns;
mod share;
mod transactions;
mod undo;

use std::collections::BTreeMap;

use kafka_protocol::ResponseError as E;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest as Beat, ConsumerGroupHeartbeatResponse, HeartbeatRequest,
    JoinGroupRequest, JoinGroupResponse, OffsetCommitRequest, SyncGroupRequest, SyncGroupResponse,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_config::GroupConfig;
use uuid::Uuid;

use super::context::{TopicPartition, wire};
use super::testing::*;
use super::{Client, Context, Effects, Groups, MatchJob, Matches, Record, Ticket, TopicInfo};
use crate::pattern::Pattern;

const UNDO_WINDOW_MS: u64 = 3_600_000;
const ALL: [TopicPartition; 4] = [(T, 0), (T, 1), (T, 2), (T, 3)];

/// Requests go to the group `g`.
struct World {
    groups: Groups,
    config: GroupConfig,
    topics: Vec<TopicInfo<'static>>,
    topics_version: u64,
    last_return: u64,
    now_ms: u64,
    finishing_bytes: usize,
    rng: StdRng,
    log: Vec<Vec<u8>>,
    tickets: Ticket,
    joins: BTreeMap<Ticket, JoinGroupResponse>,
    syncs: BTreeMap<Ticket, SyncGroupResponse>,
    match_jobs: Vec<MatchJob>,
}

impl World {
    fn new() -> Self {
        Self {
            groups: Groups::default(),
            config: GroupConfig::default(),
            topics: topics(),
            topics_version: 0,
            last_return: 0,
            now_ms: 0,
            finishing_bytes: 0,
            rng: StdRng::seed_from_u64(1),
            log: Vec::new(),
            tickets: 0,
            joins: BTreeMap::new(),
            syncs: BTreeMap::new(),
            match_jobs: Vec::new(),
        }
    }

    fn run<R>(&mut self, step: impl FnOnce(&mut Groups, &mut Context<'_>) -> R) -> R {
        let mut cx = Context {
            config: &self.config,
            config_of: &|_| self.config.clone(),
            now_ms: self.now_ms,
            wall_ms: self.now_ms,
            expiry_ms: self.now_ms,
            undo_window_ms: UNDO_WINDOW_MS,
            topics: &returns::WithReturn(&self.topics, self.last_return),
            topics_version: self.topics_version,
            free_bytes: self.config.memory_bytes.saturating_sub(self.groups.bytes()),
            finishing_bytes: self.finishing_bytes,
            rng: &mut self.rng,
            effects: Effects::default(),
        };
        let output = step(&mut self.groups, &mut cx);
        self.log
            .extend(cx.effects.records.iter().map(Record::to_value));
        for (ticket, response) in cx.effects.joins {
            assert!(self.joins.insert(ticket, response).is_none());
        }
        for (ticket, response) in cx.effects.syncs {
            assert!(self.syncs.insert(ticket, response).is_none());
        }
        let charges = self.groups.by_id.values().map(|g| g.charge.bytes());
        assert_eq!(charges.sum::<usize>(), self.groups.bytes());
        self.match_jobs.extend(cx.effects.matches);
        output
    }

    /// Topic ids ascend, so they serve as the matcher's numbers.
    fn matches(&self, pattern: &str, from: u64) -> Result<Matches, String> {
        let mut pattern = Pattern::compile(pattern).map_err(|error| error.to_string())?;
        let mut matches = Matches::none_from(from);
        for topic in self.topics.iter().filter(|t| t.id.as_u64_pair().1 >= from) {
            matches
                .topics
                .extend(pattern.is_match(topic.name).then_some(topic.id));
            matches.next_number = topic.id.as_u64_pair().1 + 1;
        }
        Ok(matches)
    }

    fn finish_match_jobs(&mut self) {
        while let Some(job) = self.match_jobs.pop() {
            let matches = self.matches(&job.pattern, job.from);
            let matches = matches.unwrap_or(Matches::none_from(u64::MAX));
            self.run(|groups, cx| groups.finish_match_job(cx, &job, &matches));
        }
    }

    fn create_topic(&mut self, name: &'static str, partitions: i32) -> Uuid {
        let id = Uuid::from_u128(self.topics.last().unwrap().id.as_u128() + 1);
        self.topics.push(TopicInfo {
            id,
            name,
            partitions,
        });
        self.topics_version += 1;
        id
    }

    fn pass(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while self.groups.deadline_ms() <= end {
            self.now_ms = self.now_ms.max(self.groups.deadline_ms());
            self.run(Groups::expire);
            assert!(self.groups.deadline_ms() > self.now_ms, "a timer spins");
        }
        self.now_ms = end;
    }

    fn reload(&mut self) {
        self.groups = Groups::default();
        self.match_jobs.clear();
        for value in &self.log {
            self.groups.replay(Record::from_value(value).unwrap());
        }
        self.run(Groups::resume);
    }

    fn state(&self) -> &str {
        self.groups
            .by_id
            .get("g")
            .map_or("Dead", |group| group.membership.state_name())
    }

    fn join(&mut self, version: i16, request: &JoinGroupRequest) -> Ticket {
        self.tickets += 1;
        let (ticket, client) = (
            self.tickets,
            Client {
                version,
                ..Client::default()
            },
        );
        self.run(|groups, cx| groups.join(cx, ticket, &client, request));
        ticket
    }

    fn join_now(&mut self, version: i16, request: &JoinGroupRequest) -> JoinGroupResponse {
        let ticket = self.join(version, request);
        self.joins[&ticket].clone()
    }

    /// A leader assigns each member its own id.
    fn sync(&mut self, joined: &JoinGroupResponse) -> Ticket {
        let assignments = joined.members.iter().map(|member| {
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(member.member_id.clone().into_bytes())
        });
        let request = SyncGroupRequest::default()
            .with_group_id(wire("g").into())
            .with_member_id(joined.member_id.clone())
            .with_generation_id(joined.generation_id)
            .with_assignments(assignments.collect());
        self.tickets += 1;
        let ticket = self.tickets;
        self.run(|groups, cx| groups.sync(cx, ticket, &request));
        ticket
    }

    /// Runs a join phase. The first member leads.
    fn joined<const N: usize>(
        &mut self,
        requests: [JoinGroupRequest; N],
    ) -> [JoinGroupResponse; N] {
        let tickets = requests.map(|request| self.join(3, &request));
        self.pass(self.config.initial_rebalance_delay_ms);
        tickets.map(|ticket| self.joins[&ticket].clone())
    }

    fn stable<const N: usize>(
        &mut self,
        requests: [JoinGroupRequest; N],
    ) -> [JoinGroupResponse; N] {
        let members = self.joined(requests);
        for member in &members {
            self.sync(member);
        }
        assert_eq!(self.state(), "Stable");
        members
    }

    fn heartbeat(
        &mut self,
        member: &JoinGroupResponse,
        instance_id: Option<&str>,
    ) -> Result<(), E> {
        let request = HeartbeatRequest::default()
            .with_group_id(wire("g").into())
            .with_member_id(member.member_id.clone())
            .with_group_instance_id(instance_id.map(wire))
            .with_generation_id(member.generation_id);
        self.run(|groups, cx| groups.heartbeat(cx, &request))
    }

    fn leave(&mut self, id: &str, instance_id: Option<&str>) -> Result<(), E> {
        self.run(|groups, cx| groups.leave(cx, "g", [(id, instance_id)].into_iter()))?[0]
    }

    fn beat(&mut self, request: &Beat) -> Result<ConsumerGroupHeartbeatResponse, E> {
        let client = Client {
            version: 1,
            ..Client::default()
        };
        let pattern = request.subscribed_topic_regex.as_deref();
        let pattern = pattern
            .filter(|text| !text.is_empty())
            .map(|text| self.matches(text, 0));
        self.run(|groups, cx| groups.consumer_heartbeat(cx, &client, request, &pattern))
            .map_err(|error| error.0)
    }

    fn commit(&mut self, request: &OffsetCommitRequest) -> Result<(), E> {
        let response = self.run(|groups, cx| groups.commit(cx, 9, request));
        E::try_from_code(response.topics[0].partitions[0].error_code).map_or(Ok(()), Err)
    }

    fn commit_as(&mut self, id: &str, epoch: i32, partition: i32) -> Result<(), E> {
        self.commit(
            &commit("t", partition, 1)
                .with_member_id(wire(id))
                .with_generation_id_or_member_epoch(epoch),
        )
    }

    fn offsets(&mut self) -> Vec<i64> {
        self.run(|groups, cx| all_offsets(groups, cx, "g"))
    }
}
