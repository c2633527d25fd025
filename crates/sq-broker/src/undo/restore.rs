//! `sq topic undo`: shows held records or a held topic again. One commit does that and lifts the
//! limits that would expire them at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sq_config::{ConfigEdit, EditKind, Violation};
use sq_meta::{
    Contents, Feature, Hidden, MetaState, PartitionId, ProposeError, Rejection, TopicId, UndoChange,
};
use sq_protocol::admin::failure::Failure;
use sq_protocol::admin::undo::{Held, Lifted, UndoRequest, Undone, UndonePartition};
use sq_sim::task::timeout;
use sq_sim::{Clock, CollectMap};
use sq_storage::{Retention, TopicName};
use sq_util::quote::quote;

use super::plan::{self, Returning};
use crate::topics::swap::Swap;
use crate::topics::{Topic, Topics};

/// How long a command waits for the next measurement of a topic that was just deleted.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until the contents of the held topics with this name, or of all, are known, unless that stalls.
pub(crate) async fn wait_until_measured(topics: &Topics, clock: &dyn Clock, name: Option<&str>) {
    topics.catch_up().await;
    let count_missing = |state: &Arc<MetaState>| -> usize {
        let all = state.undo().topics.iter();
        let wanted = all.filter(|(_, held)| name.is_none_or(|name| name == held.name.as_str()));
        let missing = wanted.filter_map(|(id, held)| {
            state
                .topic(*id)?
                .partitions
                .len()
                .checked_sub(held.contents.len())
        });
        missing.sum()
    };
    let mut states = topics.metadata().watch();
    let mut missing = count_missing(&states.borrow());
    while missing > 0 {
        let fewer = async {
            states
                .wait_for(|s| count_missing(s) < missing)
                .await
                .map(|s| count_missing(&s))
        };
        missing = timeout(clock, MEASURE_TIMEOUT, fewer)
            .await
            .and_then(Result::ok)
            .unwrap_or(0);
    }
}

/// The size of the topic's largest partition with held records, among those that this broker leads.
pub(crate) async fn largest_bytes(topics: &Topics, name: &str) -> Result<u64> {
    let (topic, mut largest) = (topics.current().by_name(name).cloned(), 0);
    for partition in topic.iter().flat_map(|topic| topic.partitions()) {
        if let Ok(reader) = partition.try_readable()
            && reader.start_offset() > reader.clone().with_held().start_offset()
        {
            let pieces = reader.with_held().pieces().await?;
            largest = largest.max(pieces.iter().map(|piece| piece.bytes).sum());
        }
    }
    Ok(largest)
}

pub(crate) fn parse_id(id: &str) -> Result<TopicId> {
    let parsed = uuid::Uuid::try_parse(id).ok().map(TopicId::from_uuid);
    parsed.ok_or_else(|| see_list(format!("{:?} is no topic id", quote(id))))
}

fn see_list(message: String) -> anyhow::Error {
    Failure::other(message)
        .suggest("see", "sq topic undo")
        .into()
}

/// The entry that a request means: the records of the topic that has the name, or else the last
/// topic that had it. `may_swap` is `None` if the name is free.
fn choose<'a>(all: &'a [Held], request: &UndoRequest, may_swap: Option<bool>) -> Result<&'a Held> {
    let name = quote(&request.topic).escape_debug().to_string();
    let id = request
        .id
        .as_deref()
        .map(parse_id)
        .transpose()?
        .map(|id| id.to_string());
    let mut matching = all
        .iter()
        .filter(|held| id.as_ref().is_none_or(|id| held.id == *id));
    let flag = (request.name.as_ref().map(|_| "--as")).or(request.swaps.then_some("--swap"));
    let Some(found) = matching.find(|held| held.is_deleted || flag.is_none()) else {
        return Err(see_list(match (all.is_empty(), flag) {
            (true, _) => format!("nothing of {name} is held"),
            (false, Some(flag)) => {
                format!("{flag} is for a deleted topic, and no such one is held")
            }
            (false, None) => format!("nothing of {name} with this id is held"),
        }));
    };
    if let Some(may_swap) = may_swap.filter(|_| found.is_deleted && flag.is_none()) {
        let (advice, flag) = if may_swap {
            (
                "give it another with --as NAME, or rename the new topic and get the name back with",
                "--swap",
            )
        } else {
            (
                "a mirror copies to it, so choose another name with",
                "--as NAME",
            )
        };
        let command = format!("sq topic undo {name} --id {} {flag} --yes", found.id);
        bail!(Failure::other("the deleted topic's name is in use again").suggest(advice, command));
    }
    Ok(found)
}

