//! `sq segment`: read-only inspection of segment files.
//!
//! While a broker runs, a write in progress may look like a torn tail.

mod batch_state;
mod copies;
mod dump;
mod journal;
mod report;
mod verify;
mod walk;

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use sq_sim::FileSystem;
use sq_storage::wal::segment::SegmentHeaderError;

use self::journal::UsedJournal;
use crate::finish;
use crate::output::{Format, FormatFlag};

const PROGRESS: &str = "verifying {wide_bar} {bytes} of {total_bytes}, {eta} left";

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
    #[error("{}", sq_util::words::counted(count, "problem"))]
    Damage {
        /// The number of problems.
        count: usize,
    },
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl SegmentCommand {
    /// Runs the command, with output for a terminal, a pipe or `--json`. Shows progress if
    /// standard error is a terminal.
    pub async fn run(self, fs: Arc<dyn FileSystem>, format: FormatFlag) -> ExitCode {
        let progress = ProgressBar::no_length();
        if let Ok(style) = ProgressStyle::with_template(PROGRESS) {
            progress.set_style(style);
        }
        self.print(fs, format.get(), &progress).await
    }

    async fn print(
        self,
        fs: Arc<dyn FileSystem>,
        format: Format,
        progress: &ProgressBar,
    ) -> ExitCode {
        let mut out = BufWriter::new(io::stdout());
        let result = self
            .write(&*fs, Some(fs.clone()), format, progress, &mut out)
            .await;
        let result = result.and_then(|()| Ok(out.flush()?));
        match result {
            // A closed pipe (`| head`) is not a failure.
            Err(SegmentError::Output(e)) if e.kind() == io::ErrorKind::BrokenPipe => {
                ExitCode::SUCCESS
            }
            result => {
                let _ = out.flush();
                finish(&[], result)
            }
        }
    }

    /// Runs the command, writing to `out`. To include journaled records, pass the view that
    /// [`sq_storage::journal::inspect`] returns.
    ///
    /// # Errors
    /// [`SegmentError::Damage`] after all problems are reported, or the error that stopped the command.
    pub async fn execute(
        self,
        fs: &dyn FileSystem,
        out: &mut impl Write,
    ) -> Result<(), SegmentError> {
        self.write(fs, None, Format::Plain, &ProgressBar::hidden(), out)
            .await
    }

    /// Reads the journal through `journal_fs`, if given.
    async fn write(
        mut self,
        fs: &dyn FileSystem,
        journal_fs: Option<Arc<dyn FileSystem>>,
        format: Format,
        progress: &ProgressBar,
        out: &mut impl Write,
    ) -> Result<(), SegmentError> {
        let (Self::Dump { file: path } | Self::Verify { dir: path }) = &mut self;
        let journal = match journal_fs.clone() {
            Some(fs) => UsedJournal::find(fs, path).await,
            None => None,
        };
        match self {
            Self::Dump { file } => match journal {
                Some(journal) => dump::dump(&journal.view().await.0, &file, format, out).await,
                None => dump::dump(fs, &file, format, out).await,
            },
            Self::Verify { dir } => {
                verify::verify(fs, journal_fs, &dir, format, progress, out).await
            }
        }
    }
}
