//! The cache's two tasks. One writes the ring, and the other the segment files.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::Duration;

use bytes::Bytes;
use sq_sim::task::{self, timeout};

use super::dirty::Next;
use super::file::File;
use super::flush::{Flush, Owner};
use super::format::VERSION;
use super::ring::format::Header;
use super::ring::{MAX_REUSE_AGE, RingFile};
use super::service::{RETRY_DELAY, Service};

impl Service {
    pub(super) fn start_cache(self: &Arc<Self>) {
        let clock = &*self.config.clock;
        let (write, sync) = (
            write_records(RingWriter(self.clone())),
            sync_files(self.clone()),
        );
        self.spawn(task::once(clock, "write_back", write));
        self.spawn(task::once(clock, "write_back", sync));
    }

    /// Has appends synced until the cache is empty and works again.
    fn suspend_cache(&self, error: &io::Error) {
        if std::mem::take(&mut self.cache.state.lock().is_open) {
            tracing::error!(%error, "suspending write caching; nothing is lost, and appends are synced meanwhile");
        }
        self.cache.room.notify_waiters();
        self.cache.demand.notify_one();
    }
}

/// Dropping it fails the appends of bypasses, which would otherwise keep their owners alive.
struct RingWriter(Arc<Service>);

impl Drop for RingWriter {
    fn drop(&mut self) {
        let mut state = self.0.cache.state.lock();
        (state.is_open, state.is_closed) = (false, true);
        let receipts = std::mem::take(&mut state.receipts);
        drop(state);
        drop(receipts);
    }
}

/// Writes one record for all appends of a round.
async fn write_records(writer: RingWriter) {
    let (service, cache) = (&writer.0, &writer.0.cache);
    loop {
        cache.queued.notified().await;
        sq_sim::rounds::end_of_round().await;
        let mut ring = cache.ring.lock().await;
        let run = cache.run(&service.config).id;
        let (header, mut parts, receipts) = {
            let state = &mut *cache.state.lock();
            if state.entries.is_empty() {
                continue;
            }
            let (number, start) = (state.next, state.start);
            state.next += 1;
            let front = [Bytes::new(), VERSION.into()];
            let parts = front.into_iter().chain(state.entries.drain(..));
            let (header, parts) = (Header { run, number, start }, parts.collect::<Vec<_>>());
            (header, parts, std::mem::take(&mut state.receipts))
        };
        let now = service.config.clock.now();
        if let Err(error) = ring.write(&*service.fs, header, &mut parts, now).await {
            cache.failed.store(header.number, Relaxed);
            service.suspend_cache(&error);
            drop(receipts);
        } else {
            for receipt in receipts {
                receipt.confirm(now);
            }
        }
        cache.settled.store(header.number, Release);
        cache.written.notify_waiters();
        if ring.needs_spare() && !cache.makes_spare.swap(true, Relaxed) {
            service.spawn(task::child(make_spare(service.clone(), ring.new_path())));
        }
    }
}

async fn make_spare(service: Arc<Service>, path: std::path::PathBuf) {
    let cache = &service.cache;
    // An erasure would otherwise delete the file, and leave the ring its handle.
    let _turn = cache.creating.lock().await;
    // Without a spare, the ring creates its next file itself.
    let spare = RingFile::create(&*service.fs, path).await;
    cache.ring.lock().await.spares.extend(spare);
    cache.makes_spare.store(false, Relaxed);
}

async fn sync_files(service: Arc<Service>) {
    let (cache, clock) = (&service.cache, &*service.config.clock);
    loop {
        let turn = cache.checkpointing.lock().await;
        let (is_open, next) = {
            let state = &mut *cache.state.lock();
            let next = if !state.is_open {
                let is_wanted = state.is_wanted && state.is_allowed && !state.is_closed;
                if is_wanted {
                    Next::Checkpoint
                } else {
                    Next::Wait(None)
                }
            } else if state.budget.is_checkpoint_due() {
                Next::Checkpoint
            } else {
                state.dirty.next(clock.now())
            };
            (state.is_open, next)
        };
        let result = match next {
            Next::Checkpoint if !is_open => reopen(&service).await,
            Next::Checkpoint => free_ring(&service).await,
            Next::Sync(files) => flush(&service, files, None).await,
            Next::Wait(until) => {
                drop(turn);
                let has_spares = remove_old_spares(&service).await;
                let left = until.map(|at| at.saturating_duration_since(clock.now()));
                match left.or(has_spares.then_some(MAX_REUSE_AGE)) {
                    Some(time) => drop(timeout(clock, time, cache.demand.notified()).await),
                    None => cache.demand.notified().await,
                }
                continue;
            }
        };
        drop(turn);
        if let Err(error) = result {
            service.suspend_cache(&error);
            if let Some(reserve) = &service.config.reserve {
                reserve.give_back_for(&error).await;
            }
            clock.sleep(RETRY_DELAY).await;
        }
    }
}

