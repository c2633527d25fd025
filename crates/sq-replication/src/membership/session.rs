//! Every broker's tasks: heartbeats to the controller, session expiry and peer addresses.
//!
//! 1. The **broker** sends a heartbeat that says whether it is stopping or stalled.
//! 2. The **controller** holds it until its view of the live brokers changes, or for the heartbeat
//!    interval, and answers with that view and its metadata revision.
//! 3. The answer renews the broker's session and read lease, and the next heartbeat follows at once.
//!
//! Without answers, the broker searches for a controller among all members. Its read lease lapses,
//! which stops reads, and then its session ends, which makes its leaders resign.
//!
//! Invariant: a lapsed lease counts again only after the broker has applied the controller's
//! revision, so a replaced leader learns of that before it serves another read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sq_meta::{BrokerId, Member, MemberState, MetaState};
use sq_sim::{CollectMap, Instant};

use super::controller::{HEARTBEAT_INTERVAL, backoff};
use super::discovery::SEARCH_AFTER;
use super::messages::{Heartbeat, Request, Response, View, broker_ids};
use super::service::Service;
use super::{Cluster, Liveness, PeerError, SESSION_TIMEOUT, TICK};

type KnownMembers = BTreeMap<BrokerId, Arc<Member>>;

impl Service {
    pub(super) async fn run_heartbeats(self) {
        let cluster = &self.cluster;
        loop {
            let (controller, stopping) =
                (cluster.controller(), cluster.inner.stopping.is_cancelled());
            tokio::select! {
                biased;
                () = cluster.controller_changed(controller) => {}
                () = cluster.inner.stopping.cancelled(), if !stopping => {}
                () = self.send_heartbeats(controller, stopping) => {}
            }
        }
    }

    async fn send_heartbeats(&self, controller: Option<BrokerId>, stopping: bool) {
        let cluster = &self.cluster;
        let Some(controller) = controller else {
            cluster.clock().sleep(SEARCH_AFTER).await;
            // Reopens the log after a disk error. No peer would do that for a sole voter.
            let _ = self.log.quorum().await;
            return;
        };
        let (mut known_version, mut failures) = (0, 0);
        loop {
            let (sent, usage) = (cluster.clock().now(), cluster.inner.usage.lock().own);
            let timings = Some(Box::new(cluster.inner.usage.lock().timings.own.clone()));
            match cluster
                .ask(
                    controller,
                    Request::Heartbeat(Heartbeat {
                        known_version,
                        stopping,
                        stalled: cluster.stall().is_some(),
                        usage,
                        timings,
                    }),
                )
                .await
            {
                Ok(Response::View(view)) => {
                    (known_version, failures) = (view.version, 0);
                    // A response that sat in a buffer during a pause must not renew the session.
                    let mut at = cluster.clock().now().min(sent + HEARTBEAT_INTERVAL);
                    if controller == cluster.id() {
                        at = self.last_heard_by_quorum(at).await;
                    }
                    self.follow_cuts(controller, &view);
                    cluster.renew_session(controller, at, &view);
                    continue;
                }
                Ok(Response::Removed(())) => cluster.inner.removed.cancel(),
                Err(PeerError::Refused(_)) => self.log.report_down(controller),
                _ => {}
            }
            (known_version, failures) = (0, u32::saturating_add(failures, 1));
            cluster.clock().sleep(backoff(failures)).await;
        }
    }

