//! The running journal: the state that its tasks share, and the release of files.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use sq_sim::task;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

use super::ahead::Ahead;
use super::budget::Budget;
use super::cache::Cache;
use super::commit::Committer;
use super::config::JournalConfig;
use super::file::{File, Gate, Lease};
use super::fs::JournaledFileSystem;
use super::linger::{History, Linger};
use super::log::Store;
use super::policy::Spread;
use super::queue::{Queue, Queued, Request};
use crate::log::Executor;
use crate::reserve::Reserve;
use crate::scheduler::Scheduler;

/// The files that a checkpoint writes at a time, and as many again for releases. Each may block a thread.
pub(super) const MAX_FLUSHES: usize = 4;
/// The pause after a background task fails.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The journal's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalStats {
    /// Bytes that count against [`JournalConfig::max_bytes`].
    pub used_bytes: u64,
    /// Entries submitted.
    pub entries: u64,
    /// Group commits, each one write and one sync.
    pub commits: u64,
    /// Completed checkpoints.
    pub checkpoints: u64,
    /// Failed checkpoints.
    pub failed_checkpoints: u64,
    /// Appends that waited for a checkpoint to grant room.
    pub stalled_appends: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// The journal has no files until a load needs it.
    #[default]
    Unused,
    Open,
    /// A commit or checkpoint failed, or the disk is full. Appends bypass the journal until it is retired.
    Degraded,
    Closed,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// Without `used_bytes`, which the budget has.
    pub(super) stats: JournalStats,
    pub(super) budget: Budget,
    pub(super) linger: Linger,
    pub(super) leased: BTreeMap<u64, Arc<File>>,
    pub(super) spread: Spread,
    pub(super) ahead: Ahead,
    /// `None` once the commit task has ended.
    pub(super) queue: Option<Queue>,
}

/// Lock order: `checkpointing`, `store`, a file's state, `state` or the cache's.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) config: JournalConfig,
    pub(super) fs: Arc<JournaledFileSystem>,
    pub(super) state: Mutex<State>,
    pub(super) cache: Cache,
    /// Held until a commit's entries are applied. Leases begin only under it.
    pub(super) store: tokio::sync::Mutex<Option<Store>>,
    pub(super) checkpointing: tokio::sync::Mutex<()>,
    /// Wakes the checkpoint task.
    pub(super) demand: Notify,
    pub(super) flushes: Semaphore,
    /// Held by a flush ahead of the checkpoint.
    pub(super) early_flush: tokio::sync::Mutex<()>,
    releases: Arc<Semaphore>,
    pub(super) needs_successor: Notify,
    /// Wakes the commit task.
    pub(super) queued: Notify,
    /// Wakes its thread while it lingers.
    pub(super) returned: Condvar,
    stopped: watch::Sender<bool>,
    pub(super) executor: Executor,
    /// That of the journal's disk.
    pub(super) scheduler: Option<Arc<Scheduler>>,
}

pub(super) fn closed() -> io::Error {
    io::Error::other("the journal is closed")
}

impl Service {
    pub(super) fn start(
        fs: JournaledFileSystem,
        config: JournalConfig,
        executor: Executor,
        scheduler: Option<Arc<Scheduler>>,
    ) -> Arc<Self> {
        let service = Arc::new(Self {
            fs: Arc::new(fs),
            state: Mutex::new(State {
                queue: Some(Queue::default()),
                budget: Budget::on_disk(config.max_bytes),
                ..State::default()
            }),
            cache: Cache::new(&config),
            config,
            store: None.into(),
            checkpointing: ().into(),
            demand: Notify::new(),
            returned: Condvar::new(),
            early_flush: ().into(),
            flushes: Semaphore::new(MAX_FLUSHES),
            releases: Arc::new(Semaphore::new(MAX_FLUSHES)),
            needs_successor: Notify::new(),
            queued: Notify::new(),
            stopped: watch::Sender::new(false),
            executor,
            scheduler,
        });
        let (clock, preparing) = (&service.config.clock, Arc::clone(&service));
        let committer = Committer::new(Arc::clone(&service));
        service.spawn(task::once(&**clock, "journal_commit", committer.run()));
        service.spawn(task::restarting(clock, "journal_preparation", move || {
            Arc::clone(&preparing).prepare_successors()
        }));
        service
    }

