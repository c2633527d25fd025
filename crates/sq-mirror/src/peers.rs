//! The questions that one broker asks the others about mirrors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sq_meta::{MirrorConfig, MirrorPhase, PartitionId, TopicId};
use uuid::Uuid;

use crate::context::{Context, Env, describe};
use crate::source::{Offsets, Source};

/// Longer than a check of the source takes to time out.
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Query {
    /// The broker's report on a mirror.
    Report(String),
    /// The id of the cluster that this file leads to, or why the broker cannot use it.
    Check(String),
    /// For each topic, the end offsets of the partitions that the broker leads. With the flag, only if it refuses the
    /// topic's producers.
    Ends(Vec<u128>, bool),
    /// Answered once the broker has applied what is committed.
    CatchUp,
    /// The start and the stable end of each copy that the broker leads for a mirror.
    Copies(String),
    /// The broker's groups that a forced promotion would move back, given the topic, index and offsets of each partition.
    Rewinds(String, Vec<(u128, i32, Range<i64>)>),
    /// Stops one kind of writer of a mirror's fenced topics.
    Stop(String, Writer),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Writer {
    Producers,
    Transactions,
    Groups,
}

impl Query {
    pub fn timeout(&self) -> Duration {
        match self {
            Self::Check(_) => CHECK_TIMEOUT,
            _ => Duration::from_secs(2),
        }
    }
}

/// The answers by broker, with `own` for this one. `None` if a broker did not answer.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    env: &Env,
    query: &Query,
    own: impl Future<Output = T>,
) -> BTreeMap<u32, Option<T>> {
    let (others, own) = tokio::join!(env.host.ask_others(query), own);
    let decoded = others.into_iter().map(|(broker, answer)| {
        let answer = answer.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        (broker, answer)
    });
    decoded.chain([(env.host.broker_id(), Some(own))]).collect()
}

/// The topics that the controller cannot copy.
pub(crate) async fn skipped_topics(cx: &Context) -> BTreeSet<String> {
    /// A part of the report.
    #[derive(Deserialize)]
    struct Skipped {
        skipped_topics: BTreeMap<String, String>,
    }
    let (query, skipped_topics) = (
        Query::Report(cx.name.clone()),
        cx.progress.lock().skipped_topics.clone(),
    );
    let answers = ask_all(&cx.env, &query, async { Skipped { skipped_topics } }).await;
    let all = answers.into_values().flatten();
    all.flat_map(|each| each.skipped_topics.into_keys())
        .collect()
}

/// Has every live broker apply what is committed.
pub(crate) async fn catch_up(env: &Env) {
    ask_all(env, &Query::CatchUp, env.host.catch_up()).await;
}

/// Whether each topic has never had a record. `None` if a leader does not say.
pub(crate) async fn are_empty(
    env: &Env,
    topics: &[TopicId],
    if_refusing: bool,
) -> Vec<Option<bool>> {
    let all = end_offsets(env, topics, if_refusing).await.into_iter();
    let is_empty = |Ends { known, are_all }| {
        let has_records = known.values().any(|end| *end > 0);
        (has_records || are_all).then_some(!has_records)
    };
    all.map(is_empty).collect()
}

/// The end offsets of a topic's partitions.
pub(crate) struct Ends {
    pub(crate) known: BTreeMap<u32, u64>,
    pub(crate) are_all: bool,
}

/// Asks the leaders. With `if_refusing`, only those that refuse producers answer.
pub(crate) async fn end_offsets(env: &Env, topics: &[TopicId], if_refusing: bool) -> Vec<Ends> {
    if topics.is_empty() {
        return Vec::new();
    }
    let ids: Vec<_> = topics.iter().map(|id| id.uuid().as_u128()).collect();
    let own = ends(env, &ids, if_refusing);
    let answers = ask_all(env, &Query::Ends(ids, if_refusing), async { own }).await;
    let state = env.state();
    let gather = |(at, id): (usize, &TopicId)| {
        let led = answers.values().flatten().filter_map(|ends| ends.get(at));
        let mut known = BTreeMap::new();
        for (partition, end) in led.flatten() {
            let highest = known.entry(*partition).or_insert(0);
            *highest = (*end).max(*highest);
        }
        let count = state.topic(*id).map(|topic| topic.partitions.len());
        let are_all = count == Some(known.len());
        Ends { known, are_all }
    };
    topics.iter().enumerate().map(gather).collect()
}

