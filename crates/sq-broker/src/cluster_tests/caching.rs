//! Write caching, standalone and in a cluster.

mod disk_errors;

use std::ops::Range;

use sq_partition::state::transactions::Verified;
use sq_protocol::batch::{BatchBuilder, Marker};
use sq_sim::{Fault, FileSystem, Keep, OpKind, Stop};
use sq_storage::wal::MAX_UNSYNCED_OFFSETS;

use super::*;
use crate::testing::batch;
use crate::topics::Alteration;

const POWER: Stop = Stop::Power(Keep::None);

impl Cluster {
    /// Topic `t` caches its writes, and its 10 records are synced.
    async fn caching(brokers: u32) -> Self {
        Self::caching_on(brokers, brokers, brokers == 1).await
    }

    async fn caching_on(brokers: u32, factor: u32, is_standalone: bool) -> Self {
        let mut cluster = Self {
            is_standalone,
            ..Self::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        let factor = factor.to_string();
        let config = [("write.caching", "true"), ("replication.factor", &factor)];
        cluster.create(1, 1, &config).await;
        cluster.write_at(0..5).await;
        // Until a replica has its files, its appends are synced.
        pass(10).await;
        cluster.write_at(5..10).await;
        pass(3).await;
        cluster
    }

    fn led_partition(&self) -> Partition {
        let mut all = self.brokers.keys().map(|id| self.partition(*id, 0));
        all.find(|p| p.try_readable().is_ok()).unwrap()
    }

    async fn write_at(&self, offsets: Range<u64>) {
        for offset in offsets {
            let committed = self.led_partition().append(batch(None, 1, 100)).await;
            assert_eq!(committed.unwrap().base_offset, offset);
        }
    }

    async fn set_caching(&self, value: &str) {
        self.edit_topic("write.caching", value).await;
    }

    async fn edit_topic(&self, name: &str, value: &str) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        let edit = sq_config::ConfigEdit {
            name: name.to_owned(),
            kind: sq_config::EditKind::Set(value.to_owned()),
        };
        let edits = Alteration::EditConfigs(vec![edit]);
        topics.alter(id, edits, false).await.unwrap();
        SystemClock.sleep(Duration::from_millis(200)).await;
    }

    /// Strikes the first brokers at once, and starts them again.
    async fn strike(&mut self, stops: &[Stop]) {
        let ids: Vec<_> = (1..).take(stops.len()).collect();
        for (id, stop) in ids.iter().zip(stops) {
            stop.strike(&self.disks[id]);
        }
        for id in &ids {
            self.brokers.remove(id).unwrap().close().await;
        }
        self.boot(&ids).await;
        pass(20).await;
    }

    /// The offsets that have records, and the end of the log.
    async fn contents(&self) -> (Vec<u64>, u64) {
        let reader = self.led_partition().try_readable().unwrap();
        let (mut offsets, mut next) = (Vec::new(), 0);
        while next < reader.high_watermark() {
            for batch in reader.read(next, 1 << 20).await.unwrap() {
                next = batch.end_offset;
                offsets.extend((!batch.is_empty()).then_some(batch.base_offset));
            }
        }
        (offsets, next)
    }

    fn possible_losses(&self) -> u64 {
        let members = self.brokers.values().filter_map(|b| b.cluster());
        members.map(|c| c.incidents().possible_losses).sum::<u64>()
            + self.brokers[&1].topics.metadata().possible_losses()
    }

    fn has_doubts(&self) -> bool {
        let mut all = self.brokers.values().filter_map(|b| b.replicator());
        all.any(|r| r.unverified_replicas() + r.damaged_replicas() > 0)
    }

    /// Whether an append waits for a sync that takes 100 ms.
    async fn waits_for_sync(&self, batch: Bytes) -> bool {
        let delay = Duration::from_millis(100);
        for disk in self.disks.values() {
            disk.inject(Fault::delay(delay).on(&[OpKind::SyncData]).always());
        }
        let began = SystemClock.now();
        self.led_partition().append(batch).await.unwrap();
        self.disks
            .values()
            .for_each(InMemoryFileSystem::clear_faults);
        SystemClock.now() - began >= delay
    }
}

fn in_transaction(sequence: i32) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.set_producer(8, 0, sequence);
    builder.set_transactional();
    builder.push(1_000, None, Some(b"v"), &[]);
    builder.finish()
}

fn first(count: u64) -> Vec<u64> {
    (0..count).collect()
}

#[tokio::test(start_paused = true)]
async fn only_a_cached_topic_is_acknowledged_before_its_sync() {
    for brokers in [1, 3] {
        let cluster = Cluster::caching(brokers).await;
        assert!(!cluster.waits_for_sync(batch(None, 1, 100)).await);
        cluster.set_caching("false").await;
        assert!(cluster.waits_for_sync(batch(None, 1, 100)).await);
        cluster.set_caching("true").await;
        for offset in 12..14 {
            cluster.write_at(offset..offset + 1).await;
            pass(3).await;
        }
        assert!(!cluster.waits_for_sync(batch(None, 1, 100)).await);
    }
}

