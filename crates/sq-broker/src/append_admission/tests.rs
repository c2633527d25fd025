use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::ProduceRequest;
use sq_client::request::produce;
use sq_sim::{Clock, DiskLimits, InMemoryFileSystem, Instant, SystemClock, VirtualClock};
use sq_storage::scheduler::Policy;

use super::policy::{AppendPolicy, Request};
use crate::testing::{batch, new_topic, try_start_with};
use crate::wire_testing::Client;

const MB: u64 = 1_000_000;
const MS: Duration = Duration::from_millis(1);

/// Connections that always have another request, and a disk of 100 MB/s that serves them in order.
struct Model {
    policy: AppendPolicy,
    now: Instant,
    busy_until: Instant,
    /// Each connection's request size, and the round trip of its partition.
    connections: Vec<(u64, Duration)>,
    requests: BTreeMap<u64, usize>,
    /// The start of each running request, by its end and id.
    running: BTreeMap<(Instant, u64), Instant>,
}

impl Model {
    fn new(connections: &[(u64, Duration)]) -> Self {
        let now = VirtualClock::new().now();
        let mut model = Self {
            policy: AppendPolicy::new(now),
            now,
            busy_until: now,
            connections: connections.to_vec(),
            requests: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        (0..connections.len()).for_each(|index| model.submit(index));
        model.run(3);
        model
    }

    fn submit(&mut self, index: usize) {
        let id = self.requests.len() as u64;
        let request = Request {
            connection: index as u64,
            bytes: self.connections[index].0,
        };
        self.requests.insert(id, index);
        self.policy.submit(id, request, self.now);
    }

    /// Returns each connection's MB/s, and the longest queue at the disk.
    fn run(&mut self, seconds: u64) -> (Vec<u64>, Duration) {
        let end = self.now + Duration::from_secs(seconds);
        let mut totals = vec![0; self.connections.len()];
        let mut longest = Duration::ZERO;
        while self.now < end {
            while let Some((id, bytes)) = self.policy.grant(self.now) {
                let index = self.requests[&id];
                self.busy_until = self.busy_until.max(self.now) + Duration::from_nanos(bytes * 10);
                let done = self.busy_until + self.connections[index].1;
                self.running.insert((done, id), self.now);
                totals[index] += bytes;
                self.submit(index);
            }
            longest = longest.max(self.busy_until - self.now);
            // A waiter also looks for overdue requests while nothing completes.
            let next = self.running.first_entry().unwrap();
            let (done, id) = *next.key();
            self.now = done.min(self.now + 50 * MS);
            if self.now == done {
                self.policy.complete(id, done - next.remove(), done);
            }
        }
        let rates = totals.iter().map(|bytes| bytes / MB / seconds);
        (rates.collect(), longest)
    }
}

#[test]
fn admits_what_keeps_the_disk_busy_at_any_round_trip_and_little_more() {
    for round_trip in [MS, 10 * MS, 100 * MS] {
        for count in [1, 4, 200] {
            let mut model = Model::new(&vec![(MB, round_trip); count]);
            let (_, longest) = model.run(3);
            let idle = model.now - model.busy_until;
            assert!(idle.is_zero(), "{round_trip:?} x {count}: {idle:?}");
            assert!(
                longest <= 2 * round_trip + 100 * MS,
                "{round_trip:?} x {count}: {longest:?}"
            );
        }
        let (rates, _) = Model::new(&[(MB, round_trip)]).run(3);
        assert!(rates[0] >= 97, "{round_trip:?}: {rates:?}");
    }
}

#[test]
fn connections_get_equal_shares_whatever_the_size_of_their_requests() {
    let connections = [MB, MB / 4, MB / 10].map(|bytes| (bytes, 10 * MS));
    let (rates, _) = Model::new(&connections).run(3);
    assert!(
        rates.iter().all(|rate| (25..45).contains(rate)),
        "{rates:?}"
    );
}

#[test]
fn partitions_that_are_slow_or_stuck_do_not_hold_back_another_connection() {
    for delay in [300 * MS, Duration::from_hours(1)] {
        let mut model = Model::new(&[(MB, MS), (MB, delay), (MB, delay)]);
        let (rates, _) = model.run(3);
        assert!(rates[0] >= 40, "{delay:?}: {rates:?}");
    }
}

/// In a cluster, even a broker's only request may wait behind those of other leaders.
#[test]
fn small_requests_correct_a_round_trip_that_included_a_queue() {
    let mut model = Model::new(&[(MB, 300 * MS)]);
    model.connections[0].1 = MS;
    model.policy.record_small(2 * MS, model.now);
    model.run(3);
    assert!(model.run(3).1 <= 50 * MS);
}

#[test]
fn a_cancelled_request_leaves_nothing_behind() {
    let now = VirtualClock::new().now();
    let mut policy = AppendPolicy::new(now);
    let request = |connection| Request {
        connection,
        bytes: 8 * MB,
    };
    for id in 0..4 {
        policy.submit(id, request(id), now);
        assert_eq!(policy.grant(now).is_some(), id < 2);
    }
    policy.cancel(2);
    policy.cancel(0);
    assert_eq!(policy.grant(now), Some((3, 8 * MB)));
    assert_eq!((policy.queued(), policy.grant(now)), (0, None));
}

#[tokio::test(start_paused = true)]
async fn a_small_producer_waits_for_little_of_a_bulk_producer_on_its_own_partition() {
    const REQUESTS: i64 = 60;
    let disk = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    let set = |config: &mut sq_config::Settings| config.topic.retention_ms = None;
    let broker = try_start_with(&disk, 1, Arc::new(SystemClock), set).await;
    let broker = broker.unwrap();
    broker.topics.create(new_topic("t")).await.unwrap();
    let mut small = Client::connect(&broker, "small");
    let record = produce("t", &[0], batch(None, 1, 100));
    small.call(9, &record).await;
    disk.set_limits(Some(DiskLimits {
        latency: MS,
        iops: 0,
        bytes_per_second: 20 * MB,
    }));
    let mut bulk = Client::connect(&broker, "bulk");
    let flood = tokio::spawn(async move {
        let request = produce("t", &[0], batch(None, 1, 300_000));
        for _ in 0..REQUESTS {
            bulk.send(9, &request).await;
        }
        let mut offsets = Vec::new();
        for _ in 0..REQUESTS {
            let response = bulk.receive::<ProduceRequest>(9).await;
            offsets.push(response.responses[0].partition_responses[0].base_offset);
        }
        offsets
    });
    SystemClock.sleep(400 * MS).await;
    let response = small.call(9, &record).await;
    let offset = response.responses[0].partition_responses[0].base_offset;
    // Without admission, all of the bulk producer's requests would be ahead of it.
    assert!((10..REQUESTS * 2 / 3).contains(&offset), "{offset}");
    let others = (1..=REQUESTS + 1).filter(|other| *other != offset);
    assert_eq!(flood.await.unwrap(), others.collect::<Vec<_>>());
    broker.close().await;
}
