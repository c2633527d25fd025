use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_config::RollConfig;
use sq_protocol::batch::{BatchHeader, validate_produced};
use sq_roll::Node;
use sq_sim::{
    Clock, Effect, Errno, Fault, FileSystem, InMemoryFileSystem, Keep, OpKind, SyncFailure,
    VirtualClock,
};
use sq_storage::journal::{JournaledFileSystem, unjournaled};
use sq_storage::wal::manifest::ManifestContent;
use sq_storage::{MaintenanceMode, Retention, SegmentIds, SyncPolicy, TopicName, WalConfig};
use sq_util::log_throttle::LogThrottle;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::{
    AppendError, NewBatch, Partition, PartitionEnv, PartitionId, PartitionLimits, PendingAppend,
    Unavailable,
};
use crate::partition::state::leader_epochs::LeaderEpochs;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp, ProducerTable};
use crate::testing::{DIR, Logged, Stop, batch, block_on, in_time, pass};

const PARTITION: &str = "/data/orders/0";

/// A machine with a disk and a clock.
pub(super) struct Machine {
    pub(super) fs: InMemoryFileSystem,
    pub(super) clock: VirtualClock,
    pub(super) limits: PartitionLimits,
    pub(super) segment_bytes: u64,
    pub(super) sync: SyncPolicy,
    pub(super) recovery_point_bytes: u64,
    pub(super) max_poisoned_in_a_row: u32,
}

pub(super) type TestPartition = Partition;

impl Machine {
    pub(super) fn new(seed: u64) -> Self {
        let clock = VirtualClock::new();
        let fs = InMemoryFileSystem::with_clock(seed, Arc::new(clock.clone()));
        Self {
            fs,
            clock,
            limits: PartitionLimits::default(),
            segment_bytes: 1 << 20,
            sync: SyncPolicy::Always,
            recovery_point_bytes: 64 << 20,
            max_poisoned_in_a_row: 3,
        }
    }

    /// Starts the partition in the current simulated process, with a new leader epoch.
    pub(super) fn start(&self) -> TestPartition {
        self.start_in(i32::try_from(self.fs.operations()).unwrap())
    }

    pub(super) fn start_in(&self, leader_epoch: i32) -> TestPartition {
        self.start_on(
            unjournaled(Arc::new(self.fs.for_this_process())),
            leader_epoch,
        )
    }

    pub(super) fn start_on(
        &self,
        fs: Arc<JournaledFileSystem>,
        leader_epoch: i32,
    ) -> TestPartition {
        let env = PartitionEnv {
            fs,
            runtime: Handle::current(),
            clock: Arc::new(self.clock.clone()),
            limits: self.limits,
            wal: WalConfig {
                max_segment_bytes: self.segment_bytes,
                sync: self.sync,
                recovery_point_bytes: self.recovery_point_bytes,
                max_poisoned_in_a_row: self.max_poisoned_in_a_row,
                segment_ids: SegmentIds::seeded(self.fs.operations()),
                maintenance: MaintenanceMode::Handed,
                zero_ahead_bytes: 16 << 10,
                ..WalConfig::new(DIR)
            },
            metadata: None,
            changing_mode: tokio::sync::Semaphore::new(1),
            roll: RollConfig::default(),
            node: Node::new(Arc::new(self.clock.clone()), 1),
            opening: Semaphore::new(1),
            full: LogThrottle::default(),
            leadership_changes: 0.into(),
        };
        let id = PartitionId {
            topic: TopicName::new("orders").unwrap(),
            partition: 0,
        };
        let config = env.wal.clone();
        Partition::start(Arc::new(env), id, config, leader_epoch)
    }

    /// Fails the creation of successor files.
    fn refuse_successors(&self) {
        let fault = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::CreateNew]);
        self.fs.inject(fault.always());
    }

    /// Clears the faults and waits for a successor.
    async fn recover(&self) {
        self.fs.clear_faults();
        pass(&self.clock, Duration::from_secs(10)).await;
    }

    fn snapshots(&self) -> Vec<PathBuf> {
        let is_snapshot = |p: &PathBuf| p.extension().is_some_and(|e| e == "producers");
        self.fs.files().into_iter().filter(is_snapshot).collect()
    }

    /// The state snapshots, oldest first.
    fn sidecars(&self) -> Vec<PathBuf> {
        let is_sidecar = |p: &PathBuf| p.extension().is_some_and(|e| e == "sidecar");
        self.fs.files().into_iter().filter(is_sidecar).collect()
    }

    fn log_syncs(&self) -> usize {
        let of_log = |p: &Path| p.extension().is_some_and(|e| e == "wal");
        let trace = self.fs.trace();
        trace
            .iter()
            .filter(|op| op.kind == OpKind::SyncData && of_log(&op.path))
            .count()
    }
}