#[tokio::test(start_paused = true)]
async fn crashes_and_a_power_cut_of_all_but_one_replica_lose_nothing() {
    // Offsets are skipped only if no shared memory is left to prove that.
    let cases: [(u32, &[Stop], u64); 7] = [
        (1, &[Stop::Process], 0),
        (1, &[Stop::Process], 1),
        (3, &[Stop::Process; 3], 0),
        (3, &[POWER, POWER, Stop::Process], 0),
        (3, &[POWER, POWER, Stop::Process], 1),
        (3, &[POWER, POWER], 0),
        (3, &[POWER], 0),
    ];
    for (brokers, stops, gaps) in cases {
        let mut cluster = Cluster::caching(brokers).await;
        cluster.write_at(10..20).await;
        for disk in cluster.disks.values().filter(|_| gaps > 0) {
            let memory = disk.shared_memory().unwrap();
            for entry in disk.list_dir(memory).await.unwrap() {
                disk.delete_file(memory.join(entry.name)).unwrap();
            }
        }
        cluster.strike(stops).await;
        let end = 20 + gaps * MAX_UNSYNCED_OFFSETS;
        assert_eq!(cluster.contents().await, (first(20), end), "{stops:?}");
        assert!(cluster.possible_losses() == gaps && !cluster.has_doubts());
        // The short replicas have been repaired.
        cluster.strike(&vec![POWER; brokers as usize]).await;
        assert_eq!(cluster.contents().await.0, first(20), "{stops:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_of_all_replicas_costs_the_unsynced_tail_and_no_offset() {
    for brokers in [1, 3] {
        let mut cluster = Cluster::caching(brokers).await;
        cluster.write_at(10..20).await;
        cluster.strike(&vec![POWER; brokers as usize]).await;
        let end = 10 + MAX_UNSYNCED_OFFSETS;
        assert_eq!(cluster.contents().await, (first(10), end));
        assert!(cluster.possible_losses() == 1 && !cluster.has_doubts());
        cluster.write_at(end..end + 1).await;
        // A group whose offset is among the lost ones gets the new record.
        let reader = cluster.led_partition().try_readable().unwrap();
        assert_eq!(reader.read(15, 1).await.unwrap()[0].end_offset, end);
    }
}

#[tokio::test(start_paused = true)]
async fn a_clean_stop_or_turning_it_off_leaves_no_doubt() {
    for (brokers, turns_off) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut cluster = Cluster::caching(brokers).await;
        cluster.write_at(10..20).await;
        if turns_off {
            cluster.set_caching("false").await;
            pass(5).await;
        } else {
            futures_util::future::join_all(cluster.brokers.values().map(|b| b.close())).await;
        }
        cluster.strike(&vec![POWER; brokers as usize]).await;
        assert_eq!(cluster.contents().await, (first(20), 20));
        assert!(cluster.possible_losses() == 0 && !cluster.has_doubts());
    }
}

#[tokio::test(start_paused = true)]
async fn a_shorter_interval_applies_to_the_records_that_are_cached() {
    for (brokers, flush_ms, kept) in [
        (1, "100", 20),
        (3, "100", 20),
        (1, "600000", 10),
        (3, "600000", 10),
    ] {
        let mut cluster = Cluster::caching(brokers).await;
        cluster.edit_topic("flush.ms", "600000").await;
        // A standalone log takes the new interval after an append.
        cluster.write_at(10..11).await;
        pass(3).await;
        cluster.write_at(11..20).await;
        cluster.edit_topic("flush.ms", flush_ms).await;
        pass(3).await;
        cluster.strike(&vec![POWER; brokers as usize]).await;
        let count = cluster.contents().await.0.len();
        assert!((kept..kept + 2).contains(&count), "{brokers}: {count}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_keeps_transactions_and_duplicates_and_lets_producers_go_on() {
    let numbered = |sequence| batch(Some((7, 0, sequence)), 1, 100);
    for brokers in [1, 3] {
        let mut cluster = Cluster::caching(brokers).await;
        let leader = cluster.led_partition();
        leader.append(numbered(0)).await.unwrap();
        let verified = Verified {
            epoch: 0,
            number: 1,
            at_ms: SystemClock.wall_ms(),
        };
        leader.with_state(|state, _| state.transactions.note_verified(8, verified));
        leader.append(in_transaction(0)).await.unwrap();
        // As the produce handler does.
        leader.sync_if_local().await.unwrap();
        leader.append(numbered(1)).await.unwrap();
        cluster.strike(&vec![POWER; brokers as usize]).await;
        // The next leader has only a state snapshot from after the gap.
        futures_util::future::join_all(cluster.brokers.values().map(|b| b.close())).await;
        cluster.strike(&vec![POWER; brokers as usize]).await;
        let (leader, end) = (cluster.led_partition(), 12 + MAX_UNSYNCED_OFFSETS);
        let mut offsets = Vec::new();
        for sequence in [0, 2, 4] {
            let appended = leader.append(numbered(sequence)).await;
            offsets.push(appended.ok().map(|appended| appended.base_offset));
        }
        assert_eq!(offsets, [Some(10), Some(end), None]);
        leader.append(in_transaction(1)).await.unwrap();
        let marker = Marker {
            producer_id: 8,
            producer_epoch: 0,
            is_commit: true,
            number: Some(1),
        };
        leader.write_marker(marker, 0).await.unwrap();
        let in_doubt = leader.with_state(|state, _| state.transactions.has_doubts());
        assert_eq!(in_doubt, Some(false));
    }
}
