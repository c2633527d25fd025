//! The `sq` commands that act as Kafka clients, and the output formats of all commands.
//!
//! Rules:
//! - Print through `finish`, `note` or `terminal::write`, which escape what clients have chosen for a terminal. Checked by
//!   `control_bytes_are_escaped_and_json_keeps_its_meaning`.
//! - Print a message that may suggest a command through the command's `Context`, which adds the connection flags. Checked by
//!   `each_command_has_its_own_flags`.

mod acl;
mod admin;
mod backup;
mod bootstrap;
mod cluster;
mod cluster_client;
mod command;
mod completions;
mod config;
mod confirm;
mod consume;
mod context;
mod credentials;
mod delimiter;
pub mod demo;
mod diagnosis;
pub mod flags;
#[cfg(fuzzing)]
mod fuzz;
mod group;
mod holds;
mod log_offsets;
mod man_pages;
mod mirror;
pub mod output;
mod produce;
mod profile;
mod property_flags;
mod quota;
mod registry;
pub mod restore;
mod roll;
mod segment;
mod several;
mod suggestion;
mod terminal;
mod time;
mod topic;
mod transaction;
mod undo;
mod user;

use std::fmt::Display;
use std::io::ErrorKind;
use std::process::ExitCode;

pub use acl::AclArgs;
pub use backup::BackupArgs;
pub use cluster::{ClusterArgs, UpgradeArgs};
pub use cluster_client::{Broker, TopicError};
pub use command::ClientCommand;
pub use completions::CompletionsArgs;
pub use config::SettingsCommand;
pub use consume::ConsumeArgs;
#[cfg(fuzzing)]
pub use consume::fuzz_format;
pub use context::Context;
#[cfg(fuzzing)]
pub use fuzz::fuzz_client_properties;
pub use group::GroupCommand;
pub use man_pages::ManPagesArgs;
pub use mirror::MirrorArgs;
pub use output::FormatFlag;
pub use produce::ProduceArgs;
pub use profile::ProfileArgs;
pub use quota::QuotaArgs;
pub use roll::RollCommand;
pub use segment::{SegmentCommand, SegmentError};
pub use topic::TopicCommand;
pub use transaction::TransactionCommand;
pub use undo::UndoSinceArgs;
pub use user::UserArgs;

/// Prints a command's output and returns its exit code.
pub fn finish<E: Display>(output: &[u8], result: Result<(), E>) -> ExitCode {
    let written = terminal::write(
        std::io::stdout(),
        &sq_util::words::with_command_name(output),
    );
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
    output::note(failure);
    ExitCode::FAILURE
}

pub fn key_value(argument: &str) -> Result<(String, String), String> {
    match argument.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}
