//! `ClusterAdmin`: cluster status, segment chains, draining and decommissioning.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context, ensure};
use serde::Serialize;
use sq_config::HostPort;
use sq_meta::internal::FEATURE_LEVEL;
use sq_meta::{BrokerId, LinkState, MemberState, MetaState, Operation, Partition, PartitionId};
use sq_protocol::cluster_admin::{
    AdminCommand, BrokerStatus, ClusterAdminRequest, ClusterAdminResponse, ClusterStatus,
    PartitionSegments, SegmentStatus, TopicSegments,
};
use sq_replication::membership::{Cluster, Liveness, Quorum};
use sq_security::{Resource, Session};
use sq_sim::FileSystem;
use sq_storage::TopicName;

use crate::broker::{Broker, Waiting};

const MAX_COMMAND_BYTES: usize = 4096;

pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let response = execute(broker, request).await;
    response.unwrap_or_else(|error| ClusterAdminResponse::of(&Err::<(), _>(error.to_string())))
}

/// Answers for a member that waits for a quorum. It can only report its status.
pub(crate) fn handle_waiting(
    this: &Waiting,
    session: &Session,
    request: &ClusterAdminRequest,
) -> ClusterAdminResponse {
    let (cluster, describe) = (&this.cluster, sq_security::Operation::Describe);
    let policy = this.security.policy();
    let refusal =
        if policy.is_some_and(|p| !p.allows(session.subject(), describe, Resource::Cluster)) {
            this.security
                .record_denial(session, describe, Resource::Cluster);
            "not authorized: requires Describe on the Cluster resource"
        } else if matches!(parse(request), Ok(AdminCommand::Status)) {
            let (id, state) = (cluster.id(), cluster.state());
            return success(describe_brokers(
                cluster.cluster_id(),
                id,
                Some(cluster),
                &state,
                None,
            ));
        } else {
            "the broker is waiting for a majority of the voters"
        };
    ClusterAdminResponse::of(&Err::<(), _>(refusal))
}

pub(super) fn parse(request: &ClusterAdminRequest) -> anyhow::Result<AdminCommand> {
    ensure!(
        request.json().len() <= MAX_COMMAND_BYTES,
        "the command exceeds {MAX_COMMAND_BYTES} bytes"
    );
    Ok(serde_json::from_slice(request.json())?)
}

async fn execute<F: FileSystem>(
    this: &Broker<F>,
    request: &ClusterAdminRequest,
) -> anyhow::Result<ClusterAdminResponse> {
    let cluster = || {
        this.cluster().context(
            "the broker is standalone; restart it with --bootstrap-cluster to form a cluster",
        )
    };
    let (broker, state, force) = match parse(request)? {
        AdminCommand::Status => return Ok(success(status(this).await)),
        AdminCommand::PeerAddress => return Ok(success(cluster()?.peer_address())),
        AdminCommand::Segments { topic, partition } => {
            return segments(&this.meta.state(), topic, partition).map(success);
        }
        AdminCommand::Drain {
            broker,
            cancel: true,
        } => (broker, MemberState::Active, false),
        AdminCommand::Drain { broker, .. } => (broker, MemberState::Draining, false),
        AdminCommand::Decommission { broker, force } => (broker, MemberState::Removed, force),
    };
    let broker = BrokerId(broker);
    cluster()?
        .propose(Operation::SetMemberState {
            broker,
            state,
            force,
        })
        .await?;
    tracing::info!(%broker, ?state, force, "changed a broker's state");
    Ok(success(()))
}

fn success(value: impl Serialize) -> ClusterAdminResponse {
    ClusterAdminResponse::of(&Ok::<_, ()>(value))
}

pub(crate) async fn status<F: FileSystem>(this: &Broker<F>) -> ClusterStatus {
    let quorum = this.meta.quorum().await;
    let (state, cluster) = (this.meta.state(), this.cluster());
    let liveness = cluster.map(|cluster| cluster.liveness().borrow().clone());
    let counts = liveness.as_ref().map_or(Some((0, 0)), |view| {
        this.coverage.count_unavailable(&state, view)
    });
    let (unavailable_segments, lost_segments) = counts.unzip();
    let (cluster_id, own_id) = (&this.identity.cluster_id, this.meta.broker());
    ClusterStatus {
        unavailable_segments,
        lost_segments,
        offline_transaction_partitions: liveness.map_or(Some(0), |view| {
            count_offline_transaction_partitions(this, &state, &view)
        }),
        ..describe_brokers(cluster_id, own_id, cluster, &state, quorum.as_ref())
    }
}

fn count_offline_transaction_partitions<F: FileSystem>(
    this: &Broker<F>,
    state: &MetaState,
    liveness: &Liveness,
) -> Option<usize> {
    let topics = this.topics.current();
    let log = topics
        .internal("transactions")
        .and_then(|log| state.topic(log.record.id));
    let chains = log.into_iter().flat_map(|log| &log.partitions);
    let offline = chains.filter(|chain| !chain.elected || !liveness.alive.contains(&chain.leader));
    liveness.in_session.then(|| offline.count())
}

