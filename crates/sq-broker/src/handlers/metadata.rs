//! `Metadata`: brokers, topics and partition leaders.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, TopicName as WireName};
use sq_config::TopicOverrides;
use sq_meta::Assignment;
use sq_partition::Partition;
use sq_partition::metadata::{MetaError, TopicId};
use sq_protocol::ResponseError;
use sq_protocol::metadata::{EncodedPartitions, MetadataResponse};
use sq_replication::membership::Cluster;
use sq_security::{Operation, Resource, Session};
use sq_storage::TopicName;
use uuid::Uuid;

use super::context::Mutations;
use super::{operations, text};
use crate::broker::Broker;
use crate::cluster::coverage::CoverageCache;
use crate::cluster::replica_lists::ReplicaLists;
use crate::topics::described::Basis;
use crate::topics::{CreateTopicError, NewTopic, OFFSETS_VIEW, Topic};

/// The leader id of a partition that has no leader.
const NO_LEADER: BrokerId = BrokerId(-1);

/// The first version in which an empty list means no topic, and a null one all of them.
const EMPTY_IS_NONE: i16 = 1;

/// The first version in which a request controls topic auto-creation (KIP-204).
const AUTO_CREATE_FLAG_SINCE: i16 = 4;

/// The first version that gets every partition error. kafkajs, which supports up to version 6, rejects a response
/// with any.
const PARTITION_ERRORS: i16 = 7;

/// From this many partitions on, their encoding is kept.
const ENCODED_PARTITIONS: usize = 8;

pub(super) async fn handle(
    broker: &Broker,
    session: &Session,
    version: i16,
    request: MetadataRequest,
    quota: Mutations<'_>,
) -> MetadataResponse {
    let creates = broker.setting(|settings| settings.auto_create_topics)
        && (version < AUTO_CREATE_FLAG_SINCE || request.allow_auto_topic_creation);
    if broker.topics.is_clustered()
        && (!creates || broker.settings.security.authorization)
        && request
            .topics
            .iter()
            .flatten()
            .any(|topic| is_unknown(broker, topic))
    {
        broker.topics.catch_up().await;
    }
    let names_topics = request.topics.as_ref().is_some_and(|t| !t.is_empty());
    let topics = match request.topics {
        None => all(broker),
        Some(asked) if asked.is_empty() && version < EMPTY_IS_NONE => all(broker),
        Some(asked) => {
            let mut topics = Vec::with_capacity(asked.len());
            let mut seen = HashSet::with_capacity(asked.len());
            for mut topic in asked {
                // The Java client sends an empty name, not null, beside an id.
                if !topic.topic_id.is_nil() {
                    topic.name = None;
                }
                // A repeated topic is answered once, as in Kafka, so that repetition cannot inflate the response.
                if !seen.insert((topic.name.clone(), topic.topic_id)) {
                    continue;
                }
                if topic
                    .name
                    .as_ref()
                    .is_some_and(|n| n.as_str() == OFFSETS_VIEW)
                {
                    prepare_offsets_view(broker, session).await;
                }
                let creates = creates
                    && topic
                        .name
                        .as_ref()
                        .is_some_and(|name| broker.may_auto_create(session, name));
                topics.push(one(broker, session, topic, creates.then_some(quota)).await);
            }
            topics
        }
    };
    if let Some(cluster) = broker.meta.cluster().filter(|_| names_topics) {
        let ids: Vec<_> = topics.iter().flatten().map(|t| t.record.id).collect();
        cluster.await_failovers(&ids).await;
    }
    let listener = session.listener.as_deref();
    let basis = Basis {
        revision: broker.meta.applied().revision(),
        liveness: (broker.meta.cluster()).map(|cluster| cluster.liveness().borrow().clone()),
        local_changes: broker.topics.leadership_changes(),
        audience: (version, session.listener.clone()),
    };
    let with_topic = operations::with_topic(request.include_topic_authorized_operations);
    let with_cluster = operations::with_cluster(request.include_cluster_authorized_operations);
    let mut response: MetadataResponse = kafka_protocol::messages::MetadataResponse::default()
        .with_brokers(brokers(broker, listener, names_topics))
        .with_cluster_id(Some(text(&broker.identity.cluster_id)))
        .with_controller_id(broker.meta.controller().map_or(NO_LEADER, wire_id))
        .with_cluster_authorized_operations(with_cluster)
        .into();
    for found in topics {
        let topic = match found {
            Ok(topic) => add_partitions(broker, &topic, &basis, &mut response),
            Err(failed) => failed,
        };
        (response.topics).push(topic.with_topic_authorized_operations(with_topic));
    }
    response
}

