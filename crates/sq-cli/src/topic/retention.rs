//! Finds out whether a change of settings makes retention or compaction delete more.

use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use sq_config::{UNDO_WINDOW, topic_input};
use sq_protocol::admin::undo::Protection;

use super::describe::SET_FOR_TOPIC;
use crate::confirm::shorter_window;

const MAX_LAG: &str = "max.compaction.lag.ms";
/// Together they delete a topic's objects in the bucket.
const DELETES_TIER: [(&str, &str); 2] = [
    ("remote.storage.enable", "false"),
    ("remote.log.delete.on.disable", "true"),
];

/// The value of the setting `name`, once `set` and `deleted` change `settings`.
pub(super) fn value_after(
    settings: &[Setting],
    set: &[(&str, String)],
    deleted: &[String],
    name: &str,
) -> Option<String> {
    if let Some((_, value)) = set.iter().rfind(|(key, _)| *key == name) {
        return Some(value.clone());
    }
    let setting = settings.iter().find(|s| s.name.as_str() == name)?;
    let value = if deleted.iter().any(|key| topic_input::name(key) == name) {
        let mut synonyms = setting.synonyms.iter();
        &synonyms.find(|s| s.source != SET_FOR_TOPIC)?.value
    } else {
        &setting.value
    };
    Some(value.as_ref()?.to_string())
}

/// The limits that start to apply, or become lower, once `set` and `deleted` change `settings`.
pub(super) fn new_limits(
    settings: &[Setting],
    set: &[(&str, String)],
    deleted: &[String],
) -> Option<String> {
    let before = |name: &str| value_after(settings, &[], &[], name);
    let after = |name: &str| value_after(settings, set, deleted, name);
    let lower: Vec<_> = ["retention.ms", "retention.bytes"]
        .into_iter()
        .filter_map(|name| {
            let new = limit(name, after)
                .filter(|new| limit(name, before).is_none_or(|old| *new < old))?;
            Some(format!("{name}={new}"))
        })
        .collect();
    (!lower.is_empty()).then(|| lower.join(" and "))
}

pub(super) fn becomes_compacted(
    settings: &[Setting],
    set: &[(&str, String)],
    deleted: &[String],
) -> bool {
    let compacts = |set, deleted| {
        value_after(settings, set, deleted, "cleanup.policy").is_some_and(|p| p.contains("compact"))
    };
    compacts(set, deleted) && !compacts(&[], &[])
}

