//! The status of the brokers, the quorum and balancing.

use std::collections::BTreeSet;

use sq_config::HostPort;
use sq_meta::{BrokerId, MemberState, MetaState};
use sq_protocol::admin::cluster::{
    BrokerStatus, ClusterStatus, PauseStatus, SegmentMove, SlowLink, SlowStatus,
};
use sq_replication::membership::{Cluster, Liveness, Quorum};
use sq_replication::{Replicator, Slowness, Stage};

use crate::broker::Broker;

pub(crate) async fn status(this: &Broker) -> ClusterStatus {
    let releases = Box::pin(this.meta.releases()).await;
    let quorum = this.meta.quorum().await;
    let (state, cluster) = (this.meta.applied().keep(), this.cluster());
    let liveness = cluster.map(|cluster| cluster.liveness().borrow().clone());
    let counts = liveness.as_ref().map_or(Some((0, 0)), |view| {
        this.coverage.count_unavailable(&state, view)
    });
    let (unavailable_segments, lost_segments) = counts.unzip();
    let (cluster_id, own_id) = (&this.identity.cluster_id, this.meta.broker());
    let mut status = ClusterStatus {
        moves: cluster.map_or_else(Vec::new, |cluster| moves(cluster, &state)),
        pinned: super::pins::describe(this, &state),
        feature_level: this.meta.feature_level(),
        unavailable_segments,
        lost_segments,
        offline_transaction_partitions: liveness.map_or(Some(0), |view| {
            count_offline_transaction_partitions(this, &state, &view)
        }),
        ..describe_brokers(cluster_id, own_id, cluster, &state, quorum.as_ref())
    };
    super::losses::describe(&mut status, &state, this.clock.wall_ms());
    super::upgrade::describe(&mut status, releases);
    if let (Some(cluster), None) = (cluster, &quorum) {
        drop(state);
        add_last_voters(&mut status, cluster).await;
    }
    if status.unavailable_segments.is_some() {
        let shortfall = this.meta.of_replicas(Replicator::shortfall);
        status.segments_waiting_for_room = Some(shortfall.segments);
        status.bytes_waiting_for_room = Some(shortfall.bytes);
        for broker in &mut status.brokers {
            let held = shortfall.leaving.get(&BrokerId(broker.id));
            broker.segments_waiting_for_room = Some(held.copied().unwrap_or(0));
        }
    }
    if let (None, [own]) = (cluster, &mut status.brokers[..]) {
        (own.disk_total_bytes, own.disk_free_bytes) = this.topics.disk_space().await.unzip();
    }
    status
}

/// Without a controller, the operator needs to know which voters to start.
pub(super) async fn add_last_voters(status: &mut ClusterStatus, cluster: &Cluster) {
    let voters = Box::pin(cluster.probe_voters()).await;
    for broker in &mut status.brokers {
        broker.reachable = voters.get(&BrokerId(broker.id)).copied();
        broker.voter = (!voters.is_empty()).then_some(broker.reachable.is_some());
    }
}

fn moves(cluster: &Cluster, state: &MetaState) -> Vec<SegmentMove> {
    let moves = cluster.usage().into_iter().filter_map(|(to, usage)| {
        let copy = usage.copying?;
        Some(SegmentMove {
            topic: Some(state.topic(copy.partition().topic)?.name.to_string()),
            partition: Some(copy.partition().partition),
            segment: copy.segment().to_string(),
            copied_bytes: copy.bytes,
            from: copy.replaces().map(|id| id.0),
            to: to.0,
            reason: copy.reason().to_string(),
        })
    });
    moves.collect()
}

