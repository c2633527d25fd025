//! The TLS and SASL settings of a client, from its properties and the caller's overrides.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use sq_config::{HostPort, SecurityProtocol};
use sq_security::Mechanism;
use sq_security::tls::{Connector, PemFiles, PemSource, system_ca_bundle};
use sq_sim::FileSystem;

use crate::oauth::{Bearer, OAuthOverrides};
use crate::properties::{self, Properties, expand};

/// Settings that take precedence over the properties.
#[derive(Debug, Default)]
pub struct Overrides {
    /// Use TLS, even if no other setting implies it.
    pub tls: bool,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Use SASL, even if no other setting implies it.
    pub sasl: bool,
    pub username: Option<String>,
    pub mechanism: Option<Mechanism>,
    pub oauth: OAuthOverrides,
}

/// How to secure a connection. The default is anonymous plaintext.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    pub tls: Option<Connector>,
    pub sasl: Option<Login>,
}

#[derive(Clone)]
pub struct Login {
    pub mechanism: Mechanism,
    pub username: String,
    pub password: String,
    /// For OAUTHBEARER. The user name and the password are then the client's id and secret.
    pub tokens: Option<Arc<Bearer>>,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads the certificates. If SASL is used, `password` gets the user's name and the file's password,
    /// and returns the one to use. `warn` is told of each security setting that has no effect.
    pub async fn load(
        file: &Properties,
        overrides: &Overrides,
        fs: &impl FileSystem,
        now_ms: u64,
        password: impl FnOnce(&str, Option<String>) -> Result<String>,
        mut warn: impl FnMut(String),
    ) -> Result<Self> {
        let protocol = file
            .get(properties::PROTOCOL)
            .map(|name| SecurityProtocol::parse("security.protocol", name));
        let protocol = protocol.transpose()?;
        let tls = overrides.connector(file, protocol, fs, now_ms).await?;
        let mut sasl = overrides.login(file, protocol, password)?;
        let mechanism = sasl.as_ref().map(|login| login.mechanism);
        if let Some(login) = sasl
            .as_mut()
            .filter(|_| mechanism == Some(Mechanism::OAuthBearer))
        {
            let tokens = overrides.oauth.bearer(file, fs, now_ms).await?;
            if tokens.is_exposed() {
                warn("the token URL is not encrypted, so the network sees the secret".to_owned());
            }
            login.tokens = Some(Arc::new(tokens));
        }
        let uses_tls = tls.is_some() && protocol.is_none_or(SecurityProtocol::uses_tls);
        for (key, reason) in file.unused(uses_tls, mechanism) {
            warn(format!("ignoring {}: {reason}", key.escape_debug()));
        }
        Ok(Self { tls, sasl })
    }

    /// The valid addresses of `bootstrap.servers`. As in Java, a `NAME://` prefix selects no protocol.
    pub fn servers(&self, list: &str, mut warn: impl FnMut(String)) -> Result<Vec<HostPort>> {
        let mut addresses = Vec::new();
        for entry in properties::split_addresses(list) {
            let (prefix, address) = entry.split_once("://").unwrap_or(("", entry));
            if let Ok(protocol) = SecurityProtocol::parse("bootstrap.servers", prefix)
                && (protocol.uses_tls() && self.tls.is_none()
                    || protocol.uses_sasl() && self.sasl.is_none())
            {
                warn(format!(
                    "ignoring {prefix}:// in bootstrap.servers: set security.protocol instead"
                ));
            }
            match address.parse() {
                Ok(address) => addresses.push(address),
                Err(error) => warn(format!("ignoring an entry of bootstrap.servers: {error}")),
            }
        }
        ensure!(
            !addresses.is_empty(),
            "bootstrap.servers has no valid address"
        );
        Ok(addresses)
    }
}

