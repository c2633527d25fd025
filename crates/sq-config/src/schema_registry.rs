//! The `[schema_registry]` settings.

use std::path::PathBuf;

use toml::Value;

use super::key::{Key, key};
use super::value::{Show, list, path, secret, string, text};
use super::{ConfigError, Secret, redact_url};

pub(super) const KEYS: &[Key] = &[
    key!("schema_registry.url" => schema_registry.urls = list(url)),
    key!("schema_registry.user" => schema_registry.user = Some(string())),
    key!("schema_registry.password" => schema_registry.password = Some(secret())),
    key!("schema_registry.password_file" => schema_registry.password_file = Some(path())),
    key!("schema_registry.token_file" => schema_registry.token_file = Some(path())),
    key!("schema_registry.ca_file" => schema_registry.ca_file = Some(path())),
    key!("schema_registry.cert_file" => schema_registry.cert_file = Some(path())),
    key!("schema_registry.key_file" => schema_registry.key_file = Some(path())),
];

/// The registry from which the console gets the schemas of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchemaRegistrySettings {
    urls: Vec<Url>,
    pub user: Option<String>,
    pub password: Option<Secret>,
    pub password_file: Option<PathBuf>,
    /// A file with a bearer token.
    pub token_file: Option<PathBuf>,
    /// The registry's CAs, in place of the system's.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

/// It may contain a login.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Url(Secret);

impl Show for Url {
    fn show(&self) -> Option<Value> {
        Some(redact_url(self.0.expose()).into())
    }
}

/// The error does not repeat the value, which may hold a password.
fn url(key: &'static str, value: &Value) -> Result<Url, ConfigError> {
    let url = text(key, value)?;
    let found = match url.split_once("://") {
        Some(("http" | "https", "")) => "no host",
        Some(("http" | "https", _)) if url.contains(',') => "a comma within one URL",
        Some(("http" | "https", _)) => return Ok(Url(Secret::new(url))),
        _ => "an address with neither scheme",
    };
    let wanted = "https:// or http:// URLs";
    Err(ConfigError::WrongType { key, wanted, found })
}

impl SchemaRegistrySettings {
    /// The URLs with their logins, separated by commas. `None` if there is no registry.
    pub fn expose_urls(&self) -> Option<String> {
        let urls: Vec<_> = self.urls.iter().map(|url| url.0.expose()).collect();
        (!urls.is_empty()).then(|| urls.join(","))
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |key, wanted, found| Err(ConfigError::WrongType { key, wanted, found });
        let has_password = self.password.is_some() || self.password_file.is_some();
        if self.password.is_some() && self.password_file.is_some() {
            let wanted = "either this or schema_registry.password_file";
            invalid("schema_registry.password", wanted, "both")
        } else if self.user.is_some() && self.token_file.is_some() {
            let wanted = "either this or schema_registry.user";
            invalid("schema_registry.token_file", wanted, "both")
        } else if self.user.is_some() && !has_password {
            let wanted = "a file with the password of schema_registry.user";
            invalid("schema_registry.password_file", wanted, "none")
        } else if self.user.is_none() && has_password {
            let wanted = "the user that the password is for";
            invalid("schema_registry.user", wanted, "none")
        } else if self.key_file.is_some() && self.cert_file.is_none() {
            let wanted = "the certificate of schema_registry.key_file";
            invalid("schema_registry.cert_file", wanted, "none")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Loader, Settings, kafka_names};

    #[test]
    fn logins_are_never_shown() {
        let (mut loader, urls) = (Loader::default(), "http://a/x,https://al:hunter2@b");
        loader.set("schema_registry.url", urls).unwrap();
        loader.set("schema_registry.password", "hunter2").unwrap();
        let refused = ["al:hunter2@b", "http://al:hunter2,hunter2@b"]
            .map(|url| loader.set("schema_registry.url", url).unwrap_err());
        let (keys, settings) = (loader.describe().collect::<Vec<_>>(), &loader.settings);
        let described = kafka_names::broker(settings).into_iter();
        let described: Vec<_> = described.map(|row| row.value).collect();
        let shown = format!("{keys:?} {settings:?} {described:?} {refused:?}");
        assert!(shown.contains("https://al:[redacted]@b") && !shown.contains("hunter2"));
        assert_eq!(settings.schema_registry.expose_urls().unwrap(), urls);
    }

    #[test]
    fn incomplete_or_conflicting_settings_are_refused() {
        for (keys, expected) in [
            ("user = 'a'", "password_file"),
            ("password = 'a'", "user"),
            ("password = 'a', password_file = '/a'", "password_file"),
            ("user = 'a', token_file = '/a'", "token_file"),
            ("key_file = '/a'", "cert_file"),
        ] {
            let text = format!("schema_registry = {{ url = 'http://a', {keys} }}");
            let error = Settings::from_toml(&text).unwrap().validate().unwrap_err();
            let key = format!("schema_registry.{expected}");
            assert!(error.to_string().contains(&key), "{error}");
        }
    }
}
