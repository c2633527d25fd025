//! Lets the commands see records that are still in the shared journal.

use std::path::PathBuf;
use std::sync::Arc;

use sq_sim::{FileSystem, SystemClock};
use sq_storage::WalConfig;
use sq_storage::journal::{
    CACHE_DIR, JOURNAL_DIR, Journal, JournalConfig, JournaledFileSystem, inspect, is_in_use,
};

/// A data directory whose journal is not empty.
pub(super) struct UsedJournal {
    fs: Arc<dyn FileSystem>,
    data_dir: PathBuf,
}

impl UsedJournal {
    /// Finds the journal above `path`. Resolves `path` unless it descends from the data directory.
    pub(super) async fn find(fs: Arc<dyn FileSystem>, path: &mut PathBuf) -> Option<Self> {
        // Links are resolved last, because a topic directory may link to another disk.
        let spellings = [
            Ok(path.clone()),
            std::path::absolute(&*path),
            path.canonicalize(),
        ];
        for spelling in spellings.into_iter().flatten() {
            for dir in spelling.ancestors() {
                let ring = fs.list_dir(&dir.join(CACHE_DIR)).await.unwrap_or_default();
                if !ring.is_empty() || is_in_use(&*fs, dir).await.unwrap_or(false) {
                    path.clone_from(&spelling);
                    return Some(Self {
                        fs,
                        data_dir: dir.to_owned(),
                    });
                }
                if dir.ends_with("..") {
                    break;
                }
            }
        }
        None
    }

    pub(super) fn path(&self) -> PathBuf {
        self.data_dir.join(JOURNAL_DIR)
    }

    /// Returns the files as they are after replay, and the journal's problems.
    pub(super) async fn view(&self) -> (JournaledFileSystem, Vec<String>) {
        let (view, first) = self.read().await;
        if first.is_empty() {
            return (view, first);
        }
        // A running broker changes the journal during a read. Real damage is found twice.
        let (view, mut second) = self.read().await;
        second.retain(|problem| first.contains(problem));
        (view, second)
    }

    async fn read(&self) -> (JournaledFileSystem, Vec<String>) {
        let config = JournalConfig::new(&WalConfig::new(&self.data_dir), Arc::new(SystemClock));
        let inspected = inspect(Arc::clone(&self.fs), &config).await;
        inspected.unwrap_or_else(|error| {
            (
                Journal::default().wrap(Arc::clone(&self.fs)),
                vec![error.to_string()],
            )
        })
    }
}
