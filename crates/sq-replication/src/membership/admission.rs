//! Keeps out a member whose directory contradicts what its peers know: an old copy of it, or one
//! that a quorum recovery gave up.
//!
//! 1. A **member** commits numbered *progress marks*: two at each start, and more while its
//!    replicas or the metadata change. It proposes one only after it has stored the one before.
//! 2. In every handshake, each **peer** tells the other how many of its marks it has seen, and
//!    about the last quorum recovery.
//! 3. A member that lacks a mark which it must have stored refuses all connections and stops.
//!
//! A starting member shakes hands with every member that it can reach before it runs Raft. A
//! controller has all committed marks, so an old copy cannot catch up from one and hide its age.
//!
//! A quorum recovery forgives every old copy. Once a peer has reported one, the marks that another
//! survivor remembers from before it exclude nobody.
//!
//! A copy can register while the original hangs or is cut off. The original then stops, as soon as
//! a peer or its own metadata shows that. It lacks what the copy has acknowledged, so it never
//! takes its place back.
//!
//! Invariant: a peer that has seen mark `n` proves that the member's log once held mark `n - 1`.
//! A committed entry never leaves that log, so no crash causes a refusal.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sq_meta::{BrokerId, Lineage, MetaState, Operation, ProposeError};
use sq_sim::FileSystem;
use sq_sim::task::timeout;
use tokio::sync::watch;

use super::old_log::OldLog;
use super::stall::write_probe;
use super::{Cluster, TICK};
use crate::peer::{Claim, Found, Gate, OlderBroker, Processes};

/// The time between marks while there are changes. It takes two to cover a change.
const MARK_INTERVAL: Duration = Duration::from_secs(2);
/// The same for a broker that is about to stop.
const STOPPING_MARK_INTERVAL: Duration = Duration::from_millis(10);

/// Why a broker must not take part in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    /// A peer has seen progress that the directory lacks.
    #[error(
        "the data directory is an old copy: broker {0} has seen this broker store later changes, so \
         it has forgotten votes or records that it acknowledged. Start it on its current directory, \
         or join with an empty one and decommission this broker id. If all brokers were restored from \
         copies of different ages, stop them all, run `sq cluster recover-quorum --data-dir DIR --lost` on \
         each, and repeat it with --yes on the newest. Start that one before the others"
    )]
    OldCopy(BrokerId),
    /// A quorum recovery counted it as lost.
    #[error(
        "broker {0} reports that the quorum was recovered without this broker; it can rejoin only \
         with an empty data directory"
    )]
    Lost(BrokerId),
    /// It was running during a recovery, so its leaders and fences are void.
    #[error("broker {0} reports that the quorum was recovered while this broker ran; restart it")]
    Recovered(BrokerId),
    /// Two survivors were recovered, each from its own metadata.
    #[error(
        "the quorum was recovered twice, from broker {0} and from broker {1}; stop all brokers, and \
         run `sq cluster recover-quorum` again on the one whose metadata is to be kept"
    )]
    RivalRecovery(BrokerId, BrokerId),
    /// A later process has registered with its id.
    #[error(
        "another process has registered as this broker, from a copy of its data directory. Keep that \
         one running, since it may have acknowledged records that this directory lacks. If it is \
         gone, start it again, or join with an empty directory and decommission this broker id. \
         Nothing was deleted"
    )]
    Replaced,
    /// It founded a cluster although its seeds had one.
    #[error(
        "most seeds belong to another cluster, so this broker founded a second one while they were \
         down. To join them, move its data directory aside and start it again. To read the records \
         that it has acknowledged, start it without seeds, away from clients. Nothing was deleted"
    )]
    SecondCluster,
    /// It met a broker of a version before 0.1.4 while it started.
    #[error(transparent)]
    Older(#[from] OlderBroker),
}

