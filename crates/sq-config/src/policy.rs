//! The `[policy]` settings, which bound the topics that clients create and change.

use sq_meta::MAX_REPLICAS;
use sq_util::quote::quote;
use toml::Value;

use super::ConfigType::{Boolean, Int, List, Long};
use super::key::{Key, key};
use super::value::{Show, boolean, list, neither, string, whole};
use super::{ConfigError, TopicConfig, TopicOverrides};

/// The value of a time or size without a limit.
const UNLIMITED: u64 = i64::MAX.cast_unsigned();
const MAX_FACTOR: i64 = (MAX_REPLICAS as u64).cast_signed();

pub(super) const KEYS: &[Key] = &[
    key!("policy.minimum_topic_replications" => policy.min_factor = whole(1, MAX_FACTOR))
        .dynamic()
        .described(Int, "The lowest replication factor of a topic."),
    key!("policy.max_partitions_per_topic" => policy.max_partitions_per_topic = Some(whole(1, i32::MAX.into())))
        .dynamic()
        .described(Int, "The most partitions of a topic."),
    key!("policy.max_partitions_per_user" => policy.max_partitions_per_user = Some(whole(0, i32::MAX.into())))
        .dynamic()
        .described(Int, "The most partitions in the topics that one user has created."),
    key!("policy.min_retention_ms" => policy.retention_ms.least = whole(0, i64::MAX))
        .dynamic()
        .described(Long, "The shortest retention.ms of a topic."),
    key!("policy.max_retention_ms" => policy.retention_ms.most = Some(whole(0, i64::MAX)))
        .dynamic()
        .described(Long, "The longest retention.ms of a topic."),
    key!("policy.min_undo_window_ms" => policy.undo_window_ms.least = whole(0, i64::MAX))
        .dynamic()
        .described(Long, "The shortest undo.window.ms of a topic."),
    key!("policy.max_undo_window_ms" => policy.undo_window_ms.most = Some(whole(0, i64::MAX)))
        .dynamic()
        .described(Long, "The longest undo.window.ms of a topic."),
    key!("policy.nodelete_topics" => policy.nodelete_topics = patterns())
        .dynamic()
        .described(List, "The topics that cannot be deleted or trimmed."),
    key!("policy.delete_topic_enable" => policy.delete_topic_enable = boolean())
        .dynamic()
        .kafka("delete.topic.enable")
        .described(Boolean, "Whether topics can be deleted."),
];

/// What topics must be like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPolicy {
    pub min_factor: usize,
    max_partitions_per_topic: Option<u64>,
    pub max_partitions_per_user: Option<u64>,
    retention_ms: Bounds,
    undo_window_ms: Bounds,
    nodelete_topics: Patterns,
    delete_topic_enable: bool,
}

impl Default for TopicPolicy {
    fn default() -> Self {
        Self {
            min_factor: 1,
            max_partitions_per_topic: None,
            max_partitions_per_user: None,
            retention_ms: Bounds::default(),
            undo_window_ms: Bounds::default(),
            nodelete_topics: Patterns::default(),
            delete_topic_enable: true,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bounds {
    least: u64,
    most: Option<u64>,
}

/// What the policy judges of a topic, with the defaults applied.
#[derive(Clone, Copy, Debug)]
pub struct TopicFacts {
    pub partitions: u32,
    pub factor: usize,
    /// `None` for a topic that is only compacted, to which no retention applies.
    retention_ms: Option<u64>,
    retention_bytes: u64,
    undo_window_ms: u64,
    is_compacted: bool,
    deletes_uploads: bool,
    /// Whether its own `min.insync.replicas` lets no replica be down.
    needs_all_replicas: bool,
}

impl TopicFacts {
    /// `config` and `undo_window_ms` are the values in force.
    pub fn new(
        (partitions, factor): (u32, usize),
        overrides: &TopicOverrides,
        config: &TopicConfig,
        undo_window_ms: u64,
    ) -> Self {
        let is_compacted = overrides.has_policy("compact");
        let has_retention = overrides.has_policy("delete") || !is_compacted;
        Self {
            partitions,
            factor,
            retention_ms: has_retention.then_some(config.retention_ms.unwrap_or(UNLIMITED)),
            retention_bytes: config.retention_bytes.unwrap_or(UNLIMITED),
            undo_window_ms,
            is_compacted,
            deletes_uploads: overrides.option("remote.storage.enable") == Some("false")
                && overrides.option("remote.log.delete.on.disable") == Some("true"),
            needs_all_replicas: overrides.limit(super::MIN_INSYNC_REPLICAS) >= Some(factor as u64),
        }
    }

    fn keeps_less_than(&self, before: &Self) -> bool {
        self.retention_ms.unwrap_or(UNLIMITED) < before.retention_ms.unwrap_or(UNLIMITED)
            || self.retention_bytes < before.retention_bytes
            || self.is_compacted && !before.is_compacted
            || self.deletes_uploads && !before.deletes_uploads
    }
}

/// A rule that a topic or a request breaks. The message names the rule's setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{rule} is {limit}, but {what} is {}", spell(*value))]
    Bound {
        rule: &'static str,
        limit: u64,
        what: &'static str,
        value: u64,
    },
    #[error(
        "policy.minimum_topic_replications keeps topics writable while a broker is down, so min.insync.replicas must be below the replication factor"
    )]
    NeedsAllReplicas,
    #[error(
        "policy.max_partitions_per_user is {limit}, but the topics of {} come to {partitions} partitions with this one",
        quote(owner).escape_debug()
    )]
    UserPartitions {
        owner: String,
        limit: u64,
        partitions: u64,
    },
    #[error(
        "the topic matches {0} in policy.nodelete_topics, so it cannot be deleted, trimmed or made to keep less"
    )]
    Protected(String),
    #[error("delete.topic.enable is false, so no topic can be deleted")]
    DeletionDisabled,
}

