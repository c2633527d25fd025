//! Lets a broker read a log that another one leads.
//!
//! 1. The **leader** describes what is committed: the high watermark, and its open segments, which
//!    can be one switch ahead of the metadata.
//! 2. The **follower** gets a handle that reads by this description, and by its own metadata below it.
//!
//! Invariant: the follower reads only committed offsets, and only in the description's epoch.

use std::sync::Arc;
use std::time::Duration;

use sq_meta::{BrokerId, MetaState, Partition, ReplicaSet, SegmentId};
use sq_sim::task::timeout;

use super::ReplicatedLog;
use super::api::{Role, Status};
use super::shared::View;
use crate::model::committed::CommittedLog;
use crate::model::health::Condition;
use crate::model::segment::{Location, SegmentKey};

/// How long a read waits to hear of a seal that the leader has applied.
const SEAL_WAIT: Duration = Duration::from_secs(2);

impl ReplicatedLog {
    /// `None` unless this broker leads.
    pub fn committed(&self) -> Option<CommittedLog> {
        let view = self.shared.view.borrow().clone();
        let leads = view.status.role == Role::Leader && self.status().role == Role::Leader;
        leads.then(|| view.committed())
    }

    /// A handle that reads what the leader has described. `None` unless that is of the current epoch.
    pub fn following(&self, committed: &Arc<CommittedLog>) -> Option<Self> {
        self.chain_in(committed)?;
        Some(Self {
            followed: Some(Arc::clone(committed)),
            ..self.clone()
        })
    }

    /// A broker in `rack` that holds the active segment and is fit to serve consumers.
    pub fn replica_in_rack(&self, rack: &str) -> Option<BrokerId> {
        let context = &self.shared.context;
        let (state, health) = (context.cluster.applied(), context.health());
        let active = &state.partition(self.shared.id)?.active.segment;
        active.replicas.iter().find(|id| {
            let is_fit = matches!(
                health.of(*id),
                Condition::Healthy | Condition::Draining | Condition::Full
            );
            let is_in_rack = state.broker(*id).and_then(|b| b.rack.as_deref()) == Some(rack);
            is_in_rack && is_fit && !health.is_slow(*id)
        })
    }

    /// The leader, if it is another broker that is alive, and this broker's metadata is current.
    pub fn other_leader(&self) -> Option<BrokerId> {
        let (context, leader) = (&self.shared.context, self.shared.chain()?.leader);
        let is_other = leader != context.cluster.id() && context.health().is_alive(leader);
        (is_other && context.cluster.has_read_lease()).then_some(leader)
    }

    /// Whether a read at `offset` needs a broker in another rack.
    pub fn is_in_other_rack(&self, offset: u64) -> bool {
        let (me, health) = (
            self.shared.context.cluster.id(),
            self.shared.context.health(),
        );
        let is_near = |id| health.is_alive(id) && health.racks.between(me, id).is_none();
        self.replicas_at(offset)
            .is_some_and(|replicas| !replicas.iter().any(is_near))
    }
}

impl ReplicatedLog {
    /// The chain, if this broker's metadata is current and in the description's epoch.
    pub(super) fn chain_in(&self, committed: &CommittedLog) -> Option<Arc<Partition>> {
        let has_lease = self.shared.context.cluster.has_read_lease();
        let chain = self.shared.chain()?;
        (has_lease && chain.epoch == committed.epoch).then_some(chain)
    }

    /// The log start is this broker's own, because it must agree with the archive that this broker knows.
    pub(super) fn followed_status(&self, committed: &CommittedLog) -> Status {
        Status {
            log_start: self.shared.chain().map_or(0, |chain| chain.log_start),
            high_watermark: committed.high_watermark,
            ..self.shared.status()
        }
    }

    pub(super) fn followed_view(&self, committed: &CommittedLog) -> Option<View> {
        let open = committed.open.iter().map(|open| {
            let replicas = open.replicas.iter().copied().map(BrokerId);
            Some(Location {
                key: SegmentKey::new(self.shared.id, open.writer_epoch, SegmentId(open.id)),
                offsets: open.base..open.end,
                replicas: ReplicaSet::new(replicas.collect::<Vec<_>>()).ok()?,
            })
        });
        Some(View {
            status: self.followed_status(committed),
            open: open.collect::<Option<_>>()?,
        })
    }

    /// Waits until this broker's metadata lists the segment of `offset`, if the leader has sealed it.
    pub(super) async fn await_seal(&self, committed: &CommittedLog, offset: u64) {
        if committed
            .open
            .first()
            .is_some_and(|open| open.base <= offset)
        {
            return;
        }
        let (context, id) = (&self.shared.context, self.shared.id);
        let is_listed = |state: &Arc<MetaState>| {
            let chain = state.partition(id);
            chain.is_none_or(|chain| chain.active.base > offset || chain.epoch != committed.epoch)
        };
        let mut states = context.cluster.watch();
        let listed = async { states.wait_for(is_listed).await.is_ok() };
        timeout(&*context.clock, SEAL_WAIT, listed).await;
    }
}
