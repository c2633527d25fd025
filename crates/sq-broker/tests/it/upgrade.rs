//! Opens the data directories in `tests/fixtures`, which earlier versions wrote.

mod cluster;
mod features;
mod finalize;
mod first_start;
mod holds;
mod tiered;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{
    DescribeConfigsRequest, InitProducerIdRequest, ListGroupsRequest, ListOffsetsRequest,
    OffsetFetchRequest,
};
use kafka_protocol::protocol::Request;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Deserialize;
use sq_broker::broker::{Broker, BrokerEnv};
use sq_broker::server::Server;
use sq_config::Settings;
use sq_protocol::ResponseError;
use sq_sim::{Clock, Instant, Network, OsFileSystem, SystemClock};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;
use crate::support::stateful::Producer;
use crate::support::{
    Batch, Client, FETCH, LIST_OFFSETS, METADATA, PRODUCE, TestBroker, batches, block_on, code,
    fetch, metadata, name, produce,
};

/// A fixture's `expected.json`, written by `tests/clients/make_fixtures.py`.
#[derive(Deserialize)]
struct Expected {
    written_at_ms: u64,
    topics: BTreeMap<String, Topic>,
    groups: BTreeMap<String, Group>,
    /// The peer addresses of a cluster's brokers, in the order of their ids.
    #[serde(default)]
    peers: Vec<String>,
    /// The topics and the group that `transactions` checks.
    #[serde(default)]
    transactional: BTreeSet<String>,
    /// The topics and groups that `features` checks.
    #[serde(default)]
    features: BTreeSet<String>,
}

impl Expected {
    fn has_own_check(&self, name: &str) -> bool {
        self.transactional.contains(name) || self.features.contains(name)
    }
}

/// A group with one committed offset, for partition 0 of `rolled`.
#[derive(Deserialize)]
struct Group {
    protocol: String,
    state: String,
    offset: i64,
    metadata: String,
}

#[derive(Deserialize)]
struct Topic {
    id: String,
    configs: BTreeMap<String, String>,
    partitions: Vec<Partition>,
}

#[derive(Deserialize)]
struct Partition {
    start: i64,
    end: i64,
    batches: Vec<SentBatch>,
}

#[derive(Deserialize)]
struct SentBatch {
    offset: i64,
    hex: String,
}

impl SentBatch {
    fn bytes(&self) -> Bytes {
        let byte = |at| u8::from_str_radix(&self.hex[at..at + 2], 16).unwrap();
        (0..self.hex.len()).step_by(2).map(byte).collect()
    }
}

// Field positions in a record batch. The broker rewrites only what precedes the magic byte.
const MAGIC: usize = 16;
const MAX_TIMESTAMP: usize = 35;
const PRODUCER_ID: usize = 43;

/// Pins the date to when the fixture was written, so that its producers and offsets never expire.
#[derive(Debug)]
struct FixtureClock(u64);

#[async_trait]
impl Clock for FixtureClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0
    }

    async fn sleep(&self, duration: Duration) {
        SystemClock.sleep(duration).await;
    }
}

fn run(command: &mut Command) -> Vec<u8> {
    let output = command.run_to_exit();
    assert!(output.status.success(), "{command:?}: {output:?}");
    output.stdout
}

fn verify(data_dir: &Path) {
    let mut sq = Command::new(env!("CARGO_BIN_EXE_sq"));
    run(sq.args(["segment", "verify"]).arg(data_dir));
}

/// A connection to each broker.
struct Clients {
    all: Vec<Client>,
    current: usize,
}

impl Clients {
    async fn connect(brokers: &[SocketAddr]) -> Self {
        let all = join_all(brokers.iter().copied().map(Client::connect)).await;
        Self { all, current: 0 }
    }

