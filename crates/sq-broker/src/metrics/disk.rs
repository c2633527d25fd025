//! A file system wrapper that measures writes and syncs.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use sq_replication::Writes;
use sq_sim::{Clock, DurableWriteError, FileHandle, FileSystem};

use super::{Exposition, latency_histogram};
use crate::disk_monitor::DiskMonitor;

#[derive(Debug)]
pub(crate) struct DiskMetrics {
    clock: Arc<dyn Clock>,
    syncs: Histogram,
    written_bytes: Counter,
    errors: Counter,
    pub(crate) monitor: Arc<DiskMonitor>,
}

impl DiskMetrics {
    pub(crate) fn new(clock: Arc<dyn Clock>, monitor: Arc<DiskMonitor>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            syncs: latency_histogram(),
            written_bytes: Counter::default(),
            errors: Counter::default(),
            monitor,
        })
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        out.metric(
            "disk_sync_seconds",
            "Duration of syncs and synced writes",
            self.syncs.clone(),
        );
        out.counter(
            "disk_written_bytes",
            "Bytes submitted in writes",
            self.written_bytes.get(),
        );
        out.counter(
            "disk_errors",
            "Failed reads, writes and syncs",
            self.errors.get(),
        );
        let states = self.monitor.states();
        let rows = states.map(|(disk, is_hung)| ([disk.to_owned()], u64::from(is_hung)));
        out.gauges(
            "disk_hung",
            "Whether a disk is not responding",
            ["disk"],
            rows,
        );
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.errors.get() > 0
    }

    async fn time_sync<E>(&self, sync: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let started = self.clock.now();
        let result = sync.await;
        self.syncs
            .observe((self.clock.now() - started).as_secs_f64());
        result
    }

    fn count_write(&self, data: &[Bytes]) {
        self.written_bytes
            .inc_by(data.iter().map(|part| part.len() as u64).sum());
    }

    fn count_error<E>(&self, result: Result<(), E>) -> Result<(), E> {
        result.inspect_err(|_| _ = self.errors.inc())
    }
}

#[derive(Debug)]
pub(crate) struct MeteredFileSystem {
    inner: Box<dyn FileSystem>,
    metrics: Arc<DiskMetrics>,
}

impl MeteredFileSystem {
    pub(crate) fn new(inner: Box<dyn FileSystem>, metrics: Arc<DiskMetrics>) -> Self {
        Self { inner, metrics }
    }

    fn wrap(&self, path: &Path, inner: Box<dyn FileHandle>) -> Box<dyn FileHandle> {
        Box::new(MeteredFile {
            inner,
            metrics: Arc::clone(&self.metrics),
            writes: self.metrics.monitor.writes(path),
            is_cache: false.into(),
        })
    }
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl FileSystem for MeteredFileSystem {
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.create_new(path).await?))
    }

    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open(path).await?))
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open_read_only(path).await?))
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // This is no sign of progress: syncing an unchanged directory may not reach the disk.
        self.metrics.time_sync(self.inner.sync_dir(path)).await
    }

    sq_sim::forward! { inner:
        rename, remove_file, remove_dir, list_dir, create_dir_all, restrict_dir, lock,
        path_info, disk_space, shared_memory
    }
}

#[derive(Debug)]
struct MeteredFile {
    inner: Box<dyn FileHandle>,
    metrics: Arc<DiskMetrics>,
    writes: Arc<Writes>,
    /// Its writes stay in memory.
    is_cache: AtomicBool,
}

impl MeteredFile {
    /// Runs an operation that waits for the disk. A buffered write does not, so it shows no progress.
    async fn track<E>(&self, write: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let pending = self.writes.begin();
        let result = write.await;
        pending.complete();
        self.metrics.count_error(result)
    }

    fn count_read_error(&self, read: io::Result<Bytes>) -> io::Result<Bytes> {
        read.inspect_err(|error| {
            // A read may reopen its file, and those failures are not the disk's.
            if error.kind() != io::ErrorKind::NotFound && !sq_sim::is_out_of_handles(error) {
                self.metrics.errors.inc();
            }
        })
    }

    async fn track_sync<E>(&self, sync: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        self.track(self.metrics.time_sync(sync)).await
    }
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl FileHandle for MeteredFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.count_read_error(self.inner.read_at(offset, len).await)
    }

    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.count_read_error(self.inner.read_direct_at(offset, len).await)
    }

    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        if !self.is_cache.load(Relaxed) {
            self.metrics.count_write(data);
        }
        self.metrics
            .count_error(self.inner.write_at(offset, data).await)
    }

    fn set_write_caching(&self) {
        self.is_cache.store(true, Relaxed);
        self.inner.set_write_caching();
    }

    async fn write_direct_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        self.metrics.count_write(data);
        self.track(self.inner.write_direct_at(offset, data)).await
    }

    async fn write_and_sync_at(
        &self,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DurableWriteError> {
        self.metrics.count_write(data);
        self.track_sync(self.inner.write_and_sync_at(offset, data))
            .await
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.track_sync(self.inner.sync_data()).await
    }

    async fn sync_data_in_background(&self) -> io::Result<()> {
        self.track_sync(self.inner.sync_data_in_background()).await
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.track_sync(self.inner.sync_all()).await
    }

    sq_sim::forward! { inner:
        is_cached, has_direct_reads, disable_kernel_read_ahead, prefetch, read_ahead, expect_write_at,
        is_journaled, allocate, zero_range, len, zeros_from, allocated_bytes,
        set_len, as_any
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Effect, Errno, Fault, OpKind, VirtualClock};

    use super::*;
    use crate::testing::{block_on, disk};

    #[test]
    fn counts_syncs_bytes_and_errors() {
        block_on(async {
            let monitor = DiskMonitor::new(&sq_config::Settings::default());
            let metrics = DiskMetrics::new(Arc::new(VirtualClock::new()), monitor);
            let inner = disk(1).await;
            let fs = MeteredFileSystem::new(Box::new(inner.clone()), metrics.clone());
            let file = fs.create_new(Path::new("/data/a")).await.unwrap();
            file.write_at(0, &["ab".into(), "c".into()]).await.unwrap();
            file.write_and_sync_at(3, &["de".into()]).await.unwrap();
            fs.sync_dir(Path::new("/data")).await.unwrap();
            inner.inject(Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncData]));
            file.sync_data().await.unwrap_err();
            for errno in [Errno::Io, Errno::TooManyOpenFiles] {
                inner.fail_next(OpKind::ReadAt, errno);
                file.read_at(0, 1).await.unwrap_err();
            }
            let mut out = Exposition::new();
            metrics.export(&mut out);
            let text = out.finish();
            for line in [
                "sync_seconds_count 3",
                "written_bytes_total 5",
                "errors_total 2",
            ] {
                assert!(text.contains(&format!("sq_disk_{line}\n")), "{text}");
            }
        });
    }
}
