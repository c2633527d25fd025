//! A simulated cluster that a scenario steps through virtual time.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_meta::{BrokerId, MetaState, Partition, PartitionId};
use sq_sim::Stop;
use sq_sim::task::PanicCheck;
use tokio::sync::mpsc;

use crate::bucket::{SharedBucket, connect};
use crate::client::{SEGMENT_BYTES, TOPIC, TopicPartition, events};
use crate::history::PARTITIONS;
use crate::host::{Host, Layout, name, settings};
use crate::invariants::{Invariants, check_roll};
use crate::tiering::Checked;
use crate::workload::Workload;

const TICK: Duration = Duration::from_millis(4);
/// The virtual time in which anything awaited must happen.
const LIVENESS_LIMIT: Duration = Duration::from_secs(90);

type Job = std::pin::Pin<Box<dyn Future<Output = ()>>>;

pub(crate) struct World {
    pub(crate) sim: turmoil::Sim<'static>,
    pub(crate) rng: StdRng,
    pub(crate) hosts: Vec<Rc<Host>>,
    pub(crate) workload: Rc<Workload>,
    /// The newest metadata that any broker has applied.
    pub(crate) state: Arc<MetaState>,
    pub(crate) cluster_id: String,
    pub(crate) invariants: Invariants,
    pub(crate) bucket: Option<SharedBucket>,
    pub(crate) checked: Checked,
    /// Whether the scenario runs transactions and compaction.
    pub(crate) has_applications: bool,
    /// Whether each change of the metadata is checked against the disks. An operator's mistake
    /// would fail those checks by itself.
    pub(crate) checks_storage: bool,
    /// When each host starts again if its process has ended.
    restart_at: Vec<Option<Duration>>,
    jobs: mpsc::UnboundedSender<Job>,
    /// The first failure of a job. Each running job holds a reference.
    failure: Rc<RefCell<Option<anyhow::Error>>>,
    /// The brokers catch the panics of their tasks, so turmoil does not see them.
    panics: PanicCheck,
}

impl World {
    /// Starts a cluster and creates the topic.
    pub(crate) fn start(seed: u64, count: usize, partitions: i32, factor: i16) -> Result<Self> {
        Self::start_on(seed, &Layout::new(seed, count), None, partitions, factor)
    }

    pub(crate) fn start_on(
        seed: u64,
        layout: &Rc<Layout>,
        bucket: Option<SharedBucket>,
        partitions: i32,
        factor: i16,
    ) -> Result<Self> {
        let mut world = Self::boot(seed, layout, bucket)?;
        world.spawn(|workload| workload.create(partitions, factor, SEGMENT_BYTES));
        world.join("topic creation")?;
        Ok(world)
    }

    /// Starts a cluster without a topic.
    pub(crate) fn boot(
        seed: u64,
        layout: &Rc<Layout>,
        bucket: Option<SharedBucket>,
    ) -> Result<Self> {
        let mut world = Self::new(seed, layout, bucket);
        world.wait_for("all brokers to start", |world| {
            world.hosts.iter().all(|host| host.broker().is_some())
        })?;
        world.run_for(Duration::from_millis(500))?;
        Ok(world)
    }

