//! Combines the file, the environment and flags, and records where each value came from.

use std::collections::BTreeMap;
use std::ffi::OsString;

use toml::Value;

use super::key::{Key, variable_name};
use super::value::{REDACTED, unquote};
use super::{ConfigError, Settings, file, keys};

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
        if !name.starts_with("SQ_") {
            return Ok(());
        }
        let Some(key) = keys::all().find(|key| variable_name(key.name) == name) else {
            warn_if_misspelt(name);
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
    }
}

fn warn_if_misspelt(name: &str) {
    let suffix = name.trim_start_matches("SQ").to_ascii_uppercase();
    let is_near = |known: &String| {
        strsim::damerau_levenshtein(known, &format!("SQ{suffix}")) <= 2
            || name.starts_with(known.as_str())
            || known.ends_with(&suffix) && suffix.matches('_').count() > 1
    };
    let lacks_table = |key: &&Key| {
        key.name
            .split_once('.')
            .is_some_and(|(_, rest)| variable_name(rest) == name)
    };
    let variable = |key: &Key| variable_name(key.name);
    let misplaced = keys::all().find(lacks_table).map(variable);
    if let Some(known) = misplaced.or_else(|| keys::all().map(variable).find(is_near)) {
        tracing::warn!(target: "sq_broker::config::loader", "ignoring {name:?}; did you mean {known}?");
    }
}