pub(crate) async fn restore(
    topics: &Arc<Topics>,
    clock: &dyn Clock,
    request: &UndoRequest,
) -> Result<Undone> {
    // Also waits for a deletion that is still moving the topic's directory.
    topics.finish_changes().await;
    wait_until_measured(topics, clock, Some(&request.topic)).await;
    let mut all = super::list(topics, Some(&request.topic));
    let newcomer = topics.current().by_name(&request.topic).cloned();
    let chosen = choose(&all, request, newcomer.map(|t| t.mirror.is_none()))?.clone();
    let topic = topics.current().stored(parse_id(&chosen.id)?).cloned();
    let topic = topic.context("the topic's directory cannot be moved; see the broker's log")?;
    all.retain(|held| held.id != chosen.id);
    let undone = if chosen.is_deleted {
        restore_topic(topics, &topic, request).await?
    } else {
        restore_records(topics, &topic, request).await?
    };
    let (state, id) = (topics.metadata().applied(), topic.record.id);
    let is_lost = |partition: &u32| {
        let id = PartitionId {
            topic: id,
            partition: *partition,
        };
        let live = state
            .partition(id)
            .into_iter()
            .flat_map(|chain| chain.chain().map(|link| link.segment));
        let mut all = state.archived(id).map(|sealed| &sealed.segment).chain(live);
        all.any(|segment| {
            segment
                .replicas
                .iter()
                .all(|broker| state.is_removed(broker))
        })
    };
    let lost = undone
        .partitions
        .iter()
        .map(|p| p.partition)
        .filter(is_lost)
        .collect();
    Ok(Undone {
        id: chosen.id,
        lost,
        others: all,
        ..undone
    })
}

/// The settings under which `records` stay, and the changes that those are. They must obey the policy.
fn settings_for(
    topics: &Topics,
    topic: &Topic,
    records: &[Returning],
) -> Result<(BTreeMap<String, String>, Vec<Lifted>)> {
    let (policy, now_ms) = (topics.policy(), topics.expiry_clock().latest_ms());
    let limits = plan::limits_to_lift(topic.config.retention(), records, now_ms);
    let age_ms = limits
        .max_age
        .map(|age| age.as_millis().try_into().unwrap_or(u64::MAX));
    // If that is too short as well, no limit is set, which the policy then refuses.
    let longest_ms = policy.max_retention_ms().filter(|ms| {
        let longest = Retention {
            max_age: Some(Duration::from_millis(*ms)),
            max_bytes: None,
        };
        Some(*ms) > age_ms
            && plan::limits_to_lift(longest, records, now_ms)
                .max_age
                .is_none()
    });
    let (mut configs, mut lifted, mut edits) = (topic.stored_configs(), Vec::new(), Vec::new());
    for (setting, limit, new_value) in [
        ("retention.ms", age_ms, longest_ms),
        ("retention.bytes", limits.max_bytes, None),
    ] {
        let Some(old_value) = limit else { continue };
        let text = new_value.map_or("-1".to_owned(), |value| value.to_string());
        lifted.push(Lifted {
            old_value,
            new_value,
            was_set: configs.insert(setting.to_owned(), text.clone()).is_some(),
            setting: setting.to_owned(),
        });
        edits.push(ConfigEdit {
            name: setting.to_owned(),
            kind: EditKind::Set(text),
        });
    }
    let (before, overrides) = (topics.facts_of(topic), topic.overrides.edited(&edits)?);
    let after = topics.facts(before.partitions, before.factor, &overrides);
    // A deleted topic returns as a new one.
    let before = (!topic.is_held()).then_some(&before);
    let checked = policy.check(topic.record.name.as_str(), &after, before);
    checked.map_err(|violation| refusal(&violation))?;
    Ok((configs, lifted))
}

