//! Moves a partition from its **leader** to a **target** without a failover. The **replicas** of the
//! target's first segment and the **metadata log** take part too.
//!
//! 1. Offer. The leader sends a state snapshot, and goes on taking appends.
//! 2. Prepare. The target commits a no-op, which shows that the metadata log works. It places its first
//!    segment, whose replicas store the snapshot and, for a busy partition, create their files.
//! 3. Drain. The leader takes no more appends. Once all are committed and no seal is pending, it
//!    stops for good, and sends the end of the log and the state there.
//! 4. Elect. In one entry, the target commits `BeginFailover` on the condition of the old epoch, and
//!    `ElectLeader` with that end. It then leads, and answers.
//! 5. [Forward](super::forward). The old leader passes on the appends that have waited.
//!
//! After an error or a timeout, the leader proposes `BeginFailover` on the same condition. So the old epoch
//! always ends, and garbage collection deletes the files of a segment that was never used.
//! This file is the target's side, and `leader/planned.rs` has the leader's.
//!
//! Invariant: nothing is acknowledged in the old epoch beyond the end that the leader has sent, and all
//! before it is on every replica. The election is therefore right whenever it commits, and needs no fence.
//!
//! Rules:
//! - A leader that has sent its end never resumes that epoch. The election may commit at any later time.
//!   Checked by `a_leader_that_resumes_after_a_handover_is_noticed`.

use std::time::Duration;

use sq_meta::{Ends, Operation};
use sq_roll::{Epoch, Start};
use sq_sim::task::timeout;
use tokio::sync::oneshot;

use super::shared::{Command, Shared, Succession};
use super::{ReplicatedLog, failover};
use crate::model::handover::{Offer, Placed, TakeOver};
use crate::model::health::Condition;
use crate::model::messages::{Call, Prepare, ReplicaError, Response};
use crate::model::segment::SegmentKey;

/// How long a handover waits for the state machine's own preparation. Shorter than the call's time limit.
const LOAD_WAIT: Duration = Duration::from_secs(5);

impl ReplicatedLog {
    /// Prepares to lead after `epoch`. Keeps nothing, so it needs no cancellation.
    pub(crate) async fn accept(self, epoch: u32, offer: Offer) -> Result<Response, ReplicaError> {
        let (log, context) = (&self.shared, &self.shared.context);
        self.send(Command::StopForwarding);
        // A controller that resigns takes no writes. That wait must come before the drain.
        let caught_up = context.cluster.catch_up().await;
        caught_up.map_err(ReplicaError::unavailable)?;
        let health = context.health();
        if !is_led_in(log, epoch)
            || !health.in_session
            || health.of(context.cluster.id()) != Condition::Healthy
        {
            return Err(ReplicaError::Closed(()));
        }
        let segment = failover::place(log)?;
        let needs_files = offer.needs_files;
        let prepare = Call::Prepare(Prepare {
            snapshot: offer.snapshot,
            segment_bytes: needs_files.then(|| self.config().roll.limits.cap_bytes),
            background: needs_files,
            is_for_next_epoch: true,
            sync_interval_ms: self.config().sync_interval_ms(segment.replicas.len()),
            ..Prepare::default()
        });
        let key = SegmentKey::new(log.id, epoch.saturating_add(1), segment.id);
        let prepared = context.write_all(&segment.replicas, key, &prepare);
        let loaded = timeout(
            &*context.clock,
            LOAD_WAIT,
            log.machine.prepare_to_lead(offer.committed),
        );
        futures_util::future::join(prepared, loaded).await.0?;
        Ok(Response {
            placed: Some(Placed::new(&segment)),
            ..Response::default()
        })
    }

    /// Returns once this broker leads after `epoch`.
    pub(crate) async fn take_over(
        self,
        epoch: u32,
        take_over: TakeOver,
    ) -> Result<Response, ReplicaError> {
        let (reply, leads) = oneshot::channel();
        self.send(Command::TakeOver(Box::new(Succession {
            epoch,
            take_over,
            reply,
        })));
        let outcome = leads.await.map(|()| Response::default());
        outcome.map_err(|_| ReplicaError::Closed(()))
    }
}

fn is_led_in(log: &Shared, epoch: u32) -> bool {
    let chain = log.chain();
    chain.is_some_and(|chain| chain.epoch == epoch && chain.elected)
}

/// Restores the state and commits the election. `None` unless that has certainly taken effect.
pub(super) async fn elect(log: &Shared, epoch: u32, take_over: &TakeOver) -> Option<Start> {
    let (cluster, end) = (&log.context.cluster, take_over.snapshot.offset);
    let (segment, next_epoch) = (take_over.segment.segment()?, epoch.checked_add(1)?);
    if !is_led_in(log, epoch) || !log.machine.restore(&take_over.snapshot.state) {
        return None;
    }
    let id = segment.id;
    let begin = Operation::BeginFailover {
        partition: log.id,
        expected_epoch: epoch,
        candidate: cluster.id(),
    };
    let elect = Operation::ElectLeader {
        partition: log.id,
        epoch: next_epoch,
        leader: cluster.id(),
        ends: Ends {
            active_end: end,
            successor: None,
        },
        segment,
    };
    // A retried proposal is rejected although it took effect, so the state decides.
    let _ = cluster.propose(Operation::Batch(vec![begin, elect])).await;
    log.chain().filter(|chain| chain.active.segment.id == id)?;
    let id = sq_roll::SegmentId(id.0);
    Some(Start::empty(Epoch(next_epoch), id, end))
}
