//! The TLS and SASL options of the client commands.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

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
use super::property_flags::PropertyFlags;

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
    #[command(flatten)]
    pub(super) properties: PropertyFlags,
    /// Of `command_config`, which may be a pipe and is therefore read once.
    #[arg(skip)]
    content: Content,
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

#[derive(Clone, Default)]
struct Content(OnceLock<Vec<u8>>);

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").finish_non_exhaustive()
    }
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

    /// The properties file, with `-X` applied.
    pub(super) async fn properties(&self) -> Result<Properties> {
        let (mut file, mut name) = (Properties::default(), "-X".to_owned());
        if let Some(path) = &self.command_config {
            name = path.display().to_string();
            let bytes = self
                .content
                .0
                .get()
                .cloned()
                .map_or_else(|| read(path), Ok)?;
            let decoded = Properties::decode(self.content.0.get_or_init(|| bytes));
            file = decoded.context(name.clone())?.at(path);
        }
        let mut file = self.properties.apply_to(file);
        file.resolve(&OsFileSystem::inline(), |name| std::env::var(name).ok())
            .await
            .context(name)?;
        Ok(file)
    }

    /// Drops the settings that `-X` replaces, because they would take precedence over properties.
    pub(super) fn yield_to_properties(&mut self) {
        let (flags, set) = (&self.properties, self.properties.alone());
        self.tls |= self.tls_ca.is_some() || self.tls_cert.is_some();
        let protocol = set.get(properties::PROTOCOL).map(str::to_ascii_uppercase);
        if protocol.is_some_and(|name| {
            self.tls && !name.contains("SSL")
                || self.sasl_username.is_some() && !name.contains("SASL")
        }) {
            note(
                "warning: -X security.protocol does not turn off the TLS or the login of a flag, variable or profile",
            );
        }
        let has_certificate = flags.has(properties::CERTIFICATE);
        let is_replaced = self.tls_cert.take_if(|_| has_certificate).is_some();
        self.tls_key
            .take_if(|_| is_replaced || flags.has(properties::KEY));
        self.tls_ca.take_if(|_| flags.has(properties::CA));
        self.sasl_mechanism
            .take_if(|_| flags.has(properties::MECHANISM));
        self.sasl_username.take_if(|_| set.user().is_some());
        self.oauth_token_url.take_if(|_| set.token_url().is_some());
        self.oauth_ca.take_if(|_| flags.has(properties::TOKEN_CA));
        self.oauth_scope
            .take_if(|_| flags.has(&["sasl.oauthbearer.scope"]));
        self.oauth_client_auth
            .take_if(|_| flags.has(&["sasl.oauthbearer.client.auth"]));
        if set.has_password() {
            (self.sasl_password_file, self.saved_password) = (None, None);
            self.ignores_password_variable = true;
        }
    }

    /// The words that repeat these flags, with `...` for each value that may be a secret.
    pub(super) fn words(&self) -> Vec<String> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let hidden = |pair: &String| Some(format!("{}=...", pair.split_once('=')?.0));
        let mut all = vec![
            ("--tls-ca", path(&self.tls_ca)),
            ("--tls-cert", path(&self.tls_cert)),
            ("--tls-key", path(&self.tls_key)),
            ("--sasl-username", self.sasl_username.clone()),
            ("--sasl-password-file", path(&self.sasl_password_file)),
            (
                "--sasl-mechanism",
                self.sasl_mechanism.map(|m| m.name().to_owned()),
            ),
            (
                "--oauth-token-url",
                self.oauth_token_url.as_deref().map(sq_config::redact_url),
            ),
            ("--oauth-scope", self.oauth_scope.clone()),
            ("--oauth-ca", path(&self.oauth_ca)),
            ("--oauth-client-auth", self.oauth_client_auth.clone()),
            ("--command-config", path(&self.command_config)),
        ];
        all.extend(
            self.oauth_param
                .iter()
                .map(|pair| ("--oauth-param", hidden(pair))),
        );
        all.extend(
            self.oauth_extension
                .iter()
                .map(|pair| ("--oauth-extension", hidden(pair))),
        );
        all.extend(
            self.properties
                .without_secrets()
                .map(|pair| ("-X", Some(pair))),
        );
        let pairs = all
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.to_owned(), value?]));
        pairs
            .flatten()
            .chain(self.tls.then(|| "--tls".to_owned()))
            .collect()
    }

    /// Reads the files. Fills `addresses` from `bootstrap.servers` if it is empty.
    pub(super) async fn load(&self, addresses: &mut Vec<HostPort>) -> Result<Credentials> {
        let (fs, now_ms) = (OsFileSystem::inline(), SystemClock.wall_ms());
        let file = self.properties().await?;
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
    let text = text::decode(&read(path)?, text::Comments::None)
        .with_context(|| path.display().to_string())?;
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
