//! Scenarios in which machines replace and remove brokers, and the mistakes that go with that.
//!
//! An **orchestrator** gives each broker the same flags at every start, stops it with SIGTERM, and
//! goes on as soon as one check passes. There is no bucket to make up for a lost replica. In the
//! end the cluster must take writes, and a reader must get every committed record.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::seq::SliceRandom;
use sq_meta::{BrokerId, StoreConfig};
use sq_protocol::admin::cluster::{AdminCommand, Readiness, StopCheck};
use sq_replication::RecoveryPlan;
use sq_sim::Stop;
use sq_storage::SegmentIds;
use sq_storage::journal::unjournaled;

use super::brokers::Brokers;
use super::disk::DATA;
use super::ledger::Excused;
use super::operator::Operator;

const SECOND: Duration = Duration::from_secs(1);
/// How long an orchestrator waits for a check.
const CHECK_PATIENCE: Duration = Duration::from_secs(80);

/// A name, the number of brokers, and the steps.
type Rollout = (&'static str, usize, fn(&mut Operator) -> Result<()>);

/// A seed's remainder picks the scenario.
const ROLLOUTS: [Rollout; 6] = [
    ("a rollout that waits for readiness", 3, |operator| {
        replace_disks(operator, Check::Ready)
    }),
    ("a scale-down", 5, scale_down),
    ("a copy of a running broker", 3, start_a_copy),
    ("a rollout that asks before each stop", 3, |operator| {
        replace_disks(operator, Check::SafeToStop)
    }),
    ("a recovery from the wrong survivor", 5, recover_twice),
    ("a wiped first broker", 3, wipe_the_first),
];

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let index = usize::try_from(seed)? % ROLLOUTS.len();
    let (name, size, steps) = ROLLOUTS.get(index).context("no rollout")?;
    tracing::info!("the scenario is {name}");
    let mut operator = Operator::for_rollout(seed, *size)?;
    // Otherwise only the first broker has the bootstrap flag.
    let has_same_flags = operator.rng.random();
    operator
        .world
        .host(0)?
        .layout
        .has_same_flags
        .set(has_same_flags);
    operator.begin()?;
    operator.voters()?;
    steps(&mut operator).with_context(|| format!("in {name}"))?;
    super::verify(&mut operator).with_context(|| format!("after {name}"))?;
    Ok(operator.ledger.borrow().records())
}

/// All that an orchestrator waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    Ready,
    SafeToStop,
}

/// Each broker in turn returns on an empty disk.
fn replace_disks(operator: &mut Operator, check: Check) -> Result<()> {
    let mut hosts: Vec<_> = operator.hosts.clone().collect();
    hosts.shuffle(&mut operator.rng);
    let cluster_id = operator.cluster_id(0)?;
    for host in hosts {
        if check == Check::SafeToStop {
            operator.wait_until_safe_to_stop(host)?;
        }
        operator.terminate(host)?;
        operator.start_on_empty_disk(host)?;
        if check == Check::Ready {
            operator.wait_until_ready(host)?;
        }
        if operator.rng.random_ratio(1, 3) {
            operator.write()?;
        }
    }
    operator.expect_one_cluster(&cluster_id)
}

/// The broker with the bootstrap flag loses its disk, and starts as it always does.
fn wipe_the_first(operator: &mut Operator) -> Result<()> {
    let cluster_id = operator.cluster_id(0)?;
    operator.stop(0..1)?;
    let down_for = operator.world.millis(4000);
    operator.world.run_for(down_for)?;
    operator.start_on_empty_disk(0)?;
    operator.wait_until_ready(0)?;
    operator.expect_one_cluster(&cluster_id)
}

/// Two of the three voters stop for good, one after the other.
fn scale_down(operator: &mut Operator) -> Result<()> {
    for _ in 0..2 {
        let mut voters = operator.voters()?;
        voters.shuffle(&mut operator.rng);
        operator.terminate(*voters.first().context("no voter is running")?)?;
    }
    Ok(())
}

/// A snapshot of a broker's disk is started at another address, until the operator notices.
fn start_a_copy(operator: &mut Operator) -> Result<()> {
    let original = operator.rng.random_range(operator.hosts.clone());
    let copy = operator.hosts.end;
    if operator.rng.random() {
        // A copy of an idle broker is as new as the original.
        operator.world.run_for(8 * SECOND)?;
    }
    operator.put_files(copy, DATA, &operator.files(original, DATA)?)?;
    operator.renew_directory_ids(copy..copy + 1);
    tracing::info!("starting a copy of host{original}");
    operator.start(copy..copy + 1)?;
    let noticed_after = operator.world.millis(8000);
    operator.world.run_for(noticed_after)?;
    if operator.rng.random() {
        operator.try_write()?;
    }
    operator.stop(copy..copy + 1)?;
    operator.wait_until_ready(original)
}

