//! The TLS and SASL options of the client commands.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use sq_config::{HostPort, SecurityProtocol, TlsFiles};
use sq_security::Mechanism;
use sq_security::tls::{Connector, PemFiles};
use sq_sim::{Clock, OsFileSystem, SystemClock};

use super::properties::Properties;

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
    /// CA certificates to trust (PEM) [default: the system's].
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
    /// Reads the files. Also returns the first of `bootstrap.servers`, if the properties set it.
    pub(super) async fn load(&self) -> Result<(Credentials, Option<HostPort>)> {
        const PROTOCOL: &str = "security.protocol";
        let text = self.command_config.as_deref().map(read_text).transpose()?;
        let file = Properties::parse(&text.unwrap_or_default());
        let protocol = file
            .get(&[PROTOCOL])
            .map(|name| SecurityProtocol::parse(PROTOCOL, name));
        let protocol = protocol.transpose()?;
        let credentials = Credentials {
            tls: self.connector(&file, protocol).await?,
            sasl: self.login(&file, protocol)?,
        };
        let servers = file.get(&["bootstrap.servers"]);
        let first = servers.and_then(|list| list.split(',').next()?.rsplit("://").next());
        Ok((credentials, first.map(str::parse).transpose()?))
    }

    async fn connector(
        &self,
        file: &Properties,
        protocol: Option<SecurityProtocol>,
    ) -> Result<Option<Connector>> {
        let path = |flag: &Option<PathBuf>, keys: &[&str]| {
            let in_file = file
                .get(keys)
                .filter(|_| protocol.is_none_or(SecurityProtocol::uses_tls));
            flag.clone().or(in_file.map(PathBuf::from))
        };
        let mut files = TlsFiles::default();
        files.ca_file = path(
            &self.tls_ca,
            &["ssl.ca.location", "ssl.truststore.location"],
        );
        files.cert_file = path(
            &self.tls_cert,
            &["ssl.certificate.location", "ssl.keystore.location"],
        );
        files.key_file = path(&self.tls_key, &["ssl.key.location"]);
        if !(self.tls || files.is_set() || protocol.is_some_and(SecurityProtocol::uses_tls)) {
            return Ok(None);
        }
        ensure!(
            files.cert_file.is_some() || files.key_file.is_none(),
            "--tls-key requires --tls-cert"
        );
        let ca_file = files.ca_file.or_else(system_ca_bundle);
        files.ca_file = Some(ca_file.context("this system has no CA bundle; set --tls-ca")?);
        let pem = PemFiles::read(&OsFileSystem::inline(), &files).await?;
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
        let Some(username) = self.sasl_username.clone().or(in_file) else {
            let wants_sasl = protocol.is_some_and(SecurityProtocol::uses_sasl)
                || self.sasl_mechanism.is_some()
                || self.sasl_password_file.is_some();
            ensure!(!wants_sasl, "SASL requires a user; set --sasl-username");
            return Ok(None);
        };
        let mechanism = match (
            self.sasl_mechanism,
            file.get(&["sasl.mechanism", "sasl.mechanisms"]),
        ) {
            (Some(mechanism), _) => mechanism,
            (None, Some(name)) => name.parse().map_err(anyhow::Error::msg)?,
            (None, None) => Mechanism::ScramSha256,
        };
        let password = self.password(file, &username)?;
        Ok(Some(Login {
            mechanism,
            username,
            password,
        }))
    }

    fn password(&self, file: &Properties, username: &str) -> Result<String> {
        if let Some(path) = &self.sasl_password_file {
            return Ok(read_text(path)?.trim_end_matches(['\r', '\n']).to_owned());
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
fn read_text(path: &Path) -> Result<String> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| {
            file.take(MAX_FILE_BYTES as u64 + 1)
                .read_to_string(&mut text)
        })
        .with_context(|| path.display().to_string())?;
    ensure!(
        text.len() <= MAX_FILE_BYTES,
        "{} is larger than {MAX_FILE_BYTES} bytes",
        path.display()
    );
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}
