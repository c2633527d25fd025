//! Finds out whether a change of settings makes retention or compaction delete more.

use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult as Setting;
use sq_config::topic_input;

use super::describe::SET_FOR_TOPIC;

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