/// A topic that exists, or the answer for one that does not.
type Found = Result<Arc<Topic>, MetadataResponseTopic>;

/// Returns the topic's entry. The partitions of a large one are added to `response` in encoded form.
fn add_partitions(
    broker: &Broker,
    topic: &Topic,
    basis: &Basis,
    response: &mut MetadataResponse,
) -> MetadataResponseTopic {
    let (version, listener) = (basis.audience.0, basis.audience.1.as_deref());
    let encoded = if let Some(encoded) = topic.described.get(basis) {
        encoded
    } else {
        let mut described = describe(broker, topic);
        for partition in &mut described.partitions {
            fit_to_client(broker, partition, version, listener, &response.brokers);
        }
        let is_large = described.partitions.len() >= ENCODED_PARTITIONS;
        let encoded = is_large.then(|| EncodedPartitions::new(&described.partitions, version));
        let Some(Ok(encoded)) = encoded else {
            return described;
        };
        topic.described.put(basis, &encoded);
        encoded
    };
    response.partitions.insert(topic.record.id.uuid(), encoded);
    without_partitions(topic)
}

fn fit_to_client(
    broker: &Broker,
    partition: &mut MetadataResponsePartition,
    version: i16,
    listener: Option<&str>,
    brokers: &[MetadataResponseBroker],
) {
    let leader = partition.leader_id;
    if leader != NO_LEADER
        && brokers.iter().all(|listed| listed.node_id != leader)
        && broker.advertised_address(leader.0, listener).is_none()
    {
        partition.leader_id = NO_LEADER;
        partition.error_code = ResponseError::ListenerNotFound.code();
    }
    // A failover ends soon. Without its error, kafkajs caches the missing leader for five minutes.
    let is_failover = broker.topics.is_clustered()
        && partition.error_code == ResponseError::LeaderNotAvailable.code();
    if version < PARTITION_ERRORS && !is_failover {
        partition.error_code = 0;
    }
}

/// Creates the group state log for a monitor that starts before the first group.
pub(super) async fn prepare_offsets_view(broker: &Broker, session: &Session) {
    let is_hidden = broker.topics.current().by_name(OFFSETS_VIEW).is_some();
    if is_hidden {
        broker.hidden_offsets_warning.call_once(|| {
            tracing::warn!(
                "an ordinary topic is named {OFFSETS_VIEW}, so lag monitors that read it see no groups; \
                 unless you need its records, run `sq topic delete {OFFSETS_VIEW}` and restart the monitors"
            );
        });
    } else if broker.authorize(session, Operation::Describe, Resource::Topic(OFFSETS_VIEW)) {
        Box::pin(broker.coordinator.ensure_log()).await;
    }
}

fn is_unknown(broker: &Broker, topic: &MetadataRequestTopic) -> bool {
    let topics = broker.topics.current();
    let by_name = topic.name.as_ref().and_then(|name| topics.readable(name));
    by_name
        .or(topics.readable_by_id(TopicId::from_uuid(topic.topic_id)))
        .is_none()
}

pub(super) fn wire_id(id: sq_meta::BrokerId) -> BrokerId {
    BrokerId(id.0.cast_signed())
}

/// The live brokers. A broker without a controller lists all, so that clients can try the others.
///
/// An answer that `names_topics` keeps a failed broker for a moment, because librdkafka forgets a new leader if the same
/// answer drops the old one. A listing of all topics, or of none, drops it at once.
fn brokers(
    broker: &Broker,
    listener: Option<&str>,
    names_topics: bool,
) -> Vec<MetadataResponseBroker> {
    let entry = |id: BrokerId| {
        broker.advertised_address(id.0, listener).map(|address| {
            MetadataResponseBroker::default()
                .with_node_id(id)
                .with_host(text(&address.host))
                .with_port(address.port.into())
        })
    };
    let Some(cluster) = broker.meta.cluster() else {
        return Vec::from_iter(entry(BrokerId(broker.identity.broker_id)));
    };
    let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
    let is_listed =
        |id| liveness.alive.contains(&id) || names_topics && cluster.has_just_failed(id);
    state
        .brokers()
        .filter(|b| !state.is_removed(b.id))
        .filter(|b| !liveness.in_session || b.id == cluster.id() || is_listed(b.id))
        .filter_map(|b| Some(entry(wire_id(b.id))?.with_rack(b.rack.as_ref().map(text))))
        .collect()
}

fn all(broker: &Broker) -> Vec<Found> {
    let topics = broker.topics.current();
    topics.iter().map(Arc::clone).map(Ok).collect()
}

