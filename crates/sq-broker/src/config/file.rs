//! The `sq.toml` parser and its table of keys.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use toml::{Table, Value};

use super::nearest::nearest;
use super::topic::TopicKey;
use super::{ConfigError, HostPort, MAX_SYNC_INTERVAL_MS, RollMode, Settings, SoftMark};

/// A commented `sq.toml` with the default values.
pub const EXAMPLE: &str = include_str!("example.toml");

/// A setting of the file that is not a topic's.
type Setter = fn(&mut Settings, &'static str, &Value) -> Result<(), ConfigError>;

/// The most that a frame's own length can say, in bytes.
const FRAME: i64 = i32::MAX as i64;
/// More memory than a machine has, in bytes.
const MEMORY: i64 = 1 << 44;
const PARTITIONS: i64 = (sq_meta::MAX_PARTITIONS_PER_TOPIC as u64).cast_signed();

/// Declares a key as `key => field = parser(arguments)`.
macro_rules! key {
    ($key:literal => $($field:ident).+ = $parse:ident($($argument:expr),*)) => {
        ($key, |s, key, v| set(&mut s.$($field).+, $parse(key, v $(, $argument)*)?))
    };
}

const SETTINGS: &[(&str, Setter)] = &[
    key!("listen" => config.listen = address()),
    ("advertise", |s, key, v| {
        set(&mut s.config.advertise, Some(address(key, v)?))
    }),
    key!("data_dir" => config.data_dir = path()),
    key!("auto_create_topics" => config.auto_create_topics = boolean()),
    key!("default_partitions" => config.default_partitions = whole(1, PARTITIONS)),
    key!("producer_id_expiry_ms" => config.producer_id_expiry = millis()),
    key!("idle_mark_ms" => config.idle_mark = millis()),
    ("sync_interval_ms", |s, key, v| {
        whole(key, v, 0, MAX_SYNC_INTERVAL_MS.cast_signed()).map(|ms| s.config.sync_every_ms(ms))
    }),
    key!("direct_writes" => config.direct_writes = boolean()),
    key!("reserve_bytes" => config.reserve_bytes = whole(0, MEMORY)),
    key!("spare_segment_bytes" => config.spare_segment_bytes = whole(0, MEMORY)),
    key!("recovery_point_bytes" => config.recovery_point_bytes = whole(0, MEMORY)),
    key!("retention_check_interval_ms" => config.retention_check_interval = millis()),
    ("scrub.bytes_per_second", |s, key, v| {
        let bytes = whole(key, v, 0, MEMORY)?;
        set(&mut s.config.scrub.bytes_per_second, NonZeroU64::new(bytes))
    }),
    key!("scrub.pause_ms" => config.scrub.pause = millis()),
    key!("roll.mode" => config.roll.mode = mode()),
    key!("roll.soft_mark" => config.roll.soft_mark = soft_mark()),
    key!("roll.preparations" => config.roll.preparations = whole(1, 100_000)),
    key!("roll.longest_wait_ms" => config.roll.longest_wait = millis()),
    key!("roll.kept_records" => config.roll.kept_records = whole(1, 100_000)),
    ("cluster.join", |s, key, v| {
        let seeds = v.as_array().map_or(std::slice::from_ref(v), Vec::as_slice);
        let seeds = seeds.iter().map(|seed| address(key, seed));
        set(&mut s.cluster.join, seeds.collect::<Result<_, _>>()?)
    }),
    ("cluster.peer_listen", |s, key, v| {
        set(&mut s.cluster.peer_listen, Some(address(key, v)?))
    }),
    ("cluster.peer_advertise", |s, key, v| {
        set(&mut s.cluster.peer_advertise, Some(address(key, v)?))
    }),
    ("cluster.secret_file", |s, key, v| {
        set(&mut s.cluster.secret_file, Some(path(key, v)?))
    }),
    ("cluster.rack", |s, key, v| {
        set(&mut s.cluster.rack, Some(text(key, v)?.to_owned()))
    }),
    ("cluster.voters", |s, key, v| {
        set(&mut s.cluster.voters, super::cluster::voters(key, v)?)
    }),
    key!("cluster.repair_delay_ms" => cluster.repair_delay = millis()),
    key!("cluster.repair_bytes_per_second" => cluster.repair_bytes_per_second = whole(1024, MEMORY)),
    ("cluster.peer_delay_ms", |s, key, v| {
        let delay = Duration::from_millis(whole(key, v, 0, 200)?);
        set(&mut s.cluster.peer_delay, delay)
    }),
    ("meta.commit_delay_ms", |s, key, v| {
        let delay = Duration::from_millis(whole(key, v, 0, 60_000)?);
        set(&mut s.config.meta.commit_delay, delay)
    }),
    key!("group.initial_rebalance_delay_ms" => group.initial_rebalance_delay_ms = whole(0, i32::MAX.into())),
    key!("group.min_session_timeout_ms" => group.min_session_timeout_ms = whole(1, i32::MAX.into())),
    key!("group.max_session_timeout_ms" => group.max_session_timeout_ms = whole(1, i32::MAX.into())),
    key!("group.consumer_session_timeout_ms" => group.consumer_session_timeout_ms = whole(100, i32::MAX.into())),
    key!("group.consumer_heartbeat_interval_ms" => group.consumer_heartbeat_interval_ms = whole(1, i32::MAX.into())),
    key!("group.offsets_retention_ms" => group.offsets_retention_ms = whole(1, i64::MAX)),
    key!("group.offset_metadata_max_bytes" => group.offset_metadata_max_bytes = whole(0, 32_767)),
    key!("group.max_size" => group.max_size = whole(1, i32::MAX.into())),
    key!("group.memory_bytes" => group.memory_bytes = whole(1024, MEMORY)),
    key!("group.log_partitions" => group.log_partitions = whole(1, 1_000)),
    key!("group.skip_damaged_records" => group.skip_damaged_records = boolean()),
    key!("limits.max_frame_bytes" => config.limits.max_frame_bytes = whole(1024, FRAME)),
    ("limits.max_connections", |s, key, v| {
        s.config.limits.max_connections = whole(key, v, 1, 1_000_000)?;
        set(&mut s.derive_max_connections, false)
    }),
    key!("limits.connection_in_flight_bytes" => config.limits.connection_in_flight_bytes = whole(1024, MEMORY)),
    key!("limits.node_in_flight_bytes" => config.limits.node_in_flight_bytes = whole(1024, MEMORY)),
    key!("limits.max_fetch_bytes" => config.limits.max_fetch_bytes = whole(1024, FRAME / 2)),
    key!("limits.fetch_memory_bytes" => config.limits.fetch_memory_bytes = whole(1024, MEMORY)),
    key!("limits.tail_cache_bytes" => config.limits.tail_cache_bytes = whole(0, MEMORY)),
    key!("limits.max_decompressed_bytes" => config.limits.max_decompressed_bytes = whole(1024, MEMORY)),
    key!("limits.producer_state_bytes" => producer_state_bytes = whole(1024, MEMORY)),
];

/// The topic settings' keys, in the order of [`TopicKey::ALL`].
const TOPIC_SETTINGS: [&str; TopicKey::ALL.len()] = [
    "topic.max.message.bytes",
    "topic.message.timestamp.after.max.ms",
    "topic.retention.bytes",
    "topic.retention.ms",
    "topic.segment.bytes",
    "topic.segment.ms",
];

pub(super) fn known_keys() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|(key, _)| *key).chain(TOPIC_SETTINGS)
}