pub(super) fn new_batch(producer: Option<(i64, i16, i32)>, records: i32) -> NewBatch {
    let bytes = batch(producer, records, 20);
    let header = validate_produced(&bytes, 1 << 20, 9).unwrap();
    NewBatch::new(bytes, &header)
}

async fn queue(partition: &TestPartition, first: i32, records: i32) -> PendingAppend {
    partition
        .submit(new_batch(Some((9, 0, first)), records))
        .await
        .unwrap()
}

async fn append(partition: &TestPartition, first: i32, records: i32) -> Result<u64, AppendError> {
    let pending = partition
        .submit(new_batch(Some((9, 0, first)), records))
        .await?;
    pending.committed().await.map(|done| done.base_offset)
}

/// Like `append`, advancing the clock.
async fn append_in_time(
    machine: &Machine,
    partition: &TestPartition,
    first: i32,
    records: i32,
) -> Result<u64, AppendError> {
    in_time(&machine.clock, append(partition, first, records)).await
}

async fn end(partition: &TestPartition) -> u64 {
    partition.reader().await.unwrap().end_offset()
}

async fn close(partition: &TestPartition) {
    assert!(partition.begin_close(false).closed().await);
}

#[test]
fn queued_batches_share_one_sync_and_read_back_unchanged() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        append(&partition, 0, 1).await.unwrap();
        let syncs = machine.log_syncs();
        let mut pending = Vec::new();
        for n in 1..40 {
            pending.push(queue(&partition, n, 1).await);
        }
        for (n, pending) in (1..).zip(pending) {
            assert_eq!(pending.committed().await.unwrap().base_offset, n);
        }
        assert_eq!(machine.log_syncs() - syncs, 1);

        let frames = partition
            .reader()
            .await
            .unwrap()
            .read(0, 1 << 20)
            .await
            .unwrap();
        assert_eq!(frames.len(), 40);
        for (n, frame) in (0_i32..).zip(frames) {
            let mut sent = batch(Some((9, 0, n)), 1, 20).to_vec();
            sent[..8].copy_from_slice(&i64::from(n).to_be_bytes());
            sent[12..16].copy_from_slice(&0_i32.to_be_bytes()); // the leader epoch
            assert_eq!(frame.payload, sent);
            assert_eq!(frame.record_count, 1);
            assert_eq!(frame.max_timestamp_ms, 1_000);
        }
    });
}

#[test]
fn a_duplicate_of_an_in_flight_batch_gets_the_same_offset() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        let original = queue(&partition, 0, 5).await;
        let copy = queue(&partition, 0, 5).await;
        let next = queue(&partition, 5, 1).await;
        assert_eq!(original.committed().await.unwrap().base_offset, 0);
        assert_eq!(copy.committed().await.unwrap().base_offset, 0);
        assert_eq!(next.committed().await.unwrap().base_offset, 5);
        assert_eq!(
            append(&partition, 0, 5).await,
            Ok(0),
            "also once it is stored"
        );
        assert_eq!(end(&partition).await, 6);
        let gap = append(&partition, 8, 1).await;
        assert_eq!(
            gap,
            Err(AppendError::OutOfOrder {
                found: 8,
                expected: 6
            })
        );
    });
}

#[test]
fn a_failed_append_fails_its_duplicate_and_a_retry_succeeds() {
    block_on(async {
        for model in SyncFailure::ALL {
            let machine = Machine::new(1);
            let partition = machine.start();
            append(&partition, 0, 5).await.unwrap();
            let fault = Fault::new(Effect::FailSync(model)).on(&[OpKind::SyncData]);
            machine.fs.inject(fault.path_ends_with(".wal"));
            machine.refuse_successors();
            let original = queue(&partition, 5, 5).await;
            let copy = queue(&partition, 5, 5).await;
            let both = async { [original.committed().await, copy.committed().await] };
            for outcome in in_time(&machine.clock, both).await {
                assert!(matches!(outcome, Err(AppendError::Storage(_))), "{model:?}");
            }
            assert_eq!(end(&partition).await, 5);
            machine.recover().await;
            assert_eq!(append(&partition, 5, 5).await, Ok(5), "{model:?}");
            assert_eq!(append(&partition, 5, 5).await, Ok(5), "{model:?}");

            machine.fs.power_loss(Keep::None);
            let partition = machine.start();
            assert_eq!(append(&partition, 5, 5).await, Ok(5), "{model:?}");
            assert_eq!(end(&partition).await, 10);
        }
    });
}

#[test]
fn a_pipeline_does_not_skip_the_batch_that_failed() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        partition.reader().await.unwrap();
        let fault = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::WriteAt]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        machine.refuse_successors();
        assert!(matches!(
            append_in_time(&machine, &partition, 0, 5).await,
            Err(AppendError::Storage(_))
        ));
        // The second pipelined batch was already in flight.
        let second = append(&partition, 5, 5).await;
        assert_eq!(
            second,
            Err(AppendError::OutOfOrder {
                found: 5,
                expected: 0
            })
        );
        machine.recover().await;
        assert_eq!(append(&partition, 0, 5).await, Ok(0));
        assert_eq!(append(&partition, 5, 5).await, Ok(5));
    });
}

