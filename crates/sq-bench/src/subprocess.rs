//! A child process that reports through one line of output.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Child;

use anyhow::{Context as _, Result};

/// Killed on drop.
#[derive(Debug)]
pub(crate) struct Subprocess(pub(crate) Child);

impl Subprocess {
    /// Reads the first line of piped output, trimmed, and closes the pipe.
    pub(crate) fn first_line(&mut self) -> Result<String> {
        let stdout = self.0.stdout.take().context("stdout is not piped")?;
        let mut line = String::new();
        BufReader::new(stdout.take(1 << 10)).read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
