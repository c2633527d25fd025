//! Resource isolation between connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::produce_request::TopicProduceData;
use kafka_protocol::messages::{
    DescribeConfigsRequest, FetchRequest, FindCoordinatorRequest, MetadataRequest, ProduceRequest,
};
use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_protocol::message::RequestFrame;
use sq_sim::{Clock, SystemClock, VirtualClock};
use sq_util::budget::MemoryPermit;
use sq_util::request_memory::SMALL_BYTES;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{
    Batch, Client, FETCH, METADATA, PRODUCE, TestBroker, advance_while, block_on, by_and_by, code,
    encode, eventually, expect_done, fetch, metadata, produce, values,
};

const MANY: i32 = 50_000;

/// A fetch with the maximum wait.
fn patient_fetch(topic: &str) -> FetchRequest {
    fetch(topic, 0, 0).with_max_wait_ms(i32::MAX)
}

/// The free bytes for request bodies, measured by taking them all. The reserve pool counts only if
/// it is unused.
fn free_request_bytes(broker: &TestBroker) -> usize {
    let broker = broker.inner();
    let take = |bytes| {
        let mut held = MemoryPermit::nothing();
        let memory = &broker.request_memory;
        let grown = memory
            .grow(&*broker.clock, &mut held, bytes, bytes)
            .now_or_never();
        grown.map(|()| held)
    };
    // Only the reserve pool grants more than it has. Small requests use only the common pool.
    let mut taken = Vec::from_iter(take(usize::MAX));
    for bytes in (0..=SMALL_BYTES.ilog2()).rev().map(|power| 1 << power) {
        taken.extend(std::iter::from_fn(|| take(bytes)));
    }
    taken.iter().map(MemoryPermit::bytes).sum()
}

/// Asserts that as much request memory is free as on the idle broker, which had `idle_bytes`.
async fn assert_no_request_memory_held(broker: &TestBroker, idle_bytes: usize) {
    // A request releases its memory shortly after its effect is visible.
    let is_free = async || free_request_bytes(broker) == idle_bytes;
    eventually("all request memory is free", is_free).await;
}

/// Returns once the broker has started all of `client`'s requests, by sending a batch after them
/// to the empty `topic`.
async fn wait_until_started(client: &mut Client, other: &mut Client, topic: &str) {
    let marker = produce(topic, 0, -1, Batch::of(1).bytes());
    client.send(PRODUCE, &marker).await;
    eventually("the batch is stored", async || other.end(topic).await == 1).await;
}

#[test]
fn a_topic_that_is_named_many_times_is_described_once() {
    // Regression: an 18 KB request that named a 10,000-partition topic 3,000 times took 6 GB to answer.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(client.create("wide", 100, &[]).await, 0);
        let names = vec!["wide"; MANY as usize];
        let answer = client.call(METADATA, &metadata(Some(&names))).await;
        assert_eq!(answer.topics.len(), 1);
        assert_eq!(answer.topics[0].partitions.len(), 100);
        let answer = client
            .call(METADATA, &metadata(Some(&["wide", "new", "wide"])))
            .await;
        assert_eq!(answer.topics.len(), 2);

        let resource = DescribeConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(StrBytes::from_static_str("wide"));
        let request = DescribeConfigsRequest::default().with_resources(vec![resource; 1000]);
        let answer = client.call(4, &request).await;
        assert_eq!(answer.results.len(), 1);
        broker.stop().await;
    });
}

#[test]
fn fetches_queued_after_a_waiting_fetch_hold_no_memory() {
    // Regression: ten fetches queued after a waiting one held all fetch memory, starving other
    // clients until the wait ended.
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |config| {
            config.limits.max_fetch_bytes = 100_000;
            config.limits.fetch_memory_bytes = 100_000;
        })
        .await;
        let mut hostile = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        other
            .append("loud", Batch::of(1).sized(90_000).bytes())
            .await;
        hostile.send(FETCH, &patient_fetch("quiet")).await;
        for _ in 0..10 {
            hostile.send(FETCH, &patient_fetch("loud")).await;
        }
        assert_eq!(other.create("marker", 1, &[]).await, 0);
        wait_until_started(&mut hostile, &mut other, "marker").await;
        let memory = broker.inner().fetch_memory.clone();
        for _ in 0..20 {
            eventually("all fetch memory is free", async || {
                memory.free_bytes() == 100_000
            })
            .await;
            let response = other.call(FETCH, &patient_fetch("loud")).await;
            let records = response.responses[0].partitions[0].records.clone();
            assert_eq!(values(records).len(), 1);
        }
        // Once the wait ends, they are answered in order.
        other.append("quiet", Batch::of(1).bytes()).await;
        for _ in 0..11 {
            let (_, response) = hostile.receive::<FetchRequest>(FETCH).await;
            let records = response.responses[0].partitions[0].records.clone();
            assert_eq!(values(records).len(), 1);
        }
        broker.stop().await;
    });
}

