//! The write pause after a broker dies while every partition is busy, on modelled disks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use rustix::process::{self, Signal};

use super::loads::label;
use super::results::Figure;
use super::session::{Session, Topic};
use crate::disk::set::Disks;
use crate::interrupt;
use crate::time::{now, sleep};
use crate::wire::{Connection, produce_frame_for};
use crate::writes::producer::{Load, resolve};

const REQUEST_PARTITIONS: usize = 1_000;
const REQUESTS_IN_FLIGHT: usize = 5;
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_mins(10);
/// The disks have settled once they write less than this in that time.
const SETTLED_BYTES: u64 = 2 << 20;
const SETTLED_FOR: Duration = Duration::from_secs(3);
/// How long the load goes on after the pause, in multiples of `--seconds`.
const PERIODS: u32 = 6;

pub(super) fn pause(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (disks, args) = (session.disks()?, session.bench.args);
    let partitions = args.failover_partitions;
    let producer = session.topics.open(Topic(
        "failover",
        Load {
            partitions,
            ..Load::SINGLE
        },
    ))?;
    settle(&disks)?;
    let controller = session.brokers.controller()?;
    let metadata = Connection::open(session.brokers.address()?)?.metadata(&[])?;
    let survivor = metadata.brokers.iter().find(|b| b.node_id.0 == controller);
    let survivor = survivor.context("the controller is not a broker")?;
    let rounds = Rounds {
        survivor: resolve(&format!("{}:{}", survivor.host, survivor.port))?,
        topic: producer.topic.clone(),
        batch: producer.batch.clone(),
        partitions: partitions.try_into()?,
    };
    let victim = session
        .brokers
        .pids
        .iter()
        .find(|(id, _)| **id != controller);
    let (_, victim) = victim.context("the cluster has one broker")?;
    let victim = process::Pid::from_raw(victim.0.try_into()?).context("the broker has no pid")?;

    rounds.run()?;
    let _limited = disks.limited()?;
    rounds.run()?;
    let usual = rounds.run()?;
    process::kill_process(victim, Signal::KILL).context("cannot kill the broker")?;
    let pause = rounds.run()?;
    let interval = Duration::from_secs(partitions.into()) / args.rate;
    let (end, mut last, mut longest) = (now() + PERIODS * session.period, pause, Duration::ZERO);
    while now() < end {
        sleep(interval.saturating_sub(last).min(end - now()));
        last = rounds.run()?;
        longest = longest.max(last);
    }
    let job = label("Broker killed", partitions);
    Ok(vec![
        Figure::cost(format!("{job}: write pause, s"), pause.as_secs_f64()),
        Figure::context(format!("{job}: a round before, s"), usual.as_secs_f64()),
        Figure::cost(
            format!("{job}: longest round after, s"),
            longest.as_secs_f64(),
        ),
    ])
}

/// Waits for the work that the first writes have left.
fn settle(disks: &Disks) -> Result<()> {
    let deadline = now() + TIMEOUT;
    loop {
        disks.write_back()?;
        let before = disks.counts()?;
        sleep(SETTLED_FOR);
        if disks.counts()?.since(before).written_bytes < SETTLED_BYTES {
            return Ok(());
        }
        interrupt::check()?;
        ensure!(now() < deadline, "the disks did not become idle");
    }
}

/// A round writes one record to every partition.
struct Rounds {
    survivor: SocketAddr,
    topic: String,
    batch: Bytes,
    partitions: i32,
}

impl Rounds {
    /// Returns the time until every partition has acknowledged.
    fn run(&self) -> Result<Duration> {
        let (began, mut left) = (now(), (0..self.partitions).collect());
        loop {
            self.attempt(&mut left)?;
            if left.is_empty() {
                return Ok(now() - began);
            }
            interrupt::check()?;
            ensure!(
                now() < began + TIMEOUT,
                "{} partitions take no record",
                left.len()
            );
            sleep(RETRY_BACKOFF);
        }
    }

    fn attempt(&self, left: &mut BTreeSet<i32>) -> Result<()> {
        let metadata = Connection::open(self.survivor)?.metadata(&[&self.topic])?;
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for partition in metadata.topics.iter().flat_map(|topic| &topic.partitions) {
            let led = by_leader.entry(partition.leader_id).or_default();
            led.extend(left.get(&partition.partition_index).copied());
        }
        thread::scope(|scope| {
            let mut senders = Vec::new();
            for broker in &metadata.brokers {
                let address = resolve(&format!("{}:{}", broker.host, broker.port))?;
                let led = by_leader.remove(&broker.node_id).unwrap_or_default();
                // The metadata may still name the dead broker.
                senders.push(scope.spawn(move || self.send(address, &led).unwrap_or_default()));
            }
            for sender in senders {
                for partition in sender.join().map_err(|_| anyhow!("a producer panicked"))? {
                    left.remove(&partition);
                }
            }
            Ok(())
        })
    }

    /// Returns the partitions that acknowledged.
    fn send(&self, leader: SocketAddr, partitions: &[i32]) -> Result<Vec<i32>> {
        let (mut connection, mut acknowledged) = (Connection::open(leader)?, Vec::new());
        for window in partitions.chunks(REQUESTS_IN_FLIGHT * REQUEST_PARTITIONS) {
            let requests = window.chunks(REQUEST_PARTITIONS);
            for request in requests.clone() {
                connection.send(&produce_frame_for(
                    &self.topic,
                    request,
                    self.batch.clone(),
                )?)?;
            }
            for _ in requests {
                let topics = connection.produce_response()?.responses.into_iter();
                let answers = topics.flat_map(|topic| topic.partition_responses);
                acknowledged.extend(answers.filter(|a| a.error_code == 0).map(|a| a.index));
            }
        }
        Ok(acknowledged)
    }
}
