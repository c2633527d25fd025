//! A mirror's options, and what is checked and recorded before it takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use sq_client::request::EARLIEST;
use sq_meta::{EvidenceChange, Mirror, MirrorChange, MirrorConfig, TopicEvidence};
use sq_protocol::admin::mirror::{Found, MirrorOptions};
use sq_storage::TopicName;

use crate::context::{Context, some_of};
use crate::filter::Filter;
use crate::groups;
use crate::peers::{self, Query};
use crate::source::Source;
use crate::topics::{self, Survey};

pub(crate) fn options(mirror: &Mirror) -> MirrorOptions {
    let config = &mirror.config;
    let pattern = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    MirrorOptions {
        source_config: Some(config.source_config.clone()),
        topics: pattern(&config.topics),
        exclude_topics: pattern(&config.excluded_topics),
        groups: pattern(&config.groups),
        exclude_groups: pattern(&config.excluded_groups),
        bytes_per_second: Some(config.bytes_per_second).filter(|rate| *rate > 0),
        follows_access: Some(mirror.followed_access.is_some()),
    }
}

pub(crate) fn with_options(
    mut config: MirrorConfig,
    options: MirrorOptions,
) -> Result<MirrorConfig> {
    for (value, option) in [
        (&mut config.source_config, options.source_config),
        (&mut config.topics, options.topics),
        (&mut config.excluded_topics, options.exclude_topics),
        (&mut config.groups, options.groups),
        (&mut config.excluded_groups, options.exclude_groups),
    ] {
        *value = option.unwrap_or(std::mem::take(value));
    }
    config.bytes_per_second = options.bytes_per_second.unwrap_or(config.bytes_per_second);
    ensure!(
        Path::new(&config.source_config).is_absolute(),
        "the source's properties file needs an absolute path"
    );
    Filter::of_topics(&config)?;
    Filter::of_groups(&config)?;
    Ok(config)
}

/// Has every live broker connect with the file. Returns the source's cluster id.
pub(crate) async fn check_brokers(cx: &Context, path: &str) -> Result<String> {
    let (env, mut ids) = (&cx.env, BTreeSet::new());
    let (query, own) = (Query::Check(path.to_owned()), peers::check(env, path));
    for (broker, answer) in peers::ask_all(env, &query, own).await {
        match answer.with_context(|| format!("broker {broker} does not answer; try again"))? {
            Ok(id) => ids.insert(id),
            Err(error) => bail!("broker {broker} cannot use the source: {error}"),
        };
    }
    ensure!(
        ids.len() == 1,
        "{path} leads to different clusters on different brokers"
    );
    ensure!(
        !ids.contains(env.host.cluster_id()),
        "{path} leads to this cluster, which cannot mirror itself"
    );
    Ok(ids.pop_first().unwrap_or_default())
}

/// Fails if the survey has left out one of the topics that `is_needed` accepts.
pub(crate) fn require_topics(survey: &Survey, is_needed: impl Fn(&str) -> bool) -> Result<()> {
    let skipped = survey.skipped_topics.iter();
    let skipped = skipped.filter(|(topic, _)| is_needed(topic));
    let lines = some_of(skipped.map(|(topic, reason)| format!("{topic}: {reason}")));
    ensure!(
        lines.is_empty(),
        "some topics cannot be mirrored:\n  {}",
        lines.join("\n  ")
    );
    Ok(())
}

/// Checks everything that `mirror` would read, and also returns the topics. It changes nothing.
pub(crate) async fn check_source(
    cx: &Context,
    source: &mut Source,
    mirror: &Mirror,
) -> Result<(Found, Vec<TopicName>)> {
    let survey = topics::survey(cx, source, mirror).await?;
    require_topics(&survey, |_| true)?;
    let (groups, unmatched) = groups::check(&cx.env, source, &mirror.config).await?;
    let partitions = survey.wanted.values().map(|t| u64::from(t.partitions));
    let found = Found {
        source_cluster_id: mirror.config.source_cluster_id.clone(),
        topics: survey.wanted.len(),
        partitions: partitions.sum(),
        groups,
        skipped_settings: survey.skipped_settings,
        warnings: [source.warnings.clone(), survey.unmatched_filters, unmatched].concat(),
    };
    Ok((found, survey.wanted.into_keys().collect()))
}

/// Records where the source starts in topics that the mirror is about to take. It counts as missed what the source deletes from
/// there on, and anything that it deletes in later topics and partitions.
pub(crate) async fn begin(
    cx: &Context,
    source: &mut Source,
    config: &MirrorConfig,
    names: &[TopicName],
) -> Result<MirrorChange> {
    let asked: Vec<_> = names.iter().map(TopicName::as_str).collect();
    let topics = source.topics(&cx.env, config, Some(&asked)).await?;
    let ((starts, _), mut all) = (source.offsets(&topics, EARLIEST).await, BTreeMap::new());
    for topic in &topics {
        let name = TopicName::new(topic.name.as_ref().map_or("", |name| name.as_str()))?;
        let mut evidence = TopicEvidence::default();
        for index in topic.partitions.iter().map(|p| p.partition_index) {
            match starts.get(&(name.to_string(), index)) {
                Some(0) => {}
                Some(start) => {
                    evidence
                        .partitions
                        .entry(index.cast_unsigned())
                        .or_default()
                        .counted = *start;
                }
                None => evidence.has_unknown_start = true,
            }
        }
        if evidence != TopicEvidence::default() {
            all.insert(name, Arc::new(evidence));
        }
    }
    Ok(MirrorChange::Evidence(EvidenceChange::Begin(all)))
}
