//! `sq profile`: named connection settings for the client commands.

mod create;
mod file;
mod select;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use serde_json::Value;

use crate::finish;
use crate::output::{Cell, Format, FormatFlag, Table, note};
use create::CreateArgs;
use file::Profiles;
pub(crate) use select::{Connection, ProfileFlag};

/// Arguments of `sq profile`.
#[derive(Debug, Args)]
pub struct ProfileArgs {
    #[command(subcommand)]
    command: ProfileCommand,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Debug, Subcommand)]
enum ProfileCommand {
    /// Save a cluster's address and security settings under a name.
    #[command(alias = "add")]
    Create(Box<CreateArgs>),
    /// List the profiles.
    List,
    /// Show a profile's settings, without its password.
    #[command(aliases = ["print", "describe"])]
    Show {
        /// Profile name [default: the selected one].
        #[arg(env = select::VARIABLE)]
        name: Option<String>,
    },
    /// Select the profile for commands that name no cluster.
    #[command(alias = "select")]
    Use {
        /// Profile name.
        name: String,
    },
    /// Select no profile.
    Clear,
    /// Delete a profile.
    #[command(alias = "remove")]
    Delete {
        /// Profile name.
        name: String,
        /// Succeed if the profile does not exist.
        #[arg(long)]
        if_exists: bool,
    },
}

pub(crate) fn name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_valid = !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed);
    let expected = "expected letters, digits, dots, underscores and, after the first, hyphens";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}

impl ProfileArgs {
    pub fn run(&self) -> ExitCode {
        match self.command.output(self.format.get()) {
            Ok(output) => finish::<String>(output.as_bytes(), Ok(())),
            Err(error) => finish(&[], Err(error)),
        }
    }
}

impl ProfileCommand {
    fn output(&self, format: Format) -> Result<String> {
        const UNSELECTED: &str = "no profile is selected now, so commands that name no cluster use \
            127.0.0.1:9092";
        let exists = |name: &str| Profiles::load().map(|all| all.profiles.contains_key(name));
        Ok(match self {
            Self::Create(args) if args.if_not_exists && exists(&args.name)? => {
                format.exists("profile", &args.name)
            }
            Self::Create(args) => {
                args.run()?;
                format.done("saved", &args.name)
            }
            Self::List => list(&Profiles::load()?).render(format),
            Self::Show { name } => show(&Profiles::load()?, name.as_ref(), format)?,
            Self::Use { name } => {
                Profiles::update(|all| {
                    all.get(name)?;
                    all.selected = Some(name.clone());
                    Ok(())
                })?;
                for variable in [select::VARIABLE, "SQ_BOOTSTRAP", "SQ_CLIENT_CONFIG"] {
                    if std::env::var_os(variable).is_some() {
                        note(format_args!(
                            "warning: {variable} is set, and overrides the selected profile"
                        ));
                    }
                }
                format.done("selected", name)
            }
            Self::Clear => {
                Profiles::update(|all| {
                    all.selected = None;
                    Ok(())
                })?;
                note(UNSELECTED);
                format.done("cleared", "selection")
            }
            Self::Delete {
                name,
                if_exists: true,
            } if !exists(name)? => format.missing("profile", name),
            Self::Delete { name, .. } => {
                let mut was_selected = false;
                Profiles::update(|all| {
                    all.get(name)?;
                    all.profiles.remove(name);
                    was_selected = all.selected.take_if(|selected| selected == name).is_some();
                    Ok(())
                })?;
                if was_selected {
                    note(UNSELECTED);
                }
                format.done("deleted", name)
            }
        })
    }
}

fn list(all: &Profiles) -> Table<5> {
    let rows = all.profiles.iter().map(|(name, profile)| {
        [
            name.as_str().into(),
            (all.selected.as_ref() == Some(name)).into(),
            profile.bootstrap.as_str().into(),
            profile.uses_tls().into(),
            profile.sasl_username.as_deref().into(),
        ]
    });
    Table::new(["name", "selected", "bootstrap", "tls", "sasl_username"]).with_rows(rows)
}

fn show(all: &Profiles, name: Option<&String>, format: Format) -> Result<String> {
    let name = name.or(all.selected.as_ref());
    let name = name.context("no profile is selected; name one, or see `sq profile list`")?;
    let profile = all.resolved(name)?;
    let text = |path: Option<PathBuf>| Value::from(path.map(|path| path.display().to_string()));
    let mut settings: Vec<(&str, Value)> = vec![
        ("name", name.as_str().into()),
        ("selected", (all.selected.as_ref() == Some(name)).into()),
        ("file", text(Some(file::path()?))),
        ("bootstrap", profile.bootstrap.as_str().into()),
        ("tls", profile.uses_tls().into()),
        ("tls_ca", text(profile.tls_ca)),
        ("tls_cert", text(profile.tls_cert)),
        ("tls_key", text(profile.tls_key)),
        ("sasl_username", profile.sasl_username.into()),
        ("sasl_mechanism", profile.sasl_mechanism.into()),
        ("sasl_password_file", text(profile.sasl_password_file)),
        ("has_saved_password", profile.sasl_password.is_some().into()),
    ];
    if let Some(url) = profile.oauth_token_url {
        // A value may be a secret.
        let names = |pairs: &[String]| {
            let names = pairs
                .iter()
                .filter_map(|pair| Some(pair.split_once('=')?.0));
            Value::from((!pairs.is_empty()).then(|| names.collect::<Vec<_>>().join(",")))
        };
        settings.extend([
            ("oauth_token_url", sq_config::redact_url(&url).into()),
            ("oauth_scope", profile.oauth_scope.into()),
            ("oauth_ca", text(profile.oauth_ca)),
            ("oauth_client_auth", profile.oauth_client_auth.into()),
            ("oauth_param_names", names(&profile.oauth_param)),
            ("oauth_extension_names", names(&profile.oauth_extension)),
        ]);
    }
    let registry = profile.schema_registry;
    if let Some(url) = registry.url {
        settings.extend([
            ("schema_registry", sq_schema::redact_url(&url).into()),
            ("schema_registry_ca", text(registry.ca)),
            ("schema_registry_cert", text(registry.cert)),
            ("schema_registry_key", text(registry.key)),
            ("schema_registry_username", registry.username.into()),
            (
                "schema_registry_password_file",
                text(registry.password_file),
            ),
        ]);
    }
    if format == Format::Json {
        return Ok(format!("{}\n", Value::from_iter(settings)));
    }
    let rows = settings
        .into_iter()
        .map(|(key, value)| [Cell::from(key), value.into()]);
    Ok(Table::new(["setting", "value"])
        .with_rows(rows)
        .render(format))
}
