//! Keeps the settings that decide deletions in the metadata, so that a lost configuration shortens
//! no retention. Every **broker**:
//!
//! 1. Takes the recorded values that keep more than a setting that it was not given, before it opens
//!    a partition.
//! 2. Reports the values that it starts with, and whether it pauses deletions, as soon as the
//!    feature level allows.
//! 3. Follows the longest retention of any member, whatever it was given itself (`dynamic.rs`).
//!
//! The report also has the broker's protection and its bootstrap user.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use sq_config::Settings;
use sq_meta::{BOOTSTRAP_USER, Operation, PAUSES_DELETIONS, PROTECTION};
use sq_partition::data_dir::DataDir;
use sq_partition::metadata::Metadata;
use sq_sim::Clock;

use crate::background::BackgroundTasks;
use crate::dynamic::warn_of_inherited;
use crate::topics::Topics;

/// A metadata log that cannot commit must not keep a broker from serving.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Applies the record to `settings`. Waits for the report only if stored records depend on it.
pub(super) async fn load(
    settings: &mut Settings,
    meta: &Metadata,
    data_dir: &DataDir,
    clock: &dyn Clock,
) {
    let record = meta.applied().defaults().clone();
    warn_of_inherited(&settings.inherit(&record));
    let mut unconfigured = Settings::default();
    unconfigured.inherit(&record);
    let keeps_more = !unconfigured
        .inherit(&settings.values_to_record())
        .is_empty();
    let has_topics = meta.applied().topics().next().is_some();
    let pauses = data_dir.pauses_deletions();
    let is_stronger = meta.applied().has_one_broker()
        && settings.protection().protection > meta.applied().past_protection();
    if (keeps_more || pauses) && has_topics || is_stronger {
        tokio::select! {
            biased;
            _ = report(meta, settings, pauses) => {}
            () = clock.sleep(START_TIMEOUT) => {}
        }
    }
}

pub(super) fn start(
    topics: &Arc<Topics>,
    settings: &Settings,
    clock: &Arc<dyn Clock>,
    background: &mut BackgroundTasks,
) {
    let (topics, settings, clock) = (Arc::downgrade(topics), settings.clone(), Arc::clone(clock));
    background.spawn("recorded_settings", move || {
        run(topics.clone(), settings.clone(), clock.clone()).map(drop)
    });
}

/// Reports `settings`. Ends early if the broker does.
async fn run(topics: Weak<Topics>, settings: Settings, clock: Arc<dyn Clock>) -> Option<()> {
    let meta = || Some(topics.upgrade()?.metadata().clone());
    let pauses = topics.upgrade()?.data_dir().pauses_deletions();
    while !report(&meta()?, &settings, pauses).await {
        clock.sleep(RETRY_INTERVAL).await;
    }
    Some(())
}

/// Returns whether the metadata has the values.
async fn report(meta: &Metadata, settings: &Settings, pauses: bool) -> bool {
    let (broker, mut values) = (meta.broker(), settings.values_to_record());
    values.extend(pauses.then(|| (PAUSES_DELETIONS.to_owned(), "1".to_owned())));
    let (security, protection) = (&settings.security, settings.protection().protection as u8);
    values.insert(PROTECTION.to_owned(), protection.to_string());
    if security.bootstrap_password.is_some() || security.bootstrap_password_file.is_some() {
        values.insert(BOOTSTRAP_USER.to_owned(), security.bootstrap_user.clone());
    }
    if meta.applied().has_reported(broker, &values) {
        return true;
    }
    let report = Operation::ReportDefaults { broker, values };
    let reported = meta.propose(report).await;
    if let Err(error) = &reported {
        tracing::warn!(%error, "cannot record this broker's retention settings in the metadata; will retry");
    }
    reported.is_ok()
}