#[test]
fn an_append_survives_a_failed_sync_by_rolling() {
    block_on(async {
        for model in SyncFailure::ALL {
            let machine = Machine::new(1);
            let partition = machine.start();
            append(&partition, 0, 5).await.unwrap();
            let fault = Fault::new(Effect::FailSync(model)).on(&[OpKind::SyncData]);
            machine.fs.inject(fault.path_ends_with(".wal"));
            assert_eq!(append(&partition, 5, 5).await, Ok(5), "{model:?}");
            assert_eq!(append(&partition, 10, 5).await, Ok(10), "{model:?}");
            machine.fs.power_loss(Keep::None);
            let partition = machine.start();
            assert_eq!(end(&partition).await, 15, "{model:?}");
        }
    });
}

#[test]
fn a_retry_is_deduplicated_across_rolls_and_restarts() {
    // Regression: producer state did not carry across a roll, so a retry of a segment's last batch was stored twice.
    block_on(async {
        for stop in [None].into_iter().chain(Stop::ALL.map(Some)) {
            let machine = Machine {
                segment_bytes: 600,
                ..Machine::new(1)
            };
            let partition = machine.start();
            for n in 0..20 {
                assert_eq!(
                    append(&partition, n * 5, 5).await,
                    Ok(u64::from(n.cast_unsigned()) * 5)
                );
            }
            assert!(partition.rolls().await.unwrap().len() > 3);
            match stop {
                None => close(&partition).await,
                Some(stop) => stop.strike(&machine.fs),
            }
            let partition = machine.start();
            for n in 15..20_u64 {
                let first = i32::try_from(n * 5).unwrap();
                assert_eq!(append(&partition, first, 5).await, Ok(n * 5), "{stop:?}");
            }
            assert_eq!(end(&partition).await, 100, "{stop:?}");
            assert_eq!(append(&partition, 100, 1).await, Ok(100), "{stop:?}");
        }
    });
}

#[test]
fn producer_state_is_rebuilt_if_snapshots_are_damaged_or_missing() {
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let partition = machine.start();
        for n in 0..20 {
            append(&partition, n, 1).await.unwrap();
        }
        close(&partition).await;
        let sidecars = machine.sidecars();
        assert!(sidecars.len() > 3, "{sidecars:?}");
        let newest = sidecars.last().unwrap();
        for damage in 0..4 {
            match damage {
                0 => machine.fs.flip_bit(newest, 30, 1).unwrap(),
                1 => machine.fs.write_file(newest, "").unwrap(),
                2 => machine.fs.remove_file(newest).await.unwrap(),
                _ => {
                    for sidecar in machine.sidecars() {
                        machine.fs.remove_file(&sidecar).await.unwrap();
                    }
                }
            }
            let partition = machine.start();
            assert_eq!(append(&partition, 19, 1).await, Ok(19), "{damage}");
            assert_eq!(append(&partition, 15, 1).await, Ok(15), "{damage}");
            assert!(machine.sidecars().contains(newest), "written anew at once");
            close(&partition).await;
        }
    });
}

#[test]
fn opening_a_partition_reads_only_its_last_segment() {
    // Regression: every start read the log a second time, from the last producer snapshot on.
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let partition = machine.start();
        for n in 0..20 {
            append(&partition, n, 1).await.unwrap();
        }
        close(&partition).await;
        let newest = partition_segments(&machine).pop().unwrap();
        machine.fs.take_trace();
        machine.start().reader().await.unwrap();
        let trace = machine.fs.take_trace();
        let of_log = |p: &Path| p.extension().is_some_and(|e| e == "wal");
        let reads = trace
            .iter()
            .filter(|op| op.kind == OpKind::ReadAt && of_log(&op.path));
        let files: Vec<_> = reads.map(|op| op.path.to_path_buf()).collect();
        assert!(files.iter().all(|file| *file == newest), "{files:?}");
    });
}

fn partition_segments(machine: &Machine) -> Vec<PathBuf> {
    let files = machine.fs.files().into_iter();
    let of_log =
        |p: &PathBuf| p.starts_with(PARTITION) && p.extension().is_some_and(|e| e == "wal");
    files.filter(of_log).collect()
}

/// A legacy snapshot of one producer that has sent `batches` one-record batches.
fn earlier_snapshot(machine: &Machine, batches: u64) -> (PathBuf, Bytes) {
    let mut table = ProducerTable::new(ProducerLimits::default());
    for n in 0..batches {
        let stamp = ProducerStamp {
            producer_id: 9,
            epoch: 0,
            first_sequence: i32::try_from(n).unwrap(),
            record_count: 1,
        };
        table.record(&stamp, n, machine.clock.wall_ms());
    }
    let path = Path::new(PARTITION).join(format!("{batches:020}.producers"));
    (
        path,
        table.encode_snapshot(&LeaderEpochs::before_any(), batches),
    )
}

