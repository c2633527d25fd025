//! Runs a cluster under steady writes, and measures their latency and what moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::seq::IndexedRandom;
use sq_meta::{BrokerId, Partition, SegmentId};
use sq_sim::{Fault, OpKind};

use super::{DELAY, SECOND};
use crate::client::{events, retry};
use crate::host::{Layout, name};
use crate::scenarios;
use crate::world::World;

const FACTOR: usize = 3;
const PAUSE: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(20);
/// Long enough for the leaders to be balanced.
const WARM_UP: Duration = Duration::from_secs(8);
const RECOVERY_LIMIT: Duration = Duration::from_secs(15);
/// The span over which a p99 is taken.
const WINDOW: Duration = Duration::from_secs(5);
/// A write that takes longer counts as a failed delivery. Real clients wait for 30 s or more.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
const LARGE_BYTES: u32 = 1 << 20;
const SMALL_BYTES: u32 = 16_384;
/// A small segment that is full has more records than this.
const SMALL_RECORDS: u64 = 60;

/// What the victim is for the partitions that are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Follower,
    Leader,
    /// The controller, which also leads a partition.
    Controller,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Segments {
    /// None fills during a run.
    Large,
    /// One fills in about five seconds.
    Small,
}

/// What has happened to one partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moves {
    /// Segments that ended under the same leader before they were full.
    pub(super) rolls: u32,
    pub(super) transfers: u32,
}

impl Moves {
    pub(super) fn times(self, count: u32) -> Self {
        Self {
            rolls: self.rolls * count,
            transfers: self.transfers * count,
        }
    }
}

/// A partition as it was last seen with a leader.
struct Tracked {
    epoch: u32,
    active: SegmentId,
    base: u64,
    moves: Moves,
}

impl Tracked {
    fn new(chain: &Partition, moves: Moves) -> Self {
        Self {
            epoch: chain.epoch,
            active: chain.active.segment.id,
            base: chain.active.base,
            moves,
        }
    }

    fn update(&mut self, chain: &Partition, segments: Segments) {
        let is_full = segments == Segments::Small && chain.active.base > self.base + SMALL_RECORDS;
        if chain.epoch > self.epoch {
            self.moves.transfers += chain.epoch - self.epoch;
        } else if chain.active.segment.id != self.active && !is_full {
            self.moves.rolls += 1;
        }
        *self = Self::new(chain, self.moves);
    }
}

pub(super) struct Observer {
    pub(super) world: World,
    /// The host that the scenario slows down.
    pub(super) victim: usize,
    victim_id: BrokerId,
    segments: Segments,
    normal_p99: Duration,
    written: Vec<i32>,
    /// Every partition, also one that is idle.
    tracked: BTreeMap<i32, Tracked>,
    /// How often a broker became slow, and those that were at the last look.
    episodes: usize,
    slow: BTreeSet<BrokerId>,
}

impl Observer {
    /// Starts a cluster with one partition for each host, and measures its normal latency.
    pub(super) fn start(
        seed: u64,
        hosts: usize,
        racks: &'static str,
        segments: Segments,
        role: Role,
    ) -> Result<Self> {
        let partitions = i32::try_from(hosts)?;
        let layout = Layout::with(racks, vec![256 << 20; hosts]);
        // A tiny journal rolls so often that a slow disk is silent for over a second, which is a failure.
        layout.journal_bytes.set(Some(128 << 20));
        let mut world = World::boot(seed, &layout, None)?;
        // Healing also sets the links' latency, which should be the same before and after a fault.
        world.heal();
        world.workload.timeout.set(Some(DELIVERY_TIMEOUT));
        let bytes = if segments == Segments::Large {
            LARGE_BYTES
        } else {
            SMALL_BYTES
        };
        world.spawn(|workload| workload.create(partitions, 3, bytes.into()));
        world.join("topic creation")?;
        world.run_for(WARM_UP)?;
        let mut observer = Self {
            world,
            victim: 0,
            victim_id: BrokerId(0),
            segments,
            normal_p99: Duration::ZERO,
            written: Vec::new(),
            tracked: BTreeMap::new(),
            episodes: 0,
            slow: BTreeSet::new(),
        };
        for index in 0..partitions {
            let tracked = Tracked::new(observer.world.partition(index)?, Moves::default());
            observer.tracked.insert(index, tracked);
        }
        observer.choose_victim(role)?;
        for &index in &observer.written {
            observer
                .world
                .spawn(|workload| workload.produce(index, PAUSE));
        }
        observer.run_for(SECOND)?;
        observer.normal_p99 = observer.measure()?;
        observer
            .expect_moves(Moves::default())
            .context("before the fault")?;
        Ok(observer)
    }

