//! Advances the log start offset, for retention and `DeleteRecords`.
//!
//! Both run on the writer, after queued appends. Segment files are deleted in the background.

use std::sync::Arc;

use sq_storage::Retention;
use sq_storage::log::LogWriter as _;

use super::LocalPartition;
use super::append::Appender;
use super::writer::PartitionHead;
use crate::partition::{DeleteError, DeleteTo, Unavailable};

impl LocalPartition {
    pub(crate) async fn delete_records(
        &self,
        to: DeleteTo,
        cause: &'static str,
    ) -> Result<u64, DeleteError> {
        let open = self.log().await?;
        let guard = Arc::clone(&self.deleting).lock_owned().await;
        let deleted = open.log.with_writer(move |head, appender| {
            Box::pin(async move {
                let _guard = guard;
                delete(
                    head.as_mut().ok_or(Unavailable::Closed)?,
                    appender,
                    to,
                    cause,
                )
                .await
            })
        });
        deleted.await.map_err(|_| Unavailable::Closed)?
    }

    pub(crate) async fn retain(&self, retention: Retention, may_roll: bool) {
        // An emptied log is not skipped: it may have recycled files to expire.
        let Some(open) = self.log_now().ok().filter(|o| o.reader.end_offset() > 0) else {
            return;
        };
        let guard = Arc::clone(&self.deleting).lock_owned().await;
        let retained = open.log.with_writer(move |head, appender| {
            Box::pin(async move {
                let _guard = guard;
                let Some(head) = head else { return };
                let before = appender.reader.start_offset();
                appender.resume_writes(head.writer_mut());
                if let Err(error) = head.apply_retention(&retention, may_roll).await {
                    tracing::warn!(id = %appender.id, %error, "retention failed; the next check retries");
                }
                clean_up(head, appender, before, "retention");
            })
        });
        // An error means that the log was closed first.
        let _ = retained.await;
    }

    /// The end of the segments that [`retain`](Self::retain) would delete if the log began at `start`.
    pub(crate) async fn expired_from(
        &self,
        retention: Retention,
        start: u64,
    ) -> Result<u64, Unavailable> {
        let open = self.log_now()?;
        let guard = Arc::clone(&self.deleting).lock_owned().await;
        let expiry = open.log.with_writer(move |head, _| {
            Box::pin(async move {
                let _guard = guard;
                head.as_mut()?
                    .writer_mut()
                    .expiry_from(&retention, Some(start))
                    .await
            })
        });
        let expiry = expiry.await.map_err(|_| Unavailable::Closed)?;
        Ok(expiry.map_or(0, |expiry| expiry.purge_to))
    }

    /// Deletes the files that are kept for recycling. `finishes_roll` also completes a requested roll.
    pub(crate) async fn discard_spares(&self, finishes_roll: bool) -> Result<(), Unavailable> {
        let open = self.log_now()?;
        let guard = Arc::clone(&self.deleting).lock_owned().await;
        let discarded = open.log.with_writer(move |head, appender| {
            Box::pin(async move {
                let _guard = guard;
                let Some(head) = head else { return };
                head.writer().removal().discard_spares();
                if finishes_roll {
                    head.finish_roll().await;
                }
                clean_up(head, appender, appender.reader.start_offset(), "purge");
            })
        });
        discarded.await.map_err(|_| Unavailable::Closed)
    }

    /// Waits for a queued deletion whose caller has gone.
    pub(crate) async fn finish_deleting(&self) {
        drop(self.deleting.lock().await);
    }

    pub(crate) fn is_emptied(&self) -> bool {
        self.log_now().is_ok_and(|open| {
            let is_empty = open.reader.start_offset() == open.reader.end_offset();
            is_empty && !open.reader.segments().is_empty() && !open.rolls.is_ending()
        })
    }
}

async fn delete(
    head: &mut PartitionHead,
    appender: &mut Appender,
    to: DeleteTo,
    cause: &str,
) -> Result<u64, DeleteError> {
    let offset = to.within(appender.reader.end_offset())?;
    let before = appender.reader.start_offset();
    appender.resume_writes(head.writer_mut());
    // If a failed sync affects the deleted range, `advance_start` fails too.
    let _ = head.sync().await;
    let deleted = head.writer_mut().advance_start(offset).await;
    clean_up(head, appender, before, cause);
    if let Err(error) = deleted {
        tracing::error!(id = %appender.id, offset, %error, "records could not be deleted");
        return Err(DeleteError::Storage(error.to_string().into()));
    }
    Ok(appender.reader.start_offset())
}

