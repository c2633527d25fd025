//! The undo window. Deletions only hide records and topics, and this module ends their holds.
//!
//! - The **controller** counts the running time, and releases the topics whose window has ended ([`task`]).
//! - Each **leader** releases records by their window and by the size bound, and deletes them ([`task`]).
//! - **Every broker** releases what its disk or its limit on partitions has no room for ([`pressure`]).
//! - The **operator** brings things back ([`restore`]) or erases them ([`purge`]).
//!
//! The decisions are in [`plan`].

mod plan;
mod pressure;
pub(crate) mod protection;
pub(crate) mod purge;
pub(crate) mod restore;
mod task;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use sq_meta::{Cause, HeldTopic, MetaState, Note, Operation, TopicId, UndoChange};
use sq_partition::Partition;
use sq_partition::metadata::Metadata;
use sq_protocol::admin::undo::Held;
use sq_sim::{Clock, Instant};
use sq_storage::TopicName;

use crate::topics::{TopicMap, Topics};
pub(crate) use plan::remaining_ms;

/// The pause between the checks of a broker while anything is held.
const ROUND: Duration = Duration::from_millis(250);
/// How long the metrics show a sudden expiry.
const SUDDEN_FOR: Duration = Duration::from_hours(1);
/// Well within the size of a commit.
const CHANGES_PER_COMMIT: usize = 4096;

/// The bytes that one retention check has hidden, by topic and partition.
pub(crate) type Expired = BTreeMap<TopicId, BTreeMap<u32, u64>>;

/// Ends when the broker does.
pub(crate) async fn run(topics: Weak<Topics>, clock: Arc<dyn Clock>) {
    // Apart, so that a slow partition does not keep a disk from being freed.
    let releasing = Box::pin(task::run(&topics, &*clock)).map(drop);
    let relieving = Box::pin(pressure::run(&topics, &*clock)).map(drop);
    tokio::join!(releasing, relieving);
}

/// Returns whether it had to wait for something to be held. `None` once the broker is gone.
async fn wait_for_holds(topics: &Weak<Topics>) -> Option<bool> {
    let status = Arc::clone(&topics.upgrade()?.undo);
    let unmoved = status.unmoved.notified();
    let (mut changes, is_moving) = topics
        .upgrade()
        .map(|t| (t.metadata().watch(), t.has_moving()))?;
    let has_holds = |state: &Arc<MetaState>| !state.undo().is_empty();
    if is_moving || has_holds(&changes.borrow()) {
        return Some(false);
    }
    tokio::select! {
        biased;
        held = changes.wait_for(has_holds) => held.map(|_| true).ok(),
        () = unmoved => Some(true),
    }
}

async fn propose(meta: &Metadata, changes: Vec<UndoChange>) -> anyhow::Result<()> {
    for chunk in changes.chunks(CHANGES_PER_COMMIT) {
        let all = chunk.iter().cloned().map(Operation::from);
        meta.propose(Operation::Batch(all.collect())).await?;
    }
    Ok(())
}

/// Deletes those of the topics that are still held.
async fn release_topics(topics: &Arc<Topics>, ids: &[TopicId]) -> anyhow::Result<()> {
    let current = topics.current();
    let moved = ids.iter().filter(|id| !current.is_moving(**id));
    let release = |id: &TopicId| UndoChange::ReleaseTopic {
        topic: *id,
        is_moved: true,
    };
    let all: Vec<_> = moved.map(release).map(Operation::from).collect();
    drop(current);
    for chunk in all.chunks(CHANGES_PER_COMMIT) {
        topics.commit(Operation::Batch(chunk.to_vec())).await?;
    }
    Ok(())
}

/// The changes that let compaction begin in those of the waiting topics that `is_over` selects.
fn allow_compaction(
    state: &MetaState,
    is_over: impl Fn(TopicId, Option<u64>) -> bool,
) -> Vec<UndoChange> {
    let over = state
        .undo()
        .delays
        .iter()
        .filter(|(id, delay)| is_over(**id, delay.at_ms));
    let changes =
        over.map(|(id, delay)| UndoChange::Note(*id, Note::AllowCompaction(delay.time_ms)));
    changes.collect()
}

/// The held topics, the last deleted first.
fn held_topics(state: &MetaState) -> Vec<(TopicId, &HeldTopic)> {
    let mut all: Vec<_> = state
        .undo()
        .topics
        .iter()
        .map(|(id, held)| (*id, &**held))
        .collect();
    all.sort_by_key(|(_, held)| std::cmp::Reverse(held.revision));
    all
}

