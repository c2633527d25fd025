//! Starts, inspects and stops a local cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tempfile::TempDir;

use super::{Bench, TOPIC};
use crate::broker::{self, ANY_PORT, Broker};
use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::time::{now, sleep};
use crate::wire::Connection;

pub(crate) const BROKERS: usize = 4;
const REPLICAS: i16 = 3;
const VOTERS: usize = 3;

/// The output of `sq cluster status --json`.
#[derive(Deserialize)]
pub(crate) struct Status {
    reported_by: u32,
    pub(crate) controller: Option<u32>,
    pub(super) term: Option<u64>,
    brokers: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    state: String,
    alive: Option<bool>,
    voter: Option<bool>,
}

/// The output of `sq topic segments --json`.
#[derive(Deserialize)]
struct Topic {
    partitions: Vec<Partition>,
}

#[derive(Deserialize)]
pub(crate) struct Partition {
    #[serde(rename = "partition")]
    pub(crate) index: i32,
    pub(crate) leader: Option<u32>,
    pub(crate) epoch: u64,
    pub(crate) segments: Vec<Segment>,
}

#[derive(Deserialize)]
pub(crate) struct Segment {
    pub(crate) id: String,
    pub(crate) base_offset: Option<u64>,
    pub(super) end_offset: Option<u64>,
    pub(crate) state: String,
    pub(crate) replicas: std::collections::BTreeSet<u32>,
}

/// Running brokers; killed and deleted when dropped.
pub(crate) struct Cluster {
    sq: PathBuf,
    settings: String,
    /// The number of brokers that it started with.
    size: usize,
    /// Each broker and its directory, by broker id.
    brokers: BTreeMap<u32, (Broker, PathBuf)>,
    dir: TempDir,
}

impl Cluster {
    pub(super) fn start(bench: &Bench<'_>, settings: &str) -> Result<Self> {
        Self::start_in(&bench.sq, bench.run.dir(), settings)
    }

    pub(crate) fn start_in(sq: &Path, parent: &Path, settings: &str) -> Result<Self> {
        Self::start_with_flags(sq, parent, settings, &vec![Vec::new(); BROKERS])
    }