/// Logs a start offset that has moved from `before`, and schedules file deletion.
fn clean_up(head: &mut PartitionHead, appender: &Appender, before: u64, cause: &str) {
    let start = appender.reader.start_offset();
    if start != before {
        tracing::info!(id = %appender.id, before, start, cause, "log start offset advanced");
    }
    appender.tasks.schedule_maintenance(head.writer_mut());
    appender.tasks.schedule_removal();
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use sq_sim::{Effect, Errno, Fault, Keep, OpKind, PathPattern, SyncFailure};
    use sq_storage::{Retention, SyncPolicy};

    use super::*;
    use crate::partition::tests::{Machine, TestPartition, new_batch};
    use crate::testing::{block_on, in_time, pass};

    /// Appends up to `batches` one-record batches and returns how many succeeded.
    async fn append(machine: &Machine, partition: &TestPartition, batches: u64) -> u64 {
        for n in 0..batches {
            let pending = partition.submit(new_batch(None, 1)).await.unwrap();
            if in_time(&machine.clock, pending.committed()).await.is_err() {
                return n;
            }
        }
        batches
    }

    async fn delete(
        machine: &Machine,
        partition: &TestPartition,
        to: DeleteTo,
    ) -> Result<u64, DeleteError> {
        in_time(&machine.clock, partition.delete_records(to)).await
    }

    async fn offsets(partition: &TestPartition) -> (u64, u64) {
        let reader = partition.reader().await.unwrap();
        (reader.start_offset(), reader.end_offset())
    }

    /// Fails all segment writes and creations.
    fn refuse_appends(machine: &Machine) {
        let refuse = |kind| {
            Fault::new(Effect::Fail(Errno::NoSpace))
                .on(&[kind])
                .always()
        };
        machine
            .fs
            .inject(refuse(OpKind::WriteAt).path_ends_with(".wal"));
        let prepared = PathPattern::Contains(".prepared".to_owned());
        machine.fs.inject(refuse(OpKind::CreateNew).path(prepared));
    }

    #[test]
    fn records_can_be_deleted_while_appends_fail() {
        // Deleting records is how a full disk is freed.
        block_on(async {
            let machine = Machine::new(1);
            let partition = machine.start();
            assert_eq!(append(&machine, &partition, 3).await, 3);
            refuse_appends(&machine);
            for _ in 0..4 {
                assert_eq!(append(&machine, &partition, 1).await, 0);
            }
            assert_eq!(
                delete(&machine, &partition, DeleteTo::Offset(2)).await,
                Ok(2)
            );
            assert_eq!(delete(&machine, &partition, DeleteTo::End).await, Ok(3));
            assert_eq!(offsets(&partition).await, (3, 3));
            machine.fs.clear_faults();
            pass(&machine.clock, Duration::from_mins(10)).await;
            assert_eq!(append(&machine, &partition, 2).await, 2);
            machine.fs.power_loss(Keep::None);
            assert_eq!(offsets(&machine.start()).await, (3, 5));
        });
    }

    #[test]
    fn a_deletion_that_fails_to_sync_is_completed_by_the_next() {
        block_on(async {
            for kind in [OpKind::SyncAll, OpKind::Rename, OpKind::SyncDir] {
                let machine = Machine::new(1);
                let partition = machine.start();
                append(&machine, &partition, 3).await;
                pass(&machine.clock, Duration::from_secs(1)).await;
                let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[kind]);
                machine.fs.inject(fault.always());
                for _ in 0..2 {
                    let refused = delete(&machine, &partition, DeleteTo::Offset(2)).await;
                    assert!(
                        matches!(refused, Err(DeleteError::Storage(_))),
                        "{refused:?}"
                    );
                }
                machine.fs.clear_faults();
                // Only a durable start offset is reported.
                assert_eq!(
                    delete(&machine, &partition, DeleteTo::Offset(1)).await,
                    Ok(2)
                );
                machine.fs.power_loss(Keep::None);
                assert_eq!(offsets(&machine.start()).await, (2, 3), "{kind:?}");
            }
        });
    }

    #[test]
    fn unsynced_records_are_synced_before_a_deletion() {
        // After a failed sync, the records are rewritten at the same offsets in the next segment.
        block_on(async {
            for model in SyncFailure::ALL {
                let machine = Machine {
                    sync: SyncPolicy::Every(Duration::from_mins(1)),
                    ..Machine::new(1)
                };
                let partition = machine.start();
                append(&machine, &partition, 4).await;
                let fault = Fault::new(Effect::FailSync(model)).on(&[OpKind::SyncData]);
                machine.fs.inject(fault.path_ends_with(".wal"));
                assert_eq!(
                    delete(&machine, &partition, DeleteTo::Offset(3)).await,
                    Ok(3)
                );
                machine.fs.power_loss(Keep::None);
                let partition = machine.start();
                assert_eq!(offsets(&partition).await, (3, 4), "{model:?}");
                assert_eq!(append(&machine, &partition, 1).await, 1);
            }
        });
    }

    #[test]
    fn synced_records_can_be_deleted_while_later_ones_cannot_sync() {
        // Regression: deletion waited for later records to sync, which on a full disk needed the
        // space that it would free.
        block_on(async {
            let machine = Machine {
                sync: SyncPolicy::Every(Duration::from_mins(1)),
                ..Machine::new(4)
            };
            let partition = machine.start();
            append(&machine, &partition, 2).await;
            pass(&machine.clock, Duration::from_mins(2)).await;
            append(&machine, &partition, 2).await;
            let lost = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            machine.fs.inject(lost.path_ends_with(".wal").always());
            refuse_appends(&machine);
            assert_eq!(
                delete(&machine, &partition, DeleteTo::Offset(1)).await,
                Ok(1)
            );
            let refused = delete(&machine, &partition, DeleteTo::Offset(3)).await;
            assert!(
                matches!(refused, Err(DeleteError::Storage(_))),
                "{refused:?}"
            );
        });
    }

    #[test]
    fn deleting_all_records_does_not_roll_the_active_segment() {
        block_on(async {
            let machine = Machine::new(1);
            let partition = machine.start();
            for end in 1..=5 {
                append(&machine, &partition, 1).await;
                let before = machine.clock.elapsed();
                assert_eq!(delete(&machine, &partition, DeleteTo::End).await, Ok(end));
                assert_eq!(machine.clock.elapsed(), before);
            }
            assert!(partition.rolls().await.unwrap().is_empty());
            let segments = partition.reader().await.unwrap().segments();
            assert_eq!(segments.len(), 1);
        });
    }

    /// A partition that has rolled a few times.
    async fn rolled(machine: &Machine) -> TestPartition {
        let partition = machine.start();
        for _ in 0..40 {
            append(machine, &partition, 5).await;
            pass(&machine.clock, Duration::from_secs(1)).await;
        }
        partition
    }

    /// The number of files kept for recycling.
    fn spares(machine: &Machine) -> usize {
        let files = machine.fs.files().into_iter();
        let is_spare = |path: &PathBuf| path.extension().is_some_and(|e| e == "spare");
        files.filter(is_spare).count()
    }

    #[test]
    fn a_full_disk_frees_recycled_segment_files() {
        // Regression: only the next retention check freed the file, after five minutes of rejected appends.
        block_on(async {
            let machine = Machine {
                segment_bytes: 6_000,
                ..Machine::new(1)
            };
            let partition = rolled(&machine).await;
            let end = offsets(&partition).await.1;
            assert_eq!(
                delete(&machine, &partition, DeleteTo::Offset(end)).await,
                Ok(end)
            );
            pass(&machine.clock, Duration::from_secs(1)).await;
            assert!(spares(&machine) > 0);
            machine.fs.set_free_space(Some(0));
            while append(&machine, &partition, 1).await == 1 {}
            pass(&machine.clock, Duration::from_secs(1)).await;
            assert_eq!(spares(&machine), 0);
        });
    }

    #[test]
    fn retention_frees_the_recycled_files_of_an_empty_log() {
        // Regression: retention skipped a log without segments.
        block_on(async {
            let machine = Machine {
                segment_bytes: 6_000,
                ..Machine::new(2)
            };
            let partition = rolled(&machine).await;
            let nothing = Retention {
                max_bytes: None,
                max_age: Some(Duration::from_secs(1)),
            };
            // The first check seals the active segment and the second deletes it.
            for _ in 0..2 {
                machine.clock.advance(Duration::from_mins(2));
                partition.retain(nothing, true).await;
                pass(&machine.clock, Duration::from_secs(1)).await;
            }
            let open = partition.reader_now().unwrap();
            assert!(open.segments().is_empty(), "{:?}", open.segments());
            let kept = spares(&machine);
            machine.clock.advance(Duration::from_mins(11));
            partition.retain(nothing, true).await;
            pass(&machine.clock, Duration::from_secs(1)).await;
            assert_eq!((kept > 0, spares(&machine)), (true, 0));
        });
    }

    #[test]
    fn retention_removes_a_segment_whose_records_were_all_deleted() {
        // Regression: the segment was kept until its records would have expired, even on a full disk.
        block_on(async {
            let machine = Machine::new(3);
            let partition = machine.start();
            append(&machine, &partition, 5).await;
            assert_eq!(delete(&machine, &partition, DeleteTo::End).await, Ok(5));
            for _ in 0..2 {
                partition.retain(Retention::default(), true).await;
                pass(&machine.clock, Duration::from_secs(1)).await;
            }
            let reader = partition.reader_now().unwrap();
            assert!(reader.segments().is_empty(), "{:?}", reader.segments());
            assert_eq!(append(&machine, &partition, 5).await, 5);
        });
    }

    #[test]
    fn delete_records_fails_once_the_partition_is_closed() {
        block_on(async {
            let machine = Machine::new(1);
            let partition = machine.start();
            append(&machine, &partition, 2).await;
            let deleted = partition.delete_records(DeleteTo::Offset(1));
            let closing = async { partition.begin_close(false).closed().await };
            let (deleted, _) = tokio::join!(deleted, closing);
            assert_eq!(deleted, Ok(1), "it was queued before");
            let closed = Err(DeleteError::Unavailable(Unavailable::Closed));
            assert_eq!(partition.delete_records(DeleteTo::End).await, closed);
            assert_eq!(offsets(&machine.start()).await, (1, 2));
        });
    }
}
