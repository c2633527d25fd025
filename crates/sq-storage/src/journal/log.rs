//! The log that holds the journal's commits, one per frame.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::config::JournalConfig;
use super::fs::JournaledFileSystem;
use crate::error::Error;
use crate::topic::TopicName;
use crate::wal::{Batch, MaintenanceMode, Spares, TailCache, WalConfig, WalWriter};

pub(super) const LOG: &str = "log";
/// A commit that reaches a range of zeros in progress waits for all of it, and so does every log.
const ZERO_AHEAD_BYTES: u64 = 512 << 10;

#[derive(Debug)]
pub(super) struct Store {
    pub(super) log: WalWriter<JournaledFileSystem>,
    /// The cost of the entries written, or failed, since the log's start offset.
    pub(super) charged_bytes: u64,
}

pub(super) fn to_io(error: Error) -> io::Error {
    let kind = if error.is_out_of_space() {
        io::ErrorKind::StorageFull
    } else {
        io::ErrorKind::Other
    };
    io::Error::new(kind, error)
}

impl Store {
    pub(super) async fn open(
        fs: &Arc<JournaledFileSystem>,
        config: &JournalConfig,
        accepts_loss: bool,
    ) -> Result<Self, Error> {
        let wal = WalConfig {
            max_segment_bytes: config.max_bytes / 8,
            tail_cache: TailCache::off(),
            segment_ids: config.segment_ids.clone(),
            maintenance: MaintenanceMode::Handed,
            recovery_point_bytes: 0,
            zero_ahead_bytes: ZERO_AHEAD_BYTES,
            spares: Spares::new(config.max_bytes + config.max_bytes / 4),
            serve_around_missing: accepts_loss,
            ..WalConfig::new(config.dir())
        };
        let name = TopicName::new(LOG)
            .map_err(|error| Error::io("open", config.dir())(io::Error::other(error)))?;
        let log =
            WalWriter::with_clock(Arc::clone(fs), wal, name, 0, Arc::clone(&config.clock)).await?;
        Ok(Self {
            log,
            charged_bytes: 0,
        })
    }

    /// Commits one frame. Retries once, because a failure makes every waiting log roll.
    pub(super) async fn append(&mut self, payload: Vec<Bytes>) -> io::Result<()> {
        let batch = [Batch {
            payload,
            record_count: 1,
            max_timestamp_ms: -1,
            leader_epoch: 0,
        }];
        self.log.take_closed();
        self.log.allow_writes();
        if let Err(error) = self.log.append_batches(&batch).await {
            self.log.append_batches(&batch).await.map_err(to_io)?;
            tracing::warn!(%error, "a journal write failed and succeeded on retry");
        }
        Ok(())
    }

    pub(super) fn needs_successor(&self) -> bool {
        let soft_mark = self.log.config().max_segment_bytes / 4;
        self.log.armed().is_none()
            && self
                .log
                .active_segment()
                .is_some_and(|active| active.bytes > soft_mark)
    }
}
