//! Deletes many keys, some of which the bucket may refuse.
//!
//! A retention policy refuses every manifest of its period in each round. So a sweep stops after a number of refusals, and the
//! next one starts where it stopped.

use std::collections::BTreeMap;

use anyhow::Result;
use sq_remote::Error;

use crate::tiering::Tiering;

/// The keys that are deleted after one check of the writer.
const BATCH: usize = 1000;
const MAX_REFUSALS: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Claims,
    Manifests,
    Objects,
    Lists,
    VoidLists,
}

#[derive(Default)]
pub(super) struct Sweeps {
    /// The last key that each unfinished sweep has tried.
    stopped_at: BTreeMap<Kind, String>,
    /// Why a deletion of this round failed, other than by a policy or a hold.
    pub(super) failure: Option<Error>,
    /// The bucket's reason for an object that it has protected in this round.
    pub(super) protection: Option<Error>,
}

impl Tiering {
    /// Returns whether all `keys` are gone.
    pub(super) async fn sweep(
        &self,
        sweeps: &mut Sweeps,
        kind: Kind,
        mut keys: Vec<String>,
    ) -> Result<bool> {
        keys.sort_unstable();
        if let Some(last) = sweeps.stopped_at.remove(&kind) {
            let tried = keys.partition_point(|key| *key <= last);
            keys.rotate_left(tried);
        }
        let mut refusals = 0;
        for batch in keys.chunks(BATCH) {
            if !self.may_delete().await? {
                return Ok(false);
            }
            let Err(error) = self.remote.delete(batch.to_vec()).await else {
                continue;
            };
            let (count, is_protected) = match error {
                Error::Kept {
                    count,
                    is_protected,
                    ..
                } => (count, is_protected),
                _ => (batch.len(), false),
            };
            if is_protected {
                sweeps.protection = Some(error);
            } else {
                sweeps.failure = Some(error);
            }
            refusals += count;
            if refusals >= MAX_REFUSALS {
                sweeps
                    .stopped_at
                    .extend(batch.last().map(|key| (kind, key.clone())));
                break;
            }
        }
        Ok(refusals == 0)
    }
}
