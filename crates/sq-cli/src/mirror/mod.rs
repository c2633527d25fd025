//! `sq mirror`: copies another cluster's topics and group offsets, and promotes the copies.

mod acls;
mod promote;
mod status;
mod switch;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use sq_config::Unit;
use sq_protocol::admin::command;
use sq_protocol::admin::mirror::{
    Found, MirrorAction, MirrorOptions, Named, mirror_command, mirrors_command,
};
use sq_util::words::counted;

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Format, FormatFlag, note};

/// A broker checks the source and creates its topics before it answers.
const PATIENCE: Duration = Duration::from_mins(10);

/// The arguments of `sq mirror`.
#[derive(Debug, Args)]
pub struct MirrorArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check a source cluster, and start to copy its topics and its groups' offsets.
    Create {
        #[command(flatten)]
        target: Target,
        /// Client properties of the source. Every broker needs the file at this path.
        #[arg(long, value_name = "FILE")]
        source_config: PathBuf,
        /// Succeed if the mirror exists, and leave it as it is.
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        selection: Selection,
    },
    /// Change a mirror's file, filters or rate limit. Topics that it has already stay in it.
    ///
    /// Exclusions are added to the earlier ones. An empty one, as in --exclude-topics '', removes those.
    Alter {
        #[command(flatten)]
        target: Target,
        /// Client properties of the same source. Every broker needs the file at this path.
        #[arg(long, value_name = "FILE")]
        source_config: Option<PathBuf>,
        #[command(flatten)]
        selection: Selection,
    },
    /// List the mirrors.
    List(Broker),
    /// Show the progress, the lag and the errors of each topic.
    Status {
        #[command(flatten)]
        target: Target,
        /// Show each partition.
        #[arg(long)]
        partitions: bool,
    },
    /// Stop copying.
    Pause(Target),
    /// Copy again after a pause, retry failed partitions, and cancel an unfinished promotion.
    Resume(Target),
    /// Wait until the source is quiet and everything is copied, and then allow writes.
    Promote(promote::PromoteArgs),
    /// Make a standby the primary, and the primary its standby. Both must be sq clusters.
    ///
    /// It fences the primary, waits until records and offsets are level, promotes the standby and reverses the mirror. After a forced
    /// promotion, it lets the old primary rejoin. Run it again if it is interrupted.
    Switch(switch::SwitchArgs),
    /// Remove a mirror. Its promoted topics stay.
    Delete {
        #[command(flatten)]
        target: Target,
        /// Also delete its topics that are not promoted. Needs --yes.
        #[arg(long, requires = "yes")]
        delete_topics: bool,
        /// Succeed if the mirror does not exist.
        #[arg(long)]
        if_exists: bool,
        /// Confirm the deletion of topics.
        #[arg(long)]
        yes: bool,
    },
    /// Add the source's ACLs to this cluster.
    CopyAcls(acls::CopyAclsArgs),
}

#[derive(Debug, Args)]
struct Target {
    /// The mirror's name.
    name: String,
    #[command(flatten)]
    broker: Broker,
}

#[derive(Debug, Args)]
struct Selection {
    /// Copy only the topics whose whole name matches. Repeat it, or separate patterns with commas [default: all].
    #[arg(long, value_name = "REGEX")]
    topics: Vec<String>,
    /// Leave out the topics whose whole name matches.
    #[arg(long, value_name = "REGEX")]
    exclude_topics: Vec<String>,
    /// Copy only the offsets of the groups whose whole id matches [default: all].
    #[arg(long, value_name = "REGEX")]
    groups: Vec<String>,
    /// Leave out the groups whose whole id matches.
    #[arg(long, value_name = "REGEX")]
    exclude_groups: Vec<String>,
    /// The most that each broker copies in a second, such as 20MiB; 0 for no limit [default: 0].
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    bytes_per_second: Option<u64>,
    /// Follow the users, ACLs and quotas of an sq cluster, revocations included [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    follow_access: Option<bool>,
}

fn bytes(text: &str) -> Result<u64, String> {
    let bytes = Unit::BytesPerSecond.parse(text);
    let bytes = bytes.map_err(|expected| format!("neither {expected}"))?;
    bytes.try_into().map_err(|_| "it is negative".to_owned())
}

