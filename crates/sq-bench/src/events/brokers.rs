//! The brokers of a trial and their disks, behind one interface for sq and Kafka.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use tempfile::TempDir;

use super::admin::Admin;
use super::clock::persist;
use super::counters::Counters;
use super::kafka_node::{self, KafkaNode};
use super::plan::{Event, Plan, Subject};
use super::sq_node::SqNode;
use crate::broker::{create, log, read_log};
use crate::disk::Counts;
use crate::disk::set::Disks;
use crate::launcher::{self, Supervisor};
use crate::subprocess::Subprocess;

/// The fields are dropped in this order: the processes, their disks, and the directory that those are mounted in.
pub(super) struct Brokers<'a> {
    pub(super) plan: &'a Plan,
    /// Either kind is in the order of the ids, which count from 1.
    sq: Vec<SqNode>,
    kafka: Vec<KafkaNode>,
    supervisor: Option<Supervisor>,
    addresses: Vec<SocketAddr>,
    /// What the processes that were stopped had counted.
    stopped: Counters,
    pub(super) disks: Option<Arc<Disks>>,
    dir: TempDir,
}

impl Drop for Brokers<'_> {
    /// A killed process does not exit before its queued I/O is done.
    fn drop(&mut self) {
        if let Some(disks) = &self.disks {
            disks.lift();
        }
    }
}

impl<'a> Brokers<'a> {
    /// Starts them with the disks' limits lifted.
    pub(super) fn start(plan: &'a Plan, parent: &Path) -> Result<Self> {
        let dir = tempfile::tempdir_in(std::path::absolute(parent)?)?;
        let count = plan.brokers + u8::from(matches!(plan.event, Event::Join | Event::Drain));
        let has_journals = plan.has_journal_disk && plan.is_sq();
        let mount = |spec| Disks::mount(spec, dir.path(), count, has_journals).map(Arc::new);
        let mut brokers = Self {
            plan,
            sq: Vec::new(),
            kafka: Vec::new(),
            supervisor: None,
            addresses: Vec::new(),
            stopped: Counters::default(),
            disks: plan.disk.map(mount).transpose()?,
            dir,
        };
        if plan.is_sq() {
            brokers.start_sq(count - u8::from(plan.event == Event::Join))?;
        } else {
            brokers.start_kafka()?;
        }
        Ok(brokers)
    }

    fn start_sq(&mut self, count: u8) -> Result<()> {
        for _ in 0..count {
            self.add()?;
        }
        persist("form the cluster", || {
            for node in &self.sq {
                ensure!(node.is_ready(), "{} is not ready", node.address);
            }
            let voters = self.total("sq_raft_voters")? / f64::from(count);
            ensure!(voters >= self.plan.replicas().into(), "voters are missing");
            Ok(())
        })
    }

    fn start_kafka(&mut self) -> Result<()> {
        let dir = self.dir.path();
        if let Some(disks) = &self.disks {
            for index in 0..self.plan.brokers.into() {
                disks.place_data(index, &dir.join(format!("kafka-{}", index + 1)))?;
            }
        }
        let settings = kafka_node::settings(self.plan);
        let (supervisor, bootstrap, pids) =
            launcher::start(dir, self.plan.brokers, kafka_node::HEAP, &settings, None)?;
        self.supervisor = Some(supervisor);
        for (address, pid) in bootstrap.split(',').zip(pids.into_values()) {
            self.addresses.push(address.parse()?);
            self.kafka.push(KafkaNode::adopt(pid, dir)?);
        }
        Ok(())
    }

