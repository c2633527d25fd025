//! openraft's own test suite for storages.

use std::io;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{LogState, StorageError};
use sq_sim::{FileSystem, InMemoryFileSystem, OsFileSystem};
use sq_storage::journal::unjournaled;
use tempfile::TempDir;

use super::support::open;
use crate::raft::log_store::LogStore;
use crate::raft::machine::Store;
use crate::raft::record::Body;
use crate::raft::{Entry, LogId, Machine, StoreConfig, Types, Vote};

/// The suite purges without a snapshot, which openraft never does, and for which the store would wait.
struct Trusting(LogStore);

impl RaftLogStorage<Types> for Trusting {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.0.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry, IntoIter: Send> + Send,
    {
        self.0.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let purged = self.0.journal().write(vec![Body::Purged { upto }]).await;
        purged.map_err(io::Error::other)
    }
}

struct OnDisk;

struct InMemory;

async fn build(fs: Arc<dyn FileSystem>, config: StoreConfig) -> (Trusting, Store) {
    let machine = Machine::default();
    let store = open(unjournaled(fs), &config, &machine).await.unwrap();
    let on = machine.on(store.journal());
    (Trusting(store), on)
}

impl StoreBuilder<Types, Trusting, Store, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, Trusting, Store), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::new(dir.path().join("node"));
        let (log, machine) = build(Arc::new(OsFileSystem::blocking_pool()), config).await;
        Ok((dir, log, machine))
    }
}

impl StoreBuilder<Types, Trusting, Store> for InMemory {
    async fn build(&self) -> Result<((), Trusting, Store), StorageError<Types>> {
        let config = StoreConfig::new("/data/node");
        let (log, machine) = build(Arc::new(InMemoryFileSystem::new(1)), config).await;
        Ok(((), log, machine))
    }
}

#[test]
fn the_suite_passes_on_a_disk() {
    Types::run(Suite::test_all(OnDisk)).unwrap();
}

#[test]
fn the_suite_passes_in_memory() {
    Types::run(Suite::test_all(InMemory)).unwrap();
}
