//! `sq mirror switch`. It sends the step that [`next_step`] finds, until none is left.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use serde_json::json;
use sq_protocol::admin::failure::Kind;
use sq_protocol::admin::mirror::{MirrorStatus, PromotionStep, mirror_command};
use sq_protocol::admin::switch::{
    FencePlan, Obstacle, PromotionKind, Step, SwitchState, next_step,
};
use sq_sim::{Clock, SystemClock};
use sq_util::words::counted;

use super::promote::{POLL_INTERVAL, Progress, differences, indented};
use super::status::{divergence, findings, names, printable, problems};
use super::{Session, Target, absolute, describe};
use crate::cluster_client::{Broker, quoted};
use crate::output::{Format, note};

/// Longer than the default `auto.commit.interval.ms`, so that consumers commit what they have read.
const COMMIT_WAIT: Duration = Duration::from_millis(5_500);
/// The primary is not fenced while the copy is further behind.
const MAX_LAG_MS: u64 = 5_000;

#[derive(Debug, Args)]
pub(super) struct SwitchArgs {
    /// The profile of the cluster that becomes the standby.
    #[arg(long, value_name = "PROFILE", value_parser = crate::profile::name)]
    from: String,
    /// The profile of the cluster that becomes the primary.
    #[arg(long, value_name = "PROFILE", value_parser = crate::profile::name)]
    to: String,
    /// Client properties of the new primary. Every broker of the old one needs the file at this path.
    #[arg(long, value_name = "FILE", required_unless_present = "cancel")]
    source_config: Option<PathBuf>,
    /// The new primary's mirror of the old one [default: the name after --from].
    #[arg(long, value_name = "NAME")]
    mirror: Option<String>,
    /// The mirror that the old primary gets [default: the name after --to].
    #[arg(long, value_name = "NAME")]
    reverse_mirror: Option<String>,
    /// Switch. Without it, only check both clusters and show what would happen.
    #[arg(long)]
    yes: bool,
    /// Switch although the copy or its groups differ from the source. The differences are printed.
    #[arg(long)]
    accept_differences: bool,
    /// Give up if the copy has not caught up after this long, or if the topics have been fenced for this long.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = crate::flags::timeout_ms)]
    max_wait: u32,
    /// Let the old primary take writes again after an interrupted switch, unless the standby was promoted.
    #[arg(long, conflicts_with_all = ["yes", "accept_differences"])]
    cancel: bool,
}

/// The two clusters, each with its mirror.
struct Switch<'a> {
    args: &'a SwitchArgs,
    new: Session,
    old: Session,
    last_step: Option<Step>,
}

type States = (Option<SwitchState>, Option<SwitchState>);

/// What has come of a step.
enum Outcome {
    Next,
    Waiting(Vec<String>),
    Failed(String),
    Done,
}

/// Returns the session, and its cluster's id.
async fn connect(profile: &str, mirror: &str) -> Result<(Session, String)> {
    let target = Target {
        name: mirror.to_owned(),
        broker: Broker::of_profile(profile)?,
    };
    let connecting = async {
        let mut session = target.connect().await?;
        let id = session.client.metadata(Some(&[])).await?.cluster_id;
        anyhow::Ok((session, id.unwrap_or_default().to_string()))
    };
    connecting.await.with_context(|| profile.to_owned())
}

impl SwitchArgs {
    pub(super) async fn run(self, format: Format) -> Result<String> {
        let (from, to) = (&self.from, &self.to);
        let (new, new_id) = connect(to, self.mirror.as_ref().unwrap_or(from)).await?;
        let (old, old_id) = connect(from, self.reverse_mirror.as_ref().unwrap_or(to)).await?;
        ensure!(new_id != old_id, "{from} and {to} are the same cluster");
        let (args, mirror) = (&self, new.name.clone());
        let switch = &mut Switch {
            args,
            new,
            old,
            last_step: None,
        };
        let (new, old) = switch.states().await?;
        let is_of = |state: &Option<SwitchState>, id| {
            (state.as_ref()).is_none_or(|state| state.source_cluster_id == id)
        };
        ensure!(
            is_of(&new, old_id),
            "mirror {mirror} of {to} does not copy {from}; name the right one with --mirror"
        );
        ensure!(is_of(&old, new_id), switch.explain(Obstacle::NameInUse));
        if self.cancel {
            switch.cancel().await?;
            return Ok(format.done("cancelled", "switch"));
        }
        let step = next_step(&mirror, new.as_ref(), old.as_ref());
        let step = step.map_err(|obstacle| anyhow!(switch.explain(obstacle)))?;
        if let Some(new) = new.filter(|_| old.is_none() || !self.yes) {
            let plan = switch.fence(true).await?;
            if !self.yes {
                return Ok(switch.preview(&plan, new.is_promoted, format));
            }
            if !new.is_promoted {
                switch.wait_until_close().await?;
            }
        } else if step == Step::Done {
            note(format_args!("{to} is the primary already"));
        } else if !self.yes {
            note("nothing was changed; pass --yes to finish the switch");
            return Ok(String::new());
        }
        switch.run_steps().await?;
        let status = switch.old.call(mirror_command::Status {}).await?;
        Ok(switch.report(&status, format))
    }
}