    fn binary(&self) -> Result<&'a Path> {
        match &self.plan.subject {
            Subject::Sq(binary) => Ok(binary),
            Subject::Kafka => bail!("only sq can do this"),
        }
    }

    /// Starts one more sq broker.
    pub(super) fn add(&mut self) -> Result<()> {
        let flag = match self.addresses.first() {
            Some(first) => Some(format!("--join={first}")),
            None => self
                .plan
                .is_cluster()
                .then(|| "--bootstrap-cluster".to_owned()),
        };
        let node = SqNode::start(
            self.plan,
            self.binary()?,
            self.dir.path(),
            self.disks.as_deref(),
            self.sq.len(),
            flag.as_deref().as_slice(),
        )?;
        self.addresses.push(node.address);
        self.sq.push(node);
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.addresses.len()
    }

    pub(super) fn bootstrap(&self) -> String {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        addresses.join(",")
    }

    /// Talks to the first broker.
    pub(super) fn admin(&self) -> Result<Admin> {
        Ok(Admin(*self.addresses.first().context("no broker")?))
    }

    /// The sum over all disks; zero unless they are modelled.
    pub(super) fn disk_counts(&self) -> Result<Counts> {
        let counts = self.disks.as_deref().map(Disks::counts);
        Ok(counts.transpose()?.unwrap_or_default())
    }

    /// The sum of a series over the running sq brokers.
    pub(super) fn total(&self, series: &str) -> Result<f64> {
        self.sq.iter().map(|node| node.metrics()?.get(series)).sum()
    }

    /// `None` for Kafka.
    pub(super) fn counters(&self) -> Result<Option<Counters>> {
        let mut sum = self.stopped;
        for node in &self.sq {
            sum = sum.plus(Counters::read(&node.metrics()?, self.plan.is_cluster())?);
        }
        Ok(self.plan.is_sq().then_some(sum))
    }

    pub(super) fn is_safe_to_stop(&self, index: usize) -> bool {
        let sq = self.sq.get(index);
        sq.map_or_else(|| self.is_ready(index), SqNode::is_safe_to_stop)
    }

    pub(super) fn is_ready(&self, index: usize) -> bool {
        let is_in_sync = |address: &SocketAddr| Admin(*address).is_in_sync().unwrap_or(false);
        match self.sq.get(index) {
            Some(node) => node.is_ready(),
            None => self.addresses.iter().all(is_in_sync),
        }
    }

    /// Sends SIGTERM, and waits for the exit.
    pub(super) fn stop(&mut self, index: usize) -> Result<()> {
        let Some(node) = self.sq.get_mut(index) else {
            return self.kafka.get(index).context("no such broker")?.stop();
        };
        let counted = Counters::read(&node.metrics()?, self.plan.is_cluster())?;
        self.stopped = self.stopped.plus(counted);
        node.stop()
    }

    pub(super) fn start_again(&mut self, index: usize) -> Result<()> {
        match (self.sq.get_mut(index), self.kafka.get_mut(index)) {
            (Some(node), _) => node.start_again(),
            (_, node) => node.context("no such broker")?.start_again(),
        }
    }

    /// Starts a command of sq's command line.
    pub(super) fn command(&self, arguments: &[&str]) -> Result<Invocation<'_>> {
        let child = Command::new(self.binary()?)
            .args(arguments)
            .args(["--bootstrap", &self.bootstrap()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(create(&log(self.dir.path()))?)
            .spawn()?;
        Ok(Invocation {
            process: Subprocess(child),
            name: arguments.join(" "),
            dir: self.dir.path(),
        })
    }
}

/// A running command; killed when dropped.
pub(super) struct Invocation<'a> {
    process: Subprocess,
    name: String,
    /// The directory with its error output.
    dir: &'a Path,
}

impl Invocation<'_> {
    /// It fails if the command has failed.
    pub(super) fn is_done(&mut self) -> Result<bool> {
        match self.process.0.try_wait()? {
            Some(status) if !status.success() => {
                bail!("`sq {}` failed: {}", self.name, read_log(self.dir)?.trim())
            }
            status => Ok(status.is_some()),
        }
    }

    pub(super) fn finish(mut self) -> Result<()> {
        self.process.0.wait()?;
        self.is_done().map(drop)
    }
}
