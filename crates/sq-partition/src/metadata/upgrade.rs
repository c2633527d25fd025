//! The feature level, and finalizing an upgrade. A standalone broker has the level of its directory.

use std::collections::BTreeMap;

use sq_meta::{BrokerId, FEATURE_LEVEL};
use sq_replication::{DirectoryLevel, FinalizeError, Release, Unversioned};

use super::archive::LocalStore;
use super::{Backend, FeatureUnavailable, Metadata};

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

    /// Checks that the feature level is at least `level`.
    pub fn require_feature(&self, feature: &str, level: u32) -> Result<(), FeatureUnavailable> {
        match self.cluster() {
            Some(cluster) => cluster.require_feature(feature, level),
            None if self.feature_level() >= level => Ok(()),
            None => Err(FeatureUnavailable::new(feature, level, Vec::new())),
        }
    }

    /// The releases of the brokers that answer.
    pub async fn releases(&self) -> BTreeMap<BrokerId, Release> {
        match &*self.backend {
            Backend::Standalone(_, store) => {
                [(self.broker(), Release::own(store.directory()))].into()
            }
            Backend::Clustered(cluster, _) => cluster.releases().await,
        }
    }

    /// Raises the feature level to this build's. Older releases then refuse the data.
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