#[test]
fn batches_stored_after_a_waiting_fetch_hold_no_memory() {
    // Regression: four connections, each with 128 MiB of stored batches queued after a waiting
    // fetch, held all request memory, so the broker stopped reading requests.
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |config| {
            config.limits.max_frame_bytes = 1_200_000;
            config.limits.connection_in_flight_bytes = 1_500_000;
            config.limits.node_in_flight_bytes = 1_500_000;
        })
        .await;
        let idle_bytes = free_request_bytes(&broker);
        let mut hostile = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        let batch = Batch::of(1).sized(1_000_000).bytes();
        hostile.send(FETCH, &patient_fetch("quiet")).await;
        hostile
            .send(PRODUCE, &produce("loud", 0, -1, batch.clone()))
            .await;
        eventually("the batch is stored", async || other.end("loud").await == 1).await;
        assert_no_request_memory_held(&broker, idle_bytes).await;
        assert_eq!(other.append("loud", batch).await, 1);
        broker.stop().await;
    });
}

/// Sends only the first `sent` bytes of a request.
async fn half_a_request(broker: &TestBroker, announced: i32, sent: usize) -> Client {
    let mut client = broker.client().await;
    let begin = [&announced.to_be_bytes()[..], &vec![0; sent]].concat();
    client.stream.write_all(&begin).await.unwrap();
    client
}

#[test]
fn a_length_prefix_alone_reserves_no_request_memory() {
    // Regression: six clients that each sent one byte of a 100 MiB request blocked all other
    // requests until they timed out.
    block_on(async {
        // The clock never advances, so no client times out.
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |config| {
            config.limits.max_frame_bytes = 1_200_000;
            config.limits.connection_in_flight_bytes = 1_200_000;
            config.limits.node_in_flight_bytes = 1_200_000;
        })
        .await;
        let idle_bytes = free_request_bytes(&broker);
        let mut other = broker.client_with("t").await;
        let mut silent = Vec::new();
        for _ in 0..6 {
            silent.push(half_a_request(&broker, 1_200_000, 1).await);
        }
        let batch = Batch::of(1).sized(1_000_000).bytes();
        for offset in 0..10 {
            assert_no_request_memory_held(&broker, idle_bytes).await;
            assert_eq!(other.append("t", batch.clone()).await, offset);
        }
        broker.stop().await;
    });
}

#[test]
fn stalled_requests_delay_large_requests_but_not_small_ones() {
    // Regression: every request queued for memory behind earlier large ones.
    block_on(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |config| {
            config.limits.max_frame_bytes = 1_200_000;
            config.limits.connection_in_flight_bytes = 1_200_000;
            config.limits.node_in_flight_bytes = 4_800_000;
            // The virtual clock outruns the real disk.
            config.roll.longest_wait = Duration::from_hours(1);
        })
        .await;
        let mut other = broker.client_with("t").await;
        let mut small = broker.client().await;
        let mut silent = Vec::new();
        for _ in 0..20 {
            silent.push(half_a_request(&broker, 1_200_000, 1_100_000).await);
        }
        for offset in 0..10 {
            let append = small.append("t", Batch::of(1).bytes());
            assert_eq!(
                expect_done("a small request is served", append).await,
                offset
            );
        }
        let batch = Batch::of(1).sized(1_000_000).bytes();
        let working = async {
            for offset in 10..15 {
                assert_eq!(other.append("t", batch.clone()).await, offset);
            }
        };
        by_and_by(&clock, working).await;
        broker.stop().await;
    });
}

#[test]
fn a_waiting_fetch_releases_its_request_memory() {
    // Regression: waiting fetches held their request memory, so a few large ones blocked all producers.
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |config| {
            config.limits.max_frame_bytes = 1_200_000;
            config.limits.connection_in_flight_bytes = 1_500_000;
            config.limits.node_in_flight_bytes = 1_500_000;
        })
        .await;
        let idle_bytes = free_request_bytes(&broker);
        let mut waiting = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        let mut request = patient_fetch("quiet");
        // A field that the broker does not know.
        let unknown = vec![0; 700_000].into();
        request.unknown_tagged_fields.insert(99, unknown);
        waiting.send(FETCH, &request).await;
        wait_until_started(&mut waiting, &mut other, "loud").await;
        assert_no_request_memory_held(&broker, idle_bytes).await;
        let batch = Batch::of(1).sized(1_000_000).bytes();
        for offset in 1..4 {
            assert_eq!(other.append("loud", batch.clone()).await, offset);
        }
        broker.stop().await;
    });
}