    /// The hosts start at the first step.
    pub(crate) fn new(seed: u64, layout: &Rc<Layout>, mut bucket: Option<SharedBucket>) -> Self {
        let count = layout.hosts();
        let mut rng = StdRng::seed_from_u64(seed);
        sq_meta::simulation::set_seed(Some(rng.random()));
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.random())
            .enable_random_order()
            .tick_duration(TICK)
            .max_message_latency(Duration::from_millis(10))
            .tcp_capacity(4096)
            .simulation_duration(Duration::MAX)
            .build();
        let settings = settings(seed, bucket.as_mut());
        let hosts: Vec<_> = (0..count)
            .map(|index| {
                Rc::new(Host::new(
                    index,
                    Rc::clone(layout),
                    settings.clone(),
                    bucket
                        .as_ref()
                        .map(|bucket| connect(&bucket.objects, index)),
                    rng.random(),
                ))
            })
            .collect();
        for host in hosts.iter().cloned() {
            sim.host(host.name.clone(), move || Rc::clone(&host).run());
        }
        let (jobs, mut queue) = mpsc::unbounded_channel();
        sim.client("client", async move {
            while let Some(job) = queue.recv().await {
                tokio::task::spawn_local(job);
            }
            Ok(())
        });
        Self {
            sim,
            rng,
            hosts,
            workload: Workload::new(count),
            state: Arc::default(),
            cluster_id: String::new(),
            invariants: Invariants::default(),
            bucket,
            checked: Checked::default(),
            has_applications: false,
            checks_storage: true,
            restart_at: vec![None; count],
            jobs,
            failure: Rc::default(),
            panics: PanicCheck::begin(),
        }
    }

    pub(crate) fn spawn<T: Future<Output = Result<()>> + 'static>(
        &self,
        job: impl FnOnce(Rc<Workload>) -> T,
    ) {
        let (job, failure) = (job(Rc::clone(&self.workload)), Rc::clone(&self.failure));
        let _ = self.jobs.send(Box::pin(async move {
            if let Err(error) = job.await {
                failure.borrow_mut().get_or_insert(error);
            }
        }));
    }

    /// Spawns a job that makes random choices of its own.
    pub(crate) fn spawn_application<T: Future<Output = Result<()>> + 'static>(
        &mut self,
        job: impl FnOnce(Rc<Workload>, StdRng) -> T,
    ) {
        let rng = StdRng::seed_from_u64(self.rng.random());
        self.spawn(|workload| job(workload, rng));
    }

    /// Runs until all jobs have finished.
    pub(crate) fn join(&mut self, what: &str) -> Result<()> {
        self.wait_for(what, |world| Rc::strong_count(&world.failure) == 1)
    }

    pub(crate) fn run_for(&mut self, duration: Duration) -> Result<()> {
        let until = self.sim.elapsed() + duration;
        self.wait_for("time to pass", |world| world.sim.elapsed() >= until)
    }

    pub(crate) fn wait_for(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = self.sim.elapsed() + LIVENESS_LIMIT;
        while !is_done(self) {
            ensure!(
                self.sim.elapsed() < deadline,
                "liveness: timed out waiting for {what}"
            );
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let stepped = self.sim.step();
        let panics = self.panics.take();
        anyhow::ensure!(panics.is_empty(), "background tasks panicked: {panics:?}");
        stepped.map_err(|error| anyhow!("{error}"))?;
        let now = self.sim.elapsed();
        crate::trace::set_now(now);
        self.crash_at_request()?;
        for index in 0..self.hosts.len() {
            let host = self.host(index)?;
            match self.restart_at.get_mut(index).context("no such host")? {
                at if at.is_some_and(|at| at <= now) => {
                    tracing::info!("starting {}", host.name);
                    *at = None;
                    self.sim.bounce(&*host.name);
                }
                None if !self.sim.is_host_running(&*host.name) => {
                    self.crash(index, Stop::Process, Duration::from_millis(500))?;
                }
                _ => {}
            }
            let state = host
                .broker()
                .filter(|_| self.checks_storage)
                .and_then(|broker| Some(broker.cluster()?.state()));
            if let Some(state) = state.filter(|state| state.revision() > self.state.revision()) {
                self.invariants.check(&state, &self.hosts)?;
                self.state = state;
                let broker = host.broker().context("no broker")?;
                self.cluster_id.clone_from(&broker.identity.cluster_id);
                self.check_retention()?;
            }
        }
        self.check_bucket()?;
        self.failure.take().map_or(Ok(()), Err)
    }

    fn check_retention(&self) -> Result<()> {
        let history = self.workload.history.borrow();
        let plain = [0, 1].map(|index| (events(index), self.workload.start(index)));
        let others = PARTITIONS.map(|partition| (partition, history.start(partition)));
        for (partition, deleted) in plain.into_iter().chain(others) {
            let Some((id, chain)) = self.chain(partition) else {
                continue;
            };
            // The live log also loses what was moved to the archive or the bucket.
            let start = self.state.start_offset(id, chain.log_start);
            let start = start.max(self.state.hidden_end(id));
            ensure!(
                start.cast_signed() <= deleted,
                "safety: retention deleted records of {partition} that had not expired"
            );
        }
        Ok(())
    }

    pub(crate) fn host(&self, index: usize) -> Result<Rc<Host>> {
        self.hosts.get(index).cloned().context("no such host")
    }

    pub(crate) fn crash(&mut self, index: usize, stop: Stop, down_for: Duration) -> Result<()> {
        let host = self.host(index)?;
        tracing::info!("crashing {} for {down_for:?}: {stop:?}", host.name);
        host.broker.take();
        // Only a running host can be crashed, and one that has exited may still own sockets.
        self.sim.bounce(name(index));
        self.sim.crash(name(index));
        stop.strike(&host.disk.borrow());
        let at = self.restart_at.get_mut(index).context("no such host")?;
        *at = (*at).max(Some(self.sim.elapsed().saturating_add(down_for)));
        Ok(())
    }

    /// Sends SIGTERM, and waits for the brokers to exit. They stay off.
    pub(crate) fn shut_down(&mut self, hosts: Range<usize>) -> Result<()> {
        for index in hosts {
            let host = self.host(index)?;
            tracing::info!("stopping {}", host.name);
            *self.restart_at.get_mut(index).context("no such host")? = Some(Duration::MAX);
            host.sigterm.notify_waiters();
            let deadline = self.sim.elapsed() + Duration::from_secs(10);
            while host.broker().is_some() && self.sim.elapsed() < deadline {
                self.step()?;
            }
        }
        Ok(())
    }

    /// Starts a crashed host now, also one that was lost for good.
    pub(crate) fn restart(&mut self, index: usize) -> Result<()> {
        *self.restart_at.get_mut(index).context("no such host")? = Some(Duration::ZERO);
        Ok(())
    }

    /// Replaces every host by one that is off, with an empty disk and a correct clock.
    pub(crate) fn destroy_cluster(&mut self) -> Result<()> {
        for index in 0..self.hosts.len() {
            self.crash(index, Stop::Process, Duration::MAX)?;
            let host = self.host(index)?;
            host.replace_disk(self.rng.random());
            host.lost_data.set(false);
            host.clock.error_ms.store(0, Relaxed);
        }
        self.state = Arc::default();
        Ok(())
    }

    pub(crate) fn chain(&self, partition: TopicPartition) -> Option<(PartitionId, &Partition)> {
        let mut topics = self.state.topics();
        let topic = topics.find(|topic| topic.name.as_str() == partition.topic)?;
        let id = PartitionId {
            topic: topic.id,
            partition: partition.index.cast_unsigned(),
        };
        Some((id, topic.partitions.get(id.partition as usize)?))
    }

    pub(crate) fn partition(&self, index: i32) -> Result<&Partition> {
        Ok(self.chain(events(index)).context("no such partition")?.1)
    }

    pub(crate) fn host_of(&self, broker: BrokerId) -> Result<usize> {
        let broker = self.state.broker(broker).context("no such broker")?;
        self.hosts
            .iter()
            .position(|host| host.name == broker.host)
            .context("no such host")
    }

    /// Checks the roll records of all running brokers.
    pub(crate) fn check_rolls(&mut self) -> Result<()> {
        for broker in self.hosts.iter().filter_map(|host| host.broker()) {
            let Some(topic) = broker.topics.current().by_name(TOPIC).cloned() else {
                continue;
            };
            self.spawn(|_| async move {
                for partition in topic.partitions() {
                    partition
                        .rolls()
                        .await
                        .iter()
                        .flatten()
                        .try_for_each(|roll| check_roll(roll))?;
                }
                Ok(())
            });
        }
        self.join("roll records")
    }
}
