//! `sq config`: shows and checks the settings that `sq serve` would use. sq-cli has its other commands.
//!
//! Rules:
//! - `config check --startup` guards the systemd unit, so it fails only on what stops `sq serve`.

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use sq_cli::output::{Cell, Format, FormatFlag, Table, note};
use sq_cli::{ClientCommand, SettingsCommand, finish};
use sq_config::{Loader, variable_name};

use super::security_checks::{self, Check};
use super::{ServeArgs, resources};

/// The `sq config` commands.
#[derive(Clone, Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Clone, Debug, Subcommand)]
enum ConfigCommand {
    /// Show every setting with its value, source and environment variable.
    Show(Sources),
    /// Check the settings without starting a broker.
    Check {
        /// Fail only on what stops a broker from starting, and contact neither the bucket nor the OAuth issuer. Implied when systemd runs the command.
        #[arg(long)]
        startup: bool,
        #[command(flatten)]
        sources: Sources,
    },
    #[command(flatten)]
    Running(SettingsCommand),
}

#[derive(Clone, Debug, Args)]
struct Sources {
    /// Configuration file; the same as --config.
    #[arg(conflicts_with = "config")]
    file: Option<std::path::PathBuf>,
    #[command(flatten)]
    serve: ServeArgs,
}

impl ConfigArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let (sources, check) = match self.command {
            ConfigCommand::Show(sources) => (sources, None),
            ConfigCommand::Check { startup, sources } => (sources, Some(Check::choose(startup))),
            ConfigCommand::Running(command) => {
                return ClientCommand::Settings(command, self.format).run().await;
            }
        };
        let mut out = String::new();
        let result = sources
            .examine_boxed(check, self.format.get(), &mut out)
            .await;
        finish(out.as_bytes(), result)
    }
}

impl Sources {
    /// Compiled in this crate, so that the binary does not compile it alone and last.
    #[cfg_attr(fuzzing, inline)]
    fn examine_boxed(
        self,
        check: Option<Check>,
        format: Format,
        out: &mut String,
    ) -> futures_util::future::BoxFuture<'_, Result<()>> {
        Box::pin(self.examine(check, format, out))
    }

    async fn examine(self, check: Option<Check>, format: Format, out: &mut String) -> Result<()> {
        let mut serve = self.serve;
        serve.config = self.file.or(serve.config);
        let loader = serve.clone().load()?;
        report_sources(&serve, &loader, format);
        // Settings that conflict are still shown, since their sources explain the conflict.
        let mut checked = serve
            .validate(&loader.settings)
            .map_err(anyhow::Error::from);
        if let (Ok(()), Some(check)) = (&checked, check) {
            resources::warn_of_excess(&loader.settings);
            checked = security_checks::dry_run(&loader.settings, check).await;
        }
        if check.is_none() {
            let mut table = Table::new(["key", "value", "source", "variable"]);
            for (key, value, source) in loader.describe() {
                let value = Cell::setting(key, serde_json::to_value(value)?);
                table.row([key.into(), value, source.into(), variable_name(key).into()]);
            }
            *out = table.render(format);
        } else if checked.is_ok() {
            out.push_str(match format {
                Format::Json => "{\"valid\":true}\n",
                _ => "the configuration is valid\n",
            });
        }
        checked
    }
}

/// Says what was read, on standard error. A script that names a file or passes flags knows that already.
fn report_sources(serve: &ServeArgs, loader: &Loader, format: Format) {
    let keys_from = |wanted| {
        let settings = loader.describe();
        settings.filter_map(move |(key, _, source)| (source == wanted).then_some(key))
    };
    let has_flags = keys_from("flag").next().is_some();
    let hint = serve.unread_file_hint();
    if format != Format::Terminal && hint.is_none() && (serve.config.is_some() || has_flags) {
        return;
    }
    let mut sources = vec!["the defaults".to_owned()];
    sources.extend(serve.config.iter().map(|path| path.display().to_string()));
    sources.extend(keys_from("environment").map(variable_name));
    sources.extend(has_flags.then(|| "the flags".to_owned()));
    let sources = sources.join(", ");
    match serve.config {
        Some(_) => note(format_args!("read {sources}")),
        None => note(format_args!(
            "no configuration file was given; read only {sources}"
        )),
    }
    if let Some(hint) = hint {
        note(hint);
    }
}