    fn choose_victim(&mut self, role: Role) -> Result<()> {
        let (controller, mut suitable) = (self.controller()?, Vec::new());
        for id in self.world.state.members().map(|member| member.id) {
            let is_written = |chain: &Partition| role != Role::Follower || chain.leader != id;
            let written: Vec<_> = self
                .chains()
                .filter(|(_, chain)| is_written(chain))
                .collect();
            let has_role = written.iter().any(|(_, chain)| match role {
                Role::Follower => chain.active.segment.replicas.contains(id),
                Role::Leader | Role::Controller => chain.leader == id,
            });
            let host = self.world.host_of(id)?;
            if has_role && (host == controller) == (role == Role::Controller) {
                suitable.push((host, id, written.iter().map(|(index, _)| *index).collect()));
            }
        }
        let chosen = suitable.choose(&mut self.world.rng).cloned();
        (self.victim, self.victim_id, self.written) = chosen.context("no broker has the role")?;
        tracing::info!(
            "the victim is broker {} on {}",
            self.victim_id,
            name(self.victim)
        );
        Ok(())
    }

    fn chains(&self) -> impl Iterator<Item = (i32, &Partition)> {
        let chain = |index: &i32| Some((*index, self.world.partition(*index).ok()?));
        self.tracked.keys().filter_map(chain)
    }

    pub(super) fn controller(&self) -> Result<usize> {
        let mut hosts = self.world.hosts.iter();
        let controller = hosts.position(|host| host.cluster().is_some_and(|c| c.is_controller()));
        controller.context("liveness: there is no controller")
    }

    /// The brokers that any running broker counts as slow.
    pub(super) fn slow(&self) -> BTreeSet<BrokerId> {
        let clusters = self.world.hosts.iter().filter_map(|host| host.cluster());
        let verdicts = clusters.flat_map(|cluster| cluster.slow_brokers());
        verdicts
            .filter_map(|(id, verdict)| verdict.is_slow().then_some(id))
            .collect()
    }

    /// Whether the victim holds the active segment of a partition that is written.
    pub(super) fn is_victim_used(&self) -> bool {
        let mut written = self
            .chains()
            .filter(|(index, _)| self.written.contains(index));
        written.any(|(_, chain)| chain.active.segment.replicas.contains(self.victim_id))
    }

    pub(super) fn does_victim_lead(&self) -> bool {
        let mut chains = self
            .world
            .state
            .topics()
            .flat_map(|topic| &topic.partitions);
        chains.any(|chain| chain.leader == self.victim_id)
    }

    pub(super) fn slow_disk(&self, host: usize) -> Result<()> {
        let fault = Fault::delay(DELAY).on(&[OpKind::SyncData, OpKind::SyncAll]);
        self.world.host(host)?.disk.borrow().inject(fault);
        Ok(())
    }

    /// Sets the one-way latency between these hosts and all others.
    pub(super) fn set_distance(&self, hosts: &[usize], latency: Duration) {
        for other in (0..self.world.hosts.len()).filter(|other| !hosts.contains(other)) {
            for host in hosts {
                self.world
                    .sim
                    .set_link_latency(name(*host), name(other), latency);
            }
        }
    }

    /// Makes segments fill, so that ordinary rolls place new ones.
    pub(super) fn shrink_segments(&mut self) -> Result<()> {
        self.segments = Segments::Small;
        self.world.spawn(|workload| async move {
            let (mut client, bytes) = (workload.client(), SMALL_BYTES.to_string());
            retry!(client.alter_topic(events(0), "segment.bytes", &bytes));
            Ok(())
        });
        self.run_for(SECOND)
    }

