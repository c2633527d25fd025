//! A log that rolls continuously while old segments are kept, deleted or recycled.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use sq_sim::{Clock as _, OsFileSystem, SystemClock};
use sq_storage::log::{Log, LogConfig};
use sq_storage::{Maintenance, Preparation, Removal, Spares, WalWriter};

use super::sq::{BackgroundThread, batch, writer_with};
use super::subject::DurableLog;

/// The segment size of a log with short retention.
const SHORT_BYTES: u64 = 64 << 20;

/// The interval between maintenance passes.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// What happens to closed segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Past {
    /// Closed segments are kept.
    Kept,
    /// They are purged as soon as they are closed, and their files removed.
    Removed,
    /// They are purged as soon as they are closed, and their files become the next successors.
    WrittenAgain,
}

/// A log and its maintenance thread.
#[derive(Debug)]
pub(super) struct Turning {
    pub(super) log: Log<OsFileSystem>,
    _turns: BackgroundThread,
}

impl Turning {
    pub(super) fn open(
        dir: &Path,
        config: LogConfig,
        segment_bytes: u64,
        past: Past,
    ) -> Result<Self> {
        let spares = match past {
            Past::Kept | Past::Removed => Spares::none(),
            Past::WrittenAgain => Spares::default(),
        };
        let writer = writer_with(dir, segment_bytes, spares)?;
        let (background, removal) = (writer.maintenance(), writer.removal());
        let log = Log::new(writer, config);
        let turns = turn(log.clone(), background, removal, past);
        Ok(Self {
            log,
            _turns: BackgroundThread::spawn(turns)?,
        })
    }

    /// Opens a log with short segments and writes until it is recycling their files.
    pub(super) fn written_again(dir: &Path, config: LogConfig) -> Result<Self> {
        let turning = Self::open(dir, config, SHORT_BYTES, Past::WrittenAgain)?;
        turning.write(4 * SHORT_BYTES)?;
        Ok(turning)
    }

    /// Appends `bytes` bytes, 1 MiB at a time.
    pub(super) fn write(&self, bytes: u64) -> Result<()> {
        let piece = Bytes::from(vec![0x5a; 1 << 20]);
        for _ in 0..bytes >> 20 {
            let piece = batch(std::slice::from_ref(&piece))?;
            self.log.append_batches_blocking(vec![piece])?;
        }
        Ok(())
    }
}

impl DurableLog for Turning {
    fn append(&self, caller: usize, record: &[u8]) -> Result<()> {
        DurableLog::append(&self.log, caller, record)
    }

    fn append_all(&self, caller: usize, records: &[Bytes]) -> Result<()> {
        self.log.append_all(caller, records)
    }
}

/// Prepares successors and disposes of closed segments.
async fn turn(
    log: Log<OsFileSystem>,
    background: Maintenance<OsFileSystem>,
    removal: Removal<OsFileSystem>,
    past: Past,
) {
    loop {
        // Failures are logged and retried.
        let _ = background.run().await;
        let looked = log.with_writer(move |writer, _| Box::pin(look(writer.as_mut(), past)));
        let Ok(preparation) = looked.await else {
            return;
        };
        // Recycling must finish before the next preparation. Deleting is slow, so it runs concurrently.
        let (removed, armed) = if past == Past::WrittenAgain {
            let removed = removal.run().await;
            (removed, arm(&log, preparation).await)
        } else {
            tokio::join!(removal.run(), arm(&log, preparation))
        };
        drop(removed);
        if armed.is_none() {
            return;
        }
        SystemClock.sleep(LOOK_EVERY).await;
    }
}

/// Purges closed segments unless they are kept, and returns the next preparation if one is needed.
async fn look(
    writer: Option<&mut WalWriter<OsFileSystem>>,
    past: Past,
) -> Option<Preparation<OsFileSystem>> {
    let writer = writer?;
    let active = writer.active_segment()?;
    if !writer.take_closed().is_empty() && past != Past::Kept {
        // The next purge retries it.
        let _ = writer.purge_to(active.base_offset).await;
    }
    writer.armed().is_none().then(|| writer.preparation(None))
}

/// Runs the preparation, if any, and arms the successor; `None` once the log is closed.
async fn arm(
    log: &Log<OsFileSystem>,
    preparation: Option<Preparation<OsFileSystem>>,
) -> Option<()> {
    let Some(preparation) = preparation else {
        return Some(());
    };
    let Ok(prepared) = preparation.run().await else {
        return Some(());
    };
    let arm = log.with_writer(|writer, _| {
        let armed = writer.as_mut().map(|writer| writer.arm(prepared).is_ok());
        Box::pin(async move { armed })
    });
    arm.await.ok().map(drop)
}
