//! The `log_level` key: a level for the whole log, and levels for parts of it.

use std::collections::BTreeMap;
use std::fmt;

use toml::Value;

use super::key::{Key, key};
use super::value::{Show, list, neither, text};
use super::{ConfigError, ConfigType};

const KEY: &str = "log_level";
pub(super) const KEYS: &[Key] = &[key!("log_level" => log_level = Some(parse()))
    .dynamic()
    .described(
        ConfigType::String,
        "What is logged; empty for what SQ_LOG says.",
    )];

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// Together these keep the value within a protocol string.
const MAX_TARGETS: usize = 100;
const MAX_TARGET_BYTES: usize = 200;

/// Levels by target, which is a module path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLevel(BTreeMap<String, &'static str>);

impl Default for LogLevel {
    fn default() -> Self {
        Self([(Self::ROOT.to_owned(), "info")].into())
    }
}

impl LogLevel {
    /// The target that stands for everything, as in Kafka.
    pub const ROOT: &str = "root";

    /// The level of the longest listed target that `target` begins with.
    pub fn of(&self, target: &str) -> &'static str {
        let listed = self.0.iter().rfind(|(own, _)| target.starts_with(*own));
        let level = listed.map(|(_, level)| level).or(self.0.get(Self::ROOT));
        level.copied().unwrap_or("info")
    }

    pub fn set(&mut self, target: &str, level: &str) -> Result<(), ConfigError> {
        let (target, level) = (target.trim(), level.trim().to_ascii_lowercase());
        let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':');
        if !(1..=MAX_TARGET_BYTES).contains(&target.len()) || !target.chars().all(is_part) {
            let expected = "root nor a module path such as sq_broker::server";
            return Err(neither(KEY, target, expected));
        }
        // Kafka's tools also offer FATAL.
        let name = if level == "fatal" { "error" } else { &level };
        let known = LEVELS.into_iter().find(|known| *known == name);
        let expected = "off, error, warn, info, debug nor trace";
        let known = known.ok_or_else(|| neither(KEY, &level, expected))?;
        if self.0.len() >= MAX_TARGETS && !self.0.contains_key(target) {
            return Err(ConfigError::WrongType {
                key: KEY,
                wanted: "at most 100 targets",
                found: "more",
            });
        }
        self.0.insert(target.to_owned(), known);
        Ok(())
    }

    pub fn unset(&mut self, target: &str) {
        self.0.remove(target);
        self.0.entry(Self::ROOT.to_owned()).or_insert("info");
    }
}

/// The form that the key takes, which is also that of `SQ_LOG`.
impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.of(Self::ROOT))?;
        let mut others = self.0.iter().filter(|(target, _)| *target != Self::ROOT);
        others.try_for_each(|(target, level)| write!(f, ",{target}={level}"))
    }
}

impl Show for LogLevel {
    fn show(&self) -> Option<Value> {
        Some(self.to_string().into())
    }
}

fn parse(key: &'static str, value: &Value) -> Result<LogLevel, ConfigError> {
    let mut levels = LogLevel::default();
    for item in list(key, value, |key, item| text(key, item).map(str::to_owned))? {
        let (target, level) = item.split_once('=').unwrap_or((LogLevel::ROOT, &item));
        levels.set(target, level)?;
    }
    Ok(levels)
}
