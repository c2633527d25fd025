//! Delivers a decided transaction's markers: by a function call to the participants that this
//! broker leads, and with one peer call for those of each other broker.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use sq_coordinator::transaction::{Answer, Call, Markers, Participant};
use sq_meta::{BrokerId, TopicId};
use sq_partition::Partition;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::task::{Backoff, timeout};
use sq_sim::{Clock, Instant};
use tokio::sync::Semaphore;

use super::GroupCoordinator;
use crate::topics::Topics;

pub(super) static SERVICE: Service<Call, Answer> = Service {
    tag: 9,
    lane: Lane::Control,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

/// The time limit of one attempt to reach a participant or a coordinator.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The markers that a broker writes at once. A write takes far more memory than its participant.
pub(super) const MAX_MARKER_WRITES: usize = 16_384;
/// The markers that a broker writes to partitions without room for their producer. A transaction must
/// end, and at this rate they add about 30 MB until they expire after 15 minutes.
const EXTRA_MARKERS_PER_SECOND: u32 = 256;
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
const WARN_INTERVAL: Duration = Duration::from_mins(1);

/// The brokers, partitions and groups.
pub(super) struct Participants {
    pub(super) topics: Weak<Topics>,
    pub(super) groups: Arc<GroupCoordinator>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) writes: Semaphore,
    /// The start of the current second, and its extra markers.
    pub(super) extra_markers: Mutex<(Instant, u32)>,
}

impl Participants {
    fn partition(&self, participant: &Participant) -> Option<Partition> {
        let current = self.topics.upgrade()?.current();
        let topic = current.stored(TopicId::from_uuid(participant.topic()))?;
        topic.partition(participant.partition).cloned()
    }

    async fn leader(&self, participant: &Participant) -> Option<i32> {
        let Some(group_id) = &participant.group_id else {
            return self
                .partition(participant)?
                .watch_leadership()
                .borrow()
                .leader;
        };
        self.groups.ensure_log().await;
        self.groups.leader(group_id)
    }

    fn admit_extra_marker(&self) -> bool {
        let (since, count) = &mut *self.extra_markers.lock();
        let now = self.clock.now();
        if now >= *since + Duration::from_secs(1) {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count <= EXTRA_MARKERS_PER_SECOND
    }

    async fn write_one(&self, participant: &Participant, markers: &Markers) -> Option<()> {
        let (marker, cut) = (markers.marker(), markers.after_cut);
        let Some(group_id) = &participant.group_id else {
            let partition = self.partition(participant);
            let partition = partition
                .filter(|p| p.has_room_for(marker.producer_id) || self.admit_extra_marker())?;
            // Retention goes by this time, and this broker's clock may be behind.
            let now_ms = self.topics.upgrade()?.expiry_clock().latest_ms();
            return partition.write_marker_after(marker, cut, now_ms).await.ok();
        };
        let id = group_id.clone();
        let queued = self.groups.submit_job(group_id, move |shard, reply| {
            if shard
                .transition(|groups, cx| groups.end_transaction(cx, &id, marker, cut))
                .is_some()
            {
                // A repeat writes nothing, and its original may not be synced.
                shard.confirm();
                shard.respond(reply, ());
            }
        });
        queued.await.response().await.ok()
    }

    /// Returns the participants that still lack their marker.
    async fn send(&self, to: Option<i32>, markers: Markers) -> Vec<Participant> {
        let accepted = match to {
            None => Vec::new(),
            Some(to) if to == self.groups.env.broker_id => self.write(&markers).await,
            Some(to) => {
                let call = Call {
                    markers: Some(markers.clone()),
                    verify: None,
                };
                self.call(to, call)
                    .await
                    .map_or_else(Vec::new, |answer| answer.accepted)
            }
        };
        let (mut left, mut accepted) = (markers.participants, accepted.into_iter());
        left.retain(|_| accepted.next() != Some(true));
        left
    }

    async fn forget_deleted(&self, participants: &mut Vec<Participant>) {
        let Some(metadata) = self
            .topics
            .upgrade()
            .map(|topics| topics.metadata().clone())
        else {
            return;
        };
        let is_deleted = |participant: &Participant| {
            let (id, state) = (TopicId::from_uuid(participant.topic()), metadata.applied());
            // Nobody can recover a held partition that has lost an open segment.
            let is_lost = |topic: &Arc<sq_meta::Topic>| {
                let chain = topic
                    .partitions
                    .get(participant.partition.cast_unsigned() as usize);
                let mut open = chain.into_iter().flat_map(|chain| chain.open_segments());
                topic.name.is_held() && open.any(|s| s.replicas.iter().all(|b| state.is_removed(b)))
            };
            participant.group_id.is_none() && state.topic(id).is_none_or(is_lost)
        };
        // This broker's metadata may lag behind that of the coordinator that added the topic.
        if participants.iter().any(is_deleted) && metadata.settle().await.is_ok() {
            participants.retain(|participant| !is_deleted(participant));
        }
    }

    /// `None` if the broker did not answer.
    pub(super) async fn call(&self, to: i32, call: Call) -> Option<Answer> {
        let meta = self.topics.upgrade()?.metadata().clone();
        // The peer has its own limit, and then still tells which participants are done.
        let (to, limit) = (BrokerId(to.cast_unsigned()), CALL_TIMEOUT + MAX_BACKOFF);
        meta.call(&SERVICE, to, &call, limit).await.ok()
    }

    /// Writes markers on this broker. Tells for each participant whether its marker is durable.
    pub(super) async fn write(&self, markers: &Markers) -> Vec<bool> {
        let mut accepted = vec![false; markers.participants.len()];
        let admit = |index: usize| async move { (index, self.writes.acquire().await) };
        let writes =
            stream::iter(0..accepted.len())
                .then(admit)
                .map(|(index, permit)| async move {
                    let (_permit, participant) = (permit, markers.participants.get(index)?);
                    self.write_one(participant, markers).await?;
                    Some(index)
                });
        let mut writes = writes.buffer_unordered(MAX_MARKER_WRITES).boxed();
        let writing = async {
            while let Some(written) = writes.next().await {
                if let Some(accepted) = written.and_then(|index| accepted.get_mut(index)) {
                    *accepted = true;
                }
            }
        };
        timeout(&*self.clock, CALL_TIMEOUT, writing).await;
        accepted
    }

    /// Returns once every participant has its marker or is deleted.
    pub(super) async fn deliver(&self, mut markers: Markers) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut warn_at = self.clock.now() + WARN_INTERVAL;
        loop {
            let mut by_leader = BTreeMap::<_, Vec<_>>::new();
            for participant in std::mem::take(&mut markers.participants) {
                by_leader
                    .entry(self.leader(&participant).await)
                    .or_default()
                    .push(participant);
            }
            let sends = by_leader
                .into_iter()
                .map(|(to, some)| self.send(to, markers.to(some)));
            markers.participants = join_all(sends).await.concat();
            self.forget_deleted(&mut markers.participants).await;
            let Some(first) = markers.participants.first() else {
                return;
            };
            if self.clock.now() >= warn_at {
                warn_at = self.clock.now() + WARN_INTERVAL;
                tracing::warn!(producer_id = markers.marker().producer_id,
                    waiting_for = markers.participants.len(), group = ?first.group_id,
                    topic_id = %first.topic(), partition = first.partition,
                    "a transaction cannot complete until this partition or group stores its marker");
            }
            self.clock.sleep(backoff.next_delay()).await;
        }
    }
}
