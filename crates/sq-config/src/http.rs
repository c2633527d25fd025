//! The `[http]` settings.

use super::key::{Key, key};
use super::value::{address, boolean, list, string, whole};
use super::{ConfigError, HostPort, TlsFiles};

pub(super) const KEYS: &[Key] = &[
    key!("http.listen" => http.listen = Some(address())),
    key!("http.tls" => http.tls = boolean()),
    key!("http.hosts" => http.hosts = list(string)),
    key!("http.allow_plaintext_logins" => http.allow_plaintext_logins = boolean()),
    key!("http.max_series" => http.max_series = whole(0, 1_000_000)),
    key!("http.browse_records" => http.browse_records = Some(boolean())),
];

/// Settings for health checks, metrics and the console.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpSettings {
    /// The address to serve on. Without one, no metrics are recorded.
    pub listen: Option<HostPort>,
    /// Whether to serve HTTPS with the certificate of the client listeners.
    pub tls: bool,
    /// Further names under which a console without a login answers.
    pub hosts: Vec<String>,
    /// Whether the console takes passwords from other machines without HTTPS.
    pub allow_plaintext_logins: bool,
    /// The most series of each metric that is labelled by topic or group.
    pub max_series: usize,
    /// Whether the console shows records. By default it does with a login or on loopback.
    pub browse_records: Option<bool>,
}

impl HttpSettings {
    pub(super) fn validate(&self, tls: &TlsFiles) -> Result<(), ConfigError> {
        if self.tls && tls.cert_file.is_none() {
            return Err(ConfigError::WrongType {
                key: "tls.cert_file",
                wanted: "a certificate for http.tls",
                found: "none",
            });
        }
        Ok(())
    }
}

impl Default for HttpSettings {
    fn default() -> Self {
        Self {
            listen: None,
            tls: false,
            hosts: Vec::new(),
            allow_plaintext_logins: false,
            max_series: 1000,
            browse_records: None,
        }
    }
}