fn refusal(violation: &Violation) -> anyhow::Error {
    let command = format!("sq config set {}=VALUE", violation.rule());
    Failure::other(format!(
        "the undo would break the topic policy: {violation}"
    ))
    .suggest("relax it meanwhile with", command)
    .into()
}

async fn restore_topic(
    topics: &Arc<Topics>,
    topic: &Topic,
    request: &UndoRequest,
) -> Result<Undone> {
    ensure!(
        request.partitions.is_empty() && request.from_offset.is_none(),
        "a deleted topic returns whole, so --partition and --from-offset do not apply"
    );
    let name = TopicName::new(request.name.as_ref().unwrap_or(&request.topic))?;
    let newcomer = topics.current().by_name(name.as_str()).cloned();
    let newcomer = match newcomer.filter(|_| request.swaps) {
        Some(newcomer) => Some((newcomer.record.id, name_for(topics, &newcomer, request)?)),
        None => topics.check_free(&name).map(|()| None)?,
    };
    let id = topic.record.id;
    let held = topics.metadata().applied().undo().topics.get(&id).cloned();
    let held = held.context("the topic is no longer held")?;
    if newcomer.is_some() || held.name == name && !topics.successors(id).is_empty() {
        require_stored_swaps(topics, &held.name, id)?;
    }
    let all = || (0..topic.record.partitions).map(|index| (index, held.contents.get(&index)));
    let unknown = Contents {
        offsets: 1,
        bytes: u64::MAX,
        oldest_ms: 0,
    };
    let filled = all()
        .map(|(_, contents)| contents.unwrap_or(&unknown))
        .filter(|c| c.offsets > 0);
    let records = filled.map(|contents| Returning {
        cause: None,
        oldest_ms: contents.oldest_ms,
        partition_bytes: contents.bytes,
    });
    let (configs, lifted) = settings_for(topics, topic, &records.collect::<Vec<_>>())?;
    topics
        .admit_return(id)
        .map_err(|violation| refusal(&violation))?;
    let partitions = all().map(|(partition, contents)| UndonePartition {
        partition,
        start: None,
        offsets: contents.map(|contents| contents.offsets),
        bytes: contents.map(|contents| contents.bytes),
    });
    let displaced = newcomer.as_ref().map(|(_, new_name)| (&name, new_name));
    let mut denials = Vec::new();
    for (from, to) in [(&held.name, &name)].into_iter().chain(displaced) {
        denials.extend(topics.carry_denials(from, to, request.dry_run).await?);
    }
    let undone = Undone {
        denials,
        topic: name.to_string(),
        was_deleted: true,
        partitions: partitions.collect(),
        lifted,
        newcomer: newcomer.as_ref().map(|(_, name)| name.to_string()),
        ..Undone::default()
    };
    match newcomer {
        _ if request.dry_run => {}
        None => topics.restore_held(id, name, configs).await?,
        Some((newcomer, new_name)) => {
            let swap = Swap {
                returning: id,
                configs,
                newcomer,
                new_name,
            };
            topics.swap(swap).await?;
        }
    }
    Ok(undone)
}

/// Below its level, clients would keep the positions and sequence numbers of the other topic.
fn require_stored_swaps(topics: &Topics, name: &TopicName, id: TopicId) -> Result<()> {
    let what = "taking a name back from another topic";
    let allowed = topics.metadata().require(what, Feature::StoredSwaps);
    allowed.map_err(|error| {
        let command = format!("sq topic undo {name} --id {id} --as NAME --yes");
        let failure = Failure::other(error.to_string());
        failure
            .suggest("or give the deleted topic another name with", command)
            .into()
    })
}

