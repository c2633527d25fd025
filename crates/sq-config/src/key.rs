//! The declaration of a setting. The lists of dynamic keys, of Kafka's names and of
//! `DescribeConfigs` are derived from it.

use toml::Value;

use super::{ConfigError, ConfigType, Settings};

type Setter = fn(&mut Settings, &'static str, &Value) -> Result<(), ConfigError>;

/// A setting that the file, the environment and `--set` accept.
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) set: Setter,
    /// The value for `sq config show`, or `None` if it is unset.
    pub(super) get: fn(&Settings) -> Option<Value>,
    pub(super) is_dynamic: bool,
    pub(super) is_per_group: bool,
    pub(super) kafka_name: Option<&'static str>,
    pub(super) description: Option<(ConfigType, &'static str)>,
    pub(super) described_value: Option<fn(&Settings) -> String>,
}

impl Key {
    pub(super) const fn new(
        name: &'static str,
        set: Setter,
        get: fn(&Settings) -> Option<Value>,
    ) -> Self {
        Self {
            name,
            set,
            get,
            is_dynamic: false,
            is_per_group: false,
            kafka_name: None,
            description: None,
            described_value: None,
        }
    }

    /// Lets the key change while a broker runs. Every reader must take its current value.
    pub(super) const fn dynamic(mut self) -> Self {
        self.is_dynamic = true;
        self
    }

    /// Makes the key dynamic, and lets one group override it.
    pub(super) const fn per_group(mut self) -> Self {
        self.is_per_group = true;
        self.dynamic()
    }

    /// Names the Kafka broker setting that has the same meaning and values.
    pub(super) const fn kafka(mut self, name: &'static str) -> Self {
        self.kafka_name = Some(name);
        self
    }

    /// Lists the key in `DescribeConfigs`, under Kafka's name if it has one.
    pub(super) const fn described(
        mut self,
        config_type: ConfigType,
        documentation: &'static str,
    ) -> Self {
        self.description = Some((config_type, documentation));
        self
    }

    /// Gives `DescribeConfigs` another value than `sq config show` prints.
    pub(super) const fn described_value(mut self, value: fn(&Settings) -> String) -> Self {
        self.described_value = Some(value);
        self
    }

    /// The value without TOML's quotes, or `None` if it is unset.
    pub(super) fn text(&self, settings: &Settings) -> Option<String> {
        Some(match (self.get)(settings)? {
            Value::String(text) => text,
            other => other.to_string(),
        })
    }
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
        $crate::key::Key::new(
            $name,
            |settings, key, value| {
                settings.$($field).+ = $wrap($parse(key, value $(, $argument)*)?);
                Ok(())
            },
            |settings| $crate::value::Show::show(&settings.$($field).+),
        )
    };
}
pub(super) use key;

/// The environment variable of a key. Two spellings with the same variable name the same key.
pub fn variable_name(key: &str) -> String {
    format!("SQ_{}", key.replace(['.', '-'], "_").to_ascii_uppercase())
}
