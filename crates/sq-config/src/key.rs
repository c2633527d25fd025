//! The declaration of a setting.

use toml::Value;

use super::{ConfigError, Settings};

/// A setting that the file, the environment and `--set` accept.
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) set: fn(&mut Settings, &'static str, &Value) -> Result<(), ConfigError>,
    /// The value for `sq config show`, or `None` if it is unset.
    pub(super) get: fn(&Settings) -> Option<Value>,
}

/// Declares a key as `name => field = parser(arguments)`, with `Some(…)` around the parser of an
/// optional field. The field's type implements [`Show`](super::value::Show).
macro_rules! key {
    ($name:literal => $($field:ident).+ = Some($parse:ident($($argument:expr),*))) => {
        key!(@ $name, $($field).+, Some, $parse($($argument),*))
    };
    ($name:literal => $($field:ident).+ = $parse:ident($($argument:expr),*)) => {
        key!(@ $name, $($field).+, std::convert::identity, $parse($($argument),*))
    };
    (@ $name:literal, $($field:ident).+, $wrap:path, $parse:ident($($argument:expr),*)) => {
        $crate::key::Key {
            name: $name,
            set: |settings, key, value| {
                settings.$($field).+ = $wrap($parse(key, value $(, $argument)*)?);
                Ok(())
            },
            get: |settings| $crate::value::Show::show(&settings.$($field).+),
        }
    };
}
pub(super) use key;

/// The environment variable of a key. Two spellings with the same variable name the same key.
pub fn variable_name(key: &str) -> String {
    format!("SQ_{}", key.replace(['.', '-'], "_").to_ascii_uppercase())
}