fn count_offline_transaction_partitions(
    this: &Broker,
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

fn describe_slowness(slowness: &Slowness) -> SlowStatus {
    let stage = match slowness.stage() {
        Stage::Normal | Stage::Returning => "returning",
        Stage::Slow => "slow",
        Stage::LeftOut => "left-out",
    };
    SlowStatus {
        stage: stage.to_owned(),
        disk_us: slowness.disk_us,
        link_us: slowness.link_us,
        others_us: slowness.others_us,
        age_seconds: slowness.age_seconds,
        seconds_left: slowness.seconds_left(),
        pauses: slowness.pause_source().map(|source| PauseStatus {
            source: source.to_owned(),
            count: slowness.pauses,
            typical_us: slowness.pause_us,
        }),
    }
}

fn describe_slow_links(cluster: Option<&Cluster>, id: BrokerId) -> Vec<SlowLink> {
    let links = cluster.into_iter().flat_map(Cluster::slow_links);
    let own = links.filter(|((a, b), _)| *a == id || *b == id);
    own.map(|((a, b), link)| SlowLink {
        peer: if a == id { b.0 } else { a.0 },
        round_trip_us: link.link_us,
        detour_us: link.others_us,
        seconds_left: link.seconds_left(),
    })
    .collect()
}

pub(super) fn describe_brokers(
    cluster_id: &str,
    own_id: BrokerId,
    cluster: Option<&Cluster>,
    state: &MetaState,
    quorum: Option<&Quorum>,
) -> ClusterStatus {
    let liveness = cluster.map(|cluster| cluster.liveness().borrow().clone());
    let replicas = state.replica_counts();
    let usage = cluster.map_or_default(Cluster::usage);
    let slow = cluster.map_or_default(Cluster::slow_brokers);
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
        let usage = usage.get(&id);
        let disk = usage.filter(|usage| usage.total_bytes > 0);
        BrokerStatus {
            id: id.0,
            address: broker.map(|broker| HostPort::new(&broker.host, broker.port).to_string()),
            peer_address: member.map(|member| member.peer_address.clone()),
            rack: broker.and_then(|broker| broker.rack.clone()),
            state: name.to_owned(),
            stalled: liveness
                .as_ref()
                .is_some_and(|view| view.stalled.contains(&id)),
            slow: slow.get(&id).is_some_and(Slowness::is_slow),
            slowness: slow.get(&id).map(describe_slowness),
            slow_links: describe_slow_links(cluster, id),
            room_wait_seconds: usage
                .filter(|usage| usage.was_recently_full())
                .map(|usage| usage.room_wait_seconds),
            nearly_full: usage.is_some_and(|usage| usage.is_nearly_full),
            alive: quorum.map(|_| {
                liveness
                    .as_ref()
                    .is_none_or(|view| view.alive.contains(&id))
            }),
            voter: node.map(|node| node.is_voter),
            reachable: None,
            metadata_lag: quorum
                .and_then(|quorum| Some(quorum.high_watermark.saturating_sub(node?.log_end?))),
            leaders: state.load(id).leaderships,
            segments: replicas.get(&id).copied().unwrap_or(0),
            segments_waiting_for_room: None,
            feature_level: cluster.and_then(|cluster| cluster.supported_level(id)),
            version: None,
            directory_level: None,
            refuses_older_releases: None,
            disk_total_bytes: disk.map(|disk| disk.total_bytes),
            disk_free_bytes: disk.map(|disk| disk.free_bytes),
            stored_bytes: usage.map(|usage| usage.stored_bytes),
            write_bytes_per_second: usage.map(|usage| usage.write_bytes_per_second),
        }
    };
    ClusterStatus {
        unavailable_segments: None,
        lost_segments: None,
        offline_transaction_partitions: None,
        segments_waiting_for_room: None,
        bytes_waiting_for_room: None,
        cluster_id: cluster_id.to_owned(),
        standalone: cluster.is_none(),
        reported_by: own_id.0,
        controller: quorum.map(|quorum| quorum.leader),
        term: quorum.map(|quorum| quorum.term),
        feature_level: state.feature_level(),
        upgrade: None,
        balancing_paused: cluster.map(|_| state.is_balancing_paused()),
        moves: Vec::new(),
        pinned: Vec::new(),
        possible_losses: Vec::new(),
        possible_loss_count: 0,
        brokers: ids
            .into_iter()
            .filter(|id| !state.is_removed(*id))
            .map(describe)
            .collect(),
    }
}