impl Selection {
    fn options(self, source_config: Option<&Path>) -> Result<MirrorOptions> {
        let any = |patterns: Vec<String>| (!patterns.is_empty()).then(|| patterns.join("|"));
        Ok(MirrorOptions {
            source_config: source_config.map(absolute).transpose()?,
            // No topic name has a comma, so one can only be meant to separate names.
            topics: any(self.topics).map(|all| separate(&all)),
            exclude_topics: any(self.exclude_topics).map(|all| separate(&all)),
            groups: any(self.groups),
            exclude_groups: any(self.exclude_groups),
            bytes_per_second: self.bytes_per_second,
            follows_access: self.follow_access,
        })
    }
}

fn absolute(path: &Path) -> Result<String> {
    let path = std::path::absolute(path)?.into_os_string();
    path.into_string().ok().context("the path is not UTF-8")
}

/// Turns `a, b` into `a|b`, unless the pattern may have a comma in a repetition.
fn separate(pattern: &str) -> String {
    if pattern.contains('{') {
        return pattern.to_owned();
    }
    let parts: Vec<_> = pattern.split(',').map(str::trim).collect();
    parts.join("|")
}

/// A connection, and the mirror that a command is about.
struct Session {
    client: ClusterClient,
    name: String,
}

impl Target {
    async fn connect(&self) -> Result<Session> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        // Lets the client turn to another broker if this one fails.
        client.metadata(Some(&[])).await?;
        client.patience = PATIENCE;
        let name = self.name.clone();
        Ok(Session { client, name })
    }

    /// An older broker ignores the option.
    async fn check_access(&self, follows: Option<bool>) -> Result<()> {
        if follows == Some(true) {
            let options = self.call(mirror_command::Status {}).await?.options;
            let too_old =
                "the mirror exists, but the broker is too old for --follow-access; upgrade it";
            ensure!(options.follows_access == follows, too_old);
        }
        Ok(())
    }

    async fn exists(&self) -> Result<bool> {
        let client = &mut self.connect().await?.client;
        let command = mirrors_command::List {};
        let all = call_admin(client, Route::Any, &command).await?;
        Ok(all.iter().any(|mirror| mirror.name == self.name))
    }

    async fn call<C: command::Command<Set = MirrorAction>>(
        &self,
        action: C,
    ) -> Result<C::Response> {
        self.connect().await?.call(action).await
    }
}

impl Session {
    async fn call<C: command::Command<Set = MirrorAction>>(
        &mut self,
        action: C,
    ) -> Result<C::Response> {
        let command = Named(self.name.clone(), action);
        call_admin(&mut self.client, Route::Any, &command).await
    }
}

impl MirrorArgs {
    fn context(&self) -> crate::Context {
        match &self.command {
            // It has two clusters, and names the right one in its advice.
            Command::Switch(_) => crate::Context::default(),
            Command::List(broker) => broker.context(),
            Command::Create { target, .. }
            | Command::Alter { target, .. }
            | Command::Status { target, .. }
            | Command::Pause(target)
            | Command::Resume(target)
            | Command::Delete { target, .. }
            | Command::Promote(promote::PromoteArgs { target, .. })
            | Command::CopyAcls(acls::CopyAclsArgs { target, .. }) => target.broker.context(),
        }
    }

    pub async fn run(self) -> ExitCode {
        let context = self.context();
        let mut output = String::new();
        let result = self.command.execute(self.format.get(), &mut output).await;
        context
            .finish(output.as_bytes(), result.map_err(|e| describe(&e)))
            .await
    }
}

