//! The operator's commands, except for promotions.

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::BoxFuture;
use sq_meta::{Feature, Mirror, MirrorChange, MirrorConfig, MirrorPhase, SwitchChange};
use sq_protocol::admin::cluster::ClusterAdminResponse;
use sq_protocol::admin::command::Command;
use sq_protocol::admin::failure::Failure;
use sq_protocol::admin::mirror::{
    Found, MirrorAction, MirrorCommand, MirrorOptions, mirror_command as action, mirrors_command,
};

use crate::context::{Context, some_of};
use crate::filter::Filter;
use crate::service::Mirrors;
use crate::setup::{begin, check_brokers, check_source, require_topics, with_options};
use crate::source::Source;
use crate::{access, peers, promotion, switch, topics};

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
        match command {
            MirrorCommand::List => {
                let mut all = Vec::new();
                for name in self.names() {
                    let mut status = self.status(&name).await?;
                    status.topics.iter_mut().for_each(|t| t.partitions.clear());
                    all.push(status);
                }
                Ok(mirrors_command::List::reply(all))
            }
            MirrorCommand::ExportAccess => {
                let export = access::export(&self.env).await;
                export.map(mirrors_command::ExportAccess::reply)
            }
            MirrorCommand::Named(name, action) => self.run_action(name, action).await,
        }
    }

    async fn run_action(&self, name: String, action: MirrorAction) -> Result<ClusterAdminResponse> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        ensure!(
            (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain),
            "a mirror's name has 1 to {MAX_NAME_BYTES} letters, digits, dots, hyphens and underscores"
        );
        let cx = &*self.context(&name);
        if !matches!(
            action,
            MirrorAction::Create(_)
                | MirrorAction::Finish(_)
                | MirrorAction::Accept(_)
                | MirrorAction::DescribeSwitch
                | MirrorAction::Fence { .. }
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
            MirrorAction::DescribeSwitch => {
                return switch::describe(cx)
                    .await
                    .map(action::DescribeSwitch::reply);
            }
            MirrorAction::Fence {
                source_config,
                other,
                dry_run,
            } => (switch::fence(cx, source_config, other, dry_run).await).map(action::Fence::reply),
            MirrorAction::Settle => switch::settle::run(cx).await.map(action::Settle::reply),
            MirrorAction::Rejoin => switch::rejoin(cx).await.map(action::Rejoin::reply),
            MirrorAction::Release => switch::release(cx).await.map(action::Release::reply),
            MirrorAction::PromoteFenced => {
                (promotion::start_fenced(cx).await).map(action::PromoteFenced::reply)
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

/// Checks that access can be followed, if it is to be. Returns the change, unless there is none.
async fn check_access(
    cx: &Context,
    mirror: &Mirror,
    follows: Option<bool>,
) -> Result<Option<MirrorChange>> {
    if follows == Some(true) {
        (cx.env.host).require("following access", Feature::MirrorSwitches)?;
        access::read(cx, &mut Source::default(), &mirror.config).await?;
    }
    let changed = follows.filter(|follows| *follows != mirror.followed_access.is_some());
    Ok(changed.map(|follows| SwitchChange::FollowAccess(follows).into()))
}

async fn create(cx: &Context, options: MirrorOptions) -> Result<Found> {
    let follows_access = options.follows_access;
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
    let following = check_access(cx, &mirror, follows_access).await?;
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
    cx.propose_all(Vec::from_iter(following)).await?;
    if !mirror.is_paused {
        let created = topics::follow(cx, source).await;
        let created = created.and_then(|survey| require_topics(&survey, |_| true));
        let created = created.and(access::follow(cx, source).await);
        created.context("the mirror exists and will keep trying, but")?;
    }
    peers::catch_up(&cx.env).await;
    Ok(found)
}

/// Returns what the new settings select, unless only the rate has changed. That needs no source.
async fn alter(cx: &Context, options: MirrorOptions) -> Result<Option<Found>> {
    let mut mirror = Mirror::clone(&*cx.mirror()?);
    let follows_access = options.follows_access;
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
    let following = check_access(cx, &mirror, follows_access).await?;
    cx.propose(MirrorChange::Alter(mirror.config)).await?;
    cx.propose_all(Vec::from_iter(following)).await?;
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
    ensure!(
        !cx.mirror()?.topics.values().any(|t| t.phase.is_fenced()),
        Failure::other("a switch has fenced the mirror's topics; run it again, or with --cancel")
            .suggest(
                "if the other cluster is lost, allow writes here with",
                format!("sq mirror promote {} --force --yes", cx.name)
            )
    );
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