    pub(super) fn stop(&self) {
        self.set_phase(Phase::Closed);
        self.stopped.send_replace(true);
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        let mut state = self.state.lock();
        if state.phase != Phase::Closed {
            state.phase = phase;
        }
        // Now, because their leases may be gone by the next commit.
        let refused = (state.phase != Phase::Open).then(|| state.refuse_ahead());
        drop(state);
        drop(refused);
        self.queued.notify_one();
    }

    pub(super) fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    /// Takes the journal out of use, so that a fault in it or in one file blocks no other log.
    pub(super) fn degrade(&self, error: &io::Error) {
        if self.phase() == Phase::Open {
            tracing::error!(%error, "suspending the journal; nothing is lost, and each partition syncs its own file meanwhile");
            self.set_phase(Phase::Degraded);
            self.demand.notify_one();
        }
    }

    pub(super) fn is_disk_full(&self) -> bool {
        let reserve = self.config.reserve.as_ref();
        reserve.is_some_and(Reserve::is_given_back)
    }

    /// Gives up the journal's disk space once the reserve is released.
    pub(super) fn check_space(&self) {
        if self.is_disk_full() {
            self.degrade(&io::ErrorKind::StorageFull.into());
        }
    }

    /// A commit takes no more entries beyond this size: at most half of one of the journal's segments.
    pub(super) fn max_commit_bytes(&self) -> u64 {
        (self.config.max_bytes / 16).clamp(1, 8 << 20)
    }

    pub(super) fn stats(&self) -> JournalStats {
        let state = self.state.lock();
        JournalStats {
            used_bytes: state.budget.used_bytes,
            ..state.stats
        }
    }

