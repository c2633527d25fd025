//! `sq man-pages`.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Command};
use sq_util::words::command_name;

/// Arguments of `sq man-pages`.
#[derive(Clone, Debug, Args)]
pub struct ManPagesArgs {
    /// Where to write them, such as /usr/local/share/man/man1.
    directory: PathBuf,
}

impl ManPagesArgs {
    /// Writes a page for `command` and for each of its subcommands.
    #[expect(clippy::disallowed_methods, reason = "clap_mangen writes real files")]
    pub fn run(self, command: Command) -> ExitCode {
        let directory = &self.directory;
        let written = fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(command.name(command_name()), directory))
            .map_err(|error| format!("can't write to {}: {error}", directory.display()));
        super::finish(b"", written)
    }
}