fn spell(value: u64) -> String {
    match value {
        UNLIMITED => "unlimited".to_owned(),
        value => value.to_string(),
    }
}

impl Violation {
    /// The setting that has the rule.
    pub fn rule(&self) -> &'static str {
        match self {
            Self::Bound { rule, .. } => rule,
            Self::NeedsAllReplicas => "policy.minimum_topic_replications",
            Self::UserPartitions { .. } => "policy.max_partitions_per_user",
            Self::Protected(_) => "policy.nodelete_topics",
            Self::DeletionDisabled => "policy.delete_topic_enable",
        }
    }
}

impl TopicPolicy {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let all = [
            (self.retention_ms, RETENTION_RULES),
            (self.undo_window_ms, UNDO_WINDOW_RULES),
        ];
        for (Bounds { least, most }, [inner_key, outer_key]) in all {
            if let Some(most) = most.filter(|most| *most < least) {
                let [inner, outer] = [least, most].map(|ms| ms.try_into().unwrap_or(usize::MAX));
                return Err(ConfigError::LimitBeyond {
                    inner_key,
                    inner,
                    outer_key,
                    outer,
                });
            }
        }
        Ok(())
    }

    /// The longest `retention.ms`, unless any is allowed.
    pub fn max_retention_ms(&self) -> Option<u64> {
        self.retention_ms.most.filter(|ms| *ms < UNLIMITED)
    }

    /// The bounds that `topic` is outside of. If it is the result of a change, only those that it is
    /// further from than `before`.
    pub fn violations(&self, topic: &TopicFacts, before: Option<&TopicFacts>) -> Vec<Violation> {
        type Measure = fn(&TopicFacts) -> Option<u64>;
        let bounds = |least, most| Bounds { least, most };
        let all: [(_, _, _, Measure); 4] = [
            (
                bounds(self.min_factor as u64, None),
                ["policy.minimum_topic_replications"; 2],
                "the replication factor",
                |topic| Some(topic.factor as u64),
            ),
            (
                bounds(0, self.max_partitions_per_topic),
                ["policy.max_partitions_per_topic"; 2],
                "the partition count",
                |topic| Some(topic.partitions.into()),
            ),
            (
                self.retention_ms,
                RETENTION_RULES,
                "retention.ms",
                |topic| topic.retention_ms,
            ),
            (
                self.undo_window_ms,
                UNDO_WINDOW_RULES,
                super::UNDO_WINDOW,
                |topic| Some(topic.undo_window_ms),
            ),
        ];
        let broken = all
            .into_iter()
            .filter_map(|(bounds, [min, max], what, measure)| {
                let (value, old) = (measure(topic)?, before.and_then(measure));
                let (rule, limit) = match bounds.most {
                    Some(most) if value > most.max(old.unwrap_or(0)) => (max, most),
                    _ if value < bounds.least.min(old.unwrap_or(UNLIMITED)) => (min, bounds.least),
                    _ => return None,
                };
                Some(Violation::Bound {
                    rule,
                    limit,
                    what,
                    value,
                })
            });
        // Like too few replicas, it would make every broker unsafe to stop.
        let is_fragile = self.min_factor > 1
            && topic.needs_all_replicas
            && !before.is_some_and(|before| before.needs_all_replicas);
        let fragile = is_fragile.then_some(Violation::NeedsAllReplicas);
        broken.chain(fragile).collect()
    }

    /// Checks a new topic, or the change of an existing one from `before`.
    pub fn check(
        &self,
        name: &str,
        topic: &TopicFacts,
        before: Option<&TopicFacts>,
    ) -> Result<(), Violation> {
        if before.is_some_and(|before| topic.keeps_less_than(before)) {
            self.check_trim(name)?;
        }
        let first = self.violations(topic, before).into_iter().next();
        first.map_or(Ok(()), Err)
    }

    /// Checks that the topics of a user may come to this many partitions.
    pub fn check_owner(&self, owner: &str, partitions: u64) -> Result<(), Violation> {
        match self.max_partitions_per_user {
            Some(limit) if partitions > limit => Err(Violation::UserPartitions {
                owner: owner.to_owned(),
                limit,
                partitions,
            }),
            _ => Ok(()),
        }
    }

    pub fn check_trim(&self, name: &str) -> Result<(), Violation> {
        let mut patterns = self.nodelete_topics.0.iter();
        match patterns.find(|pattern| matches(pattern, name)) {
            Some(pattern) => Err(Violation::Protected(pattern.clone())),
            None => Ok(()),
        }
    }

    pub fn check_deletion(&self, name: &str) -> Result<(), Violation> {
        if !self.delete_topic_enable {
            return Err(Violation::DeletionDisabled);
        }
        self.check_trim(name)
    }
}