#[test]
fn legacy_producer_snapshots_are_migrated() {
    // The newest legacy snapshot may hold state that the remaining batches cannot rebuild.
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let partition = machine.start();
        for n in 0..20 {
            append(&partition, n, 1).await.unwrap();
        }
        close(&partition).await;
        // A legacy log has no state snapshots, and its older segments are deleted.
        for sidecar in machine.sidecars() {
            machine.fs.remove_file(&sidecar).await.unwrap();
        }
        let (path, content) = earlier_snapshot(&machine, 20);
        machine.fs.write_file(&path, content.clone()).unwrap();
        let torn = path.with_extension("producers@tmp");
        machine.fs.write_file(&torn, "").unwrap();
        for sealed in partition_segments(&machine).iter().rev().skip(1) {
            machine.fs.remove_file(sealed).await.unwrap();
        }
        let manifest = Path::new(PARTITION).join("manifest");
        machine.fs.remove_file(&manifest).await.unwrap();

        for _ in 0..2 {
            let partition = machine.start();
            assert_eq!(append(&partition, 16, 1).await, Ok(16));
            assert_eq!(append(&partition, 19, 1).await, Ok(19));
            assert!(machine.snapshots().contains(&path), "nothing else says it");
            close(&partition).await;
        }
        let partition = machine.start();
        for n in 20..26 {
            append(&partition, n, 1).await.unwrap();
        }
        close(&partition).await;
        let partition = machine.start();
        assert_eq!(append(&partition, 25, 1).await, Ok(25));
        assert_eq!(machine.snapshots(), Vec::<PathBuf>::new());
        close(&partition).await;
    });
}

#[test]
fn a_legacy_snapshot_past_the_log_end_is_ignored() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        append(&partition, 0, 1).await.unwrap();
        close(&partition).await;
        let (path, content) = earlier_snapshot(&machine, 500);
        machine.fs.write_file(&path, content).unwrap();
        let partition = machine.start();
        assert_eq!(append(&partition, 0, 1).await, Ok(0));
        assert_eq!(append(&partition, 499, 1).await.ok(), None);
        close(&partition).await;
    });
}

#[test]
fn no_append_waits_for_a_snapshot() {
    // Syncing snapshots in the produce path causes a latency spike at every roll. Here that sync
    // hangs, and ten rolls must still complete.
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let for_ever = Duration::from_hours(1_000_000);
        let fault = Fault::delay(for_ever).on(&[OpKind::SyncData, OpKind::SyncAll]);
        machine
            .fs
            .inject(fault.path(sq_sim::PathPattern::Contains(".sidecar".to_owned())));
        let partition = machine.start();
        for n in 0..60 {
            append(&partition, n, 1).await.unwrap();
        }
        assert!(partition.reader().await.unwrap().segments().len() > 10);
        assert_eq!(machine.clock.elapsed(), Duration::ZERO);
        assert_eq!(machine.sidecars(), Vec::<PathBuf>::new());
    });
}

#[test]
fn appends_do_not_wait_for_post_roll_maintenance() {
    // Truncating the old file and syncing the manifest must not delay the crossing record. Here
    // both hang, and ten rolls must still complete.
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let for_ever = Duration::from_hours(1_000_000);
        machine
            .fs
            .inject(Fault::delay(for_ever).on(&[OpKind::SetLen]));
        let partition = machine.start();
        for n in 0..60 {
            append(&partition, n, 1).await.unwrap();
        }
        assert!(partition.reader().await.unwrap().segments().len() > 10);
        assert_eq!(machine.clock.elapsed(), Duration::ZERO);
    });
}

#[test]
fn a_failed_manifest_write_after_a_roll_is_retried() {
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let manifest = sq_sim::PathPattern::Contains("manifest".to_owned());
        let failing = Fault::new(Effect::Fail(Errno::NoSpace)).path(manifest);
        let partition = machine.start();
        partition.reader().await.unwrap();
        machine.fs.inject(failing);
        for n in 0..10 {
            append(&partition, n, 1).await.unwrap();
        }
        let listed = || {
            let manifest = machine
                .fs
                .read_durable(Path::new(PARTITION).join("manifest"));
            ManifestContent::decode(&manifest.unwrap_or_default()).entries
        };
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        assert!(listed().is_empty(), "it failed, and there is a pause");
        machine.clock.advance(Duration::from_secs(1));
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        let segments = partition.reader().await.unwrap().segments();
        assert!(segments.len() > 2);
        assert_eq!(listed().len(), segments.len());
    });
}

