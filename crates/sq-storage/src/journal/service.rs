//! The running journal: admits entries, commits them in groups and releases files.
//!
//! 1. A **file handle** takes its file's gate, waits for room in the journal and queues an entry.
//! 2. The **commit task** writes and syncs the queued entries as one frame.
//! 3. It applies each entry: a write starts or extends the file's lease, and a release ends it.
//!    Then it opens the gate and answers the caller.
//!
//! A failed commit degrades the journal. Appends then go directly to their files until it is retired.
//!
//! Invariant: a file has a lease whenever replay might write to it. A failed write therefore takes
//! a lease too, because its frame may have reached the disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sq_sim::FileHandle;
use sq_sim::task;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

use super::config::JournalConfig;
use super::file::{File, Gate, Lease};
use super::format::{NewEntry, Write};
use super::fs::JournaledFileSystem;
use super::log::Store;
use super::pending::Pending;
use super::policy::Spread;
use super::queue::{Group, Queue};
use crate::log::Executor;
use crate::reserve::Reserve;

/// Segment files written at a time. Each may block one of the executor's threads.
pub(super) const MAX_FLUSHES: usize = 4;
/// The pause after a background task fails.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Charged per entry, for its bookkeeping in memory and its frame header on disk.
const ENTRY_OVERHEAD: u64 = 128;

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
    /// Appends that waited because the journal was full.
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
    pub(super) stats: JournalStats,
    pub(super) leased: BTreeMap<u64, Arc<File>>,
    spread: Spread,
    /// `None` once the commit task has ended.
    queue: Option<Queue<Queued>>,
}

/// The origin of an entry.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) file: Arc<File>,
    /// The handle that a write came through.
    pub(super) handle: Option<Arc<dyn FileHandle>>,
    pub(super) gate: Gate,
}

#[derive(Debug)]
struct Queued {
    caller: Caller,
    name: Arc<str>,
    /// The position and padding of a write.
    write: Option<(u64, u16)>,
    cost: u64,
    done: oneshot::Sender<io::Result<bool>>,
}

/// The commit task's reference to the service. Dropping it fails the queued entries and all later ones.
struct Committer(Arc<Service>);

impl Committer {
    async fn run(self) {
        loop {
            self.0.queued.notified().await;
            while self.0.commit_group().await {}
        }
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        let _queue = self.0.state.lock().queue.take();
    }
}

/// Lock order: `checkpointing`, `store`, a file's state, `state`.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) config: JournalConfig,
    pub(super) fs: Arc<JournaledFileSystem>,
    pub(super) state: Mutex<State>,
    /// Held until a commit's entries are applied. Leases begin and grow only under it.
    pub(super) store: tokio::sync::Mutex<Option<Store>>,
    pub(super) checkpointing: tokio::sync::Mutex<()>,
    /// Wakes the checkpoint task.
    pub(super) demand: Notify,
    /// Wakes appends that wait for room.
    pub(super) room: Notify,
    flushes: Semaphore,
    releases: Arc<Semaphore>,
    needs_successor: Notify,
    /// Wakes the commit task.
    queued: Notify,
    stopped: watch::Sender<bool>,
    executor: Executor,
}

pub(super) fn closed() -> io::Error {
    io::Error::other("the journal is closed")
}

