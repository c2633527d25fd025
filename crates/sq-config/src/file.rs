//! Reads `sq.toml` into keys and values.

use toml::{Table, Value};

use super::key::{Key, variable_name};
use super::{ConfigError, keys, properties};

/// A commented `sq.toml` with the default values.
pub const EXAMPLE: &str = include_str!("example.toml");

pub(super) fn entries(text: &str) -> Result<Vec<(&'static Key, Value)>, ConfigError> {
    let text = text.trim_start_matches('\u{feff}');
    let mut found = Vec::new();
    text.parse()
        .map_err(|error| syntax_error(text, &error))
        .and_then(|table| flatten("", table, &mut found))
        .map_err(|error| properties::recognize(text).unwrap_or(error))?;
    Ok(found
        .into_iter()
        .map(|(_, key, value)| (key, value))
        .collect())
}

/// Collects each value with its dotted name as written and its key.
fn flatten(
    prefix: &str,
    table: Table,
    found: &mut Vec<(String, &'static Key, Value)>,
) -> Result<(), ConfigError> {
    for (name, value) in table {
        let name = format!("{prefix}{name}");
        let prefix = format!("{name}.");
        let variable_prefix = variable_name(&prefix);
        let is_section =
            keys::all().any(|key| variable_name(key.name).starts_with(&variable_prefix));
        match (keys::find(&name), value) {
            (key, Value::Table(inner)) if is_section || key.is_none() && !inner.is_empty() => {
                flatten(&prefix, inner, found)?;
            }
            (Some(key), value) => {
                if let Some((other, ..)) = found
                    .iter()
                    .find(|(other, set, _)| set.name == key.name && *other != name)
                {
                    let reason = format!("{other} and {name} are the same key");
                    return Err(ConfigError::Syntax { reason });
                }
                found.push((name, key, value));
            }
            (None, _) => return Err(keys::unknown(&name)),
        }
    }
    Ok(())
}

/// Leaves out the line itself, which may hold a password.
fn syntax_error(text: &str, error: &toml::de::Error) -> ConfigError {
    let start = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
    let (before, after) = text.split_at(start);
    let head = before.rsplit('\n').next().unwrap_or_default();
    let line = format!("{head}{}", after.lines().next().unwrap_or_default());
    let hint = match line.split_once('=').map(|(_, value)| value.trim()) {
        _ if line.contains(['“', '”', '‘', '’']) => "; use straight quotes",
        _ if line.contains('\u{a0}') => "; the line has a no-break space",
        Some(value) if head.contains('=') && !value.starts_with(['"', '\'', '[', '{']) => {
            "; put text, sizes and durations in quotes, as in \"7d\""
        }
        _ => "",
    };
    let (line, column) = (before.matches('\n').count() + 1, head.chars().count() + 1);
    ConfigError::Syntax {
        reason: format!(
            "line {line}, column {column}: {}{hint}",
            error.message().trim_end()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::{ConfigError, EXAMPLE, keys};
    use crate::{Settings, SoftMark, TopicKey, core_keys};
    use proptest::prelude::{prop_assert, proptest};
    use std::time::Duration;

    #[test]
    fn the_example_lists_every_key_with_its_default() {
        assert_eq!(Settings::from_toml(EXAMPLE), Ok(Settings::default()));
        assert_eq!(Settings::from_toml(""), Ok(Settings::default()));
        assert_eq!(Settings::default().validate(), Ok(()));
        for key in keys::all().map(|key| key.name) {
            let name = key.rsplit('.').next().unwrap();
            assert!(
                EXAMPLE.contains(&format!("{name} = ")),
                "{key} is not in the example"
            );
        }
    }

    #[test]
    fn topic_settings_use_their_kafka_names() {
        for (path, key) in core_keys::TOPIC_KEYS.iter().zip(TopicKey::ALL) {
            assert_eq!(path.name.strip_prefix("topic."), Some(key.name()));
        }
        for text in [
            "topic.segment.bytes = 4096",
            "[topic]\nsegment.bytes = 4096",
            "[topic]\n\"segment.bytes\" = 4096",
            "[topic.segment]\nbytes = 4096",
        ] {
            assert_eq!(
                Settings::from_toml(text).unwrap().topic.segment_bytes,
                4096,
                "{text}"
            );
        }
    }

    #[test]
    fn soft_mark_accepts_auto_or_a_fraction() {
        for (text, mark) in [
            ("\"auto\"", SoftMark::Auto),
            ("0.75", SoftMark::Fraction(0.75)),
            ("\"0.75\"", SoftMark::Fraction(0.75)),
            ("1", SoftMark::Fraction(1.0)),
        ] {
            let config = Settings::from_toml(&format!("[roll]\nsoft_mark = {text}")).unwrap();
            assert_eq!(config.roll.soft_mark, mark);
        }
    }

    #[test]
    fn syncs_come_before_acknowledgements_unless_an_interval_is_given() {
        let of = |text| Settings::from_toml(text).unwrap().sync_interval;
        assert_eq!(of(""), None);
        assert_eq!(of("sync_interval_ms = 0"), None);
        let every = Some(Duration::from_millis(50));
        assert_eq!(of("sync_interval_ms = 50"), every);
        for wrong in ["-1", "3600001", "\"always\""] {
            Settings::from_toml(&format!("sync_interval_ms = {wrong}")).unwrap_err();
        }
    }

    proptest! {
        #[test]
        fn any_toml_yields_a_config_in_range_or_an_error(
            path in "(topic|limits|segment|x)?[.]?(listen|segment.bytes|max_frame_bytes|[a-z._]{0,9})",
            value in "-?[0-9]{1,20}|[0-9.e]{1,6}|true|\"[^\"\\\\]{0,12}\"|\\{ bytes = 5000 \\}|\\[1\\]",
        ) {
            if let Ok(config) = Settings::from_toml(&format!("{path} = {value}")) {
                prop_assert!((1024..=i32::MAX as usize).contains(&config.limits.max_frame_bytes));
                prop_assert!(config.topic.segment_bytes >= 1024);
            }
        }
    }

    #[test]
    fn errors_name_the_offending_key() {
        for (text, message) in [
            ("listn = \"x:1\"", "unknown key listn; did you mean listen?"),
            (
                "[limits]\nmax_frame = 1",
                "unknown key limits.max_frame; did you mean limits.max_frame_bytes?",
            ),
            (
                "[limit]\nmax_connections = 1",
                "unknown key limit.max_connections; did you mean limits.max_connections?",
            ),
            (
                "[topic]\nsegment.byte = 1",
                "unknown key topic.segment.byte; did you mean topic.segment.bytes?",
            ),
            (
                "[topic]\nsegement.bytes = 1",
                "unknown key topic.segement.bytes; did you mean topic.segment.bytes?",
            ),
            ("zzz = 1", "unknown key zzz"),
            ("listen = true", "listen: expected a string, found boolean"),
            ("listen = \"9092\"", "listen: \"9092\" is not HOST:PORT"),
            ("data_dir = \"\"", "data_dir: a path is required"),
            (
                "auto_create_topics = 1.5",
                "auto_create_topics: expected true or false, found float",
            ),
            (
                "default_partitions = 0",
                "default_partitions: 0 is not between 1 and 10000",
            ),
            // Regression: this was accepted, and then no topic could be created.
            (
                "default_partitions = 10001",
                "default_partitions: 10001 is not between 1 and 10000",
            ),
            (
                "idle_mark_ms = -1",
                "idle_mark_ms: -1 is not between 1 and 315360000000",
            ),
            (
                "[limits]\nmax_frame_bytes = 1.5",
                "limits.max_frame_bytes: expected an integer, found float",
            ),
            (
                "[roll]\nmode = \"lazy\"",
                "roll.mode: \"lazy\" is neither \"anticipatory\" nor \"reactive\"",
            ),
            (
                "[roll]\nsoft_mark = 1.5",
                "roll.soft_mark: a soft mark is \"auto\" or a fraction above 0 and up to 1, not \"1.5\"",
            ),
            (
                "[roll]\nsoft_mark = true",
                "roll.soft_mark: expected \"auto\" or a fraction, found boolean",
            ),
            (
                "[roll]\npreparations = 0",
                "roll.preparations: 0 is not between 1 and 100000",
            ),
            (
                "[roll]\nkept_records = 0",
                "roll.kept_records: 0 is not between 1 and 100000",
            ),
            (
                "[meta]\ncommit_delay_ms = 60001",
                "meta.commit_delay_ms: 60001 is not between 0 and 60000",
            ),
            (
                "[topic]\nsegment.ms = 0",
                "topic.segment.ms: 0 is not between 1 and 9223372036854775807",
            ),
            (
                "[topic]\nsegment.ms = true",
                "topic.segment.ms: expected an integer, found boolean",
            ),
        ] {
            assert_eq!(
                Settings::from_toml(text).unwrap_err().to_string(),
                message,
                "{text}"
            );
        }
        let error = Settings::from_toml("listen = ").unwrap_err();
        assert!(
            matches!(&error, ConfigError::Syntax { reason } if reason.contains("line 1")),
            "{error}"
        );
    }
}
