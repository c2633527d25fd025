//! The TLS and SASL options of the client commands.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use sq_client::{Credentials, OAuthOverrides, Overrides, Properties, properties};
use sq_config::HostPort;
use sq_security::Mechanism;
use sq_sim::{Clock, OsFileSystem, SystemClock};
use sq_util::text;

use super::output::note;

pub(super) const PASSWORD_VARIABLE: &str = "SQ_CLIENT_SASL_PASSWORD";
const MAX_FILE_BYTES: usize = 1 << 20;
const HEADING: &str = "Security";

#[derive(Clone, Debug, Default, Args)]
pub(super) struct SecurityFlags {
    /// Connect with TLS. Implied by the other --tls flags.
    #[arg(long, env = "SQ_CLIENT_TLS", value_parser = BoolishValueParser::new(), help_heading = HEADING)]
    pub(super) tls: bool,
    /// CA certificates to trust: a file, a trust store or a directory [default: the system's].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_CA", help_heading = HEADING)]
    pub(super) tls_ca: Option<PathBuf>,
    /// Client certificate or key store for mutual TLS.
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_CERT", help_heading = HEADING)]
    pub(super) tls_cert: Option<PathBuf>,
    /// Its private key [default: the certificate file].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_KEY", help_heading = HEADING)]
    pub(super) tls_key: Option<PathBuf>,
    /// Log in with SASL as this user.
    #[arg(long, value_name = "NAME", env = "SQ_CLIENT_SASL_USERNAME", help_heading = HEADING)]
    pub(super) sasl_username: Option<String>,
    /// File with the password [default: `SQ_CLIENT_SASL_PASSWORD`, or a prompt].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_SASL_PASSWORD_FILE", help_heading = HEADING)]
    pub(super) sasl_password_file: Option<PathBuf>,
    /// PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER [default: SCRAM-SHA-256].
    #[arg(long, value_name = "NAME", env = "SQ_CLIENT_SASL_MECHANISM", help_heading = HEADING)]
    pub(super) sasl_mechanism: Option<Mechanism>,
    /// Log in with a token from this URL. The user and the password are the OAuth client's id and secret.
    #[arg(long, value_name = "URL", env = "SQ_CLIENT_OAUTH_TOKEN_URL", hide_env_values = true, help_heading = HEADING)]
    pub(super) oauth_token_url: Option<String>,
    /// The scope to request a token for.
    #[arg(long, value_name = "SCOPE", env = "SQ_CLIENT_OAUTH_SCOPE", help_heading = HEADING)]
    pub(super) oauth_scope: Option<String>,
    /// CA certificates to trust at the token URL (PEM) [default: the system's].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_OAUTH_CA", help_heading = HEADING)]
    pub(super) oauth_ca: Option<PathBuf>,
    /// How to send the id and secret: basic, basic-urlencoded or post [default: basic].
    #[arg(long, value_name = "METHOD", env = "SQ_CLIENT_OAUTH_CLIENT_AUTH", help_heading = HEADING)]
    pub(super) oauth_client_auth: Option<String>,
    /// A further form field of the token request, such as audience=NAME. Repeatable.
    #[arg(long, value_name = "NAME=VALUE", env = "SQ_CLIENT_OAUTH_PARAM", hide_env_values = true, help_heading = HEADING)]
    pub(super) oauth_param: Vec<String>,
    /// A SASL extension to send with the token. Repeatable.
    #[arg(long, value_name = "NAME=VALUE", env = "SQ_CLIENT_OAUTH_EXTENSION", hide_env_values = true, help_heading = HEADING)]
    pub(super) oauth_extension: Vec<String>,
    /// Java or librdkafka client properties. Flags and variables override them.
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_CONFIG", help_heading = HEADING)]
    pub(super) command_config: Option<PathBuf>,
    /// From a profile.
    #[arg(skip)]
    pub(super) saved_password: Option<Password>,
    /// Whether the password variable is meant for another cluster or user.
    #[arg(skip)]
    pub(super) ignores_password_variable: bool,
    /// The profile that gave the addresses. The properties file must not name others.
    #[arg(skip)]
    pub(super) addresses_from: Option<String>,
}

