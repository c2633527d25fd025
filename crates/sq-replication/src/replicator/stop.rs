//! A **stopping broker** stays until the partitions in use have left it.
//!
//! 1. It announces its stop, and gives up the controller's role and its vote.
//! 2. It hands over the partitions that it leads. The other **leaders** roll theirs off it.
//! 3. It asks those leaders how many are left, until none is.
//! 4. It forwards the appends of producers that have yet to switch.
//!
//! It waits only while that makes progress, and within a limit. What is left then fails over.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use sq_macros::boxed;
use sq_meta::Partition;
use sq_sim::task::timeout;

use super::Replicator;
use crate::model::health::Condition;
use crate::model::leadership::partitions;
use crate::model::messages::Call;
use crate::model::segment::SegmentKey;

/// The chart gives a broker 60 s. Forwarding, draining requests and closing can take 19 more.
const LONGEST_WAIT: Duration = Duration::from_secs(38);
const WITHOUT_PROGRESS: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);
/// Added for each partition that is left, because each poll visits all of them.
const POLL_PER_PARTITION: Duration = Duration::from_micros(100);
/// Producers have left once no append is forwarded for this long.
const QUIET: Duration = Duration::from_millis(150);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Replicator {
    /// Hands this broker's vote and partitions to others. Keep serving clients until this returns,
    /// which takes 45 seconds at most.
    #[boxed]
    pub async fn hand_over(&self) {
        let (context, now) = (&self.context, || self.context.node.now());
        context.cluster.announce_stopping();
        let (began, mut fewest) = (now(), u64::MAX);
        let mut progressed_at = began;
        timeout(
            &*context.clock,
            WITHOUT_PROGRESS,
            context.cluster.hand_over_vote(),
        )
        .await;
        while let left @ 1.. = self.partitions_left().await {
            if left < fewest && self.is_known_to_stop() {
                (fewest, progressed_at) = (left, now());
            }
            if now() >= (progressed_at + WITHOUT_PROGRESS).min(began + LONGEST_WAIT) {
                return tracing::warn!(
                    partitions = left,
                    "leadership transfer timed out; the remaining partitions will fail over"
                );
            }
            let share = u32::try_from(left).unwrap_or(u32::MAX).min(5000);
            context.clock.sleep(POLL + POLL_PER_PARTITION * share).await;
        }
        // Below the level of handovers, leaders get a moment to roll off this broker.
        context.clock.sleep(POLL).await;
        // A producer backs off if its connection closes under a request. The forwarding soon ends by itself.
        let mut forwarded = None;
        while self.is_forwarding() {
            let count = Some(context.forwarded_appends.load(Ordering::Relaxed));
            if std::mem::replace(&mut forwarded, count) == count {
                break;
            }
            context.clock.sleep(QUIET).await;
        }
    }

    fn is_known_to_stop(&self) -> bool {
        self.context.health().of(self.context.cluster.id()) >= Condition::Stopping
    }

    async fn partitions_left(&self) -> u64 {
        let context = &self.context;
        if !context.health().in_session {
            return 0;
        }
        // Partitions move only once the controller's view lists this broker as stopping.
        if !self.is_known_to_stop() {
            return context.cluster.controller().is_some().into();
        }
        // Its own first: one that it hands over becomes another leader's.
        self.own_partitions_left() + self.dependents().await
    }

    fn own_partitions_left(&self) -> u64 {
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let is_moving = |(id, chain): &(_, &Partition)| {
            let is_leader = chain.leader == me;
            let is_needed_for_election =
                !chain.elected && chain.active.segment.replicas.contains(me);
            (is_leader || is_needed_for_election)
                && self
                    .logs
                    .get(*id)
                    .is_some_and(|log| health.should_hand_over(me, log.config().replicas))
        };
        let state = self.context.cluster.applied();
        partitions(&state).filter(is_moving).count() as u64
    }

    /// A leader that does not answer counts as one, until it is down.
    async fn dependents(&self) -> u64 {
        let (context, health) = (&self.context, self.context.health());
        if !context.has_handovers() {
            return 0;
        }
        let brokers = health.brokers.keys().copied();
        let staying = brokers.filter(|broker| health.of(*broker) < Condition::Stopping);
        let answers = staying.map(|broker| {
            let answer = context.call(broker, SegmentKey::default(), &Call::Dependents(()));
            timeout(&*context.clock, ANSWER_TIMEOUT, answer)
        });
        let answers = join_all(answers).await.into_iter();
        let counts = answers.map(|answer| answer.map_or(1, |a| a.map_or(0, |a| a.dependents)));
        counts.fold(0, u64::saturating_add)
    }
}
