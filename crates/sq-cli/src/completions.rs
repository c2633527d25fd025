//! `sq completions`.

use std::process::ExitCode;

use clap::{Args, Command};
use clap_complete::Shell;
use sq_util::words::command_name;

/// Arguments of `sq completions`.
#[derive(Clone, Debug, Args)]
#[command(after_help = format!("Example: source <({} completions bash)", command_name()))]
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
        // Its script for Bash matches no subcommand if the program's name has a hyphen.
        let name = match self.shell {
            Shell::Bash => command_name().replace('-', "_"),
            _ => command_name().to_owned(),
        };
        clap_complete::generate(self.shell, &mut command, &name, &mut script);
        let (generated, real) = (format!(" {name}\n"), format!(" {}\n", command_name()));
        let script = String::from_utf8_lossy(&script).replace(&generated, &real);
        super::finish::<String>(script.as_bytes(), Ok(()))
    }
}