    pub(super) fn run_for(&mut self, duration: Duration) -> Result<()> {
        let until = self.world.sim.elapsed() + duration;
        self.run_until("time to pass", duration, |o| o.world.sim.elapsed() >= until)
    }

    pub(super) fn run_until(
        &mut self,
        what: &str,
        limit: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        let deadline = self.world.sim.elapsed() + limit;
        while !is_done(self) {
            ensure!(
                self.world.sim.elapsed() < deadline,
                "liveness: waited {limit:?} for {what}"
            );
            self.world.run_for(POLL)?;
            self.look()?;
        }
        tracing::debug!("done waiting for {what}");
        Ok(())
    }

    fn look(&mut self) -> Result<()> {
        let slow = self.slow();
        self.episodes += slow.difference(&self.slow).count();
        self.slow = slow;
        for (index, tracked) in &mut self.tracked {
            let chain = self.world.partition(*index)?;
            let replicas = &chain.active.segment.replicas;
            ensure!(
                replicas.len() >= FACTOR.min(self.world.hosts.len() - 1),
                "safety: partition {index} is written to {replicas:?}"
            );
            if chain.elected {
                tracked.update(chain, self.segments);
            }
        }
        Ok(())
    }

    /// The p99 of the writes that are acknowledged in the next window.
    fn measure(&mut self) -> Result<Duration> {
        let before = self.world.workload.latencies.borrow().len();
        self.run_for(WINDOW)?;
        let all = self.world.workload.latencies.borrow();
        let mut window = all.get(before..).unwrap_or_default().to_vec();
        for index in &self.written {
            let has_written = window.iter().any(|(_, partition)| partition == index);
            ensure!(has_written, "liveness: partition {index} took no write");
        }
        window.sort_unstable();
        Ok(window.get(window.len() * 99 / 100).context("no write")?.0)
    }

    /// From 15 s on, p99 is within 2x of normal, and the victim alone is named and avoided.
    pub(super) fn expect_recovery(&mut self) -> Result<()> {
        self.run_for(RECOVERY_LIMIT)?;
        let (p99, normal) = (self.measure()?, self.normal_p99);
        tracing::info!("p99 is {p99:?}, and was {normal:?}");
        ensure!(
            p99 <= 2 * normal,
            "liveness: p99 is still {p99:?}, and was {normal:?}"
        );
        let (slow, victim) = (&self.slow, self.victim_id);
        ensure!(
            *slow == [victim].into(),
            "liveness: the slow brokers are {slow:?}, not {victim}"
        );
        ensure!(
            !self.is_victim_used() && !self.does_victim_lead(),
            "liveness: the slow broker is still in use"
        );
        Ok(())
    }

    /// No partition has moved more than this since the start.
    pub(super) fn expect_moves(&self, most: Moves) -> Result<()> {
        let all: Vec<_> = self.tracked.values().map(|tracked| tracked.moves).collect();
        tracing::info!("the partitions have made {all:?}");
        ensure!(
            all.iter()
                .all(|moves| moves.rolls <= most.rolls && moves.transfers <= most.transfers),
            "liveness: a partition made more than {most:?}: {all:?}"
        );
        Ok(())
    }

    /// A broker has become slow at least once, and at most this often.
    pub(super) fn expect_episodes(&self, most: usize) -> Result<()> {
        let count = self.episodes;
        ensure!(
            (1..=most).contains(&count),
            "liveness: a broker became slow {count} times"
        );
        Ok(())
    }

    pub(super) fn stop_writing(&mut self) -> Result<()> {
        self.world.workload.stopped.set(true);
        self.world.join("the last writes")
    }

    /// Checks every delivery and reads it back. Returns the number of records.
    pub(super) fn verify(mut self) -> Result<usize> {
        self.stop_writing()?;
        let longest = self.world.workload.latencies.borrow().iter().max().copied();
        let (longest, partition) = longest.context("no write")?;
        tracing::info!("the longest write took {longest:?}");
        ensure!(
            longest < DELIVERY_TIMEOUT,
            "liveness: a write to partition {partition} took {longest:?}"
        );
        scenarios::verify(&mut self.world, self.tracked.len().try_into()?)?;
        Ok(self.world.workload.records())
    }
}
