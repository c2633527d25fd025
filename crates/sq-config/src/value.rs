//! Parsers for setting values. Each also accepts a string, as variables and flags supply.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use sq_util::quote::quote;
use sq_util::user_path;
use toml::Value;

use super::units::Unit;
use super::url::redact_url;
use super::{ConfigError, HostPort};

type Parsed<T> = Result<T, ConfigError>;

/// The maximum of a size setting, in bytes.
pub(super) const MAX_BYTES: i64 = 1 << 44;

pub(super) const REDACTED: &str = "[redacted]";

/// Converts a field back to a value for `sq config show`.
pub(super) trait Show {
    fn show(&self) -> Option<Value>;
}

/// An enum that is written as one of a few names.
pub(super) trait Choice: Copy + PartialEq + 'static {
    const NAMES: &[(&str, Self)];
    /// Completes the sentence "… is neither".
    const EXPECTED: &str;
}

/// A password or key, which `Debug` and `sq config show` redact.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The secret itself.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

/// Removes outer spaces and one pair of quotes, which Docker's env files pass through.
pub(super) fn unquote(text: &str) -> &str {
    let text = text.trim();
    let inside = |mark| text.strip_prefix(mark)?.strip_suffix(mark);
    inside('"').or(inside('\'')).unwrap_or(text)
}

fn verbatim<'a>(key: &'static str, value: &'a Value) -> Parsed<&'a str> {
    value.as_str().ok_or(wrong_type(key, "a string", value))
}

pub(super) fn text<'a>(key: &'static str, value: &'a Value) -> Parsed<&'a str> {
    verbatim(key, value).map(str::trim)
}

pub(super) fn string(key: &'static str, value: &Value) -> Parsed<String> {
    match value {
        Value::Integer(number) => Ok(number.to_string()),
        _ => text(key, value).map(str::to_owned),
    }
}

pub(super) fn secret(key: &'static str, value: &Value) -> Parsed<Secret> {
    verbatim(key, value).map(Secret::new)
}

pub(super) fn path(key: &'static str, value: &Value) -> Parsed<PathBuf> {
    match verbatim(key, value)? {
        "" => Err(ConfigError::EmptyPath { key }),
        path => expand(key, path),
    }
}

pub(super) fn expand(key: &'static str, path: &str) -> Parsed<PathBuf> {
    user_path::expand(path).map_err(|error| ConfigError::WrongType {
        key,
        wanted: "the full path",
        found: error.found(),
    })
}

pub(super) fn address(key: &'static str, value: &Value) -> Parsed<HostPort> {
    string(key, value)?
        .parse()
        .map_err(|source| ConfigError::Address { key, source })
}

pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

pub(super) fn boolean(key: &'static str, value: &Value) -> Parsed<bool> {
    if let Some(value) = value.as_bool() {
        return Ok(value);
    }
    let text = string(key, value).map_err(|_| wrong_type(key, "true or false", value))?;
    parse_boolean(&text).ok_or_else(|| neither(key, &text, "true nor false"))
}

/// An integer in the unit that `key` ends in.
pub(super) fn integer(key: &'static str, value: &Value) -> Parsed<i64> {
    let text = string(key, value).map_err(|_| wrong_type(key, "an integer", value))?;
    let is_retention = matches!(
        key.trim_start_matches("topic.")
            .trim_start_matches("local."),
        "retention.ms" | "retention.bytes"
    );
    if ["unlimited", "infinite", "forever"].contains(&text.to_ascii_lowercase().as_str()) {
        return Ok(if is_retention { -1 } else { i64::MAX });
    }
    Unit::of(key)
        .parse(&text)
        .map_err(|known| neither(key, &text, known))
}

pub(super) fn whole<T: TryFrom<i64>>(
    key: &'static str,
    value: &Value,
    least: i64,
    most: i64,
) -> Parsed<T> {
    let value = integer(key, value)?;
    match T::try_from(value) {
        Ok(number) if (least..=most).contains(&value) => Ok(number),
        _ => Err(ConfigError::OutOfRange {
            key,
            value,
            least,
            most,
        }),
    }
}

pub(super) fn millis(key: &'static str, value: &Value) -> Parsed<Duration> {
    const YEAR_MS: i64 = 365 * 24 * 60 * 60 * 1000;
    whole(key, value, 1, 10 * YEAR_MS).map(Duration::from_millis)
}

/// A duration that may be zero.
pub(super) fn delay(key: &'static str, value: &Value, max_ms: i64) -> Parsed<Duration> {
    whole(key, value, 0, max_ms).map(Duration::from_millis)
}

pub(super) fn name_of<T: Choice>(value: T) -> &'static str {
    let entry = T::NAMES.iter().find(|entry| entry.1 == value);
    entry.map_or("", |entry| entry.0)
}

pub(super) fn choice<T: Choice>(key: &'static str, value: &Value) -> Parsed<T> {
    let fold = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let text = text(key, value)?;
    let found = T::NAMES.iter().find(|(name, _)| fold(name) == fold(text));
    found
        .map(|(_, choice)| *choice)
        .ok_or_else(|| neither(key, text, T::EXPECTED))
}

/// Decodes a string that holds an inline TOML array or table.
pub(super) fn structured(value: &Value) -> Value {
    let inline = value
        .as_str()
        .and_then(|text| text.trim().parse::<Value>().ok());
    inline
        .filter(|inline| inline.is_array() || inline.is_table())
        .unwrap_or_else(|| value.clone())
}

/// An array, a comma-separated string or a single item.
pub(super) fn list<T>(
    key: &'static str,
    value: &Value,
    item: fn(&'static str, &Value) -> Parsed<T>,
) -> Parsed<Vec<T>> {
    let items = match structured(value) {
        Value::Array(items) => items,
        Value::String(text) => {
            let items = text.split(',').map(unquote);
            items
                .filter(|item| !item.is_empty())
                .map(Value::from)
                .collect()
        }
        single => vec![single],
    };
    items.iter().map(|value| item(key, value)).collect()
}

pub(super) fn wrong_type(key: &'static str, wanted: &'static str, value: &Value) -> ConfigError {
    ConfigError::WrongType {
        key,
        wanted,
        found: value.type_str(),
    }
}

pub(super) fn neither(key: &'static str, found: &str, known: &'static str) -> ConfigError {
    ConfigError::UnknownValue {
        key,
        found: quote(found),
        known,
    }
}

macro_rules! show {
    ($($($type:ty),+ => |$field:ident| $value:expr;)+) => {$($(
        impl Show for $type {
            fn show(&self) -> Option<Value> {
                let $field = self;
                Some($value.into())
            }
        }
    )+)+};
}

show! {
    bool, i32, i64, u32 => |value| *value;
    u64, usize => |number| i64::try_from(*number).ok()?;
    Duration => |duration| i64::try_from(duration.as_millis()).ok()?;
    String => |text| redact_url(text);
    HostPort => |address| address.to_string();
    PathBuf => |path| path.display().to_string();
}

impl Show for Secret {
    fn show(&self) -> Option<Value> {
        Some(REDACTED.into())
    }
}

impl<T: Choice> Show for T {
    fn show(&self) -> Option<Value> {
        let (name, _) = T::NAMES.iter().find(|(_, choice)| choice == self)?;
        Some((*name).into())
    }
}

impl<T: Show> Show for Option<T> {
    fn show(&self) -> Option<Value> {
        self.as_ref()?.show()
    }
}

impl<T: Show> Show for Vec<T> {
    fn show(&self) -> Option<Value> {
        Some(Value::Array(self.iter().filter_map(Show::show).collect()))
    }
}
