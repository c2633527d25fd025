//! Checks `sq/docs/configuration.md` against the code.

use sq_util::testing::manual;

use super::{ConfigError, FixedSetting, Settings, TopicKey, keys};

/// The manual without its generated table.
fn handwritten() -> String {
    let manual = manual();
    let [before, _, after] = split_at_dynamic_keys(&manual);
    [before, after].concat()
}

#[test]
fn every_key_is_documented() {
    let manual = handwritten();
    let keys = keys::all().map(|key| key.name.trim_start_matches("topic."));
    for key in keys.chain(FixedSetting::accepted().map(|setting| setting.name)) {
        assert!(
            manual.contains(&format!("`{key}`")),
            "configuration.md lacks {key}"
        );
    }
}

#[test]
fn documented_keys_exist_and_have_the_documented_default() {
    let manual = handwritten();
    let rows = manual
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    for (key, rest) in rows {
        let default = rest
            .strip_prefix('`')
            .and_then(|rest| rest.split('`').next());
        let table = TopicKey::from_name(key).map_or("", |_| "topic.");
        let parsed = Settings::from_toml(&format!("{table}{key} = {}", default.unwrap_or("0")));
        match FixedSetting::accepted().find(|setting| setting.name == key) {
            Some(setting) => assert_eq!(default, Some(setting.value), "{key}"),
            None if default.is_some() => assert_eq!(parsed, Ok(Settings::default()), "{key}"),
            None => assert!(
                !matches!(parsed, Err(ConfigError::UnknownKey { .. })),
                "{key}"
            ),
        }
    }
}

const DYNAMIC_HEADER: &str =
    "| Dynamic key | Kafka's name | One group can override it |\n|---|---|---|\n";

/// The manual before the rows of the dynamic keys, those rows, and the rest.
fn split_at_dynamic_keys(manual: &str) -> [&str; 3] {
    let (before, rest) = manual.split_once(DYNAMIC_HEADER).unwrap();
    let (rows, after) = rest.split_at(rest.find("\n\n").unwrap());
    [before, rows, after]
}

#[test]
#[expect(clippy::disallowed_methods, reason = "rewrites the manual on request")]
fn the_manual_lists_the_dynamic_keys() {
    let rows = keys::all().filter(|key| key.is_dynamic).map(|key| {
        let kafka = key
            .kafka_name
            .map_or("None".into(), |name| format!("`{name}`"));
        let per_group = if key.is_per_group { "Yes" } else { "No" };
        format!("| `{}` | {kafka} | {per_group} |", key.name)
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_unstable();
    let (manual, expected) = (manual(), rows.join("\n"));
    let [before, listed, after] = split_at_dynamic_keys(&manual);
    if std::env::var_os("SQ_UPDATE_DOCS").is_some() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../sq/docs/configuration.md"
        );
        std::fs::write(path, [before, DYNAMIC_HEADER, &expected, after].concat()).unwrap();
    } else {
        assert_eq!(
            listed, expected,
            "run `SQ_UPDATE_DOCS=1 cargo test -p sq-config lists_the_dynamic_keys`"
        );
    }
}
