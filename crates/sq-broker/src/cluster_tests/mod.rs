//! Several brokers in one process, in virtual time.

mod admin;
mod caching;
mod copies;
mod failovers;
mod forwarding;
mod handovers;
mod incidents;
mod io_classes;
mod lag;
mod memory;
mod mirror;
mod overrides;
mod panics;
mod peer_services;
mod placement;
mod policy;
mod producers;
mod racks;
mod reassignments;
mod recovery;
mod restored_transactions;
mod share;
mod slow_reads;
mod stores;
mod throttle;
mod tiering;
mod undo;
mod wakeups;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, TopicName as WireName};
use serde::de::DeserializeOwned;
use sq_config::{HostPort, Settings, TopicOverrides};
use sq_meta::{BrokerId, PartitionId};
use sq_partition::Partition;
use sq_protocol::FetchedPartition;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};
use sq_protocol::batch::BatchHeader;
use sq_sim::test_network::TestNetwork;
use sq_sim::{Clock, InMemoryFileSystem, SystemClock};
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use crate::broker::{Broker, BrokerEnv};
use crate::handlers::{Caller, cluster_admin, fetch, text};
use crate::testing::{DIR, TestBroker, broker_env, new_topic};

const SETTINGS: &str = "reserve_bytes = 0
compaction.check_interval_ms = 100
compaction.memory_bytes = 1048576
group.log_partitions = 1
limits.tail_cache_bytes = 0
topic.retention.ms = -1";

async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

#[derive(Default)]
struct Cluster {
    network: TestNetwork,
    disks: BTreeMap<u32, InMemoryFileSystem>,
    brokers: BTreeMap<u32, TestBroker>,
    starts: u64,
    /// A letter for each broker, or nothing.
    racks: &'static str,
    settings: &'static str,
    bucket: Option<sq_remote::MemoryBucket>,
    is_standalone: bool,
    /// Whether the appends of a single partition go to the journal too.
    journals_all: bool,
    /// The brokers' clock, unless it is the system's.
    clock: Option<Arc<dyn Clock>>,
    _panics: sq_sim::task::PanicCheck,
}

impl Cluster {
    async fn start() -> Self {
        let mut cluster = Self::default();
        for id in 1..=3 {
            cluster.boot(&[id]).await;
        }
        cluster
    }

    async fn boot(&mut self, ids: &[u32]) {
        self.launch(ids).await;
        pass(5).await;
    }

    /// Starts brokers together, since each waits for a quorum.
    async fn launch(&mut self, ids: &[u32]) {
        let mut starting = Vec::new();
        for &id in ids {
            self.starts += 1;
            let new = || InMemoryFileSystem::with_clock(id.into(), Arc::new(SystemClock));
            let disk = self.disks.entry(id).or_insert_with(new);
            let peer = |id| HostPort::new("127.0.0.1", u16::try_from(9100 + id).unwrap());
            let mut settings =
                Settings::from_toml(&format!("{SETTINGS}\n{}", self.settings)).unwrap();
            settings.cluster.rack = self.racks.chars().nth(id as usize - 1).map(String::from);
            settings.data_dir = DIR.into();
            settings.inline_decoding = true;
            crate::testing::adjust(&mut settings);
            // One member writes directly, so that a cluster covers both paths.
            settings.journal.always &= id != 2;
            settings.journal.always |= self.journals_all;
            settings.cluster.peer_listen = (!self.is_standalone).then(|| peer(id));
            settings.cluster.bootstrap = id == 1 && !self.is_standalone;
            settings.cluster.join.extend((id > 1).then(|| peer(1)));
            let env = broker_env(
                disk,
                self.starts,
                self.clock.clone().unwrap_or(Arc::new(SystemClock)),
            );
            let (address, network) = (
                HostPort::new("localhost", 9092),
                self.network.host(id as usize),
            );
            let bucket = self.bucket.clone().map(|bucket| Arc::new(bucket) as _);
            starting.push(async move {
                let started = Broker::start(
                    settings,
                    address,
                    BrokerEnv {
                        network,
                        bucket,
                        ..env
                    },
                );
                let broker = started.await.unwrap();
                crate::server::serve_forwarded(&broker);
                (id, broker)
            });
        }
        self.brokers
            .extend(futures_util::future::join_all(starting).await);
    }

