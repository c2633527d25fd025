//! Bounds on the memory that the broker and its storage allocate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kafka_protocol::messages::produce_request::TopicProduceData;
use kafka_protocol::messages::{MetadataRequest, ProduceRequest};
use sq_sim::{FileSystem, OsFileSystem, VirtualClock};
use sq_storage::Record;
use sq_storage::frame::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::alloc;
use crate::support::child::in_own_process;
use crate::support::{
    self, Batch, Client, FETCH, METADATA, PRODUCE, TestBroker, block_on, by_and_by, encode, fetch,
    fetch_partition, produce,
};

const MIB: usize = 1 << 20;

/// Discards a response and returns its length in bytes.
async fn discard_response(client: &mut Client) -> usize {
    let length = client.stream.read_u32().await.unwrap() as usize;
    let mut some = [0; 4096];
    let mut left = length;
    while left > 0 {
        let most = left.min(some.len());
        left -= client.stream.read(&mut some[..most]).await.unwrap();
    }
    length
}

#[test]
fn a_fetch_of_many_partitions_uses_memory_bounded_by_max_bytes() {
    // Regression: with only per-partition limits, a fetch of thousands exhausted memory.
    const PARTITIONS: i32 = 100;
    const MOST: usize = 4 * MIB;
    in_own_process(async {
        let broker = TestBroker::with(|config| config.limits.tail_cache_bytes = 0).await;
        let mut client = broker.client().await;
        assert_eq!(client.create("t", PARTITIONS, &[]).await, 0);
        let batch = Batch::of(1).sized(100_000).bytes();
        for _ in 0..3 {
            for partition in 0..PARTITIONS {
                client
                    .send(PRODUCE, &produce("t", partition, -1, batch.clone()))
                    .await;
            }
            for _ in 0..PARTITIONS {
                client.receive::<ProduceRequest>(PRODUCE).await;
            }
        }
        let mut request = fetch("t", 0, 0).with_max_bytes(i32::try_from(MOST).unwrap());
        request.topics[0].partitions = (0..PARTITIONS)
            .map(|partition| fetch_partition(partition, 0, 1 << 20))
            .collect();
        let before = alloc::begin();
        for _ in 0..5 {
            client.send(FETCH, &request).await;
            let length = discard_response(&mut client).await;
            assert!((MOST / 2..MOST + batch.len()).contains(&length), "{length}");
        }
        let most = alloc::peak() - before;
        assert!(most < 2 * MOST, "{most}");
        broker.stop().await;
    });
}

/// The number of hostile connections of each kind.
const EACH: usize = 8;

/// The request of each kind of hostile client. None reads its responses.
fn hostile_requests() -> Vec<Bytes> {
    // A fetch of half a megabyte, which waits for data.
    let mut waiting = fetch("quiet", 0, 0).with_max_wait_ms(i32::MAX);
    let partition = waiting.topics[0].partitions[0].clone();
    waiting.topics[0].partitions = vec![partition; 15_000];
    // Large requests that stop after one byte, and halfway.
    let announced = u32::try_from(4 * MIB).unwrap().to_be_bytes();
    let a_byte = [&announced[..], &[0]].concat();
    let half = [&announced[..], &vec![0; 2 * MIB]].concat();
    // Tiny Metadata requests with responses of tens of kilobytes.
    let all = MetadataRequest::default().with_topics(None);
    let many = encode(METADATA, 1, &all).repeat(300);
    // A produce request with a topic in every three bytes.
    let topics = vec![TopicProduceData::default(); 10_000];
    let tiny = ProduceRequest::default()
        .with_acks(-1)
        .with_topic_data(topics);
    vec![
        encode(FETCH, 1, &waiting),
        a_byte.into(),
        half.into(),
        many.into(),
        encode(PRODUCE, 1, &tiny).repeat(5).into(),
    ]
}

