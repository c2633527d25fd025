//! Write-backs that fail while the brokers keep running.

use sq_protocol::admin::cluster::{ClusterStatus, OfflinePartition, RecoveredPartition};
use sq_sim::{Effect, Errno, SyncFailure};

use super::*;

/// The brokers, the replication factor, and whether the broker is standalone.
const SHAPES: [(u32, u32, bool); 4] = [(1, 1, true), (1, 1, false), (3, 1, false), (3, 3, false)];

impl Cluster {
    /// Records 10 to 19 are acknowledged, and the next `times` syncs of each of the topic's replicas fail.
    async fn failing(shape: (u32, u32, bool), failure: SyncFailure, times: u64) -> Self {
        let cluster = Self::caching_on(shape.0, shape.1, shape.2).await;
        cluster.write_at(10..20).await;
        let topics = cluster.brokers[&1].topics.current();
        let dir = if shape.2 {
            "/t/0/".to_owned()
        } else {
            topics.by_name("t").unwrap().record.id.to_string()
        };
        let fault = Fault::new(Effect::FailSync(failure));
        let fault = fault.path(sq_sim::PathPattern::Contains(dir)).times(times);
        for disk in cluster.disks.values() {
            disk.inject(fault.clone());
        }
        cluster
    }

    fn drop_clean_pages(&self) {
        let disks = self.disks.values();
        disks.for_each(InMemoryFileSystem::evict_clean_pages);
    }

    fn heal(&self) {
        let disks = self.disks.values();
        disks.for_each(InMemoryFileSystem::clear_faults);
    }

    /// Appends a record within five seconds, and returns the end of the log.
    async fn write_on(&self) -> u64 {
        for _ in 0..10 {
            let mut all = self.brokers.keys().map(|id| self.partition(*id, 0));
            if let Some(leader) = all.find(|p| p.try_readable().is_ok())
                && let Ok(committed) = leader.append(batch(None, 1, 100)).await
            {
                return committed.base_offset + 1;
            }
            SystemClock.sleep(Duration::from_millis(500)).await;
        }
        panic!("writes did not resume");
    }

    async fn named_losses(&self) -> Vec<Range<u64>> {
        let status: ClusterStatus = self.admin(&AdminCommand::Status).await.unwrap();
        let losses = status.possible_losses.into_iter();
        losses.map(|loss| loss.offsets).collect()
    }

    /// After a power cut, so that only what is on the disks counts.
    async fn durable_records(&mut self) -> Vec<u64> {
        self.strike(&vec![POWER; self.disks.len()]).await;
        self.contents().await.0
    }
}

#[tokio::test(start_paused = true)]
async fn a_passing_disk_error_loses_no_record() {
    let failures = SyncFailure::ALL.into_iter().cycle();
    let cases = SHAPES.into_iter().flat_map(|s| [(s, 1), (s, u64::MAX)]);
    for ((shape, times), failure) in cases.zip(failures) {
        let mut cluster = Cluster::failing(shape, failure, times).await;
        pass(4).await;
        cluster.drop_clean_pages();
        cluster.heal();
        let (end, case) = (cluster.write_on().await, (shape, times, failure));
        pass(15).await;
        assert_eq!(cluster.contents().await, (first(21), end), "{case:?}");
        assert!(!cluster.has_doubts(), "{case:?}");
        assert_eq!(cluster.named_losses().await, [], "{case:?}");
        assert_eq!(cluster.durable_records().await, first(21), "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_partition_is_rewritten_by_itself() {
    let mut cluster = Cluster::failing(SHAPES[1], SyncFailure::Lost, 1).await;
    pass(4).await;
    assert_eq!(cluster.durable_records().await, first(20));
}

#[tokio::test(start_paused = true)]
async fn a_failover_waits_for_records_that_are_only_in_memory() {
    let mut cluster = Cluster::failing(SHAPES[3], SyncFailure::Lost, u64::MAX).await;
    pass(3).await;
    for id in [1, 2] {
        cluster.disks[&id].clear_faults();
    }
    cluster.strike(&[POWER; 2]).await;
    let command = AdminCommand::OfflinePartitions;
    let offline: Vec<OfflinePartition> = cluster.admin(&command).await.unwrap();
    assert_eq!(offline[0].waiting_for, [3]);
    assert!(cluster.has_doubts());
    cluster.drop_clean_pages();
    cluster.heal();
    pass(5).await;
    assert_eq!(cluster.write_on().await, 21);
    pass(15).await;
    assert_eq!(cluster.durable_records().await, first(21));
}

#[tokio::test(start_paused = true)]
async fn a_read_of_dropped_pages_is_not_damage() {
    let cluster = Cluster::failing(SHAPES[1], SyncFailure::Lost, 1).await;
    let reader = cluster.led_partition().try_readable().unwrap();
    let trace = || cluster.disks[&1].take_trace();
    trace();
    while trace().iter().all(|op| op.outcome == sq_sim::Outcome::Done) {
        SystemClock.sleep(Duration::from_millis(1)).await;
    }
    cluster.drop_clean_pages();
    cluster.heal();
    assert_eq!(reader.read(15, 1).await.unwrap()[0].base_offset, 15);
    assert!(!cluster.has_doubts());
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_a_failing_disk() {
    for shape in &SHAPES[..2] {
        let mut cluster = Cluster::failing(*shape, SyncFailure::Lost, u64::MAX).await;
        let healing = async {
            pass(3).await;
            cluster.heal();
        };
        tokio::join!(cluster.brokers[&1].close(), healing);
        assert_eq!(cluster.durable_records().await, first(20), "{shape:?}");
        assert_eq!(cluster.named_losses().await, [], "{shape:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_power_cut_before_the_rewrite_is_a_named_loss() {
    for (shape, stop) in SHAPES
        .into_iter()
        .flat_map(|s| [(s, POWER), (s, Stop::Process)])
    {
        let mut cluster = Cluster::failing(shape, SyncFailure::Lost, u64::MAX).await;
        for disk in cluster.disks.values() {
            // The files of the failed rewrites stay, without a header.
            let fail = Fault::new(Effect::Fail(Errno::Io)).path_ends_with("10.wal");
            disk.inject(fail.on(&[OpKind::WriteAt, OpKind::RemoveFile]).always());
        }
        pass(3).await;
        cluster.drop_clean_pages();
        for disk in cluster.disks.values() {
            disk.process_crash();
        }
        cluster.heal();
        cluster.strike(&vec![stop; shape.0 as usize]).await;
        if stop == Stop::Process {
            assert_eq!(cluster.contents().await, (first(20), 20), "{shape:?}");
            continue;
        }
        let gap = 10..10 + MAX_UNSYNCED_OFFSETS;
        assert_eq!(cluster.contents().await, (first(10), gap.end), "{shape:?}");
        let recover = AdminCommand::Recover {
            topic: "t".to_owned(),
            partition: 0,
            dry_run: true,
        };
        let refusal = cluster.admin::<RecoveredPartition>(&recover).await;
        assert!(refusal.unwrap_err().contains(&format!("{gap:?}")));
        // The record outlasts a restart.
        futures_util::future::join_all(cluster.brokers.values().map(|b| b.close())).await;
        cluster.durable_records().await;
        assert_eq!(cluster.named_losses().await, [gap], "{shape:?}");
    }
}
