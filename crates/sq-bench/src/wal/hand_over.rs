//! A group commit baseline with no log, which isolates the cost of waking threads.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::{self, Thread};

use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;

use super::subject::DurableLog;
use crate::floor::Floor;

/// Signals to a waiting caller.
const NOTHING: u8 = 0;
const LEAD: u8 = 1;
const DONE: u8 = 2;

struct Caller {
    thread: Thread,
    told: AtomicU8,
}

impl Caller {
    fn tell(&self, what: u8) {
        self.told.store(what, Ordering::Release);
        self.thread.unpark();
    }
}

thread_local! {
    static ME: Arc<Caller> = Arc::new(Caller {
        thread: thread::current(),
        told: AtomicU8::new(NOTHING),
    });
}

/// Group commit without records, checksums, offsets or post-write work. The first waiter writes and syncs for all,
/// passes on the lead, and wakes the others one by one.
pub(super) struct HandOver {
    front: Mutex<Front>,
    disk: Mutex<Disk>,
}

#[derive(Default)]
struct Front {
    waiting: Vec<Arc<Caller>>,
    is_led: bool,
}

struct Disk {
    floor: Floor,
    block: Vec<u8>,
}

impl HandOver {
    pub(super) fn create(dir: &Path) -> Result<Self> {
        Ok(Self {
            front: Mutex::default(),
            disk: Mutex::new(Disk {
                floor: Floor::create(dir)?,
                block: Vec::new(),
            }),
        })
    }

    /// Writes and syncs for all waiters.
    fn lead(&self, me: &Arc<Caller>, len: usize) -> Result<()> {
        let group = std::mem::take(&mut self.front.lock().waiting);
        let mut disk = self.disk.lock();
        let Disk { floor, block } = &mut *disk;
        block.resize(group.len() * len, 0x5a);
        let written = floor.append(block);
        drop(disk);
        let mut front = self.front.lock();
        let next = front.waiting.first().cloned();
        front.is_led = next.is_some();
        drop(front);
        if let Some(next) = next {
            next.tell(LEAD);
        }
        let others = group.iter().filter(|caller| !Arc::ptr_eq(caller, me));
        others.for_each(|caller| caller.tell(DONE));
        written
    }
}

impl DurableLog for HandOver {
    fn append(&self, _: usize, record: &[u8]) -> Result<()> {
        let me = ME.with(Arc::clone);
        me.told.store(NOTHING, Ordering::Relaxed);
        let mut front = self.front.lock();
        front.waiting.push(Arc::clone(&me));
        let leads = !std::mem::replace(&mut front.is_led, true);
        drop(front);
        if leads {
            return self.lead(&me, record.len());
        }
        loop {
            match me.told.load(Ordering::Acquire) {
                NOTHING => thread::park(),
                LEAD => return self.lead(&me, record.len()),
                _ => return Ok(()),
            }
        }
    }

    fn append_all(&self, caller: usize, records: &[Bytes]) -> Result<()> {
        records.iter().try_for_each(|r| self.append(caller, r))
    }
}
