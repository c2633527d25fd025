//! One request of a share session.
//!
//! 1. Its acknowledgements are applied, and it waits until the coordinator has stored them.
//! 2. It changes the session's partitions.
//! 3. It waits in line at each of them, and ends as soon as one has records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sq_config::ShareConfig;
use sq_coordinator::share::{Acknowledgement, Demand, Key};
use sq_meta::TopicId;
use sq_partition::{Partition, PartitionReader};
use sq_protocol::ResponseError;
use sq_protocol::share::{
    AcquiredRecords, CLOSE_SESSION, FetchPartition, FetchTopic, ForgottenTopic, OPEN_SESSION,
    PartitionData,
};
use sq_security::{Operation, Principal, Resource};
use sq_sim::task::timeout;
use sq_sim::{FileSystem, Instant};
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::broker::Broker;
use crate::handlers::fetch::fair_share;
use crate::handlers::{Authorizer, RequestContext, text, unavailable, wire_offset};
use crate::share::{Attachment, Delivery, Entry, Session, TopicPartition};
use crate::topics::Topic;

/// How long acknowledgements wait for the coordinator. It is below clients' request timeouts.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a fetch still waits after an error. Clients send the next one without a pause.
const ERROR_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Request {
    /// Group id and member id.
    pub(super) member: (String, String),
    pub(super) epoch: i32,
    pub(super) may_renew: bool,
    pub(super) topics: Vec<FetchTopic>,
    /// `None` for `ShareAcknowledge`, which leaves the session's partitions as they are.
    pub(super) forgotten: Option<Vec<ForgottenTopic>>,
    pub(super) fetch: Option<(Demand, Duration)>,
}

pub(super) struct Outcome {
    pub(super) partitions: BTreeMap<TopicPartition, PartitionData>,
    pub(super) lock_duration_ms: u64,
    pub(super) memory: MemoryPermit,
}

type Found<T> = Result<T, ResponseError>;

struct Exchange<'a, F: FileSystem> {
    broker: &'a Broker<F>,
    group_id: &'a str,
    user: Principal,
    /// The broker's fetch memory, as that user may take it.
    budget: Budget,
    config: ShareConfig,
    auth: Option<Authorizer>,
    /// The last topic that was looked up.
    topic: Option<(Uuid, Found<Arc<Topic<F>>>)>,
    partitions: BTreeMap<TopicPartition, PartitionData>,
    memory: MemoryPermit,
}

pub(super) async fn run<F: FileSystem>(
    broker: &Broker<F>,
    context: &mut RequestContext,
    request: Request,
) -> Result<Outcome, ResponseError> {
    let Request {
        member,
        epoch,
        may_renew,
        topics,
        forgotten,
        fetch,
    } = request;
    let started = broker.clock.now();
    let mut session = context.share_sessions.take(&member, epoch)?;
    let mut exchange = Exchange {
        broker,
        group_id: &member.0,
        user: context.user().clone(),
        budget: broker.fetch_memory.of(context.user().as_str()),
        config: broker.topics.dynamic.of_group(&member.0).share,
        auth: Authorizer::new(&broker.security, &context.session),
        topic: None,
        partitions: BTreeMap::new(),
        memory: MemoryPermit::nothing(),
    };
    let mut writes = Vec::new();
    for topic in topics {
        for partition in &topic.partitions {
            let key = (topic.topic_id, partition.partition_index);
            let has_acknowledgements = !partition.acknowledgement_batches.is_empty();
            if has_acknowledgements || epoch == OPEN_SESSION || forgotten.is_none() {
                exchange.partitions.entry(key).or_default();
            }
            if has_acknowledgements
                && let Some(write) = exchange.acknowledge(&session, key, partition, may_renew)
            {
                writes.push((key, write));
            }
            if forgotten.is_some() && epoch != CLOSE_SESSION {
                session.partitions.entry(key).or_default().is_fetched = true;
            }
        }
    }
    let is_finishing = !writes.is_empty() || forgotten.is_none() || epoch == CLOSE_SESSION;
    for topic in forgotten.unwrap_or_default() {
        for index in topic.partitions {
            session
                .partitions
                .entry((topic.topic_id, index))
                .and_modify(|entry| entry.is_fetched = false);
        }
    }
    let budget = broker.shares.memory.of(context.user().as_str());
    if !context.share_sessions.prune(&mut session, &budget) && !is_finishing {
        return Err(ResponseError::ShareSessionLimitReached);
    }
    for (key, write) in writes {
        let left = (started + STORE_TIMEOUT).saturating_duration_since(broker.clock.now());
        match timeout(&*broker.clock, left, write).await {
            Some(true) => {}
            Some(false) => exchange.refuse(key, ResponseError::NotLeaderOrFollower, None),
            None => exchange.refuse(
                key,
                ResponseError::RequestTimedOut,
                Some("the group's coordinator did not answer"),
            ),
        }
    }
    if epoch != CLOSE_SESSION {
        if let Some((demand, wait)) = fetch {
            context.memory = MemoryPermit::nothing();
            exchange
                .fetch(context, &mut session, demand, started + wait)
                .await;
        }
        context.share_sessions.keep(member.clone(), session);
    }
    Ok(Outcome {
        partitions: exchange.partitions,
        lock_duration_ms: exchange.config.record_lock_duration_ms,
        memory: exchange.memory,
    })
}