    /// Starts a broker for each entry of `flags`, which it gets for its first start, in the order of the ids.
    pub(crate) fn start_with_flags(
        sq: &Path,
        parent: &Path,
        settings: &str,
        flags: &[Vec<String>],
    ) -> Result<Self> {
        let mut cluster = Self::empty(sq, parent, settings, flags.len())?;
        for flags in flags {
            cluster.add_with(settings, flags)?;
        }
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    /// Starts `size` brokers. `prepare` gets each one's directory, and returns the settings for its first start.
    #[cfg(target_os = "linux")]
    pub(crate) fn start_prepared(
        sq: &Path,
        parent: &Path,
        size: usize,
        mut prepare: impl FnMut(&Path) -> Result<String>,
    ) -> Result<Self> {
        let mut cluster = Self::empty(sq, parent, "", size)?;
        for _ in 0..size {
            cluster.add_with(&prepare(&cluster.next_dir())?, &[])?;
        }
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    fn empty(sq: &Path, parent: &Path, settings: &str, size: usize) -> Result<Self> {
        Ok(Self {
            sq: sq.to_owned(),
            settings: settings.to_owned(),
            size,
            brokers: BTreeMap::new(),
            dir: tempfile::tempdir_in(parent)?,
        })
    }

    fn next_dir(&self) -> PathBuf {
        self.dir.path().join(self.brokers.len().to_string())
    }

    /// Starts one more broker, and returns its id.
    pub(super) fn add(&mut self) -> Result<u32> {
        self.add_with(&self.settings.clone(), &[])
    }

    fn add_with(&mut self, settings: &str, flags: &[String]) -> Result<u32> {
        let flag = if self.brokers.is_empty() {
            "--bootstrap-cluster".to_owned()
        } else {
            format!("--join={}", self.any_address()?)
        };
        let dir = self.next_dir();
        let flags: Vec<_> = flags.iter().chain([&flag]).map(String::as_str).collect();
        let broker = Broker::start_on(&self.sq, &dir, settings, ANY_PORT, &flags)?;
        let status: Status = retry(|| self.query(broker.address(), &["cluster", "status"]))?;
        self.brokers.insert(status.reported_by, (broker, dir));
        Ok(status.reported_by)
    }

    pub(crate) fn set_balancing(&self, is_on: bool) -> Result<()> {
        let command = ["cluster", "balance", if is_on { "resume" } else { "pause" }];
        self.query::<IgnoredAny>(self.any_address()?, &command)
            .map(drop)
    }

    pub(crate) fn brokers(&self) -> impl Iterator<Item = (u32, &Broker)> {
        self.brokers.iter().map(|(id, (broker, _))| (*id, broker))
    }

    /// The number of replicas on all brokers' disks.
    pub(crate) fn replicas_on_disk(&self) -> Result<usize> {
        let dirs = self
            .brokers
            .values()
            .map(|(_, dir)| dir.join("data/@segments"));
        dirs.map(|dir| Ok(crate::machine::files(&dir)?.len())).sum()
    }

    pub(crate) fn bootstrap(&self) -> String {
        let addresses = self.brokers().map(|(_, b)| b.address().to_string());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Creates the topic and waits until each partition's leader serves it.
    pub(crate) fn create_topic(&self, partitions: i32, settings: &[(&str, String)]) -> Result<()> {
        Connection::open(self.any_address()?)?
            .create_replicated_topic(TOPIC, partitions, REPLICAS, settings)?;
        retry(|| {
            for partition in self.partitions()? {
                self.connect_to_leader(&partition)?
                    .end_offset(TOPIC, partition.index)?;
            }
            Ok(())
        })
    }

    pub(crate) fn connect_to_leader(&self, partition: &Partition) -> Result<Connection> {
        let leader = partition.leader.and_then(|id| self.brokers.get(&id));
        Connection::open(leader.context("the partition has no leader")?.0.address())
    }

    pub(crate) fn status(&self) -> Result<Status> {
        self.query(self.any_address()?, &["cluster", "status"])
    }

    pub(crate) fn partitions(&self) -> Result<Vec<Partition>> {
        self.partitions_of(TOPIC)
    }

    pub(crate) fn partitions_of(&self, topic: &str) -> Result<Vec<Partition>> {
        let topic: Topic = self.query(self.any_address()?, &["topic", "segments", topic])?;
        Ok(topic.partitions)
    }

    pub(super) fn partition(&self, index: i32) -> Result<Partition> {
        let found = self.partitions()?.into_iter().find(|p| p.index == index);
        found.context("no such partition")
    }

    pub(super) fn kill(&mut self, id: u32) -> Result<()> {
        self.brokers.remove(&id).context("no such broker")?.0.kill()
    }

    /// Stops a broker with SIGTERM, starts it on the same port and waits until it has rejoined.
    /// Returns how long the stop took.
    pub(crate) fn restart(&mut self, id: u32) -> Result<Duration> {
        let (broker, dir) = self.brokers.remove(&id).context("no such broker")?;
        let (listen, began) = (broker.address().to_string(), now());
        broker.stop()?;
        let took = now() - began;
        let broker = Broker::start_on(&self.sq, &dir, &self.settings, &listen, &[])?;
        self.brokers.insert(id, (broker, dir));
        self.wait_until_healthy().map(|()| took)
    }

    /// The concatenated logs of the running brokers.
    pub(super) fn logs(&self) -> Result<String> {
        self.brokers
            .values()
            .map(|(_, dir)| broker::read_log(dir))
            .collect()
    }

    fn wait_until_healthy(&self) -> Result<()> {
        retry(|| {
            let mut members = self.status()?.brokers;
            members.retain(|m| m.alive == Some(true) && m.state == "active");
            let voters = members.iter().filter(|m| m.voter == Some(true)).count();
            ensure!(
                members.len() == self.size && voters >= VOTERS,
                "only {} brokers and {voters} voters are active",
                members.len()
            );
            Ok(())
        })
    }

    pub(crate) fn any_address(&self) -> Result<SocketAddr> {
        Ok(self
            .brokers()
            .next()
            .context("no broker is running")?
            .1
            .address())
    }

    fn query<T: DeserializeOwned>(&self, address: SocketAddr, command: &[&str]) -> Result<T> {
        let output = Command::new(&self.sq)
            .args(command)
            .args(["--json", "--bootstrap", &address.to_string()])
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "sq {}: {stderr}",
            command.join(" ")
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = now() + CLIENT_TIMEOUT;
    loop {
        interrupt::check()?;
        match attempt() {
            Err(_) if now() < deadline => sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}
