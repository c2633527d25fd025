//! The TLS and SASL options of the client commands.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use sq_config::{HostPort, SecurityProtocol};
use sq_security::Mechanism;
use sq_security::tls::{Connector, PemFiles, PemSource};
use sq_sim::{Clock, OsFileSystem, SystemClock};
use sq_util::text;

use super::bootstrap;
use super::output::note;
use super::properties::{self, Properties};

const PASSWORD_VARIABLE: &str = "SQ_CLIENT_SASL_PASSWORD";
const MAX_FILE_BYTES: usize = 1 << 20;
const HEADING: &str = "Security";

/// The system's CA bundle on Debian, Red Hat, SUSE, and macOS or Alpine.
const CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

#[derive(Clone, Debug, Args)]
pub(super) struct SecurityFlags {
    /// Connect with TLS. Implied by the other --tls flags.
    #[arg(long, env = "SQ_CLIENT_TLS", value_parser = BoolishValueParser::new(), help_heading = HEADING)]
    tls: bool,
    /// CA certificates to trust: a PEM file, or a directory of them [default: the system's].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_CA", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// Client certificate for mutual TLS (PEM).
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_CERT", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// Its private key (PEM) [default: the certificate file].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_TLS_KEY", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
    /// Log in with SASL as this user.
    #[arg(long, value_name = "NAME", env = "SQ_CLIENT_SASL_USERNAME", help_heading = HEADING)]
    sasl_username: Option<String>,
    /// File with the password [default: `SQ_CLIENT_SASL_PASSWORD`, or a prompt].
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_SASL_PASSWORD_FILE", help_heading = HEADING)]
    sasl_password_file: Option<PathBuf>,
    /// PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512 [default: SCRAM-SHA-256].
    #[arg(long, value_name = "NAME", env = "SQ_CLIENT_SASL_MECHANISM", help_heading = HEADING)]
    sasl_mechanism: Option<Mechanism>,
    /// Java or librdkafka client properties. Flags and variables override them.
    #[arg(long, value_name = "FILE", env = "SQ_CLIENT_CONFIG", help_heading = HEADING)]
    command_config: Option<PathBuf>,
}

/// How to secure a connection. The default is anonymous plaintext.
#[derive(Debug, Default)]
pub(super) struct Credentials {
    pub(super) tls: Option<Connector>,
    pub(super) sasl: Option<Login>,
}

#[derive(Clone)]
pub(super) struct Login {
    pub(super) mechanism: Mechanism,
    pub(super) username: String,
    pub(super) password: String,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

impl SecurityFlags {
    /// Reads the files. Fills `addresses` from `bootstrap.servers` if it is empty.
    pub(super) async fn load(&self, addresses: &mut Vec<HostPort>) -> Result<Credentials> {
        let file = match &self.command_config {
            Some(path) => {
                Properties::decode(&read(path)?).with_context(|| path.display().to_string())?
            }
            None => Properties::parse(""),
        };
        let protocol = file
            .get(properties::PROTOCOL)
            .map(|name| SecurityProtocol::parse("security.protocol", name));
        let protocol = protocol.transpose()?;
        let credentials = Credentials {
            tls: self.connector(&file, protocol).await?,
            sasl: self.login(&file, protocol)?,
        };
        let uses_tls = credentials.tls.is_some() && protocol.is_none_or(SecurityProtocol::uses_tls);
        for (key, reason) in file.unused(uses_tls, credentials.sasl.is_some()) {
            note(format_args!("ignoring {}: {reason}", key.escape_debug()));
        }
        if addresses.is_empty()
            && let Some(list) = file.get(properties::SERVERS)
        {
            *addresses = servers(list, &credentials)?;
        }
        Ok(credentials)
    }

    async fn connector(
        &self,
        file: &Properties,
        protocol: Option<SecurityProtocol>,
    ) -> Result<Option<Connector>> {
        let source = |flag: &Option<PathBuf>, keys| {
            let in_file = file
                .pem(keys)
                .filter(|_| protocol.is_none_or(SecurityProtocol::uses_tls));
            flag.clone().map(PemSource::Path).or(in_file)
        };
        let ca = source(&self.tls_ca, properties::CA);
        let cert = source(&self.tls_cert, properties::CERTIFICATE);
        let key = source(&self.tls_key, properties::KEY);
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
        let pem = PemFiles::read_sources(&OsFileSystem::inline(), cert, key, Some(ca)).await?;
        Ok(Some(Connector::new(&pem, SystemClock.wall_ms())?))
    }

    fn login(
        &self,
        file: &Properties,
        protocol: Option<SecurityProtocol>,
    ) -> Result<Option<Login>> {
        let in_file = file
            .sasl("username")
            .filter(|_| protocol.is_none_or(SecurityProtocol::uses_sasl));
        let username = self.sasl_username.clone().or(in_file);
        let wants_sasl = username.is_some()
            || protocol.is_some_and(SecurityProtocol::uses_sasl)
            || self.sasl_mechanism.is_some()
            || self.sasl_password_file.is_some();
        if !wants_sasl {
            return Ok(None);
        }
        // Before the user, which an unsupported mechanism such as GSSAPI does not have.
        let mechanism = match (self.sasl_mechanism, file.get(properties::MECHANISM)) {
            (Some(mechanism), _) => mechanism,
            (None, Some(name)) => name.parse().map_err(anyhow::Error::msg)?,
            (None, None) => Mechanism::ScramSha256,
        };
        let username = username.context("SASL requires a user; set --sasl-username")?;
        let password = self.password(file, &username)?;
        Ok(Some(Login {
            mechanism,
            username,
            password,
        }))
    }

    fn password(&self, file: &Properties, username: &str) -> Result<String> {
        if let Some(path) = &self.sasl_password_file {
            let text = text::decode(&read(path)?).with_context(|| path.display().to_string())?;
            return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
        }
        match std::env::var(PASSWORD_VARIABLE)
            .ok()
            .or(file.sasl("password"))
        {
            Some(password) => Ok(password),
            None if std::io::stderr().is_terminal() => Ok(rpassword::prompt_password(format!(
                "Password for {username}: "
            ))?),
            None => bail!("no password; set --sasl-password-file or {PASSWORD_VARIABLE}"),
        }
    }
}

/// The valid addresses of `bootstrap.servers`. As in Java, a `NAME://` prefix selects no protocol.
fn servers(list: &str, credentials: &Credentials) -> Result<Vec<HostPort>> {
    let mut addresses = Vec::new();
    for entry in bootstrap::entries(list) {
        let (prefix, address) = entry.split_once("://").unwrap_or(("", entry));
        if let Ok(protocol) = SecurityProtocol::parse("bootstrap.servers", prefix)
            && (protocol.uses_tls() && credentials.tls.is_none()
                || protocol.uses_sasl() && credentials.sasl.is_none())
        {
            note(format_args!(
                "ignoring {prefix}:// in bootstrap.servers: set security.protocol instead"
            ));
        }
        match address.parse() {
            Ok(address) => addresses.push(address),
            Err(error) => note(format_args!(
                "ignoring an entry of bootstrap.servers: {error}"
            )),
        }
    }
    ensure!(
        !addresses.is_empty(),
        "bootstrap.servers has no valid address"
    );
    Ok(addresses)
}

fn system_ca_bundle() -> Option<PathBuf> {
    let configured = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    configured.or_else(|| {
        CA_BUNDLES
            .iter()
            .map(PathBuf::from)
            .find(|path| path.exists())
    })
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
