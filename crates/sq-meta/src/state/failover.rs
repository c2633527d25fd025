//! Epoch changes and leader election. See [`crate::failover`] for the recovery decision.

use super::{MetaState, Partition, SealedSegment};
use crate::ids::{BrokerId, PartitionId};
use crate::state::command::{Ends, NewSegment};
use crate::state::outcome::{Outcome, Rejection};

/// Kafka carries epochs as signed 32-bit numbers.
pub(super) const MAX_EPOCH: u32 = i32::MAX as u32;

impl MetaState {
    pub(super) fn nominate(
        &mut self,
        id: PartitionId,
        expected_epoch: u32,
        candidate: BrokerId,
    ) -> Result<Outcome, Rejection> {
        let partition = self.known(id)?;
        let is_retry = expected_epoch.checked_add(1) == Some(partition.epoch)
            && !partition.elected
            && partition.leader == candidate;
        if is_retry {
            return Ok(partition.failover_begun());
        }
        partition.check_epoch(expected_epoch)?;
        self.check_broker(candidate)?;
        self.begin_failover(id, Some(candidate))
    }

    pub(super) fn raise_epoch(&mut self, id: PartitionId, epoch: u32) -> Result<(), Rejection> {
        if epoch > MAX_EPOCH {
            return Err(Rejection::EpochsExhausted(MAX_EPOCH));
        }
        if epoch > self.known(id)?.epoch {
            self.change(id, |p| {
                p.epoch = epoch;
                if p.elected {
                    for segment in p.prepared.iter_mut().chain([&mut p.active.segment]) {
                        segment.writer_epoch = epoch;
                    }
                }
            });
        }
        Ok(())
    }

    pub(super) fn begin_failover(
        &mut self,
        id: PartitionId,
        candidate: Option<BrokerId>,
    ) -> Result<Outcome, Rejection> {
        let partition = self.known(id)?;
        if partition.epoch >= MAX_EPOCH {
            return Err(Rejection::EpochsExhausted(partition.epoch));
        }
        self.change(id, |p| {
            p.epoch += 1;
            p.elected = false;
            p.leader = candidate.unwrap_or(p.leader);
        });
        Ok(self.known(id)?.failover_begun())
    }

    pub(super) fn elect_leader(
        &mut self,
        id: PartitionId,
        epoch: u32,
        leader: BrokerId,
        ends: Ends,
        new: &NewSegment,
    ) -> Result<Outcome, Rejection> {
        let partition = self.known(id)?;
        partition.check_epoch(epoch)?;
        if partition.elected {
            return Err(Rejection::AlreadyElected {
                epoch,
                leader: partition.leader,
                segment: partition.active.segment.id,
            });
        }
        partition.check_ends(ends)?;
        if partition.find(new.id).is_some() {
            return Err(Rejection::SegmentIdTaken(new.id));
        }
        self.check_placement(new, leader)?;
        let base = self.change(id, |p| p.elect(leader, ends, new));
        Ok(Outcome::Elected {
            base: base.unwrap_or_default(),
        })
    }
}

impl Partition {
    fn failover_begun(&self) -> Outcome {
        Outcome::FailoverBegun {
            epoch: self.epoch,
            active: self.active.clone(),
            successor: self.prepared.clone(),
        }
    }

    /// Checks that the ends continue the chain. Data loss cannot be detected here.
    fn check_ends(&self, ends: Ends) -> Result<(), Rejection> {
        let (base, end) = (self.active.base, ends.active_end);
        if end < base || end > i64::MAX.unsigned_abs() {
            return Err(Rejection::Offsets { base, end });
        }
        match (ends.successor, &self.prepared) {
            (None, _) => Ok(()),
            (Some(kept), Some(_))
                if kept.base == end
                    && kept.base <= kept.end
                    && kept.end <= i64::MAX.unsigned_abs() =>
            {
                Ok(())
            }
            (Some(kept), _) => Err(Rejection::Offsets {
                base: kept.base,
                end: kept.end,
            }),
        }
    }

    /// Seals the open segments of earlier epochs and starts the new segment at their end.
    fn elect(&mut self, leader: BrokerId, ends: Ends, new: &NewSegment) -> u64 {
        let base = ends.end();
        let successor = self.prepared.take();
        let active = self.begin(self.successor(new, None), base);
        let mut last = active.segment.predecessor;
        let active = SealedSegment {
            end: ends.active_end,
            ..active
        };
        let kept = ends.successor.zip(successor);
        let kept = kept.map(|(kept, segment)| SealedSegment {
            segment,
            base: kept.base,
            end: kept.end,
        });
        let ended = [Some(active), kept].into_iter().flatten();
        for mut ended in ended.filter(|s| s.base < s.end) {
            // The predecessor may have been dropped as empty.
            ended.segment.predecessor = last;
            last = Some(ended.segment.id);
            self.sealed.push_back(ended);
        }
        self.active.segment.predecessor = last;
        self.leader = leader;
        self.elected = true;
        base
    }
}
