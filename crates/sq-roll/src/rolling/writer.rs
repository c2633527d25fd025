//! The append path of a rolling log.

use std::sync::Arc;

use sq_sim::FileSystem;
use sq_storage::log::{Append, LogWriter};
use sq_storage::{Error, Expiry, Reserve, Result, Retention, WalWriter};

use super::driver::Driver;
use super::follow::Condition;
use super::handle::RollHandle;
use super::history::RollHistory;
use super::settings::RollSettings;
use super::shared::{Crossing, DriverState, Placed, Shared};
use super::stall::Stall;
use crate::{
    Epoch, Event, Node, Refusal, Roll, SegmentId, Slack, Start, State, SuccessorSource, Switch,
};

/// A log writer that prepares the next segment in advance, so the append that crosses the cap needs only
/// one write and one sync. [`RollingLog`](crate::RollingLog) sets one up with defaults.
///
/// With a sync interval it needs only the write, and the driver syncs the old segment.
///
/// Run its [`Driver`] in the background. Run the WAL's [`Maintenance`](sq_storage::Maintenance) there
/// too ([`MaintenanceMode::Handed`](sq_storage::MaintenanceMode::Handed)), or appends do that work.
///
/// An append waits only if no successor is ready and the segment has failed or is at its hard limit.
/// After [`RollSettings::longest_wait`] it fails and has written nothing.
///
/// A failed write or sync is retried on the successor at the same offsets. It becomes an error if no
/// successor arrives in time or several files fail in a row. On a full disk the write moves to the
/// successor only if that is already allocated; otherwise it fails at once and the segment stays active.
///
/// Do not move the log end through [`writer_mut`](LogWriter::writer_mut). After [`WalWriter::truncate_from`],
/// appends fail with [`Error::Stopped`] until the log is reopened.
pub struct RollingWriter<F: FileSystem> {
    pub(super) writer: WalWriter<F>,
    pub(super) shared: Arc<Shared<F>>,
    /// The file of the state machine's active segment was created.
    pub(super) is_begun: bool,
    /// A write of the active segment failed.
    pub(super) has_failed: bool,
    closing: CloseOnDrop<F>,
}

struct CloseOnDrop<F: FileSystem>(Arc<Shared<F>>);

impl<F: FileSystem> Drop for CloseOnDrop<F> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The state machine's placement of an append.
struct Place {
    /// The number of frames placed.
    count: usize,
    /// A switch to perform before writing.
    switch: Option<Switch>,
}

impl Start {
    /// Resumes a newly opened writer in its active segment, or in a fresh one. With external metadata,
    /// also set `unsealed` and `prepared`.
    pub fn resume<F: FileSystem>(writer: &WalWriter<F>, epoch: Epoch) -> Self {
        let next = writer.next_offset();
        let Some(active) = writer.active_segment() else {
            let fresh = SegmentId(writer.config().segment_ids.draw());
            return Self::empty(epoch, fresh, next);
        };
        Self {
            bytes: active.bytes,
            age: active.age,
            next,
            ..Self::empty(epoch, SegmentId(active.id), active.base_offset)
        }
    }
}

impl<F: FileSystem> RollingWriter<F> {
    /// Creates the writer and its driver. The driver prepares files through `fs`, which should not block
    /// the calling thread.
    pub fn new<S: SuccessorSource>(
        mut writer: WalWriter<F>,
        start: Start,
        source: Arc<S>,
        node: &Node,
        settings: RollSettings,
        fs: Arc<F>,
    ) -> (Self, Driver<F, S>) {
        writer.disable_auto_roll();
        let now = node.now();
        let slack = Slack::new(settings.slack, settings.limits, settings.seed, start.active);
        let roll = Roll::new(start, settings.limits, settings.patience, now);
        let history = RollHistory::new(
            node.clone(),
            writer.topic().clone(),
            writer.partition(),
            settings.kept_records,
        );
        let ids = writer.config().segment_ids.clone();
        let shared = Shared::new(roll, slack, history, node.clone(), settings, ids);
        let shared = Arc::new(shared);
        let is_begun = writer
            .active_segment()
            .is_some_and(|active| active.id == start.active.0);
        let driver = Driver::new(
            Arc::clone(&shared),
            source,
            writer.preparer().on(fs),
            writer.reader(),
        );
        let writer = Self {
            writer,
            closing: CloseOnDrop(Arc::clone(&shared)),
            shared,
            is_begun,
            has_failed: false,
        };
        (writer, driver)
    }

