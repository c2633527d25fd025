//! The keys that sq reads, for properties that are set one at a time.
//!
//! Rules:
//! - A property that sq reads joins these lists, or `-X` refuses it.

use super::{
    CA, CA_PASSWORDS, CERTIFICATE, CLIENT_AUTH, CLIENT_ID, CLIENT_SECRET, EXTENSIONS, HOST_CHECK,
    JAAS, KEY, KEY_PASSWORDS, Keys, MECHANISM, OAUTH_SWITCHES, PROTOCOL, Properties,
    REGISTRY_PREFIX, SCOPE, SERVERS, TOKEN_CA, TOKEN_ENDPOINT, TOKEN_PARAM, TOKEN_TIMEOUTS,
    TOKEN_URL, URLENCODE, is_registry_key,
};

/// The settings that have several names.
const SYNONYMS: [Keys; 8] = [
    SERVERS,
    MECHANISM,
    CA,
    CERTIFICATE,
    KEY,
    TOKEN_CA,
    CLIENT_ID.0,
    CLIENT_SECRET.0,
];
const LOGIN: Keys = &["sasl.username", "sasl.password"];
const OTHERS: [Keys; 9] = [
    PROTOCOL,
    TOKEN_URL,
    KEY_PASSWORDS,
    CA_PASSWORDS,
    SCOPE.0,
    OAUTH_SWITCHES,
    LOGIN,
    &TOKEN_TIMEOUTS,
    &[
        HOST_CHECK,
        URLENCODE,
        EXTENSIONS,
        CLIENT_AUTH,
        "enable.ssl.certificate.verification",
        "ssl.truststore.type",
        "ssl.keystore.type",
        "config.providers",
    ],
];

/// The keys with a fixed name.
pub fn all() -> impl Iterator<Item = &'static str> {
    SYNONYMS.into_iter().chain(OTHERS).flatten().copied()
}

pub fn is_read(key: &str) -> bool {
    all().any(|known| known == key)
        || key.starts_with(TOKEN_PARAM)
        || key.starts_with("config.providers.")
}

impl Properties {
    /// Replaces a setting under all of its names. The value has no escapes.
    pub fn set(&mut self, key: &str, value: &str) {
        let (prefix, name) = key
            .strip_prefix(REGISTRY_PREFIX)
            .map_or(("", key), |name| (REGISTRY_PREFIX, name));
        let synonyms = SYNONYMS.into_iter().find(|keys| keys.contains(&name));
        for other in synonyms
            .or((key == JAAS).then_some(LOGIN))
            .unwrap_or_default()
        {
            self.values.remove(&format!("{prefix}{other}"));
        }
        // The registry's login has its keys with and without the prefix.
        if is_registry_key(key) {
            self.values.remove(&format!("{REGISTRY_PREFIX}{name}"));
        }
        self.verbatim.remove(key);
        self.values.insert(key.to_owned(), value.to_owned());
    }

    /// The SASL user, or the OAuth client's id.
    pub fn user(&self) -> Option<String> {
        self.sasl("username").or_else(|| self.setting(CLIENT_ID))
    }

    pub fn has_password(&self) -> bool {
        self.sasl("password").is_some() || self.setting(CLIENT_SECRET).is_some()
    }

    pub fn token_url(&self) -> Option<String> {
        self.setting(TOKEN_ENDPOINT)
    }
}
