//! Compares a group here with the same group at the source, in the partitions of a promotion.
//!
//! Rules:
//! - Something missing is never agreement. A group or topic that the source does not list may be hidden, so ask for it
//!   by name.
//!   Checked by `groups_that_are_hidden_or_deleted_are_named_and_none_resumes_beyond_the_end` and
//!   `a_hidden_topic_whose_copy_was_deleted_and_an_earlier_start_are_differences`.

use sq_coordinator::group::{CopiedOffsets, LocalGroup, LocalOffset, PromotedLogs};
use sq_meta::Finding;
use sq_util::quote::quote;
use uuid::Uuid;

use crate::filter::Selection;

const DELETE: &str =
    "stop it here and remove it with `sq group delete GROUP`, so that it follows the source";

/// Gives a partition's name.
pub(super) type Names<'a> = &'a dyn Fn((Uuid, i32)) -> String;

/// What the source says of a group.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Theirs {
    pub(super) selection: Selection,
    /// Whether the filter of groups has a pattern that matches nothing, and so may have a typo.
    pub(super) is_filter_suspect: bool,
    /// Whether the mirror has ever copied its offsets.
    pub(super) is_followed: bool,
    pub(super) has_members: bool,
    pub(super) is_share: bool,
    /// Or why they cannot be read.
    pub(super) offsets: Result<CopiedOffsets, String>,
}

/// The most serious finding about a group.
pub(super) fn compare(
    id: &str,
    (theirs, ours): (&Theirs, &LocalGroup),
    logs: &PromotedLogs,
    name: Names<'_>,
) -> Option<Finding> {
    let id = quote(id);
    let offsets = match &theirs.offsets {
        Ok(offsets) => offsets,
        Err(error) => {
            let is_wanted = theirs.is_followed && theirs.selection == Selection::Selected;
            let is_copied = ours.offsets.values().any(|at| at.is_copied);
            let text = format!("group {id:?} cannot be compared: {error}");
            return match theirs.selection {
                Selection::Excluded => is_copied.then_some(Finding::Note(text)),
                _ => (is_wanted || is_copied).then_some(Finding::Difference(text)),
            };
        }
    };
    let has_offsets = offsets.keys().any(|key| logs.offsets.contains_key(key));
    if has_offsets
        && !ours.offsets.is_empty()
        && ours.is_share != theirs.is_share
        && theirs.selection == Selection::Selected
    {
        return Some(Finding::Difference(format!(
            "group {id:?} is a share group on only one side; {DELETE}"
        )));
    }
    let mut keys: Vec<_> = offsets.keys().chain(ours.offsets.keys()).collect();
    keys.sort_unstable();
    keys.dedup();
    let mut found = keys.into_iter().filter_map(|key| {
        let end = logs.offsets.get(key)?.end;
        let at_source = offsets.get(key).map(|(offset, _)| *offset);
        let (is_serious, text) = in_partition(theirs, at_source, ours.offsets.get(key), end)?;
        Some((is_serious, *key, text))
    });
    let first = found.next()?;
    let (most, count) = found.fold((first, 1), |(most, count), next| {
        (if next.0 && !most.0 { next } else { most }, count + 1)
    });
    let (is_serious, key, text) = most;
    let text = format!("group {id:?} in {}{}: {text}", name(key), and_more(count));
    Some(if is_serious {
        Finding::Difference(text)
    } else {
        Finding::Note(text)
    })
}

/// Whether it is a difference, and its text.
fn in_partition(
    theirs: &Theirs,
    at_source: Option<i64>,
    here: Option<&LocalOffset>,
    end: i64,
) -> Option<(bool, String)> {
    const RESET: &str = "`sq group reset GROUP` sets its offsets here";
    let is_excluded = theirs.selection == Selection::Excluded;
    match (at_source, here) {
        (None, Some(here)) if here.is_copied => Some((
            !is_excluded,
            format!(
                "it is at {} here, and the source no longer has its offset; {RESET}",
                here.offset
            ),
        )),
        (None, _) => None,
        (Some(offset), None) if theirs.selection == Selection::Selected => Some((
            true,
            format!(
                "it is at {offset} at the source, and has no offset here, because the id is in use here; {DELETE}"
            ),
        )),
        (Some(offset), None) => Some((
            !is_excluded && (theirs.has_members || theirs.is_filter_suspect),
            format!("it is at {offset} at the source, and the mirror's filters leave it out"),
        )),
        (Some(offset), Some(here)) => {
            let (offset, reached) = (offset.min(end), here.offset.min(end));
            let both = format!("it is at {offset} at the source, and at {reached} here");
            if reached < offset || here.is_copied && reached > offset {
                Some((!is_excluded, format!("{both}; {RESET}")))
            } else if !here.is_copied && theirs.has_members {
                Some((
                    !is_excluded,
                    format!(
                        "{both}, and is in use on both sides; stop its consumers at the source"
                    ),
                ))
            } else {
                None
            }
        }
    }
}

