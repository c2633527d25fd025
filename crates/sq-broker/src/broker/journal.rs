//! Replays, starts and closes the broker's shared journal, and starts the I/O schedulers below it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sq_config::Settings;
use sq_partition::data_dir::layout::{self, ACCEPT_LOSS_FILE, SEGMENTS_DIR};
use sq_partition::data_dir::{DataDir, DataDirError};
use sq_partition::metadata::META_LOG_DIR;
use sq_replication::membership::has_replica_store;
use sq_replication::{JOURNAL_PROBE_FILE, PROBE_FILE};
use sq_sim::{Clock, FileLock, FileSystem, task};
use sq_storage::WalConfig;
use sq_storage::journal::{
    JOURNAL_DIR, JournalConfig, JournalStats, JournaledFileSystem, RunningJournal, is_in_use,
    offers_loss,
};
use sq_storage::log::Executor;
use sq_storage::scheduler::{DiskStats, Schedulers};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::Broker;

/// With this first pause, a replay outlasts a disk error of about eight seconds.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A replay without progress for this long is reported.
const HANG_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct BrokerJournal {
    running: RunningJournal,
    /// Keeps other brokers out of `journal.dir`.
    _lock: Option<Box<dyn FileLock>>,
}

impl Broker {
    /// The shared journal's counters.
    pub fn journal_stats(&self) -> JournalStats {
        self.journal.running.stats()
    }

    /// The counters of each disk's scheduler.
    pub(crate) fn io_stats(&self) -> Vec<DiskStats> {
        let schedulers = self.topics.fs().schedulers();
        schedulers.map_or_default(Schedulers::stats)
    }

    /// The total and the available bytes of the journal's disk, if known.
    pub(crate) async fn journal_disk_space(&self) -> Option<(u64, u64)> {
        let dir = self.settings.journal.dir.clone();
        let dir = dir.unwrap_or_else(|| self.settings.data_dir.join(JOURNAL_DIR));
        match self.topics.fs().disk_space(&dir).await {
            // `@journal` is created when it is first needed.
            Err(_) if self.settings.journal.dir.is_none() => self.topics.disk_space().await,
            space => space.ok()?,
        }
    }

    /// Deletes the journal's copies of the appends so far.
    pub(crate) async fn erase_journal(&self) -> io::Result<()> {
        self.journal.running.erase().await
    }

    pub(super) async fn close_journal(&self) {
        if let Err(error) = self.journal.running.close().await {
            tracing::error!(%error, "cannot empty the journal; nothing is lost, and the next start replays it");
        }
    }
}

/// Replays what a crash left, and starts the journal. Runs before any log opens.
/// Also returns whether the operator has given up the journal's records.
pub(super) async fn start_journal(
    settings: &Settings,
    data_dir: &DataDir,
    fs: &Arc<JournaledFileSystem>,
    wal: &WalConfig,
    clock: &Arc<dyn Clock>,
) -> Result<(BrokerJournal, bool), DataDirError> {
    let mut config = JournalConfig::new(wal, Arc::clone(clock));
    config.max_bytes = settings.journal.max_bytes;
    config.retry_pause = RETRY_PAUSE;
    // Elections and topic deletions must not wait behind a full journal.
    config.excluded = vec![META_LOG_DIR.into(), Path::new(SEGMENTS_DIR).join("catalog")];
    config.replicated.push(SEGMENTS_DIR.into());
    config.max_cached_bytes = settings.cached_bytes();
    if !settings.journal.enabled {
        // Only its cache is used.
        config.excluded = vec![PathBuf::new()];
    } else if settings.journal.always {
        config.direct_files = 0;
    }
    let failed = |error| DataDirError::Io {
        path: wal.data_dir.clone(),
        error,
    };
    let dir = (settings.journal.dir.as_deref()).filter(|_| settings.journal.enabled);
    let marker = wal.data_dir.join(JOURNAL_DIR).join(ACCEPT_LOSS_FILE);
    let _watching = watch_for_hang(Arc::clone(&config.replay_steps), clock);
    let has_records = is_in_use(&**fs, &wal.data_dir).await.map_err(failed)?;
    let is_lost = has_records && fs.open_read_only(&marker).await.is_ok();
    let mark = || task::boxed(mark_replicas(&**fs, data_dir, wal));
    // The replay skips missing replicas, which are short if they return.
    if has_records
        && lacks_replica_store(&**fs, &wal.data_dir)
            .await
            .map_err(failed)?
    {
        mark().await.map_err(failed)?;
    }
    let executor = Executor::Runtime(Handle::current());
    let lock = match config
        .recover_with(fs.clone(), dir, &executor, mark())
        .await
    {
        Ok(lock) => lock,
        Err(error) => {
            return Err(failed(Box::pin(explain(&**fs, &wal.data_dir, error)).await));
        }
    };
    fs.schedule(schedulers(&wal.data_dir, dir, clock));
    let started = Box::pin(fs.start(config, executor));
    let journal = BrokerJournal {
        running: started.await.map_err(failed)?,
        _lock: lock,
    };
    // The clients from before the crash return at once. Without a journal, each partition would sync and zero-fill its own file.
    if has_records && !is_lost && settings.journal.enabled {
        journal.running.prepare();
    }
    Ok((journal, is_lost))
}

