//! openraft's own test suite for storages.

use std::sync::Arc;

use openraft::testing::{StoreBuilder, Suite};
use sq_sim::{FileSystem, InMemoryFileSystem, OsFileSystem};
use sq_storage::journal::unjournaled;
use tempfile::TempDir;

use super::support::open;
use crate::raft::log_store::LogStore;
use crate::raft::machine::Store;
use crate::raft::{Machine, StorageError, StoreConfig, Types};

struct OnDisk;

struct InMemory;

async fn build(fs: Arc<dyn FileSystem>, config: StoreConfig) -> (LogStore, Store) {
    let machine = Machine::default();
    let store = open(unjournaled(fs), &config, &machine).await.unwrap();
    let on = machine.on(store.journal());
    (store, on)
}

impl StoreBuilder<Types, LogStore, Store, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, Store), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::new(dir.path().join("node"));
        let (log, machine) = build(Arc::new(OsFileSystem::blocking_pool()), config).await;
        Ok((dir, log, machine))
    }
}

impl StoreBuilder<Types, LogStore, Store> for InMemory {
    async fn build(&self) -> Result<((), LogStore, Store), StorageError> {
        let config = StoreConfig::new("/data/node");
        let (log, machine) = build(Arc::new(InMemoryFileSystem::new(1)), config).await;
        Ok(((), log, machine))
    }
}

#[test]
fn the_suite_passes_on_a_disk() {
    Suite::test_all(OnDisk).unwrap();
}

#[test]
fn the_suite_passes_in_memory() {
    Suite::test_all(InMemory).unwrap();
}
