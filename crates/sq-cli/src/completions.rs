//! `sq completions`.

use std::process::ExitCode;

use clap::{Args, Command};
use clap_complete::Shell;
use sq_util::words::command_name;

/// Arguments of `sq completions`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example: source <(sq completions bash)")]
pub struct CompletionsArgs {
    /// The shell.
    #[arg(ignore_case = true)]
    shell: Shell,
}

impl CompletionsArgs {
    /// Prints the script for `command`.
    pub fn run(self, mut command: Command) -> ExitCode {
        // The generator panics on a write error, such as a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, command_name(), &mut script);
        super::finish::<String>(&script, Ok(()))
    }
}
