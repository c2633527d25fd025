//! One group commit: collects entries, writes them and produces their results.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use sq_sim::FileSystem;

use super::append::Append;
use super::hook::{AppendHook, Outcome, Stage};
use super::queue::{Queued, SubmissionQueue, Work};
use super::slots::{Answered, SlotId};
use super::writer::LogWriter;
use crate::error::Error;

/// An operation that needs exclusive access to the writer.
pub(super) type Job<I, H> = Box<
    dyn for<'a> FnOnce(
            &'a mut Option<H>,
            &'a mut I,
        ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>
        + Send,
>;

pub(super) type QueueOf<F, I, H> =
    SubmissionQueue<<I as AppendHook<F>>::Entry, <I as AppendHook<F>>::Answer, Job<I, H>>;

/// The limits of one group commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupLimits {
    pub(super) bytes: usize,
    pub(super) entries: usize,
}

/// A staged entry that waits for its write.
struct Waiting<S> {
    slot: SlotId,
    weight: u32,
    staged: S,
    /// The number of this commit's frames that must be durable first.
    frames: usize,
}

/// Runs the steps of a group commit.
pub(super) struct Flusher<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    /// `None` once the log is closed.
    head: Option<H>,
    hook: I,
    limits: GroupLimits,
    taken: VecDeque<Queued<I::Entry, Job<I, H>>>,
    frames: Vec<Append>,
    /// How many of the frames are durable.
    written: usize,
    waiting: VecDeque<Waiting<I::Staged>>,
    failure: Option<Arc<Error>>,
    /// The number of entries that the last write settled.
    pub(super) entries: usize,
    pub(super) answers: Vec<(SlotId, Answered<I::Answer>)>,
    /// Permits of queue capacity to release.
    pub(super) freed: usize,
    pub(super) fill_wait: Duration,
    /// The callers that the last group commit answered or left queued.
    pub(super) callers: usize,
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Flusher<F, I, H> {
    pub(super) fn new(head: H, hook: I, limits: GroupLimits, fill_wait: Duration) -> Self {
        Self {
            head: Some(head),
            hook,
            limits,
            taken: VecDeque::new(),
            frames: Vec::new(),
            written: 0,
            waiting: VecDeque::new(),
            failure: None,
            entries: 0,
            answers: Vec::new(),
            freed: 0,
            fill_wait,
            callers: 0,
        }
    }

    /// Whether the last group commit left frames unwritten.
    pub(super) fn has_unwritten_frames(&self) -> bool {
        self.written < self.frames.len()
    }

    /// Whether the next step takes nothing from the queue.
    pub(super) fn has_own_work(&self) -> bool {
        self.has_unwritten_frames() || self.hook.has_log()
    }

    /// Call it after a group commit that has left nothing to do.
    pub(super) fn rest(&mut self) {
        if let Some(head) = self.head.as_mut().filter(|_| self.frames.is_empty()) {
            self.hook.borrow_log(head.writer_mut());
        }
    }

    /// Dequeues the next group: a single job, or at least one entry up to the limits. Returns whether there was any.
    pub(super) fn take(&mut self, submissions: &mut QueueOf<F, I, H>) -> bool {
        let GroupLimits { bytes, entries } = self.limits;
        if let Some(all) = submissions.take_all(bytes, entries, std::mem::take(&mut self.taken)) {
            self.taken = all;
            return !self.taken.is_empty();
        }
        let mut taken = 0;
        while let Some(next) = submissions.queue.front() {
            let is_job = matches!(next.work, Work::Job(_));
            let full = is_job || self.taken.len() >= entries || taken + next.bytes > bytes;
            if full && !self.taken.is_empty() {
                break;
            }
            taken += next.bytes;
            self.taken.extend(submissions.pop());
            if is_job {
                break;
            }
        }
        !self.taken.is_empty()
    }

    /// Passes the dequeued entries to the hook.
    pub(super) fn stage(&mut self) {
        let is_job = matches!(self.taken.front(), Some(q) if matches!(q.work, Work::Job(_)));
        if is_job {
            return;
        }
        let Some(head) = &mut self.head else {
            for queued in self.taken.drain(..) {
                self.answers
                    .push((queued.slot, Answered::Append(I::closed())));
                self.freed += queued.weight as usize;
            }
            return;
        };
        self.hook.begin(head.writer_mut());
        let mut offset = head.writer().next_offset();
        for Queued {
            slot, weight, work, ..
        } in self.taken.drain(..)
        {
            let Work::Append(entry) = work else {
                continue;
            };
            let before = self.frames.len();
            match self.hook.stage(entry, offset, &mut self.frames) {
                Stage::Settle(staged) => self.waiting.push_back(Waiting {
                    slot,
                    weight,
                    staged,
                    frames: self.frames.len(),
                }),
                Stage::Answer(answer) => {
                    self.answers.push((slot, Answered::Append(answer)));
                    self.freed += weight as usize;
                }
            }
            for frame in self.frames.iter().skip(before) {
                offset = offset.saturating_add(u64::from(frame.record_count()));
            }
        }
    }

    /// Writes and syncs the group, or runs its job.
    pub(super) async fn write(mut self: Box<Self>) -> Box<Self> {
        if let Some(head) = self.head.as_mut().filter(|_| self.hook.has_log()) {
            self.hook.return_log(head.writer_mut()).await;
            return self;
        }
        if let Some(Queued {
            slot, weight, work, ..
        }) = self.taken.pop_front()
        {
            if let Work::Job(job) = work {
                job(&mut self.head, &mut self.hook).await;
            }
            self.answers.push((slot, Answered::Job));
            self.freed += weight as usize;
            return self;
        }
        if let Some(head) = &mut self.head
            && let Some(rest @ [_, ..]) = self.frames.get(self.written..)
        {
            match head.append(rest).await {
                Ok(count) => self.written += count,
                Err(error) => self.failure = Some(Arc::new(error)),
            }
        }
        self
    }

    /// Settles the entries that the write completed. Returns finished frames, for the caller to drop off the critical
    /// path.
    pub(super) fn settle(&mut self) -> Vec<Append> {
        let Some(head) = &mut self.head else {
            return Vec::new();
        };
        let outcome = Outcome {
            end_offset: head.writer().next_offset(),
            failure: self.failure.as_ref(),
        };
        self.entries = 0;
        while let Some(first) = self.waiting.front() {
            if first.frames > self.written && outcome.failure.is_none() {
                break;
            }
            let Some(next) = self.waiting.pop_front() else {
                break;
            };
            let answer = self.hook.settle(next.staged, outcome);
            self.answers.push((next.slot, Answered::Append(answer)));
            self.freed += next.weight as usize;
            self.entries += 1;
        }
        self.hook.end(head.writer_mut(), outcome);
        let is_finished = self.failure.take().is_some() || self.written >= self.frames.len();
        if !is_finished {
            return Vec::new();
        }
        self.written = 0;
        let capacity = self.frames.len();
        std::mem::replace(&mut self.frames, Vec::with_capacity(capacity))
    }
}