pub(crate) fn ends(env: &Env, topics: &[u128], if_refusing: bool) -> Vec<BTreeMap<u32, u64>> {
    let state = env.state();
    let ends = topics.iter().map(|id| {
        let topic = TopicId::from_uuid(Uuid::from_u128(*id));
        let stored = state.topic(topic);
        let stored = stored.filter(|_| !if_refusing || env.host.is_mirrored(topic));
        let partitions = (0..).take(stored.map_or(0, |stored| stored.partitions.len()));
        let led = partitions.filter_map(|partition| {
            let id = PartitionId { topic, partition };
            let (log, epoch) = (env.host.log(id)?, state.partition(id)?.epoch);
            let end = log.position()?.offsets.end;
            log.is_leader_in(epoch).then_some((partition, end))
        });
        led.collect()
    });
    ends.collect()
}

/// The partitions of a mirror whose leaders have answered.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) starts: Offsets,
    /// Below these, a copy has the source's records and the outcomes of their transactions.
    pub(crate) stable: Offsets,
}

/// The index, the start and the stable end of each partition, by topic.
type LedCopies = BTreeMap<String, Vec<(i32, u64, u64)>>;

pub(crate) async fn copies(cx: &Context) -> Copies {
    let (query, mut copies) = (Query::Copies(cx.name.clone()), Copies::default());
    let answers = ask_all(&cx.env, &query, async { led_copies(cx) }).await;
    for (topic, partitions) in answers.into_values().flatten().flatten() {
        for (index, start, stable) in partitions {
            copies.starts.insert((topic.clone(), index), start);
            copies.stable.insert((topic.clone(), index), stable);
        }
    }
    copies
}

pub(crate) fn led_copies(cx: &Context) -> LedCopies {
    let state = cx.env.state();
    let Some(mirror) = state.mirrors().get(&cx.name) else {
        return LedCopies::new();
    };
    let topics = mirror
        .topics
        .iter()
        .filter(|(_, t)| t.phase == MirrorPhase::Copying);
    let all = topics.map(|(name, listed)| {
        let (topic, stored) = (listed.id, state.topic(listed.id));
        // Its abort markers are not the source's.
        let is_forced = mirror.promotion_of(name).is_some_and(|p| p.request.force);
        let partitions = (0..).take(stored.map_or(0, |stored| stored.partitions.len()));
        let led = partitions.filter_map(|partition| {
            let position = cx
                .env
                .host
                .log(PartitionId { topic, partition })?
                .position()?;
            let is_true = !is_forced && !listed.failures.contains_key(&partition);
            let stable = if is_true { position.stable } else { 0 };
            Some((partition.cast_signed(), position.offsets.start, stable))
        });
        (name.to_string(), led.collect())
    });
    all.collect()
}

/// Connects to every broker of the source, and returns its cluster id.
pub(crate) async fn check(env: &Env, source_config: &str) -> Result<String, String> {
    let config = MirrorConfig {
        source_config: source_config.to_owned(),
        ..MirrorConfig::default()
    };
    let mut source = Source::default();
    let checking = async {
        source.topics(env, &config, Some(&[])).await?;
        source.resolve_brokers().await;
        for broker in source.broker_ids() {
            let connected = source.link(broker)?.connect().await;
            connected.map_err(|error| error.context("the source's advertised address"))?;
        }
        anyhow::Ok(())
    };
    checking.await.map_err(|error| describe(&error))?;
    Ok(source.cluster_id)
}
