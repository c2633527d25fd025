//! State shared by all replicated logs of a broker: calls to replicas, and broker health.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, Feature, MemberState, ReplicaSet};
use sq_roll::Node;
use sq_roll::internal::expiry_clock;
use sq_sim::Clock;
use sq_storage::{Reserve, SegmentIds, WalConfig};
use tokio::sync::{Semaphore, watch};

use crate::membership::Cluster;
use crate::model::disks::Disks;
use crate::model::health::{Condition, Health};
use crate::model::lowering::Lowering;
use crate::model::messages::{Append, Call, ReplicaError, Report, Response};
use crate::model::placement::Planned;
use crate::model::racks::Racks;
use crate::model::segment::SegmentKey;
use crate::peer::{Channel, Lane, PeerError, Ticket};
use crate::pools::Pools;
use crate::progress::Progress;
use crate::replica::Reply;
use crate::replica::driver::Driver;
use crate::replica::work::Work;

/// How long a broker that failed a write gets no segment at all, and how long it is avoided.
const FAILING_FOR: Duration = Duration::from_millis(500);
const SUSPECT_FOR: Duration = Duration::from_secs(30);
/// The longest that a write waits behind such a backlog.
pub(crate) const BACKLOG_TIMEOUT: Duration = Duration::from_mins(2);
/// Uncommitted bytes over all partitions; below the bound of a peer's send queue.
const UNCOMMITTED_BYTES: usize = 128 << 20;
const CONCURRENT_TAIL_COPIES: usize = 64;

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) cluster: Cluster,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) node: Node,
    pub(crate) segment_ids: SegmentIds,
    pub(crate) reserve: Option<Reserve>,
    pub(crate) store: Arc<Driver>,
    pub(crate) work: Arc<Work>,
    pub(crate) health: watch::Sender<Arc<Health>>,
    pub(crate) uncommitted_bytes: Arc<Semaphore>,
    pub(crate) tail_copies: Semaphore,
    pub(crate) pools: Pools,
    /// Whether this broker stages new replicas. The others presumably do the same.
    pub(crate) has_staging: bool,
    /// Each leader that awaits a tick holds a reference.
    pub(crate) ticking: Arc<()>,
    /// So does each log that forwards appends.
    pub(crate) forwarding: Arc<()>,
    pub(crate) forwarded_appends: AtomicU64,
    /// The partitions that this broker has handed over to a prepared leader.
    pub(crate) handovers: AtomicU64,
    /// When a read from each broker last failed or was slow.
    pub(crate) failed_reads: Mutex<BTreeMap<BrokerId, Duration>>,
    /// See [`Report::may_lack_replicas`].
    pub(crate) may_lack_replicas: AtomicBool,
    /// See [`Report::unverified_replicas`].
    pub(crate) unverified_replicas: AtomicUsize,
    pub(crate) lowering: Mutex<Lowering>,
    disks: Mutex<Arc<Disks>>,
    repair_delay: Duration,
    peers: Mutex<BTreeMap<BrokerId, Peer>>,
}

/// This broker's observations of one incarnation of a peer, on [`Node::now`].
#[derive(Debug, Default)]
struct Peer {
    incarnation: u64,
    down_since: Option<Duration>,
    /// A new member has joined since it went down, presumably in its place.
    is_succeeded: bool,
    failed_at: Option<Duration>,
    is_full: bool,
    unverified_replicas: usize,
    progress: Progress,
}

fn mark_succeeded(peers: &mut BTreeMap<BrokerId, Peer>, joined: BrokerId) {
    for (_, peer) in peers.range_mut(..joined) {
        peer.is_succeeded = peer.down_since.is_some();
    }
}

