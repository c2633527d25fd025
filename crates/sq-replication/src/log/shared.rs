//! State shared by a log's handles and its task.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, Partition, PartitionId, ReplicaSet, SegmentId};
use sq_roll::{RollHistory, RollRecord};
use sq_storage::TopicName;
use tokio::sync::{Notify, oneshot, watch};

use super::api::{AppendError, LogConfig, LogError, StateMachine, Status};
use crate::context::Context;
use crate::model::committed::{CommittedLog, OpenSegment};
use crate::model::entry::Entry;
use crate::model::handover::TakeOver;
use crate::model::messages::Summary;
use crate::model::meter::Meter;
use crate::model::placement::Planned;
use crate::model::segment::Location;

/// A partition is in use for this long after an append.
const IN_USE_FOR: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) id: PartitionId,
    pub(super) topic: TopicName,
    pub(super) context: Arc<Context>,
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) config: Mutex<LogConfig>,
    pub(super) view: watch::Sender<View>,
    /// Wakes the task after a change of metadata, health or settings.
    pub(super) wake: Notify,
    pub(super) history: Mutex<RollHistory>,
    /// The handovers to this broker, oldest first.
    pub(super) handovers: Mutex<VecDeque<Arc<RollRecord>>>,
    /// The last append was forwarded, and no other came shortly before it.
    pub(super) has_forwarded_alone: AtomicBool,
    pub(super) is_forwarding: AtomicBool,
    /// The log has had a sync interval since this process started.
    pub(super) has_cached: AtomicBool,
    /// The bytes committed since this broker became the leader.
    pub(super) written: Mutex<Meter>,
    /// By first offset. Committed ranges never change.
    pub(super) summaries: Mutex<BTreeMap<u64, CachedSummary>>,
    pub(super) recovery: Mutex<Option<super::recovery::Request>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CachedSummary {
    pub(super) end: u64,
    pub(super) summary: Summary,
    /// On `Node::now`.
    pub(super) taken_at: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) status: Status,
    /// The leader's unsealed segments, oldest first. It can be one switch ahead of the metadata.
    pub(super) open: Vec<Location>,
}

impl View {
    pub(super) fn committed(&self) -> CommittedLog {
        let open = self.open.iter().map(|location| OpenSegment {
            id: location.key.id,
            writer_epoch: location.key.epoch,
            base: location.offsets.start,
            end: location.offsets.end.min(self.status.high_watermark),
            replicas: location.replicas.iter().map(|broker| broker.0).collect(),
        });
        CommittedLog {
            epoch: self.status.epoch,
            high_watermark: self.status.high_watermark,
            open: open.collect(),
        }
    }
}

pub(super) type Acknowledger = oneshot::Sender<Result<u64, AppendError>>;

pub(super) struct Proposal {
    pub(super) entry: Entry,
    pub(super) expected_offset: Option<u64>,
    pub(super) arrived: Duration,
    pub(super) reply: Acknowledger,
    /// Memory permits, held until the entry is committed or refused.
    pub(super) _memory: Box<dyn Any + Send + Sync>,
}

impl Proposal {
    pub(super) fn into_reply(self) -> Acknowledger {
        self.reply
    }
}

pub(super) enum Command {
    Append(Proposal),
    /// Stores a state snapshot on the replicas of all open segments.
    StoreSnapshot(oneshot::Sender<Result<(), LogError>>),
    /// Makes the committed entries durable on the replicas.
    Sync(oneshot::Sender<Result<(), LogError>>),
    /// Ends this segment if it is the active one.
    Roll(u64),
    Transfer(BrokerId),
    /// The partition is about to return, and its leader must not wait for this task.
    StopForwarding,
    TakeOver(Box<Succession>),
}

/// A request to lead after `epoch`. The reply says that this broker leads.
pub(super) struct Succession {
    pub(super) epoch: u32,
    pub(super) take_over: TakeOver,
    pub(super) reply: oneshot::Sender<()>,
}

impl Shared {
    pub(super) fn chain(&self) -> Option<Arc<Partition>> {
        self.context.cluster.applied().partition(self.id).cloned()
    }

    /// Chooses the replicas of a new segment. `None` if too few brokers qualify.
    pub(super) fn place(&self, id: SegmentId, count: ReplicaCount) -> Option<ReplicaSet> {
        let segment = Planned {
            partition: self.id,
            id,
            bytes: self.config.lock().roll.limits.cap_bytes,
        };
        self.context.place(segment, count)
    }

    pub(super) fn is_in_use(&self) -> bool {
        let now = self.context.node.now();
        self.written.lock().has_risen(now, IN_USE_FOR)
    }

    pub(super) fn status(&self) -> Status {
        self.view.borrow().status
    }

    pub(super) fn publish(&self, change: impl FnOnce(&mut View)) {
        self.view.send_modify(change);
        self.machine.changed(&self.status());
    }

    pub(super) fn refuse(&self, proposal: Proposal, error: AppendError) {
        self.machine.refused(&proposal.entry);
        let _ = proposal.reply.send(Err(error));
    }
}
