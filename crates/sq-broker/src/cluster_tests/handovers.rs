//! What clients and coordinators see of a handover.

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use sq_coordinator::group::testing::{all_offsets, commit};
use sq_protocol::ResponseError;
use sq_protocol::batch::BatchBuilder;
use sq_security::Session;
use sq_sim::{Fault, OpKind, PathPattern};

use super::*;
use crate::handlers::describe_rolls::{Logged, roll_log};
use crate::handlers::queue_batches;
use crate::http::health::has_offline_partitions;
use crate::testing::batch;

const NOT_LEADER: i16 = ResponseError::NotLeaderOrFollower.code();

impl Cluster {
    /// Broker 1 leads the one partition of `t`, which has a record.
    async fn before_a_move() -> Self {
        let cluster = Self::start().await;
        cluster.create(1, 1, &[]).await;
        cluster.append(1, 0, batch(None, 1, 10)).await;
        pass(1).await;
        cluster
    }

    /// Sends the batches to broker 1, each without waiting for the one before.
    async fn pipeline(&self, version: i16, batches: Vec<Bytes>) -> Vec<ProduceResponse> {
        let (broker, mut queued) = (&self.brokers[&1], Vec::new());
        let peer = ([127, 0, 0, 1], 1).into();
        let (session, (_stop, mut stop)) =
            (Arc::new(Session::anonymous(peer)), watch::channel(false));
        for records in batches {
            let data = PartitionProduceData::default().with_records(Some(records));
            let topic = TopicProduceData::default()
                .with_name(WireName(text("t")))
                .with_partition_data(vec![data]);
            let request = ProduceRequest::default()
                .with_acks(-1)
                .with_topic_data(vec![topic]);
            let memory = MemoryPermit::nothing();
            let mut produced = queue_batches(broker, version, request, memory, &mut stop).await;
            produced.add_leader_hints(broker, &session, version);
            queued.push(produced);
        }
        let mut responses = Vec::new();
        for produced in queued {
            responses.push(
                produced
                    .finish(&crate::wakeups::SharedTimer::default())
                    .await
                    .response,
            );
        }
        responses
    }
}

/// The error code, the offset, and the leader if the response also has its address.
fn outcome(response: &ProduceResponse) -> (i16, i64, Option<i32>) {
    let partition = &response.responses[0].partition_responses[0];
    let mut named = response.node_endpoints.iter().map(|node| node.node_id);
    let leader = named.find(|id| *id == partition.current_leader.leader_id);
    let leader = leader.map(|id| id.0);
    (partition.error_code, partition.base_offset, leader)
}

