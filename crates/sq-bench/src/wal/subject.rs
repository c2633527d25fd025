//! The common interface and load generator for the compared logs.

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use sq_storage::log::LogConfig;

use crate::stats::{Latencies, Summary, per_second};
use crate::time::now;

/// Records per batch.
pub(super) const BATCH_RECORDS: usize = 100;

/// Unmeasured warm-up operations.
const WARM_UP: usize = 50;

/// The size of prewritten files: more than a run appends.
pub(super) const FILLED_BYTES: u64 = 384 << 20;

/// The state of a log's files when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Files {
    /// Newly allocated files.
    New,
    /// Previously written files, as in a long-running log.
    Written,
}

impl Files {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::New => "new files",
            Self::Written => "recycled files",
        }
    }
}

/// A log that many threads append to, each append durable when it returns.
pub(super) trait DurableLog: Sync {
    /// Appends one record for one of the callers.
    fn append(&self, caller: usize, record: &[u8]) -> Result<()>;

    /// Appends records with one sync. Any copy counts toward the measured time.
    fn append_all(&self, caller: usize, records: &[Bytes]) -> Result<()>;
}

/// A kind of log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Subject {
    Okaywal,
    RaftEngine,
    Sq,
}

impl Subject {
    pub(super) const ALL: [Self; 3] = [Self::Okaywal, Self::RaftEngine, Self::Sq];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Okaywal => "okaywal",
            Self::RaftEngine => "raft-engine",
            Self::Sq => "sq",
        }
    }

    /// Opens a log in an empty directory.
    pub(super) fn begin(self, dir: &Path, files: Files) -> Result<Box<dyn DurableLog>> {
        if files == Files::New {
            return self.open(dir);
        }
        let log: Box<dyn DurableLog> = match self {
            Self::Okaywal => Box::new(super::okaywal::Okaywal::filled(dir)?),
            Self::RaftEngine => Box::new(super::raft_engine::RaftEngine::filled(dir)?),
            Self::Sq => Box::new(super::turning::Turning::written_again(
                dir,
                LogConfig::default(),
            )?),
        };
        // Flush the zeros so that their write-back does not disturb the measurement.
        let dir = rustix::fs::open(dir, OFlags::RDONLY, Mode::empty())?;
        rustix::fs::syncfs(&dir)?;
        Ok(log)
    }

    /// Opens a new or existing log, which retains everything written, up to 2 GiB.
    pub(super) fn open(self, dir: &Path) -> Result<Box<dyn DurableLog>> {
        Ok(match self {
            Self::Okaywal => Box::new(super::okaywal::Okaywal::open(dir)?),
            Self::RaftEngine => Box::new(super::raft_engine::RaftEngine::open(dir)?),
            Self::Sq => Box::new(super::sq::Sq::open(dir)?),
        })
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    /// Records or bytes, depending on the job.
    pub(super) per_second: f64,
    pub(super) latency: Summary,
}

/// Repeats `operation` on one thread for `time`.
pub(super) fn repeat(
    time: Duration,
    mut operation: impl FnMut() -> Result<()>,
) -> Result<Measured> {
    for _ in 0..WARM_UP {
        operation()?;
    }
    let mut latencies = Latencies::new()?;
    let begun = now();
    let mut last = begun;
    let mut count = 0;
    while last.duration_since(begun) < time {
        operation()?;
        let done = now();
        latencies.record(done.duration_since(last));
        last = done;
        count += 1;
    }
    Ok(Measured {
        per_second: per_second(count, last.duration_since(begun)),
        latency: latencies.summary(),
    })
}

/// Appends `record` from `callers` threads for `time`. Returns total records per second.
pub(super) fn callers(
    log: &dyn DurableLog,
    callers: usize,
    record: &[u8],
    time: Duration,
) -> Result<f64> {
    let begun = now();
    let counts = thread::scope(|scope| {
        let spawn = |caller| {
            thread::Builder::new()
                .name(format!("caller-{caller}"))
                .spawn_scoped(scope, move || -> Result<u64> {
                    let mut count = 0;
                    // On a busy machine, the time may be over before a thread starts.
                    while count == 0 || now().duration_since(begun) < time {
                        log.append(caller, record)?;
                        count += 1;
                    }
                    Ok(count)
                })
        };
        let threads: Vec<_> = (0..callers).map(spawn).collect::<Result<_, _>>()?;
        let join = |thread: thread::ScopedJoinHandle<'_, Result<u64>>| {
            thread.join().ok().context("a caller panicked")?
        };
        threads.into_iter().map(join).sum::<Result<u64>>()
    })?;
    Ok(per_second(counts, now().duration_since(begun)))
}
