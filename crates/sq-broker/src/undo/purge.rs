//! `sq topic purge`.
//!
//! 1. **One broker** releases everything that is held under a name.
//! 2. The **command** asks every broker to erase its copies, until none has any or one cannot go on.
//!
//! A broker answers from its files alone, so step 2 can be repeated at any time.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use sq_meta::UndoChange;
use sq_protocol::admin::undo::Purged;

use super::restore::parse_id;
use super::{allow_compaction, propose, release_topics};
use crate::topics::Topics;

pub(crate) async fn release(
    topics: &Arc<Topics>,
    name: &str,
    id: Option<&str>,
    dry_run: bool,
) -> Result<Purged> {
    let (meta, only) = (topics.metadata(), id.map(parse_id).transpose()?);
    let mut held = super::list(topics, Some(name));
    held.retain(|held| only.is_none_or(|id| held.id == id.to_string()));
    let mut ids: BTreeSet<_> = held
        .iter()
        .map(|held| parse_id(&held.id))
        .collect::<Result<_>>()?;
    let live = topics.current().by_name(name).map(|topic| topic.record.id);
    ids.extend(only.or(live));
    let state = meta.applied().keep();
    if let Some(other) = only.and_then(|id| state.topic(id)) {
        let own = state.former_name(&other.name).unwrap_or(&other.name);
        ensure!(own.as_str() == name, "this id belongs to another topic");
    }
    let members = state
        .brokers()
        .map(|broker| broker.id)
        .filter(|id| !state.is_removed(*id));
    let purged = Purged {
        topics: ids.iter().map(ToString::to_string).collect(),
        brokers: members.map(|id| id.0.cast_signed()).collect(),
        held,
    };
    let ranges = ids.iter().flat_map(|id| state.undo().ranges_of(*id));
    let changes: Vec<_> = ranges
        .map(|(id, hidden)| UndoChange::Release(id, hidden.end()))
        .chain(allow_compaction(&state, |id, _| ids.contains(&id)))
        .collect();
    let deleted: Vec<_> = ids
        .into_iter()
        .filter(|id| state.undo().topics.contains_key(id))
        .collect();
    drop(state);
    if !dry_run {
        propose(meta, changes).await?;
        release_topics(topics, &deleted).await?;
    }
    Ok(purged)
}
