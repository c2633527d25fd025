//! Follows the source's topics, their partitions and their settings.
//!
//! A topic that exists here is taken over in two steps, so that no producer's record is mistaken for a copy:
//!
//! 1. If every leader reports an end offset of 0, the topic starts to refuse producers.
//! 2. A moment later the leaders are asked again. If one has a record now, the topic is given back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use sq_client::request::text;
use sq_config::TopicOverrides;
use sq_meta::TopicId;
use sq_meta::internal::{Mirror, MirrorChange, MirrorPhase};
use sq_partition::metadata::TopicRecord;
use sq_storage::TopicName;
use sq_util::quote::quote;
use uuid::Uuid;

use crate::context::{Context, TICK, Task, describe};
use crate::filter::Filter;
use crate::host::NewTopic;
use crate::peers;
use crate::settings::{self, Described, Settings};
use crate::source::Source;

/// The time for the writes that were accepted before a topic began to refuse them.
const ADOPTION_DELAY: Duration = Duration::from_secs(1);
const TOPICS_PER_REQUEST: usize = 200;
const TOPIC_RESOURCE: i8 = 2;
/// `DEFAULT_CONFIG` in `DescribeConfigs`.
const DEFAULT_SOURCE: i8 = 5;
/// Kafka's code and name of each operation that the copy needs on a topic, beside Describe.
const OPERATIONS: [(u32, &str); 2] = [(3, "Read"), (10, "DescribeConfigs")];
const HAS_RECORDS: &str = "a topic of this name has had records here; delete it or exclude it";

/// A topic of the source that the mirror should have.
pub(crate) struct Wanted {
    source_id: Uuid,
    pub(crate) partitions: u32,
    settings: Settings,
}

/// What a look at the source has found.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) wanted: BTreeMap<TopicName, Wanted>,
    pub(crate) skipped_topics: BTreeMap<String, String>,
    pub(crate) skipped_settings: BTreeSet<String>,
    /// The source's side of the promoted topics.
    promoted: Vec<(TopicName, MetadataResponseTopic)>,
}

impl Survey {
    fn skip(&mut self, name: &str, error: &anyhow::Error) {
        self.wanted.remove(name);
        self.skipped_topics.insert(quote(name), describe(error));
    }
}

/// The controller's task.
pub(crate) async fn run(cx: &Context) -> Result<()> {
    let (env, mut source, mut due_ms) = (&cx.env, Source::default(), 0);
    loop {
        let mirror = cx.mirror()?;
        let is_forced = mirror.promotion.as_ref().is_some_and(|p| p.request.force);
        let (is_wanted, is_promoted) = (!mirror.is_paused && !is_forced, mirror.is_promoted);
        drop(mirror);
        if !env.host.is_controller() || !is_wanted {
            (source, due_ms) = (Source::default(), 0);
            cx.note(Task::Topics, Ok(()));
            cx.progress.lock().skipped_topics.clear();
        } else if env.now_ms() >= due_ms {
            let outcome = follow(cx, &mut source).await;
            if outcome.is_err() {
                source.disconnect();
            }
            let outcome = outcome.map(|survey| publish(cx, survey));
            // The source of a promoted mirror is expected to go away.
            cx.note(Task::Topics, if is_promoted { Ok(()) } else { outcome });
            due_ms = env.now_ms() + env.settings.topics_interval_ms;
        }
        env.clock.sleep(TICK).await;
    }
}

fn publish(cx: &Context, survey: Survey) {
    let progress = &mut *cx.progress.lock();
    for (topic, reason) in &survey.skipped_topics {
        if progress.skipped_topics.get(topic) != Some(reason) {
            tracing::warn!(mirror = cx.name, topic, reason, "a topic is not mirrored");
        }
    }
    progress.skipped_topics = survey.skipped_topics;
    progress.skipped_settings = survey.skipped_settings;
}

/// Brings the mirror's topics up to date. Any broker may do that at any time.
pub(crate) async fn follow(cx: &Context, source: &mut Source) -> Result<Survey> {
    let mirror = Mirror::clone(&*cx.mirror()?);
    let mut survey = survey(cx, source, &mirror).await?;
    adopt(cx, &mut survey).await?;
    for (name, wanted) in std::mem::take(&mut survey.wanted) {
        match update(cx, &name, &wanted).await {
            Ok(()) => drop(survey.wanted.insert(name, wanted)),
            Err(error) => survey.skip(name.as_str(), &error),
        }
    }
    watch_promoted(cx, source, &mirror, &survey.promoted).await?;
    Ok(survey)
}

