//! I/O errors with their operation and path.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// The inner error of the `io::Error`s that both file systems return. The outer error keeps the original
/// kind.
#[derive(Debug)]
pub struct PathError {
    /// The operation, such as `write`.
    pub operation: &'static str,
    /// The path that was given, or the one the handle was opened with.
    pub path: PathBuf,
    /// The operating system's error.
    pub source: io::Error,
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}: {}",
            self.operation,
            self.path.display(),
            self.source
        )
    }
}

impl std::error::Error for PathError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Adds the operation and path to an error, keeping its kind.
pub(crate) fn name_path(operation: &'static str, path: &Path, source: io::Error) -> io::Error {
    let kind = source.kind();
    io::Error::new(
        kind,
        PathError {
            operation,
            path: path.to_owned(),
            source,
        },
    )
}

/// Returns the OS error number. Unlike `io::Error::raw_os_error`, it looks inside a [`PathError`].
pub fn os_error_number(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| {
        let inner = error.get_ref()?.downcast_ref::<PathError>()?;
        inner.source.raw_os_error()
    })
}

/// Whether the process (EMFILE) or system (ENFILE) open file limit was reached.
pub fn is_out_of_handles(error: &io::Error) -> bool {
    let number = os_error_number(error);
    [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE]
        .iter()
        .any(|errno| number == Some(errno.raw_os_error()))
}