/// What is held under one name or under all, sorted by name.
pub(crate) fn list(topics: &Topics, name: Option<&str>) -> Vec<Held> {
    let (state, current) = (topics.metadata().applied(), topics.current());
    let is_wanted = |own: &TopicName| name.is_none_or(|name| name == own.as_str());
    let mut all = Vec::new();
    for topic in current.iter().filter(|topic| is_wanted(&topic.record.name)) {
        all.extend(list_records(&state, &current, topic.record.id));
    }
    for (id, held) in held_topics(&state)
        .into_iter()
        .filter(|(_, held)| is_wanted(&held.name))
    {
        let window_ms = current.stored(id).map_or(0, |topic| topic.undo_window_ms);
        let partitions = state.topic(id).map_or(0, |topic| topic.partitions.len());
        all.push(Held {
            topic: held.name.to_string(),
            id: id.to_string(),
            is_deleted: true,
            cause: match partitions.saturating_sub(held.contents.len()) {
                0 => "topic deleted".to_owned(),
                count => format!("topic deleted; {count} partitions are not counted yet"),
            },
            time_ms: held.time_ms,
            by: state.undo().deleted_by.get(&id).cloned(),
            partitions,
            offsets: held
                .contents
                .values()
                .map(|contents| contents.offsets)
                .sum(),
            bytes: held.contents.values().map(|contents| contents.bytes).sum(),
            remaining_ms: plan::remaining_ms(held.at_ms, state.undo().elapsed_ms, window_ms),
            ..Held::default()
        });
    }
    all.sort_by(|a, b| a.topic.cmp(&b.topic));
    all
}

/// Like [`list`], and also says whether the holds may end early.
pub(crate) async fn list_with_risk(topics: &Topics, name: Option<&str>) -> Vec<Held> {
    let is_at_risk = pressure::is_any_disk_short(topics).await;
    let all = list(topics, name).into_iter();
    all.map(|held| Held { is_at_risk, ..held }).collect()
}

/// A topic's hidden records, by cause.
fn list_records(state: &MetaState, current: &TopicMap, id: TopicId) -> Vec<Held> {
    let Some(topic) = current.by_id(id) else {
        return Vec::new();
    };
    let mut by_cause = BTreeMap::new();
    for (partition, hidden) in state.undo().ranges_of(id) {
        for (offsets, hold) in hidden.offsets() {
            let new = || Held {
                topic: topic.record.name.to_string(),
                id: id.to_string(),
                cause: hold.cause.to_string(),
                remaining_ms: u64::MAX,
                is_routine: true,
                by: state
                    .undo()
                    .trimmed_by
                    .get(&id)
                    .filter(|_| hold.cause == Cause::Request)
                    .cloned(),
                ..Held::default()
            };
            let (held, last) = by_cause
                .entry(hold.cause.to_string())
                .or_insert_with(|| (new(), None));
            held.partitions += usize::from(last.replace(partition) != Some(partition));
            held.time_ms = held.time_ms.max(hold.time_ms);
            held.offsets += offsets.end - offsets.start;
            held.bytes += hold.bytes;
            held.is_routine &= plan::is_routine(hold);
            let left_ms =
                plan::remaining_ms(hold.at_ms, state.undo().elapsed_ms, topic.undo_window_ms);
            held.remaining_ms = held.remaining_ms.min(left_ms);
        }
    }
    by_cause.into_values().map(|(held, _)| held).collect()
}

/// Reports the topics of which a retention check took most, and far more than the last time.
pub(crate) async fn judge_expiry(topics: &Weak<Topics>, clock: &dyn Clock, expired: Expired) {
    let Some((current, status)) = topics.upgrade().map(|t| (t.current(), Arc::clone(&t.undo)))
    else {
        return;
    };
    status
        .expiries
        .lock()
        .retain(|id, _| current.by_id(*id).is_some());
    for (topic, by_partition) in expired
        .into_iter()
        .filter_map(|(id, bytes)| Some((current.by_id(id)?, bytes)))
    {
        let (id, name) = (topic.record.id, &topic.record.name);
        let expired = |p: &Partition| by_partition.get(&p.id().partition).copied().unwrap_or(0);
        let mut bytes = by_partition.values().sum();
        let last_bytes = std::mem::replace(
            &mut status.expiries.lock().entry(id).or_default().last_bytes,
            bytes,
        );
        let mut left_bytes = 0;
        for partition in topic.partitions() {
            if !plan::is_sudden(bytes, last_bytes, left_bytes) {
                break;
            }
            match partition.try_readable() {
                Ok(reader) => {
                    let pieces = reader.pieces().await.unwrap_or_default();
                    left_bytes += pieces.iter().map(|piece| piece.bytes).sum::<u64>();
                }
                // It has moved to another leader, so what is left of it is unknown.
                Err(_) => bytes -= expired(partition),
            }
        }
        if plan::is_sudden(bytes, last_bytes, left_bytes) {
            tracing::warn!(topic = %name, bytes, left_bytes,
                "retention has taken most of a topic at once; if that is a mistake, run `sq topic undo {name}`");
            status.expiries.lock().entry(id).or_default().sudden = Some((clock.now(), bytes));
        }
    }
}

/// The recent sudden expiries that have been neither undone nor released, with their bytes.
pub(crate) fn sudden_expiries(topics: &Topics, now: Instant) -> Vec<(TopicName, u64)> {
    let (state, current) = (topics.metadata().applied(), topics.current());
    let all = topics.undo.expiries.lock();
    let recent = all.iter().filter_map(|(id, expiries)| {
        let (_, bytes) = expiries.sudden.filter(|(at, _)| now < *at + SUDDEN_FOR)?;
        let mut holds = state
            .undo()
            .ranges_of(*id)
            .flat_map(|(_, hidden)| &hidden.holds);
        holds.find(|hold| matches!(hold.cause, Cause::Retention(_)))?;
        Some((current.by_id(*id)?.record.name.clone(), bytes))
    });
    recent.collect()
}