#[test]
fn an_idle_log_writes_one_sync_marker() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        append(&partition, 0, 1).await.unwrap();
        let writes = || {
            let trace = machine.fs.trace();
            let of_log = |p: &Path| p.extension().is_some_and(|e| e == "wal");
            trace
                .iter()
                .filter(|op| op.kind == OpKind::WriteAt && of_log(&op.path))
                .count()
        };
        let before = writes();
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        assert_eq!(writes(), before);
        machine.clock.advance(machine.limits.mark_after);
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        assert_eq!(writes(), before + 1);
        machine.clock.advance(machine.limits.mark_after * 10);
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        assert_eq!(writes(), before + 1, "once");
    });
}

#[test]
fn a_partition_that_rests_after_a_burst_gets_one_recovery_point() {
    block_on(async {
        let machine = Machine {
            segment_bytes: 8 << 20,
            ..Machine::new(1)
        };
        let partition = machine.start();
        let points_in = async |seconds| {
            machine.fs.take_trace();
            pass(&machine.clock, Duration::from_secs(seconds)).await;
            let is_point = |path: &Path| path.to_string_lossy().contains(".point");
            let trace = machine.fs.take_trace().into_iter();
            (trace.filter(|op| op.kind == OpKind::WriteAt && is_point(&op.path))).count()
        };
        // The KiB of a burst, and the points in the next two minutes.
        for (kib, points) in [(1200, 1), (600, 0), (600, 1)] {
            let bytes = batch(None, 1, 100 << 10);
            let header = BatchHeader::parse(&bytes).unwrap();
            for _ in 0..kib / 100 {
                let pending = partition
                    .submit(NewBatch::new(bytes.clone(), &header))
                    .await;
                in_time(&machine.clock, pending.unwrap().committed())
                    .await
                    .unwrap();
            }
            assert_eq!(points_in(120).await, points, "{kib} KiB");
        }
    });
}

#[test]
fn a_log_that_waits_for_a_slow_sync_is_not_idle() {
    block_on(async {
        let machine = Machine::new(1);
        let (partition, period) = (machine.start(), machine.limits.mark_after);
        append(&partition, 0, 1).await.unwrap();
        machine.fs.take_trace();
        let slow = Fault::delay(period * 3).on(&[OpKind::SyncData]).times(1);
        machine.fs.inject(slow.path_ends_with(".wal"));
        let (appended, ()) = tokio::join!(append(&partition, 1, 1), async {
            for _ in 0..3 {
                for _ in 0..50 {
                    tokio::task::yield_now().await;
                }
                machine.clock.advance(period);
            }
        });
        appended.unwrap();
        append(&partition, 2, 1).await.unwrap();
        let mut trace = machine.fs.take_trace();
        trace
            .retain(|op| op.kind == OpKind::WriteAt && op.path.extension() == Some("wal".as_ref()));
        assert_eq!(trace.len(), 2);
    });
}

#[test]
fn a_full_disk_refuses_appends_until_space_is_freed() {
    block_on(async {
        let machine = Machine {
            segment_bytes: 2_000,
            ..Machine::new(1)
        };
        let partition = machine.start();
        let mut stored = 0;
        while stored < 10 {
            assert_eq!(
                append(&partition, stored, 1).await,
                Ok(stored.cast_unsigned().into())
            );
            stored += 1;
        }
        machine.fs.set_free_space(Some(0));
        let mut refused = 0;
        while refused < 20 {
            match append_in_time(&machine, &partition, stored, 1).await {
                // The segment's preallocated space can still be filled.
                Ok(offset) => {
                    assert_eq!(offset, u64::from(stored.cast_unsigned()));
                    stored += 1;
                }
                Err(error) => {
                    let is_told =
                        matches!(error, AppendError::Storage(_) | AppendError::NoSegment(_));
                    assert!(is_told, "{error}");
                    refused += 1;
                }
            }
            assert!(stored < 1_000);
        }
        let frames = partition
            .reader()
            .await
            .unwrap()
            .read(0, 1 << 20)
            .await
            .unwrap();
        assert_eq!(frames.len(), usize::try_from(stored).unwrap());
        machine.fs.set_free_space(None);
        pass(&machine.clock, Duration::from_mins(5)).await;
        assert_eq!(
            append(&partition, stored, 1).await,
            Ok(stored.cast_unsigned().into())
        );
    });
}

#[test]
fn a_partition_that_fails_to_open_refuses_reads_and_appends() {
    block_on(async {
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let partition = machine.start();
        for n in 0..20 {
            append(&partition, n, 1).await.unwrap();
        }
        let reader = partition.reader().await.unwrap();
        close(&partition).await;
        let segments = reader.segments();
        machine.fs.remove_file(&segments[1].path).await.unwrap();

        let partition = machine.start();
        let error = partition.reader().await.unwrap_err();
        assert!(matches!(error, Unavailable::Failed(_)), "{error}");
        for _ in 0..3 {
            assert!(matches!(
                append(&partition, 20, 1).await,
                Err(AppendError::Unavailable(_))
            ));
        }
        assert!(partition.is_unavailable());
        close(&partition).await;
        assert_eq!(append(&partition, 20, 1).await, Err(AppendError::Closed));
    });
}

