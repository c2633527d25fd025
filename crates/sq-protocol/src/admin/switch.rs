//! The steps by which a standby becomes the primary, and the primary its standby.
//!
//! The *new* primary has a mirror of the *old* one, and the old one gets the reverse mirror. Each step follows from what the two have
//! stored, so a switch can be interrupted anywhere and run again.
//!
//! Rules:
//! - A promotion is finished only while each of its topics is fenced, and the copy has reached the fenced ends. That is why
//!   the two clusters never both take writes.
//!   Checked by `a_promotion_is_finished_only_when_every_topic_is_fenced_and_level` and the simulation's `switch` scenario.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::admin::mirror::MirrorOptions;

/// What a switch needs to know of a mirror.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SwitchState {
    pub source_cluster_id: String,
    pub options: MirrorOptions,
    /// If a switch has created it, the source's mirror that it replaces.
    pub reverses: Option<String>,
    pub is_paused: bool,
    /// Whether it was promoted as a whole.
    pub is_promoted: bool,
    pub promotion: Option<(u64, PromotionKind)>,
    pub topics: BTreeMap<String, SwitchTopic>,
    /// The hashes of the users, ACLs and quotas that it has taken from its source.
    pub followed_access: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromotionKind {
    Ordinary,
    Forced,
    Fenced,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SwitchTopic {
    pub stage: Stage,
    pub id: String,
    pub source_id: String,
    pub is_source_deleted: bool,
    /// Why the copy of a partition has stopped.
    pub fault: Option<String>,
    /// The final ends that are recorded.
    pub ends: BTreeMap<u32, u64>,
    /// Where a partition may differ from the source before its final end.
    pub forks: BTreeMap<u32, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Copying,
    Promoting,
    Promoted,
    Fencing,
    Fenced,
}

/// What a fence covers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FencePlan {
    pub topics: BTreeSet<String>,
    /// Those of them that would be renamed, as they are now.
    pub diverged: Vec<DivergedTopic>,
}

/// A topic of the old primary with records that the new one lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergedTopic {
    pub topic: String,
    pub kept_as: String,
    /// The offset from which each partition differs, if it does.
    pub from_offsets: BTreeMap<u32, u64>,
}

/// What to send next. `Fence`, `Settle`, `Rejoin` and `Resume` go to the reverse mirror, and the others to the new primary's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Fence,
    Settle,
    Promote,
    /// For the copies of these topics.
    Wait(BTreeSet<String>),
    Finish(u64),
    Rejoin,
    Delete,
    Resume,
    Done,
}

/// Why a switch cannot go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NoMirror,
    /// The old primary has another mirror of the reverse mirror's name.
    NameInUse,
    /// Topics are fenced, and the mirror that would tell whether they were promoted is gone.
    MirrorDeleted,
    Paused,
    ForcedPromotion,
    /// With the topic and the reason.
    CopyFailed(String, String),
}

impl SwitchState {
    pub fn has(&self, stage: Stage) -> bool {
        self.topics.values().any(|topic| topic.stage == stage)
    }

    pub fn has_fenced_topics(&self) -> bool {
        self.has(Stage::Fencing) || self.has(Stage::Fenced)
    }
}

/// `new` is the new primary's mirror, whose name is `name`. `old` is the reverse mirror.
pub fn next_step(
    name: &str,
    new: Option<&SwitchState>,
    old: Option<&SwitchState>,
) -> Result<Step, Obstacle> {
    if old.is_some_and(|old| old.reverses.as_deref() != Some(name) || old.is_promoted) {
        return Err(Obstacle::NameInUse);
    }
    match (new, old) {
        (None, None) => Err(Obstacle::NoMirror),
        (None, Some(old)) if old.has_fenced_topics() => Err(Obstacle::MirrorDeleted),
        (None, Some(old)) if old.is_paused => Ok(Step::Resume),
        (None, Some(_)) => Ok(Step::Done),
        (Some(new), old) if !new.is_promoted => before_promotion(new, old),
        (Some(_), None) => Ok(Step::Fence),
        (Some(_), Some(old)) if old.has(Stage::Fencing) => Ok(Step::Settle),
        (Some(_), Some(old)) if old.has(Stage::Fenced) => Ok(Step::Rejoin),
        (Some(_), Some(_)) => Ok(Step::Delete),
    }
}

