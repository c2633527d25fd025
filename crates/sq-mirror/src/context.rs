//! What the tasks of one mirror share on one broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use sq_config::MirrorSettings;
use sq_meta::{
    Evidence, EvidenceChange, Finding, MetaState, Mirror, MirrorChange, Operation, PartitionId,
};
use sq_protocol::admin::failure::Failure;
use sq_protocol::admin::mirror::{GroupsStatus, PartitionStatus};
use sq_sim::{Clock, Instant};
use tokio::sync::watch;

use crate::certificates::Certificates;
use crate::host::Host;

/// How often a task looks for new work.
pub(crate) const TICK: Duration = Duration::from_millis(200);
/// The most changes in one commit.
const MAX_CHANGES: usize = 500;
/// The most findings that one broker adds to a reconciliation.
const MAX_FINDINGS: usize = 1_000;

/// What all mirrors of a broker share.
pub(crate) struct Env {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) settings: MirrorSettings,
    pub(crate) states: watch::Receiver<Arc<MetaState>>,
    pub(crate) certificates: Certificates,
    pub(crate) started: Instant,
}

impl Env {
    pub(crate) fn state(&self) -> sq_meta::StateGuard {
        Arc::clone(&self.states.borrow()).into()
    }

    /// Monotonic time.
    pub(crate) fn now_ms(&self) -> u64 {
        let elapsed = self.clock.now().saturating_duration_since(self.started);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The tasks whose errors the status shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Topics,
    Groups,
    GroupSettings,
    Checkpoints,
    Access,
    Watch,
}

/// The status of a partition as of its last step, given the time. Its lag grows while the next step is overdue.
pub(crate) type Observation = Box<dyn Fn(u64) -> Observed + Send>;

pub(crate) struct Observed {
    pub(crate) status: PartitionStatus,
    /// A lower bound, for a lag that is unknown.
    pub(crate) least_lag_ms: u64,
}

/// What this broker knows of a mirror, beyond the metadata.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) partitions: BTreeMap<PartitionId, Observation>,
    pub(crate) copied_bytes: u64,
    pub(crate) missed_records: u64,
    /// Only the controller has this and the next two.
    pub(crate) skipped_topics: BTreeMap<String, String>,
    pub(crate) skipped_settings: BTreeSet<String>,
    pub(crate) unmatched_filters: Vec<String>,
    /// `None` until the source has answered.
    pub(crate) groups: Option<GroupsStatus>,
    /// The Unix time of the last checkpoint that was reached.
    pub(crate) complete_at_ms: Option<u64>,
    pub(crate) errors: BTreeMap<Task, String>,
}

pub(crate) struct Context {
    pub(crate) env: Arc<Env>,
    pub(crate) name: String,
    pub(crate) progress: Mutex<Progress>,
}

impl Context {
    pub(crate) fn new(env: &Arc<Env>, name: &str) -> Self {
        Self {
            env: Arc::clone(env),
            name: name.to_owned(),
            progress: Mutex::default(),
        }
    }

    pub(crate) fn mirror(&self) -> Result<Arc<Mirror>> {
        let mirror = self.env.state().mirrors().get(&self.name).cloned();
        mirror.ok_or_else(|| {
            let failure = Failure::other(format!("there is no mirror {:?}", self.name));
            failure.suggest("see", "sq mirror list").into()
        })
    }

    pub(crate) fn evidence(&self) -> Arc<Evidence> {
        let mirror = self.mirror().ok();
        mirror.and_then(|m| m.evidence.clone()).unwrap_or_default()
    }

    /// Ignores a time from a clock that was ahead.
    pub(crate) fn stored_complete_at_ms(&self) -> Option<u64> {
        Some(self.evidence().complete_at_ms)
            .filter(|ms| (1..=self.env.clock.wall_ms()).contains(ms))
    }

    pub(crate) async fn record(&self, change: EvidenceChange) -> Result<()> {
        self.propose(MirrorChange::Evidence(change)).await.map(drop)
    }

    /// Fails if the promotion has left this round.
    pub(crate) async fn record_findings(
        &self,
        round: u64,
        mut findings: BTreeSet<Finding>,
    ) -> Result<()> {
        if let Some(first) = findings.iter().nth(MAX_FINDINGS).cloned() {
            let text = format!(
                "{} more findings are not shown",
                findings.split_off(&first).len()
            );
            findings.insert(match first {
                Finding::Difference(_) => Finding::Difference(text),
                Finding::Note(_) => Finding::Note(text),
            });
        }
        let evidence = self.evidence();
        if findings.is_empty() || evidence.round == round && findings.is_subset(&evidence.findings)
        {
            return Ok(());
        }
        self.record(EvidenceChange::Found(round, findings)).await
    }

    pub(crate) fn operation(&self, change: MirrorChange) -> Operation {
        Operation::Mirror(self.name.clone(), Box::new(change))
    }

    pub(crate) async fn propose(&self, change: MirrorChange) -> Result<()> {
        self.env.host.propose(self.operation(change)).await?;
        Ok(())
    }

    /// The caller must find out from the metadata which of them were accepted.
    pub(crate) async fn propose_all(&self, changes: Vec<MirrorChange>) -> Result<()> {
        for chunk in changes.chunks(MAX_CHANGES) {
            let all = chunk.iter().map(|change| self.operation(change.clone()));
            let batch = Operation::Batch(all.collect());
            self.env.host.propose(batch).await?;
        }
        Ok(())
    }

    /// Keeps the outcome of a task's last attempt, and logs it if it is new.
    pub(crate) fn note(&self, task: Task, outcome: Result<()>) {
        let (errors, mirror) = (&mut self.progress.lock().errors, &self.name);
        match outcome.map_err(|error| describe(&error)) {
            Ok(()) => drop(errors.remove(&task)),
            Err(error) if errors.get(&task) == Some(&error) => {}
            Err(error) => {
                tracing::warn!(mirror, ?task, error, "cannot follow the source; will retry");
                errors.insert(task, error);
            }
        }
    }
}

/// An error as one line of bounded length. The source chooses parts of it.
pub(crate) fn describe(error: &anyhow::Error) -> String {
    const MAX_CHARS: usize = 600;
    let text = format!("{error:#}");
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MAX_CHARS).collect()
}

/// The first few items, and how many more there are.
pub(crate) fn some_of(items: impl IntoIterator<Item = String>) -> Vec<String> {
    const SHOWN: usize = 10;
    let mut items = items.into_iter();
    let mut shown: Vec<_> = items.by_ref().take(SHOWN).collect();
    if let more @ 1.. = items.count() {
        shown.push(format!("and {more} more"));
    }
    shown
}
