//! Journal checkpoints, which one task runs when the journal is half full and at an interval.
//!
//! 1. Note the journal's end offset.
//! 2. Write and sync the pending bytes of every leased file. Commits continue meanwhile.
//! 3. Durably advance the journal's start to the noted offset.
//! 4. End the leases that have no later entry, wake appends that wait for room, and remove the
//!    journal's old files.
//!
//! After a fault and at close, the journal is *retired* instead: every file is flushed and the whole
//! journal is deleted.
//!
//! Invariant: an entry is freed only after its bytes are durable in their segment file.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::file::File;
use super::log::to_io;
use super::service::{MAX_FLUSHES, Phase, RETRY_DELAY, Service, closed};
use super::store;

/// Creates the journal when it is wanted, checkpoints it by size and by time, and retires it after a fault.
pub(super) async fn run(service: Arc<Service>) {
    let config = &service.config;
    loop {
        match service.phase() {
            Phase::Unused => {
                service.demand.notified().await;
                if let Err(error) = service.create_store().await {
                    tracing::warn!(%error, "cannot create the journal; each partition syncs its own file");
                    config.clock.sleep(config.checkpoint_interval).await;
                }
            }
            Phase::Open => {
                tokio::select! {
                    biased;
                    () = is_due(&service) => {}
                    () = config.clock.sleep(config.checkpoint_interval) => service.check_space(),
                }
                if service.phase() == Phase::Open && service.stats().used_bytes > 0 {
                    // A failure changes the phase.
                    let _ = once(Arc::clone(&service)).await;
                }
            }
            Phase::Degraded => {
                let retired = once(Arc::clone(&service)).await;
                config
                    .clock
                    .sleep(retired.map_or(RETRY_DELAY, |()| config.checkpoint_interval))
                    .await;
            }
            Phase::Closed => return,
        }
    }
}

async fn is_due(service: &Service) {
    while service.phase() == Phase::Open
        && service.stats().used_bytes <= service.config.max_bytes / 2
    {
        service.demand.notified().await;
    }
}

pub(super) async fn once(service: Arc<Service>) -> io::Result<()> {
    let _checkpointing = service.checkpointing.lock().await;
    let result = match service.phase() {
        Phase::Degraded => retire(&service).await,
        _ => checkpoint(&service).await,
    };
    if let Err(error) = &result {
        service.state.lock().stats.failed_checkpoints += 1;
        service.degrade(error);
        if let Some(reserve) = &service.config.reserve {
            reserve.give_back_for(error).await;
        }
    }
    result
}

async fn checkpoint(service: &Arc<Service>) -> io::Result<()> {
    let (offset, bytes) = match &*service.store.lock().await {
        Some(store) => (store.log.next_offset(), store.charged_bytes),
        None => return Ok(()),
    };
    tracing::debug!(target: "sq_storage::journal", bytes, "checkpoint started");
    let files = flush_leased(service).await?;
    let removal = {
        let mut store = service.store.lock().await;
        let store = store.as_mut().ok_or_else(closed)?;
        store.log.advance_start(offset).await.map_err(to_io)?;
        store.charged_bytes -= bytes;
        store.log.removal()
    };
    for file in &files {
        if let Ok(_gate) = file.gate.try_lock()
            && file.with_lease(|lease| lease.last_entry < offset) == Some(true)
        {
            service.end_lease(file);
        }
    }
    {
        let stats = &mut service.state.lock().stats;
        stats.used_bytes -= bytes;
        stats.checkpoints += 1;
    }
    service.room.notify_waiters();
    tracing::debug!(target: "sq_storage::journal", files = files.len(), "checkpoint finished");
    // The next checkpoint waits for this, which bounds the space on disk.
    removal.hurry();
    removal.run().await.map_err(to_io)
}

/// Flushes and returns all leased files. Goes one at a time to spare appends, and speeds up as the
/// journal fills.
async fn flush_leased(service: &Arc<Service>) -> io::Result<Vec<Arc<File>>> {
    let files: Vec<_> = service.state.lock().leased.values().cloned().collect();
    let (mut running, mut result) = (VecDeque::new(), Ok(()));
    for file in &files {
        let is_urgent = {
            let state = service.state.lock();
            state.phase != Phase::Open || state.stats.used_bytes > service.config.max_bytes / 4 * 3
        };
        if !is_urgent {
            result = result.and(service.flush(file).await);
            continue;
        }
        let (owner, file) = (Arc::clone(service), Arc::clone(file));
        running.push_back(service.run(async move { owner.flush(&file).await }));
        if running.len() == MAX_FLUSHES
            && let Some(oldest) = running.pop_front()
        {
            result = result.and(oldest.await);
        }
    }
    for flush in running {
        result = result.and(flush.await);
    }
    result.map(|()| files)
}

/// Flushes every file and deletes the journal. Writes nothing to the journal, which may be broken.
async fn retire(service: &Arc<Service>) -> io::Result<()> {
    // Most of the work, while other logs can still release their files.
    flush_leased(service).await?;
    let mut slot = service.store.lock().await;
    let files = flush_leased(service).await?;
    if let Some(store) = slot.take() {
        service.state.lock().stats.used_bytes -= store.charged_bytes;
        store.log.abandon().await;
    }
    store::remove(&*service.fs, &service.config).await?;
    for file in files {
        service.end_lease(&file);
    }
    service.set_phase(Phase::Unused);
    Ok(())
}

pub(super) async fn close(service: Arc<Service>) -> io::Result<()> {
    let was_degraded = service.phase() == Phase::Degraded;
    service.set_phase(Phase::Closed);
    let _checkpointing = service.checkpointing.lock().await;
    if was_degraded || service.store.lock().await.is_some() {
        retire(&service).await?;
    }
    Ok(())
}
