//! Checks `sq/docs/configuration.md` against the code.

use sq_util::testing::manual;

use super::{ConfigError, FixedSetting, Settings, TopicKey, keys};

#[test]
fn every_key_is_documented() {
    let manual = manual();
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
    let manual = manual();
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
