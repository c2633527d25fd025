//! Decides which of a group's changes an undo takes back.

use std::collections::BTreeMap;

use sq_protocol::admin::undo::Cause;

use super::history::Changes;
use crate::group::context::TopicPartition;

/// What the operator asks to take back.
#[derive(Clone, Copy, Debug)]
pub enum Choice {
    /// The last reset or deletion.
    Last,
    /// The change with this id, whatever its cause.
    Change(u64),
    /// The resets and deletions from this time on.
    Since(u64),
    /// Only the deletions.
    DeletedSince(u64),
}

/// Why an undo has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UndoError {
    #[error("sq cannot tell which of the group's commits was a reset, so nothing was changed")]
    Ambiguous,
    #[error(
        "the last reset or deletion is undone already, so no earlier offsets were brought back"
    )]
    AlreadyUndone,
    #[error("the group has no such change, or no longer keeps it")]
    UnknownChange,
    #[error("a group of another type has the id now; stop its members and delete it first")]
    OtherType,
}

/// For each partition, the change whose earlier offset it gets.
pub(super) type Chosen = BTreeMap<TopicPartition, u64>;

pub(super) fn choose(changes: &Changes, choice: Choice) -> Result<Chosen, UndoError> {
    let whole = |id: u64| {
        let change = changes.get(&id).ok_or(UndoError::UnknownChange)?;
        Ok(change.entries.keys().map(|key| (*key, id)).collect())
    };
    match choice {
        Choice::Last if changes.is_empty() => Ok(Chosen::new()),
        Choice::Last => whole(last(changes)?),
        Choice::Change(id) => whole(id),
        Choice::DeletedSince(ms) => Ok(first_since(changes, ms, |c| c == Cause::Deletion)),
        Choice::Since(ms) => {
            let is_mistake = |cause: Cause| cause.is_certain() && cause != Cause::Undo;
            let chosen = first_since(changes, ms, is_mistake);
            let least = if chosen.is_empty() {
                Cause::Step
            } else {
                Cause::Rewind
            };
            let possible = first_since(changes, ms, |c| c >= least && c != Cause::Undo);
            (possible == chosen)
                .then_some(chosen)
                .ok_or(UndoError::Ambiguous)
        }
    }
}

/// The last reset or deletion, unless another change may have been the last one.
fn last(changes: &Changes) -> Result<u64, UndoError> {
    let mut certain = changes.iter().rev().filter(|(_, c)| c.cause.is_certain());
    let (&id, change) = certain.next().ok_or(UndoError::Ambiguous)?;
    let later = changes.range(id..).skip(1).map(|(_, change)| change.cause);
    let later: Vec<_> = later.filter(|cause| *cause != Cause::Read).collect();
    let is_in_doubt = match change.cause {
        Cause::Undo if later.iter().all(|cause| *cause == Cause::Step) => {
            return Err(UndoError::AlreadyUndone);
        }
        Cause::Undo => true,
        // A consumer may have replaced the members, so it counts only if nothing else does.
        Cause::Takeover => {
            !later.is_empty() || certain.next().is_some_and(|(_, c)| c.cause != Cause::Undo)
        }
        _ => !are_of_consumer(&later),
    };
    (!is_in_doubt).then_some(id).ok_or(UndoError::Ambiguous)
}

/// Whether commits look like those of a consumer that goes on from new offsets.
/// Once it is known to keep its connection, one that commits only once may be a tool's.
fn are_of_consumer(causes: &[Cause]) -> bool {
    let mut rest = causes.iter().skip_while(|c| **c == Cause::Advance);
    while let Some(cause) = rest.next() {
        match cause {
            Cause::Step => {}
            Cause::Advance if rest.next() == Some(&Cause::Step) => {}
            _ => return false,
        }
    }
    true
}

/// For each partition, the first wanted change from `since_ms` on that no undo has taken back.
fn first_since(changes: &Changes, since_ms: u64, is_wanted: impl Fn(Cause) -> bool) -> Chosen {
    let (mut chosen, mut undone_from) = (Chosen::new(), Chosen::new());
    for (&id, change) in changes.iter().rev() {
        for (key, entry) in &change.entries {
            if change.cause == Cause::Undo {
                let from = undone_from.entry(*key).or_insert(entry.back_to);
                *from = entry.back_to.min(*from);
            } else if is_wanted(change.cause)
                && change.time_ms >= since_ms
                && undone_from.get(key).is_none_or(|from| id < *from)
            {
                chosen.insert(*key, id);
            }
        }
    }
    chosen
}