fn describe_brokers(
    cluster_id: &str,
    own_id: BrokerId,
    cluster: Option<&Cluster>,
    state: &MetaState,
    quorum: Option<&Quorum>,
) -> ClusterStatus {
    let liveness = cluster.map(|cluster| cluster.liveness().borrow().clone());
    let replicas = state.replica_counts();
    let ids: BTreeSet<_> = state
        .members()
        .map(|member| member.id)
        .chain([own_id])
        .collect();
    let describe = |id: BrokerId| {
        let (member, broker) = (state.member(id), state.broker(id));
        let node = quorum
            .iter()
            .flat_map(|quorum| &quorum.nodes)
            .find(|node| node.id == id.0);
        let name = match member {
            Some(member) if member.state == MemberState::Draining => "draining",
            Some(_) if broker.is_none() => "joining",
            _ if liveness
                .as_ref()
                .is_some_and(|view| view.stopping.contains(&id)) =>
            {
                "stopping"
            }
            _ => "active",
        };
        BrokerStatus {
            id: id.0,
            address: broker.map(|broker| HostPort::new(&broker.host, broker.port).to_string()),
            peer_address: member.map(|member| member.peer_address.clone()),
            rack: broker.and_then(|broker| broker.rack.clone()),
            state: name.to_owned(),
            stalled: liveness
                .as_ref()
                .is_some_and(|view| view.stalled.contains(&id)),
            alive: quorum.map(|_| {
                liveness
                    .as_ref()
                    .is_none_or(|view| view.alive.contains(&id))
            }),
            voter: node.map(|node| node.is_voter),
            metadata_lag: quorum
                .and_then(|quorum| Some(quorum.high_watermark.saturating_sub(node?.log_end?))),
            leaders: state.load(id).leaderships,
            segments: replicas.get(&id).copied().unwrap_or(0),
            feature_level: cluster
                .map_or(Some(FEATURE_LEVEL), |cluster| cluster.supported_level(id)),
        }
    };
    ClusterStatus {
        unavailable_segments: None,
        lost_segments: None,
        offline_transaction_partitions: None,
        cluster_id: cluster_id.to_owned(),
        standalone: cluster.is_none(),
        reported_by: own_id.0,
        controller: quorum.map(|quorum| quorum.leader),
        term: quorum.map(|quorum| quorum.term),
        feature_level: cluster.map_or(FEATURE_LEVEL, |_| state.feature_level()),
        brokers: ids
            .into_iter()
            .filter(|id| !state.is_removed(*id))
            .map(describe)
            .collect(),
    }
}

fn segments(state: &MetaState, topic: String, only: Option<u32>) -> anyhow::Result<TopicSegments> {
    let found = TopicName::new(topic.as_str())
        .ok()
        .and_then(|name| state.topic_named(&name));
    let found = found.with_context(|| format!("topic {topic:?} does not exist"))?;
    let wanted = found
        .partitions
        .iter()
        .zip(0..)
        .filter(|(_, index)| only.is_none_or(|only| only == *index));
    let partitions: Vec<_> = wanted
        .map(|(chain, partition)| {
            let id = PartitionId {
                topic: found.id,
                partition,
            };
            PartitionSegments {
                partition,
                leader: chain.elected.then_some(chain.leader.0),
                epoch: chain.epoch,
                log_start_offset: state.start_offset(id, chain.log_start),
                segments: describe_chain(state, id, chain, 0..usize::MAX),
            }
        })
        .collect();
    ensure!(
        !partitions.is_empty(),
        "topic {topic} has no partition {}",
        only.unwrap_or(0)
    );
    Ok(TopicSegments { topic, partitions })
}

/// The number of sealed segments that the archive has replaced. The metadata may list them until
/// the next roll.
fn count_replaced(state: &MetaState, id: PartitionId, chain: &Partition) -> usize {
    let last = state
        .archive(id)
        .and_then(|archive| archive.segments.last());
    last.map_or(0, |last| {
        chain
            .sealed
            .partition_point(|sealed| sealed.end <= last.sealed.end)
    })
}

/// The number of a partition's archive, sealed and active segments.
pub(crate) fn count_segments(state: &MetaState, id: PartitionId, chain: &Partition) -> usize {
    let archived = state
        .archive(id)
        .map_or(0, |archive| archive.segments.len());
    archived + chain.sealed.len() - count_replaced(state, id, chain) + 1
}

/// The segments at `positions` among a partition's archive segments and then its live ones.
pub(crate) fn describe_chain(
    state: &MetaState,
    id: PartitionId,
    chain: &Partition,
    positions: Range<usize>,
) -> Vec<SegmentStatus> {
    let archived = state.archived(id).map(|sealed| {
        (
            &sealed.segment,
            "archived",
            Some(sealed.base),
            Some(sealed.end),
        )
    });
    let live = chain.chain().skip(count_replaced(state, id, chain));
    let live = live.map(|link| match link.state {
        LinkState::Sealed { base, end } => (link.segment, "sealed", Some(base), Some(end)),
        LinkState::Active { base } => (link.segment, "active", Some(base), None),
        LinkState::Prepared => (link.segment, "prepared", None, None),
    });
    let wanted = archived
        .chain(live)
        .take(positions.end)
        .skip(positions.start);
    wanted
        .map(|(segment, state, base_offset, end_offset)| SegmentStatus {
            id: segment.id.to_string(),
            state: state.to_owned(),
            base_offset,
            end_offset,
            epoch: segment.writer_epoch,
            replicas: segment.replicas.iter().map(|id| id.0).collect(),
        })
        .collect()
}
