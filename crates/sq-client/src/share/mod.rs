//! A member of a share group (KIP-932).
//!
//! 1. It sends a heartbeat when one is due, and learns its partitions and their leaders.
//! 2. It fetches from each leader in turn, in a [`ShareSession`] on a connection of its own.
//! 3. The acceptance of records leaves with the next request to their leader.

mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ShareFetchResponse, ShareGroupHeartbeatRequest};
use sq_config::HostPort;
use sq_protocol::share::{ACCEPT, RECORD_LIMIT};
use sq_sim::Instant;
use uuid::Uuid;

pub use session::{ShareSession, TopicPartition};

use crate::cluster::{ClusterClient, Route};
use crate::connection::Connection;
use crate::error::{TopicError, accepted, is_transient};
use crate::request::{text, topic_name};

/// The pause after a failure, and between the heartbeats of a member without partitions.
const BACKOFF: Duration = Duration::from_millis(100);

/// Records that are locked for this member.
#[derive(Debug)]
pub struct Locked {
    pub topic: String,
    pub partition: i32,
    /// Whole batches, which may have other records too.
    pub batches: Bytes,
    pub offsets: Vec<RangeInclusive<i64>>,
    topic_id: Uuid,
    leader: String,
}

#[derive(Debug)]
struct Leader {
    address: HostPort,
    partitions: BTreeSet<TopicPartition>,
    session: Option<(Connection, ShareSession)>,
}

#[derive(Debug)]
pub struct ShareConsumer {
    pub client: ClusterClient,
    heartbeat: ShareGroupHeartbeatRequest,
    topics: Vec<String>,
    heartbeat_at: Instant,
    assigned: BTreeSet<TopicPartition>,
    names: BTreeMap<Uuid, String>,
    /// By address.
    leaders: BTreeMap<String, Leader>,
    needs_metadata: bool,
    turn: usize,
    /// Since when every fetch has failed.
    failing_since: Option<Instant>,
    /// The acceptances that were confirmed, and those that were not. The latter may be delivered again.
    pub confirmed: u64,
    pub unconfirmed: u64,
}

impl ShareConsumer {
    /// `member_id` must be unique.
    pub fn new(client: ClusterClient, group_id: &str, member_id: &str, topics: &[String]) -> Self {
        Self {
            heartbeat: ShareGroupHeartbeatRequest::default()
                .with_group_id(text(group_id).into())
                .with_member_id(text(member_id)),
            heartbeat_at: client.dialer.clock.now(),
            client,
            topics: topics.to_vec(),
            assigned: BTreeSet::new(),
            names: BTreeMap::new(),
            leaders: BTreeMap::new(),
            needs_metadata: false,
            turn: 0,
            failing_since: None,
            confirmed: 0,
            unconfirmed: 0,
        }
    }