impl Service {
    pub(super) fn start(
        fs: JournaledFileSystem,
        config: JournalConfig,
        executor: Executor,
    ) -> Arc<Self> {
        let service = Arc::new(Self {
            config,
            fs: Arc::new(fs),
            state: Mutex::new(State {
                queue: Some(Queue::default()),
                ..State::default()
            }),
            store: None.into(),
            checkpointing: ().into(),
            demand: Notify::new(),
            room: Notify::new(),
            flushes: Semaphore::new(MAX_FLUSHES),
            releases: Arc::new(Semaphore::new(MAX_FLUSHES)),
            needs_successor: Notify::new(),
            queued: Notify::new(),
            stopped: watch::Sender::new(false),
            executor,
        });
        let (clock, preparing) = (&service.config.clock, Arc::clone(&service));
        let committer = Committer(Arc::clone(&service));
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
        drop(state);
        self.room.notify_waiters();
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

    /// Gives up the journal's disk space once the reserve is released.
    pub(super) fn check_space(&self) {
        if self
            .config
            .reserve
            .as_ref()
            .is_some_and(Reserve::is_given_back)
        {
            self.degrade(&io::ErrorKind::StorageFull.into());
        }
    }

    pub(super) fn stats(&self) -> JournalStats {
        self.state.lock().stats
    }

    /// Runs a task until it ends or the journal stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stopped = self.stopped.subscribe();
        self.executor.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = task => {}
            }
        }));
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

    pub(super) fn end_lease(&self, file: &File) {
        let _lease = file.state.lock().lease.take();
        self.state.lock().leased.remove(&file.id);
    }

    /// Makes an entry durable. A write first waits while the journal is full. Returns `false` if nothing was
    /// written, because the journal takes no appends or was retired.
    pub(super) async fn commit(&self, entry: NewEntry<'_>, caller: Caller) -> io::Result<bool> {
        let (done, result) = oneshot::channel();
        let queued = Queued {
            caller,
            name: Arc::clone(entry.name),
            write: entry.write,
            cost: entry.len() as u64 + ENTRY_OVERHEAD,
            done,
        };
        let mut is_first = true;
        loop {
            let freed = self.room.notified();
            {
                let mut state = self.state.lock();
                let is_write = entry.write.is_some();
                if is_write && state.phase != Phase::Open {
                    return Ok(false);
                }
                if !is_write || state.stats.used_bytes <= self.config.max_bytes {
                    self.enqueue(&entry, queued, state)?;
                    break;
                }
                state.stats.stalled_appends += u64::from(std::mem::take(&mut is_first));
            }
            freed.await;
        }
        result.await.map_err(|_| closed())?
    }

    fn enqueue(
        &self,
        entry: &NewEntry<'_>,
        queued: Queued,
        mut state: MutexGuard<'_, State>,
    ) -> io::Result<()> {
        let charged = state.stats.used_bytes..state.stats.used_bytes + queued.cost;
        let queue = state.queue.as_mut().ok_or_else(closed)?;
        let was_empty = queue.is_empty();
        queue.push(entry, queued);
        state.stats.entries += 1;
        state.stats.used_bytes = charged.end;
        drop(state);
        if charged.contains(&(self.config.max_bytes / 2)) {
            self.demand.notify_one();
        }
        if was_empty {
            self.queued.notify_one();
        }
        Ok(())
    }

    pub(super) async fn flush(&self, file: &File) -> io::Result<()> {
        let _permit = self.flushes.acquire().await;
        file.flush().await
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
            service.flush(&file).await?;
            drop(turn);
            let Some(name) = file.with_lease(|lease| Arc::clone(&lease.name)) else {
                return Ok(());
            };
            let caller = Caller {
                file: Arc::clone(&file),
                handle: None,
                gate,
            };
            if !service.commit(NewEntry::release(&name), caller).await? && file.is_leased() {
                return Err(closed());
            }
            Ok(())
        })
    }

    /// Commits the oldest group. Returns whether there was one.
    async fn commit_group(&self) -> bool {
        let mut store = self.store.lock().await;
        let group = self.state.lock().queue.as_mut().and_then(Queue::pop);
        let Some(Group { payload, entries }) = group else {
            return false;
        };
        let cost: u64 = entries.iter().map(|(queued, _)| queued.cost).sum();
        let Some(store) = &mut *store else {
            self.state.lock().stats.used_bytes -= cost;
            for (queued, _) in entries {
                let _ = queued.done.send(Ok(false));
            }
            return true;
        };
        let offset = store.log.next_offset();
        let result = store.append(vec![payload.clone()]).await;
        match &result {
            Err(error) => self.degrade(error),
            Ok(()) => self.check_space(),
        }
        self.state.lock().stats.commits += 1;
        store.charged_bytes += cost;
        for (queued, data) in entries {
            self.apply(queued, payload.slice(data), offset, &result);
        }
        if store.needs_successor() {
            self.needs_successor.notify_one();
        }
        true
    }

    fn apply(&self, queued: Queued, data: Bytes, offset: u64, result: &io::Result<()>) {
        let Caller { file, handle, gate } = queued.caller;
        if let Some((position, padding)) = queued.write {
            let state = &mut *file.state.lock();
            let lease = state.lease.get_or_insert_with(|| {
                self.state.lock().leased.insert(file.id, Arc::clone(&file));
                Lease::new(queued.name, handle, Pending::new(position))
            });
            lease.last_entry = offset;
            if result.is_ok() {
                lease.pending.push(Write {
                    position,
                    data,
                    padding,
                });
            }
            state.end = Some(lease.pending.end());
        } else if result.is_ok() {
            self.end_lease(&file);
        }
        drop(gate);
        let result = result.as_ref().map(|()| true);
        let _ = queued
            .done
            .send(result.map_err(|error| io::Error::new(error.kind(), error.to_string())));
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