    /// Runs a task until it ends or the journal stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stopped = self.stopped.subscribe();
        self.executor.spawn(
            &*self.config.clock,
            Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = stopped.wait_for(|stopped| *stopped) => {}
                    () = task => {}
                }
            }),
        );
    }

    /// Starts a task now. Dropping the returned future does not cancel it.
    pub(super) fn run<T>(&self, task: T) -> impl Future<Output = io::Result<()>> + use<T>
    where
        T: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (done, result) = oneshot::channel();
        self.spawn(task::child(async move { drop(done.send(task.await)) }));
        async { result.await.map_err(|_| closed())? }
    }

    /// Whether small appends should be journaled. Counts one to the file `appending`.
    pub(super) fn is_wanted(&self, appending: Option<u64>) -> bool {
        let (mut state, few) = (self.state.lock(), self.config.direct_files);
        let is_wide = match appending {
            Some(file) => state.spread.record(file, few),
            None => state.spread.is_wide(few),
        };
        if is_wide && state.phase == Phase::Unused {
            self.demand.notify_one();
        }
        is_wide && state.phase == Phase::Open
    }

    pub(super) fn begin_lease(&self, file: &Arc<File>) {
        let mut state = self.state.lock();
        state.leased.insert(file.id, Arc::clone(file));
        state.budget.files = state.leased.len() as u64;
    }

    pub(super) fn end_lease(&self, file: &File) {
        self.end_lease_if(file, |_| true);
    }

    pub(super) fn end_lease_if(&self, file: &File, is_over: impl FnOnce(&mut Lease) -> bool) {
        let Some(_lease) = file.state.lock().lease.take_if(is_over) else {
            return;
        };
        let mut state = self.state.lock();
        state.leased.remove(&file.id);
        state.budget.files = state.leased.len() as u64;
    }

    /// Queues an entry now, and resolves once it is durable. An append waits there while the journal has no room.
    /// Returns `false` if nothing was written, because the journal takes no appends or was retired.
    pub(super) fn commit(
        &self,
        mut request: Request,
    ) -> impl Future<Output = io::Result<bool>> + use<> {
        let (done, result) = oneshot::channel();
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if request.append.is_some() && state.phase != Phase::Open {
            let _ = done.send(Ok(false));
        } else if let Some(queue) = &mut state.queue {
            let history = request.append.as_mut().map(|append| &mut append.history);
            let ends_linger =
                history.is_some_and(|history| self.note_return(&mut state.linger, history));
            let is_first = queue.push(Queued { request, done });
            if state.budget.room() == 0 {
                state.stats.stalled_appends += queue.stall();
            }
            self.announce(guard, is_first, ends_linger);
        }
        async { result.await.map_err(|_| closed())? }
    }

    /// Returns whether a commit has waited only for this writer.
    pub(super) fn note_return(&self, linger: &mut Linger, writer: &mut History) -> bool {
        linger.arrived(writer, || self.config.clock.now())
    }

    /// Counts a new entry, and wakes the commit task if need be.
    pub(super) fn announce(
        &self,
        mut state: MutexGuard<'_, State>,
        is_first: bool,
        ends_linger: bool,
    ) {
        state.stats.entries += 1;
        drop(state);
        if ends_linger {
            self.returned.notify_one();
        }
        if is_first || ends_linger {
            self.queued.notify_one();
        }
    }

    /// Reports work of the running checkpoint, which makes room for appends.
    pub(super) fn advance_checkpoint(&self, work: u64) {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::Mutant::StopWhileFull.is_planted() {
            return;
        }
        let now = self.config.clock.now();
        if self.state.lock().budget.advance(work, now) {
            self.queued.notify_one();
        }
    }

    /// Waits for a turn to release a file for anything but an append. Such releases queue before
    /// they take the gate, so that a backlog of them holds up no append.
    pub(super) async fn release_turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.releases).acquire_owned().await.ok()
    }

    /// Syncs a file and voids its entries. Needs no room, so it works while the journal is full.
    pub(super) fn release(
        self: &Arc<Self>,
        file: &Arc<File>,
        gate: Gate,
        turn: Option<OwnedSemaphorePermit>,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let (service, file) = (Arc::clone(self), Arc::clone(file));
        self.run(async move {
            service.flush_in_turn(&file, u64::MAX).await?;
            drop(turn);
            // The cache's entries need no voiding. A replay writes the bytes that the file now has.
            file.state.lock().lease.take_if(|lease| lease.is_cached);
            let Some(name) = file.with_lease(|lease| Arc::clone(&lease.name)) else {
                return Ok(());
            };
            let request = Request {
                file: Arc::clone(&file),
                name,
                append: None,
                gate,
            };
            if !service.commit(request).await? && file.is_leased() {
                return Err(closed());
            }
            Ok(())
        })
    }

    /// Creates the journal's files and starts their background tasks.
    pub(super) async fn create_store(self: &Arc<Self>) -> io::Result<()> {
        let mut slot = self.store.lock().await;
        if self.phase() != Phase::Unused {
            return Ok(());
        }
        let store = slot.insert(Box::pin(Store::create(&self.fs, &self.config)).await?);
        let (maintenance, clock) = (store.log.maintenance(), store.log.clock());
        self.spawn(async move {
            while maintenance.wait().await {
                if maintenance.run().await.is_err() {
                    clock.sleep(RETRY_DELAY).await;
                }
            }
        });
        self.set_phase(Phase::Open);
        Ok(())
    }

    async fn prepare_successors(self: Arc<Self>) {
        loop {
            self.needs_successor.notified().await;
            let preparation = match &*self.store.lock().await {
                Some(store) if store.needs_successor() && self.phase() == Phase::Open => {
                    store.log.preparation(None)
                }
                _ => continue,
            };
            // Without a successor, the log creates its next file itself.
            let Ok(prepared) = preparation.run().await else {
                self.config.clock.sleep(RETRY_DELAY).await;
                continue;
            };
            if let Some(store) = &mut *self.store.lock().await {
                let _ = store.log.arm(prepared);
            }
        }
    }
}
