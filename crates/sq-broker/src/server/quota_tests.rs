//! Quotas as a client sees them, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::messages::{MetadataRequest, ProduceRequest};
use sq_client::request::{Isolation, create_topic, fetch, produce};
use sq_protocol::ResponseError;
use sq_sim::{Clock, SystemClock};

use crate::testing::{TestBroker, batch, disk, new_topic, try_start_with};
use crate::wire_testing::{Client, set_quota};

const RATE: u32 = 10_000;
const RUN: Duration = Duration::from_secs(30);

impl Client {
    /// Returns the throttle time.
    async fn produce(&mut self, bytes: usize) -> i32 {
        let response = self
            .call(9, &produce("t", &[0], batch(None, 1, bytes)))
            .await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        response.throttle_time_ms
    }
}

async fn start(key: &'static str, value: f64) -> TestBroker {
    let set = |config: &mut sq_config::Settings| config.topic.retention_ms = None;
    let broker = try_start_with(&disk(1).await, 1, Arc::new(SystemClock), set).await;
    let broker = broker.unwrap();
    broker.topics.create(new_topic("t")).await.unwrap();
    set_quota(&broker, key, Some(value)).await;
    broker
}

#[track_caller]
fn assert_within_a_tenth(bytes: u32, what: &str) {
    let allowed = RATE * 30;
    assert!(bytes.abs_diff(allowed) <= allowed / 10, "{what}: {bytes}");
}

