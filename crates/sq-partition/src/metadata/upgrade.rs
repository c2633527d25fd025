//! The feature level, and finalizing an upgrade. A standalone broker has the level of its directory.

use std::collections::BTreeMap;

use sq_macros::boxed;
use sq_meta::{BrokerId, FEATURE_LEVEL, Feature};
use sq_replication::{DirectoryLevel, FinalizeError, Release, Unversioned};

use super::archive::LocalStore;
use super::{Backend, Metadata};

/// A feature above the current feature level.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} needs cluster feature level {1}; once every broker is upgraded, run `sq upgrade finalize --yes`"
)]
pub struct FeatureUnavailable(&'static str, u32);

impl LocalStore {
    fn directory(&self) -> &dyn DirectoryLevel {
        self.directory.get().map_or(&Unversioned, |level| &**level)
    }
}

impl Metadata {
    /// The level whose formats and features may be used.
    pub fn feature_level(&self) -> u32 {
        match &*self.backend {
            Backend::Standalone(_, store) => store.directory().level(),
            Backend::Clustered(cluster, _) => cluster.applied().feature_level(),
        }
    }

    /// Whether the feature level allows a feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.feature_level() >= feature.level()
    }

    /// Like [`has`](Self::has). The error calls the feature `name`.
    pub fn require(&self, name: &'static str, feature: Feature) -> Result<(), FeatureUnavailable> {
        self.has(feature)
            .then_some(())
            .ok_or(FeatureUnavailable(name, feature.level()))
    }

    /// The releases of the brokers that answer.
    #[boxed]
    pub async fn releases(&self) -> BTreeMap<BrokerId, Release> {
        match &*self.backend {
            Backend::Standalone(_, store) => {
                [(self.broker(), Release::own(store.directory()))].into()
            }
            Backend::Clustered(cluster, _) => cluster.releases().await,
        }
    }

    /// Raises the feature level to this build's. Older releases then refuse the data.
    #[boxed]
    pub async fn finalize_upgrade(&self) -> Result<(), FinalizeError> {
        match &*self.backend {
            Backend::Standalone(_, store) => {
                let raised = store.directory().raise(FEATURE_LEVEL).await;
                raised.map_err(|error| FinalizeError::Directory(self.broker(), error.to_string()))
            }
            Backend::Clustered(cluster, _) => cluster.finalize_upgrade().await,
        }
    }
}
