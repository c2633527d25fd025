//! Appends that arrive before the log is open.

use std::path::PathBuf;
use std::time::Duration;

use sq_sim::{Effect, Errno, Fault, FileSystem, OpKind};
use sq_storage::ReadError;

use super::AppendError;
use super::tests::{Machine, TestPartition, new_batch};
use crate::testing::{Logged, block_on, in_time, pass};

#[test]
fn a_pipeline_does_not_skip_a_batch_refused_before_the_log_opened() {
    // Regression: an unknown producer may start at any sequence, so the second batch was stored and
    // the first one's retry was out of order.
    block_on(async {
        let late = Duration::from_secs(10);
        for effect in [Effect::Delay(late..=late), Effect::Fail(Errno::Io)] {
            let is_late = matches!(effect, Effect::Delay(_));
            let machine = Machine::new(1);
            machine.fs.inject(Fault::new(effect).on(&[OpKind::ListDir]));
            let partition = machine.start();
            let append = async |first| {
                let batch = new_batch(Some((9, 0, first)), 5);
                let appended = async { partition.submit(batch).await?.committed().await };
                let appended = in_time(&machine.clock, appended).await;
                appended.map(|done| done.base_offset)
            };
            match append(0).await {
                Err(AppendError::Opening) if is_late => {}
                Err(AppendError::Unavailable(_)) if !is_late => {}
                other => panic!("{other:?}"),
            }
            pass(&machine.clock, 2 * late).await;
            let (found, expected) = (5, 0);
            let skipped = AppendError::OutOfOrder { found, expected };
            assert_eq!(append(5).await, Err(skipped));
            assert_eq!(append(0).await, Ok(0));
            assert_eq!(append(5).await, Ok(5));
        }
    });
}

#[test]
fn a_missing_segment_logs_a_hint_and_accept_data_loss_recovers() {
    // Regression: the log kept reporting the missing file without saying how to recover the rest.
    block_on(async {
        let log = Logged::begin();
        let machine = Machine {
            segment_bytes: 600,
            ..Machine::new(1)
        };
        let partition = machine.start();
        let append = async |partition: &TestPartition, n| {
            let batch = new_batch(Some((9, 0, n)), 1);
            let appended = async { partition.submit(batch).await?.committed().await };
            let appended = in_time(&machine.clock, appended).await;
            appended.map(|done| done.base_offset)
        };
        for n in 0..20 {
            append(&partition, n).await.unwrap();
        }
        let segments = partition.reader_now().unwrap().segments();
        let (lost, next) = (segments[1].base_offset, segments[2].base_offset);
        in_time(&machine.clock, partition.begin_close(false).closed()).await;
        let is_lost = |path: &PathBuf| path.to_string_lossy().contains(&format!("{lost:020}.wal"));
        let file = machine.fs.files().into_iter().find(is_lost).unwrap();
        machine.fs.remove_file(&file).await.unwrap();

        let partition = machine.start();
        pass(&machine.clock, Duration::from_secs(30)).await;
        assert!(partition.is_unavailable());
        assert!(log.lines_with("is missing; it held").len() > 2);
        assert_eq!(log.lines_with("sq topic recover --all").len(), 1);
        machine
            .fs
            .write_file(file.with_file_name("accept-data-loss"), Vec::new())
            .unwrap();
        pass(&machine.clock, Duration::from_mins(1)).await;
        assert_eq!(log.lines_with("acknowledged records are damaged").len(), 1);
        let reader = partition.reader_now().unwrap();
        for offset in 0..20 {
            let read = reader.read(offset, 1).await;
            if (lost..next).contains(&offset) {
                assert!(matches!(read, Err(ReadError::Damaged(_))), "{read:?}");
            } else {
                assert_eq!(read.unwrap()[0].base_offset, offset);
            }
        }
        assert_eq!(append(&partition, 20).await, Ok(20));
    });
}