#[tokio::test(start_paused = true)]
async fn a_producer_that_ignores_throttling_keeps_to_its_quota_and_loses_nothing() {
    for (connections, in_flight, reconnects) in [(1, 1, false), (1, 20, false), (8, 1, true)] {
        let broker = &start("producer_byte_rate", RATE.into()).await;
        let (end, request) = (
            SystemClock.now() + RUN,
            &produce("t", &[0], batch(None, 1, 2_000)),
        );
        let flood = async |_| {
            let (mut client, mut bytes, mut records) = (Client::connect(broker, "flood"), 0, 0);
            while SystemClock.now() < end {
                let mut size = 0;
                for _ in 0..in_flight {
                    size = client.send(9, request).await;
                }
                for _ in 0..in_flight {
                    let response = client.receive::<ProduceRequest>(9).await;
                    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
                    bytes += size * u32::from(SystemClock.now() <= end);
                    records += 1;
                }
                if reconnects {
                    client = Client::connect(broker, "flood");
                }
            }
            (bytes, records)
        };
        let (bytes, records): (Vec<u32>, Vec<u64>) = join_all((0..connections).map(flood))
            .await
            .into_iter()
            .unzip();
        assert_within_a_tenth(bytes.iter().sum(), &format!("{connections} x {in_flight}"));
        let topics = broker.topics.current();
        let reader = topics
            .by_name("t")
            .unwrap()
            .partition(0)
            .unwrap()
            .try_readable();
        assert_eq!(
            reader.unwrap().high_watermark(),
            records.iter().sum::<u64>()
        );
        broker.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn consumers_that_ignore_throttling_share_their_quota() {
    for connections in [1, 8] {
        let broker = &start("consumer_byte_rate", RATE.into()).await;
        let mut quiet = Client::connect(broker, "quiet");
        for _ in 0..50 {
            quiet.produce(1_000).await;
        }
        let (end, request) = (
            SystemClock.now() + RUN,
            &fetch("t", [(0, 0)], 1 << 20, Isolation::ReadUncommitted),
        );
        let flood = async |_| {
            let (mut bytes, mut throttle_ms) = (0, 0);
            while SystemClock.now() < end {
                let response = Client::connect(broker, "flood").call(12, request).await;
                let records = response.responses[0].partitions[0].records.as_ref();
                if SystemClock.now() <= end {
                    bytes += u32::try_from(records.map_or(0, Bytes::len)).unwrap();
                }
                throttle_ms = response.throttle_time_ms;
            }
            assert!(throttle_ms > 0);
            bytes
        };
        let bytes = join_all((0..connections).map(flood)).await;
        assert_within_a_tenth(bytes.iter().sum(), &format!("{connections} connections"));
        assert!(bytes.iter().all(|bytes| *bytes > RATE), "{bytes:?}");
        broker.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_forgotten() {
    for (connections, bytes) in [(60, 100_000), (1, 900_000)] {
        let broker = &start("producer_byte_rate", 1_000.0).await;
        let mut clients: Vec<_> = (0..connections)
            .map(|_| Client::connect(broker, "flood"))
            .collect();
        let throttles_ms = join_all(clients.iter_mut().map(|client| client.produce(bytes))).await;
        assert!(throttles_ms.iter().all(|ms| (1..=30_000).contains(ms)));
        SystemClock.sleep(Duration::from_secs(30)).await;
        let began = SystemClock.now();
        for client in [&mut clients[0], &mut Client::connect(broker, "flood")] {
            assert!(client.produce(1).await < 1_000);
        }
        assert_eq!((SystemClock.now() - began).as_secs(), 0);
        broker.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn many_steady_producers_keep_to_a_low_quota() {
    // One request of each connection is worth 28 or 150 seconds.
    for (connections, bytes, honours_throttle) in [(7, 4_000, false), (15, 10_000, true)] {
        let broker = &start("producer_byte_rate", 1_000.0).await;
        let from = SystemClock.now() + Duration::from_secs(150);
        let counted = from..from + Duration::from_mins(5);
        let produce = async |_| {
            let (mut client, mut sum) = (Client::connect(broker, "flood"), 0);
            let mut next = SystemClock.now();
            while next < counted.end {
                SystemClock.sleep(next - SystemClock.now()).await;
                let pause_ms = client.produce(bytes).await.unsigned_abs();
                let (now, pause_ms) = (SystemClock.now(), pause_ms * u32::from(honours_throttle));
                assert!(now - next < Duration::from_secs(31));
                sum += bytes * usize::from(counted.contains(&now));
                next = now + Duration::from_millis(pause_ms.into());
            }
            sum
        };
        let sums = join_all((0..connections).map(produce)).await;
        let total: usize = sums.iter().sum();
        assert!(
            total.abs_diff(300_000) <= 30_000 && !sums.contains(&0),
            "{sums:?}"
        );
        // Their debt is not that of the user's other connections.
        SystemClock.sleep(Duration::from_secs(31)).await;
        assert!(Client::connect(broker, "flood").produce(1).await < 1_000);
        broker.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn large_batches_keep_to_the_quota() {
    // Each is worth 45 seconds.
    const BATCH_BYTES: usize = 45_000;
    let broker = &start("producer_byte_rate", 1_000.0).await;
    set_quota(broker, "consumer_byte_rate", Some(1_000.0)).await;
    let assert_paced = |times: &[sq_sim::Instant]| {
        let seconds = (times[4] - times[0]).as_secs();
        assert!(seconds.abs_diff(180) <= 3, "{seconds}");
    };
    let (mut client, mut times) = (Client::connect(broker, "flood"), Vec::new());
    for _ in 0..5 {
        let throttle_ms = client.produce(BATCH_BYTES).await.unsigned_abs();
        times.push(SystemClock.now());
        SystemClock
            .sleep(Duration::from_millis(throttle_ms.into()))
            .await;
    }
    assert_paced(&times);
    for honours_throttle in [true, false] {
        let request = fetch("t", [(0, 0)], 1 << 20, Isolation::ReadUncommitted);
        times.clear();
        while times.len() < 5 {
            if !honours_throttle {
                client = Client::connect(broker, "flood");
            }
            let response = client.call(12, &request).await;
            let records = response.responses[0].partitions[0].records.as_ref();
            times.extend(records.filter(|r| !r.is_empty()).map(|_| SystemClock.now()));
            let pause_ms = response.throttle_time_ms.unsigned_abs() * u32::from(honours_throttle);
            SystemClock
                .sleep(Duration::from_millis(pause_ms.into()))
                .await;
        }
        assert_paced(&times);
    }
    broker.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_debt_delays_only_its_own_client_and_ends_with_its_quota() {
    let broker = &start("producer_byte_rate", RATE.into()).await;
    let [mut flood, mut quiet] = ["flood", "quiet"].map(|id| Client::connect(broker, id));
    let throttle_ms = flood.produce(110_000).await;
    assert!((10_000..10_100).contains(&throttle_ms), "{throttle_ms}");
    let began = SystemClock.now();
    let others = async {
        assert_eq!(quiet.produce(110_000).await, 0);
        let mut same = Client::connect(broker, "flood");
        assert_eq!(
            same.call(12, &MetadataRequest::default())
                .await
                .throttle_time_ms,
            0
        );
        assert!(SystemClock.now() < began + Duration::from_secs(1));
        let reports = broker.quotas.clients().into_iter();
        let throttled = reports.filter(|client| client.is_throttled);
        assert_eq!(
            throttled.filter_map(|c| c.client_id).collect::<Vec<_>>(),
            ["flood"]
        );
        SystemClock.sleep(Duration::from_secs(3)).await;
        set_quota(broker, "producer_byte_rate", None).await;
    };
    assert_eq!(tokio::join!(flood.produce(110_000), others).0, 0);
    assert_eq!((SystemClock.now() - began).as_secs(), 3);
    broker.close().await;
}

#[tokio::test(start_paused = true)]
async fn partition_changes_are_refused_or_delayed_as_the_client_understands() {
    let broker = &start("controller_mutation_rate", 1.0).await;
    let mut client = Client::connect(broker, "flood");
    let mut create = async |version, name| {
        let began = SystemClock.now();
        let response = client.call(version, &create_topic(name, 4, -1, &[])).await;
        let waited = (SystemClock.now() - began).as_secs_f64().round();
        (
            response.topics[0].error_code,
            (response.throttle_time_ms + 500) / 1000,
            waited,
        )
    };
    assert_eq!(create(7, "a").await, (0, 3, 0.0));
    assert_eq!(
        create(7, "b").await,
        (ResponseError::ThrottlingQuotaExceeded.code(), 3, 0.0)
    );
    assert_eq!(create(5, "b").await, (0, 4, 3.0));
    broker.close().await;
}
