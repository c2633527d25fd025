//! The background task that prepares successors and commits seals.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sq_sim::FileSystem;
use sq_sim::task::Backoff;
use sq_storage::{LogReader, Prepared, Preparer};

use super::calls::{Call, Calls, Kind};
use super::shared::{Core, DriverState, Shared, Work};
use crate::{
    Event, PrepareFailure, Request, Seal, SegmentId, SourceError, SuccessorSource, Ticket, Trigger,
};

/// The maximum in-flight attempts per request. A call may hang, so a further retry cancels the oldest; a slow call has
/// this many timeouts to finish.
const CALLS_AT_ONCE: usize = 8;

/// The background half of a [`RollingWriter`](super::RollingWriter): prepares successors and reports
/// seals to the source. Spawn [`run`](Self::run), or no successor ever becomes ready.
///
/// An idle driver uses no CPU, timer or file descriptor.
pub struct Driver<F: FileSystem, S: SuccessorSource> {
    shared: Arc<Shared<F>>,
    source: Arc<S>,
    preparer: Arc<Preparer<F>>,
    reader: LogReader<F>,
    calls: Calls<Answer<F>>,
    pending: Option<Pending<F>>,
}

/// A successor that is being prepared.
struct Pending<F: FileSystem> {
    request: Request,
    is_placed: bool,
    file: Option<Prepared<F>>,
    has_failed: bool,
    /// The latency of the slowest finished step.
    latency: Duration,
}

enum Answer<F: FileSystem> {
    /// Placement finished. The duration excludes failed attempts, so outages do not skew the soft mark.
    Placed(Ticket, Duration, Result<(), SourceError>),
    /// File creation finished. The duration excludes throttling.
    File(Ticket, Duration, sq_storage::Result<Prepared<F>>),
    /// The old segment's sync finished, with its end offset if it succeeded.
    Synced(SegmentId, Option<u64>),
    Sealed(Ticket, Result<(), SourceError>),
    Abandoned(Ticket, Result<(), SourceError>),
    Seen(SegmentId),
}

impl<F: FileSystem, S: SuccessorSource> Driver<F, S> {
    pub(super) fn new(
        shared: Arc<Shared<F>>,
        source: Arc<S>,
        preparer: Preparer<F>,
        reader: LogReader<F>,
    ) -> Self {
        Self {
            shared,
            source,
            preparer: Arc::new(preparer),
            reader,
            calls: Calls::new(),
            pending: None,
        }
    }

