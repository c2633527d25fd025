//! Makes the pending bytes of leased files durable, for a checkpoint of the journal or the cache, or ahead of it.
//!
//! A sync after a file has grown also commits the file system's own journal. Files that are written
//! first and synced afterwards share that commit.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::file::{File, Lease};
use super::service::{MAX_FLUSHES, Phase, Service};
use crate::scheduler::IoClass;

/// The files that are written before their syncs. It is below the usual number of cached descriptors.
const GROUP_FILES: usize = 256;
/// A file's write or sync counts as this much work, besides its bytes.
const STEP_BYTES: u64 = 32 << 10;
/// A commit's sync also waits for whatever else is in the disk's write cache. So an unhurried flush syncs after this many bytes.
const MAX_CACHED_BYTES: u64 = 512 << 10;
/// A file with more pending bytes is flushed ahead of the checkpoint, because its appends wait while a release writes them.
const MAX_PENDING_BYTES: u64 = 8 << 20;

pub(super) fn early_if_large(service: &Arc<Service>, file: &Arc<File>, lease: &mut Lease) {
    let unsynced = lease.pending.unsynced();
    let end = unsynced.start + MAX_PENDING_BYTES;
    if unsynced.end <= end || std::mem::replace(&mut lease.has_early_flush, true) {
        return;
    }
    let (owner, file) = (Arc::clone(service), Arc::clone(file));
    service.spawn(sq_sim::task::child(async move {
        let _turn = owner.early_flush.lock().await;
        if let Err(error) = IoClass::Checkpoint.scope(file.flush_until(end)).await {
            owner.degrade(&error);
        }
        file.with_lease(|lease| lease.has_early_flush = false);
    }));
}

/// Whose room a flush frees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Journal,
    Cache,
}

impl Owner {
    fn class(self) -> IoClass {
        match self {
            Self::Journal => IoClass::Checkpoint,
            Self::Cache => IoClass::WriteBack,
        }
    }

    fn group_files(self) -> usize {
        match self {
            Self::Journal => GROUP_FILES,
            Self::Cache => GROUP_FILES / 2,
        }
    }

    fn advance(self, service: &Service, work: u64) {
        match self {
            Self::Journal => service.advance_checkpoint(work),
            Self::Cache => service.cache.advance(work, service.config.clock.now()),
        }
    }

    /// Cached bytes have a deadline, and are durable nowhere else.
    fn is_urgent(self, service: &Service) -> bool {
        let state = service.state.lock();
        self == Self::Cache || state.phase != Phase::Open || state.budget.is_short()
    }
}

#[derive(Clone, Debug)]
struct Target {
    file: Arc<File>,
    /// Later bytes are left to the next checkpoint, so that the work is known in advance.
    end: u64,
    bytes: u64,
}

impl Target {
    /// Writes and syncs its first bytes.
    async fn flush_front(&mut self, service: &Service) -> io::Result<()> {
        let bytes = self.bytes.min(MAX_CACHED_BYTES);
        self.bytes -= bytes;
        self.file.flush_until(self.end - self.bytes).await?;
        service.advance_checkpoint(bytes);
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Write,
    Sync,
}

/// The bytes that were pending when it was made.
#[derive(Debug)]
pub(super) struct Flush(Vec<Target>, Owner);

impl Flush {
    pub(super) fn plan(service: &Service) -> Self {
        let files = service.state.lock().leased.values().cloned().collect();
        Self::of(files, Owner::Journal)
    }

    pub(super) fn of(files: Vec<Arc<File>>, owner: Owner) -> Self {
        let targets = files.into_iter().filter_map(|file| {
            let unsynced = file.with_lease(|lease| lease.pending.unsynced())?;
            let (end, bytes) = (unsynced.end, unsynced.end - unsynced.start);
            Some(Target { file, end, bytes })
        });
        Self(targets.collect(), owner)
    }

    /// The total that [`run`](Self::run) reports to the budget.
    pub(super) fn work(&self) -> u64 {
        self.0.iter().map(|t| t.bytes + 2 * STEP_BYTES).sum()
    }

    /// Returns the files. One that fails does not keep the others from being flushed.
    pub(super) async fn run(self, service: &Arc<Service>) -> io::Result<Vec<Arc<File>>> {
        let (owner, mut result, mut unsynced) = (self.1, Ok(()), Vec::new());
        let run = |step: Step, files| owner.class().scope(step.run_all(service, owner, files));
        for group in self.0.chunks(owner.group_files()) {
            let sync = run(Step::Sync, std::mem::replace(&mut unsynced, group.to_vec()));
            let write = run(Step::Write, group.to_vec());
            let (synced, written) = match owner {
                Owner::Journal => (sync.await, write.await),
                // No commits keep the disk busy during its syncs.
                Owner::Cache => tokio::join!(biased; sync, write),
            };
            result = result.and(synced).and(written);
        }
        result = result.and(run(Step::Sync, unsynced).await);
        result.map(|()| self.0.into_iter().map(|target| target.file).collect())
    }
}

impl Step {
    /// Takes one file at a time to spare appends, and several once they gain on the checkpoint.
    async fn run_all(
        self,
        service: &Arc<Service>,
        owner: Owner,
        targets: Vec<Target>,
    ) -> io::Result<()> {
        let (mut targets, mut result, mut cached_bytes) = (VecDeque::from(targets), Ok(()), 0);
        while !owner.is_urgent(service)
            && let Some(mut target) = targets.pop_front()
        {
            cached_bytes += target.bytes;
            if self == Self::Write && cached_bytes > MAX_CACHED_BYTES {
                result = result.and(target.flush_front(service).await);
                targets.push_front(target);
                cached_bytes = 0;
            } else {
                result = result.and(self.run(service, owner, target).await);
            }
        }
        let count = targets.len().min(MAX_FLUSHES);
        let targets = Arc::new(Mutex::new(targets));
        let start_worker = |_| {
            let (shared, targets) = (Arc::clone(service), Arc::clone(&targets));
            service.run(owner.class().scope(async move {
                let mut result = Ok(());
                for target in std::iter::from_fn(|| targets.lock().pop_front()) {
                    result = result.and(self.run(&shared, owner, target).await);
                }
                result
            }))
        };
        for worker in (0..count).map(start_worker).collect::<Vec<_>>() {
            result = result.and(worker.await);
        }
        result
    }

    async fn run(self, service: &Service, owner: Owner, target: Target) -> io::Result<()> {
        let mut work = STEP_BYTES;
        match self {
            Self::Write => {
                work += target.bytes;
                let report = |bytes: u64| {
                    owner.advance(service, bytes.min(work));
                    work = work.saturating_sub(bytes);
                };
                target.file.write_until(target.end, report).await?;
            }
            Self::Sync => target.file.flush_until(target.end).await?,
        }
        owner.advance(service, work);
        Ok(())
    }
}