async fn one(
    broker: &Broker,
    session: &Session,
    asked: MetadataRequestTopic,
    creates: Option<Mutations<'_>>,
) -> Found {
    let failed = |error: ResponseError, name: Option<WireName>, id: Uuid| {
        MetadataResponseTopic::default()
            .with_error_code(error.code())
            .with_name(name)
            .with_topic_id(id)
    };
    let Some(name) = asked.name else {
        let id = asked.topic_id;
        return match broker
            .topics
            .current()
            .readable_by_id(TopicId::from_uuid(id))
        {
            Some(topic) => Ok(Arc::clone(topic)),
            None => Err(failed(ResponseError::UnknownTopicId, None, id)),
        };
    };
    let found = find_or_create(broker, session, &name, creates).await;
    found.map_err(|error| failed(error, Some(name), Uuid::nil()))
}

async fn find_or_create(
    broker: &Broker,
    session: &Session,
    name: &str,
    creates: Option<Mutations<'_>>,
) -> Result<Arc<Topic>, ResponseError> {
    let served = || broker.topics.current().readable(name).map(Arc::clone);
    let mut topic = served();
    if topic.as_ref().is_some_and(|topic| topic.is_closed()) {
        // Its deletion is in doubt or failed.
        broker.topics.settle().await;
        topic = served();
    }
    if let Some(topic) = topic {
        return Ok(topic);
    }
    if name == OFFSETS_VIEW {
        return Err(ResponseError::LeaderNotAvailable);
    }
    let name = TopicName::new(name).map_err(|_| ResponseError::InvalidTopicException)?;
    let creates =
        creates.filter(|_| !sq_mirror::is_reserved(&broker.meta.applied(), name.as_str()));
    let quota = creates.ok_or(ResponseError::UnknownTopicOrPartition)?;
    let (partitions, is_inherited) = broker.topics.automatic_partitions(&name);
    // Every client retries after this error.
    let charged = quota.charge(partitions as usize);
    charged.map_err(|_| ResponseError::LeaderNotAvailable)?;
    let new = NewTopic {
        name: name.clone(),
        partitions,
        overrides: TopicOverrides::default(),
    };
    let resource = format!("topic {name}");
    match broker
        .topics
        .create_as(new, broker.requester(session))
        .await
    {
        Ok(topic) => {
            if is_inherited {
                crate::topics::log_inherited(&topic);
            }
            let new = format!("id={} partitions={partitions}", topic.record.id);
            sq_security::audit!(
                info,
                session,
                "ok",
                "create a topic automatically",
                resource,
                new
            );
            Ok(topic)
        }
        // Created concurrently.
        Err(CreateTopicError::Meta(MetaError::TopicExists(_))) => broker
            .topics
            .current()
            .by_name(name.as_str())
            .map(Arc::clone)
            .ok_or(ResponseError::LeaderNotAvailable),
        // The response has no field for the reason, and a producer may keep asking.
        Err(error @ (CreateTopicError::NoRoom(_) | CreateTopicError::Policy(_))) => {
            let event = (session.principal.as_str(), &resource);
            if let Some(left_out) = broker.security.admit_failure(event) {
                sq_security::audit!(
                    warn,
                    session,
                    "failed",
                    "create a topic automatically",
                    resource,
                    error = error.to_string(),
                    left_out
                );
            }
            Err(ResponseError::PolicyViolation)
        }
        Err(error) => {
            tracing::warn!(%name, %error, "automatic topic creation failed");
            Err(match error {
                CreateTopicError::Partitions(_) => ResponseError::PolicyViolation,
                _ if error.is_name_collision() => ResponseError::InvalidTopicException,
                _ => ResponseError::LeaderNotAvailable,
            })
        }
    }
}

pub(crate) fn describe(broker: &Broker, topic: &Topic) -> MetadataResponseTopic {
    let partition = |partition| describe_partition(broker, topic, partition);
    without_partitions(topic).with_partitions(topic.partitions().iter().map(partition).collect())
}

fn without_partitions(topic: &Topic) -> MetadataResponseTopic {
    MetadataResponseTopic::default()
        .with_name(Some(WireName(text(topic.client_name()))))
        .with_is_internal(topic.is_offsets_view())
        .with_topic_id(topic.record.id.uuid())
}

pub(super) fn describe_partition(
    broker: &Broker,
    topic: &Topic,
    partition: &Partition,
) -> MetadataResponsePartition {
    let index = partition.id().partition;
    let mut described = if let Some(cluster) = broker.meta.cluster() {
        let id = sq_meta::PartitionId {
            topic: topic.record.id,
            partition: index,
        };
        describe_replicas(cluster, &broker.coverage, id, topic.replicas.wanted)
    } else {
        let id = BrokerId(broker.identity.broker_id);
        let (epoch, has_leader) = partition.leadership();
        MetadataResponsePartition::default()
            .with_leader_id(if has_leader { id } else { NO_LEADER })
            .with_leader_epoch(epoch)
            .with_replica_nodes(vec![id])
            .with_isr_nodes(vec![id])
    };
    // Some producers avoid a partition by its leader, others by its error alone.
    if described.leader_id == NO_LEADER {
        described.error_code = ResponseError::LeaderNotAvailable.code();
    }
    described.with_partition_index(index.cast_signed())
}