    /// Runs until the log is closed.
    pub async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        shared.core.lock().driver = DriverState::Running;
        let mut work = VecDeque::new();
        while let Some(pause) = shared.take_work(&mut work) {
            for work in work.drain(..) {
                self.begin(work);
            }
            tokio::select! {
                biased;
                answer = self.calls.next() => self.take(answer),
                () = shared.news() => {}
                () = sleep(&shared, pause) => {}
            }
        }
    }

    fn begin(&mut self, work: Work) {
        match work {
            Work::Prepare(request) => self.prepare(request),
            Work::Sync(ticket, end, sync) => {
                let call = async move {
                    // The crossing record's response goes first.
                    tokio::task::yield_now().await;
                    Answer::Synced(ticket.segment, sync.run().await.then_some(end))
                };
                self.calls.begin(Kind::Sync, ticket, Box::pin(call));
            }
            Work::Seal(seal) => self.seal(seal),
            Work::Abandon(successor) => self.abandon(successor),
            Work::Discard(segment) => {
                if let Some(pending) = self.pending.take_if(|p| p.is_of(segment)) {
                    self.forget(pending.request.successor);
                }
            }
            Work::Watch(ticket, offset) => {
                let reader = self.reader.clone();
                let watch = async move {
                    reader.wait_for(offset).await;
                    Answer::Seen(ticket.segment)
                };
                self.calls.begin(Kind::Tail, ticket, Box::pin(watch));
            }
        }
    }

    /// Commits the successor's placement and creates its file, concurrently.
    fn prepare(&mut self, request: Request) {
        let ticket = request.successor;
        if let Some(other) = self.pending.take_if(|p| p.request.successor != ticket) {
            self.forget(other.request.successor);
        }
        let pending = self.pending.get_or_insert_with(|| Pending {
            request,
            is_placed: false,
            file: None,
            has_failed: false,
            latency: Duration::ZERO,
        });
        // Without a timeout, the request is repeated because the file failed. The placement may still be queued.
        let has_timeout = self.shared.settings.patience.answer < Duration::MAX;
        if !pending.is_placed && (has_timeout || self.calls.count(Kind::Place, ticket) == 0) {
            let (source, node) = (Arc::clone(&self.source), self.shared.node.clone());
            let place = async move {
                let began = node.now();
                let placed = source.prepare(request).await;
                Answer::Placed(ticket, node.now().saturating_sub(began), placed)
            };
            self.repeat(Kind::Place, ticket, Box::pin(place));
        }
        self.finish();
    }

    fn seal(&mut self, seal: Seal) {
        let (source, shared) = (Arc::clone(&self.source), Arc::clone(&self.shared));
        let call = async move {
            // Let the crossing record's waiter, woken at the same time, run first.
            tokio::task::yield_now().await;
            let done = until_done(&shared, || source.sealed(seal)).await;
            Answer::Sealed(seal.segment, done)
        };
        self.repeat(Kind::Seal, seal.segment, Box::pin(call));
    }

    fn abandon(&mut self, successor: Ticket) {
        // Otherwise the placement could commit after the abandonment.
        self.forget(successor);
        let (source, shared) = (Arc::clone(&self.source), Arc::clone(&self.shared));
        let call = async move {
            let done = until_done(&shared, || source.abandon(successor)).await;
            Answer::Abandoned(successor, done)
        };
        self.repeat(Kind::Abandon, successor, Box::pin(call));
    }

    /// Starts another attempt alongside those still in flight.
    fn repeat(&mut self, kind: Kind, ticket: Ticket, call: Call<Answer<F>>) {
        if self.calls.count(kind, ticket) >= CALLS_AT_ONCE {
            self.calls.drop_oldest(kind, ticket);
        }
        self.calls.begin(kind, ticket, call);
    }

    fn forget(&mut self, successor: Ticket) {
        self.calls.drop_all(&[Kind::Place, Kind::File], successor);
        self.pending.take_if(|p| p.request.successor == successor);
    }

    fn take(&mut self, answer: Answer<F>) {
        match answer {
            Answer::Placed(ticket, took, Ok(())) => {
                if let Some(pending) = self.pending_for(ticket) {
                    pending.is_placed = true;
                    pending.latency = pending.latency.max(took);
                    self.calls.drop_all(&[Kind::Place], ticket);
                    self.finish();
                }
            }
            Answer::Placed(ticket, _, Err(error)) => self.not_prepared(ticket, error),
            Answer::File(ticket, took, Ok(file)) => {
                if let Some(pending) = self.pending_for(ticket) {
                    pending.file = Some(file);
                    pending.latency = pending.latency.max(took);
                    self.finish();
                }
            }
            Answer::File(ticket, _, Err(error)) => {
                self.not_prepared(ticket, SourceError::Retry(Box::new(error)));
            }
            Answer::Synced(segment, Some(end)) => self.tell(Event::Durable { segment, end }),
            // The writer reports the failure once it has undone the switch.
            Answer::Synced(_, None) => {}
            Answer::Sealed(segment, done) => {
                self.calls.drop_all(&[Kind::Seal], segment);
                self.tell_done(Event::Sealed { segment }, done);
            }
            Answer::Abandoned(successor, done) => {
                self.calls.drop_all(&[Kind::Abandon], successor);
                self.tell_done(Event::Abandoned { successor }, done);
            }
            Answer::Seen(segment) => {
                let now = self.shared.node.now();
                self.shared.core.lock().history.seen(now, segment);
            }
        }
    }

    fn pending_for(&mut self, ticket: Ticket) -> Option<&mut Pending<F>> {
        let pending = self.pending.as_mut();
        pending.filter(|pending| pending.request.successor == ticket)
    }

    /// Reports the successor ready if all steps are done, or starts creating its file if it needs one.
    fn finish(&mut self) {
        let Some(pending) = &self.pending else {
            return;
        };
        let successor = pending.request.successor;
        // Hold the lock so that no append runs between the check and the update.
        let mut core = self.shared.core.lock();
        if pending.file.is_none() && needs_file(&core, &self.reader) {
            drop(core);
            if self.calls.count(Kind::File, successor) == 0 {
                let (shared, preparer) = (Arc::clone(&self.shared), Arc::clone(&self.preparer));
                let file = make_file(shared, preparer, successor);
                self.calls.begin(Kind::File, successor, Box::pin(file));
            }
            return;
        }
        let Some(pending) = self.pending.take_if(|pending| pending.is_placed) else {
            return;
        };
        let latency = pending.file.is_some().then_some(pending.latency);
        // Dropping the file of an obsolete successor deletes it.
        if core.roll.successor() == Some(successor.segment) {
            core.unmade = pending.file.is_none().then_some(successor.segment);
            core.prepared = pending.file;
            self.shared
                .tell_between(&mut core, Event::Ready { successor });
        }
        drop(core);
        self.calls.drop_all(&[Kind::File], successor);
        if let Some(latency) = latency {
            self.shared.node.prepared_in(latency);
        }
    }

    fn not_prepared(&mut self, ticket: Ticket, error: SourceError) {
        let Some(pending) = self.pending_for(ticket) else {
            return;
        };
        // Warn only once: on a full disk every log gets here every few seconds.
        if std::mem::replace(&mut pending.has_failed, true) {
            tracing::debug!(successor = %ticket, %error, "cannot prepare the next segment; will retry");
        } else {
            tracing::warn!(successor = %ticket, %error, "cannot prepare the next segment; will retry");
        }
        let failure = match error {
            SourceError::Retry(_) => PrepareFailure::Retry,
            SourceError::Final(_) => PrepareFailure::Final,
            stopped => return self.stop(&stopped),
        };
        self.tell(Event::PrepareFailed {
            successor: ticket,
            failure,
        });
    }

    fn tell_done(&self, event: Event, done: Result<(), SourceError>) {
        match done {
            Ok(()) => self.tell(event),
            Err(stopped) => self.stop(&stopped),
        }
    }

    /// Stops the state machine if the source reports fencing or deletion.
    fn stop(&self, error: &SourceError) {
        match error {
            SourceError::Fenced(epoch) => self.tell(Event::Fenced { epoch: *epoch }),
            SourceError::Deleted => self.tell(Event::Deleted),
            SourceError::Retry(_) | SourceError::Final(_) => {}
        }
    }

    fn tell(&self, event: Event) {
        self.shared
            .tell_between(&mut self.shared.core.lock(), event);
    }
}

