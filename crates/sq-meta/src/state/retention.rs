//! Log start offset changes.

use super::{MetaState, Partition, SealedSegment};
use crate::ids::PartitionId;
use crate::state::outcome::{Outcome, Rejection};

impl MetaState {
    pub(super) fn set_log_start(
        &mut self,
        id: PartitionId,
        epoch: u32,
        log_start: u64,
    ) -> Result<Outcome, Rejection> {
        let partition = self.led(id, epoch)?;
        if log_start > i64::MAX.unsigned_abs() {
            return Err(Rejection::Offsets {
                base: partition.log_start,
                end: log_start,
            });
        }
        let log_start = log_start.max(partition.log_start);
        let count = partition.sealed.partition_point(|s| s.end <= log_start);
        let mut dropped = Vec::new();
        if count > 0 || log_start > partition.log_start {
            self.change(id, |p| {
                p.log_start = log_start;
                dropped.extend(p.sealed.drain(..count));
            });
        }
        Ok(Outcome::LogStart { log_start, dropped })
    }

    pub(super) fn advance_log_start(
        &mut self,
        id: PartitionId,
        epoch: u32,
        log_start: u64,
    ) -> Result<Outcome, Rejection> {
        let partition = self.led(id, epoch)?;
        let active_base = partition.active.base;
        if log_start > active_base {
            return Err(Rejection::LogStart {
                log_start,
                active_base,
            });
        }
        if log_start <= partition.log_start {
            return Ok(Outcome::LogStart {
                log_start: partition.log_start,
                dropped: Vec::new(),
            });
        }
        let dropped = self.change(id, |p| p.drop_before(log_start));
        Ok(Outcome::LogStart {
            log_start,
            dropped: dropped.unwrap_or_default(),
        })
    }
}

impl Partition {
    fn drop_before(&mut self, log_start: u64) -> Vec<SealedSegment> {
        self.log_start = log_start;
        let gone = self.sealed.partition_point(|s| s.end <= log_start);
        self.sealed.drain(..gone).collect()
    }
}
