//! The `[security]` settings.

use std::path::PathBuf;
use std::time::Duration;

use toml::Value;

use super::key::{Key, key};
use super::value::{Choice, boolean, choice, delay, list, path, secret, string, structured};
use super::{ConfigError, ConfigType, Secret};

pub(super) const KEYS: &[Key] = &[
    key!("security.authorization" => security.authorization = boolean()),
    key!("security.allow_weaker_than_cluster" => security.allow_weaker_than_cluster = boolean()),
    key!("security.super_users" => security.super_users = principals())
        .kafka("super.users"),
    key!("security.sasl_mechanisms" => security.sasl_mechanisms = list(choice))
        .kafka("sasl.enabled.mechanisms"),
    key!("security.session_lifetime_ms" => security.session_lifetime = delay(MAX_SESSION_LIFETIME_MS))
        .kafka("connections.max.reauth.ms")
        .described(ConfigType::Long, "Lifetime of a SASL session; 0 for no limit."),
    key!("security.bootstrap_user" => security.bootstrap_user = string()),
    key!("security.bootstrap_password" => security.bootstrap_password = Some(secret())),
    key!("security.bootstrap_password_file" => security.bootstrap_password_file = Some(path())),
];

/// Ten years. Clients convert the lifetime to nanoseconds in 64 bits.
const MAX_SESSION_LIFETIME_MS: i64 = 10 * 365 * 24 * 60 * 60 * 1000;

/// Authentication and authorization settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecuritySettings {
    /// Whether a request is denied unless an ACL allows it.
    pub authorization: bool,
    /// Whether a broker may start with less security than it, or all members of its cluster, have had.
    pub allow_weaker_than_cluster: bool,
    /// Principals that ACLs do not apply to, such as `User:admin`.
    pub super_users: Vec<String>,
    /// The mechanisms that SASL listeners offer.
    pub sasl_mechanisms: Vec<Mechanism>,
    /// How long a SASL session lasts before the client must authenticate again; zero for no limit.
    pub session_lifetime: Duration,
    /// The name of the super user that exists while a bootstrap password is set.
    pub bootstrap_user: String,
    /// The bootstrap user's password.
    pub bootstrap_password: Option<Secret>,
    /// A file with the bootstrap user's password, read at start-up.
    pub bootstrap_password_file: Option<PathBuf>,
    pub oauth: super::OAuthSettings,
}

impl Default for SecuritySettings {
    fn default() -> Self {
        Self {
            authorization: false,
            allow_weaker_than_cluster: false,
            super_users: Vec::new(),
            sasl_mechanisms: Mechanism::ALL.to_vec(),
            session_lifetime: Duration::ZERO,
            bootstrap_user: "admin".into(),
            bootstrap_password: None,
            bootstrap_password_file: None,
            oauth: super::OAuthSettings::default(),
        }
    }
}

impl SecuritySettings {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |key, wanted, found| Err(ConfigError::WrongType { key, wanted, found });
        if self.sasl_mechanisms.is_empty() {
            return invalid("security.sasl_mechanisms", "at least one mechanism", "none");
        }
        if matches!(self.bootstrap_user.as_str(), "" | "*" | "ANONYMOUS") {
            return invalid(
                "security.bootstrap_user",
                "a user name",
                "an empty or reserved name",
            );
        }
        let has_oauth = self.sasl_mechanisms.contains(&Mechanism::OAuthBearer);
        self.oauth.validate(has_oauth)?;
        let key = "security.bootstrap_password";
        match (
            self.bootstrap_password.as_ref().map(Secret::expose),
            &self.bootstrap_password_file,
        ) {
            (Some(""), _) => invalid(key, "a password", "an empty string"),
            (Some(_), Some(_)) => invalid(
                key,
                "either this or security.bootstrap_password_file",
                "both",
            ),
            _ => Ok(()),
        }
    }
}

/// Completes `checkout` or `user:checkout` to `User:checkout`.
fn user_principal(text: &str) -> String {
    let typed = text
        .trim()
        .split_once(':')
        .filter(|(kind, _)| kind.eq_ignore_ascii_case("user"));
    format!("User:{}", typed.map_or(text, |(_, name)| name).trim())
}

/// Completes a user's name to its principal, and keeps a group's, such as `Group:payments`.
pub fn acl_principal(text: &str) -> String {
    match text.trim().split_once(':') {
        Some((kind, name)) if kind.eq_ignore_ascii_case("group") => {
            format!("Group:{}", name.trim())
        }
        _ => user_principal(text),
    }
}

/// An array, or one string with semicolons as in Kafka. Commas separate only plain user names,
/// because a certificate subject contains them.
fn principals(key: &'static str, value: &Value) -> Result<Vec<String>, ConfigError> {
    let names = match structured(value) {
        Value::String(text) => {
            let separators: &[char] = if text.contains('=') {
                &[';']
            } else {
                &[';', ',']
            };
            text.split(separators).map(str::to_owned).collect()
        }
        other => list(key, &other, string)?,
    };
    Ok(names
        .iter()
        .filter(|name| !name.trim().is_empty())
        .map(|name| user_principal(name))
        .collect())
}

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// Sends the password itself, so it needs TLS.
    Plain,
    /// SCRAM with SHA-256.
    ScramSha256,
    /// SCRAM with SHA-512.
    ScramSha512,
    /// Sends a token of an OAuth issuer, so it needs TLS.
    OAuthBearer,
}

impl Mechanism {
    /// The mechanisms that use a password.
    pub const ALL: &[Self] = &[Self::ScramSha512, Self::ScramSha256, Self::Plain];

    /// The name on the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

impl Choice for Mechanism {
    const NAMES: &[(&str, Self)] = &[
        (Self::Plain.name(), Self::Plain),
        (Self::ScramSha256.name(), Self::ScramSha256),
        (Self::ScramSha512.name(), Self::ScramSha512),
        (Self::OAuthBearer.name(), Self::OAuthBearer),
    ];
    const EXPECTED: &str = "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 nor OAUTHBEARER";
}

#[test]
fn super_users_accept_commas_semicolons_and_lists() {
    for (text, expected) in [
        ("checkout, user:billing", ["User:checkout", "User:billing"]),
        ("User:CN=a,O=b; User:c;", ["User:CN=a,O=b", "User:c"]),
        ("['CN=a,O=b', 'c']", ["User:CN=a,O=b", "User:c"]),
    ] {
        assert_eq!(principals("key", &text.into()).unwrap(), expected);
    }
}
