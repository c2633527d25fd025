//! A broker's schedulers: which disk a path is on, and what each class has done there.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sq_sim::Clock;

use super::class::IoClass;
use super::gate::{Gate, Ticket};
use super::policy::{DiskPolicy, Kind, Request, SMALL_BYTES};

/// The schedulers of the data directory's disk and of the journal's.
#[derive(Debug)]
pub struct Schedulers {
    data: Arc<Scheduler>,
    /// The same as `data`, unless the journal has its own directory.
    journal: Arc<Scheduler>,
    journal_dir: PathBuf,
    metadata_paths: Vec<PathBuf>,
}

/// One disk's counters.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DiskStats {
    /// `data` or `journal`.
    pub name: &'static str,
    /// The limit on queued I/O that is in flight.
    pub window_bytes: u64,
    /// One for each class.
    pub classes: Vec<ClassStats>,
}

/// One class's counters.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ClassStats {
    /// The class.
    pub class: IoClass,
    /// Bytes written, and bytes read that were not in the page cache.
    pub bytes: u64,
    /// The time that its operations were queued.
    pub wait: Duration,
    /// The operations that are queued now.
    pub queued: usize,
}

impl Schedulers {
    /// I/O to the files at or under `metadata_paths` never waits.
    pub fn new(
        journal_dir: PathBuf,
        has_journal_disk: bool,
        metadata_paths: Vec<PathBuf>,
        clock: &Arc<dyn Clock>,
    ) -> Self {
        let data = Scheduler::new(clock);
        Self {
            journal: if has_journal_disk {
                Scheduler::new(clock)
            } else {
                Arc::clone(&data)
            },
            data,
            journal_dir,
            metadata_paths,
        }
    }

    /// The counters of each disk.
    pub fn stats(&self) -> Vec<DiskStats> {
        let mut disks = vec![self.data.stats("data")];
        if !Arc::ptr_eq(&self.data, &self.journal) {
            disks.push(self.journal.stats("journal"));
        }
        disks
    }

    pub(crate) fn journal(&self) -> &Arc<Scheduler> {
        &self.journal
    }

    /// The scheduler of a path, and the class of large appends to it.
    pub(super) fn route(&self, path: &Path) -> Route {
        let (scheduler, mut class) = if path.starts_with(&self.journal_dir) {
            (&self.journal, IoClass::Journal)
        } else {
            (&self.data, IoClass::BulkAppend)
        };
        if self.metadata_paths.iter().any(|own| path.starts_with(own)) {
            class = IoClass::Metadata;
        }
        Route {
            scheduler: Arc::clone(scheduler),
            class,
        }
    }
}

/// Where the I/O of one path is queued.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) scheduler: Arc<Scheduler>,
    class: IoClass,
}

impl Route {
    /// The class of an operation that the running task starts.
    pub(super) fn class(&self, kind: Kind, bytes: u64) -> IoClass {
        match (self.class, IoClass::current(), kind) {
            (IoClass::Metadata, ..) => IoClass::Metadata,
            (_, Some(class), _) => class,
            (_, None, Kind::Read) => IoClass::ColdRead,
            (class, None, Kind::Write) if bytes > SMALL_BYTES => class,
            (_, None, Kind::Write | Kind::Sync) => IoClass::Append,
        }
    }

    /// Queues an operation. Returns `None` if it may run at once, and whole.
    pub(super) fn submit(&self, kind: Kind, bytes: u64) -> Option<Queued<'_>> {
        let class = self.class(kind, bytes);
        let counters = self.scheduler.counters(class)?;
        if matches!(class, IoClass::Metadata | IoClass::Append) {
            return None;
        }
        let ticket = self.scheduler.gate.submit(Request { class, kind, bytes });
        Some(Queued { ticket, counters })
    }

    /// Counts the bytes of a read or write.
    pub(super) fn count(&self, kind: Kind, bytes: u64) {
        if let Some(counters) = self.scheduler.counters(self.class(kind, bytes)) {
            counters.bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Runs a sync that writes `buffered_bytes`.
    pub(super) async fn sync<S: Future>(
        &self,
        buffered_bytes: u64,
        sync: impl FnOnce() -> S,
    ) -> S::Output {
        let mut queued = self.submit(Kind::Sync, buffered_bytes);
        if let Some(queued) = &mut queued {
            queued.next_chunk().await;
        }
        sync().await
    }
}

/// An operation that runs in chunks.
pub(super) struct Queued<'a> {
    ticket: Ticket<DiskPolicy>,
    counters: &'a Counters,
}

impl Queued<'_> {
    /// Waits until a chunk may run, and returns its size. Only call it while bytes are left.
    pub(super) async fn next_chunk(&mut self) -> u64 {
        let (bytes, wait) = self.ticket.wait().await;
        let micros = wait.as_micros().try_into().unwrap_or(0);
        self.counters.wait_micros.fetch_add(micros, Relaxed);
        bytes
    }

    /// Returns how long it took.
    pub(super) fn complete_chunk(&mut self) -> Duration {
        self.ticket.complete()
    }
}

/// The scheduler of one disk.
#[derive(Debug)]
pub(crate) struct Scheduler {
    gate: Arc<Gate<DiskPolicy>>,
    counters: [Counters; IoClass::ALL.len()],
}

#[derive(Debug, Default)]
struct Counters {
    bytes: AtomicU64,
    wait_micros: AtomicU64,
}

impl Scheduler {
    fn new(clock: &Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            gate: Gate::new(DiskPolicy::new(clock.now()), Arc::clone(clock)),
            counters: Default::default(),
        })
    }

    fn counters(&self, class: IoClass) -> Option<&Counters> {
        self.counters.get(class as usize)
    }

    /// Notes a small append, which keeps the disk's queue at its shortest for a while.
    pub(super) fn protect(&self) {
        self.gate.with_policy(DiskPolicy::protect);
    }

    pub(super) fn reads_directly(&self) -> bool {
        (self.gate).with_policy(|policy, now| policy.direct_reads.are_on(now))
    }

    pub(super) fn record_direct_read(&self, bytes: u64, latency: Duration) {
        (self.gate).with_policy(|policy, now| policy.direct_reads.record(bytes, latency, now));
    }

    pub(super) fn may_prefetch(&self, bytes: u64) -> bool {
        (self.gate).with_policy(|policy, _| policy.may_prefetch(bytes))
    }

    /// The bytes of large appends that one journal commit may hold, because small ones wait for it.
    pub(crate) fn max_commit_bytes(&self, has_small_append: bool) -> u64 {
        self.gate.with_policy(|policy, now| {
            if has_small_append {
                policy.protect_commits(now);
            }
            policy.max_commit_bytes(now)
        })
    }

    fn stats(&self, name: &'static str) -> DiskStats {
        self.gate.with_policy(|policy, _| {
            let classes = IoClass::ALL.into_iter().zip(&self.counters);
            let classes = classes.map(|(class, counters)| ClassStats {
                class,
                bytes: counters.bytes.load(Relaxed),
                wait: Duration::from_micros(counters.wait_micros.load(Relaxed)),
                queued: policy.queued(class),
            });
            DiskStats {
                name,
                classes: classes.collect(),
                window_bytes: policy.window_bytes(),
            }
        })
    }
}
