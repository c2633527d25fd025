//! Starts the process's log, and changes its filter while a broker runs.

use std::io::{self, IsTerminal as _};
use std::sync::{Arc, OnceLock};

use sq_config::LogLevel;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use super::{LogFormat, LogLines};

/// The environment variable that holds the log filter.
const VARIABLE: &str = "SQ_LOG";

type Reload = Box<dyn Fn(EnvFilter) + Send + Sync>;

/// Unset in a program that has a log of its own.
static RELOAD: OnceLock<Reload> = OnceLock::new();

fn filter(level: Option<&LogLevel>) -> Result<EnvFilter, ParseError> {
    let asked = match level {
        // A level that is set at run time must not hide the record of who set it.
        Some(level) => format!("{level},sq_broker::audit=info"),
        None => std::env::var(VARIABLE).unwrap_or_else(|_| "info".to_owned()),
    };
    // openraft logs every failed heartbeat as an error. A later directive overrides this one.
    // Only a directive that names the audit log hides it.
    EnvFilter::try_new(format!("openraft=off,sq_broker::audit=info,{asked}"))
}

/// Sends the process's events to `log`.
///
/// # Errors
/// `SQ_LOG` is invalid.
pub fn start_logging(log: &Arc<LogLines>) -> Result<(), String> {
    let filter = filter(None).map_err(|error| format!("{VARIABLE}: {error}"))?;
    let logger = tracing_subscriber::fmt().with_writer(Arc::clone(log));
    let reload: Reload = if log.format() == LogFormat::Json {
        let logger = logger
            .json()
            .with_env_filter(filter)
            .with_filter_reloading();
        let handle = logger.reload_handle();
        logger.init();
        Box::new(move |filter| drop(handle.reload(filter)))
    } else {
        let logger = logger.with_ansi(io::stderr().is_terminal());
        let logger = logger.with_env_filter(filter).with_filter_reloading();
        let handle = logger.reload_handle();
        logger.init();
        Box::new(move |filter| drop(handle.reload(filter)))
    };
    let _ = RELOAD.set(reload);
    Ok(())
}

/// `None` returns to `SQ_LOG`.
pub(super) fn set_level(level: Option<&LogLevel>) {
    if let (Some(reload), Ok(filter)) = (RELOAD.get(), filter(level)) {
        reload(filter);
    }
}
