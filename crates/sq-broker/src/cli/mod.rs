//! The `sq` commands. Each exits with 0, with 1 and a message, or with 2 for a usage error.

mod acl;
mod client;
mod cluster;
mod cluster_client;
mod cluster_flags;
mod completions;
mod config;
mod consume;
mod credentials;
mod demo;
mod dev;
mod flags;
mod group;
mod http_flags;
mod log_lines;
mod open_files;
mod output;
mod produce;
mod properties;
mod roll;
mod security_checks;
mod segment;
mod serve;
mod topic;
mod user;

use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;

pub use acl::AclArgs;
pub use client::{Client, ClientError};
pub use cluster::{ClusterArgs, SegmentsArgs};
pub use cluster_client::{Broker, TopicError};
pub use completions::CompletionsArgs;
pub use config::ConfigArgs;
pub use consume::ConsumeArgs;
pub use dev::DevArgs;
pub use group::{GroupCommand, ResetArgs};
pub use log_lines::{LogFormat, LogLines};
pub use output::FormatFlag;
pub use produce::ProduceArgs;
#[cfg(fuzzing)]
pub use properties::fuzz_client_properties;
pub use roll::RollCommand;
pub use segment::{SegmentCommand, SegmentError};
pub use serve::{ServeArgs, ServeError};
pub use topic::{AlterTopicArgs, TopicCommand};
pub use user::UserArgs;

/// Prints a command's output and returns its exit code.
fn finish<E: Display>(output: &[u8], result: Result<(), E>) -> ExitCode {
    let written = std::io::stdout()
        .write_all(output)
        .and_then(|()| std::io::stdout().flush());
    let lost = match written {
        // A closed pipe (`| head`) is not a failure.
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Some(format!("can't write: {error}"))
        }
        _ => None,
    };
    let failure = result.err().map(|error| error.to_string()).or(lost);
    let Some(failure) = failure else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(std::io::stderr(), "sq: {failure}");
    ExitCode::FAILURE
}

fn key_value(argument: &str) -> Result<(String, String), String> {
    match argument.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

/// The text of `sq --version`, after the program's name.
#[doc(hidden)]
pub fn long_version() -> String {
    format!(
        "{}\ndata directory version {}\nfeature level {}",
        env!("CARGO_PKG_VERSION"),
        crate::data_dir::identity::VERSION,
        sq_meta::internal::FEATURE_LEVEL,
    )
}
