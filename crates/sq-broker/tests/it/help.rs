//! Reads the commands and their flags from the help that the parser prints.

use std::process::Command;

use crate::support::child::RunToExit;

/// An argument or option, and its description.
type Row = (String, String);

#[derive(Default)]
pub(crate) struct Help {
    pub(crate) path: String,
    usages: Vec<String>,
    subcommands: Vec<String>,
    pub(crate) rows: Vec<Row>,
}

impl Help {
    fn of(path: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        // The help shows the values of variables.
        command.env_clear().args(path.split_whitespace()).arg("-h");
        let text = String::from_utf8(command.run_to_exit().stdout).unwrap();
        // In a section with a long flag, each description has a line of its own.
        let text = text.replace("\n          ", "  ");
        let mut help = Self {
            path: path.to_owned(),
            ..Self::default()
        };
        for (heading, body) in text.split("\n\n").filter_map(|part| part.split_once(':')) {
            let lines = body.trim().lines().map(str::trim);
            let rows = lines
                .clone()
                .map(|line| line.split_once("  ").unwrap_or((line, "")));
            if heading == "Usage" {
                help.usages.extend(lines.map(str::to_owned));
            } else if heading == "Commands" {
                let names = rows.map(|(name, _)| name).filter(|name| *name != "help");
                help.subcommands.extend(names.map(str::to_owned));
            } else if body.starts_with('\n') {
                let rows = rows.filter(|(name, _)| *name != "-h, --help");
                help.rows
                    .extend(rows.map(|(name, text)| (name.to_owned(), text.trim().to_owned())));
            }
        }
        help.usages.retain(|usage| !usage.ends_with("<COMMAND>"));
        help
    }

    /// Every command at or below `path` that runs without a subcommand.
    pub(crate) fn collect(path: &str, all: &mut Vec<Self>) {
        let mut help = Self::of(path);
        let subcommands = std::mem::take(&mut help.subcommands);
        all.extend((!help.usages.is_empty()).then_some(help));
        for name in subcommands {
            Self::collect(format!("{path} {name}").trim(), all);
        }
    }
}
