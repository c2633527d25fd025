//! Writes the records that a share group gives up to its dead-letter topic (KIP-1191).
//!
//! 1. The **leader** of the record's partition marks it as given up, and the **coordinator** stores that.
//! 2. The leader checks the dead-letter topic, and the rights of the user who chose it.
//! 3. It builds a batch of dead letters, and the **leader of the dead-letter partition** appends and syncs it.
//! 4. The leader finishes the records. After a failure it keeps them, and repeats from step 2.
//!
//! A crash between the last two steps repeats dead letters. None is lost.
//!
//! Rules:
//! - Finish a record only once its dead letter is synced, or a crash would lose both.
//!   Checked by `a_record_is_not_finished_while_its_dead_letter_is_not_synced`.
//! - Write with the rights of the user who chose the topic, or a group's setting would bypass the ACLs.
//!   Checked by `a_group_setting_gives_no_access_to_a_topic`.

mod letters;
mod topic;

use std::time::Duration;

use sq_config::DeadLetterConfig;
use sq_coordinator::share::GivenUp;
use sq_meta::Scope;
use sq_partition::{Partition, StoredBatch};
use sq_security::{Operation, Resource};
use sq_sim::task::Backoff;
use sq_util::quote::quote;

pub(super) use topic::{SERVICE, serve};

use super::env::Env;
use super::queue::Queue;
use letters::{BATCH_BYTES, Form};

/// The records of one batch.
const MAX_RECORDS: usize = 1_000;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

const STOPPING: &str = "the broker is stopping";

/// The groups that have a dead-letter topic, and that this broker coordinates.
pub(super) fn coordinated_groups(env: &Env) -> Vec<String> {
    let Some(state) = env
        .topics
        .upgrade()
        .map(|topics| topics.metadata().applied())
    else {
        return Vec::new();
    };
    let all = state
        .overrides()
        .settings()
        .range(Scope::Group(String::new())..);
    let ids = all.filter_map(|(scope, values)| match scope {
        Scope::Group(id) if values.contains_key(DeadLetterConfig::TOPIC_KEY) => Some(id),
        _ => None,
    });
    ids.filter(|id| env.groups.leader(id) == env.broker_id())
        .cloned()
        .collect()
}

/// Writes a queue's dead letters until its progress can no longer be stored.
pub(super) async fn run(env: &Env, queue: &Queue, partition: &Partition) {
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    loop {
        let (due, stored) = queue.begin_dead_letters(MAX_RECORDS);
        if due.is_empty() {
            queue.dead_letters.notified().await;
            continue;
        }
        if !stored.await {
            return;
        }
        // Boxed, so that an idle queue does not hold the state of a write.
        match Box::pin(write(env, queue, partition, &due)).await {
            Ok(count) => {
                queue.end_dead_letters(Ok(due.get(..count).unwrap_or_default()));
                backoff.reset();
            }
            Err(cause) => {
                if backoff.is_at_max()
                    && let Some(suppressed) = env.warnings.should_log(env.clock.now())
                {
                    tracing::warn!(group = ?quote(&queue.key.group_id), id = %partition.id(), cause, suppressed,
                        "a share group cannot write its dead letters, and keeps their records");
                }
                queue.end_dead_letters(Err(cause));
                env.clock.sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Stores the dead letters of the first records of `due`, and returns the number of those records.
async fn write(
    env: &Env,
    queue: &Queue,
    partition: &Partition,
    due: &[(u64, GivenUp)],
) -> Result<usize, String> {
    let key = &queue.key;
    let config = env.config(&key.group_id).ok_or(STOPPING)?.dead_letter;
    // The setting was there when the records were given up, so someone has removed it.
    if config.topic.is_empty() {
        return Ok(due.len());
    }
    let source = env
        .topic(key.topic())
        .ok_or("the group's topic is deleted")?;
    authorize(env, &config, source.record.name.as_str())?;
    let target = topic::find(env, &config).await?;
    let form = Form {
        group_id: key.group_id.clone(),
        source: (source.record.name.to_string(), key.partition),
        target: config.topic,
        copies: config.copy_record,
        is_chained: topic::is_enabled(&source),
        needs_key: target.compaction.is_some(),
        codec: topic::codec(&target),
        max_batch_bytes: topic::max_batch_bytes(&target),
        max_decompressed_bytes: env.max_decompressed_bytes,
        now_ms: env.clock.wall_ms().cast_signed(),
    };
    let copied_bytes = source.config.max_message_bytes as usize + form.max_batch_bytes;
    let bytes = 2 * BATCH_BYTES
        + if form.needs_records() {
            copied_bytes
        } else {
            0
        };
    let mut memory = env.memory.reserve_for_dead_letters(bytes).await;
    let (batches, due) = read(partition, &form, due).await?;
    let letters = env.decoding.run(move || form.fill(&due, &batches)).await;
    let letters = letters.ok_or("the decoder failed")??;
    if let Some(batch) = letters.batch {
        memory.shrink_to(batch.len());
        topic::append(env, &target, key.partition, batch).await?;
    }
    if let Some(offset) = letters.first_oversized
        && let Some(suppressed) = env.warnings.should_log(env.clock.now())
    {
        tracing::warn!(group = ?quote(&key.group_id), id = %partition.id(), offset, suppressed,
            "a dead letter has only its headers; raise max.message.bytes of the dead-letter topic to copy such records");
    }
    Ok(letters.records)
}

/// The broker writes on behalf of the user who chose the topic. That user may be able to read it, so
/// a copy needs the right to read the original.
fn authorize(env: &Env, config: &DeadLetterConfig, source: &str) -> Result<(), String> {
    let Some(((principal, address), policy)) = config.set_by.as_ref().zip(env.groups.policy())
    else {
        return Ok(());
    };
    let copied = config
        .copy_record
        .then_some((Operation::Read, "read", source));
    for (operation, verb, topic) in [(Operation::Write, "write to", &*config.topic)]
        .into_iter()
        .chain(copied)
    {
        let user = sq_security::acl::Subject::user(principal, *address);
        if !policy.allows(user, operation, Resource::Topic(topic)) {
            return Err(format!(
                "{:?} chose the group's dead-letter settings, but may not {verb} topic {:?}; allow that, or set them as another user",
                quote(principal),
                quote(topic)
            ));
        }
    }
    Ok(())
}

/// Reads the batches that the first records of `due` are in, and returns those records too.
async fn read(
    partition: &Partition,
    form: &Form,
    due: &[(u64, GivenUp)],
) -> Result<(Vec<StoredBatch>, Vec<(u64, GivenUp)>), String> {
    let (Some(&(first, _)), Some(&(last, _)), true) =
        (due.first(), due.last(), form.needs_records())
    else {
        return Ok((Vec::new(), due.to_vec()));
    };
    let failed = |cause: String| format!("cannot read offset {first} for its dead letter: {cause}");
    let reader = partition
        .try_readable()
        .map_err(|why| failed(why.to_string()))?;
    let (mut batches, mut end) = (Vec::new(), reader.start_offset());
    // A record below the log start is deleted, and gets a dead letter without its key and value.
    if first >= end {
        let bytes = if first == last { 1 } else { BATCH_BYTES };
        batches = reader
            .read(first, bytes)
            .await
            .map_err(|error| failed(error.to_string()))?;
        end = batches.last().map_or(0, |batch| batch.end_offset);
    }
    let covered: Vec<_> = due
        .iter()
        .copied()
        .take_while(|(offset, _)| *offset < end)
        .collect();
    if covered.is_empty() {
        return Err(failed("the log returned no batch".to_owned()));
    }
    Ok((batches, covered))
}