    async fn kill(&mut self, ids: &[u32]) {
        for id in ids {
            self.disks[id].process_crash();
        }
        for id in ids {
            self.brokers.remove(id).unwrap().close().await;
        }
        pass(5).await;
    }

    /// Creates topic `t`, with all its partitions led by `leader`.
    async fn create(&self, partitions: u32, leader: u32, config: &[(&str, &str)]) {
        let mut topic = new_topic("t");
        let pairs = config.iter().map(|(key, value)| (*key, Some(*value)));
        topic.overrides = TopicOverrides::from_pairs(pairs).unwrap();
        topic.partitions = partitions;
        self.brokers[&1].topics.create(topic).await.unwrap();
        pass(1).await;
        for partition in (0..partitions).filter(|_| !self.is_standalone) {
            self.transfer(partition, leader).await;
        }
    }

    async fn transfer(&self, partition: u32, to: u32) {
        let broker = &self.brokers[&to];
        let topic = broker.topics.current().by_name("t").unwrap().record.id;
        let (id, timeout) = (PartitionId { topic, partition }, Duration::from_secs(5));
        let replicator = broker.replicator().unwrap();
        assert!(replicator.transfer(id, BrokerId(to), timeout).await);
        pass(1).await;
    }

    fn partition(&self, broker: u32, partition: i32) -> Partition {
        let topics = self.brokers[&broker].topics.current();
        topics
            .by_name("t")
            .unwrap()
            .partition(partition)
            .unwrap()
            .clone()
    }

    async fn append(&self, broker: u32, partition: i32, batch: Bytes) -> u64 {
        let committed = self.partition(broker, partition).append(batch).await;
        committed.unwrap().base_offset
    }

    /// Runs a command on broker 1.
    async fn admin<T: DeserializeOwned>(&self, command: &AdminCommand) -> Result<T, String> {
        let request = ClusterAdminRequest::of(command);
        let response = cluster_admin::handle(
            &self.brokers[&1],
            &sq_security::Principal::anonymous(),
            &request,
        )
        .await;
        response.result().map_err(|error| error.to_string())
    }

    /// A connection to broker 1.
    fn consumer(&self) -> Consumer {
        self.connect(1)
    }

    fn connect(&self, broker: u32) -> Consumer {
        let hurry = watch::Sender::new(false);
        Consumer {
            broker: Arc::clone(&self.brokers[&broker]),
            caller: Caller {
                hurry: hurry.subscribe(),
                cursor: Arc::default(),
                ahead: Arc::default(),
            },
            min_bytes: 1,
            _hurry: hurry,
        }
    }
}

struct Consumer {
    broker: TestBroker,
    caller: Caller,
    min_bytes: i32,
    _hurry: watch::Sender<bool>,
}

impl Consumer {
    /// Fetches partitions of `t` at offsets. Returns the end offset of every batch of each.
    async fn fetch(&self, max_wait_ms: i32, positions: &[(i32, i64)]) -> Vec<Vec<i64>> {
        let partitions = positions.iter().map(|&(partition, offset)| {
            FetchPartition::default()
                .with_partition(partition)
                .with_fetch_offset(offset)
                .with_partition_max_bytes(1 << 20)
        });
        let topic = FetchTopic::default()
            .with_topic(WireName(text("t")))
            .with_partitions(partitions.collect());
        let request = FetchRequest::default()
            .with_min_bytes(self.min_bytes)
            .with_max_wait_ms(max_wait_ms)
            .with_max_bytes(1 << 20)
            .with_topics(vec![topic]);
        let nothing = MemoryPermit::nothing();
        let client = (&self.caller, fetch::Client::default());
        let (answer, memory) = fetch::handle(&self.broker, client, (12, request), nothing).await;
        let partitions = &answer.topics[0].partitions;
        let records = partitions.iter().flat_map(|partition| &partition.records);
        assert_eq!(memory.bytes(), records.map(Bytes::len).sum::<usize>());
        partitions.iter().map(end_offsets).collect()
    }
}

fn end_offsets(partition: &FetchedPartition) -> Vec<i64> {
    assert_eq!(partition.error_code, 0);
    let (mut rest, mut ends) = (partition.records.concat(), Vec::new());
    while let Some(header) = BatchHeader::parse(&rest) {
        ends.push(header.base_offset + i64::from(header.last_offset_delta) + 1);
        rest.drain(..header.size().unwrap());
    }
    ends
}