/// The ISR is the live replicas of the active segment, but no more than any older segment has.
fn describe_replicas(
    cluster: &Cluster,
    coverage: &CoverageCache,
    id: sq_meta::PartitionId,
    factor: usize,
) -> MetadataResponsePartition {
    let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
    let mut described = MetadataResponsePartition::default().with_leader_id(NO_LEADER);
    let Some(chain) = state.partition(id) else {
        return described;
    };
    let (active, archive) = (&chain.active.segment.replicas, state.archive(id));
    let mut replicas = vec![chain.leader];
    replicas.extend(active.iter().filter(|id| *id != chain.leader));
    // Tools read the factor from this list, so a degraded segment is padded with displaced brokers.
    let previous = chain
        .sealed
        .back()
        .or_else(|| Some(&archive?.segments.last()?.sealed))
        .into_iter()
        .flat_map(|sealed| sealed.segment.replicas.iter());
    let pinned = state.assignment(id).map_or(&[][..], Assignment::order);
    let displaced = pinned.iter().copied().chain(previous);
    for id in displaced.chain(state.brokers().map(|broker| broker.id)) {
        if replicas.len() < factor && !replicas.contains(&id) && !state.is_removed(id) {
            replicas.push(id);
        }
    }
    let is_alive = |id: &sq_meta::BrokerId| liveness.alive.contains(id);
    let mut isr = replicas.clone();
    isr.retain(|id| is_alive(id) && (active.contains(*id) || *id == chain.leader));
    let coverage = coverage.get(id, chain, archive, &liveness);
    let copies = isr
        .len()
        .min(coverage.fewest_replicas().unwrap_or(usize::MAX));
    if let Some(lists) = ReplicaLists::of(&state, id, &coverage) {
        // As in Kafka, the old brokers are in sync until the end, and so is whichever broker leads.
        isr.clone_from(&lists.replicas);
        isr.retain(|id| is_alive(id) && (!lists.adding.contains(id) || *id == chain.leader));
        isr.sort_by_key(|id| (*id != chain.leader, !active.contains(*id)));
        replicas = lists.replicas;
    } else {
        replicas.sort_by_key(|id| pinned.iter().take_while(|other| *other != id).count());
    }
    let offline = replicas.iter().copied().filter(|id| !is_alive(id));
    described.offline_replicas = offline.map(wire_id).collect();
    described.replica_nodes = replicas.into_iter().map(wire_id).collect();
    described.isr_nodes = isr.into_iter().take(copies).map(wire_id).collect();
    if liveness.in_session && liveness.alive.contains(&chain.leader) {
        described.leader_id = wire_id(chain.leader);
    }
    described.with_leader_epoch(chain.epoch.cast_signed())
}

/// The partitions of the large topic `t`. Checks that a response in either encoding has just those.
#[cfg(test)]
pub(crate) async fn checked_partitions(broker: &Broker) -> Vec<MetadataResponsePartition> {
    let session = Session::anonymous(([127, 0, 0, 1], 1).into());
    let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
    let partitions = describe(broker, &topic).partitions;
    for version in [12, 7, 12] {
        let request = MetadataRequest::default().with_topics(None);
        let response = handle(broker, &session, version, request, Mutations::default()).await;
        let expected = EncodedPartitions::new(&partitions, version).unwrap();
        assert_eq!(response.partitions[&topic.record.id.uuid()], expected);
    }
    partitions
}

/// The listed brokers, and the first leader of `topic` if it is asked for.
#[cfg(test)]
pub(crate) async fn brokers_and_leader(
    broker: &Broker,
    topic: Option<&str>,
) -> (Vec<i32>, Option<i32>) {
    let session = Session::anonymous(([127, 0, 0, 1], 1).into());
    let named = |name| MetadataRequestTopic::default().with_name(Some(WireName(text(name))));
    let request = MetadataRequest::default().with_topics(Some(Vec::from_iter(topic.map(named))));
    let response = handle(broker, &session, 12, request, Mutations::default()).await;
    let leader = response.topics.first().map(|t| t.partitions[0].leader_id.0);
    let brokers = response.brokers.iter().map(|broker| broker.node_id.0);
    (brokers.collect(), leader)
}