/// Why the change would delete something for good, if it would.
pub(super) fn final_deletion(
    settings: &[Setting],
    set: &[(&str, String)],
    deleted: &[String],
    protection: &Protection,
) -> Option<String> {
    let after = |name: &str| value_after(settings, set, deleted, name);
    let numbers = |name: &str| {
        let both = [value_after(settings, &[], &[], name), after(name)];
        let [old, new] = both.map(|text| text?.parse::<u64>().ok());
        old.zip(new)
    };
    if let Some(reason) = numbers(UNDO_WINDOW).and_then(|(old, new)| shorter_window(old, new)) {
        return Some(reason);
    }
    let is_set = |(name, _): &(&str, &str)| set.iter().any(|(key, _)| key == name);
    let applies = |(name, value): &(&str, &str)| {
        after(name).is_some_and(|now| now.eq_ignore_ascii_case(value))
    };
    if DELETES_TIER.iter().any(is_set) && DELETES_TIER.iter().all(applies) {
        return Some("the records that only the bucket has are deleted for good".to_owned());
    }
    let is_first = becomes_compacted(settings, set, deleted);
    if let Some(why) = &protection.lacking
        && (is_first || new_limits(settings, set, deleted).is_some())
    {
        return Some(format!("the topic loses records for good, because {why}"));
    }
    let compacts = after("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
    let ends_wait = numbers(MAX_LAG).is_some_and(|(old_ms, new_ms)| {
        new_ms
            < if is_first {
                i64::MAX.unsigned_abs()
            } else {
                old_ms
            }
    });
    match (protection.delays_compaction, is_first) {
        (true, _) if compacts && ends_wait => Some(format!(
            "with {MAX_LAG}, the first compaction does not wait for the undo window, and it cannot be undone"
        )),
        (false, true) => Some("compaction may begin at once, and it cannot be undone".to_owned()),
        _ => None,
    }
}

/// The value of a retention setting, unless it is unlimited or the policy ignores it.
fn limit(name: &str, value: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let deletes = value("cleanup.policy")?.contains("delete");
    value(name).filter(|_| deletes)?.parse().ok()
}

#[test]
fn only_a_change_that_deletes_more_is_reported() {
    use kafka_protocol::messages::describe_configs_response::DescribeConfigsSynonym;
    let check = |policy: &'static str, set: &[(&str, &str)], deleted: &[&str]| {
        let setting = |name: &'static str, value: &'static str, default: &'static str| {
            let synonyms = [(value, SET_FOR_TOPIC), (default, 5)].map(|(value, source)| {
                DescribeConfigsSynonym::default()
                    .with_value(Some(value.into()))
                    .with_source(source)
            });
            Setting::default()
                .with_name(name.into())
                .with_value(Some(value.into()))
                .with_synonyms(synonyms.into())
        };
        let settings = [
            setting("cleanup.policy", policy, "delete"),
            setting("retention.ms", "900", "700"),
            setting("retention.bytes", "-1", "-1"),
        ];
        let set: Vec<_> = set
            .iter()
            .map(|(key, value)| (*key, (*value).to_owned()))
            .collect();
        let deleted: Vec<_> = deleted.iter().map(|key| (*key).to_owned()).collect();
        new_limits(&settings, &set, &deleted).unwrap_or_default()
    };
    let both = ("cleanup.policy", "compact,delete");
    assert_eq!(check("compact", &[both], &[]), "retention.ms=900");
    assert_eq!(
        check("compact", &[], &["cleanup.policy"]),
        "retention.ms=900"
    );
    assert_eq!(check("compact", &[both, ("retention.ms", "-1")], &[]), "");
    assert_eq!(check("compact", &[("retention.ms", "1")], &[]), "");
    assert_eq!(check("delete", &[both, ("retention.ms", "901")], &[]), "");
    assert_eq!(
        check("delete", &[("retention.bytes", "5")], &["retention.ms"]),
        "retention.ms=700 and retention.bytes=5"
    );
}

#[test]
fn only_a_change_that_erases_needs_agreement() {
    fn pairs(text: &str) -> impl Iterator<Item = (&str, String)> {
        let words = text
            .split_whitespace()
            .map(|word| word.split_once('=').unwrap());
        words.map(|(key, value)| (key, value.to_owned()))
    }
    let defaults = "cleanup.policy=delete retention.ms=900 undo.window.ms=50 remote.storage.enable=true \
                    remote.log.delete.on.disable=false max.compaction.lag.ms=9223372036854775807";
    let [waits, begun, lacking] = [(None, true), (None, false), (Some(String::new()), true)].map(
        |(lacking, delays_compaction)| Protection {
            lacking,
            delays_compaction,
        },
    );
    let (compact, lag) = ("cleanup.policy=compact", "max.compaction.lag.ms=7");
    for (own, change, protection, expected) in [
        ("", "undo.window.ms=49", &waits, true),
        ("", "undo.window.ms=51 retention.ms=1", &waits, false),
        ("", "retention.ms=1", &lacking, true),
        ("", "retention.ms=901", &lacking, false),
        (compact, "cleanup.policy=delete", &lacking, true),
        ("", compact, &waits, false),
        ("", compact, &lacking, true),
        ("", compact, &begun, true),
        (lag, compact, &waits, true),
        ("", lag, &waits, false),
        (compact, lag, &waits, true),
        (compact, lag, &begun, false),
        ("", "remote.storage.enable=false", &waits, false),
        (
            "remote.storage.enable=false",
            "remote.log.delete.on.disable=true",
            &waits,
            true,
        ),
    ] {
        let settings = pairs(own).chain(pairs(defaults)).map(|(name, value)| {
            let named = Setting::default().with_name(name.to_owned().into());
            named.with_value(Some(value.into()))
        });
        let (settings, set): (Vec<_>, Vec<_>) = (settings.collect(), pairs(change).collect());
        let reason = final_deletion(&settings, &set, &[], protection);
        assert_eq!(reason.is_some(), expected, "{own}: {change}: {reason:?}");
    }
}
