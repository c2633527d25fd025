//! The sq-storage adapter.

use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use sq_sim::OsFileSystem;
use sq_storage::log::{Log, LogConfig};
use sq_storage::{Batch, Maintenance, MaintenanceMode, Spares, TopicName, WalConfig, WalWriter};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use super::subject::DurableLog;

/// A segment size that holds all of one run's appends.
pub(super) const SEGMENT_BYTES: u64 = 4 << 30;

const TIMESTAMP_MS: u64 = 1_700_000_000_000;

/// A log and its maintenance thread.
#[derive(Debug)]
pub(super) struct Sq {
    pub(super) log: Log<OsFileSystem>,
    _background: BackgroundThread,
}

impl Sq {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        Self::open_with(dir, LogConfig::default(), SEGMENT_BYTES)
    }

    pub(super) fn open_with(dir: &Path, config: LogConfig, segment_bytes: u64) -> Result<Self> {
        let writer = writer(dir, segment_bytes)?;
        let background = BackgroundThread::start(writer.maintenance())?;
        Ok(Self {
            log: Log::new(writer, config),
            _background: background,
        })
    }
}

/// Opens the only partition in a directory.
pub(super) fn writer(dir: &Path, segment_bytes: u64) -> Result<WalWriter<OsFileSystem>> {
    writer_with(dir, segment_bytes, Spares::default())
}

/// [`writer`], with a limit on recycled files.
pub(super) fn writer_with(
    dir: &Path,
    segment_bytes: u64,
    spares: Spares,
) -> Result<WalWriter<OsFileSystem>> {
    let config = WalConfig {
        max_segment_bytes: segment_bytes,
        spares,
        maintenance: MaintenanceMode::Handed,
        ..WalConfig::new(dir)
    };
    let topic = TopicName::new("bench")?;
    let fs = Arc::new(OsFileSystem::inline().with_direct_writes());
    Ok(runtime()?.block_on(WalWriter::new(fs, config, topic, 0))?)
}

/// A runtime to block on.
pub(super) fn runtime() -> Result<Runtime> {
    Builder::new_current_thread()
        .enable_time()
        .build()
        .context("no runtime")
}

pub(super) fn batch(records: &[Bytes]) -> Result<Batch> {
    Ok(Batch {
        payload: records.to_vec(),
        record_count: u32::try_from(records.len())?,
        max_timestamp_ms: TIMESTAMP_MS.cast_signed(),
        leader_epoch: 0,
    })
}

impl DurableLog for Log<OsFileSystem> {
    fn append(&self, _caller: usize, record: &[u8]) -> Result<()> {
        self.append_blocking(None, record, &[], TIMESTAMP_MS)?;
        Ok(())
    }

    fn append_all(&self, _caller: usize, records: &[Bytes]) -> Result<()> {
        let one = |record: &Bytes| batch(std::slice::from_ref(record));
        let batches = records.iter().map(one).collect::<Result<_>>()?;
        self.append_batches_blocking(batches)?;
        Ok(())
    }
}

impl DurableLog for Sq {
    fn append(&self, caller: usize, record: &[u8]) -> Result<()> {
        DurableLog::append(&self.log, caller, record)
    }

    fn append_all(&self, caller: usize, records: &[Bytes]) -> Result<()> {
        self.log.append_all(caller, records)
    }
}

/// Runs a log's maintenance until it is dropped.
#[derive(Debug)]
pub(super) struct BackgroundThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BackgroundThread {
    fn start(background: Maintenance<OsFileSystem>) -> Result<Self> {
        Self::spawn(async move {
            while background.wait().await {
                // Failures are logged and retried.
                let _ = background.run().await;
            }
        })
    }

    pub(super) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Result<Self> {
        let runtime = runtime()?;
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("background".to_owned())
            .spawn(move || {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        _ = stopped => {}
                        () = work => {}
                    }
                });
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has been printed.
            let _ = thread.join();
        }
    }
}
