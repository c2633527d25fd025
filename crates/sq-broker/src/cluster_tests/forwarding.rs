//! Transactions and offset commits that reach a broker just after it has handed over.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest,
    InitProducerIdRequest, ListGroupsRequest, OffsetCommitRequest, ProduceRequest,
    TxnOffsetCommitRequest,
};
use sq_coordinator::group::testing::{all_offsets, commit};
use sq_meta::{AccessChange, Acl, Operation, RELEASED_LEVEL};
use sq_partition::data_dir::DataDir;
use sq_protocol::ResponseError;
use sq_protocol::batch::BatchBuilder;
use sq_security::Principal;
use sq_security::acl::ResourceType;
use sq_sim::task::OnPanic;
use sq_sim::{Fault, OpKind, PathPattern};
use sq_storage::journal::unjournaled;
use uuid::Uuid;

use super::*;
use crate::broker::BROKER_ID;
use crate::topics::{GROUPS_KIND, TRANSACTIONS_KIND};
use crate::wire_testing::Client;

const NOT_COORDINATOR: i16 = ResponseError::NotCoordinator.code();

async fn pass_ms(ms: u64) {
    SystemClock.sleep(Duration::from_millis(ms)).await;
}

impl Cluster {
    /// Broker 1 leads `t`, and coordinates every group and transaction.
    async fn coordinated_by_one() -> Self {
        Self::coordinated_with("transaction.log_partitions = 1").await
    }

    async fn coordinated_with(settings: &'static str) -> Self {
        let cluster = Self {
            settings,
            ..Self::default()
        };
        cluster.coordinate().await
    }

    async fn coordinate(self) -> Self {
        let mut cluster = self;
        for id in 1..=3 {
            cluster.boot(&[id]).await;
        }
        let pause = AdminCommand::PauseBalancing { paused: true };
        cluster.admin::<serde_json::Value>(&pause).await.unwrap();
        cluster.create(1, 1, &[]).await;
        for broker in cluster.brokers.values() {
            broker.coordinator.ensure_log().await;
            broker.transactions.ensure_log().await;
            pass(1).await;
        }
        for kind in [GROUPS_KIND, TRANSACTIONS_KIND] {
            cluster.hand_over(Some(kind), 1).await;
        }
        pass(5).await;
        cluster
    }

    /// Moves a state log, or else `t`.
    async fn hand_over(&self, kind: Option<&str>, to: u32) {
        let (broker, timeout) = (&self.brokers[&to], Duration::from_secs(5));
        let topics = broker.topics.current();
        let topic = kind.map_or(topics.by_name("t"), |kind| topics.internal(kind));
        let id = PartitionId {
            topic: topic.unwrap().record.id,
            partition: 0,
        };
        let replicator = broker.replicator().unwrap();
        assert!(replicator.transfer(id, BrokerId(to), timeout).await);
        pass_ms(20).await;
    }

    /// A connection that stays open when a coordinator moves.
    async fn shared_client(&self, broker: u32) -> Client {
        let mut client = Client::connect(&self.brokers[&broker], "test");
        client.call(0, &ListGroupsRequest::default()).await;
        client
    }

    fn slow_down_elections(&self) {
        for disk in self.disks.values() {
            let slow = Fault::delay(Duration::from_millis(50)).on(&[OpKind::SyncData]);
            disk.inject(slow.path(PathPattern::Under("/data/@raft".into())));
        }
    }

    async fn offsets(&self, broker: u32) -> Vec<i64> {
        let coordinator = &self.brokers[&broker].coordinator;
        let queued = coordinator.submit("g", |groups, cx| all_offsets(groups, cx, "g"));
        queued.await.response().await.unwrap()
    }

    /// The first offset of the open transaction in `t`, or else its end.
    fn stable_offset(&self, leader: u32) -> u64 {
        let reader = self.partition(leader, 0).try_readable().unwrap();
        reader.stable_offset(0, u64::MAX)
    }
}

fn commit_of(offset: i64) -> OffsetCommitRequest {
    commit("t", 0, offset).with_group_id(text("g").into())
}

async fn commit_code(client: &mut Client, offset: i64) -> i16 {
    client.call(8, &commit_of(offset)).await.topics[0].partitions[0].error_code
}

/// Each request returns its error code.
struct Producer {
    id: i64,
    epoch: i16,
    sequence: i32,
}