    /// Tries the brokers in turn while `error_code` says that another one leads, or that none does yet.
    async fn call<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        error_code: fn(&R::Response) -> i16,
    ) -> R::Response {
        use ResponseError::{
            CoordinatorLoadInProgress, CoordinatorNotAvailable, NotCoordinator, NotLeaderOrFollower,
        };
        let elsewhere = [
            NotLeaderOrFollower,
            NotCoordinator,
            CoordinatorNotAvailable,
            CoordinatorLoadInProgress,
        ];
        loop {
            let response = self.all[self.current].call(version, request).await;
            if !elsewhere.map(code).contains(&error_code(&response)) {
                return response;
            }
            self.current = (self.current + 1) % self.all.len();
            SystemClock.sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the batch's offset.
    async fn append(&mut self, topic: &str, index: i32, batch: Bytes) -> i64 {
        let request = produce(topic, index, -1, batch);
        let response = self
            .call(PRODUCE, &request, |r| {
                r.responses[0].partition_responses[0].error_code
            })
            .await;
        let found = &response.responses[0].partition_responses[0];
        assert_eq!(found.error_code, 0, "{topic}-{index}");
        found.base_offset
    }
}

fn unpack(fixture: &str, dir: &Path) -> Expected {
    let archive = format!(
        "{}/tests/fixtures/{fixture}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    run(Command::new("tar")
        .args(["-xzf", &archive])
        .current_dir(dir));
    serde_json::from_slice(&run(Command::new("tar").args([
        "-xzOf",
        &archive,
        "expected.json",
    ])))
    .unwrap()
}

async fn open(fixture: &str) -> (TestBroker, Expected) {
    let dir = tempfile::tempdir().unwrap();
    let expected = unpack(fixture, dir.path());
    let clock = Arc::new(FixtureClock(expected.written_at_ms));
    let broker = TestBroker::on(clock, |config| {
        run(Command::new("mv")
            .arg(dir.path().join("data"))
            .arg(&config.data_dir));
        verify(&config.data_dir);
    });
    (broker.await, expected)
}

/// The default settings, with the fixture's bucket if it has one.
fn settings(dir: &Path, data_dir: &str) -> Settings {
    let bucket = dir.join("bucket");
    let url = format!("remote.url = '{}'", bucket.display());
    let mut settings = Settings::from_toml(if bucket.exists() { &url } else { "" }).unwrap();
    settings.data_dir = dir.join(data_dir);
    settings.journal.dir = Some(dir.join("journals").join(data_dir)).filter(|dir| dir.exists());
    settings
}

/// Starts a broker with authorization. Its task returns how many partitions were not durable at the stop.
async fn start_broker(
    mut settings: Settings,
    network: Arc<dyn Network>,
    now_ms: u64,
    seed: u64,
    stopped: watch::Receiver<bool>,
) -> (SocketAddr, JoinHandle<usize>) {
    settings.reserve_bytes = 0;
    settings.security.authorization = true;
    settings.security.super_users = vec!["User:ANONYMOUS".into()];
    let (fs, rng) = (
        Arc::new(OsFileSystem::blocking_pool()),
        StdRng::seed_from_u64(seed),
    );
    let env = BrokerEnv {
        network,
        ..BrokerEnv::new(fs, Arc::new(FixtureClock(now_ms)), rng)
    };
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let address = server.address();
    let advertised = address.to_string().parse().unwrap();
    let broker = Broker::start(settings, advertised, env).await.unwrap();
    (address, tokio::spawn(server.run(broker, stopped)))
}

async fn check_metadata(client: &mut Client, expected: &Expected) {
    let mut listed = client.call(METADATA, &metadata(None)).await.topics;
    listed.retain(|topic| !topic.is_internal);
    let mut names: BTreeSet<_> = listed.into_iter().filter_map(|topic| topic.name).collect();
    names.retain(|name| !expected.has_own_check(name));
    assert_eq!(names, expected.topics.keys().map(|key| name(key)).collect());
    for (topic, expected) in &expected.topics {
        let found = client.describe(topic).await;
        assert_eq!(found.topic_id.simple().to_string(), expected.id);
        assert_eq!(found.partitions.len(), expected.partitions.len());
        let resource = DescribeConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(name(topic).0)
            .with_configuration_keys(None);
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let configs = client.call(4, &request).await.results.remove(0).configs;
        for (key, value) in &expected.configs {
            let config = configs.iter().find(|c| c.name.as_str() == key).unwrap();
            assert_eq!(config.value.as_deref(), Some(value.as_str()), "{topic}");
        }
    }
}

async fn check_records(clients: &mut Clients, topic: &str, index: i32, expected: &Partition) {
    let mut read = async |offset| {
        // A leader may have to fetch an old segment from another broker.
        let wait_ms = if offset < expected.end { 60_000 } else { 0 };
        let request = fetch(topic, index, offset)
            .with_min_bytes(1)
            .with_max_wait_ms(wait_ms);
        let mut response = clients
            .call(FETCH, &request, |r| r.responses[0].partitions[0].error_code)
            .await;
        response.responses.remove(0).partitions.remove(0)
    };
    let found = read(expected.start).await;
    assert_eq!(
        (
            found.error_code,
            found.log_start_offset,
            found.high_watermark
        ),
        (0, expected.start, expected.end),
        "{topic}-{index}"
    );
    let deleted = read(expected.start - 1).await;
    assert_eq!(deleted.error_code, code(ResponseError::OffsetOutOfRange));
    for sent in &expected.batches {
        let found = read(sent.offset.max(expected.start)).await;
        let stored = batches(found.records.as_ref()).remove(0);
        assert_eq!(
            (stored.clone().get_i64(), stored.slice(MAGIC..)),
            (sent.offset, sent.bytes().slice(MAGIC..)),
            "{topic}-{index}"
        );
    }
}

async fn check_time_lookups(clients: &mut Clients, expected: &Expected) {
    for pair in expected.topics["rolled"].partitions[0].batches.windows(2) {
        let after = pair[0].bytes().slice(MAX_TIMESTAMP..).get_i64() + 1;
        let partition = ListOffsetsPartition::default().with_timestamp(after);
        let topic = ListOffsetsTopic::default()
            .with_name(name("rolled"))
            .with_partitions(vec![partition]);
        let request = ListOffsetsRequest::default()
            .with_replica_id((-1).into())
            .with_topics(vec![topic]);
        let found = clients
            .call(LIST_OFFSETS, &request, |r| {
                r.topics[0].partitions[0].error_code
            })
            .await;
        assert_eq!(found.topics[0].partitions[0].offset, pair[1].offset);
    }
}

/// A retry of each producer's last batch is deduplicated, and no producer id is issued again. Returns a new one.
async fn check_producers(clients: &mut Clients, expected: &Expected) -> i64 {
    let sent = expected.topics["idempotent"].partitions[0].batches.iter();
    let last: BTreeMap<_, _> = sent
        .map(|batch| (batch.bytes().slice(PRODUCER_ID..).get_i64(), batch))
        .collect();
    assert_eq!(last.len(), 2);
    for sent in last.values() {
        assert_eq!(
            clients.append("idempotent", 0, sent.bytes()).await,
            sent.offset
        );
    }
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let response = clients.call(1, &request, |r| r.error_code).await;
    assert_eq!(response.error_code, 0);
    assert!(!last.contains_key(&response.producer_id.0));
    response.producer_id.0
}

async fn check_groups(clients: &mut Clients, expected: &Expected) {
    // Each broker lists the groups that it has loaded.
    let mut listed = BTreeMap::new();
    while listed.len() < expected.groups.len() {
        SystemClock.sleep(Duration::from_millis(10)).await;
        for client in &mut clients.all {
            let groups = client.call(5, &ListGroupsRequest::default()).await.groups;
            listed.extend(
                groups
                    .into_iter()
                    .filter(|group| !expected.has_own_check(&group.group_id))
                    .map(|group| (group.group_id.clone(), group)),
            );
        }
    }
    for found in listed.into_values() {
        let group = &expected.groups[found.group_id.as_str()];
        assert_eq!(found.group_type.to_lowercase(), group.protocol);
        assert_eq!(found.group_state.as_str(), group.state);
        let request = OffsetFetchRequest::default()
            .with_group_id(found.group_id)
            .with_topics(None);
        let response = clients.call(7, &request, |r| r.error_code).await;
        let commit = &response.topics[0].partitions[0];
        assert_eq!(commit.committed_offset, group.offset);
        assert_eq!(commit.metadata.as_deref(), Some(group.metadata.as_str()));
    }
}

/// Appends enough to roll the segment. The batches are idempotent, because a leader may move.
async fn extend(
    clients: &mut Clients,
    topic: &str,
    index: i32,
    producer: i64,
    expected: &mut Partition,
) {
    for sequence in 0..3 {
        let batch = Batch::of(1).sized(3_000).by(producer, 0, sequence).bytes();
        assert_eq!(clients.append(topic, index, batch).await, expected.end);
        expected.end += 1;
    }
}

async fn check_and_extend(brokers: &[SocketAddr], expected: &mut Expected) {
    let clients = &mut Clients::connect(brokers).await;
    check_groups(clients, expected).await;
    check_time_lookups(clients, expected).await;
    let producer = check_producers(clients, expected).await;
    for (name, topic) in &mut expected.topics {
        for (index, partition) in (0..).zip(&mut topic.partitions) {
            check_records(clients, name, index, partition).await;
            extend(clients, name, index, producer, partition).await;
        }
    }
    for client in &mut clients.all {
        check_metadata(client, expected).await;
    }
}

fn check_user_and_acl(broker: SocketAddr) {
    for line in ["user list", "acl list"] {
        assert!(commands::sq(broker, line, "").unwrap().contains("checkout"));
    }
}

fn check_fixture(fixture: &str) -> Arc<tempfile::TempDir> {
    block_on(async {
        let (broker, mut expected) = open(fixture).await;
        check_and_extend(&[broker.address], &mut expected).await;
        // The second start reads what the upgrade wrote.
        let broker = broker.restart().await;
        check_and_extend(&[broker.address], &mut expected).await;
        let dir = broker.stop().await;
        verify(&dir.path().join("data"));
        dir
    })
}

#[test]
fn opens_version_1_after_a_clean_stop() {
    check_fixture("v1-clean");
}

#[test]
fn opens_version_1_after_a_kill() {
    check_fixture("v1-killed");
}

#[test]
fn opens_version_2_after_a_clean_stop() {
    check_fixture("v2-clean");
}

#[test]
fn opens_version_2_after_a_kill() {
    check_fixture("v2-killed");
}

#[test]
fn opens_version_3_after_a_kill() {
    let dir = check_fixture("v3-killed");
    let mut command = serve(&dir.path().join("data"));
    command
        .env("SQ_SECURITY_AUTHORIZATION", "true")
        .env("SQ_SECURITY_SUPER_USERS", "User:ANONYMOUS");
    let process = Process::run(&mut command);
    check_user_and_acl(process.address);
}

#[test]
fn opens_the_archives_and_transactions_of_version_5_after_a_kill() {
    block_on(async {
        let (broker, _) = open("v5-state").await;
        let mut client = broker.client().await;
        client.expect_words("t", "2:c=1 4:a=2 5:b 7:seal=").await;
        assert_eq!(
            client.group_offset(true).await.0,
            code(ResponseError::UnstableOffsetCommit)
        );
        let mut producer = Producer::init(&mut client, "p", 1, 60_000).await;
        assert_eq!(
            (producer.epoch, client.group_offset(true).await),
            (2, (0, 3))
        );
        producer.send(&mut client, "t", "d=1").await;
        producer.end(&mut client, true).await;
        client
            .expect_words("t", "2:c=1 4:a=2 5:b 7:seal= 13:d=1")
            .await;
        verify(&broker.stop().await.path().join("data"));
    });
}
