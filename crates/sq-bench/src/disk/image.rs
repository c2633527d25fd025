//! A FUSE file system of one file, whose reads and writes complete when [`Admission`] says so.
//!
//! Without a write cache it leaves `fsync` unimplemented, which the kernel takes for success.

use std::io::{self, Write as _};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, INodeNo, InitFlags, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyWrite, Request, WriteFlags,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use sq_sim::Instant;

use super::admission::{Admission, Limits};
use super::cache::{Loss, WriteCache};
use super::contents::Contents;
use super::faults::{Errors, Faults};
use crate::time::{now, sleep};

const SIZE_BYTES: u64 = 64 << 30;
/// The kernel splits a larger request into several operations.
pub(super) const OPERATION_BYTES: u32 = 256 << 10;
const QUEUE_DEPTH: u16 = 256;
/// How soon a waiting operation notices that the limits were lifted.
const LIFT_POLL: Duration = Duration::from_millis(20);
/// A disk hangs after this long even if the chosen flush has not arrived.
const FLUSH_WAIT: Duration = Duration::from_secs(2);

/// What one or more disks have been asked to do.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) operations: u64,
    pub(crate) written_bytes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) injected_errors: u64,
    /// Written, but not flushed before a power cut.
    pub(crate) lost_bytes: u64,
}

impl Counts {
    pub(crate) fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            operations: with(self.operations, other.operations),
            written_bytes: with(self.written_bytes, other.written_bytes),
            read_bytes: with(self.read_bytes, other.read_bytes),
            injected_errors: with(self.injected_errors, other.injected_errors),
            lost_bytes: with(self.lost_bytes, other.lost_bytes),
        }
    }
}

enum Reply {
    Read {
        reply: ReplyData,
        offset: u64,
        size: u32,
    },
    Write {
        reply: ReplyWrite,
        size: u32,
    },
}

#[derive(Default)]
struct State {
    /// With the time at which the limits were set; `None` while they are lifted.
    admission: Option<(Instant, Admission)>,
    counts: Counts,
    /// Why the first failed write failed.
    failure: Option<String>,
}

struct Device {
    contents: Contents,
    cache: Option<WriteCache>,
    faults: Faults,
}

impl Device {
    /// Returns false for an injected error, which stores nothing.
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<bool> {
        if self.faults.errors.fails_write(data) {
            return Ok(false);
        }
        match &mut self.cache {
            Some(cache) => cache.write(&mut self.contents, offset, data)?,
            None => self.contents.write(offset, data)?,
        }
        Ok(true)
    }

    fn cache(&mut self) -> Result<(&mut WriteCache, &mut Contents)> {
        let cache = self
            .cache
            .as_mut()
            .context("a power cut needs --write-cache")?;
        Ok((cache, &mut self.contents))
    }
}

pub(super) struct Model {
    state: Mutex<State>,
    device: Mutex<Device>,
    /// Signals the start and the end of a hang.
    faults_changed: Condvar,
}

