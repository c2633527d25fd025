//! The operator's commands, except for promotions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::BoxFuture;
use sq_meta::{EvidenceChange, Mirror, MirrorChange, MirrorConfig, MirrorPhase, TopicEvidence};
use sq_protocol::admin::cluster::ClusterAdminResponse;
use sq_protocol::admin::command::Command;
use sq_protocol::admin::failure::Failure;
use sq_protocol::admin::mirror::{
    Found, MirrorAction, MirrorCommand, MirrorOptions, mirror_command as action, mirrors_command,
};
use sq_storage::TopicName;

use crate::context::{Context, some_of};
use crate::filter::Filter;
use crate::peers::{self, Query};
use crate::service::Mirrors;
use crate::source::{EARLIEST, Source};
use crate::topics::{self, Survey};
use crate::{groups, promotion};

/// Each is a label in the metrics, and has connections of its own.
const MAX_MIRRORS: usize = 100;
const MAX_NAME_BYTES: usize = 64;

impl Mirrors {
    /// Boxed, so that the commands are compiled in this crate.
    pub fn execute(&self, command: MirrorCommand) -> BoxFuture<'_, Result<ClusterAdminResponse>> {
        Box::pin(self.run_command(command))
    }

    async fn run_command(&self, command: MirrorCommand) -> Result<ClusterAdminResponse> {
        self.env.host.catch_up().await;
        let MirrorCommand::Named(name, action) = command else {
            let mut all = Vec::new();
            for name in self.names() {
                let mut status = self.status(&name).await?;
                status.topics.iter_mut().for_each(|t| t.partitions.clear());
                all.push(status);
            }
            return Ok(mirrors_command::List::reply(all));
        };
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        ensure!(
            (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain),
            "a mirror's name has 1 to {MAX_NAME_BYTES} letters, digits, dots, hyphens and underscores"
        );
        let cx = &*self.context(&name);
        if !matches!(
            action,
            MirrorAction::Create(_) | MirrorAction::Finish(_) | MirrorAction::Accept(_)
        ) {
            cx.mirror()?;
        }
        let logged = format!("{action:?}");
        let response = match action {
            MirrorAction::Status => return self.status(&name).await.map(action::Status::reply),
            MirrorAction::Rewinds { topics } => {
                let rewinds = promotion::rewinds(self, cx, &topics).await;
                return rewinds.map(action::Rewinds::reply);
            }
            MirrorAction::Finish(id) => {
                return promotion::finish(self, cx, id, false)
                    .await
                    .map(action::Finish::reply);
            }
            MirrorAction::Accept(id) => {
                return promotion::finish(self, cx, id, true)
                    .await
                    .map(action::Accept::reply);
            }
            MirrorAction::Create(options) => create(cx, options).await.map(action::Create::reply),
            MirrorAction::Alter(options) => alter(cx, options).await.map(action::Alter::reply),
            MirrorAction::Pause => cx
                .propose(MirrorChange::Pause)
                .await
                .map(action::Pause::reply),
            MirrorAction::Resume => resume(cx).await.map(action::Resume::reply),
            MirrorAction::Delete { delete_topics } => {
                delete(cx, delete_topics).await.map(action::Delete::reply)
            }
            MirrorAction::Promote {
                topics,
                verify,
                force,
            } => (promotion::start(cx, &topics, verify, force).await).map(action::Promote::reply),
            MirrorAction::Cancel(id) => promotion::cancel(cx, id).await.map(action::Cancel::reply),
        }?;
        tracing::info!(mirror = name, command = logged, "changed a mirror");
        Ok(response)
    }
}

