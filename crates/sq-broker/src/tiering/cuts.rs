//! Cuts, which keep each transaction whole in a restore although partitions are uploaded at their own times.
//!
//! Each commit stores the number of the last cut that had begun, in its markers and with the offsets that it replaces.
//! A restore leaves out the transactions that carry the number of its cut, or a later one. The **controller**:
//!
//! 1. announces a cut in the metadata, and waits until every **transaction coordinator** knows. Until the cut begins,
//!    they catch up with the metadata before each commit, so no transaction is included without one whose records it has read;
//! 2. begins the cut, and waits until the commits before it have all their markers;
//! 3. waits until each **leader** has uploaded what it has acknowledged by then;
//! 4. completes the cut. The manifests from then on use it.
//!
//! Every step can be repeated, so another controller or leader goes on where the last one stopped.
//!
//! Rules:
//! - Compact nothing that the complete cut may leave out. It would take with it the values that it replaces.
//!   Checked by `every_restore_point_has_each_transaction_whole_or_not_at_all`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use sq_coordinator::transaction::{Answer, Participant};
use sq_meta::{BrokerId, CutChange, Feature, MetaState, NextCut, Operation, PartitionId, TopicId};
use sq_protocol::admin::backup::{UploadStatus, Uploads};
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::task::{Backoff, timeout};

use super::{CHECK_INTERVAL, Tiering, is_offsets};
use crate::topics::{INTERNAL_KEY, TRANSACTIONS_KIND, TopicMap};

pub(super) static SERVICE: Service<Question, Answer> = Service {
    tag: 56,
    lane: Lane::Control,
    feature: Some(Feature::TransactionCuts),
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PARTITIONS_PER_CALL: usize = 10_000;
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const WARN_INTERVAL: Duration = Duration::from_mins(5);

/// Asks a leader which of these partitions have done their part of a cut.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Question {
    /// 0 while the cut is only announced.
    #[prost(uint64, tag = "1")]
    cut: u64,
    #[prost(message, repeated, tag = "2")]
    partitions: Vec<Participant>,
}

#[derive(Debug, Default)]
pub(super) struct CutState {
    /// A backup waits for a cut that begins after this manifest.
    wanted_after: AtomicU64,
    awaits_coordinators: AtomicBool,
}

/// The transaction state log, if the cluster has ever had a transactional producer.
pub(super) fn transaction_log(state: &MetaState) -> Option<&Arc<sq_meta::Topic>> {
    state.topics().find(|topic| {
        let kind = topic.configs.get(INTERNAL_KEY);
        kind.is_some_and(|kind| kind == TRANSACTIONS_KIND)
    })
}

fn partitions(topic: &sq_meta::Topic) -> impl Iterator<Item = PartitionId> + use<> {
    let (topic, count) = (topic.id, topic.partitions.len());
    (0..)
        .take(count)
        .map(move |partition| PartitionId { topic, partition })
}

impl Tiering {
    fn makes_cuts(&self) -> bool {
        self.maintains_bucket() && self.meta.has(Feature::TransactionCuts)
    }