impl Switch<'_> {
    async fn states(&mut self) -> Result<States> {
        let new = self.new.call(mirror_command::DescribeSwitch {}).await;
        let new = new.with_context(|| self.args.to.clone())?;
        let old = self.old.call(mirror_command::DescribeSwitch {}).await;
        Ok((new, old.with_context(|| self.args.from.clone())?))
    }

    fn explain(&self, obstacle: Obstacle) -> String {
        let (from, to) = (&self.args.from, &self.args.to);
        let (mirror, reverse) = (quoted(&self.new.name), quoted(&self.old.name));
        match obstacle {
            Obstacle::NoMirror => format!(
                "{to} has no mirror {mirror}; see `sq mirror list --profile {to}`, and name it with --mirror"
            ),
            Obstacle::NameInUse => format!(
                "{from} has another mirror {reverse}; finish the switch in the other direction, or choose a name with --reverse-mirror"
            ),
            Obstacle::MirrorDeleted => format!(
                "mirror {mirror} of {to} was deleted during the switch; if {to} takes no writes, allow them on {from} with \
                 `sq mirror promote {reverse} --force --yes --profile {from}`"
            ),
            Obstacle::Paused => {
                format!(
                    "the mirror is paused; first run `sq mirror resume {mirror} --profile {to}`"
                )
            }
            Obstacle::ForcedPromotion => format!(
                "a forced promotion has begun; finish it with `sq mirror promote {mirror} --force --yes --profile {to}`"
            ),
            Obstacle::CopyFailed(topic, reason) => {
                printable(&format!("the copy of {topic} on {to} has failed: {reason}"))
            }
        }
    }

    async fn fence(&mut self, dry_run: bool) -> Result<FencePlan> {
        let command = mirror_command::Fence {
            source_config: absolute(self.args.source_config.as_deref().context("no file")?)?,
            other: self.new.name.clone(),
            dry_run,
        };
        let (from, to) = (&self.args.from, &self.args.to);
        let plan = self.old.call(command).await;
        plan.with_context(|| format!("{from} cannot mirror {to}"))
    }

    fn preview(&self, plan: &FencePlan, is_promoted: bool, format: Format) -> String {
        let (from, to) = (&self.args.from, &self.args.to);
        let count = counted(plan.topics.len(), "topic");
        for diverged in &plan.diverged {
            let (topic, text) = (&diverged.topic, divergence(diverged));
            note(format_args!(
                "{topic} would be renamed and copied again, because {text}"
            ));
        }
        if !is_promoted {
            note(format_args!(
                "{from} would refuse producers and commits, and abort open transactions; seconds later, {to} would take writes"
            ));
        }
        note(format_args!(
            "nothing was changed; pass --yes to make {count} of {from} follow {to}"
        ));
        match format {
            Format::Json => format!(
                "{}\n",
                json!({ "switched": false, "topics": plan.topics, "diverged": plan.diverged })
            ),
            _ => (plan.topics.iter()).fold(String::new(), |all, topic| all + topic.as_str() + "\n"),
        }
    }

    fn report(&self, status: &MirrorStatus, format: Format) -> String {
        for diverged in &status.diverged {
            note(format_args!("warning: {}", divergence(diverged)));
        }
        let (from, to) = (&self.args.from, &self.args.to);
        note(format_args!(
            "{from} now follows {to}; restart the clients with the addresses of {to}"
        ));
        match format {
            Format::Json => format!(
                "{}\n",
                json!({ "switched": true, "primary": to, "diverged": status.diverged })
            ),
            _ => format.done("switched", to),
        }
    }

    /// Keeps the pause short: whatever the copy lacks at the fence must be copied during it.
    async fn wait_until_close(&mut self) -> Result<()> {
        let (deadline, mut progress) = (SystemClock.now() + self.max_wait(), Progress::new());
        loop {
            let status = self.new.call(mirror_command::Status {}).await?;
            let is_close = status.totals.lag_ms.is_some_and(|ms| ms <= MAX_LAG_MS);
            if is_close && status.errors.is_empty() && status.skipped_topics.is_empty() {
                return Ok(());
            }
            let mut waiting = problems(&status, |_| true);
            waiting.extend((!is_close).then(|| "the copy to catch up".to_owned()));
            ensure!(
                SystemClock.now() < deadline,
                "nothing was changed: timed out while waiting for:{}",
                indented(&waiting)
            );
            progress.note(&crate::Context::default(), waiting);
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    fn max_wait(&self) -> Duration {
        Duration::from_millis(self.args.max_wait.into())
    }

    async fn run_steps(&mut self) -> Result<()> {
        let (deadline, mut progress) = (SystemClock.now() + self.max_wait(), Progress::new());
        // A broker that hangs must not keep the topics fenced for longer.
        (self.new.client.patience, self.old.client.patience) = (self.max_wait(), self.max_wait());
        let reason = loop {
            let waiting = match self.step().await {
                Ok(Outcome::Done) => return Ok(()),
                Ok(Outcome::Failed(reason)) => break reason,
                Ok(Outcome::Next) => Vec::new(),
                Ok(Outcome::Waiting(reasons)) => reasons,
                // A broker may be restarting.
                Err(error) => vec![describe(&error)],
            };
            if !waiting.is_empty() {
                if SystemClock.now() >= deadline {
                    break format!("timed out while waiting for:{}", indented(&waiting));
                }
                progress.note(&crate::Context::default(), waiting);
                SystemClock.sleep(POLL_INTERVAL).await;
            }
        };
        match self.cancel().await {
            Ok(()) => bail!("{} is still the primary: {reason}", self.args.from),
            Err(error) => bail!("the switch is not finished: {reason}\n{}", describe(&error)),
        }
    }

    async fn step(&mut self) -> Result<Outcome> {
        let (new, old) = self.states().await?;
        let step = match next_step(&self.new.name, new.as_ref(), old.as_ref()) {
            Ok(step) => step,
            Err(obstacle) => return Ok(Outcome::Failed(self.explain(obstacle))),
        };
        let is_repeat = self.last_step.replace(step.clone()).as_ref() == Some(&step);
        match step {
            Step::Fence => {
                self.fence(false).await?;
                if old.is_none() {
                    note(format_args!("{} refuses producers", self.args.from));
                    self.wait_for_commits().await?;
                }
            }
            Step::Settle => self.old.call(mirror_command::Settle {}).await?,
            Step::Promote => drop(self.new.call(mirror_command::PromoteFenced {}).await?),
            Step::Wait(topics) => {
                let reason = format!("the last records of {}", names(&topics));
                return Ok(Outcome::Waiting(vec![reason]));
            }
            Step::Finish(id) => return self.finish(id).await,
            Step::Rejoin => self.old.call(mirror_command::Rejoin {}).await?,
            Step::Delete => {
                let status = self.new.call(mirror_command::Status {}).await?;
                findings(&status).for_each(|line| note(printable(&line)));
                let delete_topics = false;
                (self.new.call(mirror_command::Delete { delete_topics })).await?;
            }
            Step::Resume => self.old.call(mirror_command::Resume {}).await?,
            Step::Done => return Ok(Outcome::Done),
        }
        // The metadata may refuse a change that the broker has accepted.
        Ok(if is_repeat {
            Outcome::Waiting(vec!["topics that have just changed".to_owned()])
        } else {
            Outcome::Next
        })
    }

    async fn wait_for_commits(&mut self) -> Result<()> {
        let status = self.new.call(mirror_command::Status {}).await?;
        if !status.groups.active_at_source.is_empty() {
            SystemClock.sleep(COMMIT_WAIT).await;
        }
        Ok(())
    }

    async fn finish(&mut self, id: u64) -> Result<Outcome> {
        let mut step = self.new.call(mirror_command::Finish { id }).await;
        if let Err(error) = &step
            && Kind::of(error) == Kind::CopyDiffers
        {
            if !self.args.accept_differences {
                return Ok(Outcome::Failed(differences(error)));
            }
            step = self.new.call(mirror_command::Accept { id }).await;
        }
        Ok(match step? {
            PromotionStep::Done => {
                note(format_args!("{} takes writes", self.args.to));
                Outcome::Next
            }
            PromotionStep::Waiting(reasons) if reasons.is_empty() => {
                Outcome::Waiting(vec!["the promotion".to_owned()])
            }
            PromotionStep::Waiting(reasons) => Outcome::Waiting(reasons),
            PromotionStep::Failed(reason) => Outcome::Failed(reason),
        })
    }

    /// Succeeds only if the old primary takes writes, and the standby does not.
    async fn cancel(&mut self) -> Result<()> {
        let (from, to) = (&self.args.from, &self.args.to);
        let reverse = quoted(&self.old.name);
        let cancelling = async {
            let (new, old) = self.states().await?;
            let Some(new) = new.filter(|new| !new.is_promoted) else {
                return Ok(false);
            };
            if let Some((id, PromotionKind::Fenced)) = new.promotion {
                self.new.call(mirror_command::Cancel { id }).await?;
            }
            if old.is_some_and(|old| old.reverses.is_some() && !old.is_promoted) {
                return Ok(self.old.call(mirror_command::Release {}).await? == 0);
            }
            anyhow::Ok(true)
        };
        match cancelling.await {
            Ok(true) => Ok(()),
            Ok(false) => bail!(
                "{to} was promoted, so the switch cannot be cancelled; run it again to finish it"
            ),
            Err(error) => bail!(
                "{from} may still be fenced: {}\nRun the switch again, or with --cancel. If {to} is lost, run \
                 `sq mirror promote {reverse} --force --yes --profile {from}`",
                describe(&error)
            ),
        }
    }
}
