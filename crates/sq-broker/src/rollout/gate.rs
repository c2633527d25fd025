//! Decides when a member that has just started becomes ready, as a pure state machine.
//!
//! It waits until the next broker can stop: until new connections to and from this broker work, the voters
//! can spare one, and the segments that depend on this broker have their replicas.
//!
//! It never waits for more replicas or voters than the
//! live brokers can supply, so it does not wait for a broker that has yet to start.

use std::collections::BTreeSet;
use std::time::Duration;

use sq_meta::BrokerId;
use sq_util::words::counted;

use super::name_brokers;
use super::survey::{Need, Placement, Presence, Survey};

/// How long a restarted broker waits for a repair that makes no progress.
const PATIENCE: Duration = Duration::from_mins(1);
/// The same where none may be possible soon: without room, for a roll by a leader that still avoids
/// this broker, and for its own missing files, which the other replicas may have lost too.
const SHORT_PATIENCE: Duration = Duration::from_secs(10);
/// The longest wait for unverified replicas. All brokers may have some, and reading a disk takes hours.
const VERIFICATION_PATIENCE: Duration = Duration::from_mins(10);
/// The smallest number of voters that can spare one.
const REDUNDANT_VOTERS: usize = 3;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Open,
    Wait(String),
    /// Open, although this was not achieved.
    GiveUp(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// It started on an empty disk, or has the address of a member that still holds segments. The
    /// next step of the rollout may destroy another disk, so it waits for as long as it takes.
    Replacement,
    /// It has restarted, and may have replaced a member at another address. It waits for every
    /// repair, while that makes progress.
    PossibleReplacement,
    /// It has its data. It waits only for what was written without it, since a long repair of
    /// another broker's data must not leave a restarted cluster without any ready broker.
    Returning,
}

impl Role {
    fn after_restart(survey: &Survey) -> Self {
        let (mut absent, mut peers) = (BTreeSet::new(), BTreeSet::new());
        let mut brokers = survey.with(Presence::Up);
        brokers.extend(survey.segments.keys().flat_map(|p| p.replicas.iter()));
        for placement in survey.segments.keys() {
            let replicas = &placement.replicas;
            absent.extend(
                replicas
                    .iter()
                    .filter(|id| *id < survey.me && !survey.is_up(*id)),
            );
            // Repair drops the replica that it replaces, unless there are too few brokers.
            if replicas.contains(survey.me) && brokers.len() > placement.factor {
                peers.extend(replicas.iter());
            }
        }
        let is_replaced = |id| survey.superseded.contains(id) && survey.members.contains_key(id);
        if absent.iter().any(is_replaced) {
            Self::Replacement
        } else if absent.is_subset(&peers) {
            Self::Returning
        } else {
            Self::PossibleReplacement
        }
    }

    fn waits_for(self, need: Need, placement: &Placement, me: BrokerId) -> bool {
        let replicas = &placement.replicas;
        match self {
            Self::Replacement => true,
            _ if need != Need::Repair => false,
            Self::PossibleReplacement => true,
            Self::Returning => replicas.len() < placement.repair_factor && !replicas.contains(me),
        }
    }
}

/// Follows a count that should fall to zero.
#[derive(Debug, Default)]
struct Progress {
    left: usize,
    most: usize,
    advanced_at: Duration,
}

impl Progress {
    /// Returns the time since the last advance.
    fn update(&mut self, left: usize, is_copying: bool, now: Duration) -> Duration {
        if left < self.left || left > self.most || is_copying {
            self.advanced_at = now;
        }
        (self.left, self.most) = (left, self.most.max(left));
        now.saturating_sub(self.advanced_at)
    }
}

#[derive(Debug)]
pub(super) struct Gate {
    /// After a restart, the first survey decides it.
    role: Option<Role>,
    repair_delay: Duration,
    segments: Progress,
    damage: Progress,
    unverified: Progress,
}

impl Gate {
    pub(super) fn new(is_first_start: bool, repair_delay: Duration) -> Self {
        Self {
            role: is_first_start.then_some(Role::Replacement),
            repair_delay,
            segments: Progress::default(),
            damage: Progress::default(),
            unverified: Progress::default(),
        }
    }

    /// `damaged` counts this broker's missing and damaged replicas, once it has checked its disk.
    /// `now` is the time since the start.
    pub(super) fn step(
        &mut self,
        survey: &Survey,
        damaged: Option<usize>,
        now: Duration,
    ) -> Verdict {
        let role = *self.role.get_or_insert_with(|| Role::after_restart(survey));
        let failures = survey.connections.describe(|id| survey.is_running(id));
        if !failures.is_empty() {
            return Verdict::Wait(failures.join("\n"));
        }
        let silent = survey.with(Presence::Silent);
        if !silent.is_empty() {
            return Verdict::Wait(format!(
                "waiting for an answer from {}",
                name_brokers(&silent)
            ));
        }
        if let Some(reason) = self.own_disk(survey, damaged, now) {
            return Verdict::Wait(reason);
        }
        let lack = Lack::of(survey, role);
        let is_copying = lack.repair > 0 && survey.members.values().any(|m| m.is_repairing);
        let idle = self.segments.update(lack.total(), is_copying, now);
        let mut reasons = lack.describe(self.segments.most);
        reasons.extend(lacking_voters(survey));
        let patience = match role {
            _ if lack.room > 0 && role != Role::Replacement => SHORT_PATIENCE,
            Role::Returning if lack.repair > 0 && lack.sealed == 0 => SHORT_PATIENCE,
            Role::PossibleReplacement => PATIENCE + self.repair_delay,
            Role::Replacement | Role::Returning => PATIENCE,
        };
        if reasons.is_empty() {
            return Verdict::Open;
        } else if idle >= patience && role != Role::Replacement {
            return Verdict::GiveUp(reasons.join("; "));
        } else if idle >= patience {
            reasons.push(format!(
                "no progress for {} s; see the brokers' logs. To go on without these replicas, \
                 decommission the old broker and restart this one",
                idle.as_secs()
            ));
        }
        Verdict::Wait(reasons.join("\n"))
    }

