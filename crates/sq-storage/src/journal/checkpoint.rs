//! Journal checkpoints, which one task runs when the journal is half full and at an interval.
//!
//! 1. Note the journal's end offset.
//! 2. Write and sync the bytes that are then pending. Commits continue meanwhile, within the room that
//!    this progress grants.
//! 3. Durably advance the journal's start to the noted offset.
//! 4. End the leases that have no later entry, free the room, and remove the journal's old files.
//!
//! After a fault and at close, the journal is *retired* instead: every file is flushed and the whole
//! journal is deleted.
//!
//! Invariant: an entry is freed only after its bytes are durable in their segment file.
//!
//! Rules:
//! - A checkpoint reports its progress as it goes, because nothing else admits appends to a full journal.
//!   Checked by `a_full_journal_admits_appends_throughout_a_checkpoint`.

use std::io;
use std::sync::Arc;

use super::flush::Flush;
use super::log::to_io;
use super::service::{Phase, RETRY_DELAY, Service, closed};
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
    while service.phase() == Phase::Open && !service.state.lock().budget.is_checkpoint_due() {
        service.demand.notified().await;
    }
}

pub(super) async fn once(service: Arc<Service>) -> io::Result<()> {
    let _checkpointing = service.checkpointing.lock().await;
    let phase = service.phase();
    let result = match phase {
        Phase::Degraded => retire(&service).await,
        _ => checkpoint(&service).await,
    };
    if let Err(error) = &result {
        service.state.lock().stats.failed_checkpoints += 1;
        service.degrade(error);
        // A checkpoint's error may be of the journal's own disk. If it is not, the retirement meets it again.
        let is_of_data_disk = service.config.own_dir.is_none() || phase == Phase::Degraded;
        if let Some(reserve) = service.config.reserve.as_ref().filter(|_| is_of_data_disk) {
            reserve.give_back_for(error).await;
        }
    }
    result
}

async fn checkpoint(service: &Arc<Service>) -> io::Result<()> {
    let (offset, bytes, maintenance) = match &*service.store.lock().await {
        Some(store) => (
            store.log.next_offset(),
            store.charged_bytes,
            store.log.maintenance(),
        ),
        None => return Ok(()),
    };
    tracing::debug!(bytes, "checkpoint started");
    let (flush, now) = (Flush::plan(service), service.config.clock.now());
    let work = flush.work();
    service
        .state
        .lock()
        .budget
        .begin_checkpoint(bytes, work, now);
    let files = flush.run(service).await?;
    store::renew_token(&*service.fs, &service.config).await?;
    // Commits wait for the store, so the manifest's I/O is done without it.
    maintenance.commit_manifest().await.map_err(to_io)?;
    let removal = {
        let mut store = service.store.lock().await;
        let store = store.as_mut().ok_or_else(closed)?;
        store.log.stage_start(offset).await.map_err(to_io)?;
        store.log.removal()
    };
    maintenance.commit_manifest().await.map_err(to_io)?;
    if let Some(store) = &mut *service.store.lock().await {
        store.charged_bytes -= bytes;
    }
    for file in &files {
        if let Ok(_gate) = file.gate.try_lock() {
            service.end_lease_if(file, |lease| lease.last_entry < offset);
        }
    }
    {
        let (now, mut state) = (service.config.clock.now(), service.state.lock());
        state.budget.end_timed_checkpoint(bytes, now);
        state.stats.checkpoints += 1;
    }
    service.queued.notify_one();
    tracing::debug!(files = files.len(), "checkpoint finished");
    // The next checkpoint waits for this, which bounds the space on disk.
    removal.hurry();
    removal.run().await.map_err(to_io)
}

/// Flushes every file and deletes the journal. Writes nothing to the journal, which may be broken.
async fn retire(service: &Arc<Service>) -> io::Result<()> {
    // Most of the work, while other logs can still release their files.
    Flush::plan(service).run(service).await?;
    let mut slot = service.store.lock().await;
    let files = Flush::plan(service).run(service).await?;
    if let Some(store) = slot.take() {
        service
            .state
            .lock()
            .budget
            .end_checkpoint(store.charged_bytes);
        store.log.abandon().await;
    }
    store::remove(&*service.fs, &service.config).await?;
    for file in files {
        service.end_lease(&file);
    }
    service.set_phase(Phase::Unused);
    Ok(())
}

/// Retires a healthy journal, whose files keep freed entries. The next load creates another.
pub(super) async fn erase(service: Arc<Service>) -> io::Result<()> {
    let _checkpointing = service.checkpointing.lock().await;
    match service.phase() {
        Phase::Unused => return Ok(()),
        Phase::Closed => return Err(closed()),
        Phase::Open | Phase::Degraded => service.set_phase(Phase::Degraded),
    }
    let retired = retire(&service).await;
    if retired.is_err() {
        service.demand.notify_one();
    }
    retired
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
