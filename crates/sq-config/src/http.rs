//! The `[http]` settings.

use super::key::{Key, key};
use super::value::{address, boolean, whole};
use super::{ConfigError, HostPort, TlsFiles};

pub(super) const KEYS: &[Key] = &[
    key!("http.listen" => http.listen = Some(address())),
    key!("http.tls" => http.tls = boolean()),
    key!("http.max_series" => http.max_series = whole(0, 1_000_000)),
    key!("http.browse_records" => http.browse_records = Some(boolean())),
];

/// Settings for health checks, metrics and the console.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpSettings {
    /// The address to serve on. Without one, no metrics are recorded.
    pub listen: Option<HostPort>,
    /// Whether to serve HTTPS with the certificate of the client listeners.
    pub tls: bool,
    /// The most series of each metric that is labelled by topic or group.
    pub max_series: usize,
    /// Whether the console shows records. By default it does with a login or on loopback.
    #[doc(hidden)]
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
            max_series: 1000,
            browse_records: None,
        }
    }
}