impl Context {
    pub(crate) fn new(
        cluster: Cluster,
        clock: Arc<dyn Clock>,
        node: Node,
        wal: &WalConfig,
        (store, work): (Arc<Driver>, Arc<Work>),
        repair_delay: Duration,
        has_staging: bool,
    ) -> Self {
        let context = Self {
            pools: Pools::new(&clock),
            has_staging,
            ticking: Arc::default(),
            forwarding: Arc::default(),
            forwarded_appends: AtomicU64::new(0),
            handovers: AtomicU64::new(0),
            cluster,
            clock,
            node,
            segment_ids: wal.segment_ids.clone(),
            reserve: wal.reserve.clone(),
            store,
            work,
            health: watch::Sender::default(),
            uncommitted_bytes: Arc::new(Semaphore::new(UNCOMMITTED_BYTES)),
            tail_copies: Semaphore::new(CONCURRENT_TAIL_COPIES),
            repair_delay,
            failed_reads: Mutex::default(),
            may_lack_replicas: AtomicBool::new(true),
            unverified_replicas: AtomicUsize::new(0),
            lowering: Mutex::default(),
            disks: Mutex::default(),
            peers: Mutex::default(),
        };
        context.refresh_health();
        context
    }

    pub(crate) fn health(&self) -> Arc<Health> {
        Arc::clone(&self.health.borrow())
    }

    pub(crate) fn has_handovers(&self) -> bool {
        self.cluster.applied().feature_level() >= Feature::Handover.level()
    }

    pub(crate) fn disks(&self) -> Arc<Disks> {
        Arc::clone(&self.disks.lock())
    }

    /// `count`, unless a reassignment has yet to lower it. It applies to the segments of this leader.
    pub(crate) fn replica_count(
        &self,
        id: sq_meta::PartitionId,
        count: ReplicaCount,
    ) -> ReplicaCount {
        let state = self.cluster.applied();
        let health = self.health();
        self.lowering
            .lock()
            .count(&state, &health, (id, self.cluster.id()), count)
    }

    /// Chooses the replicas of a segment that this broker will write.
    pub(crate) fn place(&self, segment: Planned, count: ReplicaCount) -> Option<ReplicaSet> {
        let (state, me) = (self.cluster.applied(), self.cluster.id());
        let count = self.replica_count(segment.partition, count);
        self.health()
            .place(&state, &self.disks(), segment, me, count)
    }

    /// Combines the controller's view with this broker's own observations.
    pub(crate) fn refresh_health(&self) {
        let mut peers = self.peers.lock();
        let (state, now) = (self.cluster.applied(), self.node.now());
        let liveness = Arc::clone(&self.cluster.liveness().borrow());
        let slow = self.cluster.slow_brokers().into_iter();
        let mut health = Health {
            in_session: liveness.in_session,
            racks: Racks::of(&state),
            slow: slow.map(|(id, slow)| (id, slow.stage())).collect(),
            slow_links: self.cluster.slow_links().into_keys().collect(),
            ..Health::default()
        };
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::EndlessSession.is_planted() {
            health.in_session = true;
        }
        let newest = state.brokers().map(|broker| broker.id).max();
        if let Some(joined) = newest.filter(|id| !peers.contains_key(id)) {
            mark_succeeded(&mut peers, joined);
        }
        for broker in state.brokers() {
            if state.is_removed(broker.id) {
                expiry_clock(&self.node).set_peer(broker.id.0, None);
            }
            let peer = peers.entry(broker.id).or_default();
            if peer.incarnation != broker.incarnation {
                *peer = Peer {
                    incarnation: broker.incarnation,
                    progress: peer.progress.clone(),
                    ..Peer::default()
                };
            }
            peer.down_since =
                (!liveness.alive.contains(&broker.id)).then(|| peer.down_since.unwrap_or(now));
            peer.is_succeeded &= peer.down_since.is_some();
            if broker.id == self.cluster.id() {
                peer.is_full = self.is_full();
            }
            let within =
                |at: Option<Duration>, span| at.is_some_and(|at| now.saturating_sub(at) < span);
            let member_state = state.member(broker.id).map(|member| member.state);
            if member_state == Some(MemberState::Draining) {
                health.draining.insert(broker.id);
            }
            let condition = match member_state {
                Some(MemberState::Removed) => Condition::Lost,
                // The delay is for a broker that may return. Of these, the operator has said otherwise.
                Some(MemberState::Draining) if peer.down_since.is_some() => Condition::Lost,
                _ if peer.down_since.is_some() && self.cluster.is_replaced(broker.id) => {
                    Condition::Lost
                }
                _ if peer.is_succeeded => Condition::Lost,
                _ if within(peer.down_since, self.repair_delay) => Condition::Down,
                _ if peer.down_since.is_some() => Condition::Lost,
                _ if liveness.stopping.contains(&broker.id) => Condition::Stopping,
                // A drain must go on, since it frees the disk.
                Some(MemberState::Active) if peer.is_full => Condition::Full,
                _ if within(peer.failed_at, FAILING_FOR) => Condition::Failing,
                _ if within(peer.failed_at, SUSPECT_FOR) => Condition::Suspect,
                Some(MemberState::Draining) => Condition::Draining,
                _ => Condition::Healthy,
            };
            health.brokers.insert(broker.id, condition);
        }
        let disks = Disks::new(self.cluster.usage());
        health.set_room(&disks);
        *self.disks.lock() = Arc::new(disks);
        if **self.health.borrow() != health {
            self.health.send_replace(Arc::new(health));
            self.work.add_all();
        }
    }

