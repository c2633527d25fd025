//! Background work has its I/O class on every broker that it reaches.

use sq_sim::DiskLimits;
use sq_storage::scheduler::IoClass;

use super::*;
use crate::testing::batch;
use crate::topics::{Alteration, Assignment};

impl Cluster {
    fn io_bytes(&self, broker: u32, class: IoClass) -> u64 {
        self.brokers[&broker].io_stats()[0].classes[class as usize].bytes
    }

    fn make_reads_cold(&self) {
        for disk in self.disks.values() {
            disk.set_limits(Some(DiskLimits {
                latency: Duration::from_millis(1),
                ..DiskLimits::default()
            }));
            disk.make_reads_cold();
        }
    }

    /// Writes ten segments of 100 kB, which bypass the journal.
    async fn append_ten_segments(&self) {
        for _ in 0..10 {
            self.append(1, 0, batch(None, 1, 100_000)).await;
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
        pass(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_a_repair_on_both_brokers_and_urgent_if_one_replica_is_left() {
    for (factor, class) in [(1, IoClass::UrgentRepair), (2, IoClass::Repair)] {
        let cluster = Cluster::start().await;
        let mut topic = new_topic("t");
        topic.overrides = TopicOverrides::from_pairs([("segment.bytes", Some("12000"))]).unwrap();
        let replicas = Assignment::in_order(&[BrokerId(1), BrokerId(2)][..factor]).unwrap();
        let topics = &cluster.brokers[&1].topics;
        let created = topics.create_assigned(topic, vec![replicas], None).await;
        created.unwrap();
        pass(1).await;
        cluster.append_ten_segments().await;
        cluster.make_reads_cold();
        let id = topics.current().by_name("t").unwrap().record.id;
        let raised = TopicOverrides::default().or_factor(factor + 1);
        let raise = Alteration::ReplaceConfigs(raised);
        topics.alter(id, raise, false).await.unwrap();
        pass(10).await;
        let total = |class| (1..=3).map(|id| cluster.io_bytes(id, class)).sum::<u64>();
        // Each segment is read once and written once.
        assert!(total(class) >= 1_800_000, "{class:?}: {}", total(class));
        assert_eq!(total(IoClass::ColdRead), 0);
        cluster.consumer().fetch(100, &[(0, 0)]).await;
        assert!(total(IoClass::ColdRead) >= 10_000);
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_and_rolls_have_their_classes() {
    for brokers in [1, 2] {
        let (cluster, _) = tiering::tiered(brokers).await;
        cluster.make_reads_cold();
        cluster.append_ten_segments().await;
        let uploads = (1..=brokers).map(|id| cluster.io_bytes(id, IoClass::Upload));
        let bytes: u64 = uploads.sum();
        assert!(bytes >= 500_000, "{brokers} brokers: {bytes}");
        assert!(cluster.io_bytes(1, IoClass::Files) > 0);
        assert!(cluster.io_bytes(1, IoClass::ColdRead) < 10_000);
    }
}

#[tokio::test(start_paused = true)]
async fn an_archive_is_compaction_on_every_replica() {
    let cluster = Cluster::start().await;
    let config = [("cleanup.policy", "compact"), ("segment.bytes", "12000")];
    cluster.create(1, 1, &config).await;
    for key in ["a", "a", "b", "b", "c", "c"] {
        let record = recovery::keyed(key, &"v".repeat(100_000));
        cluster.append(1, 0, record).await;
    }
    pass(5).await;
    for broker in 1..=3 {
        let bytes = cluster.io_bytes(broker, IoClass::Compaction);
        assert!(bytes >= 10_000, "broker {broker}: {bytes}");
    }
}
