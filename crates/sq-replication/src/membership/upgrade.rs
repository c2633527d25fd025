//! Finalizes an upgrade. The broker that the operator asks is the **initiator**.
//!
//! 1. The initiator catches up with the metadata, and asks every **member** for its release. It
//!    changes nothing unless all answer and support its level.
//! 2. Each member durably raises its directory to that level. Older releases now refuse it.
//! 3. The initiator commits the level. That is rejected if another member has joined meanwhile.
//!
//! Every step can be repeated. A **joiner** raises its directory to the cluster's level before it
//! stores any metadata.
//!
//! Invariant: the cluster's level is never above that of a member's directory, so no older release
//! meets a format that it cannot read.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use prost::Message;
use sq_macros::boxed;
use sq_meta::{BrokerId, FEATURE_LEVEL, Operation, ProposeError};
use sq_sim::CollectMap;
use sq_sim::task::timeout;

use super::features::name_brokers;
use super::messages::{Request, Response};
use super::{Cluster, PROPOSE_TIMEOUT, SESSION_TIMEOUT};

/// How long a status waits for a member's release.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The version of a broker's data directory, which decides the releases that can open it.
#[async_trait]
pub trait DirectoryLevel: Debug + Send + Sync {
    /// The highest feature level whose formats it may hold.
    fn level(&self) -> u32;

    /// Whether the last release may refuse it, because a change of its version has not finished.
    fn refuses_older_releases(&self) -> bool;

    /// Durably raises the level. A lower one changes nothing.
    async fn raise(&self, level: u32) -> io::Result<()>;
}

/// A directory without a stamp, as in tests. Its level rises as soon as all members support it.
#[derive(Debug)]
pub struct Unversioned;

#[async_trait]
impl DirectoryLevel for Unversioned {
    fn level(&self) -> u32 {
        FEATURE_LEVEL
    }

    fn refuses_older_releases(&self) -> bool {
        false
    }

    async fn raise(&self, _: u32) -> io::Result<()> {
        Ok(())
    }
}

/// What a broker runs, and how far its directory has come.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Release {
    #[prost(string, tag = "1")]
    pub version: String,
    /// The highest feature level that it supports.
    #[prost(uint32, tag = "2")]
    pub supported_level: u32,
    /// [`DirectoryLevel::level`].
    #[prost(uint32, tag = "3")]
    pub directory_level: u32,
    /// [`DirectoryLevel::refuses_older_releases`].
    #[prost(bool, tag = "4")]
    pub refuses_older_releases: bool,
}

impl Release {
    /// This build, on `directory`.
    pub fn own(directory: &dyn DirectoryLevel) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            supported_level: FEATURE_LEVEL,
            directory_level: directory.level(),
            refuses_older_releases: directory.refuses_older_releases(),
        }
    }
}

/// Why an upgrade was not finalized.
#[derive(Debug, thiserror::Error)]
pub enum FinalizeError {
    /// The metadata is unavailable.
    #[error("nothing was changed, because the metadata is unavailable: {0}")]
    Unavailable(ProposeError),
    /// These members did not answer.
    #[error("nothing was changed, because every member must answer; start or decommission {}", name_brokers(.0))]
    Silent(Vec<BrokerId>),
    /// These members run an older release.
    #[error("nothing was changed, because every member must run the new version; upgrade {}", name_brokers(.0))]
    Older(Vec<BrokerId>),
    /// A broker did not confirm that it has raised its directory.
    #[error(
        "broker {0} did not confirm its new directory version: {1}. Going back may no longer be \
         possible. Fix the cause, and run `sq upgrade finalize --yes` again"
    )]
    Directory(BrokerId, String),
    /// The directories were raised, but the level may not have been.
    #[error(
        "going back is no longer possible, but the feature level may not have risen: {0}. Run \
         `sq upgrade finalize --yes` again"
    )]
    Commit(ProposeError),
}

impl Cluster {
    /// The releases of this broker, and of the live members that answer promptly.
    #[boxed]
    pub async fn releases(&self) -> BTreeMap<BrokerId, Release> {
        let view = self.liveness().borrow().clone();
        let mut members = self.current_members();
        members.retain(|id| *id == self.id() || !view.in_session || view.alive.contains(id));
        self.releases_of(&members, STATUS_TIMEOUT).await
    }

    /// Raises the cluster to this build's feature level.
    ///
    /// # Errors
    /// [`FinalizeError`].
    #[boxed]
    pub async fn finalize_upgrade(&self) -> Result<(), FinalizeError> {
        let caught_up = self.propose(Operation::Batch(Vec::new())).await;
        caught_up.map_err(FinalizeError::Unavailable)?;
        if self.state().feature_level() >= FEATURE_LEVEL {
            return Ok(());
        }
        let members = self.current_members();
        check_members(&members, &self.releases_of(&members, SESSION_TIMEOUT).await)?;
        let raised = join_all(members.iter().map(|id| self.raise_directory(*id))).await;
        raised.into_iter().collect::<Result<(), _>>()?;
        let raise = Operation::RaiseFeatureLevel {
            level: FEATURE_LEVEL,
            supported_by: members.into_iter().collect(),
        };
        let committed = self.propose(raise).await;
        committed.map(drop).map_err(FinalizeError::Commit)
    }

    async fn releases_of(&self, ids: &[BrokerId], limit: Duration) -> BTreeMap<BrokerId, Release> {
        let asking = ids
            .iter()
            .map(|id| timeout(self.clock(), limit, self.release_of(*id)));
        let answers = join_all(asking).await.into_iter().zip(ids);
        answers
            .filter_map(|(answer, id)| Some((*id, answer??)))
            .collect_map()
    }

    async fn release_of(&self, id: BrokerId) -> Option<Release> {
        match self.ask(id, Request::Release(())).await {
            Ok(Response::Release(release)) => Some(release),
            _ => None,
        }
    }

    async fn raise_directory(&self, id: BrokerId) -> Result<(), FinalizeError> {
        let asking = self.ask(id, Request::RaiseDirectory(FEATURE_LEVEL));
        let cause = match timeout(self.clock(), PROPOSE_TIMEOUT, asking).await {
            Some(Ok(Response::Done(()))) => return Ok(()),
            Some(Ok(Response::Failed(cause))) => cause,
            Some(Ok(other)) => format!("unexpected response {other:?}"),
            Some(Err(error)) => error.to_string(),
            None => "it did not answer".to_owned(),
        };
        Err(FinalizeError::Directory(id, cause))
    }
}

fn check_members(
    members: &[BrokerId],
    releases: &BTreeMap<BrokerId, Release>,
) -> Result<(), FinalizeError> {
    let level = |id: &BrokerId| releases.get(id).map(|release| release.supported_level);
    let behind = members.iter().filter(|id| level(id) < Some(FEATURE_LEVEL));
    let (older, silent): (Vec<_>, Vec<_>) = behind.copied().partition(|id| level(id).is_some());
    if !older.is_empty() {
        Err(FinalizeError::Older(older))
    } else if !silent.is_empty() {
        Err(FinalizeError::Silent(silent))
    } else {
        Ok(())
    }
}
