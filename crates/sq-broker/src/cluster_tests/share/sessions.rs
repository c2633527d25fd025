//! Sessions across connections, and what uses up a delivery.

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_session_follows_its_member_to_any_connection() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(2).await;
    let (mut worker, broker) = (cluster.worker("a").await, &cluster.brokers[&1]);
    assert_eq!(worker.fetch(2).await, [(0, 1, 1)]);
    // An acknowledgement does not wait for the fetch on the other connection.
    let waiting = worker.session.fetch(&[(worker.topic, 0)].into(), 1, 20_000);
    let mut fetching = std::mem::replace(&mut worker.client, Client::connect(broker, "a"));
    fetching.send(2, &waiting).await;
    pass(1).await;
    let began = SystemClock.now();
    assert_eq!(worker.send(0..=0, ACCEPT).await, Ok(()));
    assert!(SystemClock.now() - began < Duration::from_secs(1));

    worker.session.acknowledge((worker.topic, 0), 1..=1, ACCEPT);
    let request = worker.session.commit(false);
    let mut stranger = Client::connect_as(broker, "a", Principal::user("other"));
    assert_eq!(
        stranger.call(2, &request).await.error_code,
        E::ShareSessionNotFound.code()
    );
    assert_eq!(worker.client.call(2, &request).await.error_code, 0);
    assert_eq!(cluster.finished().await, [2, 0, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_session_outlasts_its_connections_until_another_member_wants_its_records() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(2).await;
    let (mut worker, broker) = (cluster.worker("a").await, &cluster.brokers[&1]);
    assert_eq!(worker.fetch(2).await, [(0, 1, 1)]);
    worker.client = Client::connect(broker, "a");
    pass(15).await;
    assert_eq!(worker.send(0..=0, ACCEPT).await, Ok(()));
    worker.client = Client::connect(broker, "a");
    assert_eq!(cluster.worker("b").await.fetch(2).await, [(1, 1, 2)]);
    pass(2).await;
    assert_eq!(
        worker.send(1..=1, ACCEPT).await,
        Err(E::ShareSessionNotFound)
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_connection_that_the_client_closed_uses_up_a_delivery() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(1).await;
    for member in ["a", "b", "c", "d"] {
        let mut worker = cluster.worker(member).await;
        assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
        // The broker closes the connection of a request with `acks=0` that fails.
        let request = kafka_protocol::messages::ProduceRequest::default();
        let topic = TopicProduceData::default()
            .with_name(text("missing").into())
            .with_partition_data(vec![PartitionProduceData::default()]);
        worker
            .client
            .send(9, &request.with_acks(0).with_topic_data(vec![topic]))
            .await;
        // The lock expires in the last round.
        pass(if member == "d" { 40 } else { 1 }).await;
    }
    assert_eq!(cluster.worker("e").await.fetch(1).await, [(0, 0, 1)]);
    assert_eq!(cluster.worker("f").await.fetch(1).await, [(0, 0, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_throttled_worker_has_its_whole_lock_duration() {
    let settings =
        "group.share_auto_offset_reset = 'earliest'\ngroup.share_record_lock_duration_ms = 2000";
    let cluster = Cluster::with_queue(1, settings, &[]).await;
    cluster.append(1, 0, batch(None, 2, 10_000)).await;
    set_quota(&cluster.brokers[&1], "consumer_byte_rate", Some(1_000.0)).await;
    let mut worker = cluster.worker("flood").await;
    assert_eq!(worker.fetch(2).await, [(0, 1, 1)]);
    let throttle_ms = u64::try_from(worker.throttle_ms).unwrap();
    assert!(throttle_ms > 2_000, "{throttle_ms}");
    SystemClock
        .sleep(Duration::from_millis(throttle_ms + 1_500))
        .await;
    assert_eq!(worker.send(0..=0, ACCEPT).await, Ok(()));
    // The worker's own time still counts.
    pass(1).await;
    assert_eq!(cluster.worker("b").await.fetch(2).await, [(1, 1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_stands_still_ends_no_lock() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(2).await;
    let mut worker = cluster.worker("a").await;
    assert_eq!(worker.fetch(2).await, [(0, 1, 1)]);
    tokio::time::advance(Duration::from_secs(40)).await;
    pass(5).await;
    assert_eq!(worker.send(0..=0, ACCEPT).await, Ok(()));
    // A client may have given up its connection meanwhile.
    drop(worker);
    assert_eq!(cluster.worker("b").await.fetch(2).await, [(1, 1, 1)]);
}