/// Appears in no message.
#[derive(Clone, Serialize)]
#[serde(transparent)]
pub(super) struct Password(pub(super) String);

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}

impl<'de> Deserialize<'de> for Password {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer).map(Self);
        text.map_err(|_| D::Error::custom("the password must be in quotes"))
    }
}

impl SecurityFlags {
    /// For another cluster than the one that the flags and the variables are meant for.
    pub(super) fn of_file(path: PathBuf) -> Self {
        Self {
            command_config: Some(path),
            ignores_password_variable: true,
            ..Self::default()
        }
    }

    /// Reads the files. Fills `addresses` from `bootstrap.servers` if it is empty.
    pub(super) async fn load(&self, addresses: &mut Vec<HostPort>) -> Result<Credentials> {
        let (fs, now_ms) = (OsFileSystem::inline(), SystemClock.wall_ms());
        let file = match &self.command_config {
            Some(path) => {
                let name = || path.display().to_string();
                let mut file = Properties::decode(&read(path)?)
                    .with_context(name)?
                    .at(path);
                file.resolve(&fs, |name| std::env::var(name).ok())
                    .await
                    .with_context(name)?;
                file
            }
            None => Properties::default(),
        };
        if let (Some(name), Some(list)) = (&self.addresses_from, file.get(properties::SERVERS)) {
            let is_listed = |entry: &str| {
                let address = entry.split_once("://").map_or(entry, |(_, rest)| rest);
                address
                    .parse::<HostPort>()
                    .is_ok_and(|a| addresses.contains(&a))
            };
            ensure!(
                properties::split_addresses(list).all(is_listed),
                "the properties file names other brokers than profile {name:?}; pass either \
                 --profile or --command-config"
            );
        }
        let overrides = Overrides {
            tls: self.tls,
            ca: self.tls_ca.clone(),
            cert: self.tls_cert.clone(),
            key: self.tls_key.clone(),
            sasl: self.sasl_password_file.is_some(),
            username: self.sasl_username.clone(),
            mechanism: self.sasl_mechanism,
            oauth: OAuthOverrides {
                url: self.oauth_token_url.clone(),
                scope: self.oauth_scope.clone(),
                ca: self.oauth_ca.clone(),
                client_auth: self.oauth_client_auth.clone(),
                params: self.oauth_param.clone(),
                extensions: self.oauth_extension.clone(),
            },
        };
        let password = |username: &str, in_file| self.password(username, in_file);
        let warn = |warning: String| note(format_args!("{warning}"));
        let credentials = Credentials::load(&file, &overrides, &fs, now_ms, password, warn).await?;
        if addresses.is_empty() && file.get(properties::SERVERS).is_some() {
            *addresses = credentials.servers(&file, warn)?;
        }
        Ok(credentials)
    }

    fn password(&self, username: &str, in_file: Option<String>) -> Result<String> {
        if let Some(path) = &self.sasl_password_file {
            return read_password(path);
        }
        if let Some(Password(password)) = &self.saved_password {
            return Ok(password.clone());
        }
        match std::env::var(PASSWORD_VARIABLE)
            .ok()
            .filter(|_| !self.ignores_password_variable)
            .or(in_file)
        {
            Some(password) => Ok(password),
            None if std::io::stderr().is_terminal() => Ok(rpassword::prompt_password(format!(
                "Password for {username}: "
            ))?),
            None if self.ignores_password_variable => {
                bail!("no password; set --sasl-password-file")
            }
            None => bail!("no password; set --sasl-password-file or {PASSWORD_VARIABLE}"),
        }
    }
}

pub(super) fn read_password(path: &Path) -> Result<String> {
    let text = text::decode(&read(path)?).with_context(|| path.display().to_string())?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

#[expect(
    clippy::disallowed_methods,
    reason = "a secret may come through a pipe"
)]
fn read(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| path.display().to_string())?;
    ensure!(
        bytes.len() <= MAX_FILE_BYTES,
        "{} is larger than {MAX_FILE_BYTES} bytes",
        path.display()
    );
    Ok(bytes)
}