impl Producer {
    async fn init(client: &mut Client) -> Self {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(text("p").into()))
            .with_transaction_timeout_ms(900_000);
        let response = client.call(4, &request).await;
        assert_eq!(response.error_code, 0);
        Self {
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequence: 0,
        }
    }

    async fn add_partition(&self, client: &mut Client) -> i16 {
        let topic = AddPartitionsToTxnTopic::default()
            .with_name(text("t").into())
            .with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text("p").into())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let topics = client.call(0, &request).await.results_by_topic_v3_and_below;
        topics[0].results_by_partition[0].partition_error_code
    }

    async fn write(&mut self, client: &mut Client, version: i16) -> i16 {
        let mut batch = BatchBuilder::new();
        batch.set_producer(self.id, self.epoch, self.sequence);
        batch.set_transactional();
        batch.push(0, None, Some(b"value"), &[]);
        let data = PartitionProduceData::default().with_records(Some(batch.finish()));
        let topic = TopicProduceData::default()
            .with_name(text("t").into())
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_transactional_id(Some(text("p").into()))
            .with_topic_data(vec![topic]);
        let code =
            client.call(version, &request).await.responses[0].partition_responses[0].error_code;
        self.sequence += i32::from(code == 0);
        code
    }

    async fn send_offset(&self, client: &mut Client, offset: i64) -> [i16; 2] {
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(text("p").into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text("g").into());
        let offset = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(text("t").into())
            .with_partitions(vec![offset]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text("p").into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_group_id(text("g").into())
            .with_topics(vec![topic]);
        let added = client.call(0, &add).await.error_code;
        [
            added,
            client.call(3, &request).await.topics[0].partitions[0].error_code,
        ]
    }

    async fn commit(&mut self, client: &mut Client, version: i16) -> i16 {
        let request = EndTxnRequest::default()
            .with_transactional_id(text("p").into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(true);
        let response = client.call(version, &request).await;
        if version >= 5 {
            assert_eq!(response.producer_id.0, self.id);
            (self.epoch, self.sequence) = (response.producer_epoch, 0);
        }
        response.error_code
    }
}

#[tokio::test(start_paused = true)]
async fn transactions_go_on_at_a_broker_that_has_handed_everything_over() {
    let cluster = Cluster::coordinated_by_one().await;
    let client = &mut cluster.shared_client(1).await;
    let mut producer = Producer::init(client).await;
    assert_eq!(producer.add_partition(client).await, 0);
    assert_eq!(producer.write(client, 10).await, 0);
    for (kind, to) in [
        (None, 2),
        (Some(TRANSACTIONS_KIND), 3),
        (Some(GROUPS_KIND), 2),
    ] {
        cluster.hand_over(kind, to).await;
    }
    for offset in [7, 8] {
        assert_eq!(producer.add_partition(client).await, 0);
        assert_eq!(producer.write(client, 10).await, 0);
        assert_eq!(producer.send_offset(client, offset).await, [0, 0]);
        assert_eq!(producer.commit(client, 1).await, 0);
    }
    // The next transactions have version 2, whose end gives the producer a new epoch.
    for _ in 0..2 {
        assert_eq!(producer.write(client, 12).await, 0);
        assert_eq!(producer.commit(client, 5).await, 0);
    }
    pass_ms(100).await;
    assert_eq!((producer.epoch, cluster.stable_offset(2)), (2, 9));
    assert_eq!(cluster.offsets(2).await, [8]);
    // A batch that the coordinator does not know is not forwarded.
    let invalid = ResponseError::InvalidTxnState.code();
    assert_eq!(producer.write(client, 10).await, invalid);
    pass(6).await;
    assert_eq!(producer.add_partition(client).await, NOT_COORDINATOR);
}

#[tokio::test(start_paused = true)]
async fn a_first_batch_during_the_election_is_stored() {
    let cluster = Cluster::coordinated_by_one().await;
    let client = &mut cluster.shared_client(1).await;
    let mut producer = Producer::init(client).await;
    cluster.slow_down_elections();
    let writing = async {
        while !cluster.partition(1, 0).is_opening() {
            pass_ms(1).await;
        }
        producer.write(client, 12).await
    };
    assert_eq!(tokio::join!(cluster.hand_over(None, 2), writing).1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_verified_while_its_coordinator_moves() {
    let cluster = Cluster::coordinated_by_one().await;
    let client = &mut cluster.shared_client(1).await;
    let mut producer = Producer::init(client).await;
    cluster.slow_down_elections();
    let topics = cluster.brokers[&1].topics.current();
    let log = topics
        .internal(TRANSACTIONS_KIND)
        .unwrap()
        .partition(0)
        .unwrap();
    let writing = async {
        while !log.is_opening() {
            pass_ms(1).await;
        }
        producer.write(client, 12).await
    };
    let moving = cluster.hand_over(Some(TRANSACTIONS_KIND), 2);
    assert_eq!(tokio::join!(moving, writing).1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_late_end_does_not_commit_the_next_transaction() {
    let cluster = Cluster::coordinated_by_one().await;
    let (old, new) = (
        &mut cluster.shared_client(1).await,
        &mut cluster.shared_client(2).await,
    );
    let mut producer = Producer::init(old).await;
    cluster.hand_over(Some(TRANSACTIONS_KIND), 2).await;
    assert_eq!(producer.add_partition(old).await, 0);
    assert_eq!(producer.write(old, 10).await, 0);
    assert_eq!(producer.commit(new, 1).await, 0);
    assert_eq!(producer.add_partition(new).await, 0);
    assert_eq!(producer.write(old, 10).await, 0);
    assert_eq!(producer.commit(old, 1).await, NOT_COORDINATOR);
    pass(1).await;
    assert_eq!(cluster.stable_offset(1), 2);
}

#[tokio::test(start_paused = true)]
async fn pipelined_commits_pass_a_handover_in_order() {
    let cluster = Cluster::coordinated_by_one().await;
    let client = &mut cluster.shared_client(1).await;
    cluster.slow_down_elections();
    let topic_id = cluster.brokers[&1]
        .topics
        .current()
        .by_name("t")
        .unwrap()
        .record
        .id
        .uuid();
    // With a retention time, with names, and with ids.
    let versions = || (0..90).zip([2, 8, 10].into_iter().cycle());
    let committing = async {
        for (offset, version) in versions() {
            let mut request = commit_of(offset).with_retention_time_ms(86_400_000);
            request.topics[0].topic_id = topic_id;
            client.send(version, &request).await;
            pass_ms(5).await;
        }
    };
    tokio::join!(cluster.hand_over(Some(GROUPS_KIND), 2), committing);
    for (offset, version) in versions() {
        let response = client.receive::<OffsetCommitRequest>(version).await;
        assert_eq!(response.topics[0].partitions[0].error_code, 0, "{offset}");
    }
    assert_eq!(cluster.offsets(2).await, [89]);
    for (partitions, expected) in [(10_000, 0), (20_000, NOT_COORDINATOR)] {
        let mut large = commit_of(90);
        large.topics[0].partitions = vec![large.topics[0].partitions[0].clone(); partitions];
        let first = &client.call(8, &large).await.topics[0].partitions[0];
        assert_eq!(first.error_code, expected);
    }
    // Only the broker that has just coordinated the group forwards.
    let other = &mut cluster.shared_client(3).await;
    assert_eq!(commit_code(other, 0).await, NOT_COORDINATOR);
}

#[tokio::test(start_paused = true)]
async fn only_the_connections_of_a_transaction_coordinator_close_when_it_moves() {
    let cluster = Cluster::coordinated_by_one().await;
    let connect = || Client::connect(&cluster.brokers[&1], "test");
    let (mut consumer, mut link, mut shared) = (connect(), connect(), connect());
    let mut producer = Producer::init(&mut link).await;
    assert_eq!(commit_code(&mut consumer, 1).await, 0);
    assert_eq!(producer.add_partition(&mut link).await, 0);
    assert_eq!(producer.add_partition(&mut shared).await, 0);
    assert_eq!(producer.write(&mut shared, 10).await, 0);
    pass_ms(20).await;

    cluster.hand_over(Some(TRANSACTIONS_KIND), 2).await;
    // A producer that has just connected would back off.
    pass_ms(500).await;
    assert!(!link.is_closed());
    pass_ms(500).await;
    let closed = [&mut consumer, &mut link, &mut shared].map(Client::is_closed);
    assert_eq!(closed, [false, true, false]);
    cluster.hand_over(Some(GROUPS_KIND), 2).await;
    assert_eq!(commit_code(&mut consumer, 2).await, 0);
    pass(3).await;
    let mut late = connect();
    assert_eq!(producer.commit(&mut late, 1).await, 0);
    pass(2).await;
    assert!(!consumer.is_closed() && !late.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_producer_adds_no_partition_while_it_switches_and_is_sent_on_again_if_it_stays() {
    let cluster = Cluster::coordinated_by_one().await;
    let mut shared = cluster.shared_client(1).await;
    let mut producer = Producer::init(&mut shared).await;
    cluster.hand_over(Some(TRANSACTIONS_KIND), 2).await;
    let mut link = Client::connect(&cluster.brokers[&1], "test");
    let mut shared = cluster.shared_client(1).await;
    pass_ms(400).await;
    assert_eq!(producer.add_partition(&mut link).await, 0);
    pass_ms(100).await;
    let again = ResponseError::ConcurrentTransactions.code();
    assert_eq!(producer.add_partition(&mut link).await, again);
    assert_eq!(producer.add_partition(&mut shared).await, 0);
    assert_eq!(producer.commit(&mut link, 1).await, 0);
    assert!(!link.is_closed());
    pass_ms(150).await;
    assert!(link.is_closed() && !shared.is_closed());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_forwarded_or_closed_until_the_upgrade_is_finalized() {
    let disk = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    let (fs, new) = (
        unjournaled(Arc::new(disk.clone())),
        (Uuid::max(), RELEASED_LEVEL),
    );
    drop(
        DataDir::open_at(fs, DIR.as_ref(), BROKER_ID, new, 0)
            .await
            .unwrap(),
    );
    let cluster = Cluster {
        settings: "transaction.log_partitions = 1",
        disks: [(1, disk)].into(),
        ..Cluster::default()
    };
    let cluster = cluster.coordinate().await;
    for (from, to, is_finalized) in [(1, 2, false), (2, 3, true)] {
        if is_finalized {
            let finalize = AdminCommand::FinalizeUpgrade;
            cluster.admin::<u32>(&finalize).await.unwrap();
            pass(2).await;
        }
        let mut link = Client::connect(&cluster.brokers[&from], "test");
        let mut shared = cluster.shared_client(from).await;
        let mut producer = Producer::init(&mut link).await;
        assert_eq!(producer.add_partition(&mut link).await, 0);
        pass_ms(20).await;
        for kind in [GROUPS_KIND, TRANSACTIONS_KIND] {
            cluster.hand_over(Some(kind), to).await;
        }
        let code = if is_finalized { 0 } else { NOT_COORDINATOR };
        assert_eq!(commit_code(&mut shared, 1).await, code);
        assert_eq!(producer.commit(&mut shared, 1).await, code);
        if !is_finalized {
            let mut replacement = Client::connect(&cluster.brokers[&from], "test");
            pass_ms(500).await;
            assert_eq!(producer.add_partition(&mut replacement).await, code);
        }
        pass(2).await;
        assert_eq!(link.is_closed(), is_finalized);
        let client = &mut cluster.shared_client(to).await;
        assert_eq!(producer.commit(client, 1).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_forwards_until_librdkafka_has_looked_for_its_coordinator() {
    let cluster = Cluster::coordinated_by_one().await;
    let mut link = Client::connect(&cluster.brokers[&1], "test");
    let mut producer = Producer::init(&mut link).await;
    assert_eq!(producer.add_partition(&mut link).await, 0);
    pass_ms(20).await;
    let closing = async {
        while !link.is_closed() {
            pass_ms(1).await;
        }
        SystemClock.now()
    };
    let ((), closed_at) = tokio::join!(cluster.brokers[&1].hand_over(), closing);
    assert!(SystemClock.now() - closed_at > Duration::from_millis(600));
    // A stop can take much longer than a move.
    pass(10).await;
    let client = &mut cluster.shared_client(1).await;
    assert_eq!(producer.commit(client, 1).await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_refusals_of_a_failed_shard_do_not_wait_one_after_another() {
    let cluster = Cluster::coordinated_by_one().await;
    let (broker, client) = (&cluster.brokers[&1], &mut cluster.shared_client(1).await);
    let supervisor = broker.clock.task_supervisor().unwrap();
    supervisor.inject_panic("group_coordinator", OnPanic::Restart);
    broker
        .coordinator
        .run_synced(0, |_, _| ())
        .await
        .unwrap_err();
    let began = SystemClock.now();
    for offset in 0..50 {
        client.send(8, &commit_of(offset)).await;
    }
    for _ in 0..50 {
        let response = client.receive::<OffsetCommitRequest>(8).await;
        let code = response.topics[0].partitions[0].error_code;
        assert_eq!(code, ResponseError::CoordinatorNotAvailable.code());
    }
    assert!(SystemClock.now() - began < Duration::from_millis(1100));
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_silent_coordinator_do_not_wait_one_after_another() {
    let cluster = Cluster::coordinated_by_one().await;
    let client = &mut cluster.shared_client(1).await;
    cluster.hand_over(Some(GROUPS_KIND), 2).await;
    let hang = Fault::delay(Duration::from_mins(1)).on(&[OpKind::SyncData]);
    cluster.disks[&2].inject(hang);
    let began = SystemClock.now();
    for offset in 0..5 {
        client.send(8, &commit_of(offset)).await;
    }
    for _ in 0..5 {
        let response = client.receive::<OffsetCommitRequest>(8).await;
        assert_eq!(response.topics[0].partitions[0].error_code, NOT_COORDINATOR);
    }
    assert_eq!((SystemClock.now() - began).as_millis() / 100, 25);
}

#[tokio::test(start_paused = true)]
async fn only_what_a_user_may_commit_is_forwarded() {
    let settings = "transaction.log_partitions = 1
security.authorization = true
security.super_users = ['User:ANONYMOUS']";
    let cluster = Cluster::coordinated_with(settings).await;
    let broker = &cluster.brokers[&1];
    broker.topics.create(new_topic("secret")).await.unwrap();
    let grant = |(kind, name): (ResourceType, &str)| {
        AccessChange::AddAcl(Acl {
            principal: "User:app".into(),
            name: name.into(),
            is_prefix: false,
            resource_type: kind as i8,
            host: "*".into(),
            operation: sq_security::Operation::Read as i8,
            allows: true,
        })
    };
    let grants = [(ResourceType::Topic, "t"), (ResourceType::Group, "g")].map(grant);
    broker
        .meta
        .propose(Operation::ChangeAccess(grants.into()))
        .await
        .unwrap();
    pass(1).await;
    cluster.hand_over(Some(GROUPS_KIND), 2).await;
    let topics = broker.topics.current();
    for (user, version, expected) in [
        (
            "other",
            8,
            [ResponseError::GroupAuthorizationFailed.code(); 2],
        ),
        (
            "app",
            8,
            [0, ResponseError::TopicAuthorizationFailed.code()],
        ),
        (
            "app",
            10,
            [0, ResponseError::TopicAuthorizationFailed.code()],
        ),
    ] {
        let mut request = commit_of(version.into());
        request.topics.extend(commit("secret", 0, 99).topics);
        for topic in &mut request.topics {
            topic.topic_id = topics.by_name(&topic.name).unwrap().record.id.uuid();
        }
        let mut client = Client::connect_as(broker, "test", Principal::user(user));
        let answers = client.call(version, &request).await.topics;
        let codes = answers.iter().map(|topic| topic.partitions[0].error_code);
        assert_eq!(Vec::from_iter(codes), expected, "{user}");
    }
    assert_eq!(cluster.offsets(2).await, [10]);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_stays_until_a_consumer_has_left_or_was_refused() {
    // How long the consumer goes on, and the length of the stop.
    for (seconds, expected) in [(3, 3..4), (60, 6..8)] {
        let cluster = Cluster::coordinated_by_one().await;
        let (client, began) = (&mut cluster.shared_client(1).await, SystemClock.now());
        let elapsed = || (SystemClock.now() - began).as_secs();
        let committing = async {
            while elapsed() < seconds && commit_code(client, 1).await == 0 {
                pass_ms(100).await;
            }
            SystemClock.now()
        };
        let stopping = async {
            cluster.brokers[&1].hand_over().await;
            SystemClock.now()
        };
        let (left_at, stopped_at) = tokio::join!(committing, stopping);
        assert!(stopped_at > left_at + Duration::from_millis(300));
        assert!(expected.contains(&elapsed()), "{} s", elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_for_a_coordinator_does_not_wait_for_a_long_poll() {
    let cluster = Cluster::coordinated_by_one().await;
    let (client, began) = (&mut cluster.shared_client(1).await, SystemClock.now());
    let topic = FetchTopic::default()
        .with_topic(text("t").into())
        .with_partitions(vec![FetchPartition::default()]);
    let fetch = FetchRequest::default()
        .with_max_wait_ms(500)
        .with_min_bytes(1);
    client.send(12, &fetch.with_topics(vec![topic])).await;
    pass_ms(20).await;
    client
        .send(2, &FindCoordinatorRequest::default().with_key(text("g")))
        .await;
    client.receive::<FetchRequest>(12).await;
    let found = client.receive::<FindCoordinatorRequest>(2).await;
    assert_eq!(
        (found.node_id.0, (SystemClock.now() - began).as_millis()),
        (1, 20)
    );
}