#[test]
fn opening_is_retried_after_running_out_of_file_descriptors() {
    // Regression: a partition that ran out of file descriptors at start-up stayed offline until the next restart.
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        append(&partition, 0, 1).await.unwrap();
        close(&partition).await;

        machine.fs.set_max_open_files(Some(0));
        let partition = machine.start();
        let error = partition.reader().await.unwrap_err();
        assert!(matches!(error, Unavailable::Failed(_)), "{error}");
        machine.fs.set_max_open_files(None);
        assert!(append(&partition, 1, 1).await.is_err(), "there is a pause");
        machine.clock.advance(Duration::from_secs(1));
        while partition.is_unavailable() {
            tokio::task::yield_now().await;
        }
        assert_eq!(append(&partition, 1, 1).await, Ok(1));
        assert_eq!(end(&partition).await, 2);
        close(&partition).await;
        assert_eq!(append(&partition, 2, 1).await, Err(AppendError::Closed));
    });
}

#[test]
fn close_stores_queued_appends_and_refuses_later_ones() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        let before = queue(&partition, 0, 1).await;
        let closing = partition.begin_close(false);
        let after = partition.submit(new_batch(Some((9, 0, 1)), 1)).await;
        closing.closed().await;
        assert_eq!(before.committed().await.unwrap().base_offset, 0);
        if let Ok(after) = after {
            assert_eq!(after.committed().await, Err(AppendError::Closed));
        }
        assert_eq!(partition.reader().await.unwrap_err(), Unavailable::Closed);
        let partition = machine.start();
        assert_eq!(end(&partition).await, 1);
    });
}

#[test]
fn a_close_that_fails_leaves_a_log_that_recovers() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        for n in 0..5 {
            append(&partition, n, 1).await.unwrap();
        }
        machine
            .fs
            .inject(Fault::new(Effect::FailSync(SyncFailure::Lost)).always());
        machine.fs.take_trace();
        close(&partition).await;
        assert!(
            !machine
                .fs
                .trace()
                .iter()
                .any(|op| op.kind == OpKind::RemoveFile)
        );
        machine.fs.clear_faults();
        machine.fs.power_loss(Keep::None);
        let partition = machine.start();
        assert_eq!(end(&partition).await, 5);
        assert_eq!(append(&partition, 4, 1).await, Ok(4));
    });
}

#[test]
fn the_append_queue_enforces_its_byte_limit() {
    block_on(async {
        let size = new_batch(None, 1).bytes.len();
        let two = u32::try_from(size * 2).unwrap();
        let limits = PartitionLimits {
            queue_bytes: two,
            ..PartitionLimits::default()
        };
        let machine = Machine {
            limits,
            ..Machine::new(1)
        };
        let partition = machine.start();
        let first = partition.submit(new_batch(None, 1)).await.unwrap();
        let _second = partition.submit(new_batch(None, 1)).await.unwrap();
        let third = partition.submit(new_batch(None, 1));
        assert!(
            sq_sim::poll_n_then_drop(third, 1).await.is_none(),
            "it waits for room"
        );
        first.committed().await.unwrap();
        partition
            .submit(new_batch(None, 1))
            .await
            .unwrap()
            .committed()
            .await
            .unwrap();
        // A batch larger than the whole queue limit is accepted on its own.
        let bytes = batch(None, 1, 10 * size);
        let header = BatchHeader::parse(&bytes).unwrap();
        let large = NewBatch::new(bytes, &header);
        partition
            .submit(large)
            .await
            .unwrap()
            .committed()
            .await
            .unwrap();
    });
}

#[test]
fn appends_wait_for_the_log_to_open() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        let first = sq_sim::poll_n_then_drop(queue(&partition, 0, 1), 1).await;
        assert!(first.is_none(), "nothing has been opened");
        for n in 0..3 {
            assert_eq!(append(&partition, n, 1).await, Ok(n.cast_unsigned().into()));
        }
        close(&partition).await;
        // A close during opening blocks neither the append nor the close.
        let partition = machine.start();
        let (queued, ()) = tokio::join!(append(&partition, 3, 1), close(&partition));
        assert_eq!(queued, Err(AppendError::Closed));
        let partition = machine.start();
        assert_eq!(end(&partition).await, 3);
    });
}

