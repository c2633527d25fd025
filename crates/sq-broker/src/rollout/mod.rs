//! The two questions of a rollout: is this broker ready, and is it safe to stop a broker?
//!
//! 1. A started **member** takes a `survey` of the cluster a few times a second.
//! 2. Its `gate` keeps it unready until the replicas and the vote that its absence cost are back.
//!    The gate then stays open, so that the failure of another broker does not close it.
//! 3. Any **broker** decides from a fresh survey whether a broker can `stop`. The others must be
//!    able to open new `connections` to each other.
//!
//! Readiness is advice to an orchestrator. A broker that waits serves clients and peers as usual.

mod connections;
mod gate;
mod stop;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use connections::Connections;
use futures_util::future::{join, join_all};
use gate::{Gate, Verdict};
use parking_lot::Mutex;
use sq_meta::BrokerId;
use sq_partition::Partition;
use sq_partition::metadata::Metadata;
use sq_protocol::admin::cluster::StopCheck;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Replicator, Service, Unanswered};
use sq_sim::Clock;

use crate::background::BackgroundTasks;
use crate::cluster::coverage::CoverageCache;
use crate::topics::Topics;
pub(crate) use stop::unknown;
use survey::{Answers, Presence, Survey};

const SURVEY_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a survey is at least this multiple of the time that it took.
const SURVEY_PAUSE_FACTOR: u32 = 10;
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const NO_CONTROLLER: &str = "no controller is reachable";
const SECOND_CLUSTER: &str = "this broker is alone in its cluster, and a seed belongs to another one
if it founded a cluster on a wiped disk, stop it, move its data directory aside and start it again; \
otherwise correct its seeds";

/// Asks whether the sender can stop. The request says whether to ignore permanent risks.
static STOP_SERVICE: Service<bool, StopCheck> = Service {
    tag: 49,
    lane: Lane::Control,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec {
        encode: |check| serde_json::to_vec(check).unwrap_or_default().into(),
        decode: |bytes| serde_json::from_slice(&bytes).ok(),
    },
};

#[derive(Debug)]
pub(crate) struct Rollout {
    topics: Weak<Topics>,
    meta: Metadata,
    clock: Arc<dyn Clock>,
    coverage: Arc<CoverageCache>,
    /// What a member's gate waits for.
    waiting: Mutex<Option<String>>,
    /// Latched, so that creating a topic does not make a standalone broker unready.
    is_recovered: AtomicBool,
}