    /// Tracks peer addresses, and gives up Raft leadership while stopping, draining, stalled or slow.
    pub(super) async fn follow_members(self, stored: Option<Arc<MetaState>>) {
        let cluster = &self.cluster;
        let members = stored.iter().flat_map(|state| state.members());
        let mut known: KnownMembers = members.map(|one| (one.id, Arc::clone(one))).collect_map();
        let stored_revision = stored.map_or(0, |state| state.revision());
        let (mut state, mut liveness) = (cluster.watch(), cluster.liveness());
        loop {
            // The addresses in the stored log are already set, and replaying it passes older ones.
            let is_replayed = state.borrow().revision() >= stored_revision;
            if is_replayed || liveness.borrow().in_session {
                cluster.update_addresses(&mut known);
            }
            let stopping = cluster.inner.stopping.is_cancelled();
            let is_leaving = known
                .get(&cluster.id())
                .is_some_and(|own| own.state != MemberState::Active);
            let is_stalled = cluster.stall().is_some() && !liveness.borrow().in_session;
            let is_unfit = is_stalled || cluster.is_too_slow_to_control();
            self.log.set_resigning(stopping || is_leaving || is_unfit);
            tokio::select! {
                biased;
                () = cluster.inner.stopping.cancelled(), if !stopping => {}
                _ = state.changed() => {}
                _ = liveness.changed() => {}
                () = cluster.clock().sleep(HEARTBEAT_INTERVAL) => {}
            }
        }
    }
}

impl Cluster {
    /// Applies only changes, because an address from a handshake may be newer than the metadata.
    fn update_addresses(&self, known: &mut KnownMembers) {
        for member in self.state().members() {
            let old = known.insert(member.id, Arc::clone(member));
            let has_moved = old.map(|old| old.peer_address != member.peer_address);
            if has_moved == Some(true) {
                self.inner.moved.lock().insert(member.id);
            }
            if has_moved != Some(false) {
                self.inner
                    .endpoint
                    .set_address(member.id, &member.peer_address);
            }
        }
    }

    fn renew_session(&self, controller: BrokerId, at: Instant, view: &View) {
        if self.clock().now() - at >= SESSION_TIMEOUT {
            return;
        }
        if self.time_without_controller() >= super::READ_LEASE {
            self.inner
                .lease_revision
                .store(view.revision, Ordering::Release);
        }
        self.inner.usage.lock().last.extend(&view.usage);
        if controller != self.id() {
            let board = &mut self.inner.usage.lock().timings;
            board.verdicts.clone_from(&view.verdicts);
            board.links.clone_from(&view.links);
        }
        let committed = &self.inner.committed_revision;
        committed.fetch_max(view.revision, Ordering::Relaxed);
        // Its metadata may never show that it was replaced, so it acts as if it were cut off.
        let me = self.id().0;
        let is_stalled = view.stalled.contains(&me) && !view.alive.contains(&me);
        let mut contact = self.inner.contact.lock();
        let in_session = !is_stalled && !self.is_cut_off();
        let before = std::mem::replace(&mut *contact, in_session.then_some((controller, at)));
        let is_new = in_session && before.is_none_or(|(old, _)| old != controller);
        let next = Liveness {
            alive: broker_ids(&view.alive),
            stopping: broker_ids(&view.stopping),
            stalled: broker_ids(&view.stalled),
            in_session,
        };
        if is_new || **self.inner.liveness.borrow() != next {
            tracing::info!(%controller, alive = ?view.alive, stopping = ?view.stopping, stalled = ?view.stalled, "cluster view changed");
            // First, so that whoever sees a broker gone can tell that it has just failed.
            let last = Arc::clone(&self.inner.liveness.borrow());
            self.note_departures(&last, &view.alive);
            self.inner.liveness.send_replace(Arc::new(next));
        }
    }

    /// Returns whether the broker was in session.
    pub(super) fn end_session(&self) -> bool {
        self.inner
            .liveness
            .send_if_modified(|liveness| std::mem::take(&mut Arc::make_mut(liveness).in_session))
    }

    pub(super) async fn expire_sessions(self) {
        loop {
            let remaining = {
                let contact = self.inner.contact.lock();
                let remaining = contact.map_or(Duration::ZERO, |(_, at)| {
                    at + SESSION_TIMEOUT - self.clock().now()
                });
                if remaining.is_zero() && self.end_session() {
                    self.count_incident(|counts| counts.session_expirations += 1);
                    tracing::warn!(
                        "no contact with a controller for {SESSION_TIMEOUT:?}; session expired"
                    );
                }
                remaining
            };
            self.clock().sleep(remaining.max(TICK)).await;
        }
    }
}