/// Syncs files that were taken off the list. A checkpoint names the bytes that it will free.
async fn flush(
    service: &Arc<Service>,
    files: Vec<Arc<File>>,
    frees: Option<u64>,
) -> io::Result<()> {
    let (cache, now) = (&service.cache, service.config.clock.now());
    for file in &files {
        file.unlist();
    }
    let flush = Flush::of(files.clone(), Owner::Cache);
    if let Some(bytes) = frees {
        let budget = &mut cache.state.lock().budget;
        budget.files = files.len() as u64;
        budget.begin_checkpoint(bytes, flush.work(), now);
    }
    let flushed = flush.run(service).await.map(drop);
    let state = &mut *cache.state.lock();
    state
        .budget
        .end_checkpoint(frees.filter(|_| flushed.is_ok()).unwrap_or(0));
    for file in files.into_iter().filter(|_| flushed.is_err()) {
        state.dirty.add(file.id, file, Duration::ZERO, now);
    }
    flushed
}

/// Syncs every file. Returns the first record that may still be needed.
async fn checkpoint(service: &Arc<Service>) -> io::Result<u64> {
    let (files, bytes, start) = {
        let state = &mut *service.cache.state.lock();
        (state.dirty.take_all(), state.budget.used_bytes, state.next)
    };
    flush(service, files, Some(bytes)).await?;
    service.cache.room.notify_waiters();
    Ok(start)
}

/// Writes a record with a new start. Its presence proves that the disk has seen the checkpoint.
async fn advance_start(service: &Service, start: Option<u64>) -> io::Result<()> {
    let cache = &service.cache;
    let number = {
        let state = &mut *cache.state.lock();
        state.start = start.unwrap_or(state.next);
        state.entries.push(Bytes::new());
        state.next
    };
    cache.queued.notify_one();
    if !cache.is_written(number).await {
        return Err(io::Error::other("cannot write the cache's ring"));
    }
    Ok(())
}

async fn free_ring(service: &Arc<Service>) -> io::Result<()> {
    let start = checkpoint(service).await?;
    advance_start(service, Some(start)).await?;
    remove_old_spares(service).await;
    Ok(())
}

/// Returns whether other spares will grow old.
async fn remove_old_spares(service: &Service) -> bool {
    let mut ring = service.cache.ring.lock().await;
    let (old, has_more) = (
        ring.take_old(service.config.clock.now()),
        ring.has_dirty_spares(),
    );
    drop(ring);
    for file in old {
        // Its records are not needed, and go with the ring.
        let _ = file.remove(&*service.fs).await;
    }
    has_more
}

/// Syncs every file and deletes the ring. The cache must not be open.
async fn empty(service: &Arc<Service>) -> io::Result<()> {
    let cache = &service.cache;
    // Its last record may be on its way.
    let waiting = Some(cache.state.lock()).filter(|state| !state.entries.is_empty());
    if let Some(number) = waiting.map(|state| state.next) {
        cache.is_written(number).await;
    }
    checkpoint(service).await?;
    let _turn = cache.creating.lock().await;
    cache.ring.lock().await.clear(&*service.fs).await
}

async fn reopen(service: &Arc<Service>) -> io::Result<()> {
    empty(service).await?;
    advance_start(service, None).await?;
    let state = &mut *service.cache.state.lock();
    state.is_open = !state.is_closed;
    Ok(())
}

/// Syncs every file, and deletes the cache's copies of the appends so far.
pub(super) async fn erase(service: Arc<Service>, closes: bool) -> io::Result<()> {
    let cache = &service.cache;
    let _turn = cache.checkpointing.lock().await;
    cache.change(|state| (state.is_open, state.is_closed) = (false, state.is_closed || closes));
    cache.room.notify_waiters();
    empty(&service).await
}
