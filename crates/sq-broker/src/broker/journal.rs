//! Replays, starts and closes the broker's shared journal.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::Arc;

use sq_config::Settings;
use sq_partition::Appends;
use sq_partition::data_dir::DataDirError;
use sq_partition::data_dir::layout::{ACCEPT_LOSS_FILE, SEGMENTS_DIR};
use sq_partition::metadata::META_LOG_DIR;
use sq_replication::membership::has_replica_store;
use sq_sim::{Clock, FileLock, FileSystem};
use sq_storage::WalConfig;
use sq_storage::journal::{
    JOURNAL_DIR, Journal, JournalConfig, JournalStats, JournaledFileSystem, RunningJournal,
    is_in_use,
};

use super::{Broker, BrokerEnv};

#[derive(Debug)]
pub(super) struct BrokerJournal {
    running: RunningJournal,
    /// Keeps other brokers out of `journal.dir`.
    _lock: Option<Box<dyn FileLock>>,
}

impl<F: FileSystem> BrokerEnv<F> {
    /// Lets the broker use a shared journal. Without this, each partition syncs its own file.
    pub fn with_journal(self) -> BrokerEnv<JournaledFileSystem> {
        let journal = Journal::default();
        BrokerEnv {
            fs: Arc::new(journal.wrap(self.fs)),
            appends: Appends {
                fs: Arc::new(journal.wrap(self.appends.fs)),
                executor: self.appends.executor,
            },
            in_place: self.in_place,
            clock: self.clock,
            rng: self.rng,
        }
    }
}

impl<F: FileSystem> Broker<F> {
    /// The shared journal's counters; `None` if it is disabled.
    pub fn journal_stats(&self) -> Option<JournalStats> {
        self.journal.as_ref().map(|journal| journal.running.stats())
    }

    /// The total and the available bytes of the journal's disk, if known.
    pub(crate) async fn journal_disk_space(&self) -> Option<(u64, u64)> {
        let dir = self.settings.journal.dir.clone();
        let dir = dir.unwrap_or_else(|| self.config.data_dir.join(JOURNAL_DIR));
        match self.topics.fs().disk_space(&dir).await {
            // `@journal` is created when it is first needed.
            Err(_) if self.settings.journal.dir.is_none() => self.topics.disk_space().await,
            space => space.ok()?,
        }
    }

    /// Deletes the journal's copies of the appends so far.
    pub(crate) async fn erase_journal(&self) -> io::Result<()> {
        match &self.journal {
            Some(journal) => journal.running.erase().await,
            None => Ok(()),
        }
    }

    pub(super) async fn close_journal(&self) {
        if let Some(journal) = &self.journal
            && let Err(error) = journal.running.close().await
        {
            tracing::error!(%error, "cannot empty the journal; nothing is lost, and the next start replays it");
        }
    }
}

/// Replays what a crash left, and starts the journal if the broker has one. Runs before any log opens.
/// Also returns whether the operator has given up the journal's records.
pub(super) async fn start_journal<F: FileSystem>(
    settings: &Settings,
    appends: &Appends<F>,
    wal: &WalConfig,
    clock: &Arc<dyn Clock>,
) -> Result<(Option<BrokerJournal>, bool), DataDirError> {
    let mut config = JournalConfig::new(wal, Arc::clone(clock));
    config.max_bytes = settings.journal.max_bytes;
    // Elections and topic deletions must not wait behind a full journal.
    config.excluded = vec![META_LOG_DIR.into(), Path::new(SEGMENTS_DIR).join("catalog")];
    config.replicated.push(SEGMENTS_DIR.into());
    if settings.journal.always {
        config.direct_files = 0;
    }
    // `BrokerEnv` cannot gain a field, so the file system's type says whether there is a journal.
    let journaled = (&*appends.fs as &dyn Any).downcast_ref::<JournaledFileSystem>();
    let journaled = journaled.filter(|_| settings.journal.enabled);
    let failed = |error| DataDirError::Io {
        path: wal.data_dir.clone(),
        error,
    };
    let dir = journaled.and(settings.journal.dir.as_deref());
    let marker = wal.data_dir.join(JOURNAL_DIR).join(ACCEPT_LOSS_FILE);
    let is_lost = is_in_use(&*appends.fs, &wal.data_dir)
        .await
        .map_err(failed)?
        && appends.fs.open_read_only(&marker).await.is_ok();
    let lock = match config
        .recover(appends.fs.clone(), dir, &appends.executor)
        .await
    {
        Ok(lock) => lock,
        Err(error) => {
            return Err(failed(
                Box::pin(explain(&*appends.fs, &wal.data_dir, error)).await,
            ));
        }
    };
    let Some(fs) = journaled else {
        return Ok((None, is_lost));
    };
    let started = Box::pin(fs.start(config, appends.executor.clone()));
    let journal = BrokerJournal {
        running: started.await.map_err(failed)?,
        _lock: lock,
    };
    Ok((Some(journal), is_lost))
}

/// Completes a refusal that offers to give up the journal, and makes a place for the operator's file.
async fn explain<F: FileSystem>(fs: &F, data_dir: &Path, error: io::Error) -> io::Error {
    if !error.to_string().contains(ACCEPT_LOSS_FILE) {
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
        ". Other replicas make up for that only if their brokers are running, so start all of those first. \
         If every partition has other replicas, it is safer to replace this broker's disk"
    } else {
        ""
    };
    let message = format!(
        "{error}{link}. Every partition may then lose the records and offset commits of about the last \
         30 seconds before the crash{member}"
    );
    io::Error::new(error.kind(), message)
}