fn reader<F: FileSystem>(partition: &Partition<F>) -> Result<PartitionReader<F>, ResponseError> {
    partition.try_readable().map_err(|why| unavailable(&why))
}

impl<F: FileSystem> Exchange<'_, F> {
    /// Finds a partition that the client may read. A session's topics are authorized at each request.
    fn find(&mut self, (topic_id, index): TopicPartition) -> Result<Partition<F>, ResponseError> {
        self.topic.take_if(|(id, _)| *id != topic_id);
        let (_, topic) = self.topic.get_or_insert_with(|| {
            let topic = self
                .broker
                .topics
                .current()
                .by_id(TopicId::from_uuid(topic_id))
                .cloned();
            let allowed = topic
                .ok_or(ResponseError::UnknownTopicId)
                .and_then(|topic| {
                    let resource = Resource::Topic(topic.record.name.as_str());
                    match &self.auth {
                        Some(auth) if auth.check(Operation::Read, resource).is_err() => {
                            Err(ResponseError::TopicAuthorizationFailed)
                        }
                        _ => Ok(topic),
                    }
                });
            (topic_id, allowed)
        });
        let partition = topic.as_ref().map_err(|error| *error)?.partition(index);
        partition
            .cloned()
            .ok_or(ResponseError::UnknownTopicOrPartition)
    }

    fn refuse(&mut self, key: TopicPartition, error: ResponseError, message: Option<&str>) {
        let data = self.partitions.entry(key).or_default();
        (data.acknowledge_error_code, data.acknowledge_error_message) =
            (error.code(), message.map(text));
    }

    /// Returns the write to wait for, unless the acknowledgements were refused.
    fn acknowledge(
        &mut self,
        session: &Session,
        key: TopicPartition,
        named: &FetchPartition,
        may_renew: bool,
    ) -> Option<impl Future<Output = bool> + use<F>> {
        let mut message = None;
        let applied = self.find(key).and_then(|partition| {
            let parsed = Acknowledgement::parse(&named.acknowledgement_batches, may_renew);
            let acknowledgements = parsed.map_err(|cause| {
                message = Some(cause);
                ResponseError::InvalidRequest
            })?;
            reader(&partition)?;
            message = Some("the member does not hold the lock of each record, or its group may not renew locks");
            let attachment = session.partitions.get(&key).and_then(|entry| entry.attachment.as_ref());
            let attachment = attachment.filter(|attachment| attachment.is_current(partition.leader_epoch()));
            attachment.ok_or(ResponseError::InvalidRecordState)?.acknowledge(&acknowledgements, &self.config)
        });
        applied
            .map_err(|error| self.refuse(key, error, message))
            .ok()
    }

    /// Each fetch begins with another partition, so that none starves.
    fn targets<'s>(&mut self, session: &'s mut Session) -> Vec<Target<'s, F>> {
        let fetched = session
            .partitions
            .iter_mut()
            .filter(|(_, entry)| entry.is_fetched);
        let mut targets: Vec<_> = fetched
            .map(|(key, entry)| (*key, self.find(*key), entry))
            .collect();
        session.fetches = session.fetches.wrapping_add(1);
        let first = session.fetches.checked_rem(targets.len()).unwrap_or(0);
        targets.rotate_left(first);
        targets
    }

    async fn fetch(
        &mut self,
        context: &RequestContext,
        session: &mut Session,
        mut demand: Demand,
        mut deadline: Instant,
    ) {
        let mut targets = self.targets(session);
        let (clock, meter) = (&*self.broker.clock, context.meter.as_deref());
        let (wake, mut hurry) = (Arc::new(Notify::new()), context.respond_now.clone());
        // Records for a client that has left would use up a delivery.
        while !*hurry.borrow() {
            let debtor = meter.filter(|meter| !meter.try_fetch(0));
            if debtor.is_some() {
                stop_waiting(&mut targets);
            } else if self.pass(&mut targets, &mut demand, &wake) {
                deadline = deadline.min(clock.now() + ERROR_WAIT);
            }
            let left = deadline.saturating_duration_since(clock.now());
            if !demand.is_first || left.is_zero() {
                break;
            }
            let changed = async {
                match debtor {
                    // After a change of the quotas, only the next request has the new ones.
                    Some(meter) => meter.fetch_turn().await.is_some(),
                    None => timeout(clock, left, wake.notified()).await.is_some(),
                }
            };
            tokio::select! {
                biased;
                is_changed = changed => if !is_changed { break },
                // An error means that the connection is closed.
                _ = hurry.wait_for(|hurry| *hurry) => break,
            }
        }
        if demand.is_first {
            let attachments = targets.iter().flat_map(|(_, _, entry)| &entry.attachment);
            attachments.for_each(Attachment::expect_return);
        }
        stop_waiting(&mut targets);
        if let Some(meter) = meter {
            let records = self
                .partitions
                .values()
                .filter_map(|data| data.records.as_ref());
            meter.charge_fetch(records.map(bytes::Bytes::len).sum());
        }
    }

    /// Takes what the partitions have now. Returns whether one has failed.
    fn pass(
        &mut self,
        targets: &mut [Target<'_, F>],
        demand: &mut Demand,
        wake: &Arc<Notify>,
    ) -> bool {
        demand.max_bytes = demand.max_bytes.min(fair_share(&self.budget));
        let mut has_failed = false;
        for (key, partition, entry) in targets {
            let partition = partition.as_ref().map_err(|error| *error);
            let result = partition
                .and_then(|partition| self.acquire(*key, partition, entry, (*demand, wake)));
            let error_code = result.as_ref().err().map_or(0, ResponseError::code);
            if error_code != 0 {
                has_failed = true;
                self.partitions.entry(*key).or_default();
                entry
                    .attachment
                    .iter_mut()
                    .for_each(Attachment::stop_waiting);
            }
            self.partitions
                .entry(*key)
                .and_modify(|data| data.error_code = error_code);
            let Ok(Some(Delivery {
                acquired,
                records,
                memory,
            })) = result
            else {
                continue;
            };
            demand.is_first = false;
            demand.max_records = demand.max_records.saturating_sub(acquired.records);
            demand.max_bytes = demand.max_bytes.saturating_sub(acquired.bytes);
            let runs = acquired.runs.iter().map(|(offsets, delivery)| {
                AcquiredRecords::default()
                    .with_first_offset(wire_offset(offsets.start))
                    .with_last_offset(wire_offset(offsets.end - 1))
                    .with_delivery_count((*delivery).try_into().unwrap_or(i16::MAX))
            });
            let data = self.partitions.entry(*key).or_default();
            (data.acquired_records, data.records) = (runs.collect(), Some(records));
            self.memory.merge(memory);
            if acquired.is_alone || demand.max_records == 0 || demand.max_bytes == 0 {
                break;
            }
        }
        has_failed
    }

    fn acquire(
        &self,
        key: TopicPartition,
        partition: &Partition<F>,
        entry: &mut Entry,
        (demand, wake): (Demand, &Arc<Notify>),
    ) -> Result<Option<Delivery>, ResponseError> {
        let log_start = reader(partition)?.start_offset();
        let current = entry
            .attachment
            .take()
            .filter(|held| held.is_current(partition.leader_epoch()));
        let attachment = match current {
            Some(attachment) => attachment,
            None => self.broker.shares.attach(
                self.user.as_str(),
                Key::new(self.group_id, key),
                partition,
                &self.config,
            )?,
        };
        let attachment = entry.attachment.insert(attachment);
        attachment.acquire((demand, &self.config), log_start, wake, &self.budget)
    }
}

/// A partition that the session fetches.
type Target<'a, F> = (
    TopicPartition,
    Result<Partition<F>, ResponseError>,
    &'a mut Entry,
);

fn stop_waiting<F: FileSystem>(targets: &mut [Target<'_, F>]) {
    let attachments = targets
        .iter_mut()
        .filter_map(|(_, _, entry)| entry.attachment.as_mut());
    attachments.for_each(Attachment::stop_waiting);
}
