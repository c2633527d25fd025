//! Keeps records under the ACLs that deny them when they get another topic name.
//!
//! Rules:
//! - Call `carry_denials` before records appear under another name. If that step then fails, only a free name has more denials.
//!   Checked by `no_rename_escapes_a_denial`.

use anyhow::{Context, Result, ensure};
use sq_meta::{AccessChange, Operation};
use sq_protocol::admin::undo::CopiedDenials;
use sq_security::acl::MAX_ENTRIES;
use sq_security::rename;
use sq_storage::TopicName;

use super::Topics;

/// Well within the size of a commit, even with the longest principals.
const ACLS_PER_COMMIT: usize = 64;

impl Topics {
    /// Makes `to` deny all that `from` does. `None` if it does so already.
    pub(crate) async fn carry_denials(
        &self,
        from: &TopicName,
        to: &TopicName,
        dry_run: bool,
    ) -> Result<Option<CopiedDenials>> {
        if from == to {
            return Ok(None);
        }
        if !dry_run {
            // Another broker may just have committed one.
            self.meta.await_committed().await?;
        }
        let (missing, stored) = {
            let state = self.meta.applied();
            let missing = rename::missing_denials(state.access(), from.as_str(), to.as_str());
            (missing, state.access().acl_count())
        };
        let changes: Vec<_> = missing.into_iter().map(AccessChange::AddAcl).collect();
        let count = changes.len();
        if count == 0 {
            return Ok(None);
        }
        ensure!(
            stored + count <= MAX_ENTRIES,
            "{to} needs the {count} ACLs that deny access to {from}, but a cluster holds at most {MAX_ENTRIES}; remove some"
        );
        if !dry_run {
            for some in changes.chunks(ACLS_PER_COMMIT) {
                let added = self.meta.propose(Operation::ChangeAccess(some.to_vec()));
                let failed =
                    || format!("cannot copy the ACLs that deny access to {from}; try again");
                added.await.with_context(failed)?;
            }
            tracing::info!(%from, %to, count, "copied the ACLs that deny access to a topic");
        }
        Ok(Some(CopiedDenials {
            from: from.to_string(),
            to: to.to_string(),
            count,
        }))
    }

    /// Whether the name `to` would open a topic to someone who has no such right on `from`.
    pub(crate) fn allows_more(&self, from: &TopicName, to: &TopicName) -> bool {
        rename::allows_more(self.meta.applied().access(), from.as_str(), to.as_str())
    }
}