impl<F: FileSystem> Pending<F> {
    fn is_of(&self, segment: SegmentId) -> bool {
        self.request.successor.segment == segment
    }
}

impl<F: FileSystem, S: SuccessorSource> Drop for Driver<F, S> {
    fn drop(&mut self) {
        self.calls = Calls::new();
        self.pending = None;
        self.shared.core.lock().driver = DriverState::Gone;
        self.shared.relief.notify_waiters();
    }
}

impl<F: FileSystem, S: SuccessorSource> std::fmt::Debug for Driver<F, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}

/// Whether the successor needs its file to be ready. An emptied log may stay idle forever, and on a full disk the
/// file would need the space of the emptied segment.
fn needs_file<F: FileSystem>(core: &Core<F>, reader: &LogReader<F>) -> bool {
    // `next_offset` includes writes in flight.
    let end = core.roll.next_offset();
    let is_emptied = reader.start_offset() == end || core.idle_end == Some(end);
    let is_lost = core.roll.trigger() == Some(Trigger::Failure);
    !is_emptied || !core.roll.is_ending() || is_lost
}

/// Creates a successor's file under a preparation permit.
async fn make_file<F: FileSystem>(
    shared: Arc<Shared<F>>,
    preparer: Arc<Preparer<F>>,
    successor: Ticket,
) -> Answer<F> {
    let began = shared.node.now();
    let due = {
        let mut core = shared.core.lock();
        core.paused = Duration::ZERO;
        shared.due(&core)
    };
    let turn = shared.node.clone().turn(shared.key, due).await;
    let preparation = preparer.fitted_preparation(successor.segment.0);
    let made = preparation.paced_by(shared.clone()).run().await;
    let paused = shared.core.lock().paused;
    if made.is_ok() {
        turn.finish(paused);
    }
    let worked = shared.node.now().saturating_sub(paused);
    Answer::File(successor, worked.saturating_sub(began), made)
}

/// Retries a call until it succeeds, the leader is fenced or the partition is deleted.
async fn until_done<F, T>(
    shared: &Shared<F>,
    mut call: impl FnMut() -> T,
) -> Result<(), SourceError>
where
    F: FileSystem,
    T: Future<Output = Result<(), SourceError>>,
{
    let patience = shared.settings.patience;
    let mut backoff = Backoff::new(patience.pause, patience.longest_pause);
    let mut has_failed = false;
    loop {
        match call().await {
            Err(error @ (SourceError::Retry(_) | SourceError::Final(_))) => {
                if std::mem::replace(&mut has_failed, true) {
                    tracing::debug!(%error, "cannot commit the roll to metadata; will retry");
                } else {
                    tracing::warn!(%error, "cannot commit the roll to metadata; will retry");
                }
                shared.node.clock().sleep(backoff.next_delay()).await;
            }
            done => return done,
        }
    }
}

async fn sleep<F: FileSystem>(shared: &Shared<F>, pause: Duration) {
    if pause == Duration::MAX {
        std::future::pending::<()>().await;
    }
    shared.node.clock().sleep(pause).await;
}