    fn verification(&mut self, survey: &Survey, damaged: usize, now: Duration) -> Option<String> {
        let left = *survey.unverified.get(&survey.me)?;
        let idle = self.unverified.update(left, false, now);
        // The rest may need a broker that has yet to start, or have no intact replica at all.
        let may_be_stuck = left <= damaged || !survey.with(Presence::Down).is_empty();
        let patience = if may_be_stuck {
            SHORT_PATIENCE
        } else {
            VERIFICATION_PATIENCE
        };
        (idle < patience && now < VERIFICATION_PATIENCE).then(|| {
            let most = counted(self.unverified.most, "replica");
            format!(
                "verifying what may be short after the loss of the journal: {left} of {most} left"
            )
        })
    }

    fn own_disk(
        &mut self,
        survey: &Survey,
        damaged: Option<usize>,
        now: Duration,
    ) -> Option<String> {
        let Some(damaged) = damaged else {
            return Some("checking the replicas on this disk".to_owned());
        };
        let is_copying = survey
            .members
            .get(&survey.me)
            .is_some_and(|m| m.is_repairing);
        let idle = self.damage.update(damaged, is_copying, now);
        if let Some(reason) = self.verification(survey, damaged, now) {
            return Some(reason);
        }
        (damaged > 0 && idle < SHORT_PATIENCE).then(|| {
            let most = counted(self.damage.most, "replica");
            format!("restoring what is missing or damaged on this disk: {damaged} of {most} left")
        })
    }
}

/// The segments that a broker waits for, by what they need.
#[derive(Debug, Default)]
struct Lack {
    repair: usize,
    /// Those of them that wait for room.
    room: usize,
    /// Those of them that need a copy, not a roll.
    sealed: usize,
    source: usize,
    /// The members that are down and hold those that need repair, or a source.
    repair_of: BTreeSet<BrokerId>,
    sources: BTreeSet<BrokerId>,
}

impl Lack {
    fn of(survey: &Survey, role: Role) -> Self {
        let mut lack = Self::default();
        for (placement, count) in &survey.segments {
            let replicas = placement.replicas.iter();
            let down = replicas.filter(|id| survey.members.contains_key(id) && !survey.is_up(*id));
            let need = survey.need(placement);
            match need.filter(|need| role.waits_for(*need, placement, survey.me)) {
                None => {}
                Some(Need::Repair) => {
                    lack.repair += count;
                    lack.sealed += if placement.is_open { 0 } else { *count };
                    lack.repair_of.extend(down);
                }
                Some(Need::Source) => {
                    lack.source += count;
                    lack.sources.extend(down);
                }
            }
        }
        lack.room = survey.without_room.min(lack.repair);
        lack
    }

    fn total(&self) -> usize {
        self.repair + self.source
    }

    fn describe(&self, most: usize) -> Vec<String> {
        let mut lines = Vec::new();
        if self.total() > 0 {
            let (left, most) = (self.total(), counted(most, "segment"));
            lines.push(format!("waiting for replicas: {left} of {most} left"));
        }
        if !self.repair_of.is_empty() && self.room < self.repair {
            lines.push(format!(
                "repair replaces the replicas of {}; if it has not started, \
                 `sq cluster drain ID --no-wait` starts it",
                name_brokers(&self.repair_of)
            ));
        }
        if self.room > 0 {
            lines.push(format!(
                "no disk has room for {}; free space, add a broker or lower the replication factor",
                counted(self.room, "segment")
            ));
        }
        if self.source > 0 {
            lines.push(format!(
                "no live replica of {}; start {} on the old disk, or give up the records with \
                 `sq cluster decommission ID --force`",
                counted(self.source, "segment"),
                name_brokers(&self.sources)
            ));
        }
        lines
    }
}

/// Why the quorum would not survive a stop, if the promotion of a learner will change that.
fn lacking_voters(survey: &Survey) -> Option<String> {
    let working = survey.working_voters().count();
    let has_learner = survey.targets().any(|(id, _)| !survey.voters.contains(&id));
    let can_improve = has_learner && survey.targets().count() >= REDUNDANT_VOTERS;
    let needed = (survey.majority() + 1).max(REDUNDANT_VOTERS);
    (working < needed && can_improve).then(|| {
        format!("waiting for the metadata quorum: {working} of the {needed} voters that it needs to survive a stop")
    })
}