pub(super) fn parse(text: &str) -> Result<Settings, ConfigError> {
    let table = text.parse::<Table>().map_err(|e| ConfigError::Syntax {
        reason: e.to_string().trim_end().to_owned(),
    })?;
    let mut settings = Settings::default();
    apply(&mut settings, "", &table)?;
    Ok(settings)
}

/// Applies a table's values; a key is its whole path, joined by dots.
fn apply(settings: &mut Settings, path: &str, table: &Table) -> Result<(), ConfigError> {
    for (name, value) in table {
        let key = format!("{path}{name}");
        match value {
            Value::Table(inner) => {
                let prefix = format!("{key}.");
                if !known_keys().any(|known| known.starts_with(&prefix)) {
                    let known = known_keys().filter_map(|key| Some(key.split_once('.')?.0));
                    return Err(match inner.keys().next() {
                        // A part of a topic's setting: they have dots in their names.
                        Some(rest) if !path.is_empty() => {
                            unknown(format!("{prefix}{rest}"), known_keys())
                        }
                        _ => unknown(key, known),
                    });
                }
                apply(settings, &prefix, inner)?;
            }
            value => apply_one(settings, key, value)?,
        }
    }
    Ok(())
}

fn apply_one(settings: &mut Settings, key: String, value: &Value) -> Result<(), ConfigError> {
    if let Some((known, set)) = SETTINGS.iter().find(|(known, _)| *known == key) {
        return set(settings, known, value);
    }
    let topic = TOPIC_SETTINGS
        .into_iter()
        .zip(TopicKey::ALL)
        .find(|(known, _)| *known == key);
    let Some((known, topic_key)) = topic else {
        return Err(unknown(key, known_keys()));
    };
    settings
        .config
        .topic
        .set(topic_key, topic_key.check(integer(known, value)?)?);
    Ok(())
}