#[tokio::test(start_paused = true)]
async fn refusals_name_the_new_leader() {
    let cluster = Cluster::before_a_move().await;
    let old_epoch = cluster.partition(1, 0).leader_epoch();
    cluster.transfer(0, 2).await;
    pass(3).await;
    for (version, leader) in [(9, None), (10, Some(2))] {
        let response = &cluster.pipeline(version, vec![batch(None, 1, 10)]).await[0];
        assert_eq!(outcome(response), (NOT_LEADER, -1, leader));
        let hint = &response.responses[0].partition_responses[0].current_leader;
        assert_eq!(hint.leader_epoch, leader.map_or(-1, |_| old_epoch + 1));
    }
    let topics = cluster.brokers[&1].topics.current();
    let topic_id = topics.by_name("t").unwrap().record.id.uuid();
    // The new leader names itself to a client that has the old epoch.
    for (broker, version, epoch) in [
        (1, 15, -1),
        (1, 16, -1),
        (1, 16, old_epoch),
        (2, 16, old_epoch),
    ] {
        let partition = FetchPartition::default().with_current_leader_epoch(epoch);
        let topic = FetchTopic::default()
            .with_topic_id(topic_id)
            .with_partitions(vec![partition]);
        let request = (version, FetchRequest::default().with_topics(vec![topic]));
        let consumer = cluster.connect(broker);
        let client = (&consumer.caller, fetch::Client::default());
        let memory = MemoryPermit::nothing();
        let (answer, _) = fetch::handle(&consumer.broker, client, request, memory).await;
        let expected = (version >= 16).then_some((2, old_epoch + 1));
        assert_eq!(answer.topics[0].partitions[0].current_leader, expected);
        let addresses = answer
            .node_endpoints
            .iter()
            .map(|node| (node.id, node.port));
        assert!(addresses.eq(expected.map(|_| (2, 9092))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_fetch_during_the_election_is_not_refused_without_a_hint() {
    let cluster = Cluster::before_a_move().await;
    for disk in cluster.disks.values() {
        let slow = Fault::delay(Duration::from_millis(50)).on(&[OpKind::SyncData]);
        disk.inject(slow.path(PathPattern::Under("/data/@raft".into())));
    }
    let topics = cluster.brokers[&1].topics.current();
    let topic = FetchTopic::default()
        .with_topic_id(topics.by_name("t").unwrap().record.id.uuid())
        .with_partitions(vec![
            FetchPartition::default().with_current_leader_epoch(-1),
        ]);
    let request = FetchRequest::default()
        .with_max_wait_ms(1)
        .with_topics(vec![topic]);
    let fetching = async {
        while !cluster.partition(1, 0).is_opening() {
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
        for (version, error_code) in [(15, NOT_LEADER), (16, 0)] {
            let (consumer, request) = (cluster.connect(1), (version, request.clone()));
            let client = (&consumer.caller, fetch::Client::default());
            let memory = MemoryPermit::nothing();
            let (answer, _) = fetch::handle(&consumer.broker, client, request, memory).await;
            let fetched = &answer.topics[0].partitions[0];
            // No high watermark, so that no consumer believes that it is at the end.
            assert_eq!(
                (fetched.error_code, fetched.high_watermark),
                (error_code, -1)
            );
        }
    };
    tokio::join!(cluster.transfer(0, 2), fetching);
}

#[tokio::test(start_paused = true)]
async fn no_broker_reports_offline_partitions_during_a_stop() {
    let cluster = Cluster::before_a_move().await;
    let stopping = async {
        let broker = &cluster.brokers[&1];
        broker.replicator().unwrap().hand_over().await;
        broker.cluster().unwrap().shut_down().await;
        pass(1).await;
    };
    let watching = async {
        while !cluster.brokers.values().any(|b| has_offline_partitions(b)) {
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = stopping => {}
        () = watching => panic!("a partition counts as offline"),
    }
}

#[tokio::test(start_paused = true)]
async fn appends_are_forwarded_in_order() {
    let cluster = Cluster::before_a_move().await;
    cluster.transfer(0, 2).await;
    let outcomes = async |batches| {
        let responses = cluster.pipeline(10, batches).await;
        responses.iter().map(outcome).collect::<Vec<_>>()
    };
    let plain = batch(None, 1, 10);
    assert_eq!(outcomes(vec![plain.clone()]).await, [(0, 1, Some(2))]);
    // A producer that switched now could pass its own requests.
    let expected = [(0, 2, None), (0, 3, None), (0, 4, None)];
    assert_eq!(outcomes(vec![plain.clone(); 3]).await, expected);
    // After a batch that is too large to forward, none may follow.
    let large = vec![batch(None, 1, 1_000_000); 3];
    let refused = (NOT_LEADER, -1, Some(2));
    assert_eq!(
        outcomes([large, vec![plain]].concat()).await,
        [(0, 5, None), (0, 6, None), refused, refused]
    );
}

#[tokio::test(start_paused = true)]
async fn an_append_during_the_election_waits_and_is_logged_as_its_pause() {
    let cluster = Cluster::before_a_move().await;
    let idempotent = |sequence| {
        let mut batch = BatchBuilder::new();
        batch.set_producer(7, 0, sequence);
        batch.push(0, None, Some(b"value"), &[]);
        batch.finish()
    };
    assert_eq!(cluster.append(1, 0, idempotent(0)).await, 1);
    for disk in cluster.disks.values() {
        let slow = Fault::delay(Duration::from_millis(50)).on(&[OpKind::SyncData]);
        disk.inject(slow.path(PathPattern::Under("/data/@raft".into())));
    }
    let appending = async {
        while !cluster.partition(1, 0).is_opening() {
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
        // The next leader knows the first as a retry.
        cluster
            .pipeline(10, vec![idempotent(0), idempotent(1)])
            .await
    };
    let ((), responses) = tokio::join!(cluster.transfer(0, 2), appending);
    let outcomes: Vec<_> = responses.iter().map(outcome).collect();
    assert_eq!(outcomes, [(0, 1, None), (0, 2, None)]);
    let log = roll_log(&cluster.partition(2, 0)).await.unwrap();
    let Some(Logged::Handover(record)) = log.last() else {
        panic!("no handover is logged");
    };
    assert_eq!(record.end, 2);
    assert!(
        (45..=250).contains(&record.waited.as_millis()),
        "{record:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_validation_does_not_wait_for_a_long_poll() {
    let cluster = Cluster::before_a_move().await;
    let consumer = cluster.consumer();
    let poll = async || {
        let began = SystemClock.now();
        consumer.fetch(500, &[(0, 1)]).await;
        (SystemClock.now() - began).as_millis()
    };
    let validating = async {
        SystemClock.sleep(Duration::from_millis(20)).await;
        consumer.caller.end_long_poll(SystemClock.now());
    };
    assert_eq!(tokio::join!(poll(), validating).0, 20);
    // The client may send one more fetch before it adds the partition.
    assert_eq!(poll().await, 5);
    pass(1).await;
    assert_eq!(poll().await, 500);
}

#[tokio::test(start_paused = true)]
async fn the_next_coordinator_loads_its_state_while_the_old_one_serves() {
    // Earlier offsets would double the log, which a snapshot would then replace.
    let _no_window = crate::testing::without_undo_window();
    let cluster = Cluster::before_a_move().await;
    for broker in cluster.brokers.values() {
        broker.coordinator.ensure_log().await;
        pass(1).await;
    }
    let request = |offset| {
        let mut request = commit("t", 0, offset);
        request.group_id.0 = "g".to_owned().into();
        request
    };
    let store = async |broker: u32, offset| {
        let (coordinator, request) = (&cluster.brokers[&broker].coordinator, request(offset));
        let queued = coordinator.submit("g", move |groups, cx| groups.commit(cx, 8, &request));
        queued.await.response().await.is_ok()
    };
    let old = cluster.brokers[&1].coordinator.leader("g").unwrap();
    let (old, new) = (old.cast_unsigned(), old.cast_unsigned() % 3 + 1);
    // Several reads of the log.
    for offset in 0..300 {
        let mut large = request(offset);
        large.topics[0].partitions[0].committed_metadata = Some("x".repeat(1_500).into());
        let coordinator = &cluster.brokers[&old].coordinator;
        let queued = coordinator.submit("g", move |groups, cx| groups.commit(cx, 8, &large));
        queued.await.response().await.unwrap();
    }
    pass(10).await;
    for disk in cluster.disks.values() {
        let slow = Fault::delay(Duration::from_millis(300)).on(&[OpKind::ReadAt]);
        disk.inject(slow.path(PathPattern::Under("/data/@segments".into())));
    }
    let state = cluster.brokers[&1].meta.state();
    let log = state.topics().find(|t| t.name.as_str() != "t").unwrap().id;
    let id = PartitionId {
        topic: log,
        partition: 0,
    };
    let replicator = cluster.brokers[&new].replicator().unwrap();
    let moving = replicator.transfer(id, BrokerId(new), Duration::from_secs(10));
    let committing = async {
        SystemClock.sleep(Duration::from_millis(100)).await;
        store(old, 1000).await
    };
    assert_eq!(tokio::join!(moving, committing), (true, true));
    SystemClock.sleep(Duration::from_millis(1)).await;
    let began = SystemClock.now();
    let coordinator = &cluster.brokers[&new].coordinator;
    let queued = coordinator.submit("g", |groups, cx| all_offsets(groups, cx, "g"));
    assert_eq!(queued.await.response().await, Ok(vec![1000]));
    // Only the last commit was left to read.
    let waited = SystemClock.now() - began;
    assert!(waited < Duration::from_millis(500), "{waited:?}");
}