    /// The topic and index of each partition that it fetches.
    pub fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        let all = self.assigned.iter();
        all.filter_map(|(id, index)| Some((self.names.get(id)?.as_str(), *index)))
    }

    /// Also joins the group.
    async fn heartbeat_if_due(&mut self) -> Result<(), TopicError> {
        let clock = self.client.dialer.clock.clone();
        while clock.now() >= self.heartbeat_at {
            let names = self.topics.iter().map(|name| topic_name(name));
            self.heartbeat.subscribed_topic_names =
                (self.heartbeat.member_epoch == 0).then(|| names.collect());
            let (request, group) = (&self.heartbeat, self.heartbeat.group_id.as_str());
            let response = self
                .client
                .call(Route::Coordinator(group), 1, request, |r| r.error_code)
                .await?;
            let error = ResponseError::try_from_code(response.error_code);
            if request.member_epoch > 0
                && matches!(
                    error,
                    Some(ResponseError::UnknownMemberId | ResponseError::FencedMemberEpoch)
                )
            {
                self.heartbeat.member_epoch = 0;
                continue;
            }
            accepted(
                &format!("group {group:?}"),
                response.error_code,
                response.error_message.as_deref(),
            )?;
            self.heartbeat.member_epoch = response.member_epoch;
            if let Some(assignment) = response.assignment {
                let topics = assignment.topic_partitions.iter();
                self.assigned = topics
                    .flat_map(|t| t.partitions.iter().map(|index| (t.topic_id, *index)))
                    .collect();
                self.needs_metadata = true;
            }
            let interval =
                Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
            self.heartbeat_at = clock.now()
                + if self.assigned.is_empty() {
                    BACKOFF
                } else {
                    interval.max(BACKOFF)
                };
        }
        Ok(())
    }

    async fn find_leaders(&mut self) -> Result<(), TopicError> {
        let names: Vec<_> = self.topics.iter().map(String::as_str).collect();
        let metadata = self.client.metadata(Some(&names)).await?;
        self.leaders
            .values_mut()
            .for_each(|leader| leader.partitions.clear());
        let mut found = 0;
        for topic in metadata.topics {
            let name = topic.name.map_or_default(|name| name.to_string());
            for partition in topic.partitions {
                let key = (topic.topic_id, partition.partition_index);
                if self.assigned.contains(&key)
                    && let Ok(address) = self
                        .client
                        .resolve(Route::Leader(&name, key.1), false)
                        .await
                {
                    let leader = self.leaders.entry(address.to_string()).or_insert(Leader {
                        address,
                        partitions: BTreeSet::new(),
                        session: None,
                    });
                    found += usize::from(leader.partitions.insert(key));
                }
            }
            self.names.insert(topic.topic_id, name);
        }
        self.needs_metadata = found < self.assigned.len();
        self.close_sessions(|leader| leader.partitions.is_empty())
            .await;
        self.leaders
            .retain(|_, leader| !leader.partitions.is_empty());
        Ok(())
    }

    /// Fetches from the next leader. Fails once fetches have failed for the client's timeout.
    /// `max_records` is rounded up to whole batches, unless it `is_exact`.
    pub async fn fetch(
        &mut self,
        max_records: i32,
        is_exact: bool,
        wait_ms: i32,
    ) -> Result<Vec<Locked>, TopicError> {
        self.heartbeat_if_due().await?;
        if self.needs_metadata {
            self.find_leaders().await?;
        }
        let dialer = self.client.dialer.clone();
        // Leaders are asked in turn, so an idle one must not delay the others.
        let wait_ms = if self.leaders.len() > 1 {
            wait_ms.min(20)
        } else {
            wait_ms
        };
        self.turn = self.turn.wrapping_add(1);
        let index = self.turn.checked_rem(self.leaders.len()).unwrap_or(0);
        let Some((key, leader)) = self.leaders.iter_mut().nth(index) else {
            dialer.clock.sleep(BACKOFF).await;
            return Ok(Vec::new());
        };
        let (key, mut sent) = (key.clone(), BTreeMap::new());
        let exchange = async {
            let (mut connection, mut session) = match leader.session.take() {
                Some(open) => open,
                None => (
                    Connection::open(&dialer, &leader.address).await?,
                    ShareSession::new(&self.heartbeat.group_id, &self.heartbeat.member_id),
                ),
            };
            sent = session.unsent_records();
            let mut request = session.fetch(&leader.partitions, max_records, wait_ms);
            request.share_acquire_mode = if is_exact { RECORD_LIMIT } else { 0 };
            connection.set_timeout(dialer.timeout.max(self.client.patience));
            let response = connection.call(&request).await?;
            accepted(&key, response.error_code, response.error_message.as_deref())?;
            leader.session = Some((connection, session));
            Ok(response)
        };
        let result = exchange.await;
        let partitions = result.iter().flat_map(|response| &response.responses);
        let partitions = partitions.flat_map(|t| {
            t.partitions
                .iter()
                .map(|p| ((t.topic_id, p.partition_index), p.acknowledge_error_code))
        });
        self.count(sent, partitions);
        let error = match result.and_then(|response| self.unpack(&key, response)) {
            Ok(locked) => {
                self.failing_since = None;
                return Ok(locked);
            }
            Err(error) => error,
        };
        let since = *self.failing_since.get_or_insert(dialer.clock.now());
        if matches!(&error, TopicError::Refused { error, .. } if !is_transient(error.code()))
            || dialer.clock.now() - since >= dialer.timeout
        {
            return Err(error);
        }
        self.needs_metadata = true;
        dialer.clock.sleep(BACKOFF).await;
        Ok(Vec::new())
    }

    /// A partition's error is returned only if no other has records, which must not be lost.
    fn unpack(
        &mut self,
        leader: &str,
        response: ShareFetchResponse,
    ) -> Result<Vec<Locked>, TopicError> {
        self.client.allow_for_throttle(response.throttle_time_ms);
        let (mut all, mut outcome) = (Vec::new(), Ok(()));
        for topic in response.responses {
            let name = self.names.get(&topic.topic_id).cloned().unwrap_or_default();
            for data in topic.partitions {
                if data.error_code != 0 {
                    self.needs_metadata = true;
                    outcome = accepted(
                        &format!("{name}/{}", data.partition_index),
                        data.error_code,
                        None,
                    );
                } else if !data.acquired_records.is_empty() {
                    all.push(Locked {
                        topic: name.clone(),
                        partition: data.partition_index,
                        batches: data.records.unwrap_or_default(),
                        offsets: data
                            .acquired_records
                            .iter()
                            .map(|run| run.first_offset..=run.last_offset)
                            .collect(),
                        topic_id: topic.topic_id,
                        leader: leader.to_owned(),
                    });
                }
            }
        }
        if all.is_empty() {
            outcome?;
        }
        Ok(all)
    }

    fn count(
        &mut self,
        mut sent: BTreeMap<TopicPartition, u64>,
        answered: impl Iterator<Item = (TopicPartition, i16)>,
    ) {
        let confirmed = answered.filter(|(_, code)| *code == 0);
        self.confirmed += confirmed
            .filter_map(|(key, _)| sent.remove(&key))
            .sum::<u64>();
        self.unconfirmed += sent.values().sum::<u64>();
    }

    /// Accepts records of the last fetch, in the order of their offsets.
    pub fn accept(&mut self, locked: &Locked, offsets: RangeInclusive<i64>) {
        let session = self
            .leaders
            .get_mut(&locked.leader)
            .and_then(|leader| leader.session.as_mut());
        match session {
            Some((_, session)) => {
                session.acknowledge((locked.topic_id, locked.partition), offsets, ACCEPT);
            }
            None => self.unconfirmed += offsets.count() as u64,
        }
    }

    /// Ends the sessions of the chosen leaders, with their unsent acceptances.
    async fn close_sessions(&mut self, is_chosen: fn(&Leader) -> bool) {
        let mut outcomes = Vec::new();
        for leader in self.leaders.values_mut() {
            if is_chosen(leader)
                && let Some((mut connection, mut session)) = leader.session.take()
            {
                let sent = session.unsent_records();
                let response = connection
                    .call(&session.commit(true))
                    .await
                    .ok()
                    .filter(|r| r.error_code == 0);
                outcomes.push((sent, response.unwrap_or_default().responses));
            }
        }
        for (sent, topics) in outcomes {
            let answered = topics.iter().flat_map(|t| {
                t.partitions
                    .iter()
                    .map(|p| ((t.topic_id, p.partition_index), p.error_code))
            });
            self.count(sent, answered);
        }
    }

    /// Sends the last acceptances, releases all other records and leaves the group.
    pub async fn close(&mut self) -> Result<(), TopicError> {
        self.close_sessions(|_| true).await;
        if std::mem::replace(&mut self.heartbeat.member_epoch, -1) > 0 {
            self.heartbeat.subscribed_topic_names = None;
            let (request, group) = (&self.heartbeat, self.heartbeat.group_id.as_str());
            // Any answer will do, since a member that has timed out has left too.
            self.client
                .call(Route::Coordinator(group), 1, request, |r| r.error_code)
                .await?;
        }
        Ok(())
    }
}
