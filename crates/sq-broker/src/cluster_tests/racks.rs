//! Consumers that read within their rack.

use std::sync::atomic::Ordering::Relaxed;

use sq_client::request::Isolation;
use sq_partition::state::transactions::Verified;
use sq_protocol::ResponseError;
use sq_protocol::batch::{BatchBuilder, Marker};
use sq_protocol::fetch::FetchResponse;

use super::*;
use crate::testing::batch;

const NOT_LEADER: i16 = ResponseError::NotLeaderOrFollower.code();

/// Three brokers in the racks a, b and c. The first leads topic `t`, whose segments are small.
async fn three_racks() -> Cluster {
    let mut cluster = Cluster {
        racks: "abcb",
        ..Cluster::default()
    };
    for id in 1..=3 {
        cluster.boot(&[id]).await;
    }
    cluster.create(1, 1, &[("segment.bytes", "4096")]).await;
    cluster
}

impl Cluster {
    fn leader(&self) -> u32 {
        let broker = self.brokers.values().next().unwrap();
        let topic = broker.topics.current().by_name("t").unwrap().record.id;
        let id = PartitionId {
            topic,
            partition: 0,
        };
        broker.meta.state().partition(id).unwrap().leader.0
    }

    /// The bytes that stayed in their rack, and those that did not.
    fn rack_bytes(&self) -> (u64, u64) {
        let all = self.brokers.values().map(|broker| &broker.racks);
        let bytes = all.map(|r| {
            (
                r.same_rack_bytes.load(Relaxed),
                r.cross_rack_bytes.load(Relaxed),
            )
        });
        bytes.fold((0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1))
    }

    /// Reads like a client in rack b, until it reaches `end`. Checks that each batch comes once.
    async fn read_in_b(&self, offsets: std::ops::Range<i64>) {
        let (leader, mut offset) = (self.connect(self.leader()), offsets.start);
        let mut replica = None;
        while offset < offsets.end {
            let answer = replica
                .as_ref()
                .unwrap_or(&leader)
                .fetch_in("b", offset, 0)
                .await;
            let partition = &answer.topics[0].partitions[0];
            if let Some(id) = partition.preferred_replica {
                let id = Some(id.cast_unsigned()).filter(|id| *id != self.leader());
                replica = id.map(|id| self.connect(id));
            } else if partition.error_code == NOT_LEADER {
                replica = None;
                SystemClock.sleep(Duration::from_millis(100)).await;
            } else {
                for end in end_offsets(partition) {
                    offset += 1;
                    assert_eq!(end, offset);
                }
            }
        }
    }

    async fn add_batches(&self, batches: usize) {
        for _ in 0..batches {
            self.append(self.leader(), 0, batch(None, 1, 500)).await;
        }
    }
}

impl Consumer {
    async fn fetch_in(&self, rack: &str, offset: i64, isolation_level: i8) -> FetchResponse {
        let request =
            sq_client::request::fetch("t", [(0, offset)], 2_000, Isolation::ReadUncommitted)
                .with_rack_id(text(rack))
                .with_isolation_level(isolation_level)
                .with_min_bytes(1)
                .with_max_wait_ms(500);
        let (client, memory) = (
            (&self.caller, fetch::Client::default()),
            MemoryPermit::nothing(),
        );
        fetch::handle(&self.broker, client, (12, request), memory)
            .await
            .0
    }

    /// The error code, the preferred replica and the number of batches.
    async fn outcome(&self, rack: &str, offset: i64) -> (i16, Option<i32>, usize) {
        let answer = self.fetch_in(rack, offset, 0).await;
        let partition = &answer.topics[0].partitions[0];
        let batches = if partition.error_code == 0 {
            end_offsets(partition).len()
        } else {
            0
        };
        (partition.error_code, partition.preferred_replica, batches)
    }
}