    /// A handle to inspect and control rolls.
    pub fn handle(&self) -> RollHandle<F> {
        let shared = Arc::clone(&self.shared);
        RollHandle { shared }
    }

    /// Performs a pending switch, such as one from [`RollHandle::seal`], without waiting for an append.
    ///
    /// # Errors
    /// As for an append.
    pub async fn settle(&mut self) -> Result<()> {
        self.take_over().await.map(drop)
    }

    /// Like [`WalWriter::apply_retention`], but never waits for the source.
    ///
    /// A fully expired active segment is emptied. If `may_end` is set, a successor is also requested
    /// ([`RollHandle::left`] waits for it) and a later call deletes the segment. The next append creates
    /// the successor's file, so an idle log keeps none.
    ///
    /// # Errors
    /// As for [`WalWriter::apply_retention`]. The next call resumes the work.
    pub async fn apply_retention(&mut self, retention: &Retention, may_end: bool) -> Result<()> {
        let expiry = self.writer.expiry(retention).await;
        match expiry.or_else(|| self.expiry_of_nothing()) {
            Some(expiry) if expiry.closes_active && self.is_in_step() => {
                self.sync_writer().await?;
                self.writer.advance_start(expiry.purge_to).await?;
                if may_end {
                    let mut core = self.shared.core.lock();
                    let _ = self.shared.tell(&mut core, Event::SealRequested);
                }
                Ok(())
            }
            expiry => {
                self.writer.expire(expiry).await?;
                self.keep_no_file();
                Ok(())
            }
        }
    }

    /// Whether the log has no records.
    fn is_bare(&self) -> bool {
        let reader = self.writer.reader();
        self.writer.unsynced_since().is_none() && reader.start_offset() == reader.end_offset()
    }

    /// An expiry that frees the active segment if all its records were deleted.
    fn expiry_of_nothing(&self) -> Option<Expiry> {
        let active = self.writer.active_segment()?;
        let purge_to = self.writer.reader().end_offset();
        let goes = self.is_bare() && active.base_offset < purge_to;
        goes.then_some(Expiry {
            purge_to,
            closes_active: true,
        })
    }

    /// Deletes an empty former segment on a full disk, without waiting for the next retention check.
    async fn make_room(&mut self) {
        let nothing = self.expiry_of_nothing().filter(|_| !self.is_in_step());
        if let Err(error) = self.writer.expire(nothing).await {
            tracing::warn!(%error, "disk full and cannot delete an expired segment");
        }
    }

    /// Deletes an emptied log's prepared file. The next append creates it again.
    fn keep_no_file(&self) {
        if self.writer.active_segment().is_none() && self.is_bare() {
            self.drop_successor_file();
        }
    }

    /// Deletes the prepared file of a pending switch. The switch creates another.
    #[doc(hidden)]
    pub fn drop_successor_file(&self) {
        let mut core = self.shared.core.lock();
        let next = core.switch.as_ref().map(|switch| switch.to);
        if core
            .prepared
            .take_if(|p| Some(p.id()) == next.map(|id| id.0))
            .is_some()
        {
            core.unmade = next;
        }
    }

    /// Assigns offsets to as many of `frames` as fit one segment, and to no fewer than `at_least`.
    fn place(&mut self, frames: &[Append], at_least: usize) -> Result<Place, Refusal> {
        let mut core = self.shared.core.lock();
        let limits = self.shared.limits(&mut core);
        core.roll.set_limits(limits);
        let room = core.roll.room();
        let (mut count, mut bytes, mut records) = (0, 0, 0);
        for frame in frames {
            let len = frame.frame_len() as u64;
            if count >= at_least && bytes + len > room {
                break;
            }
            count += 1;
            bytes += len;
            records += u64::from(frame.record_count());
        }
        if count > 0 {
            let before = core.placed;
            let (other_bytes, other_records) = before.unwrap_or_default();
            core.placed = Some((other_bytes + bytes, other_records + records));
            let told = self
                .shared
                .tell(&mut core, Event::Append { bytes, records });
            if let Err(refusal) = told {
                core.placed = before;
                return Err(refusal);
            }
        }
        let switch = core.switch.clone();
        Ok(Place { count, switch })
    }