#[test]
fn interval_syncs_run_on_time_and_are_retried_after_a_failure() {
    block_on(async {
        let interval = Duration::from_millis(50);
        let machine = Machine {
            sync: SyncPolicy::Every(interval),
            limits: PartitionLimits {
                mark_after: Duration::from_hours(1),
                ..PartitionLimits::default()
            },
            ..Machine::new(1)
        };
        let settle = || async {
            for _ in 0..200 {
                tokio::task::yield_now().await;
            }
        };
        let partition = machine.start();
        partition.reader().await.unwrap();
        for n in 0..10 {
            assert_eq!(append(&partition, n, 1).await, Ok(n.cast_unsigned().into()));
        }
        settle().await;
        assert_eq!(machine.log_syncs(), 0, "acknowledged first");
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        machine
            .fs
            .inject(Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::CreateNew]));
        machine.clock.advance(interval);
        settle().await;
        assert_eq!(machine.log_syncs(), 1, "it failed, and found no other file");
        machine.clock.advance(interval);
        settle().await;
        // The sync was retried without another append.
        machine.fs.power_loss(Keep::None);
        let partition = machine.start();
        assert_eq!(end(&partition).await, 10);
        assert_eq!(append(&partition, 9, 1).await, Ok(9));
        let syncs = machine.log_syncs();
        machine.clock.advance(interval * 100);
        settle().await;
        assert_eq!(machine.log_syncs(), syncs, "and not again for nothing");
    });
}

#[test]
fn a_log_that_became_read_only_is_synced_again_without_an_append() {
    // Regression: after a brief disk failure on an idle log, acknowledged records stayed in memory
    // until the next append, and a clean stop lost them.
    for closes in [false, true] {
        block_on(async {
            let machine = Machine {
                sync: SyncPolicy::Every(Duration::from_millis(50)),
                max_poisoned_in_a_row: 1,
                ..Machine::new(1)
            };
            let partition = machine.start();
            assert_eq!(append(&partition, 0, 1).await, Ok(0));
            let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            machine.fs.inject(fault.path_ends_with(".wal"));
            if closes {
                // The sync has failed, and the backoff outlasts this wait.
                for _ in 0..4 {
                    pass(&machine.clock, Duration::from_millis(50)).await;
                }
                assert_eq!(machine.fs.faults_left(), 0);
                in_time(&machine.clock, close(&partition)).await;
            } else {
                pass(&machine.clock, Duration::from_secs(10)).await;
            }
            machine.fs.power_loss(Keep::None);
            assert_eq!(end(&machine.start()).await, 1, "{closes}");
        });
    }
}

#[test]
fn close_reports_whether_acknowledged_records_are_durable() {
    // Regression: after a disk failure, shutdown reported success although the last acknowledged records were lost.
    block_on(async {
        for (sync, kept) in [
            (SyncPolicy::Every(Duration::from_hours(1)), 1),
            (SyncPolicy::Always, 3),
        ] {
            let machine = Machine {
                sync,
                ..Machine::new(1)
            };
            let partition = machine.start();
            assert_eq!(append(&partition, 0, 1).await, Ok(0));
            close(&partition).await;
            let partition = machine.start();
            for n in 1..3 {
                assert_eq!(append(&partition, n, 1).await, Ok(n.cast_unsigned().into()));
            }
            // If every append was synced, only the write at close fails.
            let fails = [OpKind::SyncData, OpKind::SyncAll, OpKind::CreateNew];
            machine
                .fs
                .inject(Fault::new(Effect::Fail(Errno::Io)).on(&fails).always());
            let closing = partition.begin_close(false);
            let log = Logged::begin();
            let is_durable = in_time(&machine.clock, closing.closed()).await;
            assert_eq!(is_durable, kept == 3);
            let expected = if is_durable {
                ["WARN", "nothing is lost", "id=orders/0"]
            } else {
                [
                    "ERROR",
                    "not durable from this offset on",
                    "id=orders/0 from=1 end=3",
                ]
            };
            let told = log.lines_with("the log ");
            let says = |part: &&str| told.concat().contains(part);
            assert!(told.len() == 1 && expected.iter().all(says), "{told:?}");
            // The disk error is logged on that line or with the failure to create a successor.
            assert!(!log.lines_with("Input/output error").is_empty());
            machine.fs.clear_faults();
            machine.fs.power_loss(Keep::None);
            assert_eq!(end(&machine.start()).await, kept);
        }
    });
}

#[test]
fn a_deleted_log_stops_retrying_a_failed_sync() {
    // Regression: a failed sync was retried at every interval, although no successor could come.
    block_on(async {
        let machine = Machine {
            sync: SyncPolicy::Every(Duration::from_millis(50)),
            ..Machine::new(1)
        };
        let partition = machine.start();
        assert_eq!(append(&partition, 0, 1).await, Ok(0));
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        partition.local().unwrap().log_now().unwrap().rolls.delete();
        let mut waits = 0;
        while machine.clock.advance_to_next().is_some() {
            waits += 1;
            assert!(waits < 100, "it has no end");
            for _ in 0..200 {
                tokio::task::yield_now().await;
            }
        }
        assert_eq!(machine.fs.faults_left(), 0);
    });
}