impl Overrides {
    async fn connector(
        &self,
        file: &Properties,
        protocol: Option<SecurityProtocol>,
        fs: &impl FileSystem,
        now_ms: u64,
    ) -> Result<Option<Connector>> {
        let source = |flag: &Option<PathBuf>, keys| {
            let in_file = file
                .pem(keys)
                .filter(|_| protocol.is_none_or(SecurityProtocol::uses_tls));
            flag.clone().map(PemSource::Path).or(in_file)
        };
        let ca = source(&self.ca, properties::CA);
        let cert = source(&self.cert, properties::CERTIFICATE);
        let key = source(&self.key, properties::KEY);
        let has_pem = ca.is_some() || cert.is_some() || key.is_some();
        if !(self.tls || has_pem || protocol.is_some_and(SecurityProtocol::uses_tls)) {
            return Ok(None);
        }
        ensure!(
            cert.is_some() || key.is_none(),
            "a private key requires its certificate; set --tls-cert"
        );
        // librdkafka's word for the system's CAs.
        let is_probe = |path: &Path| path == Path::new("probe") && !path.exists();
        let ca = ca
            .filter(|ca| !matches!(ca, PemSource::Path(path) if is_probe(path)))
            .or_else(|| system_ca_bundle().map(PemSource::Path))
            .context("this system has no CA bundle; set --tls-ca")?;
        let (cert, key, ca) = (expand(cert)?, expand(key)?, expand(Some(ca))?);
        let pem = PemFiles::read_sources(fs, cert, key, ca).await?;
        Ok(Some(Connector::new(&pem, now_ms)?))
    }

    fn login(
        &self,
        file: &Properties,
        protocol: Option<SecurityProtocol>,
        password: impl FnOnce(&str, Option<String>) -> Result<String>,
    ) -> Result<Option<Login>> {
        let allows_sasl = protocol.is_none_or(SecurityProtocol::uses_sasl);
        let has_token_url =
            self.oauth.url.is_some() || allows_sasl && self.oauth.url(file).is_some();
        let wants_sasl = self.username.is_some()
            || allows_sasl && file.sasl("username").is_some()
            || protocol.is_some_and(SecurityProtocol::uses_sasl)
            || self.mechanism.is_some()
            || has_token_url
            || self.sasl;
        if !wants_sasl {
            return Ok(None);
        }
        // Before the user, which an unsupported mechanism such as GSSAPI does not have.
        let mechanism = match (self.mechanism, file.get(properties::MECHANISM)) {
            (Some(mechanism), _) => mechanism,
            (None, Some(name)) if self.oauth.url.is_none() => {
                name.parse().map_err(anyhow::Error::msg)?
            }
            _ if has_token_url => Mechanism::OAuthBearer,
            _ => Mechanism::ScramSha256,
        };
        let (name, secret, missing) = if mechanism == Mechanism::OAuthBearer {
            if let Some(path) = self.oauth.token_file(file) {
                return Ok(Some(Login {
                    mechanism,
                    username: format!("the user of {}", path.display()),
                    password: String::new(),
                    tokens: None,
                }));
            }
            (
                file.setting(properties::CLIENT_ID),
                file.setting(properties::CLIENT_SECRET),
                "OAUTHBEARER requires a client id; set sasl.oauthbearer.client.id",
            )
        } else {
            let missing = "SASL requires a user; set --sasl-username";
            (file.sasl("username"), file.sasl("password"), missing)
        };
        let username = self.username.clone().or(name.filter(|_| allows_sasl));
        let username = username.context(missing)?;
        Ok(Some(Login {
            mechanism,
            password: password(&username, secret)?,
            username,
            tokens: None,
        }))
    }
}

#[tokio::test]
async fn certificate_paths_are_not_read_literally() {
    let fs = sq_sim::OsFileSystem::inline();
    for text in [
        "ssl.ca.location=~al/a.pem",
        "ssl.ca.location=ca\nssl.certificate.location=~al/a.pem",
        "ssl.ca.location=ca\nssl.certificate.location=cert\nssl.key.location=~al/a.pem",
    ] {
        let (file, overrides) = (Properties::parse(text), Overrides::default());
        let loaded = Credentials::load(&file, &overrides, &fs, 0, |_, _| Ok(String::new()), drop);
        let message = format!("{:#}", loaded.await.unwrap_err());
        assert!(
            message.starts_with("~al/a.pem: expected the full path"),
            "{message}"
        );
    }
}