fn unknown(key: String, known: impl Iterator<Item = &'static str>) -> ConfigError {
    let nearest = nearest(&key, known);
    ConfigError::UnknownKey { key, nearest }
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "the end of every setter, which can fail before it"
)]
fn set<T>(place: &mut T, value: T) -> Result<(), ConfigError> {
    *place = value;
    Ok(())
}

fn text<'a>(key: &'static str, value: &'a Value) -> Result<&'a str, ConfigError> {
    value.as_str().ok_or(wrong_type(key, "a string", value))
}

fn boolean(key: &'static str, value: &Value) -> Result<bool, ConfigError> {
    value
        .as_bool()
        .ok_or(wrong_type(key, "true or false", value))
}

fn integer(key: &'static str, value: &Value) -> Result<i64, ConfigError> {
    value
        .as_integer()
        .ok_or(wrong_type(key, "an integer", value))
}

fn whole<T: TryFrom<i64>>(
    key: &'static str,
    value: &Value,
    least: i64,
    most: i64,
) -> Result<T, ConfigError> {
    let value = integer(key, value)?;
    let error = ConfigError::OutOfRange {
        key,
        value,
        least,
        most,
    };
    match T::try_from(value) {
        Ok(number) if (least..=most).contains(&value) => Ok(number),
        _ => Err(error),
    }
}

fn millis(key: &'static str, value: &Value) -> Result<Duration, ConfigError> {
    const YEAR_MS: i64 = 365 * 24 * 60 * 60 * 1000;
    whole(key, value, 1, 10 * YEAR_MS).map(Duration::from_millis)
}

fn address(key: &'static str, value: &Value) -> Result<HostPort, ConfigError> {
    text(key, value)?
        .parse()
        .map_err(|source| ConfigError::Address { key, source })
}

fn mode(key: &'static str, value: &Value) -> Result<RollMode, ConfigError> {
    match text(key, value)? {
        "anticipatory" => Ok(RollMode::Anticipatory),
        "reactive" => Ok(RollMode::Reactive),
        other => Err(ConfigError::UnknownValue {
            key,
            found: other.to_owned(),
            known: "\"anticipatory\" nor \"reactive\"",
        }),
    }
}

/// A number goes through its text, so that both are read in one way.
fn soft_mark(key: &'static str, value: &Value) -> Result<SoftMark, ConfigError> {
    let mark = match value {
        Value::String(text) => text.parse(),
        Value::Float(_) | Value::Integer(_) => value.to_string().parse(),
        other => return Err(wrong_type(key, "\"auto\" or a fraction", other)),
    };
    mark.map_err(|source| ConfigError::SoftMark { key, source })
}

fn path(key: &'static str, value: &Value) -> Result<PathBuf, ConfigError> {
    match text(key, value)? {
        "" => Err(ConfigError::EmptyPath { key }),
        path => Ok(PathBuf::from(path)),
    }
}

fn wrong_type(key: &'static str, wanted: &'static str, value: &Value) -> ConfigError {
    ConfigError::WrongType {
        key,
        wanted,
        found: value.type_str(),
    }
}

#[cfg(test)]
mod tests {
    use super::{ConfigError, EXAMPLE, SETTINGS, SoftMark, TOPIC_SETTINGS, TopicKey};
    use crate::config::{Config, Settings};
    use proptest::prelude::{prop_assert, proptest};
    use sq_storage::SyncPolicy;
    use std::time::Duration;

    #[test]
    fn the_example_says_what_is_so_without_it() {
        assert_eq!(Settings::from_toml(EXAMPLE), Ok(Settings::default()));
        assert_eq!(Config::from_toml(""), Ok(Config::default()));
        assert_eq!(Config::default().validate(), Ok(()));
        for (key, _) in SETTINGS {
            let name = key.rsplit('.').next().unwrap();
            assert!(
                EXAMPLE.contains(&format!("{name} = ")),
                "{key} is not in the example"
            );
        }
    }