#[test]
fn requests_queued_after_a_waiting_fetch_hold_memory_only_briefly() {
    // Regression: a request waiting for its turn held its memory for as long as an earlier fetch waited.
    block_on(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |config| {
            config.limits.max_frame_bytes = 1_200_000;
            config.limits.connection_in_flight_bytes = 1_500_000;
            config.limits.node_in_flight_bytes = 1_500_000;
            // The virtual clock outruns the real disk.
            config.roll.longest_wait = Duration::from_hours(1);
        })
        .await;
        let idle_bytes = free_request_bytes(&broker);
        let mut waiting = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        waiting.send(FETCH, &patient_fetch("quiet")).await;
        let mut request = metadata(Some(&["quiet"]));
        let unknown = vec![0; 1_000_000].into();
        request.unknown_tagged_fields.insert(99, unknown);
        waiting.send(METADATA, &request).await;
        wait_until_started(&mut waiting, &mut other, "loud").await;
        assert!(free_request_bytes(&broker) < idle_bytes);
        let batch = Batch::of(1).sized(1_000_000).bytes();
        // The time of the real sync does not count.
        let is_waiting = || broker.inner().request_memory.is_wanted();
        let append = other.append("loud", batch);
        assert_eq!(advance_while(&clock, is_waiting, append).await, 1);
        assert!(clock.elapsed() < Duration::from_mins(1));
        assert_no_request_memory_held(&broker, idle_bytes).await;
        broker.stop().await;
    });
}

#[test]
fn a_metadata_request_runs_only_after_earlier_responses_are_ready() {
    // Regression: each 50-byte Metadata request built a response of megabytes, even if the client read none.
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut client = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        client.send(FETCH, &patient_fetch("quiet")).await;
        client.send(METADATA, &metadata(Some(&["new"]))).await;
        for _ in 0..100 {
            let behind = produce("loud", 0, -1, Batch::of(1).bytes());
            client.send(PRODUCE, &behind).await;
        }
        while other.end("loud").await < 100 {}
        // The request auto-creates the topic, which reveals when it runs.
        let unknown = code(ResponseError::UnknownTopicOrPartition);
        assert_eq!(other.describe("new").await.error_code, unknown);
        other.append("quiet", Batch::of(1).bytes()).await;
        client.receive::<FetchRequest>(FETCH).await;
        let (_, answer) = client.receive::<MetadataRequest>(METADATA).await;
        assert_eq!(answer.topics[0].error_code, 0);
        broker.stop().await;
    });
}

/// A fetch without byte limits.
fn everything(wait: i32) -> FetchRequest {
    let mut request = fetch("t", 0, 0).with_max_wait_ms(wait);
    request.max_bytes = i32::MAX;
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    request
}

/// Memory for almost two 30 MB responses.
const ROOMY: usize = 55_000_000;

/// Memory for one 30 MB response and no further batch.
const TIGHT: usize = 30_500_000;

/// A broker with `memory_bytes` of fetch memory and 30 batches of 1 MB in topic `t`, more than socket buffers hold.
async fn full_broker(clock: &VirtualClock, memory_bytes: usize) -> TestBroker {
    let broker = TestBroker::on(Arc::new(clock.clone()), |config| {
        config.limits.max_fetch_bytes = memory_bytes;
        config.limits.fetch_memory_bytes = memory_bytes;
    })
    .await;
    let mut client = broker.client_with("t").await;
    for _ in 0..30 {
        let batch = Batch::of(1).sized(1_000_000).bytes();
        client.append("t", batch).await;
    }
    broker
}

/// A client that fetches everything and reads nothing.
async fn deaf_client(broker: &TestBroker) -> Client {
    let mut client = broker.client().await;
    client.send(FETCH, &everything(0)).await;
    client.stream.readable().await.unwrap();
    client
}

#[test]
fn unread_responses_leave_fetch_memory_for_others() {
    // Regression: ten clients that never read their responses held all fetch memory until they
    // timed out, and others got empty responses.
    block_on(async {
        // No client times out until the end of the test.
        let clock = VirtualClock::new();
        let broker = full_broker(&clock, ROOMY).await;
        let mut deaf = Vec::new();
        for _ in 0..10 {
            deaf.push(deaf_client(&broker).await);
        }
        let free_bytes = broker.inner().fetch_memory.free_bytes();
        assert!((1_000_000..ROOMY / 2).contains(&free_bytes), "{free_bytes}");
        let mut other = broker.client().await;
        let mut next = 0;
        while next < 30 {
            let mut request = everything(i32::MAX);
            request.topics[0].partitions[0].fetch_offset = next;
            let response = other.call(FETCH, &request).await;
            let records = values(response.responses[0].partitions[0].records.clone());
            assert!(!records.is_empty());
            next += i64::try_from(records.len()).unwrap();
        }
        by_and_by(&clock, broker.stop()).await;
    });
}

