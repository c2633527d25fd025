//! Coordinators whose memory is full.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
};
use sq_coordinator::group::testing::{assigned, commit, subscribe};
use sq_coordinator::transaction::Phase;
use sq_protocol::ResponseError as E;
use sq_security::Principal;

use super::*;
use crate::wire_testing::Client;

async fn start(brokers: u32) -> Cluster {
    let mut cluster = Cluster {
        settings: "group.memory_bytes = 200000\ntransaction.memory_bytes = 100000
transaction.log_partitions = 1",
        is_standalone: brokers == 1,
        ..Cluster::default()
    };
    for id in 1..=brokers {
        cluster.boot(&[id]).await;
    }
    cluster.create(1, 1, &[]).await;
    cluster.brokers[&1].coordinator.ensure_log().await;
    cluster.brokers[&1].transactions.ensure_log().await;
    pass(2).await;
    cluster
}

fn result(code: i16) -> Result<(), E> {
    E::try_from_code(code).map_or(Ok(()), Err)
}

fn long_id(number: usize) -> String {
    format!("{number:01000}")
}

async fn store(client: &mut Client, group: &str) -> Result<(), E> {
    let request = commit("t", 0, 1).with_group_id(text(group).into());
    result(client.call(8, &request).await.topics[0].partitions[0].error_code)
}

/// Creates groups until not even a small one fits.
async fn fill_groups(client: &mut Client) {
    for number in 0..100 {
        if let Err(error) = store(client, &number.to_string()).await {
            return assert_eq!(error, E::InvalidCommitOffsetSize);
        }
    }
    panic!("the limit does not apply");
}

/// Returns the producer id.
async fn init(client: &mut Client, id: &str) -> Result<i64, E> {
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id).into()))
        .with_transaction_timeout_ms(900_000);
    let response = client.call(4, &request).await;
    result(response.error_code).map(|()| response.producer_id.0)
}

async fn add_group(client: &mut Client, id: &str, producer_id: i64, group: &str) -> Result<(), E> {
    let request = AddOffsetsToTxnRequest::default()
        .with_transactional_id(text(id).into())
        .with_producer_id(producer_id.into())
        .with_group_id(text(group).into());
    result(client.call(3, &request).await.error_code)
}

#[tokio::test(start_paused = true)]
async fn a_user_that_fills_the_group_memory_stops_no_other() {
    let mut cluster = start(1).await;
    let connect = |cluster: &Cluster, user| {
        Client::connect_as(&cluster.brokers[&1], "", Principal::user(user))
    };
    fill_groups(&mut connect(&cluster, "large")).await;
    assert!((197_000..=200_000).contains(&cluster.brokers[&1].coordinator.used_bytes()));
    assert_eq!(store(&mut connect(&cluster, "quiet"), "a").await, Ok(()));
    assert_eq!(
        store(&mut connect(&cluster, "large"), "b").await,
        Err(E::InvalidCommitOffsetSize)
    );
    let used = cluster.brokers[&1].coordinator.used_bytes();
    pass(1).await;
    cluster.kill(&[1]).await;
    cluster.boot(&[1]).await;
    pass(1).await;
    assert_eq!(cluster.brokers[&1].coordinator.used_bytes(), used);
    fill_groups(&mut connect(&cluster, "large")).await;
    let joined = connect(&cluster, "quiet")
        .call(1, &subscribe("a", &["t"]))
        .await;
    assert_eq!(assigned(&joined).unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_commits_after_other_users_have_taken_the_headroom() {
    let cluster = start(1).await;
    let connect = |user| Client::connect_as(&cluster.brokers[&1], "", Principal::user(user));
    let mut large = connect("large");
    let joined = large.call(1, &subscribe("a", &["t"])).await;
    fill_groups(&mut large).await;
    for user in ["second", "third"] {
        let mut client = connect(user);
        for number in 0..10 {
            let _ = store(&mut client, &format!("{user}-{number}")).await;
        }
    }
    assert!(cluster.brokers[&1].coordinator.used_bytes() > 210_000);
    let mut request = commit("t", 0, 1)
        .with_member_id(text("a"))
        .with_generation_id_or_member_epoch(joined.member_epoch);
    request.topics[0].partitions[0].committed_metadata = Some(text("m".repeat(4_000)));
    let response = large.call(9, &request).await;
    assert_eq!(result(response.topics[0].partitions[0].error_code), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_user_that_fills_the_transaction_memory_stops_no_other() {
    let cluster = start(1).await;
    let broker = &cluster.brokers[&1];
    let [mut large, mut quiet] =
        ["large", "quiet"].map(|user| Client::connect_as(broker, "", Principal::user(user)));
    let idle = init(&mut quiet, "idle").await.unwrap();
    pass(1).await;
    for number in 0..40 {
        init(&mut large, &long_id(number)).await.unwrap();
    }
    assert!(broker.transactions.evictions().0 > 0);
    let mut begin = async |id: String| {
        let producer_id = init(&mut large, &id).await?;
        add_group(&mut large, &id, producer_id, "g").await
    };
    let mut last = Ok(());
    for id in (40..60).map(long_id).chain((0..20).map(|n| n.to_string())) {
        last = begin(id).await;
    }
    assert_eq!(last, Err(E::PolicyViolation));
    assert_eq!(
        add_group(&mut quiet, "idle", idle, &long_id(0)).await,
        Ok(())
    );
    init(&mut quiet, "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_abort_completes_when_its_participants_have_no_memory() {
    for brokers in [1, 3] {
        let cluster = start(brokers).await;
        let first = &cluster.brokers[&1];
        let [groups, transactions] = [
            first.coordinator.leader("g"),
            first.transactions.leader("p"),
        ]
        .map(|id| &cluster.brokers[&id.unwrap().cast_unsigned()]);
        fill_groups(&mut Client::connect(groups, "")).await;
        let (used, mut client) = (
            groups.coordinator.used_bytes(),
            Client::connect(transactions, ""),
        );
        let producer_id = init(&mut client, "p").await.unwrap();
        add_group(&mut client, "p", producer_id, &long_id(0))
            .await
            .unwrap();
        let topic = AddPartitionsToTxnTopic::default()
            .with_name(text("t").into())
            .with_partitions(vec![0]);
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text("p").into())
            .with_v3_and_below_producer_id(producer_id.into())
            .with_v3_and_below_topics(vec![topic]);
        client.call(3, &add).await;
        let partition = cluster.partition(1, 0);
        partition.set_crowded(true);
        let abort = EndTxnRequest::default()
            .with_transactional_id(text("p").into())
            .with_producer_id(producer_id.into());
        assert_eq!(client.call(3, &abort).await.error_code, 0);
        // The broker's own check would soon find room.
        for _ in 0..100 {
            partition.set_crowded(true);
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
        let record = transactions.transactions.describe("p").await.unwrap();
        assert_eq!(record.unwrap().phase(), Phase::CompleteAbort);
        assert_eq!(partition.try_readable().unwrap().high_watermark(), 1);
        assert_eq!(groups.coordinator.used_bytes(), used);
    }
}