    #[test]
    fn topic_settings_go_by_their_own_names() {
        for (path, key) in TOPIC_SETTINGS.into_iter().zip(TopicKey::ALL) {
            assert_eq!(path.strip_prefix("topic."), Some(key.name()));
        }
        for text in [
            "topic.segment.bytes = 4096",
            "[topic]\nsegment.bytes = 4096",
            "[topic]\n\"segment.bytes\" = 4096",
            "[topic.segment]\nbytes = 4096",
        ] {
            assert_eq!(
                Config::from_toml(text).unwrap().topic.segment_bytes,
                4096,
                "{text}"
            );
        }
    }

    #[test]
    fn a_soft_mark_is_a_word_or_a_fraction() {
        for (text, mark) in [
            ("\"auto\"", SoftMark::Auto),
            ("0.75", SoftMark::Fraction(0.75)),
            ("\"0.75\"", SoftMark::Fraction(0.75)),
            ("1", SoftMark::Fraction(1.0)),
        ] {
            let config = Config::from_toml(&format!("[roll]\nsoft_mark = {text}")).unwrap();
            assert_eq!(config.roll.soft_mark, mark);
        }
    }

    #[test]
    fn syncs_come_before_acknowledgements_unless_an_interval_is_given() {
        let of = |text| Config::from_toml(text).unwrap().sync;
        assert_eq!(of(""), SyncPolicy::Always);
        assert_eq!(of("sync_interval_ms = 0"), SyncPolicy::Always);
        let every = SyncPolicy::Every(Duration::from_millis(50));
        assert_eq!(of("sync_interval_ms = 50"), every);
        for wrong in ["-1", "3600001", "\"always\""] {
            Config::from_toml(&format!("sync_interval_ms = {wrong}")).unwrap_err();
        }
    }

    proptest! {
        #[test]
        fn whatever_a_file_says_is_a_setting_or_an_error(
            path in "(topic|limits|segment|x)?[.]?(listen|segment.bytes|max_frame_bytes|[a-z._]{0,9})",
            value in "-?[0-9]{1,20}|[0-9.e]{1,6}|true|\"[^\"\\\\]{0,12}\"|\\{ bytes = 5000 \\}|\\[1\\]",
        ) {
            if let Ok(config) = Config::from_toml(&format!("{path} = {value}")) {
                prop_assert!((1024..=i32::MAX as usize).contains(&config.limits.max_frame_bytes));
                prop_assert!(config.topic.segment_bytes >= 1024);
            }
        }
    }

    #[test]
    fn every_mistake_is_named_by_its_key() {
        for (text, message) in [
            ("listn = \"x:1\"", "unknown key listn; did you mean listen?"),
            (
                "[limits]\nmax_frame = 1",
                "unknown key limits.max_frame; did you mean limits.max_frame_bytes?",
            ),
            ("[limit]\nx = 1", "unknown key limit; did you mean limits?"),
            (
                "[topic]\nsegment.byte = 1",
                "unknown key topic.segment.byte; did you mean topic.segment.bytes?",
            ),
            (
                "[topic]\nsegement.bytes = 1",
                "unknown key topic.segement.bytes; did you mean topic.segment.bytes?",
            ),
            ("zzz = 1", "unknown key zzz"),
            ("listen = 9092", "listen: expected a string, found integer"),
            ("listen = \"9092\"", "listen: \"9092\" is not HOST:PORT"),
            ("data_dir = \"\"", "data_dir: a path is required"),
            (
                "auto_create_topics = 1",
                "auto_create_topics: expected true or false, found integer",
            ),
            (
                "default_partitions = 0",
                "default_partitions: 0 is not between 1 and 10000",
            ),
            // It was taken, and then no topic could be created.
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
                "[topic]\nsegment.ms = \"1\"",
                "topic.segment.ms: expected an integer, found string",
            ),
        ] {
            assert_eq!(
                Config::from_toml(text).unwrap_err().to_string(),
                message,
                "{text}"
            );
        }
        let error = Config::from_toml("listen = ").unwrap_err();
        assert!(
            matches!(&error, ConfigError::Syntax { reason } if reason.contains("line 1")),
            "{error}"
        );
    }
}