#[test]
fn a_client_that_never_reads_is_disconnected_under_memory_pressure() {
    // Regression: a client that read nothing held fetch memory indefinitely.
    block_on(async {
        let clock = VirtualClock::new();
        let broker = full_broker(&clock, TIGHT).await;
        let _deaf = deaf_client(&broker).await;
        let mut other = broker.client().await;
        let response = by_and_by(&clock, other.call(FETCH, &everything(i32::MAX))).await;
        let records = response.responses[0].partitions[0].records.clone();
        assert!(!values(records).is_empty());
        assert!(clock.elapsed() < Duration::from_mins(1));
        by_and_by(&clock, broker.stop()).await;
    });
}

#[test]
fn a_slow_consumer_stays_connected_under_memory_pressure() {
    // Regression: a consumer reading 1 MB/s was disconnected whenever memory was short, and never made progress.
    block_on(async {
        let clock = VirtualClock::new();
        let broker = full_broker(&clock, TIGHT).await;
        let mut slow = deaf_client(&broker).await;
        let mut other = broker.client().await;
        other.send(FETCH, &everything(i32::MAX)).await;
        let mut some = vec![0; 1_000_000];
        for _ in 0..30 {
            let read = slow.stream.read_exact(&mut some).await;
            read.expect("it was cut off");
            // Let the broker run its once-a-second progress check.
            clock.advance(Duration::from_secs(1));
            SystemClock.sleep(Duration::from_millis(5)).await;
        }
        let receive = other.receive::<FetchRequest>(FETCH);
        let (_, response) = expect_done("the other fetch gets the memory", receive).await;
        assert!(!values(response.responses[0].partitions[0].records.clone()).is_empty());
        by_and_by(&clock, broker.stop()).await;
    });
}

#[test]
fn shutdown_answers_a_connection_at_its_in_flight_limit() {
    // Regression: a connection with a waiting fetch and a full queue missed the stop signal. It was
    // closed ten seconds later without acknowledging stored batches.
    block_on(async {
        // The clock never advances, so neither the fetch nor the drain times out.
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut other = broker.client_with("t").await;
        let mut client: Client = broker.client_with("quiet").await;
        client.send(FETCH, &patient_fetch("quiet")).await;
        for _ in 0..400 {
            client
                .send(PRODUCE, &produce("t", 0, -1, Batch::of(1).bytes()))
                .await;
        }
        // The in-flight limit, plus the request that waits for a slot.
        while other.end("t").await < 256 {}
        let stored = other.end("t").await;
        expect_done("the broker stops before the drain times out", broker.stop()).await;
        client.receive::<FetchRequest>(FETCH).await;
        for offset in 0..stored {
            let (_, response) = client.receive::<ProduceRequest>(PRODUCE).await;
            let answer = &response.responses[0].partition_responses[0];
            assert_eq!((answer.error_code, answer.base_offset), (0, offset));
        }
    });
}

#[test]
fn a_partition_that_a_fetch_names_many_times_is_read_once() {
    // Regression: a fetch that named a partition 200,000 times read every append that often, using
    // a CPU for ten seconds after its client had left.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client.append("t", Batch::of(2).bytes()).await;
        let mut request = fetch("t", 0, 0);
        let topic = request.topics[0].clone();
        request.topics[0].partitions = vec![topic.partitions[0].clone(); MANY as usize];
        request.topics.push(topic);
        let response = client.call(FETCH, &request).await;
        let named: Vec<usize> = response
            .responses
            .iter()
            .map(|topic| topic.partitions.len())
            .collect();
        assert_eq!(named, [1]);
        let records = response.responses[0].partitions[0].records.clone();
        assert_eq!(values(records).len(), 2);
        broker.stop().await;
    });
}

#[test]
fn request_weight_grows_with_the_element_count() {
    // Regression: forty 0.5 MB requests of one-letter names expanded to a gigabyte.
    let keys = vec![StrBytes::from_static_str("a"); MANY as usize];
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    let weight = |frame: &[u8]| {
        RequestFrame::new(Bytes::copy_from_slice(frame)).map_or(0, |frame| frame.weight())
    };
    let frame = encode(4, 1, &request);
    assert!(weight(&frame[4..]) > MANY as usize * 200);
    let batch = Batch::of(1).sized(1_000_000).bytes();
    let frame = encode(PRODUCE, 1, &produce("t", 0, -1, batch));
    assert_eq!(weight(&frame[4..]), 0);
    // The same holds for a produce request with an unknown topic in every three bytes.
    let topics = vec![TopicProduceData::default(); MANY as usize];
    let request = ProduceRequest::default().with_topic_data(topics);
    let frame = encode(PRODUCE, 1, &request);
    assert!(weight(&frame[4..]) > MANY as usize * 200);
    assert_eq!(weight(&[]), 0);
}