#[tokio::test(start_paused = true)]
async fn the_tail_stays_in_the_rack_across_rolls_repairs_and_failovers() {
    let mut cluster = three_racks().await;
    let tail = async |cluster: &Cluster, from| {
        tokio::join!(cluster.read_in_b(from..from + 40), cluster.add_batches(40));
    };
    tail(&cluster, 0).await;
    cluster.boot(&[4]).await;
    cluster.transfer(0, 3).await;
    tail(&cluster, 40).await;
    let (near, far) = cluster.rack_bytes();
    assert!(near > 80 * 500 && far == 0, "{near} {far}");

    // The rack's other broker takes over, and gets the old segments.
    cluster.kill(&[2]).await;
    let decommission = AdminCommand::Decommission {
        broker: 2,
        force: true,
    };
    cluster
        .admin::<serde_json::Value>(&decommission)
        .await
        .unwrap();
    cluster.add_batches(10).await;
    pass(60).await;
    cluster.read_in_b(0..90).await;
    cluster.kill(&[3]).await;
    cluster.boot(&[3]).await;
    pass(30).await;
    tail(&cluster, 90).await;
    let (near, far) = cluster.rack_bytes();
    assert!(near > 120 * 500 && far < near / 20, "{near} {far}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_in_doubt_sends_the_consumer_to_the_leader() {
    let mut cluster = three_racks().await;
    cluster.add_batches(2).await;
    let [leader, follower] = [1, 2].map(|id| cluster.connect(id));
    assert_eq!(leader.outcome("a", 0).await, (0, None, 2));
    assert_eq!(leader.outcome("nowhere", 0).await, (0, None, 2));
    assert_eq!(leader.outcome("b", 0).await, (0, Some(2), 0));
    assert_eq!(follower.outcome("b", 0).await, (0, None, 2));
    assert_eq!(follower.outcome("b", 2).await, (0, None, 0));
    for offset in [3, -5] {
        assert_eq!(follower.outcome("b", offset).await, (0, Some(1), 0));
    }
    for rack in ["c", ""] {
        assert_eq!(follower.outcome(rack, 0).await, (NOT_LEADER, None, 0));
    }
    let out_of_range = ResponseError::OffsetOutOfRange.code();
    assert_eq!(
        cluster.connect(1).outcome("b", 3).await,
        (out_of_range, None, 0)
    );
    // A consumer that comes back could not read there.
    assert_eq!(leader.outcome("b", 0).await, (0, None, 2));
    pass(2).await;
    assert_eq!(leader.outcome("b", 1).await, (0, Some(2), 0));

    drop((leader, follower));
    cluster.kill(&[2]).await;
    pass(10).await;
    assert_eq!(cluster.connect(1).outcome("b", 0).await, (0, None, 2));
}

#[tokio::test(start_paused = true)]
async fn a_follower_hides_open_transactions_and_names_aborted_ones() {
    let cluster = three_racks().await;
    let (partition, follower) = (cluster.partition(1, 0), cluster.connect(2));
    let read = async |offset| {
        let answer = follower.fetch_in("b", offset, 1).await;
        let aborted = answer.topics[0].partitions[0]
            .aborted
            .iter()
            .map(|each| each.first_offset.cast_signed());
        (
            end_offsets(&answer.topics[0].partitions[0]),
            aborted.collect::<Vec<_>>(),
        )
    };
    for (number, is_commit) in [(1, false), (2, true)] {
        let verified = Verified {
            epoch: 0,
            number,
            at_ms: SystemClock.wall_ms(),
        };
        partition.with_state(|state, _| state.transactions.note_verified(7, verified));
        let mut batch = BatchBuilder::new();
        batch.set_producer(7, 0, number.cast_signed() - 1);
        batch.set_transactional();
        batch.push(0, None, Some(b"x"), &[]);
        let first = cluster.append(1, 0, batch.finish()).await.cast_signed();
        pass(1).await;
        assert_eq!(read(first).await, (vec![], vec![]));
        let marker = Marker {
            producer_id: 7,
            producer_epoch: 0,
            is_commit,
            number: Some(number),
        };
        let (woken, written) = tokio::join!(read(first), partition.write_marker(marker, 0));
        written.unwrap();
        let aborted = if is_commit { vec![] } else { vec![first] };
        assert_eq!(woken, (vec![first + 1, first + 2], aborted));
    }
    assert_eq!(read(0).await, (vec![1, 2, 3, 4], vec![0]));
}