/// What a peer's claim proves about broker `me`.
fn judge(me: BrokerId, own: &Lineage, is_started: bool, claim: Claim) -> Option<Exclusion> {
    let (peer, rival) = (BrokerId(claim.from), BrokerId(claim.recovered_from));
    // A recovery restarts the count of marks.
    let proven = (claim.marks > 1).then(|| (claim.recoveries, claim.marks - 1));
    match &own.recovery {
        _ if claim.recoveries < own.recoveries() => None,
        Some(own) if claim.recoveries == own.number && rival != own.source => {
            Some(Exclusion::RivalRecovery(own.source, rival))
        }
        _ if claim.is_lost => Some(Exclusion::Lost(peer)),
        _ if proven > Some((own.recoveries(), own.marks_of(me))) => Some(Exclusion::OldCopy(peer)),
        _ if is_started && claim.recoveries > own.recoveries() => Some(Exclusion::Recovered(peer)),
        _ => None,
    }
}

/// A broker's [`Gate`].
#[derive(Debug)]
pub(super) struct Admission {
    me: BrokerId,
    incarnation: u64,
    processes: Processes,
    /// How many seeds belonged to another cluster when they were last asked.
    pub(super) foreign_seeds: AtomicUsize,
    /// From the whole log at start-up. The applied state takes a while to reach it.
    stored: Lineage,
    pub(super) applied: OnceLock<watch::Receiver<Arc<MetaState>>>,
    pub(super) is_started: AtomicBool,
    /// The members of this version that it has met, and whether they had started.
    pub(super) met: Mutex<BTreeMap<BrokerId, bool>>,
    exclusion: watch::Sender<Option<Exclusion>>,
    /// `None` for a broker without metadata.
    old_log: Option<OldLog>,
    /// Whether a peer has reported a recovery that the stored log lacks.
    has_missed_recovery: AtomicBool,
    /// The most recoveries that a peer has reported. Locked while a claim is judged.
    reported_recoveries: Mutex<u32>,
}

impl Admission {
    pub(super) fn new(
        (me, incarnation): (BrokerId, u64),
        stored: Option<&MetaState>,
        old_log: Option<OldLog>,
    ) -> Self {
        Self {
            me,
            incarnation,
            processes: Processes::default(),
            foreign_seeds: AtomicUsize::new(0),
            stored: stored.map(MetaState::lineage).cloned().unwrap_or_default(),
            applied: OnceLock::new(),
            is_started: AtomicBool::new(false),
            met: Mutex::default(),
            exclusion: watch::Sender::default(),
            old_log,
            has_missed_recovery: AtomicBool::new(false),
            reported_recoveries: Mutex::new(0),
        }
    }

    /// Call it before Raft gets a peer's message, which may replace the log with a recovered one.
    pub(super) async fn keep_old_log(&self) -> io::Result<()> {
        match &self.old_log {
            Some(log) if self.has_missed_recovery.load(Ordering::Acquire) => {
                log.set_aside().await.inspect_err(|error| {
                    tracing::error!(%error, "cannot copy the metadata aside, so this broker cannot join the recovered quorum yet");
                })
            }
            _ => Ok(()),
        }
    }

    /// Whether a peer has reported a recovery whose metadata has not arrived yet.
    pub(super) fn awaits_recovery(&self) -> bool {
        self.has_missed_recovery.load(Ordering::Acquire)
            && self.lineage(self.me).recoveries() <= self.stored.recoveries()
    }

    /// The stored or the applied lineage, whichever knows more about a broker.
    fn lineage(&self, about: BrokerId) -> Lineage {
        let position = |lineage: &Lineage| (lineage.recoveries(), lineage.marks_of(about));
        match self.applied.get().map(watch::Receiver::borrow) {
            Some(state) if position(state.lineage()) > position(&self.stored) => {
                state.lineage().clone()
            }
            _ => self.stored.clone(),
        }
    }

    /// Whether a broker of this version is known to serve the cluster, which may be this one.
    pub(super) fn is_served(&self) -> bool {
        self.is_started.load(Ordering::Acquire)
            || self.met.lock().values().any(|is_started| *is_started)
    }

    /// A starting broker gives way to an older one. Once this version serves, that one stays out instead.
    pub(super) fn check_versions(&self, found: &Found) -> Result<(), Exclusion> {
        if self.is_served() {
            Ok(())
        } else {
            Ok(OlderBroker::check(found)?)
        }
    }

    pub(super) fn exclusion(&self) -> Option<Exclusion> {
        self.exclusion.borrow().clone()
    }

    /// The first reason stays.
    pub(super) fn exclude(&self, exclusion: Exclusion) {
        self.exclusion
            .send_modify(|first| *first = first.take().or(Some(exclusion)));
    }

