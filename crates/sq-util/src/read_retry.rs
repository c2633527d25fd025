//! Which failed reads of a start are repeated, and when.

use std::io::{self, ErrorKind};
use std::time::Duration;

const EIO: i32 = 5;

/// The pauses before each retry. They outlast a disk error of about eight seconds.
pub fn pauses() -> impl Iterator<Item = Duration> {
    [0, 250, 500, 1000, 2000, 4000]
        .into_iter()
        .map(Duration::from_millis)
}

/// Whether the same read may succeed without an operator.
pub fn may_pass(error: &io::Error) -> bool {
    sq_sim::os_error_number(error) == Some(EIO)
        || matches!(
            error.kind(),
            ErrorKind::Interrupted
                | ErrorKind::OutOfMemory
                | ErrorKind::StaleNetworkFileHandle
                | ErrorKind::TimedOut
        )
}

/// Retries a read that bypasses [`sq_sim::FileSystem`]. It blocks the thread during the pauses.
///
/// # Errors
/// The last error of `read`.
#[expect(
    clippy::disallowed_methods,
    reason = "the simulation has no such reads"
)]
pub fn blocking<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for pause in pauses() {
        match read() {
            Err(error) if may_pass(&error) => std::thread::sleep(pause),
            outcome => return outcome,
        }
    }
    read()
}

#[test]
fn only_an_error_that_may_pass_is_retried() {
    for (error, is_retried) in [
        (io::Error::from_raw_os_error(EIO), true),
        (ErrorKind::NotFound.into(), false),
    ] {
        let mut first = Some(error);
        assert_eq!(
            blocking(|| first.take().map_or(Ok(()), Err)).is_ok(),
            is_retried
        );
    }
}
