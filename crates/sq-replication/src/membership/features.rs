//! Negotiates the cluster's feature level, and records each member's protection.
//!
//! While the level is below that of its directory, every broker asks the other members for theirs.
//! Once all have a higher one, any broker proposes it, and the state machine rejects the proposal if
//! a member has joined meanwhile. A directory's level never falls, so an answer stays true. Every start
//! raises it to [`AUTOMATIC_LEVEL`], so an absent member counts as having that. Only
//! [finalizing](super::upgrade) takes it further.
//!
//! Invariant: a broker serves only at [`AUTOMATIC_LEVEL`] or above, and no member receives an operation
//! or call above the level that it supports.

use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{
    AUTOMATIC_LEVEL, BrokerId, Operation, OwnProtection, ProposeError, Protection, RELEASED_LEVEL,
    Rejection,
};
use sq_sim::task::timeout;

use super::messages::{Join, Request, Response};
use super::{Cluster, TICK};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn name_brokers(ids: &[BrokerId]) -> String {
    let names: Vec<_> = ids.iter().map(ToString::to_string).collect();
    let plural = if names.len() > 1 { "s" } else { "" };
    format!("broker{plural} {}", names.join(", "))
}

fn protection_refusal(own: OwnProtection, required: Protection) -> Option<String> {
    (own.protection < required && !own.force).then(|| {
        format!(
            "the cluster requires {required}, but this broker has {}; give it the other \
             brokers' security settings, or set security.allow_weaker_than_cluster = true to \
             weaken the whole cluster",
            own.protection
        )
    })
}

impl Cluster {
    /// The feature level that a member's directory is known to have reached.
    pub fn supported_level(&self, id: BrokerId) -> Option<u32> {
        let level = self.inner.state.borrow().feature_level();
        let own = self.inner.directory.level();
        if id == self.id() || level >= own {
            return Some(own.max(level));
        }
        self.inner.supported_levels.lock().get(&id).copied()
    }

    fn is_upgraded(&self) -> bool {
        self.inner.state.borrow().feature_level() >= self.inner.directory.level()
    }

    pub(super) fn current_members(&self) -> Vec<BrokerId> {
        let state = self.inner.state.borrow();
        let ids = state.members().map(|member| member.id);
        ids.filter(|id| !state.is_removed(*id)).collect()
    }

    /// Why a broker may not join.
    pub(super) fn join_refusal(&self, join: &Join) -> Option<String> {
        let state = self.inner.state.borrow();
        let level = state.feature_level().max(RELEASED_LEVEL);
        if join.feature_level < level {
            return Some(format!(
                "a member must support feature level {level}, but this broker supports only {}; upgrade it",
                join.feature_level
            ));
        }
        let joiner = OwnProtection {
            // A newer broker may know a stronger one.
            protection: Protection::from_code(join.protection).unwrap_or(Protection::Authorization),
            force: join.force_protection,
        };
        protection_refusal(joiner, state.required_protection())
    }

    /// Returns once the cluster is at [`AUTOMATIC_LEVEL`] or above. Further rounds run in the background.
    ///
    /// # Errors
    /// The reason why this broker's protection is refused.
    pub(super) async fn negotiate(&self, own: OwnProtection) -> Result<(), String> {
        while !self.raise_level().await && self.applied().feature_level() < AUTOMATIC_LEVEL {
            self.clock().sleep(TICK).await;
        }
        self.report_protection(own).await?;
        if !self.is_upgraded() {
            self.supervise("feature_level", |cluster| async move {
                while !cluster.raise_level().await {
                    cluster.clock().sleep(POLL_INTERVAL).await;
                }
            });
        }
        Ok(())
    }

    /// Returns whether the cluster is at the level of this broker's directory.
    async fn raise_level(&self) -> bool {
        if self.is_upgraded() {
            return true;
        }
        let members = self.current_members();
        join_all(members.iter().map(|id| self.learn_level(*id))).await;
        let lowest = members.iter().map(|id| self.supported_level(*id)).min();
        let level = lowest.flatten().unwrap_or(0).max(AUTOMATIC_LEVEL);
        if level > self.state().feature_level() {
            let raise = Operation::RaiseFeatureLevel {
                level,
                supported_by: members.into_iter().collect(),
            };
            if self.propose(raise).await.is_ok() {
                tracing::info!(level, "raised the cluster's feature level");
            }
        }
        self.is_upgraded()
    }

    async fn learn_level(&self, id: BrokerId) {
        if self.supported_level(id) < Some(self.inner.directory.level())
            && let Some(Ok(Response::FeatureLevel(level))) = timeout(
                self.clock(),
                POLL_INTERVAL,
                self.ask(id, Request::FeatureLevel(())),
            )
            .await
        {
            self.inner.supported_levels.lock().insert(id, level);
        }
    }

    async fn report_protection(&self, own: OwnProtection) -> Result<(), String> {
        let report = Operation::ReportProtection {
            broker: self.id(),
            protection: own.protection,
            force: own.force,
        };
        loop {
            let (reported, required) = {
                let state = self.inner.state.borrow();
                (state.protection(self.id()), state.required_protection())
            };
            if let Some(refusal) = protection_refusal(own, required) {
                return Err(refusal);
            }
            if reported == own.protection && required <= reported {
                return Ok(());
            }
            match self.propose(report.clone()).await {
                Ok(_) if own.protection < required => {
                    tracing::warn!("the cluster no longer requires {required}");
                }
                Ok(_) | Err(ProposeError::Rejected(Rejection::Conflict)) => {}
                Err(ProposeError::Rejected(rejection)) => return Err(rejection.to_string()),
                Err(_) => self.clock().sleep(TICK).await,
            }
        }
    }
}
