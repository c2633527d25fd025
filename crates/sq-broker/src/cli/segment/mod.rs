//! `sq segment`: read-only inspection of segment files.
//!
//! While a broker runs, a write in progress may look like a torn tail.

mod batch_state;
mod dump;
mod verify;
mod walk;

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Subcommand;
use sq_sim::FileSystem;
use sq_storage::wal::segment::SegmentHeaderError;

use super::finish;

/// The subcommands of `sq segment`.
#[derive(Clone, Debug, Subcommand)]
pub enum SegmentCommand {
    /// Print a segment's header, frames and checksum results.
    Dump {
        /// Segment file.
        file: PathBuf,
    },
    /// Check all segments under a directory for damage and missing records.
    Verify {
        /// Data, topic or partition directory.
        dir: PathBuf,
    },
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// A file or directory could not be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is not a segment.
    #[error("{}: {source}", path.display())]
    NoSegment {
        /// The path.
        path: PathBuf,
        /// The header error.
        source: SegmentHeaderError,
    },
    /// The directory contains no segments.
    #[error("no segments found under {}", path.display())]
    NothingThere {
        /// The path.
        path: PathBuf,
    },
    /// Damage was found, and has been reported.
    #[error("{count} problems")]
    Damage {
        /// The number of problems.
        count: usize,
    },
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl SegmentCommand {
    /// Runs the command, printing to standard output and standard error.
    pub async fn run<F: FileSystem>(self, fs: Arc<F>) -> ExitCode {
        let mut out = BufWriter::new(io::stdout());
        let result = self.execute(&*fs, &mut out).await;
        let result = result.and_then(|()| Ok(out.flush()?));
        match result {
            // A reader that has read enough (`| head`) is no failure.
            Err(SegmentError::Output(e)) if e.kind() == io::ErrorKind::BrokenPipe => {
                ExitCode::SUCCESS
            }
            result => {
                let _ = out.flush();
                finish(&[], result)
            }
        }
    }

    /// Runs the command, writing to `out`.
    ///
    /// # Errors
    /// [`SegmentError::Damage`] after all problems are reported, or the error that stopped the command.
    pub async fn execute<F: FileSystem>(
        self,
        fs: &F,
        out: &mut impl Write,
    ) -> Result<(), SegmentError> {
        match self {
            Self::Dump { file } => dump::dump(fs, &file, out).await,
            Self::Verify { dir } => verify::verify(fs, &dir, out).await,
        }
    }
}
