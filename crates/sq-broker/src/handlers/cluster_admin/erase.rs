//! One broker's part of `sq topic purge`: erases its copies of released records, and reports what is left.
//!
//! Rules:
//! - A purge reports only what it checked, so a new place that stores records is a [`Store`], and needs a check here.
//!   Checked by `a_purge_erases_the_deleted_records_and_no_others`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use sq_meta::{MetaState, PartitionId, Store, Tier, TierObject, TopicId};
use sq_partition::outdated::stale;
use sq_protocol::admin::undo::Leftover;

use crate::broker::Broker;
use crate::topics::Topic;
use crate::undo::restore::parse_id;

/// The most partitions that one answer names.
const NAMED_PARTITIONS: usize = 20;

/// What a purge checks.
#[derive(Clone)]
struct Scope {
    topics: BTreeSet<TopicId>,
    /// The metadata forgets a deleted topic's name, so a repeated purge cannot tell which was meant.
    has_all_deleted: bool,
}

impl Scope {
    fn has(&self, state: &MetaState, id: TopicId) -> bool {
        self.topics.contains(&id) || self.has_all_deleted && state.topic(id).is_none()
    }
}

fn stuck(reason: String) -> Leftover {
    Leftover {
        reason,
        progress: None,
    }
}

fn going(reason: &str, amount: u64) -> Option<Leftover> {
    (amount > 0).then(|| Leftover {
        reason: reason.to_owned(),
        progress: Some(amount),
    })
}

pub(crate) async fn erase(
    broker: &Broker,
    ids: &[String],
    has_all_deleted: bool,
    is_last: bool,
    checks_bucket: bool,
) -> Result<Vec<Leftover>> {
    let topics = ids.iter().map(|id| parse_id(id)).collect::<Result<_>>()?;
    let scope = Scope {
        topics,
        has_all_deleted,
    };
    broker.meta.settle().await?;
    broker.topics.reconcile().await;
    let mut left = Vec::new();
    for &store in Store::ALL {
        match store {
            // A partition checks its archive together with its live log.
            Store::Archive => {}
            Store::LiveLog => left.extend(erase_topics(broker, &scope).await),
            Store::Deleted => left.extend(going(
                "files are still being deleted",
                deleted_files(broker, &scope).await?,
            )),
            // These wait until no broker has files left.
            Store::StagingLog | Store::Journal | Store::SetAside | Store::Bucket if !is_last => {}
            Store::StagingLog => {
                if let Some(replicator) = broker.replicator() {
                    replicator.erase_staged().await?;
                }
            }
            Store::Journal => broker.erase_journal().await?,
            Store::SetAside => {
                let recoveries = broker.meta.applied().lineage().recoveries();
                if broker.topics.data_dir().count_set_aside(recoveries).await? > 0 {
                    let reason = "directories in @orphans or @segments/@unlisted may have such records; check and remove them";
                    left.push(stuck(reason.to_owned()));
                }
            }
            Store::Bucket => {
                if checks_bucket {
                    left.extend(check_bucket(broker, &scope).await?.map(stuck));
                }
            }
        }
    }
    Ok(left)
}

async fn erase_topics(broker: &Broker, scope: &Scope) -> Vec<Leftover> {
    let mut left = Vec::new();
    for id in &scope.topics {
        let current = broker.topics.current();
        if current.is_held(*id) {
            left.push(stuck(
                "the deleted topic is still held; see the broker's log".to_owned(),
            ));
        } else if let Some(topic) = current.by_id(*id) {
            left.extend(erase_records(broker, topic).await);
        }
    }
    left
}

/// The partitions of a topic in use. Their leaders know the offsets of all replicas.
async fn erase_records(broker: &Broker, topic: &Topic) -> Vec<Leftover> {
    let (name, mut reasons, mut pending) = (&topic.record.name, Vec::new(), 0);
    let mut blocked = None;
    for (partition, index) in topic.partitions().iter().zip(0..) {
        let id = PartitionId {
            topic: topic.record.id,
            partition: index,
        };
        let (is_led, released, archived, is_object_cut) = {
            let state = broker.meta.applied();
            let leader = state.partition(id).map(|chain| chain.leader);
            let hidden = state.undo().ranges.get(&id);
            (
                leader == Some(broker.meta.broker()),
                hidden.map_or(0, |hidden| hidden.released),
                state.archive(id).map_or(0, |archive| archive.end()),
                (state.tier(id))
                    .is_some_and(|t| t.objects.first().is_some_and(|o| o.base < t.start)),
            )
        };
        if let Some(tiering) = broker.tiering.as_ref().filter(|_| is_led && is_object_cut) {
            if topic.tiering.uploads() {
                tiering.purge(id);
            } else {
                reasons.push(format!(
                    "an object of {name}/{index} has both deleted and readable records; turn the topic's uploads on, so that it is rewritten"
                ));
            }
        }
        match partition.try_stored() {
            Ok(reader)
                if released
                    .max(archived)
                    .max(reader.live_start_offset())
                    .max(reader.start_offset())
                    == 0 => {}
            Ok(reader) if released <= reader.start_offset() => {
                match partition
                    .erase(broker.settings.limits.max_decompressed_bytes)
                    .await
                {
                    Ok(remains) => {
                        pending += remains.pending;
                        if let Some(end) = remains.shared_end {
                            if reader.stable_offset(reader.start_offset(), reader.high_watermark())
                                < end
                            {
                                blocked = Some(index);
                            }
                            match rewrite(broker, id) {
                                Ok(progress) => pending += progress,
                                Err(cause) => reasons.push(format!(
                                    "cannot rewrite the segment of {name}/{index} that has both deleted and readable records: {cause}"
                                )),
                            }
                        }
                        if remains.set_aside > 0 {
                            reasons.push(format!("recovery has set files of {name}/{index} aside; check and remove them"));
                        }
                    }
                    Err(error) => reasons.push(format!("cannot check {name}/{index}: {error:#}")),
                }
            }
            Ok(_) => pending += 1,
            Err(_) => pending += u64::from(is_led),
        }
    }
    if let Some(more @ 1..) = reasons.len().checked_sub(NAMED_PARTITIONS) {
        reasons.truncate(NAMED_PARTITIONS);
        reasons.push(format!("and {more} more partitions of {name}"));
    }
    let reason = blocked.map_or(
        "a partition is offline, or has yet to delete or rewrite old files; a rewrite waits for brokers that are down".to_owned(),
        |index| format!("the rewrite of {name}/{index} waits for an open transaction; see `sq transaction list`"),
    );
    let pending = going(&reason, pending);
    reasons.into_iter().map(stuck).chain(pending).collect()
}