    /// Performs an append's switch, then places the frames of `behind` that fit the same write. Returns their count.
    async fn cross(&mut self, switch: &Switch, behind: &[Append]) -> Result<usize> {
        self.make_switch(switch).await?;
        Ok(self.place(behind, 0).map_or(0, |place| place.count))
    }

    /// Syncs before a switch if a failed write rules out a background sync.
    async fn sync_before_switch(&mut self, bytes: u64) -> Result<()> {
        if self.writer.unsynced_since().is_none() || self.writer.can_switch_unsynced() {
            return Ok(());
        }
        let now = self.shared.node.now();
        if self.shared.core.lock().roll.switches_for(now, bytes) {
            Box::pin(self.sync_writer()).await?;
        }
        Ok(())
    }

    async fn sync_writer(&mut self) -> Result<()> {
        let synced = self.writer.sync().await;
        self.report_previous(&mut self.shared.core.lock());
        if synced.is_ok() {
            self.tell_durable();
        } else if !self.is_in_step() {
            self.has_failed = true;
        }
        synced
    }

    fn tell_durable(&self) {
        let end = self.writer.durable_offset();
        let mut core = self.shared.core.lock();
        let segment = core.roll.active();
        let _ = self.shared.tell(&mut core, Event::Durable { segment, end });
    }

    /// Writes placed frames. Returns how many went into one write.
    async fn write(&mut self, frames: &[Append]) -> Result<usize> {
        let count = LogWriter::append(&mut self.writer, frames).await?;
        let (bytes, records) = size(frames.get(count..).unwrap_or_default());
        let end = self.writer.durable_offset();
        let mut core = self.shared.core.lock();
        let (placed, _) = core.placed.take().unwrap_or_default();
        if records > 0 {
            let withdrawn = Event::Withdrawn { bytes, records };
            let _ = self.shared.tell(&mut core, withdrawn);
        }
        let segment = core.roll.active();
        let durable = Event::Durable { segment, end };
        let _ = self.shared.tell(&mut core, durable);
        self.shared.acknowledged(&mut core, placed - bytes);
        self.shared.take_in(&mut core);
        Ok(count)
    }

    /// Writes as many of `frames` as fit one segment, at least one. Returns the count.
    /// Rare steps are boxed, to keep the future of every append small.
    async fn append_some(&mut self, frames: &[Append]) -> Result<usize> {
        let Some(first) = frames.first() else {
            return Ok(0);
        };
        let mut failure = None;
        loop {
            if self.take_over().await? == Condition::Ended {
                Box::pin(self.wait_for_successor(&mut failure)).await?;
                continue;
            }
            match self.sync_before_switch(first.frame_len() as u64).await {
                // The segment stays active, so a retry would fail the same way.
                Err(error) if self.is_in_step() => return Err(error),
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
                Ok(()) => {}
            }
            let Place { mut count, switch } = match self.place(frames, 1) {
                Ok(place) => place,
                Err(Refusal::Backpressure) if self.shared.wait(Stall::Full).await => continue,
                Err(Refusal::Backpressure) => return Err(Box::pin(self.gave_up(None)).await),
                Err(refusal) => return Err(self.stopped(&refusal.to_string())),
            };
            // Dropped when this append ends, whatever its outcome.
            let _crossing = switch.is_some().then(|| Crossing(Arc::clone(&self.shared)));
            let placed = Placed::new(&self.shared);
            if let Some(switch) = &switch {
                let behind = frames.get(count..).unwrap_or_default();
                count += Box::pin(self.cross(switch, behind)).await?;
            }
            let written = self.write(frames.get(..count).unwrap_or(frames)).await;
            placed.end();
            match written {
                Ok(count) => return Ok(count),
                Err(error) => {
                    self.shared.withdraw(&mut self.shared.core.lock());
                    if !self.is_in_step() {
                        self.has_failed = true;
                    } else if !self.leaves_for_room(&error) {
                        return Err(error);
                    }
                    tracing::warn!(%error, "write failed; rolling to a new segment");
                    failure = Some(error);
                }
            }
        }
    }

