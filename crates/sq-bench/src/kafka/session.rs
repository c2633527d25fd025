//! One start of a subject's brokers, and the topics that its jobs share.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::DirEntry;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use sq_sim::{Clock as _, SystemClock};
use sq_storage::wal::CACHED_MARK;
use tempfile::TempDir;

use super::Bench;
use super::brokers::Brokers;
use super::meter::{COLD_CORES, Cpu, Meter};
use super::subject::{Mode, Source, Subject};
use crate::cluster::brokers::retry;
use crate::disk::set::{Disks, write_back};
use crate::interrupt;
use crate::machine::Pid;
use crate::stalls::syncs::Syncs;
use crate::time::{now, sleep};
use crate::wire::Connection;
use crate::writes::producer::{Load, Producer, delete_topic};

/// sq has no JIT compiler, and only needs to create its files and connections.
const SQ_WARM_UP: Duration = Duration::from_millis(500);
/// The time after a start until the idle memory is read.
const IDLE: Duration = Duration::from_millis(500);
const CACHING_TIMEOUT: Duration = Duration::from_mins(5);
/// The warm-up after a start, in multiples of the warm-up of a job.
const FEWEST_SLICES: usize = 3;
const MOST_SLICES: usize = 15;

/// A topic's name after the session's prefix, and its shape.
#[derive(Clone, Copy)]
pub(super) struct Topic(pub(super) &'static str, pub(super) Load);

/// The topic of the jobs that use one partition and leave the batching to their client.
pub(super) const SINGLE: Topic = Topic("single", Load::SINGLE);

/// The fields are dropped in this order. Killing the brokers first spares them the deletion of the topics.
/// The meter has the disks, which are mounted in `dir`.
pub(super) struct Session<'a> {
    pub(super) brokers: Brokers,
    pub(super) topics: Topics,
    pub(super) meter: Meter,
    dir: Scratch,
    pub(super) bench: &'a Bench<'a>,
    pub(super) syncs: Option<&'a Syncs>,
    pub(super) period: Duration,
    pub(super) warm_up: Duration,
}

/// Deletes the topics that it created when dropped.
pub(super) struct Topics {
    /// Unique to the session. It also names its consumer group and its transactional id.
    pub(super) prefix: String,
    address: SocketAddr,
    replicas: i16,
    is_external: bool,
    /// The brokers' directory, if the topics have `write.caching`.
    cached_in: Option<PathBuf>,
    created: BTreeMap<(&'static str, u32), Producer>,
}

impl Topics {
    /// The topic's producer, connected to the current leaders. The first call creates the topic.
    pub(super) fn open(&mut self, Topic(name, load): Topic) -> Result<&mut Producer> {
        match self.created.entry((name, load.partitions)) {
            Entry::Occupied(entry) => {
                let producer = entry.into_mut();
                retry(|| producer.connect())?;
                Ok(producer)
            }
            Entry::Vacant(entry) => {
                let topic = format!("{}-{name}-{}", self.prefix, load.partitions);
                let load = Load {
                    replicas: self.replicas,
                    is_cached: self.cached_in.is_some(),
                    ..load
                };
                let marks = self.cached_in.as_deref().map(|dir| (dir, count_marks(dir)));
                let producer = entry.insert(Producer::start_as(topic, self.address, load)?);
                if let Some((dir, before)) = marks {
                    wait_until_cached(producer, dir, before)?;
                }
                Ok(producer)
            }
        }
    }

    pub(super) fn is_cached(&self) -> bool {
        self.cached_in.is_some()
    }

    /// Creates the topic if necessary, and returns its full name.
    pub(super) fn name(&mut self, topic: Topic) -> Result<String> {
        Ok(self.open(topic)?.topic.clone())
    }
}

/// The logs below `dir` that cache their writes.
fn count_marks(dir: &Path) -> u32 {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    let count =
        |entry: DirEntry| u32::from(entry.file_name() == CACHED_MARK) + count_marks(&entry.path());
    entries.map(count).sum()
}

/// The first writes to a partition are synced. An idle broker soonest gives new replicas their files.
fn wait_until_cached(producer: &mut Producer, dir: &Path, marks_before: u32) -> Result<()> {
    let load = producer.load;
    let goal = marks_before + load.partitions * u32::from(load.replicas.unsigned_abs());
    let deadline = now() + CACHING_TIMEOUT;
    while count_marks(dir) < goal {
        ensure!(now() < deadline, "timed out waiting for write caching");
        interrupt::check()?;
        sleep(IDLE + load.partitions * Duration::from_millis(4));
        retry(|| producer.connect().and_then(|()| producer.send()))?;
    }
    Ok(())
}

impl Drop for Topics {
    /// A producer deletes its topic too, but in silence and over a connection that may have been closed.
    fn drop(&mut self) {
        for Producer { topic, .. } in self.created.values().filter(|_| self.is_external) {
            let admin = Connection::open(self.address);
            if let Err(error) = admin.and_then(|mut admin| delete_topic(&mut admin, topic)) {
                let address = self.address;
                let _ = writeln!(
                    std::io::stderr(),
                    "cannot delete the topic {topic} at {address}: {error:#}; delete it yourself"
                );
            }
        }
    }
}

/// A directory whose deletion is complete on the disk when it has been dropped.
struct Scratch(Option<TempDir>);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Some(parent) = self
            .0
            .take()
            .and_then(|dir| dir.path().parent().map(Path::to_owned))
        {
            // The next measurement does the same, and reports the error.
            let _ = write_back(&parent);
        }
    }
}