/// Finds out what `mirror` should have. It changes nothing.
pub(crate) async fn survey(cx: &Context, source: &mut Source, mirror: &Mirror) -> Result<Survey> {
    let (filter, mut survey) = (Filter::of_topics(&mirror.config)?, Survey::default());
    for topic in source.topics(&cx.env, &mirror.config, None).await? {
        let name = topic.name.as_ref().map_or("", |n| n.as_str()).to_owned();
        match mirror.topics.get_key_value(&*name) {
            // The copy reports that the topic was created anew.
            Some((_, listed))
                if !listed.source_id.is_nil() && listed.source_id != topic.topic_id => {}
            Some((name, listed)) if listed.phase.is_promoted() => {
                survey.promoted.push((name.clone(), topic));
            }
            None if topic.is_internal || !filter.selects(&name) => {}
            _ => match check(&name, &topic, mirror.is_promoted) {
                Ok((name, wanted)) => drop(survey.wanted.insert(name, wanted)),
                Err(error) => survey.skip(&name, &error),
            },
        }
    }
    describe_settings(source, &mut survey).await?;
    let state = cx.env.state();
    let unlisted = survey.wanted.iter();
    let unlisted = unlisted.filter(|(name, _)| !mirror.topics.contains_key(*name));
    let (mut existing, mut refused) = (Vec::new(), Vec::new());
    for (stored, wanted) in unlisted.filter_map(|(n, wanted)| Some((state.topic_named(n)?, wanted)))
    {
        let name = stored.name.clone();
        match state.mirror_of(stored) {
            // Another broker has just created it.
            Some(other) if other == cx.name => {}
            Some(other) => refused.push((name, format!("mirror {other} has a topic of this name"))),
            None if stored.partitions.len() > wanted.partitions as usize => {
                let reason =
                    "a topic of this name has more partitions here; delete it or exclude it";
                refused.push((name, reason.to_owned()));
            }
            None => existing.push((name, stored.id)),
        }
    }
    drop(state);
    let ids: Vec<_> = existing.iter().map(|(_, id)| *id).collect();
    let emptiness = peers::are_empty(&cx.env, &ids, false).await;
    for ((name, _), is_empty) in existing.into_iter().zip(emptiness) {
        let unknown = "a topic of this name exists here, and one of its leaders does not answer";
        match is_empty {
            Some(true) => {}
            Some(false) => refused.push((name, HAS_RECORDS.to_owned())),
            None => refused.push((name, unknown.to_owned())),
        }
    }
    for (name, reason) in refused {
        survey.skip(name.as_str(), &anyhow::Error::msg(reason));
    }
    Ok(survey)
}

fn check(name: &str, topic: &MetadataResponseTopic, is_late: bool) -> Result<(TopicName, Wanted)> {
    ensure!(!is_late, "it appeared at the source after the promotion");
    sq_client::check("the source", topic.error_code, None)?;
    let allowed = topic.topic_authorized_operations;
    let missing = OPERATIONS
        .iter()
        .filter(|(code, _)| allowed & 1 << code == 0);
    let missing: Vec<_> = missing.map(|(_, name)| *name).collect();
    // The lowest value means that the source does not say.
    ensure!(
        allowed == i32::MIN || missing.is_empty(),
        "the source's user needs the {} permission on the topic",
        missing.join(" and ")
    );
    let wanted = Wanted {
        source_id: topic.topic_id,
        partitions: topic.partitions.len().try_into()?,
        settings: Settings::new(),
    };
    Ok((TopicName::new(name)?, wanted))
}

async fn describe_settings(source: &mut Source, survey: &mut Survey) -> Result<()> {
    let names: Vec<_> = survey.wanted.keys().cloned().collect();
    for chunk in names.chunks(TOPICS_PER_REQUEST) {
        let resources = chunk.iter().map(|name| {
            DescribeConfigsResource::default()
                .with_resource_type(TOPIC_RESOURCE)
                .with_resource_name(text(name.as_str()))
                .with_configuration_keys(None)
        });
        let request = DescribeConfigsRequest::default().with_resources(resources.collect());
        let results = source.any()?.call(&request).await?.results;
        for name in chunk {
            let mut all = results.iter();
            let found = all.find(|result| result.resource_name.as_str() == name.as_str());
            let described = found.context("the source does not describe its settings");
            let settings = described.and_then(|result| {
                if result.error_code == ResponseError::TopicAuthorizationFailed.code() {
                    bail!("the source's user needs the DescribeConfigs permission on the topic");
                }
                sq_client::check("its settings", result.error_code, None)?;
                let described = result.configs.iter().map(|config| Described {
                    name: &config.name,
                    value: config.value.as_deref(),
                    is_default: config.config_source == DEFAULT_SOURCE,
                });
                Ok(settings::overrides(described, &mut survey.skipped_settings))
            });
            match (settings, survey.wanted.get_mut(name)) {
                (Ok(found), Some(wanted)) => {
                    wanted.settings = settings::or_unlimited_retention(found);
                }
                (Ok(_), None) => {}
                (Err(error), _) => survey.skip(name.as_str(), &error),
            }
        }
    }
    Ok(())
}

