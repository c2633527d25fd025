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
use sq_meta::{Mirror, MirrorChange, MirrorPhase, TopicId};
use sq_partition::metadata::TopicRecord;
use sq_storage::TopicName;
use sq_util::quote::quote;
use uuid::Uuid;

use crate::context::{Context, TICK, Task, describe};
use crate::filter::Filter;
use crate::host::NewTopic;
use crate::settings::{self, Described, Settings};
use crate::source::Source;
use crate::{access, groups, peers, watch};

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
    pub(crate) unmatched_filters: Vec<String>,
    /// The plain names among those filters.
    pub(crate) unmatched_names: Vec<TopicName>,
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
    let (mut was_following, mut markers) = (false, watch::MarkerEnds::new());
    loop {
        let mirror = cx.mirror()?;
        let is_forced = mirror.promotion.as_ref().is_some_and(|p| p.request.force);
        let (is_controller, is_promoted) = (env.host.is_controller(), mirror.is_promoted);
        let is_following = is_controller && !mirror.is_paused && !is_forced;
        drop(mirror);
        if std::mem::replace(&mut was_following, is_following) != is_following {
            (source, due_ms) = (Source::default(), 0);
            cx.note(Task::Topics, Ok(()));
            cx.note(Task::GroupSettings, Ok(()));
            cx.note(Task::Access, Ok(()));
            publish(cx, Survey::default());
        }
        if !is_controller {
            cx.note(Task::Watch, Ok(()));
        } else if env.now_ms() >= due_ms && !is_forced {
            if is_following {
                follow_all(cx, &mut source, is_promoted).await;
            }
            let watched = watch::look(cx, &mut source, &mut markers).await;
            cx.note(Task::Watch, watched.inspect_err(|_| source.disconnect()));
            due_ms = env.now_ms() + env.settings.topics_interval_ms;
        }
        env.clock.sleep(TICK).await;
    }
}

/// Follows the topics, the groups' settings, and access.
async fn follow_all(cx: &Context, source: &mut Source, is_promoted: bool) {
    let mut outcome = follow(cx, source)
        .await
        .inspect_err(|_| source.disconnect());
    let mut reviewed = Ok(());
    match &mut outcome {
        Ok(survey) if is_promoted => survey.unmatched_filters.clear(),
        Ok(survey) => {
            reviewed = groups::settings::follow(cx, source).await.map(|review| {
                survey.unmatched_filters.extend(review.unmatched_filters);
                survey.skipped_settings.extend(review.skipped);
            });
        }
        Err(_) => {}
    }
    cx.note(Task::GroupSettings, reviewed);
    cx.note(Task::Access, access::follow(cx, source).await);
    let outcome = outcome.map(|survey| publish(cx, survey));
    // The watch reports that the source of a promoted mirror is gone.
    cx.note(Task::Topics, if is_promoted { Ok(()) } else { outcome });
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
    progress.unmatched_filters = survey.unmatched_filters;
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
    Ok(survey)
}

/// Finds out what `mirror` should have. It changes nothing.
pub(crate) async fn survey(cx: &Context, source: &mut Source, mirror: &Mirror) -> Result<Survey> {
    let (filter, mut survey) = (Filter::of_topics(&mirror.config)?, Survey::default());
    let topics = source.topics(&cx.env, &mirror.config, None).await?;
    let names: Vec<_> = topics
        .iter()
        .filter_map(|t| Some(t.name.as_ref()?.as_str()))
        .collect();
    survey.unmatched_filters = filter.warnings(&names);
    let unmatched = filter.unmatched(&names).into_iter();
    survey.unmatched_names = unmatched
        .filter_map(|name| TopicName::new(name).ok())
        .collect();
    for topic in topics {
        let name = topic.name.as_ref().map_or("", |n| n.as_str()).to_owned();
        match mirror.topics.get(&*name) {
            // The copy reports that the topic was created anew.
            Some(listed) if !listed.source_id.is_nil() && listed.source_id != topic.topic_id => {}
            Some(listed) if listed.phase.is_promoted() => {}
            None if topic.is_internal || !filter.selects(&name) => {}
            _ => match check(&name, &topic, mirror.is_promoted) {
                Ok((name, wanted)) => drop(survey.wanted.insert(name, wanted)),
                Err(error) => survey.skip(&name, &error),
            },
        }
    }
    describe_settings(source, &mut survey).await?;
    let unlisted = survey.wanted.iter();
    let unlisted = unlisted.filter(|(name, _)| !mirror.topics.contains_key(*name));
    let (mut existing, mut refused) = (Vec::new(), Vec::new());
    for (name, wanted) in unlisted {
        let state = cx.env.state();
        let Some(stored) = state.topic_named(name) else {
            continue;
        };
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
    let adoptions = survey.wanted.iter().filter_map(|(name, wanted)| {
        let state = cx.env.state();
        let stored = state.topic_named(name)?;
        let is_free = state.mirror_of(stored).is_none();
        is_free.then_some(MirrorChange::Adopt(stored.id, wanted.source_id))
    });
    let adoptions = adoptions.collect();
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
            let own = own_settings(cx, name)?;
            let pairs = wanted.settings.iter().chain(&own);
            let pairs = pairs.map(|(k, v)| (&**k, Some(&**v)));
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

/// The copy that replaces a diverged topic keeps what was this cluster's choice, such as its replication factor.
fn own_settings(cx: &Context, name: &TopicName) -> Result<Settings> {
    let (mirror, state) = (cx.mirror()?, cx.env.state());
    let mut diverged = mirror.diverged.iter();
    let kept = diverged.find(|(_, diverged)| diverged.name == *name);
    let kept = kept.and_then(|(id, _)| state.topic(*id));
    let mut own = kept.map_or_default(|topic| TopicRecord::of(topic).configs);
    own.retain(|key, _| settings::is_local(key));
    Ok(own)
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
