//! Turns a survivor's metadata into that of a cluster without its lost brokers.
//!
//! The lost quorum may have committed more than the survivor has seen, and may even still run. So
//! every counter skips far more than that can have used.

use std::collections::BTreeSet;

use super::failover::MAX_EPOCH;
use super::lineage::{Lineage, Recovery, SKIPPED_REVISIONS};
use super::{MemberState, MetaState};
use crate::ids::{BrokerId, MAX_BROKER_ID, PartitionId};
use crate::state::change::PLACEMENT_LEVEL;
use crate::state::outcome::Rejection;

const SKIPPED_EPOCHS: u32 = 1 << 20;
const SKIPPED_BROKER_IDS: u32 = 100;
/// For producer ids that are ahead of the clock. Each start of a broker then skips about 2^41.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 46;

impl MetaState {
    /// The state after a recovery on broker `source` at the wall clock time `now_ms`. It removes the
    /// `lost` members and starts a failover of every partition.
    ///
    /// # Errors
    /// `source` is lost or no current member, a lost broker is unknown, or the epochs are used up.
    pub fn recovered(
        &self,
        source: BrokerId,
        lost: &BTreeSet<BrokerId>,
        now_ms: u64,
    ) -> Result<Self, Rejection> {
        self.recovered_after(self, source, lost, now_ms)
    }

    /// Like [`recovered`](Self::recovered), for a state that an earlier recovery replaced with
    /// `latest`. The counters skip those of both.
    ///
    /// # Errors
    /// As for `recovered`.
    pub fn recovered_after(
        &self,
        latest: &Self,
        source: BrokerId,
        lost: &BTreeSet<BrokerId>,
        now_ms: u64,
    ) -> Result<Self, Rejection> {
        let mut state = self.clone();
        if lost.contains(&source) {
            return Err(Rejection::LastMember(source));
        }
        state.check_broker(source)?;
        if state
            .members()
            .all(|m| lost.contains(&m.id) || m.state != MemberState::Active)
        {
            state.set_member_state(source, MemberState::Active, false)?;
        }
        for broker in lost {
            state.set_member_state(*broker, MemberState::Removed, true)?;
        }
        let next_broker_id = self.next_broker_id().max(latest.next_broker_id());
        let first_broker_id = next_broker_id.0.saturating_add(SKIPPED_BROKER_IDS);
        if first_broker_id > MAX_BROKER_ID {
            return Err(Rejection::BrokerId(first_broker_id));
        }
        let first_epoch = state.fail_over_all(source, latest.highest_epoch())?;
        let members = state.members.keys().copied();
        let recovery = Recovery {
            number: latest.lineage.recoveries().saturating_add(1),
            source,
            first_epoch,
            first_broker_id: BrokerId(first_broker_id),
            survivors: members.filter(|id| !state.is_removed(*id)).collect(),
        };
        let own = (BrokerId(first_broker_id - 1), self.revision);
        state.lineage = Lineage {
            marks: self.recovered_revisions().chain([own]).collect(),
            recovery: Some(recovery),
        };
        state.features.level = self.features.level.max(PLACEMENT_LEVEL);
        // Brokers number producers from their start time in microseconds.
        let by_clock = i64::try_from(now_ms).unwrap_or(0).saturating_mul(1000);
        state.next_producer_id = match self.next_producer_id.max(latest.next_producer_id) {
            next if next < by_clock => by_clock,
            next => next.saturating_add(SKIPPED_PRODUCER_IDS),
        };
        let revision = state.revision.max(latest.revision);
        state.revision = revision.saturating_add(SKIPPED_REVISIONS);
        Ok(state)
    }

    /// Moves all partitions, present and future, to one new epoch above `used` and returns it.
    fn fail_over_all(&mut self, source: BrokerId, used: u32) -> Result<u32, Rejection> {
        let (highest, mut candidates) = (self.highest_epoch().max(used), Vec::new());
        for topic in self.topics.values() {
            for (chain, partition) in topic.partitions.iter().zip(0..) {
                let replicas = chain.active.segment.replicas.iter();
                let survivors = replicas.filter(|id| !self.is_removed(*id));
                // The source starts first.
                let candidate = survivors.min_by_key(|id| *id != source);
                let id = PartitionId {
                    topic: topic.id,
                    partition,
                };
                candidates.push((id, candidate.unwrap_or(chain.leader)));
            }
        }
        let epoch = highest.saturating_add(SKIPPED_EPOCHS);
        if epoch >= MAX_EPOCH {
            return Err(Rejection::EpochsExhausted(highest));
        }
        self.features.first_epoch = epoch;
        for (id, candidate) in candidates {
            self.change(id, |chain| {
                (chain.epoch, chain.elected, chain.leader) = (epoch, false, candidate);
            });
        }
        Ok(epoch)
    }
}
