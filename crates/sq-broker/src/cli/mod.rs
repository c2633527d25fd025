//! The `sq` commands. Each exits with 0, with 1 and a message, or with 2 for a usage error.

mod cluster_flags;
mod config;
mod data_checks;
mod dev;
mod dev_layout;
mod http_flags;
mod log_filter;
mod log_lines;
mod open_files;
mod owner;
mod private;
mod recover_quorum;
mod resources;
mod restore;
mod security_checks;
mod serve;

pub use config::ConfigArgs;
pub use dev::DevArgs;
pub use log_filter::start_logging;
pub use log_lines::{LogFormat, LogLines};
pub use recover_quorum::RecoverQuorumArgs;
pub use restore::RestoreArgs;
pub use serve::{ServeArgs, ServeError};

/// The text of `sq --version`, after the program's name.
pub fn long_version() -> String {
    format!(
        "{}\ndata directory version {}\nfeature level {}",
        env!("CARGO_PKG_VERSION"),
        sq_partition::data_dir::identity::VERSION,
        sq_meta::FEATURE_LEVEL,
    )
}