/// Says where a group goes back to, if it does.
pub(super) fn lowered(
    id: &str,
    ours: &LocalGroup,
    logs: &PromotedLogs,
    name: Names<'_>,
) -> Option<Finding> {
    let mut lowered = logs.lowered(ours);
    let (key, to) = lowered.next()?;
    let (from, more) = (
        ours.offsets.get(&key)?.offset,
        and_more(1 + lowered.count()),
    );
    let members = if ours.has_members && !ours.is_share {
        ", and its running consumers rejoin there"
    } else {
        ""
    };
    Some(Finding::Note(format!(
        "group {:?} in {}{more}: it was ahead of the copy, so it goes back from {from} to {to}{members}",
        quote(id),
        name(key),
    )))
}

fn and_more(count: usize) -> String {
    match count {
        ..=1 => String::new(),
        2 => " and 1 more partition".to_owned(),
        _ => format!(" and {} more partitions", count - 1),
    }
}

#[cfg(test)]
mod tests {
    use Selection::{Excluded, Selected, Unmatched};

    use super::*;

    const KEY: (Uuid, i32) = (Uuid::nil(), 0);

    /// `D` for a difference and `N` for a note. The log ends at 100.
    fn kind(theirs: &Theirs, here: Option<(i64, bool)>) -> char {
        let offset = |(offset, is_copied)| LocalOffset {
            offset,
            is_copied,
            safe_offset: None,
        };
        let ours = LocalGroup {
            offsets: here.map(|here| (KEY, offset(here))).into_iter().collect(),
            ..LocalGroup::default()
        };
        let logs = PromotedLogs {
            offsets: [(KEY, 0..100)].into(),
            is_forced: false,
        };
        match compare("g", (theirs, &ours), &logs, &|_| "t/0".into()) {
            Some(Finding::Difference(_)) => 'D',
            Some(Finding::Note(_)) => 'N',
            None => '-',
        }
    }

    fn theirs(selection: Selection, offset: Option<i64>, has_members: bool) -> Theirs {
        let offsets = offset.map(|offset| (KEY, (offset, String::new())));
        Theirs {
            selection,
            is_filter_suspect: false,
            is_share: false,
            is_followed: false,
            has_members,
            offsets: Ok(offsets.into_iter().collect()),
        }
    }

    #[test]
    fn only_a_group_that_would_go_on_where_it_stopped_agrees() {
        let (copied, own) = (|at| Some((at, true)), |at| Some((at, false)));
        for (selection, at_source, has_members, here, expected) in [
            (Selected, Some(5), true, copied(5), '-'),
            (Selected, Some(500), false, copied(100), '-'),
            (Selected, Some(5), false, own(9), '-'),
            (Selected, None, false, own(9), '-'),
            (Selected, Some(5), true, own(9), 'D'),
            (Selected, Some(9), false, own(5), 'D'),
            (Selected, Some(5), false, copied(9), 'D'),
            (Selected, None, false, copied(5), 'D'),
            (Selected, Some(5), false, None, 'D'),
            (Unmatched, Some(9), false, copied(5), 'D'),
            (Unmatched, Some(5), true, None, 'D'),
            (Unmatched, Some(5), false, None, 'N'),
            (Excluded, Some(5), true, None, 'N'),
        ] {
            let theirs = theirs(selection, at_source, has_members);
            assert_eq!(
                kind(&theirs, here),
                expected,
                "{selection:?} {at_source:?} {here:?}"
            );
        }
        let mut mistyped = theirs(Unmatched, Some(5), false);
        mistyped.is_filter_suspect = true;
        assert_eq!(kind(&mistyped, None), 'D');
        let mut queue = theirs(Selected, Some(5), false);
        queue.is_share = true;
        assert_eq!(kind(&queue, own(9)), 'D');
    }

    #[test]
    fn a_group_that_cannot_be_read_differs_if_it_was_ever_copied() {
        let mut hidden = theirs(Selected, None, false);
        hidden.offsets = Err("denied".into());
        assert_eq!(
            [
                kind(&hidden, Some((5, false))),
                kind(&hidden, Some((5, true)))
            ],
            ['-', 'D']
        );
        hidden.is_followed = true;
        assert_eq!(kind(&hidden, None), 'D');
    }
}