impl<'a> Session<'a> {
    pub(super) fn start(
        bench: &'a Bench<'a>,
        subject: &Subject,
        mode: Mode,
        syncs: Option<&'a Syncs>,
    ) -> Result<Self> {
        let dir = tempfile::tempdir_in(bench.run.dir())?;
        let has_journals = bench.args.journal_disk && subject.is_sq();
        let mount =
            |spec| Disks::mount(spec, dir.path(), mode.brokers(), has_journals).map(Arc::new);
        let disks = bench.disk.map(mount).transpose()?;
        let brokers = Brokers::start(
            &subject.source,
            mode,
            dir.path(),
            &bench.args.kafka_heap,
            disks.as_deref(),
            (bench.certificate.as_deref()).filter(|_| mode == Mode::Standalone),
        )?;
        sleep(IDLE);
        let mut session = Self {
            topics: Topics {
                prefix: format!("sq-bench-{}-{}", SystemClock.wall_ms(), Pid::this().0),
                address: brokers.address()?,
                replicas: mode.brokers().into(),
                is_external: brokers.pids.is_empty(),
                cached_in: subject.is_cached().then(|| dir.path().to_owned()),
                created: BTreeMap::new(),
            },
            meter: Meter::new(
                brokers.pids.values().copied().collect(),
                dir.path(),
                disks.clone(),
            )?,
            brokers,
            dir: Scratch(Some(dir)),
            bench,
            syncs,
            period: bench.args.period(),
            warm_up: match subject.source {
                Source::Sq { .. } => bench.args.warm_up().min(SQ_WARM_UP),
                _ => bench.args.warm_up(),
            },
        };
        // The slow disk's latencies are set by its delay, and not by compiled code.
        // On modelled disks sq starts again for most jobs, whose own warm-up is enough.
        if syncs.is_none() && !(disks.is_some() && subject.is_sq()) {
            session.warm_up_requests().context("the warm-up failed")?;
        }
        Ok(session)
    }

    /// The JIT compiler optimizes a method after thousands of calls, which small requests reach soonest. They go on
    /// until the compilers are nearly idle, within limits.
    fn warm_up_requests(&mut self) -> Result<()> {
        let producer = self.topics.open(SINGLE)?;
        for slice in 1..=MOST_SLICES {
            let before = self.meter.compiler_time()?;
            producer.send_for(self.warm_up)?;
            let used = self.meter.compiler_time()?.saturating_sub(before);
            interrupt::check()?;
            if slice >= FEWEST_SLICES && used.div_duration_f64(self.warm_up) < COLD_CORES / 2.0 {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn dir(&self) -> Result<&Path> {
        Ok(self.dir.0.as_ref().context("the session has ended")?.path())
    }

    pub(super) fn disks(&self) -> Result<Arc<Disks>> {
        self.meter.disks.clone().context("the job needs --disk")
    }

    /// Warms up a closed loop on `topic`, and measures `work`. Any error in a response voids the measurement.
    pub(super) fn produce<T>(
        &mut self,
        topic: Topic,
        work: impl Fn(&mut Producer) -> Result<T>,
    ) -> Result<(T, Cpu)> {
        let is_cluster = self.topics.replicas > 1;
        let producer = self.topics.open(topic)?;
        let mut attempt = |producer: &mut Producer| {
            producer.send_for(self.warm_up)?;
            self.meter.measure(|| work(producer))
        };
        match attempt(producer) {
            // A cluster may move a leader at any time, and this producer does not follow it.
            Err(error) if is_cluster && interrupt::check().is_ok() => {
                self.bench
                    .run
                    .say(&format!("measuring again after: {error:#}"));
                retry(|| producer.connect().and_then(|()| producer.send()))?;
                attempt(producer)
            }
            result => result,
        }
    }
}

/// Rounds up, for the loads that run for whole seconds.
pub(super) fn whole_seconds(duration: Duration) -> Result<u32> {
    Ok(duration.as_nanos().div_ceil(1_000_000_000).try_into()?)
}