#[test]
fn hostile_clients_stay_within_memory_limits_and_others_progress() {
    in_own_process(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |config| {
            config.limits.max_connections = 256;
            config.limits.max_frame_bytes = 4 * MIB;
            config.limits.connection_in_flight_bytes = 4 * MIB;
            config.limits.node_in_flight_bytes = 24 * MIB;
            config.limits.max_fetch_bytes = 4 * MIB;
            config.limits.fetch_memory_bytes = 16 * MIB;
            config.limits.tail_cache_bytes = MIB;
            // The virtual clock outruns the real disk.
            config.roll.longest_wait = Duration::from_hours(1);
        })
        .await;
        // It also fetches. A second client would reach the idle timeout during a slow sync.
        let mut client = broker.client().await;
        // Retention would delete the test's old records between an append and its fetch.
        assert_eq!(client.create("t", 1, &[("retention.ms", "-1")]).await, 0);
        assert_eq!(client.create("quiet", 1, &[]).await, 0);
        assert_eq!(client.create("wide", 500, &[]).await, 0);
        let (small, large) = (Batch::of(1).bytes(), Batch::of(1).sized(500_000).bytes());

        let requests = hostile_requests();
        let before = alloc::begin();
        let mut hostile = JoinSet::new();
        for request in requests {
            for _ in 0..EACH {
                let (request, address) = (request.clone(), broker.address);
                hostile.spawn(async move {
                    let mut client = Client::connect(address).await;
                    // The broker may hang up.
                    let _ = client.stream.write_all(&request).await;
                    std::future::pending::<()>().await;
                });
            }
        }
        let mut served = BTreeSet::new();
        let working = async {
            for round in 0..40 {
                let batch = if round % 4 == 0 { &large } else { &small };
                assert_eq!(client.append("t", batch.clone()).await, round);
                loop {
                    let request = fetch("t", 0, round).with_max_wait_ms(1_000);
                    let response = client.call(FETCH, &request).await;
                    let partition = &response.responses[0].partitions[0];
                    assert_eq!(partition.error_code, 0);
                    let records = partition.records.clone();
                    if let Some((offset, _)) = support::values(records).first() {
                        served.insert(*offset);
                        break;
                    }
                }
            }
        };
        by_and_by(&clock, working).await;
        assert_eq!(served.len(), 40);
        let most = alloc::peak() - before;
        println!("{} MiB at most", most / MIB);
        // The budgets, and for each connection its buffers.
        let allowed = (24 + 16 + 1) * MIB + 5 * EACH * 128 * 1024;
        assert!(most < allowed, "{most} of {allowed}");
        hostile.shutdown().await;
        drop(client);
        by_and_by(&clock, broker.stop()).await;
    });
}

// The tests below are here because only this test binary counts allocations.

#[test]
fn a_stored_header_count_beyond_the_input_allocates_little() {
    for count in [1_000_000, u32::MAX] {
        // A null key and a null value.
        let record = Bytes::from([[0xff; 4], [0xff; 4], count.to_be_bytes()].concat());
        let (decoded, used) = alloc::measure(|| Record::decode(record));
        assert!(decoded.is_err());
        assert!(used.peak < 1024, "{used:?}");
    }
}

#[test]
fn a_stored_frame_length_beyond_the_input_allocates_little() {
    for length in [1_000_000, u32::MAX] {
        let frame = Bytes::from([&length.to_be_bytes()[..], &[1; 100]].concat());
        let (decoded, used) = alloc::measure(|| Frame::decode(&frame));
        assert!(decoded.is_err());
        assert!(used.peak < 1024, "{used:?}");
    }
}

#[test]
fn a_read_allocates_no_more_than_the_file_holds() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        // Reads run on this thread, which is the one measured.
        let fs = OsFileSystem::inline();
        let file = fs.create_new(&dir.path().join("a")).await.unwrap();
        file.write_at(0, &[Bytes::from("abc")]).await.unwrap();
        for len in [10_000, 100 * MIB, usize::MAX] {
            let (read, used) = alloc::measure(|| file.read_at(1, len).now_or_never());
            assert_eq!(read.unwrap().unwrap(), "bc");
            assert!(used.peak < 4096, "{used:?}");
        }
    });
}