    pub(super) async fn excluded(&self) -> Exclusion {
        let mut changes = self.exclusion.subscribe();
        loop {
            if let Some(exclusion) = changes.borrow_and_update().clone() {
                return exclusion;
            }
            let _ = changes.changed().await;
        }
    }
}

impl Gate for Admission {
    fn claim(&self, about: BrokerId) -> Claim {
        let lineage = self.lineage(about);
        let (connected, replaced) = self.processes.of(about);
        Claim {
            from: self.me.0,
            recoveries: lineage.recoveries(),
            recovered_from: lineage.recovery.as_ref().map_or(0, |last| last.source.0),
            marks: lineage.marks_of(about),
            is_lost: lineage.is_lost(about),
            incarnation: Some(self.incarnation),
            connected,
            replaced,
            is_started: Some(self.is_started.load(Ordering::Acquire)),
        }
    }

    fn processes(&self) -> &Processes {
        &self.processes
    }

    fn admit(&self, claim: Claim) -> Result<(), String> {
        let (me, own, peer) = (self.me, self.lineage(self.me), BrokerId(claim.from));
        if own.is_lost(peer) {
            return Err(format!(
                "the quorum was recovered without broker {peer}, which can rejoin only with an empty data directory"
            ));
        }
        let mut reported = self.reported_recoveries.lock();
        if claim.recoveries > *reported {
            *reported = claim.recoveries;
            // A starting broker meets its peers in any order, and acts only when it has met all.
            if self.applied.get().is_none() {
                self.exclusion.send_modify(|first| {
                    first.take_if(|first| matches!(first, Exclusion::OldCopy(_)));
                });
            }
        }
        let is_started = self.is_started.load(Ordering::Acquire);
        let replaced = (claim.replaced == Some(self.incarnation)).then_some(Exclusion::Replaced);
        let Some(exclusion) = self
            .exclusion()
            .or(replaced)
            .or(judge(me, &own, is_started, claim))
        else {
            let is_missed = claim.recoveries > self.stored.recoveries();
            self.has_missed_recovery
                .fetch_or(is_missed, Ordering::AcqRel);
            self.met
                .lock()
                .extend(claim.is_started.map(|is_started| (peer, is_started)));
            return Ok(());
        };
        if matches!(exclusion, Exclusion::OldCopy(_)) && claim.recoveries < *reported {
            return Err(format!(
                "broker {peer} has yet to join the recovered quorum"
            ));
        }
        // Of two rivals, the one that already serves clients stays.
        if !(is_started && matches!(exclusion, Exclusion::RivalRecovery(..))) {
            self.exclude(exclusion.clone());
        }
        Err(format!("broker {me}: {exclusion}"))
    }
}

impl Cluster {
    /// Why this broker has left the cluster, unless it was decommissioned.
    pub fn exclusion(&self) -> Option<Exclusion> {
        self.inner.admission.exclusion()
    }

    /// How many of this broker's seeds belong to another cluster. They are asked only while a
    /// member is down, or while this broker is the only one.
    pub fn foreign_seeds(&self) -> usize {
        self.inner.admission.foreign_seeds.load(Ordering::Relaxed)
    }

