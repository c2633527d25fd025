//! A redo journal that lets many logs share one write and one sync.
//!
//! [`Journal::wrap`] puts the journal between the **logs** and their file system. It is used while
//! many segment files take small appends.
//!
//! 1. Commit. A **commit task** makes the queued appends of all logs durable with one write and one
//!    sync. Their bytes are then held in memory, where reads find them.
//! 2. Checkpoint. A **checkpoint task** writes the held bytes to their segment files, syncs those,
//!    and frees that part of the journal.
//! 3. Recovery. After a crash, [`replay`] writes the remaining entries to their files before any
//!    log is opened.
//!
//! Invariant: a synced append is durable in the journal, in its segment file, or in both.
//!
//! Before any other change to a file, the journal *releases* it: it syncs the file and then durably
//! voids its entries. [`replay`] therefore never touches a file that was since written directly,
//! truncated, renamed or deleted.
//!
//! ```
//! use std::sync::Arc;
//! use sq_sim::{OsFileSystem, SystemClock};
//! use sq_storage::journal::{Journal, JournalConfig};
//! use sq_storage::log::Executor;
//! use sq_storage::{TopicName, WalConfig, WalWriter};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! let wal = WalConfig::new(dir.path());
//! let fs = Arc::new(Journal::default().wrap(Arc::new(OsFileSystem::blocking_pool())));
//! let executor = Executor::Runtime(tokio::runtime::Handle::current());
//! // Replays first, so open the logs afterwards.
//! let journal = fs.start(JournalConfig::new(&wal, Arc::new(SystemClock)), executor).await?;
//!
//! let mut log = WalWriter::new(fs, wal, TopicName::new("orders")?, 0).await?;
//! log.append(None, b"durable", &[], 0).await?;
//! log.close().await?;
//! journal.close().await?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod adopted;
mod ahead;
mod budget;
mod bypass;
mod cache;
mod cache_tasks;
mod checkpoint;
mod commit;
mod config;
mod dirty;
mod file;
mod flush;
pub mod format;
mod fs;
mod handle;
mod linger;
mod log;
mod missing;
mod payload;
mod pending;
mod policy;
mod queue;
mod recovery;
mod ring;
mod service;
mod store;

use std::io;
use std::sync::Arc;

#[doc(hidden)]
pub use self::bypass::{Bypass, BypassOwner};
pub use self::config::{JOURNAL_DIR, JournalConfig};
pub use self::fs::{Journal, JournaledFileSystem};
#[doc(hidden)]
pub use self::fs::{open_wal, unjournaled};
#[doc(hidden)]
pub use self::recovery::offers_loss;
pub use self::recovery::{inspect, replay};
#[doc(hidden)]
pub use self::ring::CACHE_DIR;
#[doc(hidden)]
pub use self::ring::format::Record as CacheRecord;
pub use self::service::JournalStats;
use self::service::Service;
pub use self::store::is_in_use;
use crate::log::{AppendThreads, Executor};

impl JournaledFileSystem {
    /// Runs [`replay`], then starts the journal on this file system. Call it once, with the data
    /// directory locked and before any log is opened.
    ///
    /// All I/O of the journal runs on `executor`; [`Executor::Inline`] starts threads for it.
    ///
    /// # Errors
    /// Replay failed, or the journal was started before.
    pub async fn start(
        &self,
        config: JournalConfig,
        executor: Executor,
    ) -> io::Result<RunningJournal> {
        let started = || io::Error::other("the journal was already started");
        if self.journal.service().is_some() {
            return Err(started());
        }
        replay(Arc::clone(&self.inner), &config).await?;
        let executor = match executor {
            Executor::Inline => {
                Executor::Threads(AppendThreads::start(2 * service::MAX_FLUSHES + 2)?)
            }
            executor => executor,
        };
        // The journal's own log must not go through the journal.
        let plain = Self {
            journal: Journal::default(),
            inner: Arc::clone(&self.inner),
        };
        let scheduler = self.schedulers().map(|all| Arc::clone(all.journal()));
        let running = RunningJournal(Service::start(plain, config, executor, scheduler));
        let service = &running.0;
        if service.config.direct_files == 0 {
            service.create_store().await?;
        }
        // After half a checkpoint, only a replay knows which bytes are durable.
        let checkpoints = checkpoint::run(Arc::clone(service));
        service.spawn(sq_sim::task::once(
            &*service.config.clock,
            "journal_checkpoint",
            checkpoints,
        ));
        service.start_cache();
        let installed = self.journal.0.service.set(Arc::clone(service));
        installed.map_err(|_| started())?;
        Ok(running)
    }
}

/// A started journal. Dropping it stops its tasks as a crash would.
#[derive(Debug)]
pub struct RunningJournal(Arc<Service>);

impl RunningJournal {
    /// The current counters.
    pub fn stats(&self) -> JournalStats {
        self.0.stats()
    }

    /// Creates the journal's files in the background, before a load asks for them.
    #[doc(hidden)]
    pub fn prepare(&self) {
        self.0.demand.notify_one();
    }

    /// Syncs everything journaled so far to its segment files, and frees that part of the journal.
    ///
    /// # Errors
    /// An I/O error. Nothing was freed.
    pub async fn checkpoint(&self) -> io::Result<()> {
        self.0.run(checkpoint::once(Arc::clone(&self.0))).await
    }

    /// Syncs all segment files, and deletes every copy of the appends so far.
    #[doc(hidden)]
    pub async fn erase(&self) -> io::Result<()> {
        self.0.run(checkpoint::erase(Arc::clone(&self.0))).await?;
        self.0
            .run(cache_tasks::erase(Arc::clone(&self.0), false))
            .await
    }

    /// Syncs all segment files and deletes the journal. Later writes go directly to their files.
    ///
    /// # Errors
    /// An I/O error. Nothing is lost: the journal stays for the next [`replay`].
    pub async fn close(&self) -> io::Result<()> {
        let cache = self
            .0
            .run(cache_tasks::erase(Arc::clone(&self.0), true))
            .await;
        let log = self.0.run(checkpoint::close(Arc::clone(&self.0))).await;
        log.and(cache)
    }
}

impl Drop for RunningJournal {
    fn drop(&mut self) {
        self.0.stop();
    }
}
