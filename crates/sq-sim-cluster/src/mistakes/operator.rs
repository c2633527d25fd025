//! The steps that scenarios are made of: starting and stopping, writing, reading and restoring.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sq_remote::MemoryBucket;
use sq_sim::Stop;

use super::brokers::Brokers;
use super::commands::Command;
use super::ledger::{self, Excused, LOG, Ledger, TABLE, Writer};
use super::settings::{self, Settings};
use crate::bucket::{connect, healthy_bucket};
use crate::host::{Host, Layout};
use crate::world::World;

/// Long enough for an upload, a compaction pass, retention and two rounds of deletions in the bucket.
const SETTLE: Duration = Duration::from_secs(4);
const LOCAL_RETENTION: &str = "local.retention.ms";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Standalone,
    /// A cluster of one broker, where no other replica makes up for a mistake.
    SoleMember,
    Cluster,
}

pub(super) struct Operator {
    pub(super) world: World,
    pub(super) rng: StdRng,
    pub(super) shape: Shape,
    /// The hosts in use. As many others are off, and wait for a clone.
    pub(super) hosts: Range<usize>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    /// The right settings and the right bucket.
    pub(super) settings: Settings,
    pub(super) bucket: Option<MemoryBucket>,
    /// Whether every command is run twice.
    pub(super) repeats: bool,
    next_directory_id: u64,
}

impl Operator {
    /// Nothing runs until [`begin`](Self::begin).
    pub(super) fn new(seed: u64, shape: Shape, needs_bucket: bool) -> Result<Self> {
        let size = if shape == Shape::Cluster { 3 } else { 1 };
        Self::with_size(seed, shape, size, needs_bucket)
    }

    /// A cluster without a bucket.
    pub(super) fn for_rollout(seed: u64, size: usize) -> Result<Self> {
        let operator = Self::with_size(seed, Shape::Cluster, size, false)?;
        Ok(Self {
            bucket: None,
            ..operator
        })
    }