impl Rollout {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        meta: &Metadata,
        coverage: &Arc<CoverageCache>,
        clock: &Arc<dyn Clock>,
        background: &mut BackgroundTasks,
    ) -> Arc<Self> {
        let rollout = Arc::new(Self {
            topics: Arc::downgrade(topics),
            meta: meta.clone(),
            clock: Arc::clone(clock),
            coverage: Arc::clone(coverage),
            waiting: Mutex::default(),
            is_recovered: AtomicBool::new(false),
        });
        if let Some(replicator) = meta.replicator() {
            connections::serve(replicator);
            let services = replicator.services();
            services.serve(
                &STOP_SERVICE,
                &rollout,
                |rollout, from, ignore_permanent| {
                    Box::pin(async move { rollout.check_stop(from, ignore_permanent).await.ok() })
                },
            );
            *rollout.waiting.lock() = Some("checking the cluster's replicas".to_owned());
            let (rollout, replicator) = (Arc::clone(&rollout), Arc::clone(replicator));
            background.spawn("readiness", move || {
                Arc::clone(&rollout).await_gate(Arc::clone(&replicator))
            });
        }
        rollout
    }

    /// Fails with the reason why the broker is not ready.
    pub(crate) fn readiness(&self) -> Result<(), String> {
        self.check_session()?;
        if let Some(cluster) = self.meta.cluster()
            && cluster.foreign_seeds() > 0
            && cluster.applied().members().len() == 1
        {
            return Err(SECOND_CLUSTER.to_owned());
        }
        if self.meta.cluster().is_none() && !self.is_recovered.load(Ordering::Relaxed) {
            let topics = self.topics.upgrade().ok_or("the broker is stopping")?;
            let topics = topics.current();
            let mut partitions = topics.in_use().flat_map(|topic| topic.partitions());
            if partitions.any(Partition::is_opening) {
                return Err("partitions are recovering".to_owned());
            }
            self.is_recovered.store(true, Ordering::Relaxed);
        }
        self.waiting.lock().clone().map_or(Ok(()), Err)
    }

    fn check_session(&self) -> Result<(), String> {
        let Some(cluster) = self.meta.cluster() else {
            return Ok(());
        };
        match cluster.stall() {
            Some(stall) => Err(stall.to_string()),
            None if cluster.liveness().borrow().in_session => Ok(()),
            None => Err(NO_CONTROLLER.to_owned()),
        }
    }

    /// Decides whether the cluster keeps serving everything without `broker`.
    pub(crate) async fn check_stop(
        &self,
        broker: BrokerId,
        ignore_permanent: bool,
    ) -> anyhow::Result<StopCheck> {
        let is_known = broker == self.meta.broker() || self.meta.applied().member(broker).is_some();
        anyhow::ensure!(is_known, "the cluster has no broker {broker}");
        let Some(replicator) = self.meta.replicator() else {
            return Ok(stop::standalone(broker, ignore_permanent));
        };
        let pinging = self.ping(replicator, Answers::new());
        let connecting = Connections::check(replicator, |from, to| from != broker && to != broker);
        let (mut answered, connections) = join(pinging, connecting).await;
        answered.retain(|id, _| !connections.silent.contains(id));
        let quorum = self.meta.quorum().await;
        if let Err(reason) = self.check_session() {
            return Ok(unknown(broker, &reason));
        }
        let Some((mut survey, quorum)) = self.survey().zip(quorum) else {
            return Ok(unknown(broker, NO_CONTROLLER));
        };
        survey.add_quorum(&quorum);
        survey.add_answers(&answered);
        survey.connections = connections;
        // A broker that needs a restart to reach the others cannot tell whether they are healthy.
        if broker == survey.me && !survey.with(Presence::Silent).is_empty() {
            let services = replicator.services();
            answered.remove(&broker);
            for other in answered.into_keys() {
                let call = services.call(&STOP_SERVICE, other, &ignore_permanent, FORWARD_TIMEOUT);
                match call.await {
                    Ok(check) => return Ok(check),
                    Err(Unanswered::Silent) => break,
                    Err(Unanswered::Unsupported) => {}
                }
            }
        }
        Ok(stop::check(&survey, broker, ignore_permanent))
    }

    /// `None` for a standalone broker, and without a controller.
    fn survey(&self) -> Option<Survey> {
        let topics = self.topics.upgrade()?.current();
        Survey::take(self.meta.replicator()?, &topics, &self.coverage)
    }

    /// Adds the live brokers that answer now, and whether their replicas are intact. The controller
    /// takes seconds to miss a silent one.
    async fn ping(&self, replicator: &Replicator, mut answered: Answers) -> Answers {
        let liveness = replicator.cluster().liveness().borrow().clone();
        let mut unheard = liveness.alive.clone();
        unheard.retain(|id| !answered.contains_key(id));
        let pings = unheard.into_iter().map(|id| async move {
            tokio::select! {
                biased;
                is_intact = replicator.is_intact(id) => Some((id, is_intact?)),
                () = self.clock.sleep(PING_TIMEOUT) => None,
            }
        });
        answered.extend(join_all(pings).await.into_iter().flatten());
        answered
    }

    async fn await_gate(self: Arc<Self>, replicator: Arc<Replicator>) {
        let (config, started) = (replicator.config(), self.clock.now());
        let mut gate = Gate::new(config.first_start, config.repair_delay);
        let (mut answered, mut log_at) = (Answers::new(), started + LOG_INTERVAL);
        if config.first_start {
            replicator.succeed_down_members();
        }
        let me = self.meta.broker();
        let mut has_connected = false;
        loop {
            let connections = Connections::check(&replicator, |from, to| {
                !has_connected && (from == me || to == me)
            })
            .await;
            // The broker that this one replaces may still count as alive.
            if config.first_start {
                answered = self.ping(&replicator, answered).await;
            }
            let quorum = self.meta.quorum().await;
            let now = self.clock.now();
            if let Some((mut survey, quorum)) = self.survey().zip(quorum) {
                survey.add_quorum(&quorum);
                if config.first_start {
                    survey.add_answers(&answered);
                }
                has_connected = connections.failures.is_empty();
                survey.connections = connections;
                let damaged = replicator.checked_damage();
                let reason = match gate.step(&survey, damaged, now - started) {
                    Verdict::Wait(reason) => reason,
                    Verdict::Open => break,
                    Verdict::GiveUp(reason) => {
                        tracing::warn!(%reason, "repair makes no progress; reporting ready without it");
                        break;
                    }
                };
                if now >= log_at {
                    log_at = now + LOG_INTERVAL;
                    tracing::info!(%reason, "not ready yet");
                }
                *self.waiting.lock() = Some(reason);
            }
            let pause = (self.clock.now() - now) * SURVEY_PAUSE_FACTOR;
            self.clock.sleep(pause.max(SURVEY_INTERVAL)).await;
        }
        *self.waiting.lock() = None;
    }
}

/// `broker 3` or `brokers 3, 4`.
fn name_brokers(ids: &BTreeSet<BrokerId>) -> String {
    let names: Vec<_> = ids.iter().map(ToString::to_string).collect();
    let noun = if ids.len() == 1 { "broker" } else { "brokers" };
    format!("{noun} {}", names.join(", "))
}