fn before_promotion(new: &SwitchState, old: Option<&SwitchState>) -> Result<Step, Obstacle> {
    let open = || {
        new.topics
            .iter()
            .filter(|(_, t)| t.stage != Stage::Promoted)
    };
    if let Some((_, PromotionKind::Forced)) = new.promotion {
        return Err(Obstacle::ForcedPromotion);
    } else if new.is_paused {
        return Err(Obstacle::Paused);
    } else if let Some((name, fault)) = open().find_map(|(n, t)| Some((n, t.fault.clone()?))) {
        return Err(Obstacle::CopyFailed(name.clone(), fault));
    }
    let Some(old) = old else {
        return Ok(Step::Fence);
    };
    let mut behind = BTreeSet::new();
    for (name, copy) in open().filter(|(_, topic)| !topic.is_source_deleted) {
        match old.topics.get(name) {
            Some(source) if source.stage == Stage::Fencing => {}
            Some(source) if source.stage == Stage::Fenced => {
                let mut ends = source.ends.iter();
                if ends.any(|(index, end)| copy.ends.get(index) < Some(end)) {
                    behind.insert(name.clone());
                }
            }
            _ => return Ok(Step::Fence),
        }
    }
    Ok(match new.promotion {
        _ if old.has(Stage::Fencing) => Step::Settle,
        Some((id, PromotionKind::Fenced)) if !new.has(Stage::Copying) => {
            if behind.is_empty() {
                Step::Finish(id)
            } else {
                Step::Wait(behind)
            }
        }
        _ => Step::Promote,
    })
}

#[cfg(test)]
mod tests {
    use super::Stage::{Copying, Fenced, Fencing, Promoted, Promoting};
    use super::*;

    /// The topics `a`, `b` and so on, each with its stage and its end.
    fn mirror(topics: &[(Stage, Option<u64>)]) -> SwitchState {
        let topics = ('a'..).zip(topics).map(|(name, (stage, end))| {
            let topic = SwitchTopic {
                stage: *stage,
                id: String::new(),
                source_id: String::new(),
                is_source_deleted: false,
                fault: None,
                ends: end.map(|end| (0, end)).into_iter().collect(),
                forks: BTreeMap::new(),
            };
            (name.to_string(), topic)
        });
        let mut state = SwitchState {
            reverses: Some("east".into()),
            topics: topics.collect(),
            ..SwitchState::default()
        };
        state.is_promoted = state.topics.values().all(|t| t.stage == Promoted);
        state.promotion = state.has(Promoting).then_some((9, PromotionKind::Fenced));
        state
    }

    #[test]
    fn a_promotion_is_finished_only_when_every_topic_is_fenced_and_level() {
        let (level, fenced) = ((Promoting, Some(7)), (Fenced, Some(7)));
        let wait = || Step::Wait(["b".to_owned()].into());
        for (new, old, expected) in [
            ([level, level], vec![fenced], Step::Fence),
            ([level, level], vec![fenced, (Copying, None)], Step::Fence),
            ([level, level], vec![fenced, (Fencing, None)], Step::Settle),
            ([level, (Copying, None)], vec![fenced; 2], Step::Promote),
            ([level, (Promoting, None)], vec![fenced; 2], wait()),
            ([level, (Promoting, Some(6))], vec![fenced; 2], wait()),
            ([level, level], vec![fenced; 2], Step::Finish(9)),
            ([(Promoted, Some(7)); 2], vec![fenced; 2], Step::Rejoin),
            (
                [(Promoted, Some(7)); 2],
                vec![(Copying, None)],
                Step::Delete,
            ),
        ] {
            let step = next_step("east", Some(&mirror(&new)), Some(&mirror(&old)));
            assert_eq!(step, Ok(expected), "{new:?} {old:?}");
        }
    }

    #[test]
    fn nothing_is_fenced_for_a_copy_that_cannot_be_promoted() {
        type Change = fn(&mut SwitchState);
        let changes: [(Change, Obstacle); 3] = [
            (|m| m.is_paused = true, Obstacle::Paused),
            (
                |m| m.promotion = Some((9, PromotionKind::Forced)),
                Obstacle::ForcedPromotion,
            ),
            (
                |m| m.topics.get_mut("a").unwrap().fault = Some("why".into()),
                Obstacle::CopyFailed("a".into(), "why".into()),
            ),
        ];
        for (change, expected) in changes {
            let mut new = mirror(&[(Copying, None)]);
            change(&mut new);
            assert_eq!(next_step("east", Some(&new), None), Err(expected));
        }
        let old = mirror(&[(Fenced, Some(7))]);
        let step = |name| next_step(name, None, Some(&old));
        assert_eq!(step("east"), Err(Obstacle::MirrorDeleted));
        assert_eq!(step("other"), Err(Obstacle::NameInUse));
    }
}