/// Two voters are lost, and the quorum is first recovered from a learner that had stopped earlier.
fn recover_twice(operator: &mut Operator) -> Result<()> {
    let mut voters = operator.voters()?;
    voters.shuffle(&mut operator.rng);
    let newest = voters.pop().context("no voter")?;
    let lost = voters.iter().map(|host| operator.broker_id(*host));
    let lost = lost.collect::<Result<BTreeSet<_>>>()?;
    let survivors: Vec<_> = operator
        .hosts
        .clone()
        .filter(|host| !voters.contains(host))
        .collect();
    let stale = *survivors
        .iter()
        .rfind(|host| **host != newest)
        .context("no learner")?;
    operator.stop(stale..stale + 1)?;
    operator.write()?;
    operator.write()?;
    // Until then the last changes may be on the lost voters alone.
    operator.world.run_for(SECOND)?;
    for source in [stale, newest] {
        for host in operator.hosts.clone() {
            operator.world.crash(host, Stop::Process, Duration::MAX)?;
        }
        operator.recover_quorum(source, &lost)?;
        operator.start(source..source + 1)?;
        for &host in survivors.iter().filter(|host| **host != source) {
            operator.start(host..host + 1)?;
        }
        operator.settle()?;
    }
    operator.read(Excused::NONE)
}

impl Operator {
    fn broker_id(&self, host: usize) -> Result<BrokerId> {
        Ok(self
            .world
            .host(host)?
            .cluster()
            .context("the broker is down")?
            .id())
    }

    fn cluster_id(&self, host: usize) -> Result<String> {
        let cluster = self
            .world
            .host(host)?
            .cluster()
            .context("the broker is down")?;
        Ok(cluster.cluster_id().to_owned())
    }

    fn expect_one_cluster(&mut self, cluster_id: &str) -> Result<()> {
        self.wait_for_brokers()?;
        for host in self.hosts.clone() {
            ensure!(
                self.cluster_id(host)? == cluster_id,
                "safety: host{host} is in a second cluster"
            );
        }
        Ok(())
    }

    /// The running hosts that vote, once the quorum has three voters.
    fn voters(&mut self) -> Result<Vec<usize>> {
        let hosts = self.machines(self.hosts.clone());
        let voters = self.client(async move |mut brokers| {
            let running = || {
                hosts
                    .iter()
                    .filter_map(|host| Some((host.index, host.cluster()?)))
            };
            let listed = brokers.retry(async |_| {
                let (_, cluster) = running().next().context("no broker is running")?;
                let mut nodes = cluster.quorum().await.context("no controller")?.nodes;
                nodes.retain(|node| node.is_voter);
                ensure!(nodes.len() == 3, "the voters are {nodes:?}");
                let votes = |id: BrokerId| nodes.iter().any(|node| node.id == id.0);
                Ok(running()
                    .filter(|(_, cluster)| votes(cluster.id()))
                    .map(|(host, _)| host)
                    .collect())
            });
            listed.await
        });
        voters.context("liveness: the quorum is incomplete")
    }

    /// Sends SIGTERM, and SIGKILL if the broker outlasts its grace period.
    fn terminate(&mut self, host: usize) -> Result<()> {
        self.world.shut_down(host..host + 1)?;
        self.world.crash(host, Stop::Process, Duration::MAX)
    }

    fn start_on_empty_disk(&mut self, host: usize) -> Result<()> {
        tracing::info!("replacing the disk of host{host}");
        self.world.host(host)?.replace_disk(self.rng.random());
        self.renew_directory_ids(host..host + 1);
        self.start(host..host + 1)
    }

    fn wait_until_ready(&mut self, host: usize) -> Result<()> {
        let mut broker = Brokers::new(&self.machines(host..host + 1));
        broker.patience = CHECK_PATIENCE;
        let ready = self.client(async move |_| {
            let ready = broker.retry(async |client| {
                let answer: Readiness = client.admin(&AdminCommand::Readiness).await?.result()?;
                ensure!(answer.ready, answer.reason);
                Ok(())
            });
            ready.await
        });
        ready.with_context(|| format!("liveness: host{host} did not get ready"))
    }

    /// Takes the first yes from any broker.
    fn wait_until_safe_to_stop(&mut self, host: usize) -> Result<()> {
        let command = AdminCommand::SafeToStop {
            broker: self.broker_id(host)?.0,
            ignore_permanent: false,
        };
        let safe = self.client(async move |mut brokers| {
            brokers.patience = CHECK_PATIENCE;
            let safe = brokers.retry(async |client| {
                let answer: StopCheck = client.admin(&command).await?.result()?;
                ensure!(answer.safe, "{:?}", answer.reasons);
                Ok(())
            });
            safe.await
        });
        safe.with_context(|| format!("liveness: host{host} never became safe to stop"))
    }

    /// Does what `sq cluster recover-quorum --yes` does, and resumes deletions at once.
    fn recover_quorum(&mut self, source: usize, lost: &BTreeSet<BrokerId>) -> Result<()> {
        tracing::info!("recovering the quorum from host{source}, without {lost:?}");
        let (host, lost) = (self.world.host(source)?, lost.clone());
        let segment_ids = SegmentIds::seeded(self.rng.random());
        let recovered = self.client(async move |_| {
            let fs = Arc::new(host.disk.borrow().for_this_process());
            let mut store = StoreConfig::new(Path::new(DATA).join("@raft"));
            store.clock = host.clock.clone();
            store.segment_ids = segment_ids;
            let plan =
                RecoveryPlan::read(unjournaled(fs.clone()), DATA.as_ref(), &store, &lost, None)
                    .await?;
            Ok(plan.apply(unjournaled(fs), &store).await?)
        });
        recovered.context("liveness: the quorum recovery failed")
    }
}
