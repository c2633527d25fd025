//! Access to the replicas that the metadata's archives list.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use sq_macros::boxed;
use sq_replication::{ArchiveStore, DirectoryLevel, ReplicaError, Sweeper};
use sq_sim::Clock;
use sq_storage::WalConfig;
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::OnceCell;

use super::{Backend, Metadata};
use crate::data_dir::layout;
use crate::data_dir::revision::RevisionMarks;

/// A standalone broker's revision marks and replica store. The store is opened, and its directory
/// created, on first use.
#[derive(Debug)]
pub(super) struct LocalStore {
    setup: OnceLock<(Arc<JournaledFileSystem>, Arc<dyn Clock>, WalConfig)>,
    sweeper: OnceCell<Sweeper>,
    pub(super) directory: OnceLock<Arc<dyn DirectoryLevel>>,
    pub(super) marks: OnceLock<RevisionMarks>,
    /// The partitions that have not tried to open since this start gave up the journal.
    pub(super) lost_journal: parking_lot::Mutex<std::collections::BTreeSet<sq_meta::PartitionId>>,
}

impl Default for LocalStore {
    fn default() -> Self {
        Self {
            setup: OnceLock::new(),
            sweeper: OnceCell::new(),
            directory: OnceLock::new(),
            marks: OnceLock::new(),
            lost_journal: parking_lot::Mutex::default(),
        }
    }
}

impl LocalStore {
    pub(super) async fn close(&self) {
        if let Some(sweeper) = self.sweeper.get() {
            sweeper.close().await;
        }
    }
}

impl Metadata {
    /// Says where a standalone broker keeps its archives. `wal` is the base log configuration.
    pub fn set_local_store(
        &self,
        fs: &Arc<JournaledFileSystem>,
        clock: &Arc<dyn Clock>,
        wal: &WalConfig,
    ) {
        if let Backend::Standalone(_, store) = &*self.backend {
            let wal = WalConfig {
                data_dir: wal.data_dir.join(layout::SEGMENTS_DIR),
                // As in a cluster, whose store this one becomes.
                max_frame_bytes: sq_replication::peer::MAX_FRAME_BYTES,
                ..wal.clone()
            };
            let _ = store.setup.set((Arc::clone(fs), Arc::clone(clock), wal));
        }
    }

    #[boxed]
    pub async fn archive_store(&self) -> Result<ArchiveStore, ReplicaError> {
        if let Some(replicator) = self.replicator() {
            return Ok(replicator.archive_store());
        }
        let sweeper = self.open_sweeper(true).await?;
        let missing = || ReplicaError::Unavailable("the broker has no replica store".into());
        sweeper.map(Sweeper::store).ok_or_else(missing)
    }

    /// The store of a standalone broker, if it has ever archived.
    pub async fn sweeper(&self) -> Result<Option<&Sweeper>, ReplicaError> {
        self.open_sweeper(false).await
    }

    async fn open_sweeper(&self, creates: bool) -> Result<Option<&Sweeper>, ReplicaError> {
        let Backend::Standalone(_, store) = &*self.backend else {
            return Ok(None);
        };
        let Some((fs, clock, wal)) = store.setup.get() else {
            return Ok(None);
        };
        if !creates
            && !store.sweeper.initialized()
            && layout::list(&**fs, &wal.data_dir).await?.is_empty()
        {
            return Ok(None);
        }
        // Every read awaits this. With its type, spawning one would exceed the compiler's recursion limit.
        let open = || -> BoxFuture<'_, _> {
            Box::pin(Sweeper::open(
                Arc::clone(fs),
                Arc::clone(clock),
                wal.clone(),
                self.broker(),
            ))
        };
        store.sweeper.get_or_try_init(open).await.map(Some)
    }
}
