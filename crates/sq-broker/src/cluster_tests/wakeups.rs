//! A waiting fetch, which reads again only where it may find something.

use super::*;
use crate::testing::batch;

#[tokio::test(start_paused = true)]
async fn a_response_has_the_records_of_every_wake_up() {
    let cluster = Cluster::start().await;
    let pause = AdminCommand::PauseBalancing { paused: true };
    cluster.admin::<serde_json::Value>(&pause).await.unwrap();
    cluster.create(4, 1, &[]).await;
    let records = batch(None, 1, 1000);
    cluster.append(1, 3, records.clone()).await;
    let mut consumer = cluster.consumer();
    consumer.min_bytes = i32::try_from(4 * records.len()).unwrap();

    let began = SystemClock.now();
    let appending = async {
        for partition in [2, 0, 2] {
            pass(1).await;
            cluster.append(1, partition, records.clone()).await;
        }
    };
    let fetching = consumer.fetch(60_000, &[(0, 0), (1, 0), (2, 0), (3, 0)]);
    let (fetched, ()) = tokio::join!(fetching, appending);
    assert_eq!(fetched, [vec![1], vec![], vec![1, 2], vec![1]]);
    assert!(SystemClock.now() - began < Duration::from_secs(4));
}
