//! The record of the broker settings that decide deletions, such as the default retention.
//!
//! Each **broker** reports the values that it started with. The record holds, for each setting, the
//! reported value that keeps the most. It therefore does not depend on the order of the starts, and
//! falls only when every broker has reported a lower value.

use std::collections::BTreeMap;

use super::MetaState;
use crate::ids::BrokerId;
use crate::state::change::Protection;
use crate::state::outcome::Rejection;

type Values = BTreeMap<String, String>;

/// A key in the report of a broker that pauses retention and compaction. It is no part of the record.
pub const PAUSES_DELETIONS: &str = "deletions.paused";

/// The key of a broker's [`Protection`], as a number.
pub const PROTECTION: &str = "security.protection";
/// The key of the user that a broker's own settings define.
pub const BOOTSTRAP_USER: &str = "security.bootstrap_user";

/// How much a value keeps. A negative one is unlimited.
pub fn amount_kept(value: &str) -> u64 {
    value.parse().unwrap_or(u64::MAX)
}

impl MetaState {
    /// The recorded values of the settings that decide deletions, by key.
    pub fn defaults(&self) -> &BTreeMap<String, String> {
        &self.defaults
    }

    /// The value of a setting with which a broker last started.
    pub fn reported(&self, broker: BrokerId, key: &str) -> Option<&String> {
        self.reported_defaults.get(&broker)?.get(key)
    }

    /// Whether a broker's report of these values would change nothing.
    pub fn has_reported(&self, broker: BrokerId, values: &Values) -> bool {
        self.reported_defaults.get(&broker) == Some(values) && self.merged(values) == self.defaults
    }

    /// The current brokers whose last report pauses retention and compaction.
    pub fn brokers_pausing_deletions(&self) -> impl Iterator<Item = BrokerId> {
        let reports = self.reported_defaults.iter();
        reports
            .filter(|(_, values)| values.contains_key(PAUSES_DELETIONS))
            .map(|(broker, _)| *broker)
            .filter(|broker| !self.is_removed(*broker))
    }

    /// The protection that the data has had. Releases up to 0.1.4 did not record it, but stored ACLs and users show it.
    pub fn past_protection(&self) -> Protection {
        let recorded = self.defaults.get(PROTECTION);
        let own = match recorded.and_then(|code| Protection::from_code(code.parse().ok()?)) {
            Some(protection) => protection,
            None if self.access.acl_count() > 0 => Protection::Authorization,
            None if !self.access.credentials().is_empty() => Protection::Authentication,
            None => Protection::None,
        };
        own.max(self.required_protection())
    }

    /// Whether no other broker shares the metadata.
    pub fn has_one_broker(&self) -> bool {
        self.broker_ids().len() <= 1
    }

    /// The current brokers whose last report has this bootstrap user.
    pub fn brokers_with_bootstrap_user(&self, user: &str) -> impl Iterator<Item = BrokerId> {
        let has_it = move |id: &BrokerId| {
            self.reported(*id, BOOTSTRAP_USER)
                .is_some_and(|name| name == user)
        };
        self.broker_ids().into_iter().filter(has_it)
    }

    pub(super) fn record_defaults(&mut self, values: &Values) {
        self.revision += u64::from(self.defaults != *values);
        self.defaults.clone_from(values);
    }

    pub(super) fn report_defaults(
        &mut self,
        broker: BrokerId,
        values: &Values,
    ) -> Result<(), Rejection> {
        if self.is_removed(broker) {
            return Err(Rejection::MemberRemoved(broker));
        }
        if !self.has_reported(broker, values) {
            self.reported_defaults.insert(broker, values.clone());
            self.defaults = self.merged(values);
            self.revision += 1;
        }
        Ok(())
    }

    /// The record, with the keys of `values` derived again from the current members' reports.
    fn merged(&self, values: &Values) -> Values {
        let mut record = self.defaults.clone();
        for key in values.keys().filter(|key| *key != PAUSES_DELETIONS) {
            let reports = self.reported_defaults.iter();
            let most = reports
                .filter(|(broker, _)| !self.is_removed(**broker))
                .filter_map(|(_, reported)| reported.get(key))
                .max_by_key(|value| amount_kept(value));
            record.extend(most.map(|value| (key.clone(), value.clone())));
        }
        record
    }
}