fn schedulers(data_dir: &Path, journal_dir: Option<&Path>, clock: &Arc<dyn Clock>) -> Schedulers {
    // The staging log is `catalog/1`, and holds appends.
    let catalog = data_dir.join(SEGMENTS_DIR).join("catalog/0");
    let mut urgent = vec![data_dir.join(META_LOG_DIR), catalog];
    // A probe that waited would take the broker's own queue for a slow disk.
    urgent.push(data_dir.join(PROBE_FILE));
    urgent.extend(journal_dir.map(|dir| dir.join(JOURNAL_PROBE_FILE)));
    let dir = journal_dir.map_or_else(|| data_dir.join(JOURNAL_DIR), Path::to_owned);
    Schedulers::new(dir, journal_dir.is_some(), urgent, clock)
}

/// Keeps a member's replicas from passing for complete ones.
async fn mark_replicas(fs: &dyn FileSystem, data_dir: &DataDir, wal: &WalConfig) -> io::Result<()> {
    if has_replica_store(fs, data_dir.path()).await? {
        data_dir.set_unverified_mark(wal.segment_ids.draw()).await?;
    }
    Ok(())
}

/// Whether `@segments` looks like a disk that is not mounted.
async fn lacks_replica_store(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    let dir = data_dir.join(SEGMENTS_DIR);
    // The catalog comes first, because the directory may hold a million replicas.
    Ok(layout::list(fs, &dir.join("catalog")).await?.is_empty()
        && layout::list(fs, &dir).await?.is_empty())
}

/// Logs a replay that stands still, until the result is dropped. A hung call may block the replay's thread.
fn watch_for_hang(steps: Arc<AtomicU64>, clock: &Arc<dyn Clock>) -> oneshot::Sender<()> {
    let (guard, mut ended) = oneshot::channel();
    let timer = Arc::clone(clock);
    task::spawn(task::job(&**clock, "log_maintenance", async move {
        let mut seen = steps.load(Ordering::Relaxed);
        while task::timeout(&*timer, HANG_AFTER, &mut ended)
            .await
            .is_none()
        {
            let before = std::mem::replace(&mut seen, steps.load(Ordering::Relaxed));
            if before == seen {
                tracing::warn!(
                    "the journal's replay waits for a disk that hangs or is very slow; nothing is lost, and it goes on when the disk answers. Check the data disk and that of journal.dir"
                );
            }
        }
    }));
    guard
}

/// Completes a refusal that offers to give up the journal, and makes a place for the operator's file.
async fn explain(fs: &dyn FileSystem, data_dir: &Path, error: io::Error) -> io::Error {
    if !offers_loss(&error) {
        return error;
    }
    let dir = data_dir.join(JOURNAL_DIR);
    let _ = fs.create_dir_all(&dir).await;
    let link = if fs.list_dir(&dir).await.is_err() {
        ". If @journal is a link, mount its disk, or first replace the link with an empty directory"
    } else {
        ""
    };
    let member = if has_replica_store(fs, data_dir).await.unwrap_or(false) {
        ", unless it has an intact replica on another broker. It waits for that one, so the brokers may start in any order"
    } else {
        ""
    };
    let message = format!(
        "{error}{link}. Every partition may then lose the records and offset commits of about the last \
         30 seconds before the crash{member}"
    );
    io::Error::new(error.kind(), message)
}
