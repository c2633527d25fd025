//! Decides which profile a client command uses, and combines it with flags and variables.
//!
//! A profile counts at the level where it is named: `--profile` beats the variables, which beat the
//! selected profile. Its credentials go to another address only if one command line names both.

use std::io::{self, IsTerminal};

use anyhow::{Result, anyhow, bail};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use sq_client::properties::{MECHANISM, SERVERS};
use sq_config::{HostPort, Mechanism};

use super::file::{Profile, Profiles};
use crate::bootstrap::AddressList;
use crate::credentials::{PASSWORD_VARIABLE, SecurityFlags};
use crate::output::note;
use crate::registry::RegistryFlags;

pub(super) const VARIABLE: &str = "SQ_PROFILE";
const FLAG: &str = "profile";

/// Where to connect, and how.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) addresses: Vec<HostPort>,
    pub(crate) security: SecurityFlags,
    pub(crate) has_profile: bool,
    pub(crate) saved_registry: RegistryFlags,
}

/// `--profile`, and which arguments came from variables. It must be parsed before those arguments,
/// because parsing removes them from the matches.
#[derive(Clone, Debug)]
pub(crate) struct ProfileFlag {
    name: Option<String>,
    from_variables: Vec<String>,
}

impl Args for ProfileFlag {
    fn augment_args(command: Command) -> Command {
        let flag = Arg::new(FLAG).long(FLAG).value_name("NAME").env(VARIABLE);
        let help = "Connect with this profile [default: the one selected with `sq profile use`]";
        command.arg(flag.value_parser(super::name).help(help))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ProfileFlag {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(ToString::to_string);
        let is_variable = |id: &String| matches.value_source(id) == Some(ValueSource::EnvVariable);
        Ok(Self {
            name: matches.get_one(FLAG).cloned(),
            from_variables: ids.filter(is_variable).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let new = Self::from_arg_matches(matches)?;
        self.name = new.name.or(self.name.take());
        self.from_variables = new.from_variables;
        Ok(())
    }
}

impl ProfileFlag {
    pub(crate) fn is_named(&self) -> bool {
        self.name.is_some()
    }

    /// Whether the command line names a profile, which then overrides the variables.
    pub(crate) fn is_flag(&self) -> bool {
        self.is_named() && !self.is_variable(FLAG)
    }

    /// The words that lead another command to the same cluster, as the same user.
    pub(crate) fn words(&self, mut given: Connection, is_used: bool) -> Vec<String> {
        if self.is_flag() {
            self.drop_variables(&mut given);
        }
        // The variable has the value, which the words would hide.
        given
            .security
            .oauth_param
            .retain(|_| !self.is_variable("oauth_param"));
        given
            .security
            .oauth_extension
            .retain(|_| !self.is_variable("oauth_extension"));
        let mut words = Vec::new();
        if let Some(name) = self.name.clone().filter(|_| is_used) {
            words.extend(["--profile".to_owned(), name]);
        }
        if !given.addresses.is_empty() {
            let addresses: Vec<_> = given.addresses.iter().map(ToString::to_string).collect();
            words.extend(["--bootstrap".to_owned(), addresses.join(",")]);
        }
        words.extend(given.security.words());
        words
    }

    pub(crate) fn is_variable(&self, id: &str) -> bool {
        self.from_variables.iter().any(|other| other == id)
    }

    /// Adds the settings of the profile that applies, if any, to those of flags and variables.
    pub(crate) fn resolve(&self, mut given: Connection, uses_profiles: bool) -> Result<Connection> {
        given.security.properties.check()?;
        if uses_profiles && self.is_flag() {
            let dropped = self.drop_variables(&mut given).join(", ");
            if !dropped.is_empty() {
                note(format_args!("warning: --profile overrides {dropped}"));
            }
        }
        if let Some(addresses) = given.security.properties.addresses()? {
            given.addresses = addresses;
        }
        if uses_profiles {
            given = self.add_profile(given)?;
        }
        given.security.yield_to_properties();
        Ok(given)
    }

    fn add_profile(&self, mut given: Connection) -> Result<Connection> {
        let is_flag = self.is_flag();
        let rival = self.rival(&given);
        let (name, profile, addresses) = match self.load() {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(given),
            Err(error) if rival.is_some() && !self.is_named() => {
                note(format_args!("warning: using no profile: {error}"));
                return Ok(given);
            }
            Err(error) => return Err(error),
        };
        let is_same_cluster =
            !given.addresses.is_empty() && given.addresses.iter().all(|a| addresses.contains(a));
        if let Some(rival) = rival.filter(|_| !is_flag && !is_same_cluster) {
            if self.is_named() && rival.starts_with("SQ_") {
                bail!("both {VARIABLE} and {rival} name a cluster; unset one, or pass --profile");
            }
            note(format_args!(
                "warning: {rival} overrides profile {name:?}, so none of its settings is used"
            ));
            return Ok(given);
        }
        if !self.is_named() && io::stderr().is_terminal() {
            note(format_args!("using profile {name:?}"));
        }
        (given.has_profile, given.saved_registry) = (true, profile.schema_registry.clone());
        if given.addresses.is_empty() {
            given.addresses = addresses;
            given.security.addresses_from = Some(name.clone());
        }
        if given.security.command_config.is_none() {
            let has_password = !is_flag && std::env::var_os(PASSWORD_VARIABLE).is_some();
            fill(&mut given.security, profile, has_password)
                .map_err(|error| anyhow!("profile {name:?}: {error}"))?;
        } else {
            if profile.tls_cert.is_some() || profile.sasl_username.is_some() {
                note(format_args!(
                    "warning: the properties file replaces the credentials of profile {name:?}"
                ));
            }
            // The file's credentials must not travel with less protection than the profile's.
            given.security.tls |= profile.uses_tls();
            given.security.tls_ca = given.security.tls_ca.take().or(profile.tls_ca);
        }
        Ok(given)
    }

    fn load(&self) -> Result<Option<(String, Profile, Vec<HostPort>)>> {
        let all = Profiles::load()?;
        let Some(name) = self.name.as_ref().or(all.selected.as_ref()) else {
            return Ok(None);
        };
        let profile = all.resolved(name)?;
        let addresses = profile.bootstrap.parse();
        let AddressList(addresses) =
            addresses.map_err(|error| anyhow!("profile {name:?}: bootstrap: {error}"))?;
        Ok(Some((name.clone(), profile, addresses)))
    }

    /// The flag or variable that names a cluster too.
    fn rival(&self, given: &Connection) -> Option<&'static str> {
        if given.security.properties.has(SERVERS) {
            return Some("-X bootstrap.servers");
        }
        let (id, flag, variable) = if !given.addresses.is_empty() {
            ("bootstrap", "--bootstrap", "SQ_BOOTSTRAP")
        } else if given.security.command_config.is_some() {
            ("command_config", "--command-config", "SQ_CLIENT_CONFIG")
        } else {
            return None;
        };
        Some(if self.is_variable(id) { variable } else { flag })
    }

    /// They were probably set for another cluster. Returns their names.
    fn drop_variables(&self, given: &mut Connection) -> Vec<String> {
        let (flags, mut dropped) = (&mut given.security, Vec::new());
        for id in &self.from_variables {
            match id.as_str() {
                "bootstrap" => given.addresses.clear(),
                "tls" => flags.tls = false,
                "tls_ca" => flags.tls_ca = None,
                "tls_cert" => flags.tls_cert = None,
                "tls_key" => flags.tls_key = None,
                "sasl_username" => flags.sasl_username = None,
                "sasl_password_file" => flags.sasl_password_file = None,
                "sasl_mechanism" => flags.sasl_mechanism = None,
                "oauth_token_url" => flags.oauth_token_url = None,
                "oauth_scope" => flags.oauth_scope = None,
                "oauth_ca" => flags.oauth_ca = None,
                "oauth_client_auth" => flags.oauth_client_auth = None,
                "oauth_param" => flags.oauth_param.clear(),
                "oauth_extension" => flags.oauth_extension.clear(),
                "command_config" => flags.command_config = None,
                _ => continue,
            }
            dropped.push(match id.as_str() {
                "bootstrap" => "SQ_BOOTSTRAP".to_owned(),
                "command_config" => "SQ_CLIENT_CONFIG".to_owned(),
                _ => format!("SQ_CLIENT_{}", id.to_ascii_uppercase()),
            });
        }
        let owners = ["bootstrap", "command_config", "sasl_username"];
        flags.ignores_password_variable = owners.iter().any(|id| self.is_variable(id));
        if flags.ignores_password_variable && std::env::var_os(PASSWORD_VARIABLE).is_some() {
            dropped.push(PASSWORD_VARIABLE.to_owned());
        }
        dropped
    }
}

/// Takes from the profile what `flags` lacks. A key stays with its certificate, and a password with
/// its user and its token URL.
fn fill(flags: &mut SecurityFlags, profile: Profile, has_password: bool) -> Result<()> {
    flags.tls |= profile.tls;
    flags.tls_ca = flags.tls_ca.take().or(profile.tls_ca);
    if flags.tls_cert.is_none() {
        flags.tls_cert = profile.tls_cert;
        flags.tls_key = flags.tls_key.take().or(profile.tls_key);
    }
    if let (None, Some(name)) = (flags.sasl_mechanism, profile.sasl_mechanism) {
        flags.sasl_mechanism = Some(name.parse()?);
    }
    let set = flags.properties.alone();
    let token_url = set.token_url().or(flags.oauth_token_url.clone());
    if token_url.is_some() && token_url != profile.oauth_token_url {
        return Ok(());
    }
    let mechanism = set.get(MECHANISM).and_then(|name| name.parse().ok());
    if mechanism
        .or(flags.sasl_mechanism)
        .is_none_or(|m| m == Mechanism::OAuthBearer)
    {
        flags.oauth_token_url = profile.oauth_token_url;
        flags.oauth_scope = flags.oauth_scope.take().or(profile.oauth_scope);
        flags.oauth_ca = flags.oauth_ca.take().or(profile.oauth_ca);
        flags.oauth_client_auth = flags.oauth_client_auth.take().or(profile.oauth_client_auth);
        // Of two with the same name, the later counts.
        flags.oauth_param.splice(..0, profile.oauth_param);
        flags.oauth_extension.splice(..0, profile.oauth_extension);
    }
    let user = set.user().or(flags.sasl_username.clone());
    if user.is_none() || user == profile.sasl_username {
        flags.sasl_username = profile.sasl_username;
        if flags.sasl_password_file.is_none() && !has_password {
            flags.sasl_password_file = profile.sasl_password_file;
            flags.saved_password = profile.sasl_password;
        }
    }
    Ok(())
}
