//! Leader epochs across crashes with a sync interval.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::batch::BatchHeader;
use sq_storage::SyncPolicy;

use super::DeleteTo;
use super::tests::{Machine, TestPartition, new_batch};
use crate::testing::{Stop, block_on, in_time, pass};

const INTERVAL: Duration = Duration::from_millis(50);

/// The epoch of each record that a reader saw. An epoch never reuses an offset, so this identifies the records.
struct Reading {
    start: u64,
    epochs: Vec<i32>,
}

impl Reading {
    async fn of(partition: &TestPartition) -> Self {
        let reader = partition.reader().await.unwrap();
        let start = reader.start_offset();
        let (mut next, mut epochs) = (start, Vec::new());
        while next < reader.end_offset() {
            for frame in reader.read(next, 1 << 16).await.unwrap() {
                let header = BatchHeader::parse(&frame.payload.to_bytes()).unwrap();
                assert_eq!(header.leader_epoch.cast_unsigned(), frame.leader_epoch);
                epochs.extend((next..frame.end_offset()).map(|_| header.leader_epoch));
                next = frame.end_offset();
            }
        }
        Self { start, epochs }
    }

    fn end(&self) -> u64 {
        self.start + self.epochs.len() as u64
    }

    fn at(&self, offset: u64) -> Option<i32> {
        let n = offset.checked_sub(self.start)?;
        self.epochs.get(usize::try_from(n).unwrap()).copied()
    }

    /// The first offset whose record differs in `now`, or the end.
    fn first_other(&self, now: &Self) -> u64 {
        let mut both = now.start.max(self.start)..self.end();
        both.find(|offset| self.at(*offset) != now.at(*offset))
            .unwrap_or(self.end())
    }
}

/// Rewinds each reader to the offset that the broker reports. Returns how many records they must discard.
async fn validate(partition: &TestPartition, readings: &[Reading], context: &str) -> u64 {
    let now = Reading::of(partition).await;
    let mut back = 0;
    for reading in readings {
        let Some(last) = reading.epochs.last() else {
            continue;
        };
        let end = partition.end_of_epoch(*last).await.unwrap().unwrap();
        let position = end.offset.min(reading.end());
        assert_eq!(position, reading.first_other(&now), "{context}");
        back += reading.end() - position;
    }
    for (offset, epoch) in (now.start..).zip(&now.epochs) {
        assert_eq!(partition.epoch_at(offset), Some(*epoch), "{context}");
    }
    back
}

async fn run(seed: u64) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed);
    let machine = Machine {
        sync: SyncPolicy::Every(INTERVAL),
        segment_bytes: [600, 2_000, 1 << 20][rng.random_range(0..3)],
        // About half of the runs recover from a recovery point.
        recovery_point_bytes: [300, 64 << 20][rng.random_range(0..2)],
        ..Machine::new(seed)
    };
    let (mut readings, mut back) = (Vec::new(), 0);
    for life in 0..8 {
        let context = format!("seed {seed}, life {life}");
        let partition = machine.start();
        back += validate(&partition, &readings, &context).await;
        for _ in 0..rng.random_range(0..12) {
            let batch = new_batch(None, rng.random_range(1..4));
            let queued = partition.submit(batch).await.unwrap();
            in_time(&machine.clock, queued.committed()).await.unwrap();
            if rng.random_range(0..4) == 0 {
                pass(&machine.clock, INTERVAL).await;
            }
        }
        if rng.random_range(0..6) == 0 {
            let reader = partition.reader().await.unwrap();
            let offset = rng.random_range(reader.start_offset()..=reader.end_offset());
            let deleted = partition.delete_records(DeleteTo::Offset(offset));
            in_time(&machine.clock, deleted).await.unwrap();
        }
        back += validate(&partition, &readings, &context).await;
        readings.push(Reading::of(&partition).await);
        if rng.random_range(0..6) == 0 {
            in_time(&machine.clock, partition.begin_close(false).closed()).await;
        }
        Stop::ALL[rng.random_range(0..Stop::ALL.len())].strike(&machine.fs);
    }
    back
}

#[test]
fn a_reader_rewinds_to_the_first_diverging_record() {
    block_on(async {
        let mut back = 0;
        for seed in 0..sq_sim::test_scale(20, 200) {
            back += run(seed).await;
        }
        assert!(back > 0, "nothing that was read was ever lost");
    });
}

/// Regression: a copy that skipped empty files lost the epoch file. Epochs restarted at 1, and a
/// consumer that had seen a later one waited forever.
#[test]
fn a_log_opens_in_a_higher_epoch_than_its_records() {
    block_on(async {
        let machine = Machine::new(1);
        for (given, expected) in [(15, 15), (1, 1_015), (3, 2_015), (2_016, 2_016)] {
            let partition = machine.start_in(given);
            partition.reader().await.unwrap();
            assert_eq!(partition.leader_epoch(), expected);
            let queued = partition.submit(new_batch(None, 1)).await.unwrap();
            in_time(&machine.clock, queued.committed()).await.unwrap();
            assert_eq!(Reading::of(&partition).await.epochs.last(), Some(&expected));
            Stop::ALL[0].strike(&machine.fs);
        }
    });
}
