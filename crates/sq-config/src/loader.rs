//! Combines the file, the environment and flags, and records where each value came from.

use std::collections::BTreeMap;
use std::ffi::OsString;

use sq_util::user_path;
use toml::Value;

use super::key::{Key, variable_name};
use super::nearest::normalize;
use super::value::{REDACTED, unquote};
use super::{BucketUrl, ConfigError, Settings, advice, file, kafka_settings, keys, listener_tls};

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

    /// Applies an environment variable, unless it is empty. One that names no key is refused if it was probably meant to.
    pub fn variable(&mut self, name: &str, value: OsString) -> Result<(), ConfigError> {
        let find = || keys::all().find(|key| variable_name(key.name) == name);
        let Some(key) = name.starts_with("SQ_").then(find).flatten() else {
            if value.is_empty() {
                return Ok(());
            }
            if let Some(hint) = hint_for_kafka(name) {
                tracing::warn!("ignoring {name:?}; {hint}");
            }
            return hint_for_unknown(name)
                .map_or(Ok(()), |hint| Err(ConfigError::UnknownVariable { hint }));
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
        if let Some(table) = listener_tls::as_table(name.trim(), unquote(text)) {
            return self.set(listener_tls::KEY, &table.to_string());
        }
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
        assert!(keys::find(key).is_some(), "{key} is not declared");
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
            ("data_dir", _) => &self.settings.data_dir,
            ("remote.url", Some(BucketUrl::Directory(path))) => path,
            _ => return,
        };
        if user_path::is_in_literal_folder(folder) {
            tracing::warn!(
                "{key} is {:?}, a folder of that name in the working directory and not the home directory; \
                 write its full path, or stop the broker and move it",
                folder.to_string_lossy()
            );
        }
    }
}

/// Kafka's container images take their settings in this form.
fn hint_for_kafka(name: &str) -> Option<String> {
    let rest = name.strip_prefix("KAFKA_")?;
    let equivalent = kafka_settings::find(&normalize(rest.strip_prefix("CFG_").unwrap_or(rest)))?;
    let is_lost = !matches!(equivalent, kafka_settings::Equivalent::Note(_));
    is_lost.then(|| advice::explain(equivalent, variable_name).text)
}

/// Kubernetes sets these for each Service, such as `SQ_HTTP_PORT_9080_TCP` for one named sq-http.
fn is_of_service(name: &str) -> bool {
    let mut after_port = name.split("_PORT_").skip(1);
    name.ends_with("_PORT")
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT_")
        || after_port.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// What to say about a variable that names no key. `None` if it is probably not meant as a setting.
fn hint_for_unknown(name: &str) -> Option<String> {
    let rest = name.strip_prefix("SQ_").filter(|_| !is_of_service(name))?;
    if matches!(rest, "CONFIG" | "CONFIG_FILE") {
        return Some("pass the file with --config".to_owned());
    }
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
        .then(|| "`sq config show` lists the variables".to_owned())
}

#[test]
fn only_variables_that_were_meant_as_settings_are_refused() {
    let apply = |name| Loader::default().variable(name, "1".into());
    for (name, part) in [
        ("SQ_DATADIR", "did you mean SQ_DATA_DIR?"),
        ("SQ_TOPIC_RETENTION_MB", "SQ_TOPIC_RETENTION_BYTES"),
        ("SQ_LOG_RETENTION_MS", "use SQ_TOPIC_RETENTION_MS"),
        ("SQ_AUTHORIZATION", "SQ_SECURITY_AUTHORIZATION"),
        ("SQ_CLUSTER_MAX_INSYNC_REPLICAS", "lists the variables"),
        ("SQ_DATA_DIRECTORY", "lists the variables"),
        ("SQ_CONFIG", "--config"),
    ] {
        let error = apply(name).unwrap_err().to_string();
        assert!(error.contains(part), "{name}: {error}");
    }
    let others = "PATH KAFKA_PORT KAFKA_NUM_PARTITIONS SQ_PORT SQ_PORT_9092_TCP SQ_HTTP_PORT SQ_LISTEN_PORT_1_TCP_ADDR \
        SQ_CONTROLLER_SERVICE_HOST SQ_ZOOKEEPER_SERVICE_PORT_CLIENT SQ_LOG SQ_LOG_FORMAT SQ_BOOTSTRAP SQ_PROFILE \
        SQ_CLIENT_TLS_CA SQ_CLIENT_SCHEMA_REGISTRY SQ_SOURCE_AWS_REGION";
    for name in others.split(' ') {
        assert_eq!(apply(name), Ok(()), "{name}");
    }
    let hint = hint_for_kafka("KAFKA_CFG_NUM_PARTITIONS");
    assert_eq!(hint.as_deref(), Some("use SQ_DEFAULT_PARTITIONS"));
}
