//! Combines the file, the environment and flags, and records where each value came from.

use std::collections::BTreeMap;
use std::ffi::OsString;

use sq_util::user_path;
use toml::Value;

use super::key::{Key, variable_name};
use super::nearest::normalize;
use super::value::{REDACTED, unquote};
use super::{BucketUrl, ConfigError, Settings, advice, file, kafka_settings, keys};

/// Settings under construction. A later source overrides an earlier one.
#[derive(Debug, Default)]
pub struct Loader {
    pub settings: Settings,
    sources: BTreeMap<&'static str, &'static str>,
}

impl Loader {
    pub fn file(&mut self, text: &str) -> Result<(), ConfigError> {
        for (key, value) in file::entries(text)? {
            (key.set)(&mut self.settings, key.name, &value)?;
            self.note_source(key.name, "file");
        }
        Ok(())
    }

    /// Applies an environment variable, unless it is empty or names no key. Other software sets
    /// `SQ_*` too: Kubernetes sets `SQ_PORT` for a service named sq.
    pub fn variable(&mut self, name: &str, value: OsString) -> Result<(), ConfigError> {
        let find = || keys::all().find(|key| variable_name(key.name) == name);
        let Some(key) = name.starts_with("SQ_").then(find).flatten() else {
            if let Some(hint) = hint_for_ignored(name).filter(|_| !value.is_empty()) {
                tracing::warn!(target: "sq_broker::config::loader", "ignoring {name:?}; {hint}");
            }
            return Ok(());
        };
        let text = value.into_string().map_err(|_| ConfigError::WrongType {
            key: key.name,
            wanted: "UTF-8",
            found: "another encoding",
        })?;
        if unquote(&text).is_empty() {
            return Ok(());
        }
        self.set_text(key, &text, "environment")
    }

    /// Applies `--set name=text`.
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        let key = keys::find(name.trim()).ok_or_else(|| keys::unknown(name))?;
        self.set_text(key, text, "flag")
    }

    /// Applies the flag for `key`, if it was given.
    pub fn flag<T>(
        &mut self,
        key: &'static str,
        value: Option<T>,
        set: impl FnOnce(&mut Settings, T),
    ) {
        debug_assert!(keys::find(key).is_some(), "{key} is not declared");
        if let Some(value) = value {
            set(&mut self.settings, value);
            self.note_source(key, "flag");
        }
    }

    /// Every key with its value and source. Secrets are redacted.
    pub fn describe(&self) -> impl Iterator<Item = (&'static str, Option<Value>, &'static str)> {
        keys::all().map(|key| {
            let source = self.sources.get(key.name).unwrap_or(&"default");
            (key.name, (key.get)(&self.settings), *source)
        })
    }

    fn set_text(&mut self, key: &Key, text: &str, source: &'static str) -> Result<(), ConfigError> {
        (key.set)(&mut self.settings, key.name, &unquote(text).into())?;
        // Spaces and quotes may be part of a secret.
        if (key.get)(&self.settings) == Some(REDACTED.into()) {
            (key.set)(&mut self.settings, key.name, &text.into())?;
        }
        self.note_source(key.name, source);
        Ok(())
    }

    fn note_source(&mut self, key: &'static str, source: &'static str) {
        self.sources.insert(key, source);
        self.settings.origins.given.insert(key);
        let folder = match (key, &self.settings.remote.url) {
            ("data_dir", _) => &self.settings.config.data_dir,
            ("remote.url", Some(BucketUrl::Directory(path))) => path,
            _ => return,
        };
        if user_path::is_in_literal_folder(folder) {
            tracing::warn!(target: "sq_broker::config::loader",
                "{key} is {:?}, a folder of that name in the working directory and not the home directory; \
                 write its full path, or stop the broker and move it", folder.to_string_lossy());
        }
    }
}

/// What to say about a variable that names no key. `None` if it is probably not meant as a setting.
fn hint_for_ignored(name: &str) -> Option<String> {
    // Kafka's container images take their settings in this form.
    if let Some(rest) = name.strip_prefix("KAFKA_") {
        let setting = normalize(rest.strip_prefix("CFG_").unwrap_or(rest));
        let equivalent = kafka_settings::find(&setting)?;
        let is_lost = !matches!(equivalent, kafka_settings::Equivalent::Note(_));
        return is_lost.then(|| advice::explain(equivalent, variable_name).text);
    }
    let rest = name.strip_prefix("SQ_").filter(|rest| *rest != "PORT")?;
    if let Some(advice) = advice::for_variable(rest) {
        return Some(advice.text);
    }
    let suffix = format!("_{}", rest.to_ascii_uppercase());
    let resembles = |known: String| {
        strsim::osa_distance(&known, &format!("SQ{suffix}")) <= 2
            || name.starts_with(&known)
            || known.ends_with(&suffix) && rest.contains('_')
    };
    let mut variables = keys::all().map(|key| variable_name(key.name));
    variables
        .any(resembles)
        .then(|| "it names no setting; `sq config show` lists the variables".to_owned())
}

#[test]
fn only_variables_that_were_meant_as_settings_get_a_hint() {
    for (name, part) in [
        ("SQ_DATADIR", "did you mean SQ_DATA_DIR?"),
        ("SQ_TOPIC_RETENTION_MB", "SQ_TOPIC_RETENTION_BYTES"),
        ("SQ_CLUSTER_MAX_INSYNC_REPLICAS", "names no setting"),
        ("SQ_DATA_DIRECTORY", "names no setting"),
        ("KAFKA_LOG_RETENTION_HOURS", "use SQ_TOPIC_RETENTION_MS, "),
        ("KAFKA_CFG_NUM_PARTITIONS", "use SQ_DEFAULT_PARTITIONS"),
    ] {
        let hint = hint_for_ignored(name).unwrap_or_default();
        assert!(hint.contains(part), "{name}: {hint}");
    }
    let others = "PATH KAFKA_PORT KAFKA_BOOTSTRAP_SERVERS SQ_PORT SQ_PORT_9092_TCP SQ_HTTP_PORT \
        SQ_LOG SQ_LOG_FORMAT SQ_BOOTSTRAP SQ_SOURCE_AWS_REGION";
    for name in others.split(' ') {
        assert_eq!(hint_for_ignored(name), None, "{name}");
    }
}