    pub(crate) fn succeed_down_members(&self) {
        mark_succeeded(&mut self.peers.lock(), self.cluster.id());
        self.refresh_health();
    }

    pub(crate) fn own_report(&self) -> Report {
        Report {
            now_ms: expiry_clock(&self.node).own_ms(),
            is_full: self.is_full(),
            may_lack_replicas: self.may_lack_replicas.load(Ordering::Relaxed),
            unverified_replicas: self.unverified_replicas.load(Ordering::Relaxed) as u64,
        }
    }

    fn is_full(&self) -> bool {
        self.reserve.as_ref().is_some_and(Reserve::is_given_back)
    }

    fn record_report(&self, broker: BrokerId, report: Report) {
        expiry_clock(&self.node).set_peer(broker.0, Some(report.now_ms));
        let mut peers = self.peers.lock();
        let peer = peers.entry(broker).or_default();
        peer.is_full = report.is_full;
        peer.unverified_replicas = report.unverified_replicas.try_into().unwrap_or(usize::MAX);
    }

    /// The number of unverified replicas on each broker that has last reported any.
    pub(crate) fn unverified_by_broker(&self) -> BTreeMap<BrokerId, usize> {
        let own = (
            self.cluster.id(),
            self.unverified_replicas.load(Ordering::Relaxed),
        );
        let peers = self.peers.lock();
        let counts = peers
            .iter()
            .map(|(id, peer)| (*id, peer.unverified_replicas));
        counts
            .chain([own])
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// Keeps new segments off a broker that failed a write.
    pub(crate) fn report_failure(&self, broker: BrokerId, error: &ReplicaError) {
        if matches!(error, ReplicaError::Fenced(_) | ReplicaError::Closed(())) {
            return;
        }
        if self.health().of(broker) < Condition::Suspect {
            tracing::warn!(%broker, %error, "replica write failed; placing new segments on other brokers");
            self.cluster
                .count_incident(|counts| *counts.replica_failures.entry(broker).or_default() += 1);
        }
        self.peers.lock().entry(broker).or_default().failed_at = Some(self.node.now());
        self.refresh_health();
    }

    pub(crate) fn progress(&self, broker: BrokerId) -> Progress {
        self.peers
            .lock()
            .entry(broker)
            .or_default()
            .progress
            .clone()
    }

    /// Decodes a response, and records what its broker says about itself.
    pub(crate) fn read_response(
        &self,
        from: BrokerId,
        response: Result<Bytes, PeerError>,
    ) -> Result<Response, ReplicaError> {
        let response = Response::parse(response)?;
        if let Some(report) = response.report.filter(|_| from != self.cluster.id()) {
            self.record_report(from, report);
        }
        response.into_result()
    }

    /// Sends an append to the broker of each ticket, encoding it once.
    pub(crate) fn append(
        &self,
        key: SegmentKey,
        append: Append,
        tickets: impl IntoIterator<Item = Ticket>,
    ) {
        let me = self.cluster.id();
        let (mut encoded, mut own) = (None, None);
        for ticket in tickets {
            if ticket.to == me {
                own = Some(ticket);
            } else {
                let request = encoded.get_or_insert_with(|| append.encode_for(key));
                self.cluster.endpoint().send_append(request.clone(), ticket);
            }
        }
        if let Some(ticket) = own {
            self.store.append(me, key, (append, false), ticket);
        }
    }

    /// Sends one call to every replica, encoding it once.
    pub(crate) fn broadcast(
        self: &Arc<Self>,
        replicas: &ReplicaSet,
        key: SegmentKey,
        call: &Call,
    ) -> Vec<(BrokerId, Reply)> {
        let mut encoded = None;
        replicas
            .iter()
            .map(|to| (to, self.send(to, key, call, &mut encoded)))
            .collect()
    }

    fn send(
        self: &Arc<Self>,
        to: BrokerId,
        key: SegmentKey,
        call: &Call,
        encoded: &mut Option<Bytes>,
    ) -> Reply {
        let lane = match call {
            Call::Append(_) => Lane::Append,
            Call::Read(_) | Call::Sizes(_) | Call::Rates(()) => Lane::Bulk,
            _ => Lane::Control,
        };
        let reply: Reply = if to == self.cluster.id() && call.is_for_store() {
            self.store.call(self.cluster.id(), key, call.clone())
        } else {
            let request = encoded.get_or_insert_with(|| call.clone().encode_for(key));
            let (context, endpoint) = (Arc::clone(self), self.cluster.endpoint());
            let (ticket, response) = Ticket::awaited(to);
            if lane == Lane::Append {
                endpoint.send_append(request.clone(), ticket);
            } else {
                endpoint.send_plain(Channel::Data(lane), vec![request.clone()], ticket);
            }
            Box::pin(async move { context.read_response(to, response.await) })
        };
        // A copy has no time limit.
        let is_timed = !matches!(call, Call::Replace(_));
        let (context, mut health) = (Arc::clone(self), self.health.subscribe());
        Box::pin(async move {
            // A broker that is reported down still gets a moment: the report may be stale.
            let is_down = async {
                let _ = health.wait_for(|health| !health.is_alive(to)).await;
                context.clock.sleep(FAILING_FOR).await;
            };
            let began = context.node.now();
            tokio::select! {
                biased;
                response = reply => {
                    if is_timed && response.is_ok() {
                        context.record_answer(to, began);
                    }
                    return response;
                }
                () = is_down => {}
                () = context.call_timeout(to), if is_timed => {}
            }
            Err(ReplicaError::Unavailable(format!(
                "broker {to} did not respond"
            )))
        })
    }

    pub(crate) fn call(self: &Arc<Self>, to: BrokerId, key: SegmentKey, call: &Call) -> Reply {
        self.send(to, key, call, &mut None)
    }

    /// Sends a write to every replica and waits for all of them.
    pub(crate) fn write_all(
        self: &Arc<Self>,
        replicas: &ReplicaSet,
        key: SegmentKey,
        call: &Call,
    ) -> impl Future<Output = Result<(), ReplicaError>> + Send + use<> {
        let replies = self
            .broadcast(replicas, key, call)
            .into_iter()
            .map(|(broker, reply)| {
                let context = Arc::clone(self);
                async move {
                    let result = reply.await;
                    result.inspect_err(|error| context.report_failure(broker, error))
                }
            });
        let replies = futures_util::future::join_all(replies);
        async move {
            replies
                .await
                .into_iter()
                .try_for_each(|reply| reply.map(drop))
        }
    }
}