fn with_options(mut config: MirrorConfig, options: MirrorOptions) -> Result<MirrorConfig> {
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
async fn check_brokers(cx: &Context, path: &str) -> Result<String> {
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
async fn check_source(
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
async fn begin(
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

async fn create(cx: &Context, options: MirrorOptions) -> Result<Found> {
    let mut config = with_options(MirrorConfig::default(), options)?;
    config.source_cluster_id = check_brokers(cx, &config.source_config).await?;
    // Repeating the command completes it.
    let mirror = match cx.mirror() {
        Ok(mirror) if mirror.config == config => Mirror::clone(&mirror),
        Ok(_) => bail!(
            Failure::other("the mirror exists with other settings")
                .suggest("change them with", format!("sq mirror alter {}", cx.name))
        ),
        Err(_) => {
            let count = cx.env.state().mirrors().len();
            ensure!(count < MAX_MIRRORS, "the limit is {MAX_MIRRORS} mirrors");
            Mirror {
                config,
                ..Mirror::default()
            }
        }
    };
    let source = &mut Source::default();
    let (found, names) = check_source(cx, source, &mirror).await?;
    ensure!(
        found.topics > 0 || mirror.config.topics.is_empty() || mirror.id > 0,
        "the source has no topic that matches --topics and that its user has the Describe permission on"
    );
    if mirror.id == 0 {
        // One commit, because the controller starts to copy at once.
        let begun = begin(cx, source, &mirror.config, &names).await?;
        cx.propose_all(vec![MirrorChange::Create(mirror.config.clone()), begun])
            .await?;
        ensure!(
            cx.mirror()?.config == mirror.config,
            "another command has just created the mirror"
        );
    }
    if !mirror.is_paused {
        let created = topics::follow(cx, source).await;
        let created = created.and_then(|survey| require_topics(&survey, |_| true));
        created.context("the mirror exists and will keep trying, but")?;
    }
    peers::catch_up(&cx.env).await;
    Ok(found)
}

/// Returns what the new settings select, unless only the rate has changed. That needs no source.
async fn alter(cx: &Context, options: MirrorOptions) -> Result<Option<Found>> {
    let mut mirror = Mirror::clone(&*cx.mirror()?);
    let config = with_options(mirror.config.clone(), options)?;
    mirror.config.bytes_per_second = config.bytes_per_second;
    let (mut found, before) = (None, Filter::of_topics(&mirror.config)?);
    if std::mem::replace(&mut mirror.config, config) != mirror.config {
        let (path, expected) = (
            &mirror.config.source_config,
            &mirror.config.source_cluster_id,
        );
        let id = check_brokers(cx, path).await?;
        ensure!(
            id == *expected,
            "{path} leads to cluster {id:?}, but the mirror copies cluster {expected:?}"
        );
        let source = &mut Source::default();
        let (mut checked, mut added) = check_source(cx, source, &mirror).await?;
        added.retain(|name| !before.selects(name.as_str()) && !mirror.topics.contains_key(name));
        let begun = begin(cx, source, &mirror.config, &added).await?;
        cx.propose_all(vec![begun]).await?;
        let filter = Filter::of_topics(&mirror.config)?;
        let open = mirror
            .topics
            .iter()
            .filter(|(_, topic)| !topic.phase.is_promoted());
        let kept = some_of(
            open.map(|(name, _)| name.to_string())
                .filter(|name| !filter.selects(name)),
        );
        checked.warnings.extend((!kept.is_empty()).then(|| {
            format!(
                "the mirror goes on copying these topics until you delete them on this cluster: {}",
                kept.join(", ")
            )
        }));
        found = Some(checked);
    }
    cx.propose(MirrorChange::Alter(mirror.config)).await?;
    Ok(found)
}

async fn cancel_promotion(cx: &Context) -> Result<()> {
    let promotion = cx.mirror()?.promotion.as_ref().map(|p| p.id);
    let cancel = promotion.map(MirrorChange::Cancel);
    cx.propose_all(Vec::from_iter(cancel)).await
}

/// Also cancels a promotion whose command was interrupted.
async fn resume(cx: &Context) -> Result<()> {
    cancel_promotion(cx).await?;
    cx.propose(MirrorChange::Resume).await
}

async fn delete(cx: &Context, delete_topics: bool) -> Result<()> {
    let in_phase = |phase| {
        let mirror = cx.mirror()?;
        let topics = mirror.topics.iter().filter(|(_, t)| t.phase == phase);
        anyhow::Ok(
            topics
                .map(|(n, t)| (n.to_string(), t.id))
                .collect::<Vec<_>>(),
        )
    };
    let copying = some_of(in_phase(MirrorPhase::Copying)?.into_iter().map(|t| t.0));
    ensure!(
        copying.is_empty() || delete_topics,
        Failure::other(format!(
            "the mirror has topics that are not promoted: {}",
            copying.join(", ")
        ))
        .suggest(
            "pass --delete-topics --yes, or keep them with",
            format!("sq mirror promote {} --yes", cx.name)
        )
    );
    // A paused mirror takes no more topics.
    cx.propose(MirrorChange::Pause).await?;
    let adopting = in_phase(MirrorPhase::Adopting)?.into_iter();
    let released = adopting.map(|(_, id)| MirrorChange::Adopted(id, false));
    cx.propose_all(released.collect()).await?;
    // Nothing may be promoted between the listing and the deletions.
    cancel_promotion(cx).await?;
    for (_, id) in in_phase(MirrorPhase::Copying)? {
        if delete_topics && cx.env.host.is_mirrored(id) {
            cx.env.host.delete_topic(id).await?;
        }
    }
    let deleted = cx.propose(MirrorChange::Delete).await;
    deleted.context("the mirror is paused but not deleted; run the command again")
}