/// Starts the rewrite that a partition has asked for. Returns a figure that changes with its progress.
fn rewrite(broker: &Broker, id: PartitionId) -> Result<u64, String> {
    let status = &broker.compaction;
    if let Some(error) = status
        .partitions
        .lock()
        .get(&id)
        .and_then(|b| b.error.clone())
    {
        return Err(error);
    }
    status.check_now.notify_one();
    Ok(1 + status.written_bytes.load(Relaxed))
}

/// A measure of the files that the metadata no longer lists.
async fn deleted_files(broker: &Broker, scope: &Scope) -> Result<u64> {
    let (state, dir) = (broker.meta.applied().keep(), broker.topics.data_dir());
    let is_chosen = |id: TopicId| scope.has(&state, id);
    let mut amount = match (broker.replicator(), broker.meta.sweeper().await?) {
        (Some(replicator), _) => replicator.weigh_unlisted(&state, is_chosen).await,
        (None, Some(sweeper)) => sweeper.weigh_unlisted(&state, is_chosen).await,
        (None, None) => 0,
    };
    amount += state
        .deleted()
        .filter(|(id, _)| scope.has(&state, *id))
        .count() as u64;
    for path in dir.deleted_dirs(|id| scope.has(&state, id)).await? {
        amount += dir.weigh(&path).await? + 1;
    }
    Ok(amount)
}

async fn check_bucket(broker: &Broker, scope: &Scope) -> Result<Option<String>> {
    let Some(remote) = broker.meta.remote() else {
        let was_used = broker.meta.applied().backups().manifest > 0;
        return Ok(was_used.then(|| {
            "the cluster has used a bucket, but this broker has no remote.url".to_owned()
        }));
    };
    let whose = if scope.has_all_deleted {
        ", of this topic or of any deleted one, whose names are no longer known (--id checks one topic)"
    } else {
        ""
    };
    let (keys, state, scope) = (
        remote.keys.clone(),
        broker.meta.applied().keep(),
        scope.clone(),
    );
    let is_left = Arc::new(move |key: &str| {
        keys.parse_object(key).is_some_and(|key| {
            let (id, tier) = (key.partition.topic, state.tier(key.partition));
            let is_compacted = |tier: &Tier| {
                state.archive(key.partition).is_some_and(|archive| {
                    let is_it = |object: &TierObject| object.id == key.id;
                    let is_listed = tier.from(key.base).first().is_some_and(is_it);
                    let outdated = || stale(tier, archive, key.base).first().is_some_and(is_it);
                    key.base < archive.cleaned && (!is_listed || outdated())
                })
            };
            scope.has(&state, id)
                && (state.topic(id).is_none()
                    || tier.is_some_and(|t| key.base < t.start || is_compacted(t)))
        })
    });
    let filter = || {
        let is_left = Arc::clone(&is_left);
        Box::new(move |key: &str| is_left(key))
    };
    let count = remote.list(&remote.keys.data(), filter()).await?.len();
    if count > 0 {
        return Ok(Some(format!(
            "{count} objects in the bucket have deleted or compacted records{whose}. Restore points keep each for \
             remote.delete_delay_ms after it is released or rewritten, and a retention policy or a hold may keep it longer"
        )));
    }
    Ok(
        match remote.list_versions(filter()).await.map(|keys| keys.len()) {
            Ok(0) => None,
            Ok(count) => Some(format!(
                "the bucket can still bring back {count} deleted objects with such records{whose}. Wait until its soft delete \
             ends, or remove their old versions"
            )),
            Err(error) => Some(format!(
                "sq has deleted the objects, but soft delete or versioning may keep them in the bucket: {error}"
            )),
        },
    )
}