impl Command {
    async fn execute(self, format: Format, output: &mut String) -> Result<()> {
        *output = match self {
            Self::Create {
                target,
                if_not_exists: true,
                ..
            } if target.exists().await? => format.exists("mirror", &target.name),
            Self::Delete {
                target,
                if_exists: true,
                ..
            } if !target.exists().await? => format.missing("mirror", &target.name),
            Self::Create {
                target,
                source_config,
                selection,
                ..
            } => {
                let options = selection.options(Some(&source_config))?;
                let follows_access = options.follows_access;
                announce(
                    &target,
                    &target.call(mirror_command::Create { options }).await?,
                );
                target.check_access(follows_access).await?;
                format.done("created", &target.name)
            }
            Self::Alter {
                target,
                source_config,
                selection,
            } => {
                let follows_access = selection.follow_access;
                alter(&target, selection.options(source_config.as_deref())?).await?;
                target.check_access(follows_access).await?;
                format.done("altered", &target.name)
            }
            Self::List(broker) => {
                let client = &mut ClusterClient::connect(&broker).await?;
                let command = mirrors_command::List {};
                let all = call_admin(client, Route::Any, &command).await?;
                status::list(&all, format)
            }
            Self::Status { target, partitions } => status::describe(
                &target.call(mirror_command::Status {}).await?,
                partitions,
                format,
            )?,
            Self::Pause(target) => {
                target.call(mirror_command::Pause {}).await?;
                format.done("paused", &target.name)
            }
            Self::Resume(target) => {
                target.call(mirror_command::Resume {}).await?;
                format.done("resumed", &target.name)
            }
            Self::Delete {
                target,
                delete_topics,
                ..
            } => {
                let action = mirror_command::Delete { delete_topics };
                target.call(action).await?;
                if delete_topics {
                    target
                        .broker
                        .context()
                        .note("`sq topic undo` lists the deleted topics that can be brought back");
                }
                format.done("deleted", &target.name)
            }
            Self::Promote(args) => args.run(format).await?,
            Self::Switch(args) => args.run(format).await?,
            Self::CopyAcls(args) => return args.run(format, output).await,
        };
        Ok(())
    }
}

async fn alter(target: &Target, mut options: MirrorOptions) -> Result<()> {
    let session = &mut target.connect().await?;
    if options.exclude_topics.is_some() || options.exclude_groups.is_some() {
        let earlier = session.call(mirror_command::Status {}).await?.options;
        options.exclude_topics = options
            .exclude_topics
            .map(|new| add(earlier.exclude_topics, &new));
        options.exclude_groups = options
            .exclude_groups
            .map(|new| add(earlier.exclude_groups, &new));
    }
    if let Some(found) = session.call(mirror_command::Alter { options }).await? {
        announce(target, &found);
        let status = session.call(mirror_command::Status {}).await?;
        note(status::printable(&status::filters(&status.options)));
    }
    Ok(())
}

/// Adds exclusions to the earlier ones, unless the first is empty.
fn add(earlier: Option<String>, new: &str) -> String {
    match earlier {
        Some(earlier) if !new.is_empty() && !new.starts_with('|') => {
            if format!("|{earlier}|").contains(&format!("|{new}|"))
                && !earlier.contains(['(', '[', '\\'])
                || earlier == new
            {
                earlier
            } else {
                format!("{earlier}|{new}")
            }
        }
        _ => new.trim_start_matches('|').to_owned(),
    }
}

/// An error with its causes. The client's errors name theirs already.
fn describe(error: &anyhow::Error) -> String {
    let causes = error.chain().skip(1).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| {
        if text.contains(&cause) {
            text
        } else {
            format!("{text}: {cause}")
        }
    })
}

fn announce(target: &Target, found: &Found) {
    note(format_args!(
        "cluster {} has {} with {}, and {}, to copy",
        found.source_cluster_id.escape_debug(),
        counted(found.topics, "topic"),
        counted(found.partitions, "partition"),
        counted(found.groups, "group"),
    ));
    note(
        "the source lists only the topics and groups that its user has the Describe permission on",
    );
    status::note_settings(&found.skipped_settings);
    for line in &found.warnings {
        target
            .broker
            .context()
            .note(format_args!("warning: {}", status::printable(line)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_topics_except_in_a_repetition() {
        assert_eq!(separate("a, b.*|c"), "a|b.*|c");
        assert_eq!(separate("a{1,2}"), "a{1,2}");
    }

    #[test]
    fn exclusions_add_up_until_an_empty_one() {
        for (new, expected) in [("c", "a|b|c"), ("b", "a|b"), ("", ""), ("|c", "c")] {
            assert_eq!(add(Some("a|b".into()), new), expected);
        }
        assert_eq!(add(Some("x(a|b|c)".into()), "b"), "x(a|b|c)|b");
        assert_eq!(add(None, "a"), "a");
    }
}
