//! A cluster of three brokers with the partition `t/0`: bootstrap, routes and retries.

use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    ApiKey, FindCoordinatorResponse, ListOffsetsResponse, MetadataResponse,
};

use super::network::{Brokers, Received, Reply, TIMEOUT, address};
use crate::request::{list_offsets, text, topic_name};
use crate::{ClusterClient, Route};

const END: i64 = 42;
const BACKOFF: Duration = Duration::from_millis(100);

fn metadata(leader: i32) -> MetadataResponse {
    let brokers = (1..=3).map(|id| {
        MetadataResponseBroker::default()
            .with_node_id(id.into())
            .with_host(text(&address(id).host))
            .with_port(9092)
    });
    let partition = MetadataResponsePartition::default().with_leader_id(leader.into());
    let topic = MetadataResponseTopic::default()
        .with_name(Some(topic_name("t")))
        .with_partitions(vec![partition]);
    MetadataResponse::default()
        .with_controller_id(1.into())
        .with_brokers(brokers.collect())
        .with_topics(vec![topic])
}

fn offset(request: &Received, error: Option<ResponseError>) -> Reply {
    let partition = ListOffsetsPartitionResponse::default()
        .with_error_code(error.map_or(0, |error| error.code()))
        .with_offset(END);
    let topic = ListOffsetsTopicResponse::default().with_partitions(vec![partition]);
    request.reply(&ListOffsetsResponse::default().with_topics(vec![topic]))
}

/// Broker 2 leads at first, and broker 3 coordinates. `script` answers `ListOffsets` and may move the leader.
fn cluster(mut script: impl FnMut(&Received, &mut i32) -> Reply + Send + 'static) -> Brokers {
    let mut leader = 2;
    Brokers::new(move |request| match request.api {
        ApiKey::Metadata => request.reply(&metadata(leader)),
        ApiKey::FindCoordinator => {
            request.reply(&FindCoordinatorResponse::default().with_node_id(3.into()))
        }
        _ => script(request, &mut leader),
    })
}

fn end_offset(brokers: &Brokers, bootstrap: &[i32]) -> anyhow::Result<i64> {
    brokers.run(async {
        let mut client = ClusterClient::connect(&brokers.config(bootstrap)).await?;
        client.list_offset("t", 0, -1).await
    })
}

#[test]
fn a_request_follows_a_moved_leader() {
    let brokers = cluster(|request, leader| {
        *leader = 3;
        let error = (request.broker != 3).then_some(ResponseError::NotLeaderOrFollower);
        offset(request, error)
    });
    assert_eq!(end_offset(&brokers, &[1]).unwrap(), END);
    assert_eq!(brokers.asked(ApiKey::ListOffsets), [2, 3]);
    assert_eq!(brokers.clock.elapsed(), BACKOFF);
}

#[test]
fn a_closed_connection_is_replaced() {
    let mut is_first = true;
    let brokers = cluster(move |request, _| {
        if std::mem::take(&mut is_first) {
            return Reply::SendAndClose(Vec::new());
        }
        offset(request, None)
    });
    assert_eq!(end_offset(&brokers, &[1]).unwrap(), END);
    assert_eq!(brokers.state.lock().connections, [1, 2, 2]);
}

#[test]
fn retries_end_at_the_timeout() {
    let brokers = cluster(|request, _| offset(request, Some(ResponseError::NotLeaderOrFollower)));
    let message = end_offset(&brokers, &[1]).unwrap_err().to_string();
    assert!(message.starts_with("t/0: no leader"), "{message}");
    assert_eq!(brokers.clock.elapsed(), TIMEOUT);
}

#[test]
fn a_permanent_error_and_an_invalid_response_are_not_retried() {
    let denied =
        cluster(|request, _| offset(request, Some(ResponseError::TopicAuthorizationFailed)));
    let invalid = cluster(|_, _| Reply::Send(vec![0, 0, 0, 1, 0]));
    for (brokers, expected) in [(denied, "not authorized"), (invalid, "invalid Kafka")] {
        let message = end_offset(&brokers, &[1]).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
        assert_eq!(brokers.asked(ApiKey::ListOffsets), [2]);
    }
}

