//! Appends through the bypass and the queue, mixed with everything else that uses the writer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::batch::{BatchHeader, validate_produced};
use sq_sim::{Effect, Errno, Fault, FileSystem, OpKind, PathPattern};
use sq_storage::WalConfig;
use sq_storage::journal::{Journal, JournalConfig, RunningJournal};
use sq_storage::log::Executor;
use tokio::runtime::Handle;

use super::tests::Machine;
use super::{AppendError, NewBatch, Partition, PendingAppend};
use crate::testing::{DIR, Stop, batch, block_on, in_time, pass};

async fn start(machine: &Machine, leader_epoch: i32) -> (Partition, RunningJournal) {
    let fs = Arc::new(Journal::default().wrap(Arc::new(machine.fs.for_this_process())));
    fs.create_dir_all(DIR.as_ref()).await.unwrap();
    fs.sync_dir("/".as_ref()).await.unwrap();
    let mut config = JournalConfig::new(&WalConfig::new(DIR), Arc::new(machine.clock.clone()));
    (config.direct_files, config.max_bytes) = (0, 1 << 20);
    let journal = fs.start(config, Executor::Runtime(Handle::current())).await;
    let partition = machine.start_on(fs, leader_epoch);
    partition.reader().await.unwrap();
    (partition, journal.unwrap())
}

/// Submits one record of an idempotent producer.
async fn submit(partition: &Partition, sequence: i32, bytes: usize) -> PendingAppend {
    let bytes = batch(Some((9, 0, sequence)), 1, bytes);
    let header = validate_produced(&bytes, 1 << 20, 9).unwrap();
    let batch = NewBatch::new(bytes, &header);
    partition.submit(batch).await.unwrap()
}

/// Appends until the bypass is open. Returns the next sequence number.
async fn warm_up(partition: &Partition) -> i32 {
    for sequence in 0..20 {
        let pending = submit(partition, sequence, 20).await;
        let is_open = pending.is_bypassed();
        pending.committed().await.unwrap();
        if is_open {
            return sequence + 1;
        }
    }
    panic!("no append took the bypass");
}

/// Checks that each record's offset is its sequence number, and returns their count.
async fn stored(partition: &Partition) -> u64 {
    let reader = partition.reader().await.unwrap();
    for offset in 0..reader.end_offset() {
        let frame = reader.read(offset, 1).await.unwrap().remove(0);
        let header = BatchHeader::parse(&bytes::Bytes::from(frame.payload)).unwrap();
        assert_eq!(header.base_offset, offset.cast_signed());
        assert_eq!(i64::from(header.base_sequence), header.base_offset);
    }
    reader.end_offset()
}

#[test]
fn appends_keep_their_order_between_the_bypass_and_the_queue() {
    let mut counts = [0; 2];
    for seed in 0..sq_sim::test_scale(12, 600) {
        block_on(async {
            let (mut machine, mut rng) = (Machine::new(seed), StdRng::seed_from_u64(seed));
            machine.segment_bytes = 256 << 10;
            let (partition, _journal) = start(&machine, 1).await;
            let (mut next, mut waiting) = (0, VecDeque::<(i32, PendingAppend)>::new());
            while next < 300 || !waiting.is_empty() {
                match rng.random_range(0..40) {
                    0 => pass(&machine.clock, Duration::from_millis(700)).await,
                    // A retry of a batch that is in flight or stored.
                    1 if next > 0 => {
                        waiting.push_back((next - 1, submit(&partition, next - 1, 20).await));
                    }
                    2..8 => tokio::task::yield_now().await,
                    kind @ 8..22 if next < 300 => {
                        let is_large = kind == 8 && rng.random();
                        let bytes = if is_large { 70_000 } else { 200 };
                        let pending = submit(&partition, next, bytes).await;
                        counts[usize::from(pending.is_bypassed())] += 1;
                        waiting.push_back((next, pending));
                        next += 1;
                    }
                    _ => {
                        if let Some((sequence, pending)) = waiting.pop_front() {
                            let done = in_time(&machine.clock, pending.committed()).await;
                            assert_eq!(
                                done.unwrap().base_offset,
                                u64::from(sequence.cast_unsigned())
                            );
                        }
                    }
                }
            }
            assert_eq!(stored(&partition).await, 300);
            Stop::ALL[rng.random_range(0..Stop::ALL.len())].strike(&machine.fs);
            assert_eq!(stored(&start(&machine, 2).await.0).await, 300);
        });
    }
    assert!(counts.iter().all(|count| *count > 500), "{counts:?}");
}

#[test]
fn a_batch_out_of_sequence_is_refused_as_in_the_queue() {
    block_on(async {
        let (partition, _journal) = start(&Machine::new(1), 1).await;
        let next = warm_up(&partition).await;
        let first = submit(&partition, next, 20).await;
        let skipping = submit(&partition, next + 2, 20).await;
        assert!(first.is_bypassed());
        first.committed().await.unwrap();
        let error = skipping.committed().await.unwrap_err();
        assert!(matches!(error, AppendError::OutOfOrder { .. }), "{error}");
        assert_eq!(stored(&partition).await, u64::from(next.unsigned_abs()) + 1);
    });
}

#[test]
fn a_failed_commit_is_settled_without_a_further_append() {
    for is_disk_broken in [false, true] {
        block_on(async {
            let machine = Machine::new(1);
            let (partition, _journal) = start(&machine, 1).await;
            let next = warm_up(&partition).await;
            let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
            machine.fs.inject(if is_disk_broken {
                fault.always()
            } else {
                fault.path(PathPattern::Under("/data/@journal".into()))
            });
            let pending = submit(&partition, next, 20).await;
            assert!(pending.is_bypassed());
            assert_eq!(pending.committed().await.is_err(), is_disk_broken);
            let end = u64::from(next.unsigned_abs());
            assert_eq!(stored(&partition).await, end + u64::from(!is_disk_broken));
            machine.fs.clear_faults();
            pass(&machine.clock, Duration::from_secs(10)).await;
            // The retry is stored once.
            for sequence in [next, next + 1] {
                let pending = submit(&partition, sequence, 20).await;
                in_time(&machine.clock, pending.committed()).await.unwrap();
            }
            Stop::Process.strike(&machine.fs);
            assert_eq!(stored(&start(&machine, 2).await.0).await, end + 2);
        });
    }
}

#[test]
fn a_close_waits_for_the_appends_in_flight() {
    block_on(async {
        let machine = Machine::new(1);
        let (partition, _journal) = start(&machine, 1).await;
        let next = warm_up(&partition).await;
        let pending = submit(&partition, next, 20).await;
        assert!(pending.is_bypassed());
        assert!(partition.begin_close(false).closed().await);
        let end = pending.committed().await.unwrap().base_offset + 1;
        machine.fs.power_loss(sq_sim::Keep::None);
        assert_eq!(stored(&start(&machine, 2).await.0).await, end);
    });
}
