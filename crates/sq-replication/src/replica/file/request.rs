//! The appends whose leaders wait for an answer, whether the bypass or the writer has them.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::mpsc;

use super::write::Write;
use crate::membership::stall::PendingWrite;
use crate::model::messages::{ReplicaError, Report, Response};
use crate::peer::Ticket;
use crate::replica::turns::Turn;

/// The appends that have no answer yet.
#[derive(Default)]
pub(in crate::replica) struct Unanswered {
    entries: Slab<Entry>,
    /// The task will report their progress.
    is_timed: bool,
}

impl Unanswered {
    /// Tells the leaders of those that began after write number `completed`. Returns whether any append is left.
    pub(in crate::replica) fn report_progress(&mut self, completed: u64) -> bool {
        for (_, entry) in &mut self.entries {
            let number = entry.turn.as_ref().map_or(entry.number, Turn::number);
            if std::mem::replace(&mut entry.has_waited, true) && number > completed {
                entry.ticket.report_queued();
            }
        }
        self.is_timed = !self.entries.is_empty();
        if !self.is_timed {
            // After a burst, each report would visit all of its places.
            self.entries.clear();
        }
        self.is_timed
    }
}

struct Entry {
    ticket: Ticket,
    watched: PendingWrite,
    /// Its place among all writes. Once it waits for the writer, that is its replica's.
    number: u64,
    turn: Option<Turn>,
    /// It was already running at the last progress report.
    has_waited: bool,
}

/// The way to the driver's task, which runs for as long as this exists.
pub(in crate::replica) struct Inbox {
    pub(in crate::replica) unanswered: Arc<Mutex<Unanswered>>,
    /// Bounded by the leaders' uncommitted bytes and by the room in the peers' lanes. `None` starts the timer.
    pub(in crate::replica) writes: mpsc::UnboundedSender<Option<Request>>,
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inbox")
    }
}

/// Stands for an [`Entry`]. Dropping it drops the ticket.
#[derive(Debug)]
pub(in crate::replica) struct Waiter {
    inbox: Arc<Inbox>,
    key: Option<usize>,
}

impl Waiter {
    fn take(&mut self) -> Option<Entry> {
        let key = self.key.take()?;
        self.inbox.unanswered.lock().entries.try_remove(key)
    }

    pub(in crate::replica) fn answer(
        mut self,
        result: Result<(), ReplicaError>,
        report: impl FnOnce() -> Option<Report>,
    ) {
        if let Some(mut entry) = self.take() {
            let failure = result.inspect(|()| entry.watched.complete()).err();
            let failure = failure.map(|error| Response::encode_result(Err(error), report()));
            entry.ticket.finish(Ok(failure.unwrap_or_default()));
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        drop(self.take());
    }
}

/// An append whose leader waits for the answer.
#[derive(Debug)]
pub(in crate::replica) struct Request {
    pub(in crate::replica) write: Write,
    pub(in crate::replica) waiter: Waiter,
    number: u64,
}

impl Request {
    pub(in crate::replica) fn new(
        inbox: &Arc<Inbox>,
        write: Write,
        ticket: Ticket,
        watched: PendingWrite,
    ) -> Self {
        let number = write.store.disk.turns.next();
        let mut unanswered = inbox.unanswered.lock();
        let key = Some(unanswered.entries.insert(Entry {
            ticket,
            watched,
            number,
            turn: None,
            has_waited: false,
        }));
        if !std::mem::replace(&mut unanswered.is_timed, true) {
            let _ = inbox.writes.send(None);
        }
        let inbox = Arc::clone(inbox);
        Self {
            write,
            waiter: Waiter { inbox, key },
            number,
        }
    }

    pub(super) fn wall_ms(&self) -> u64 {
        self.write.store.disk.clock.wall_ms()
    }

    /// Answers an append that the journal has written.
    pub(super) fn answer(self, result: Result<(), ReplicaError>) {
        self.write.store.disk.turns.complete(self.number);
        self.waiter.answer(result, || None);
    }

    /// Leaves the append to its replica's writer.
    pub(in crate::replica) fn queue(self) {
        let inbox = Arc::clone(&self.waiter.inbox);
        let mut unanswered = inbox.unanswered.lock();
        if let Some(entry) = (self.waiter.key).and_then(|key| unanswered.entries.get_mut(key)) {
            entry.turn = Some(self.write.replica.turn.clone());
        }
        drop(unanswered);
        let _ = inbox.writes.send(Some(self));
    }
}
