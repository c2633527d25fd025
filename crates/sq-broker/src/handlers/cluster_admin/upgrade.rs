//! The brokers' versions, and finalizing an upgrade.

use std::collections::BTreeMap;

use sq_meta::{
    AUTOMATIC_LEVEL, BrokerId, FEATURE_LEVEL, Feature, RELEASED_LEVEL, RELEASED_VERSION,
};
use sq_protocol::admin::cluster::{ClusterStatus, OpenUpgrade};
use sq_replication::Release;
use sq_security::Principal;

use crate::broker::Broker;

/// Adds the releases of the brokers that answered, and the upgrade if one is open.
pub(super) fn describe(status: &mut ClusterStatus, mut releases: BTreeMap<BrokerId, Release>) {
    let level = status.feature_level.max(AUTOMATIC_LEVEL);
    for broker in &mut status.brokers {
        if let Some(release) = releases.remove(&BrokerId(broker.id)) {
            broker.version = Some(release.version);
            broker.feature_level = Some(release.supported_level);
            broker.directory_level = Some(release.directory_level);
            broker.refuses_older_releases = Some(release.refuses_older_releases);
        }
    }
    let enables = Feature::ALL.iter().filter(|new| new.level() > level);
    status.upgrade = (level < FEATURE_LEVEL).then(|| OpenUpgrade {
        previous_version: Some(RELEASED_VERSION.to_owned()),
        previous_level: RELEASED_LEVEL,
        new_level: FEATURE_LEVEL,
        enables: enables.map(|new| new.description().to_owned()).collect(),
        has_unsupported_bucket: false,
    });
}

/// Returns the feature level.
pub(super) async fn finalize(this: &Broker, by: &Principal) -> anyhow::Result<u32> {
    let finalized = this.meta.finalize_upgrade().await;
    let level = this.meta.feature_level();
    let user = by.to_string();
    match &finalized {
        Ok(()) => tracing::info!(?user, level, "finalized the upgrade"),
        Err(error) => tracing::warn!(?user, %error, "cannot finalize the upgrade"),
    }
    Ok(finalized.map(|()| level)?)
}