    fn with_size(seed: u64, shape: Shape, size: usize, needs_bucket: bool) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed.rotate_left(8));
        let layout = Layout::twins(size, shape == Shape::Standalone);
        let mut world = World::new(seed, &layout, None);
        world.checks_storage = false;
        for index in 0..layout.hosts() {
            world.crash(index, Stop::Process, Duration::MAX)?;
        }
        let is_tiered = rng.random::<bool>() || needs_bucket;
        Ok(Self {
            world,
            shape,
            hosts: 0..size,
            ledger: Rc::default(),
            settings: settings::choose(&mut rng, shape),
            bucket: is_tiered.then(|| healthy_bucket(rng.random())),
            repeats: rng.random_ratio(1, 4),
            next_directory_id: 0,
            rng,
        })
    }

    pub(super) fn is_tiered(&self) -> bool {
        self.bucket.is_some()
    }

    pub(super) fn bucket(&self) -> Result<MemoryBucket> {
        self.bucket.clone().context("no bucket")
    }

    pub(super) fn machines(&self, hosts: Range<usize>) -> Vec<Rc<Host>> {
        self.world.hosts.get(hosts).unwrap_or_default().to_vec()
    }

    /// All hosts in use, or one of them.
    pub(super) fn some_hosts(&mut self) -> Range<usize> {
        let one = self.rng.random_range(self.hosts.clone());
        if self.rng.random() {
            self.hosts.clone()
        } else {
            one..one + 1
        }
    }

    /// Starts the brokers, creates the topics and writes to them.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.renew_directory_ids(self.hosts.clone());
        self.start(self.hosts.clone())?;
        self.wait_for_brokers()?;
        self.run(Command::Create(LOG))?;
        self.run(Command::Create(TABLE))?;
        self.write()?;
        self.work(2)
    }

    /// Lets the share group accept the plain topic, or one part of it in `parts`.
    pub(super) fn work(&mut self, parts: i64) -> Result<()> {
        let (ledger, end) = (
            Rc::clone(&self.ledger),
            self.ledger.borrow().end(LOG) / parts,
        );
        self.client(async move |mut brokers| super::queue::work(&ledger, &mut brokers, end).await)
    }

    pub(super) fn renew_directory_ids(&mut self, hosts: Range<usize>) {
        for host in self.machines(hosts) {
            self.next_directory_id += 1;
            host.directory_id.set(Some(self.next_directory_id));
        }
    }

    /// Starts stopped brokers with the right settings.
    pub(super) fn start(&mut self, hosts: Range<usize>) -> Result<()> {
        let (settings, bucket) = (self.settings.clone(), self.bucket.clone());
        self.start_with(hosts, &settings, bucket.as_ref())
    }

    pub(super) fn start_with(
        &mut self,
        hosts: Range<usize>,
        settings: &Settings,
        bucket: Option<&MemoryBucket>,
    ) -> Result<()> {
        for host in self.machines(hosts) {
            let lines = settings
                .iter()
                .map(|(key, value)| [key, " = ", value, "\n"]);
            host.settings.replace(lines.flatten().collect());
            host.bucket
                .replace(bucket.map(|bucket| connect(bucket, host.index)));
            self.world.restart(host.index)?;
        }
        self.world.run_for(Duration::from_millis(200))
    }

    pub(super) fn wait_for_brokers(&mut self) -> Result<()> {
        let hosts = self.machines(self.hosts.clone());
        let are_running = |_: &World| hosts.iter().all(|host| host.broker().is_some());
        self.world.wait_for("the brokers to start", are_running)?;
        self.world.run_for(Duration::from_millis(500))
    }

    /// Stops brokers cleanly, or kills them.
    pub(super) fn stop(&mut self, hosts: Range<usize>) -> Result<()> {
        if self.rng.random() {
            self.world.shut_down(hosts.clone())?;
        }
        hosts
            .into_iter()
            .try_for_each(|index| self.world.crash(index, Stop::Process, Duration::MAX))
    }

    pub(super) fn restart(&mut self, hosts: Range<usize>) -> Result<()> {
        self.stop(hosts.clone())?;
        self.start(hosts)
    }

    pub(super) fn settle(&mut self) -> Result<()> {
        self.world.run_for(SETTLE)
    }

    /// Runs a client of the hosts in use to its end.
    pub(super) fn client<T: 'static>(
        &mut self,
        job: impl AsyncFnOnce(Brokers) -> Result<T> + 'static,
    ) -> Result<T> {
        let brokers = Brokers::new(&self.machines(self.hosts.clone()));
        let outcome = Rc::new(Cell::new(None));
        let sender = Rc::clone(&outcome);
        self.world.spawn(|_| async move {
            sender.set(Some(job(brokers).await));
            Ok(())
        });
        // Producers may be running beside it.
        self.world
            .wait_for("a client", |_| Rc::strong_count(&outcome) == 1)?;
        outcome.take().context("no outcome")?
    }

    fn write_within(&mut self, patience: Duration) -> Result<()> {
        let (ledger, rng) = (Rc::clone(&self.ledger), StdRng::from_rng(&mut self.rng));
        self.client(async move |mut brokers| {
            brokers.patience = patience;
            let ledger = &*ledger;
            Writer {
                ledger,
                brokers,
                rng,
            }
            .run()
            .await
        })
    }

    pub(super) fn write(&mut self) -> Result<()> {
        self.write_within(super::brokers::PATIENCE)
            .context("liveness: a write failed")
    }

    /// Writes to brokers that may refuse.
    pub(super) fn try_write(&mut self) -> Result<()> {
        match self.write_within(Duration::from_secs(3)) {
            Err(error) if error.to_string().starts_with("safety:") => return Err(error),
            outcome => tracing::info!("the writer ended with {outcome:?}"),
        }
        Ok(())
    }

    pub(super) fn read(&mut self, excused: Excused) -> Result<()> {
        let ledger = Rc::clone(&self.ledger);
        let max_bytes = *[1, 700, 16_384].choose(&mut self.rng).context("no size")?;
        ledger.borrow_mut().batches.clear();
        self.client(async move |mut brokers| {
            ledger::read(&ledger, &mut brokers, (LOG, excused.log), max_bytes).await?;
            ledger::read(&ledger, &mut brokers, (TABLE, excused.table), max_bytes).await
        })
    }

    /// Lets the brokers delete their copy of the plain topic once it is this old.
    pub(super) fn set_local_retention(&mut self, age: Option<Duration>) -> Result<()> {
        let value = age.map_or("-2".to_owned(), |age| age.as_millis().to_string());
        self.run(Command::Alter(LOG, LOCAL_RETENTION, value))
    }

    /// Leaves the plain topic's first records only in the bucket. Later ones stay on the brokers.
    pub(super) fn evict(&mut self) -> Result<()> {
        self.set_local_retention(Some(Duration::from_millis(1)))?;
        let evicted = self.client(async |mut brokers| {
            let has_left = brokers.retry(async |client| {
                ensure!(client.local_start(LOG).await? > 0, "nothing was deleted");
                Ok(())
            });
            has_left.await
        });
        evicted.context("liveness: local retention did not run")?;
        self.set_local_retention(None)?;
        self.world.run_for(Duration::from_secs(1))
    }

    /// Loses every disk, and starts new brokers from the bucket.
    pub(super) fn restore(&mut self) -> Result<()> {
        let broker = self.world.hosts.iter().find_map(|host| host.broker());
        let source = broker.map(|broker| broker.identity.cluster_id.clone());
        self.world.host(0)?.restore_source.replace(source);
        self.world.destroy_cluster()?;
        self.renew_directory_ids(self.hosts.clone());
        self.run_restore()?
            .context("safety: the backup cannot be restored")?;
        if self.repeats {
            let again = self.run_restore()?;
            tracing::info!("the second restore ended with {again:?}");
        }
        self.start(self.hosts.clone())?;
        self.wait_for_brokers()
    }

    fn run_restore(&mut self) -> Result<Result<()>> {
        let first = self.world.host(0)?;
        first.is_restoring.set(true);
        self.start(0..1)?;
        let has_ended =
            |_: &World| !first.is_restoring.get() || first.restore_error.borrow().is_some();
        self.world.wait_for("the restore", has_ended)?;
        self.world.crash(0, Stop::Process, Duration::MAX)?;
        first.is_restoring.set(false);
        Ok(first.restore_error.take().map_or(Ok(()), Err))
    }

    /// The files below `folder` on one host.
    pub(super) fn files(&self, index: usize, folder: &str) -> Result<Files> {
        let disk = self.world.host(index)?.disk.borrow().clone();
        let paths = disk
            .files()
            .into_iter()
            .filter(|path| path.starts_with(folder));
        paths
            .map(|path| Ok((path.clone(), disk.read_file(path)?)))
            .collect()
    }

    /// Replaces everything below `folder` on one host.
    pub(super) fn put_files(&self, index: usize, folder: &str, files: &Files) -> Result<()> {
        let disk = self.world.host(index)?.disk.borrow().clone();
        for path in self.files(index, folder)?.into_keys() {
            disk.delete_file(path)?;
        }
        for (path, bytes) in files {
            disk.write_file(path, bytes.clone())?;
        }
        Ok(())
    }
}

pub(super) type Files = BTreeMap<std::path::PathBuf, Vec<u8>>;