/// The name that a swap gives the topic that is in the way.
fn name_for(topics: &Topics, newcomer: &Topic, request: &UndoRequest) -> Result<TopicName> {
    // The swap would end the copy.
    newcomer.check_writable().map_err(anyhow::Error::msg)?;
    if let Some(name) = &request.newcomer {
        let name = TopicName::new(name)?;
        return topics.check_free(&name).map(|()| name);
    }
    let old = &newcomer.record.name;
    let numbered = (2..100).map(|number| format!("{old}-new-{number}"));
    let names = [format!("{old}-new")].into_iter().chain(numbered);
    let mut names = names.filter_map(|name| TopicName::new(&name).ok());
    let free = names.find(|name| topics.check_free(name).is_ok() && !topics.allows_more(old, name));
    free.ok_or_else(|| {
        let id = request.id.as_ref().map_or_else(String::new, |id| format!(" --id {id}"));
        let command = format!("sq topic undo {old}{id} --swap NAME --yes");
        let message = "cannot choose a name for the new topic that is valid, free, and open to no more users than its own";
        Failure::other(message).suggest("give one with", command).into()
    })
}

async fn restore_records(
    topics: &Arc<Topics>,
    topic: &Topic,
    request: &UndoRequest,
) -> Result<Undone> {
    let (id, name, meta) = (topic.record.id, &topic.record.name, topics.metadata());
    if let Some(mirror) = &topic.mirror {
        let message = format!("{name} follows its source, which would delete the records again");
        bail!(Failure::other(message).suggest("first run", format!("sq mirror promote {mirror}")));
    }
    ensure!(
        request.from_offset.is_none()
            || request.partitions.len() == 1
            || topic.record.partitions == 1,
        "each partition has its own offsets, so --from-offset needs one --partition"
    );
    let start_of = |hidden: &Hidden| {
        let since = request
            .since_ms
            .map(|since_ms| hidden.deleted_around(since_ms).end);
        request.from_offset.max(since).unwrap_or(0)
    };
    let (mut records, mut before, mut in_doubt) = (Vec::new(), BTreeMap::new(), Vec::new());
    for (id, hidden) in meta.applied().undo().ranges_of(id) {
        let around = request.since_ms.map(|ms| hidden.deleted_around(ms));
        in_doubt.extend(around.filter(|o| !o.is_empty()).map(|o| (id.partition, o)));
        let holds = hidden.within(&(start_of(hidden)..u64::MAX));
        if !holds.is_empty()
            && (request.partitions.is_empty() || request.partitions.contains(&id.partition))
        {
            records.extend(holds.iter().map(|hold| {
                Returning {
                    cause: Some(hold.cause),
                    oldest_ms: hold.oldest_ms,
                    partition_bytes: request
                        .largest_bytes
                        .unwrap_or_else(|| plan::bound_bytes(hidden)),
                }
            }));
            before.insert(id.partition, hidden.clone());
        }
    }
    ensure!(
        !before.is_empty() || request.since_ms.is_some(),
        see_list(format!("none of these records of {name} are held"))
    );
    let (configs, lifted) = settings_for(topics, topic, &records)?;
    if !request.dry_run && !before.is_empty() {
        let starts = before
            .iter()
            .map(|(partition, hidden)| (*partition, start_of(hidden)))
            .collect_map();
        let change = UndoChange::RestoreRecords {
            topic: id,
            starts,
            configs,
        };
        match meta.propose(topic.guard().around(change.into())).await {
            Err(ProposeError::Rejected(Rejection::Conflict)) => {
                bail!("the topic's settings have just changed; try again")
            }
            outcome => outcome?,
        };
        topics.finish_changes().await;
    }
    let state = meta.applied();
    let partitions = before.iter().map(|(&partition, hidden)| {
        // A release may have come first.
        let id = PartitionId {
            topic: id,
            partition,
        };
        let stored = state
            .partition(id)
            .map_or(0, |chain| state.start_offset(id, chain.log_start));
        let released = state.undo().ranges.get(&id).map_or(0, |now| now.released);
        let start = start_of(hidden)
            .max(released)
            .max(stored)
            .clamp(hidden.released, hidden.end());
        UndonePartition {
            partition,
            start: Some(start),
            offsets: Some(hidden.end() - start),
            bytes: Some(
                hidden
                    .within(&(start..u64::MAX))
                    .iter()
                    .map(|hold| hold.bytes)
                    .sum(),
            ),
        }
    });
    Ok(Undone {
        topic: name.to_string(),
        partitions: partitions.collect(),
        lifted,
        in_doubt,
        ..Undone::default()
    })
}