impl Model {
    pub(super) fn new(memory_mib: Option<u32>, has_write_cache: bool) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            state: Mutex::default(),
            device: Mutex::new(Device {
                contents: Contents::new(SIZE_BYTES, memory_mib)?,
                cache: has_write_cache.then(WriteCache::default),
                faults: Faults::default(),
            }),
            faults_changed: Condvar::new(),
        }))
    }

    /// Returns once the disk hangs.
    pub(super) fn hang(&self, at_flush: u32) {
        let mut device = self.device.lock();
        device.faults.flushes_left.get_or_insert(at_flush);
        self.faults_changed.wait_while_for(
            &mut device,
            |device| !device.faults.is_hung(),
            FLUSH_WAIT,
        );
        device.faults.flushes_left = Some(0);
    }

    pub(super) fn inject(&self, errors: Errors) {
        self.device.lock().faults.errors = errors;
    }

    pub(super) fn heal(&self) {
        self.device.lock().faults = Faults::default();
        self.faults_changed.notify_all();
    }

    pub(super) fn cut_power(&self) -> Result<()> {
        self.device.lock().cache()?.0.cut_power();
        Ok(())
    }

    pub(super) fn restore_power(&self, loss: Loss) -> Result<()> {
        let mut device = self.device.lock();
        let (cache, contents) = device.cache()?;
        self.state.lock().counts.lost_bytes += cache.restore_power(contents, loss)?;
        Ok(())
    }

    /// Blocks during a hang. The kernel queues the other requests meanwhile.
    fn responding_device(&self) -> MutexGuard<'_, Device> {
        let mut device = self.device.lock();
        self.faults_changed
            .wait_while(&mut device, |device| device.faults.is_hung());
        device
    }

    fn injected_error(&self) -> Errno {
        self.state.lock().counts.injected_errors += 1;
        Errno::EIO
    }

    pub(super) fn limit(&self, limits: Option<Limits>) {
        self.state.lock().admission = limits.map(|limits| (now(), Admission::new(limits)));
    }

    pub(super) fn counts(&self) -> Result<Counts, String> {
        let state = self.state.lock();
        state.failure.clone().map_or(Ok(state.counts), Err)
    }

    /// Counts an operation, and returns its completion time if there are limits.
    fn admit(&self, read_bytes: u32, written_bytes: u32) -> Option<Instant> {
        let mut state = self.state.lock();
        state.counts = state.counts.plus(Counts {
            operations: 1,
            written_bytes: written_bytes.into(),
            read_bytes: read_bytes.into(),
            ..Counts::default()
        });
        let (origin, admission) = state.admission.as_mut()?;
        Some(*origin + admission.admit(now() - *origin, read_bytes + written_bytes))
    }

    fn complete_in_order(&self, queue: mpsc::Receiver<(Instant, Reply)>) {
        for (due, reply) in queue {
            while now() < due && self.state.lock().admission.is_some() {
                sleep(due.saturating_duration_since(now()).min(LIFT_POLL));
            }
            self.complete(reply);
        }
    }

    fn complete(&self, reply: Reply) {
        match reply {
            Reply::Write { reply, size } => reply.written(size),
            Reply::Read {
                reply,
                offset,
                size,
            } => {
                let device = &mut *self.responding_device();
                match device.contents.read(offset, size as usize) {
                    Some(data) if device.faults.errors.fails_read(data) => {
                        reply.error(self.injected_error());
                    }
                    Some(data) => reply.data(data),
                    None => reply.error(Errno::EINVAL),
                }
            }
        }
    }

    fn fail(&self, error: &anyhow::Error) {
        self.state.lock().failure.get_or_insert_with(|| {
            let failure = format!("a modelled disk failed: {error:#}");
            // Its users see only I/O errors, and may retry for a while.
            let _ = writeln!(io::stderr(), "{failure}");
            failure
        });
    }
}

pub(super) struct Image {
    model: Arc<Model>,
    /// The kernel bounds it, by [`QUEUE_DEPTH`].
    queue: mpsc::Sender<(Instant, Reply)>,
}

impl Image {
    pub(super) fn new(model: Arc<Model>) -> Result<Self> {
        let (queue, waiting) = mpsc::channel();
        let completer = Arc::clone(&model);
        thread::Builder::new()
            .name("disk-completions".to_owned())
            .spawn(move || completer.complete_in_order(waiting))?;
        Ok(Self { model, queue })
    }

    fn complete_at(&self, due: Option<Instant>, reply: Reply) {
        match due {
            // A reply that is dropped answers with EIO.
            Some(due) => drop(self.queue.send((due, reply))),
            None => self.model.complete(reply),
        }
    }
}

impl Filesystem for Image {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The read-ahead also sets the size of a request. An error means that it is smaller already.
        let _ = config.set_max_readahead(OPERATION_BYTES);
        let is_supported = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_write(OPERATION_BYTES).is_ok()
            && config.set_max_background(QUEUE_DEPTH).is_ok();
        is_supported
            .then_some(())
            .ok_or_else(|| io::Error::other("this kernel's FUSE has no asynchronous direct I/O"))
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: SIZE_BYTES,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 0,
            flags: 0,
        };
        reply.attr(&Duration::from_hours(24), &attributes);
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.model.device.lock().faults.count_flush();
        self.model.faults_changed.notify_all();
        match &mut self.model.responding_device().cache {
            Some(cache) => {
                cache.flush();
                reply.ok();
            }
            None => reply.error(Errno::ENOSYS),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.complete_at(
            self.model.admit(size, 0),
            Reply::Read {
                reply,
                offset,
                size,
            },
        );
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Ok(size) = u32::try_from(data.len()) else {
            return reply.error(Errno::EINVAL);
        };
        // Admitting first makes the copy a part of the latency.
        let due = self.model.admit(0, size);
        let stored = self.model.responding_device().write(offset, data);
        match stored {
            Ok(false) => reply.error(self.model.injected_error()),
            Ok(true) => self.complete_at(due, Reply::Write { reply, size }),
            Err(error) => {
                self.model.fail(&error);
                reply.error(Errno::EIO);
            }
        }
    }
}