/// Takes over the wanted topics that exist, and ends any adoption that was interrupted.
async fn adopt(cx: &Context, survey: &mut Survey) -> Result<()> {
    let state = cx.env.state();
    let adoptions = survey.wanted.iter().filter_map(|(name, wanted)| {
        let stored = state.topic_named(name)?;
        let is_free = state.mirror_of(stored).is_none();
        is_free.then_some(MirrorChange::Adopt(stored.id, wanted.source_id))
    });
    let adoptions = adoptions.collect();
    drop(state);
    cx.propose_all(adoptions).await?;
    let adopting: Vec<_> = (cx.mirror()?.topics.iter())
        .filter(|(_, topic)| topic.phase == MirrorPhase::Adopting)
        .map(|(name, topic)| (name.clone(), topic.id))
        .collect();
    if adopting.is_empty() {
        return Ok(());
    }
    peers::catch_up(&cx.env).await;
    cx.env.clock.sleep(ADOPTION_DELAY).await;
    let ids: Vec<_> = adopting.iter().map(|(_, id)| *id).collect();
    let emptiness = peers::are_empty(&cx.env, &ids, true).await;
    for ((name, id), is_empty) in adopting.into_iter().zip(emptiness) {
        match (is_empty, survey.wanted.get(&name)) {
            (None, _) => {}
            // The settings come first, because they decide how the copy treats the records.
            (Some(true), Some(wanted)) => match configure(cx, id, wanted).await {
                Ok(()) => cx.propose(MirrorChange::Adopted(id, true)).await?,
                Err(error) => survey.skip(name.as_str(), &error),
            },
            (Some(is_empty), _) => {
                // Another broker may have ended the adoption, and begun to copy.
                cx.propose_all(vec![MirrorChange::Adopted(id, false)])
                    .await?;
                if !is_empty && !cx.mirror()?.topics.contains_key(&name) {
                    survey.skip(name.as_str(), &anyhow::Error::msg(HAS_RECORDS));
                }
            }
        }
    }
    Ok(())
}

async fn update(cx: &Context, name: &TopicName, wanted: &Wanted) -> Result<()> {
    let listed = cx.mirror()?.topics.get(name).map(|t| (t.id, t.phase));
    match listed {
        Some((id, MirrorPhase::Copying)) => configure(cx, id, wanted).await,
        Some(_) => Ok(()),
        None => {
            let pairs = wanted.settings.iter().map(|(k, v)| (&**k, Some(&**v)));
            let topic = NewTopic {
                mirror: cx.name.clone(),
                source_id: wanted.source_id,
                name: name.clone(),
                partitions: wanted.partitions,
                overrides: TopicOverrides::from_pairs(pairs)?,
            };
            cx.env.host.create_topic(topic).await?;
            let is_listed = cx.mirror()?.topics.contains_key(name);
            ensure!(is_listed, "a topic of this name has just been created here");
            Ok(())
        }
    }
}

async fn configure(cx: &Context, id: TopicId, wanted: &Wanted) -> Result<()> {
    let stored = cx.env.state().topic(id).map(|t| TopicRecord::of(t));
    let stored = stored.context("the topic has just been deleted")?;
    let edits = settings::edits(&stored.configs, &wanted.settings);
    if !edits.is_empty() {
        cx.env.host.edit_settings(id, edits).await?;
    }
    if stored.partitions < wanted.partitions {
        cx.env.host.add_partitions(id, wanted.partitions).await?;
    }
    Ok(())
}

/// Records the promoted topics to which somebody has written at the source.
async fn watch_promoted(
    cx: &Context,
    source: &mut Source,
    mirror: &Mirror,
    promoted: &[(TopicName, MetadataResponseTopic)],
) -> Result<()> {
    let watched = |name: &str| {
        let listed = mirror.topics.get(name);
        listed.filter(|listed| listed.phase == MirrorPhase::Promoted)
    };
    let topics = promoted
        .iter()
        .filter(|(name, _)| watched(name.as_str()).is_some());
    let topics: Vec<_> = topics.map(|(_, topic)| topic.clone()).collect();
    let ((ends, outcome), mut grown) = (source.ends(&topics).await, BTreeSet::new());
    for ((topic, partition), source_end) in ends {
        let Some(listed) = watched(&topic) else {
            continue;
        };
        let final_end = listed
            .ends
            .get(&partition.cast_unsigned())
            .map_or(0, |e| *e);
        if source_end > final_end {
            tracing::error!(
                mirror = cx.name,
                topic,
                partition,
                final_end,
                source_end,
                "the source has records that the promoted topic lacks; stop its producers"
            );
            grown.insert(listed.id);
        }
    }
    let changes = grown.into_iter().map(MirrorChange::SourceGrew);
    cx.propose_all(changes.collect()).await.and(outcome)
}
