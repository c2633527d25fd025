//! Negotiates the cluster's feature level, and records each member's protection.
//!
//! While the level is below that of its directory, every broker asks the other members for theirs.
//! Once all have a higher one, any broker proposes it, and the state machine rejects the proposal if
//! a member has joined meanwhile. From then on, older brokers cannot join. A directory's level never
//! falls, so an answer stays true. A start raises it to [`AUTOMATIC_LEVEL`], and only
//! [finalizing](super::upgrade) takes it further.
//!
//! Invariant: no member receives an operation or call above the level that it supports.

use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{
    AUTOMATIC_LEVEL, BrokerId, Operation, OwnProtection, ProposeError, Protection, Rejection,
};
use sq_sim::task::timeout;

use super::messages::{Join, Request, Response};
use super::{Cluster, TICK};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A feature above the current feature level.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{feature} needs cluster feature level {level}; {}", remedy(*.level, .old_brokers))]
pub struct FeatureUnavailable {
    feature: String,
    level: u32,
    old_brokers: Vec<BrokerId>,
}

impl FeatureUnavailable {
    /// `old_brokers` hold back a level that rises by itself.
    pub fn new(feature: &str, level: u32, old_brokers: Vec<BrokerId>) -> Self {
        Self {
            feature: feature.to_owned(),
            level,
            old_brokers,
        }
    }
}

fn remedy(level: u32, old_brokers: &[BrokerId]) -> String {
    if level > AUTOMATIC_LEVEL {
        "once every broker is upgraded, run `sq upgrade finalize --yes`".to_owned()
    } else if old_brokers.is_empty() {
        "all brokers support it, so retry in a moment".to_owned()
    } else {
        format!("upgrade or decommission {}", name_brokers(old_brokers))
    }
}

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

    /// Checks that the cluster is at least at feature level `level`.
    ///
    /// # Errors
    /// Names `feature`, and the members that are older or have not answered.
    pub fn require_feature(&self, feature: &str, level: u32) -> Result<(), FeatureUnavailable> {
        if self.inner.state.borrow().feature_level() >= level {
            return Ok(());
        }
        let mut old_brokers = self.current_members();
        old_brokers.retain(|id| self.supported_level(*id) < Some(level));
        Err(FeatureUnavailable::new(feature, level, old_brokers))
    }

    fn is_upgraded(&self) -> bool {
        self.inner.state.borrow().feature_level() >= self.inner.directory.level()
    }

    pub(super) fn current_members(&self) -> Vec<BrokerId> {
        let state = self.inner.state.borrow();
        let ids = state.members().map(|member| member.id);
        ids.filter(|id| !state.is_removed(*id)).collect()
    }

    /// The level to which a joiner raises its directory.
    pub(super) fn level_for_joiner(&self) -> u32 {
        match self.inner.state.borrow().feature_level() {
            // A new cluster has yet to commit its founder's level, and the joiner must not hold it back.
            0 => self.inner.directory.level(),
            level => level,
        }
    }

    /// Why a broker may not join.
    pub(super) fn join_refusal(&self, join: &Join) -> Option<String> {
        let state = self.inner.state.borrow();
        let level = state.feature_level();
        if join.feature_level < level {
            return Some(format!(
                "the cluster is at feature level {level}, but this broker supports only {}; upgrade it",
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

    /// Runs one round at start-up, so that the last broker of an upgrade completes it before it
    /// serves. Further rounds run in the background.
    ///
    /// # Errors
    /// The reason why this broker's protection is refused.
    pub(super) async fn negotiate(&self, own: OwnProtection) -> Result<(), String> {
        let is_upgraded = self.raise_level().await;
        let mut is_reported = self.state().feature_level() >= 1;
        if is_reported {
            self.report_protection(own).await?;
        }
        if is_upgraded {
            return Ok(());
        }
        self.supervise("feature_level", move |cluster| async move {
            loop {
                let is_upgraded = cluster.raise_level().await;
                if !is_reported && cluster.applied().feature_level() >= 1 {
                    // Never refused: the requirement cannot exceed that of a registered member.
                    let _ = cluster.report_protection(own).await;
                    is_reported = true;
                }
                if is_upgraded {
                    return;
                }
                cluster.clock().sleep(POLL_INTERVAL).await;
            }
        });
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
        if let Some(level) = lowest.flatten()
            && level > self.state().feature_level()
        {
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
            && let Some(Some(level)) =
                timeout(self.clock(), POLL_INTERVAL, self.ask_level(id)).await
        {
            self.inner.supported_levels.lock().insert(id, level);
        }
    }

    pub(super) async fn ask_level(&self, id: BrokerId) -> Option<u32> {
        match self.ask(id, Request::FeatureLevel(())).await {
            Ok(Response::FeatureLevel(level)) => Some(level),
            // Level 0 does not know the request.
            Ok(Response::Failed(_)) => Some(0),
            _ => None,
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