#[test]
fn an_append_to_a_deleted_log_is_refused_without_logging_an_error() {
    // Regression: deleting a topic under load logged a misleading `append failed`.
    block_on(async {
        let log = Logged::begin();
        let machine = Machine::new(1);
        let partition = machine.start();
        assert_eq!(append(&partition, 0, 1).await, Ok(0));
        partition.local().unwrap().log_now().unwrap().rolls.delete();
        let refused = append_in_time(&machine, &partition, 1, 1).await;
        assert_eq!(refused, Err(AppendError::Closed));
        assert_eq!(log.lines_with("ERROR"), [] as [&str; 0]);
    });
}

#[test]
fn a_retry_is_deduplicated_after_retention_and_a_restart() {
    // Deduplication then depends on state saved from deleted segments. If it is lost, the retry is
    // stored twice; if it is wrong, the producer gets a fatal sequence error.
    block_on(async {
        let cases = [None].into_iter().chain(Stop::ALL.map(Some));
        for (stop, all) in cases.flat_map(|stop| [(stop, false), (stop, true)]) {
            let machine = Machine {
                segment_bytes: 600,
                ..Machine::new(1)
            };
            let partition = machine.start();
            for n in 0..20 {
                assert_eq!(append(&partition, n, 1).await, Ok(n.cast_unsigned().into()));
            }
            // Another producer keeps writing, so size retention leaves only its segments.
            for n in 0..if all { 0 } else { 20 } {
                let other = partition.submit(new_batch(Some((8, 0, n)), 1)).await;
                other.unwrap().committed().await.unwrap();
            }
            let retention = if all {
                Retention {
                    max_age: Some(Duration::ZERO),
                    ..Retention::default()
                }
            } else {
                Retention {
                    max_bytes: Some(1_200),
                    ..Retention::default()
                }
            };
            // The second check deletes the active segment.
            for _ in 0..2 {
                machine.clock.advance(Duration::from_secs(1));
                partition.retain(retention, true).await;
                pass(&machine.clock, Duration::from_secs(5)).await;
            }
            let reader = partition.reader().await.unwrap();
            let (start, end) = (reader.start_offset(), reader.end_offset());
            assert!(start >= 20 && (start == end) == all, "{start}..{end}");
            match stop {
                None => close(&partition).await,
                Some(stop) => stop.strike(&machine.fs),
            }

            let partition = machine.start();
            let context = format!("{stop:?}, all {all}");
            for n in 15..20_i32 {
                let original = Ok(n.cast_unsigned().into());
                assert_eq!(append(&partition, n, 1).await, original, "{context}");
            }
            assert_eq!(append(&partition, 20, 1).await, Ok(end), "{context}");
        }
    });
}

#[test]
fn reconfigure_changes_the_segment_size_and_age_of_an_open_log() {
    block_on(async {
        let machine = Machine::new(1);
        let partition = machine.start();
        let segments = || partition.reader_now().map_or(0, |r| r.segments().len());
        for (max_segment_bytes, seconds, added) in [
            (1 << 20, 1_000, 1..=1),
            (4_096, 1_000, 6..=10),
            (4 << 20, u64::MAX / 2_000, 0..=1),
            (1 << 20, 5, 3..=5),
        ] {
            partition.reconfigure(&WalConfig {
                max_segment_bytes,
                max_segment_age: Duration::from_secs(seconds),
                ..WalConfig::new(DIR)
            });
            let before = segments();
            for _ in 0..20 {
                in_time(&machine.clock, partition.append(batch(None, 1, 1_000)))
                    .await
                    .unwrap();
                pass(&machine.clock, Duration::from_secs(1)).await;
            }
            let found = segments() - before;
            assert!(added.contains(&found), "{found} not in {added:?}");
        }
    });
}

#[test]
fn reconfigure_raises_the_frame_limit_of_an_open_log() {
    block_on(async {
        let machine = Machine::new(1);
        let first = machine.start();
        let (env, id) = (Arc::clone(&first.local().unwrap().env), first.id().clone());
        first.begin_close(false).closed().await;
        let small = WalConfig {
            max_frame_bytes: 1_000,
            ..env.wal.clone()
        };
        let partition = Partition::start(Arc::clone(&env), id, small, 5);
        let append = || in_time(&machine.clock, partition.append(batch(None, 1, 2_000)));
        assert!(append().await.is_err());
        partition.reconfigure(&env.wal);
        assert_eq!(append().await.unwrap().base_offset, 0);
    });
}

#[test]
fn the_leadership_watch_follows_open_and_close() {
    block_on(async {
        let partition = Machine::new(1).start_in(7);
        let mut watch = partition.clone().watch_leadership();
        assert!(!watch.borrow().is_serving);
        let serving = *watch.wait_for(|l| l.is_serving).await.unwrap();
        assert_eq!((serving.leader, serving.epoch), (Some(1), 7));
        assert!(partition.try_readable().is_ok());
        partition.begin_close(false);
        assert!(watch.has_changed().unwrap() && !watch.borrow().is_serving);
    });
}
