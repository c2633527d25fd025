//! The controller's failure detection.
//!
//! While this broker leads Raft, it probes every other broker, ticks the detector and publishes a
//! new view whenever the result changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::task::timeout;
use sq_sim::task::{Restarts, boxed, restarting};
use tokio_util::task::AbortOnDropHandle;

use super::detector::Detector;
use super::messages::{Request, Response, View};
use super::service::Service;
use super::{Cluster, PeerError, TICK};

/// How long the controller holds a heartbeat while its view is unchanged, and a broker a probe.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before a retry. The first ones come quickly, to tell a dead process (which refuses
/// the next connection) from a broken connection.
pub(super) fn backoff(failures: u32) -> Duration {
    Duration::from_millis(1 << failures.min(10)).min(TICK)
}

impl Service {
    pub(super) async fn run_controller(self, voters: usize) {
        let cluster = &self.cluster;
        let mut restarts = Restarts::new(&cluster.inner.endpoint.local.clock, "controller");
        loop {
            let term = boxed(async {
                let controller = cluster.controller();
                let is_controller = controller == Some(cluster.id());
                tokio::select! {
                    biased;
                    () = cluster.controller_changed(controller) => {}
                    () = cluster.detect_failures(), if is_controller => {}
                    () = self.manage_quorum(voters), if is_controller => {}
                }
            });
            // A panic ends the term, as a change of the controller does.
            restarts.run(term).await;
            *cluster.inner.detector.lock() = None;
            cluster.inner.view.send_replace(None);
        }
    }
}

impl Cluster {
    /// Updates the detector and publishes its view. A no-op unless this is the controller.
    pub(super) fn detect(&self, update: impl FnOnce(&mut Detector)) {
        let mut detector = self.inner.detector.lock();
        let Some(detector) = detector.as_mut() else {
            return;
        };
        update(detector);
        let alive: Vec<_> = detector.alive().map(|(id, _)| id.0).collect();
        let stopping: Vec<_> = detector
            .alive()
            .filter_map(|(id, stopping)| stopping.then_some(id.0))
            .collect();
        let stalled: Vec<_> = detector.stalled().map(|id| id.0).collect();
        let cut_off: Vec<_> = detector.cut_off().iter().map(|id| id.0).collect();
        self.inner.view.send_if_modified(|view| {
            let changed = view.as_ref().is_none_or(|old| {
                old.alive != alive
                    || old.stopping != stopping
                    || old.stalled != stalled
                    || old.cut_off != cut_off
            });
            if changed {
                let version = view.as_ref().map_or(1, |old| old.version + 1);
                *view = Some(View {
                    version,
                    alive,
                    stopping,
                    stalled,
                    cut_off,
                    ..View::default()
                });
            }
            changed
        });
    }

    pub(super) async fn poll_view(&self, known_version: u64) -> Option<View> {
        let mut view = self.inner.view.subscribe();
        let changed = async {
            let _ = view
                .wait_for(|view| {
                    view.as_ref()
                        .is_none_or(|view| view.version != known_version)
                })
                .await;
        };
        timeout(self.clock(), HEARTBEAT_INTERVAL, changed).await;
        let view = self.inner.view.borrow().clone()?;
        let (revision, reports) = (self.state().revision(), self.inner.usage.lock());
        Some(View {
            revision,
            usage: reports.last.clone(),
            verdicts: reports.timings.verdicts.clone(),
            links: reports.timings.links.clone(),
            ..view
        })
    }

    fn registered_members(&self) -> BTreeSet<BrokerId> {
        let state = self.inner.state.borrow();
        let ids = state.members().map(|member| member.id);
        ids.filter(|id| !state.is_removed(*id) && state.broker(*id).is_some())
            .collect()
    }

    async fn detect_failures(&self) {
        let previous = self
            .inner
            .contact
            .lock()
            .map(|(id, at)| (id, self.clock().now() - at));
        let inherited = self.inner.liveness.borrow().clone();
        let detector =
            Detector::take_over(self.id(), &self.registered_members(), &inherited, previous);
        *self.inner.detector.lock() = Some(detector);
        let mut probes = BTreeMap::new();
        loop {
            let members = self.registered_members();
            self.detect(|detector| {
                detector.set_members(&members);
                detector.tick();
            });
            probes.retain(|id, _| members.contains(id));
            for id in members.into_iter().filter(|id| *id != self.id()) {
                probes.entry(id).or_insert_with(|| {
                    let (cluster, clock) = (self.clone(), &self.inner.endpoint.local.clock);
                    let probing =
                        restarting(clock, "controller", move || cluster.clone().probe(id));
                    AbortOnDropHandle::new(sq_sim::task::spawn(probing))
                });
            }
            self.clock().sleep(TICK).await;
        }
    }

    /// Keeps a request open to a broker, to learn at once when its process exits.
    async fn probe(self, id: BrokerId) {
        let mut failures = 0;
        loop {
            let is_cut_off = |view: &View| view.cut_off.contains(&id.0);
            let tells = failures == 0 && self.inner.view.borrow().as_ref().is_some_and(is_cut_off);
            let request = if tells {
                Request::CutOff(())
            } else {
                Request::Probe(failures == 0)
            };
            match self.ask(id, request).await {
                Ok(answer) => {
                    failures = 0;
                    let follows = matches!(answer, Response::Done(()));
                    self.detect(|detector| {
                        detector.answered(id, follows);
                        if tells && follows {
                            detector.session_ended(id);
                        }
                    });
                    // These answers are not held.
                    if tells || matches!(answer, Response::Removed(())) {
                        self.clock().sleep(HEARTBEAT_INTERVAL).await;
                    }
                }
                Err(error) => {
                    failures = u32::saturating_add(failures, 1);
                    if matches!(error, PeerError::Refused(_)) {
                        self.detect(|detector| detector.refused(id));
                    }
                }
            }
            self.clock().sleep(backoff(failures)).await;
        }
    }
}
