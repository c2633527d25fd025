//! Refuses records that the topic's retention would delete as soon as they are written.

use anyhow::{Result, bail};
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;

/// Stands in for a retention that cannot be read. Few topics have a shorter one.
const ASSUMED_MS: i64 = 3_600_000;

pub(super) struct Expiry<'a> {
    topic: &'a str,
    /// `None` if no timestamp makes a record expire.
    retention_ms: Option<i64>,
    is_assumed: bool,
}

impl<'a> Expiry<'a> {
    /// `settings` is empty if they cannot be read.
    pub(super) fn new(topic: &'a str, settings: &[Setting]) -> Self {
        let value = |name: &str| settings.iter().find(|s| &*s.name == name)?.value.as_deref();
        let deletes = value("cleanup.policy").is_none_or(|policy| policy.contains("delete"))
            && value("message.timestamp.type") != Some("LogAppendTime");
        let known = value("retention.ms").and_then(|ms| ms.parse().ok());
        Self {
            topic,
            retention_ms: Some(known.unwrap_or(ASSUMED_MS)).filter(|ms| deletes && *ms >= 0),
            is_assumed: known.is_none(),
        }
    }

    pub(super) fn check(&self, timestamp_ms: Option<i64>, now_ms: i64) -> Result<()> {
        let (topic, age_ms) = (
            self.topic,
            timestamp_ms.filter(|ms| *ms >= 0).map(|ms| now_ms - ms),
        );
        match age_ms.zip(self.retention_ms) {
            Some((age_ms, limit_ms)) if age_ms > limit_ms && self.is_assumed => bail!(
                "the record is over an hour old, and sq cannot read the settings of {topic} to see whether retention would \
                 delete it; get DescribeConfigs on the topic, or pass --allow-expired"
            ),
            Some((age_ms, limit_ms)) if age_ms > limit_ms => bail!(
                "the record is older than the retention.ms of {topic} ({limit_ms}), which would delete it; first run \
                 `sq topic alter {topic} --config retention.ms=-1`, or pass --allow-expired"
            ),
            _ => Ok(()),
        }
    }
}