    /// Shuts out the previous process of each other member when its next one registers.
    pub(super) async fn follow_registrations(self) {
        let (mut states, mut known, mut newest) = (self.watch(), BTreeMap::new(), (0, 0));
        let processes = &self.inner.admission.processes;
        loop {
            {
                let state = states.borrow_and_update();
                let position = (state.lineage().recoveries(), state.revision());
                // An earlier state would show a member's processes in the wrong order.
                let is_new = position > newest;
                newest = newest.max(position);
                for broker in state
                    .brokers()
                    .filter(|broker| is_new && broker.id != self.id())
                {
                    let previous = known.insert(broker.id, broker.incarnation);
                    if let Some(previous) = previous.filter(|old| *old != broker.incarnation) {
                        processes.replace(broker.id, previous);
                    }
                }
            }
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Excludes this broker once the metadata has another process or address for it. Call it after
    /// the registration.
    pub(super) async fn watch_own_registration(self) {
        let (me, admission) = (self.id(), &self.inner.admission);
        let (mut states, registered) = (self.watch(), self.state().revision());
        let is_replaced = |state: &Arc<MetaState>| {
            let is_other = state
                .broker(me)
                .is_some_and(|own| own.incarnation != admission.incarnation);
            let has_moved = state
                .member(me)
                .is_some_and(|own| own.peer_address != self.peer_address());
            state.revision() >= registered && (is_other || has_moved)
        };
        if states.wait_for(is_replaced).await.is_ok() {
            admission.exclude(Exclusion::Replaced);
        }
    }

    /// Waits for the metadata of a recovery that a peer has reported. The sole voter of an earlier
    /// one would otherwise register in its own log, which is about to be replaced.
    pub(super) async fn await_missed_recovery(&self) {
        let admission = &self.inner.admission;
        if admission.has_missed_recovery.load(Ordering::Acquire) {
            let (mut states, stored) = (self.watch(), admission.stored.recoveries());
            let _ = states
                .wait_for(|state| state.lineage().recoveries() > stored)
                .await;
        }
    }

    /// Closes the connections and the metadata log as soon as a peer excludes this broker.
    pub(super) async fn stop_when_excluded(self) {
        let exclusion = self.inner.admission.excluded().await;
        tracing::error!(%exclusion, "leaving the cluster");
        self.end_session();
        self.inner.removed.cancel();
        self.inner.endpoint.stop.cancel();
    }

    /// Makes every earlier copy of the directory detectable, and keeps doing so in the background.
    pub(super) async fn start_marking(&self, fs: Arc<dyn FileSystem>, data_dir: PathBuf) {
        let covered = self.activity();
        for _ in 0..2 {
            while self.mark().await.is_err() {
                self.clock().sleep(TICK).await;
            }
        }
        self.supervise("progress_marks", move |cluster| {
            cluster.keep_marking(covered, Arc::clone(&fs), data_dir.clone())
        });
    }

    async fn keep_marking(
        self,
        mut covered: (u64, u64),
        fs: Arc<dyn FileSystem>,
        data_dir: PathBuf,
    ) {
        let (stopping, mut owed) = (&self.inner.stopping, 0);
        loop {
            if stopping.is_cancelled() {
                self.clock().sleep(STOPPING_MARK_INTERVAL).await;
            } else {
                timeout(self.clock(), MARK_INTERVAL, stopping.cancelled()).await;
            }
            let activity = self.activity();
            if std::mem::replace(&mut covered, activity) != activity {
                owed = 2;
            }
            if owed > 0 {
                // While storage that the brokers share hangs, an entry would block Raft too.
                let _ = write_probe(&*fs, &data_dir).await;
                owed -= u32::from(self.mark().await.is_ok());
            }
        }
    }

    /// Changes with everything that this broker acknowledges, except for marks.
    fn activity(&self) -> (u64, u64) {
        let revision = self.inner.state.borrow().revision();
        (revision, self.inner.writes.completed())
    }

    async fn mark(&self) -> Result<(), ProposeError> {
        let broker = self.id();
        let stored = self.inner.state.borrow().lineage().marks_of(broker);
        let mark = Operation::MarkProgress { broker, stored };
        self.propose(mark).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exclusion_after(claims: [(u32, u64); 2]) -> Option<Exclusion> {
        let admission = Admission::new((BrokerId(1), 1), None, None);
        for (peer, (recoveries, marks)) in (2..).zip(claims) {
            let claim = Claim {
                recoveries,
                marks,
                ..Claim::empty(BrokerId(peer))
            };
            let admitted = admission.admit(claim);
            assert!(marks == 0 || admitted.is_err());
        }
        admission.exclusion()
    }

    #[test]
    fn a_recovery_voids_only_the_marks_from_before_it() {
        let (recovered, before, since) = ((1, 0), (0, 9), (1, 9));
        assert_eq!(exclusion_after([recovered, before]), None);
        assert_eq!(exclusion_after([before, recovered]), None);
        for claims in [
            [since, recovered],
            [recovered, since],
            [before, since],
            [before, (0, 0)],
        ] {
            assert!(matches!(
                exclusion_after(claims),
                Some(Exclusion::OldCopy(_))
            ));
        }
    }
}