    /// Ends a writable segment that ran out of space, if a successor is ready, and returns whether it did. Does nothing
    /// while the reserve is released, because the successor would reject appends too.
    fn leaves_for_room(&self, error: &Error) -> bool {
        let reserve = self.writer.config().reserve.as_ref();
        let is_refused = reserve.is_some_and(Reserve::is_given_back);
        let mut core = self.shared.core.lock();
        let is_ready = core.roll.state() == State::Armed;
        if is_refused || !is_ready || !matches!(error, Error::Write { .. }) {
            return false;
        }
        let _ = self.shared.tell(&mut core, Event::SealRequested);
        core.switch.is_some()
    }

    /// Waits for a successor after `failure`. Fails at once if the log is read-only and has records to rewrite.
    async fn wait_for_successor(&mut self, failure: &mut Option<Error>) -> Result<()> {
        if let Err(error @ Error::ReadOnly { .. }) = self.sync_writer().await {
            return Err(error);
        }
        if self.shared.wait(Stall::Ended).await {
            return Ok(());
        }
        Err(self.gave_up(failure.take()).await)
    }

    /// The error for a stall that gave up: the earlier failure, a full disk, or no successor.
    async fn gave_up(&self, failure: Option<Error>) -> Error {
        if let Some(failure) = failure {
            return failure;
        }
        if let Some(reserve) = self.writer.config().reserve.clone()
            && let Err(full) = reserve.give_back_if_short().await
        {
            return full;
        }
        let path = self.writer.dir().to_path_buf();
        Error::NoSuccessor { path }
    }

    pub(super) fn stopped(&self, reason: &str) -> Error {
        Error::Stopped {
            path: self.writer.dir().to_path_buf(),
            reason: reason.to_owned(),
        }
    }
}

/// The total bytes and records of `frames`.
fn size(frames: &[Append]) -> (u64, u64) {
    frames.iter().fold((0, 0), |(bytes, records), frame| {
        let more = u64::from(frame.record_count());
        (bytes + frame.frame_len() as u64, records + more)
    })
}

impl<F: FileSystem> LogWriter<F> for RollingWriter<F> {
    fn writer(&self) -> &WalWriter<F> {
        &self.writer
    }

    fn writer_mut(&mut self) -> &mut WalWriter<F> {
        &mut self.writer
    }

    async fn append(&mut self, frames: &[Append]) -> Result<usize> {
        let appended = self.append_some(frames).await;
        if matches!(&appended, Err(error) if error.is_out_of_space()) {
            Box::pin(self.make_room()).await;
        }
        appended
    }

    async fn sync(&mut self) -> Result<()> {
        let mut failure = None;
        while self.writer.unsynced_since().is_some() {
            if self.take_over().await? == Condition::Ended {
                self.wait_for_successor(&mut failure).await?;
                continue;
            }
            match self.sync_writer().await {
                Err(error) if self.is_in_step() => return Err(error),
                // No successor will arrive.
                Err(_) if self.is_stopped() => {
                    return Err(self.stopped("the leader is fenced or the partition is deleted"));
                }
                Err(error) => failure = Some(error),
                Ok(()) => {}
            }
        }
        self.shared.synced();
        Ok(())
    }

    async fn close(mut self) -> Result<()> {
        // Records left in memory by a failed sync may need a successor. This is their last chance, so reset the stall
        // timer.
        self.shared.core.lock().stalled_since = None;
        let synced = self.sync().await;
        let Self {
            writer,
            shared,
            closing,
            ..
        } = self;
        drop(closing);
        loop {
            let gone = shared.relief.notified();
            let is_running = shared.core.lock().driver == DriverState::Running;
            if !is_running {
                break;
            }
            gone.await;
        }
        // The writer deletes the file as it closes.
        drop(shared.core.lock().prepared.take());
        let closed = writer.close().await;
        synced.and(closed)
    }
}

impl<F: FileSystem> std::fmt::Debug for RollingWriter<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RollingWriter")
            .field("writer", &self.writer)
            .finish_non_exhaustive()
    }
}