const RETENTION_RULES: [&str; 2] = ["policy.min_retention_ms", "policy.max_retention_ms"];
const UNDO_WINDOW_RULES: [&str; 2] = ["policy.min_undo_window_ms", "policy.max_undo_window_ms"];

/// Topic names in which `*` stands for any text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Patterns(Vec<String>);

impl Show for Patterns {
    fn show(&self) -> Option<Value> {
        (!self.0.is_empty()).then(|| self.0.join(",").into())
    }
}

/// Refuses what could match no topic, such as a regular expression, since it would protect nothing.
fn patterns(key: &'static str, value: &Value) -> Result<Patterns, ConfigError> {
    let pattern = |key, value: &Value| {
        let text = string(key, value)?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-*".contains(c);
        if text.is_empty() || !text.chars().all(is_allowed) {
            return Err(neither(
                key,
                &text,
                "a topic name nor one with * for any text",
            ));
        }
        Ok(text)
    };
    list(key, value, pattern).map(Patterns)
}

fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = name.strip_prefix(parts.next().unwrap_or_default());
    let Some(last) = parts.next_back() else {
        return rest == Some("");
    };
    let middle = rest.and_then(|rest| rest.strip_suffix(last));
    let after = |middle| parts.try_fold(middle, |rest: &str, part| Some(rest.split_once(part)?.1));
    middle.and_then(after).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    fn policy(text: &str) -> TopicPolicy {
        let text = format!("[policy]\n{}", text.replace(';', "\n"));
        Settings::from_toml(&text).unwrap().policy
    }

    /// Partitions, factor, undo window, and settings such as `a=1 b=2`.
    type Shape = (u32, usize, u64, &'static str);

    fn facts((partitions, factor, undo_window_ms, settings): Shape) -> TopicFacts {
        let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
        let overrides = TopicOverrides::from_pairs(pairs.map(|(key, value)| (key, Some(value))));
        let overrides = overrides.unwrap();
        let config = overrides.over(&TopicConfig::default());
        TopicFacts::new((partitions, factor), &overrides, &config, undo_window_ms)
    }

    const BOUNDS: &str = "minimum_topic_replications = 3;max_partitions_per_topic = 8;\
        min_retention_ms = 100;max_retention_ms = '7d';min_undo_window_ms = 5;max_undo_window_ms = 9;\
        nodelete_topics = 'kept'";

    /// The rule that refuses it, without the table's name.
    fn refusal(name: &str, topic: Shape, before: Option<Shape>) -> &'static str {
        let checked = policy(BOUNDS).check(name, &facts(topic), before.map(facts).as_ref());
        checked.err().map_or("", |violation| {
            assert!(violation.to_string().contains(violation.rule()));
            violation.rule().trim_start_matches("policy.")
        })
    }

    #[test]
    fn a_new_topic_must_be_within_every_bound() {
        for (topic, rule) in [
            ((8, 3, 5, ""), ""),
            ((1, 4, 9, "retention.ms=100"), ""),
            ((8, 3, 5, "cleanup.policy=compact retention.ms=-1"), ""),
            ((8, 2, 5, ""), "minimum_topic_replications"),
            ((8, 3, 5, "min.insync.replicas=2"), ""),
            (
                (8, 3, 5, "min.insync.replicas=3"),
                "minimum_topic_replications",
            ),
            ((9, 3, 5, ""), "max_partitions_per_topic"),
            ((8, 3, 5, "retention.ms=99"), "min_retention_ms"),
            ((8, 3, 5, "retention.ms=604800001"), "max_retention_ms"),
            ((8, 3, 5, "retention.ms=-1"), "max_retention_ms"),
            ((8, 3, 5, "cleanup.policy="), "max_retention_ms"),
            ((8, 3, 4, ""), "min_undo_window_ms"),
            ((8, 3, 10, ""), "max_undo_window_ms"),
        ] {
            assert_eq!(refusal("kept", topic, None), rule, "{topic:?}");
            assert_eq!(TopicPolicy::default().violations(&facts(topic), None), []);
        }
    }

    #[test]
    fn a_change_may_not_move_further_from_a_bound() {
        let before = (10, 2, 3, "retention.ms=50");
        for (topic, rule) in [
            (before, ""),
            ((10, 2, 4, "retention.ms=51"), ""),
            ((10, 1, 3, "retention.ms=50"), "minimum_topic_replications"),
            ((11, 2, 3, "retention.ms=50"), "max_partitions_per_topic"),
            ((10, 2, 3, "retention.ms=49"), "min_retention_ms"),
            ((10, 2, 3, "retention.ms=-1"), "max_retention_ms"),
        ] {
            assert_eq!(refusal("t", topic, Some(before)), rule, "{topic:?}");
        }
        let compacted = (1, 3, 5, "cleanup.policy=compact retention.ms=1");
        let expiring = (1, 3, 5, "retention.ms=1");
        assert_eq!(refusal("t", expiring, Some(compacted)), "min_retention_ms");
    }

    #[test]
    fn a_protected_topic_cannot_be_made_to_keep_less() {
        for (settings, rule) in [
            ("segment.ms=1 remote.storage.enable=false", ""),
            ("retention.ms=100", "nodelete_topics"),
            ("retention.bytes=1", "nodelete_topics"),
            ("cleanup.policy=compact", "nodelete_topics"),
            (
                "remote.storage.enable=false remote.log.delete.on.disable=true",
                "nodelete_topics",
            ),
        ] {
            let [before, after] = ["", settings].map(|settings| (1, 3, 5, settings));
            assert_eq!(refusal("kept", after, Some(before)), rule, "{settings}");
            assert_eq!(refusal("kept", after, Some(after)), "", "{settings}");
            assert_eq!(refusal("other", after, Some(before)), "", "{settings}");
        }
    }

    #[test]
    fn patterns_match_whole_names() {
        let policy = policy("nodelete_topics = 'orders, pay.*, *-log, a*b*ba'");
        for name in ["orders", "pay.", "pay.eu", "x-log", "abba", "a-b-b-ba"] {
            policy.check_deletion(name).unwrap_err();
        }
        for name in ["orders2", "my-orders", "payx", "x-logs", "aba"] {
            assert_eq!(policy.check_deletion(name), Ok(()), "{name}");
        }
        let error = Settings::from_toml("policy.nodelete_topics = '^pay.+'").unwrap_err();
        assert!(error.to_string().contains("* for any text"), "{error}");
    }

    #[test]
    fn crossed_bounds_are_refused() {
        let text = "policy = { min_retention_ms = 2, max_retention_ms = 1 }";
        let error = Settings::from_toml(text).unwrap().validate().unwrap_err();
        assert_eq!(
            error.to_string(),
            "policy.min_retention_ms (2) must not exceed policy.max_retention_ms (1)"
        );
    }
}
