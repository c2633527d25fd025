//! The `[security.oauth]` settings.

use std::path::PathBuf;
use std::time::Duration;

use super::ConfigError;
use super::key::{Key, key};
use super::value::{boolean, list, millis, path, string};

pub(super) const KEYS: &[Key] = &[
    key!("security.oauth.issuer" => security.oauth.issuer = Some(string()))
        .kafka("sasl.oauthbearer.expected.issuer"),
    key!("security.oauth.issuer_aliases" => security.oauth.issuer_aliases = list(string)),
    key!("security.oauth.audience" => security.oauth.audience = list(string))
        .kafka("sasl.oauthbearer.expected.audience"),
    key!("security.oauth.audience_claim" => security.oauth.audience_claim = string()),
    key!("security.oauth.jwks_url" => security.oauth.jwks_url = Some(string()))
        .kafka("sasl.oauthbearer.jwks.endpoint.url"),
    key!("security.oauth.jwks_file" => security.oauth.jwks_file = Some(path())),
    key!("security.oauth.jwks_token_file" => security.oauth.jwks_token_file = Some(path())),
    key!("security.oauth.ca_file" => security.oauth.ca_file = Some(path())),
    key!("security.oauth.jwks_refresh_ms" => security.oauth.jwks_refresh = millis())
        .kafka("sasl.oauthbearer.jwks.endpoint.refresh.ms"),
    key!("security.oauth.principal_claim" => security.oauth.principal_claim = string())
        .kafka("sasl.oauthbearer.sub.claim.name"),
    key!("security.oauth.groups_claim" => security.oauth.groups_claim = Some(string()))
        .kafka("confluent.oauth.groups.claim.name"),
    key!("security.oauth.allow_super_users" => security.oauth.allow_super_users = boolean()),
];

/// Which tokens the OAUTHBEARER mechanism accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OAuthSettings {
    /// `None` turns the mechanism off.
    pub issuer: Option<String>,
    /// Other `iss` claims of the same issuer.
    pub issuer_aliases: Vec<String>,
    /// A token must be meant for one of these.
    pub audience: Vec<String>,
    /// The claim that says whom a token is meant for.
    pub audience_claim: String,
    pub jwks_url: Option<String>,
    pub jwks_file: Option<PathBuf>,
    /// A file with the bearer token that `jwks_url` asks for.
    pub jwks_token_file: Option<PathBuf>,
    /// The CAs of `jwks_url`, in place of the system's.
    pub ca_file: Option<PathBuf>,
    pub jwks_refresh: Duration,
    pub principal_claim: String,
    /// The claim that lists a user's groups. Without it, users have none.
    pub groups_claim: Option<String>,
    /// Whether a token may name one of `security.super_users`.
    pub allow_super_users: bool,
}

impl Default for OAuthSettings {
    fn default() -> Self {
        Self {
            issuer: None,
            issuer_aliases: Vec::new(),
            audience: Vec::new(),
            audience_claim: "aud".into(),
            jwks_token_file: None,
            jwks_url: None,
            jwks_file: None,
            ca_file: None,
            jwks_refresh: Duration::from_hours(1),
            principal_claim: "sub".into(),
            groups_claim: None,
            allow_super_users: false,
        }
    }
}

impl OAuthSettings {
    /// `is_listed` says whether `security.sasl_mechanisms` has OAUTHBEARER.
    pub(super) fn validate(&self, is_listed: bool) -> Result<(), ConfigError> {
        let invalid = |key, wanted, found| Err(ConfigError::WrongType { key, wanted, found });
        if *self == Self::default() && !is_listed {
            return Ok(());
        }
        if self.issuer.as_deref().is_none_or(str::is_empty) {
            let wanted = "the iss claim of the tokens, which OAUTHBEARER requires";
            return invalid("security.oauth.issuer", wanted, "none");
        }
        if self.audience.is_empty() || self.audience.iter().any(String::is_empty) {
            let wanted = "the aud claim of the tokens, which OAUTHBEARER requires";
            return invalid("security.oauth.audience", wanted, "none");
        }
        if self.issuer_aliases.iter().any(String::is_empty) {
            return invalid(
                "security.oauth.issuer_aliases",
                "iss claims",
                "an empty one",
            );
        }
        if self.audience_claim.is_empty() {
            return invalid("security.oauth.audience_claim", "a claim's name", "none");
        }
        if self.jwks_token_file.is_some() && self.jwks_url.is_none() {
            let wanted = "the URL that security.oauth.jwks_token_file is for";
            return invalid("security.oauth.jwks_url", wanted, "none");
        }
        if self.principal_claim.is_empty() {
            return invalid("security.oauth.principal_claim", "a claim's name", "none");
        }
        if self.groups_claim.as_deref() == Some("") {
            return invalid("security.oauth.groups_claim", "a claim's name", "none");
        }
        let (key, either) = (
            "security.oauth.jwks_url",
            "either this or security.oauth.jwks_file",
        );
        match (&self.jwks_url, &self.jwks_file) {
            (None, None) => invalid(key, either, "neither"),
            (Some(_), Some(_)) => invalid(key, either, "both"),
            (Some(url), None) if !url.starts_with("https://") && !url.starts_with("http://") => {
                let wanted = "an https:// or http:// URL, or else security.oauth.jwks_file";
                invalid(key, wanted, "another scheme")
            }
            _ => Ok(()),
        }
    }
}
