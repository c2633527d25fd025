//! `sq profile create`. It reads no variables, so that a profile holds only what was typed.

use std::io::{self, IsTerminal, Read};
use std::path::{self, Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use sq_security::Mechanism;

use super::file::{Profile, Profiles};
use crate::bootstrap::AddressList;
use crate::credentials::{PASSWORD_VARIABLE, Password, read_password};
use crate::output::note;
use crate::registry::RegistryFlags;

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[command(mut_args(|arg| arg.env(None)))]
pub(super) struct CreateArgs {
    /// Profile name: letters, digits, dots, hyphens and underscores.
    #[arg(value_parser = super::name)]
    pub(super) name: String,
    /// Address of any broker, or a comma-separated list to try. A missing port is 9092.
    #[arg(short, long, value_name = "HOST[:PORT]", required = true)]
    bootstrap: Vec<AddressList>,
    /// Connect with TLS. Implied by the other --tls flags.
    #[arg(long)]
    tls: bool,
    /// CA certificates to trust: a file, a trust store or a directory [default: the system's].
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate or key store for mutual TLS.
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its private key [default: the certificate file].
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Log in with SASL as this user.
    #[arg(long, value_name = "NAME")]
    sasl_username: Option<String>,
    /// File with the password, which each command reads.
    #[arg(long, value_name = "FILE", requires = "sasl_username")]
    sasl_password_file: Option<PathBuf>,
    /// Store the password itself, unencrypted. It comes from the password file, a prompt or
    /// standard input.
    #[arg(long, requires = "sasl_username")]
    save_password: bool,
    /// PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER [default: SCRAM-SHA-256].
    #[arg(long, value_name = "NAME", requires = "sasl_username")]
    sasl_mechanism: Option<Mechanism>,
    /// Log in with a token from this URL. The user and the password are the OAuth client's id and secret.
    #[arg(long, value_name = "URL", requires = "sasl_username")]
    oauth_token_url: Option<String>,
    /// The scope to request a token for.
    #[arg(long, value_name = "SCOPE", requires = "oauth_token_url")]
    oauth_scope: Option<String>,
    /// CA certificates to trust at the token URL (PEM) [default: the system's].
    #[arg(long, value_name = "FILE", requires = "oauth_token_url")]
    oauth_ca: Option<PathBuf>,
    /// How to send the id and secret: basic, basic-urlencoded or post [default: basic].
    #[arg(long, value_name = "METHOD", requires = "oauth_token_url")]
    oauth_client_auth: Option<String>,
    /// A further form field of the token request, such as audience=NAME. Repeatable.
    #[arg(long, value_name = "NAME=VALUE", requires = "oauth_token_url")]
    oauth_param: Vec<String>,
    /// A SASL extension to send with the token. Repeatable.
    #[arg(long, value_name = "NAME=VALUE", requires = "oauth_token_url")]
    oauth_extension: Vec<String>,
    /// Replace all settings of an existing profile with this name.
    #[arg(long)]
    replace: bool,
    /// Succeed if the profile exists, and leave it as it is.
    #[arg(long, conflicts_with = "replace")]
    pub(super) if_not_exists: bool,
    #[command(flatten)]
    registry: RegistryFlags,
}

impl CreateArgs {
    pub(super) fn run(&self) -> Result<()> {
        let (name, profile) = (&self.name, self.profile()?);
        let mut is_selected = false;
        Profiles::update(|all| {
            let is_new = all.profiles.insert(name.clone(), profile).is_none();
            ensure!(
                is_new || self.replace,
                "profile {name:?} exists; pass --replace to overwrite it"
            );
            is_selected = all.selected.as_ref() == Some(name);
            Ok(())
        })?;
        if self.sasl_username.is_some() && self.sasl_password_file.is_none() && !self.save_password
        {
            note(format_args!(
                "the profile has no password, so commands read {PASSWORD_VARIABLE} or prompt for it"
            ));
        }
        if self.registry.url.iter().any(|url| url.contains('@')) {
            note(
                "warning: the login in the registry's URL is stored unencrypted; to avoid that, use \
                 --schema-registry-username and --schema-registry-password-file",
            );
        }
        if !is_selected {
            note(format_args!(
                "pass --profile {name} to a command, or select it with `sq profile use {name}`"
            ));
        }
        Ok(())
    }

    fn profile(&self) -> Result<Profile> {
        ensure!(
            self.registry.url.is_some() || self.registry.is_empty(),
            "the registry's settings need --schema-registry"
        );
        let addresses = self.bootstrap.iter().flat_map(|list| &list.0);
        let addresses: Vec<_> = addresses.map(ToString::to_string).collect();
        let mut profile = Profile {
            bootstrap: addresses.join(","),
            tls: self.tls,
            tls_ca: self.tls_ca.clone(),
            tls_cert: self.tls_cert.clone(),
            tls_key: self.tls_key.clone(),
            sasl_username: self.sasl_username.clone(),
            sasl_mechanism: self.sasl_mechanism.map(|m| m.name().to_owned()),
            sasl_password_file: self
                .sasl_password_file
                .clone()
                .filter(|_| !self.save_password),
            sasl_password: None,
            oauth_token_url: self.oauth_token_url.clone(),
            oauth_scope: self.oauth_scope.clone(),
            oauth_ca: self.oauth_ca.clone(),
            oauth_client_auth: self.oauth_client_auth.clone(),
            oauth_param: self.oauth_param.clone(),
            oauth_extension: self.oauth_extension.clone(),
            schema_registry: self.registry.clone(),
        };
        for path in profile.paths() {
            *path = lasting(path).map_err(|error| anyhow!("{}: {error}", path.display()))?;
        }
        if self.save_password {
            profile.sasl_password = Some(self.password()?);
        }
        Ok(profile)
    }

    fn password(&self) -> Result<Password> {
        let password = match &self.sasl_password_file {
            Some(path) => read_password(path).map_err(|error| anyhow!("{error:#}"))?,
            None if io::stdin().is_terminal() => rpassword::prompt_password("Password: ")?,
            None => {
                let (limit, mut bytes) = (4 * sq_security::sasl::MAX_PASSWORD_BYTES, Vec::new());
                io::stdin().take(limit as u64).read_to_end(&mut bytes)?;
                sq_security::sasl::password_from_file(&bytes)?
            }
        };
        ensure!(!password.is_empty(), "the password is empty");
        Ok(Password(password))
    }
}

/// The path for later commands in any directory. Symbolic links stay, because certificates are
/// often renewed by changing one.
fn lasting(path: &Path) -> Result<PathBuf> {
    let (kind, absolute) = (path.metadata()?.file_type(), path::absolute(path)?);
    let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc"].map(|dir| absolute.starts_with(dir));
    ensure!(
        (kind.is_file() || kind.is_dir()) && !is_descriptor.contains(&true),
        "later commands could not read it; name a file, or store a password with --save-password"
    );
    // With `..`, the path would work only while the working directory exists.
    Ok(match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) if parent.iter().any(|part| part == "..") => {
            parent.canonicalize()?.join(name)
        }
        _ => absolute,
    })
}