    pub(super) async fn make_cuts(self: Arc<Self>) {
        let (interval, mut look_at) = (self.remote.settings.upload_interval, self.clock.now());
        loop {
            // A look for new uploads visits every partition.
            let now = self.clock.now();
            let looks = now >= look_at;
            if self.makes_cuts() && self.is_cut_due(looks) {
                match Box::pin(self.make_cut()).await {
                    Ok(()) => look_at = now + interval,
                    Err(error) => tracing::debug!(%error, "a cut was interrupted"),
                }
            } else if looks {
                look_at = now + interval / 100;
            }
            self.clock.sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_cut_due(&self, looks_for_uploads: bool) -> bool {
        let (Ok(topics), state) = (self.topics(), self.meta.applied()) else {
            return false;
        };
        // Even without transactions, so that the first one finds a cut.
        let (Some(last), None) = (&state.cuts().complete, &state.cuts().next) else {
            return true;
        };
        topics.current().internal(TRANSACTIONS_KIND).is_some()
            && (self.cuts.wanted_after.load(Relaxed) > last.manifest
                || looks_for_uploads && state.has_uploads_after(last))
    }

    /// Takes the cut that is under way, or a new one, through its remaining steps.
    async fn make_cut(&self) -> Result<()> {
        let now_ms = || anyhow::Ok(self.topics()?.expiry_clock().latest_ms());
        let coordinators = || {
            let state = self.meta.applied();
            let log = transaction_log(&state).into_iter();
            log.flat_map(|log| partitions(log)).collect::<Vec<_>>()
        };
        self.cuts.awaits_coordinators.store(true, Relaxed);
        if self.meta.applied().cuts().next.is_none() {
            // By the clock, so that numbers also rise after a restore or a loss of metadata.
            let last = self.meta.applied().cuts().last_number();
            let number = now_ms()?.max(last.saturating_add(1));
            self.change_cuts(CutChange::Announce(number)).await?;
        }
        let next = self.meta.applied().cuts().next.clone();
        if let Some(NextCut::Announced(number)) = next {
            self.wait_for(0, coordinators()).await?;
            let time_ms = now_ms()?;
            self.change_cuts(CutChange::Begin { number, time_ms })
                .await?;
        }
        let Some(number) = self.meta.applied().cuts().begun().map(|cut| cut.number) else {
            return Ok(());
        };
        let coordinators = coordinators();
        if !coordinators.is_empty() {
            self.wait_for(number, coordinators).await?;
            self.cuts.awaits_coordinators.store(false, Relaxed);
            // Those commits may have written to a new topic.
            self.meta.settle().await?;
            self.wait_for(number, self.uploading_partitions()?).await?;
        }
        self.change_cuts(CutChange::Complete(number)).await
    }

    async fn change_cuts(&self, change: CutChange) -> Result<()> {
        self.meta.propose(Operation::Cut(change)).await?;
        Ok(())
    }

    /// All partitions but those that are known to upload nothing.
    fn uploading_partitions(&self) -> Result<Vec<PartitionId>> {
        let (current, state) = (self.topics()?.current(), self.meta.applied());
        let log = transaction_log(&state).map(|log| log.id);
        let uploads = |id| {
            current
                .stored(id)
                .is_none_or(|t| t.tiering.uploads() || is_offsets(t))
        };
        let topics = state.topics();
        let topics = topics.filter(|topic| Some(topic.id) != log && uploads(topic.id));
        Ok(topics.flat_map(|topic| partitions(topic)).collect())
    }

    /// Asks the leaders until each of the partitions has done its part, or is deleted.
    async fn wait_for(&self, cut: u64, mut waiting: Vec<PartitionId>) -> Result<()> {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut warn_at = self.clock.now() + WARN_INTERVAL;
        loop {
            ensure!(self.makes_cuts(), "the controller has changed");
            let mut by_leader = BTreeMap::<_, Vec<_>>::new();
            for id in waiting {
                if let Some(chain) = self.meta.applied().partition(id) {
                    by_leader.entry(chain.leader).or_default().push(id);
                }
            }
            let asking = by_leader.iter().map(|(to, ids)| self.ask(*to, cut, ids));
            waiting = join_all(asking).await.concat();
            let Some(first) = waiting.first() else {
                return Ok(());
            };
            if self.clock.now() >= warn_at {
                warn_at = self.clock.now() + WARN_INTERVAL;
                let name = self
                    .meta
                    .applied()
                    .topic(first.topic)
                    .map(|t| t.name.to_string());
                tracing::warn!(
                    topic = name,
                    partition = first.partition,
                    waiting_for = waiting.len(),
                    "the backup gets no newer transactions until this partition has a leader, has ended its older transactions and is uploaded"
                );
            }
            self.clock.sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the partitions that the cut still waits for.
    async fn ask(&self, leader: BrokerId, cut: u64, ids: &[PartitionId]) -> Vec<PartitionId> {
        let mut waiting = Vec::new();
        for ids in ids.chunks(PARTITIONS_PER_CALL) {
            let name = |id: &PartitionId| {
                Participant::partition(id.topic.uuid(), id.partition.cast_signed())
            };
            let partitions = ids.iter().map(name).collect();
            let question = Question { cut, partitions };
            let answer = if leader == self.meta.broker() {
                timeout(&*self.clock, CALL_TIMEOUT, self.answer(question))
                    .await
                    .flatten()
            } else {
                self.meta
                    .call(&SERVICE, leader, &question, CALL_TIMEOUT)
                    .await
                    .ok()
            };
            let mut done = answer.into_iter().flat_map(|answer| answer.accepted);
            let state = self.meta.applied();
            // A topic may have been deleted because it is broken.
            let is_held = |id: &PartitionId| state.undo().topics.contains_key(&id.topic);
            waiting.extend(ids.iter().filter(|id| !done.next().unwrap_or(is_held(id))));
        }
        waiting
    }

    pub(super) async fn answer(&self, Question { cut, partitions }: Question) -> Option<Answer> {
        self.meta.await_committed().await.ok()?;
        let (topics, transactions) = (self.topics().ok()?.current(), self.transactions.upgrade()?);
        let log = topics.internal(TRANSACTIONS_KIND).map(|log| log.record.id);
        let ids = partitions.iter().map(|partition| PartitionId {
            topic: TopicId::from_uuid(partition.topic()),
            partition: partition.partition.cast_unsigned(),
        });
        let mut done = Vec::new();
        if ids.clone().all(|id| Some(id.topic) == log) {
            done =
                join_all(ids.map(|id| transactions.has_completed_before(id.partition, cut))).await;
        } else {
            for id in ids {
                let is_held = || self.meta.applied().undo().topics.contains_key(&id.topic);
                done.push(
                    self.is_uploaded_for(&topics, id, cut)
                        .unwrap_or_else(is_held),
                );
                tokio::task::coop::consume_budget().await;
            }
            if done.contains(&false) {
                self.wake.notify_one();
            }
        }
        Some(Answer::new(0, done))
    }

    /// Whether a partition's uploads have reached its end at the first such call. `None` if they cannot go on here.
    fn is_uploaded_for(&self, topics: &TopicMap, id: PartitionId, cut: u64) -> Option<bool> {
        let topic = super::stored(topics, id.topic)?;
        let partition = topic.partition(id.partition.cast_signed())?;
        // A deposed leader may lack the last markers.
        let epoch = self.meta.applied().partition(id)?.epoch;
        if partition.is_replicated() && partition.leader_epoch().cast_unsigned() != epoch {
            return None;
        }
        self.with_progress(topic, partition, |_, progress, log| {
            let is_uploaded = progress.reach_cut(log, cut);
            (is_uploaded || !progress.is_failing()).then_some(is_uploaded)
        })?
    }

    /// Has a backup wait for a cut that begins after its first manifest, as if for one more partition.
    pub(super) fn flush_transactions(
        &self,
        topics: &TopicMap,
        request: u64,
        uploads: &mut Uploads,
    ) {
        let Some(log) = topics.internal(TRANSACTIONS_KIND) else {
            return;
        };
        if !self.meta.has(Feature::TransactionCuts) {
            return;
        }
        let (state, topic) = (self.meta.applied(), log.record.name.to_string());
        let after = request.min(state.backups().manifest);
        self.cuts.wanted_after.fetch_max(after, Relaxed);
        uploads.topics.push((topic.clone(), 1));
        let complete = state.cuts().complete.as_ref();
        let awaits_coordinators =
            state.cuts().next.is_some() && self.cuts.awaits_coordinators.load(Relaxed);
        uploads.led.extend(self.makes_cuts().then(|| UploadStatus {
            topic,
            partition: 0,
            acknowledged: 1,
            stable: (!awaits_coordinators).into(),
            uploaded: complete.is_some_and(|cut| cut.manifest >= after).into(),
            error: None,
            is_checking: false,
            lost: Vec::new(),
        }));
    }
}