#[test]
fn a_request_reaches_the_coordinator_in_at_most_the_given_version() {
    let brokers = cluster(|request, _| offset(request, None));
    brokers.run(async {
        let mut client = ClusterClient::connect(&brokers.config(&[1])).await.unwrap();
        let request = list_offsets("t", &[0], -1);
        let call = client.call(Route::Coordinator("g"), 5, &request, |_| 0);
        assert_eq!(call.await.unwrap().topics[0].partitions[0].offset, END);
    });
    let last = brokers.state.lock().requests.pop();
    assert_eq!(last, Some((3, ApiKey::ListOffsets, 5)));
}

#[test]
fn another_broker_replaces_a_failed_bootstrap_broker() {
    let mut answers = 0;
    let brokers = Brokers::new(move |request| {
        answers += 1;
        if request.broker == 1 && answers > 1 {
            return Reply::SendAndClose(Vec::new());
        }
        request.reply(&metadata(2))
    });
    brokers.run(async {
        let mut client = ClusterClient::connect(&brokers.config(&[1])).await.unwrap();
        for _ in 0..3 {
            assert_eq!(client.metadata(None).await.unwrap().brokers.len(), 3);
        }
    });
    assert_eq!(brokers.asked(ApiKey::Metadata), [1, 1, 2, 2]);
}

#[test]
fn bootstrap_passes_over_refusing_and_silent_addresses() {
    let brokers = cluster(|request, leader| {
        assert_eq!(request.broker, *leader);
        offset(request, None)
    });
    brokers.state.lock().down = vec![1];
    brokers.state.lock().unreachable = vec![3];
    assert_eq!(end_offset(&brokers, &[1, 3, 2]).unwrap(), END);
    assert_eq!(brokers.clock.elapsed(), Duration::from_millis(500));

    assert_eq!(
        end_offset(&brokers, &[1, 3]).unwrap_err().to_string(),
        "every bootstrap address failed:\n  can't connect to b1:9092: connection refused\n  \
         b3:9092 did not answer within 10s"
    );
}

#[test]
fn a_bootstrap_broker_without_a_controller_is_the_last_choice() {
    // Broker 1 waits for a quorum, and broker 2 is cut off from the controller.
    let chosen = |bootstrap: &[i32], unreachable: &[i32]| {
        let brokers = Brokers::new(|request| match request.broker {
            1 => Reply::SendAndClose(Vec::new()),
            2 => request.reply(&metadata(2).with_controller_id((-1).into())),
            _ => request.reply(&metadata(2).with_controller_id(3.into())),
        });
        brokers.state.lock().unreachable = unreachable.to_vec();
        let config = brokers.config(bootstrap);
        let connecting = crate::connect_to_any(&config.bootstrap, &config.dialer);
        let (chosen, _) = brokers.run(connecting).unwrap();
        (chosen, brokers.clock.elapsed().as_secs())
    };
    assert_eq!(chosen(&[1, 2, 3], &[]), (address(3), 0));
    assert_eq!(chosen(&[2, 1], &[]), (address(2), 0));
    assert_eq!(chosen(&[1, 3], &[3]), (address(1), 2));
    assert_eq!(chosen(&[1], &[]), (address(1), 0));
}

#[test]
fn bootstrap_brokers_that_hang_cost_one_timeout() {
    let brokers = Brokers::new(|_| Reply::Nothing);
    let error = end_offset(&brokers, &[1, 2]).unwrap_err().to_string();
    assert!(
        error.ends_with("b2:9092 did not answer within 10s"),
        "{error}"
    );
    assert_eq!(brokers.clock.elapsed().as_secs(), 10);
}
