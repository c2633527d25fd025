//! The TLS and SASL settings of a client, from its properties and the caller's overrides.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use sq_config::{HostPort, SecurityProtocol};
use sq_security::Mechanism;
use sq_security::tls::{Connector, Material, Source, WeakConnector, system_ca_bundle};
use sq_sim::FileSystem;

use crate::oauth::{Bearer, OAuthOverrides};
use crate::properties::{self, Properties, Provided, expand};

const NO_HOST_CHECK: &str = "ssl.endpoint.identification.algorithm turns off the host name check, so anyone with a \
    certificate from a trusted CA can pose as a broker";
const NO_KEY: &str = "the key store has no private key, so no client certificate is sent";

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
    /// How the TLS settings protect less than they might.
    pub warnings: Vec<&'static str>,
    pub provided: Provided,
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
        fs: &dyn FileSystem,
        now_ms: u64,
        password: impl FnOnce(&str, Option<String>) -> Result<String>,
        warn: impl FnMut(String),
    ) -> Result<Self> {
        let loaded = Self::load_quoting(file, overrides, fs, now_ms, password, warn).await;
        loaded.map_err(|error| file.hide_in(&error))
    }

    async fn load_quoting(
        file: &Properties,
        overrides: &Overrides,
        fs: &dyn FileSystem,
        now_ms: u64,
        password: impl FnOnce(&str, Option<String>) -> Result<String>,
        mut warn: impl FnMut(String),
    ) -> Result<Self> {
        let protocol = file
            .get(properties::PROTOCOL)
            .map(|name| SecurityProtocol::parse("security.protocol", name));
        let protocol = file.unquoted(
            properties::PROTOCOL,
            protocol.transpose().map_err(Into::into),
        )?;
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
        let mut warnings = Vec::new();
        if let Some(tls) = &tls {
            let has_store =
                overrides.cert.is_some() || uses_tls && file.get(properties::CERTIFICATE).is_some();
            warnings.extend((uses_tls && file.skips_host_check()).then_some(NO_HOST_CHECK));
            warnings.extend((has_store && !tls.has_key()).then_some(NO_KEY));
        }
        warnings.iter().copied().map(str::to_owned).for_each(warn);
        Ok(Self {
            tls,
            sasl,
            warnings,
            provided: file.provided(),
        })
    }

    /// Those for the brokers and for the token URL.
    pub fn connectors(&self) -> Vec<WeakConnector> {
        let for_tokens = self
            .sasl
            .as_ref()
            .and_then(|login| login.tokens.as_ref()?.connector());
        self.tls
            .iter()
            .chain(for_tokens)
            .map(Connector::downgrade)
            .collect()
    }

    /// The valid addresses of `bootstrap.servers`. As in Java, a `NAME://` prefix selects no protocol.
    pub fn servers(
        &self,
        file: &Properties,
        mut warn: impl FnMut(String),
    ) -> Result<Vec<HostPort>> {
        let mut addresses = Vec::new();
        for entry in properties::split_addresses(file.get(properties::SERVERS).unwrap_or_default())
        {
            let (prefix, address) = entry.split_once("://").unwrap_or(("", entry));
            if let Ok(protocol) = SecurityProtocol::parse("bootstrap.servers", prefix)
                && (protocol.uses_tls() && self.tls.is_none()
                    || protocol.uses_sasl() && self.sasl.is_none())
            {
                warn(format!(
                    "ignoring {prefix}:// in bootstrap.servers: set security.protocol instead"
                ));
            }
            match file.unquoted(
                properties::SERVERS,
                address.parse::<HostPort>().map_err(Into::into),
            ) {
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
        fs: &dyn FileSystem,
        now_ms: u64,
    ) -> Result<Option<Connector>> {
        let allows_tls = protocol.is_none_or(SecurityProtocol::uses_tls);
        let source = |flag: &Option<PathBuf>, keys, passwords| {
            let source = flag
                .clone()
                .map(Source::file)
                .or(file.source(keys).filter(|_| allows_tls))?;
            Some(Source {
                passwords: file.passwords(passwords),
                ..source
            })
        };
        let ca = source(&self.ca, properties::CA, properties::CA_PASSWORDS);
        let cert = source(
            &self.cert,
            properties::CERTIFICATE,
            properties::KEY_PASSWORDS,
        );
        let key = source(&self.key, properties::KEY, properties::KEY_PASSWORDS);
        let has_files = ca.is_some() || cert.is_some() || key.is_some();
        if !(self.tls || has_files || protocol.is_some_and(SecurityProtocol::uses_tls)) {
            return Ok(None);
        }
        ensure!(
            cert.is_some() || key.is_none(),
            "a private key requires its certificate; set --tls-cert"
        );
        // librdkafka's word for the system's CAs.
        let is_probe = |path: &Path| path == Path::new("probe") && !path.exists();
        let ca = ca
            .filter(|ca| !is_probe(&ca.path))
            .or_else(|| system_ca_bundle().map(Source::file))
            .context("this system has no CA bundle; set --tls-ca")?;
        let (cert, key, ca) = (expand(cert)?, expand(key)?, expand(Some(ca))?);
        let material = Material::read_sources(fs, cert, key, ca).await?;
        Ok(Some(if allows_tls && file.skips_host_check() {
            Connector::without_host_check(&material, now_ms)?
        } else {
            Connector::new(&material, now_ms)?
        }))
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
            (None, Some(name)) if self.oauth.url.is_none() => file.unquoted(
                properties::MECHANISM,
                name.parse().map_err(anyhow::Error::msg),
            )?,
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
        let (file, overrides) = (Properties::parse(text).unwrap(), Overrides::default());
        let loaded = Credentials::load(&file, &overrides, &fs, 0, |_, _| Ok(String::new()), drop);
        let message = format!("{:#}", loaded.await.unwrap_err());
        assert!(
            message.starts_with("~al/a.pem: expected the full path"),
            "{message}"
        );
    }
}
