//! The task of a queue. It loads the progress, and then reads, stores, ends locks and writes dead letters side by
//! side, so that neither a slow bucket nor a slow coordinator holds up the other work.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use sq_coordinator::share::{Progress, Request, Store};
use sq_partition::{Partition, ReadError};
use sq_replication::membership::READ_LEASE;
use sq_sim::task::Backoff;
use sq_util::quote::quote;
use tokio::sync::watch;

use super::env::Env;
use super::queue::{Queue, Tick};
use super::{dead_letter, read};

/// No lock is shorter, so a new one need not wake the task.
const TICK: Duration = Duration::from_secs(1);

/// A lock whose time is stopped stays about to end.
const MIN_TICK: Duration = Duration::from_millis(20);

/// A tick that is this late shows that the broker stood still, and could not take acknowledgements.
const STALL: Duration = Duration::from_millis(200);

/// How long a read is kept for a slow worker's next fetch, and how long if memory is short.
const CACHE_MS: u64 = 60_000;
const SCARCE_CACHE_MS: u64 = 3_000;

/// A session that outlived its membership learns of a reset within this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

struct Task {
    env: Env,
    queue: Arc<Queue>,
    partition: Partition,
}

/// Also after an abort, the sessions must look for another queue.
impl Drop for Task {
    fn drop(&mut self) {
        self.queue.close(false);
    }
}

pub(super) fn run(
    env: Env,
    queue: Arc<Queue>,
    partition: Partition,
    stored: watch::Sender<u64>,
) -> impl Future<Output = ()> {
    let task = Task {
        env,
        queue,
        partition,
    };
    async move {
        let token = tokio::select! {
            biased;
            token = Box::pin(task.load()) => token,
            () = task.tick() => return,
        };
        let mut storing = Box::pin(task.store(token, &stored));
        tokio::select! {
            biased;
            () = &mut storing => return,
            () = Box::pin(task.read()) => {}
            () = Box::pin(dead_letter::run(&task.env, &task.queue, &task.partition)) => {}
            () = task.tick() => {}
        }
        // The token holds until the next leader has loaded, so the last acknowledgements may still succeed.
        task.queue.close(false);
        storing.await;
    }
}

impl Task {
    fn leads(&self) -> bool {
        !self.partition.is_closed() && self.partition.leader_epoch() == self.queue.leader_epoch
    }

    /// Waits after a failure, and warns once the failures have lasted.
    async fn back_off(&self, backoff: &mut Backoff, cause: &(dyn std::fmt::Display + Sync)) {
        if backoff.is_at_max() {
            self.env.warn(&self.queue.key, cause);
        }
        self.env.clock.sleep(backoff.next_delay()).await;
    }

    /// Returns the token.
    async fn load(&self) -> u64 {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match self.try_load().await {
                Ok(token) => return token,
                Err(cause) => self.back_off(&mut backoff, &cause).await,
            }
        }
    }

    async fn try_load(&self) -> Result<u64, String> {
        let reader = self
            .partition
            .try_readable()
            .map_err(|why| why.to_string())?;
        let loading = self
            .env
            .ask_coordinator(Request::Load(self.queue.key.clone()));
        let loaded = loading.await.map_err(|error| match error {
            ResponseError::GroupIdNotFound | ResponseError::UnknownMemberId => {
                "no member of the group subscribes to the topic".to_owned()
            }
            ResponseError::GroupMaxSizeReached => {
                "its coordinator has used up group.memory_bytes".to_owned()
            }
            error => format!("its coordinator answered {error}"),
        })?;
        let mut progress = loaded.progress.clone().unwrap_or_default();
        if loaded.progress.is_some() {
            self.forget_lost_tail(&mut progress)?;
        } else {
            let first = read::first_offset(&self.env, &reader, &self.queue.config()).await;
            progress.reset(first.map_err(|error| error.to_string())?);
        }
        // A deposed leader that has not heard of it could deliver a record again that is accepted here.
        let is_takeover = progress
            .leader_epoch
            .is_some_and(|epoch| epoch != self.queue.leader_epoch);
        if is_takeover && !progress.is_final && self.partition.is_replicated() {
            self.env
                .clock
                .sleep(READ_LEASE.saturating_sub(self.queue.age()))
                .await;
        }
        self.queue.load(progress);
        Ok(loaded.token)
    }

    /// A log that lost its last records, as with a sync interval, has given their offsets to new ones.
    fn forget_lost_tail(&self, progress: &mut Progress) -> Result<(), String> {
        let epoch_end = self
            .partition
            .end_of_epoch_now(progress.leader_epoch.unwrap_or(-1));
        let reader = self.partition.try_readable();
        let (epoch_end, reader) = epoch_end
            .and_then(|end| Ok((end, reader?)))
            .map_err(|why| why.to_string())?;
        let (next, end) = (
            progress.next(),
            epoch_end.map_or(reader.high_watermark(), |end| end.offset),
        );
        if progress.truncate(end) {
            tracing::warn!(group = ?quote(&self.queue.key.group_id), id = %self.partition.id(), next, end,
                "a share group was past the end of the log, and goes on from there");
        }
        Ok(())
    }

    /// Ends when the queue is fenced, or is closed and has had its last write.
    async fn store(&self, token: u64, stored: &watch::Sender<u64>) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            let Some((sequence, progress)) = self.queue.begin_store() else {
                self.queue.writes.notified().await;
                continue;
            };
            let is_last = progress.as_ref().is_some_and(|progress| progress.is_final);
            let store = Store {
                key: self.queue.key.clone(),
                token,
                sequence,
                progress,
            };
            match self.env.ask_coordinator(Request::Store(store)).await {
                Ok(_) => {
                    self.queue.end_store(Some(sequence));
                    stored.send_replace(sequence);
                    backoff.reset();
                    if is_last {
                        return;
                    }
                }
                Err(error) if is_last || error == ResponseError::FencedStateEpoch => return,
                Err(error) => {
                    self.queue.end_store(None);
                    self.back_off(&mut backoff, &format!("its coordinator answered {error}"))
                        .await;
                }
            }
        }
    }

    /// Ends with the leadership.
    async fn read(&self) {
        let (queue, partition) = (&self.queue, &self.partition);
        let _appends = partition.wake_on_append(&queue.reads);
        while self.leads() {
            let reader = partition.try_readable().ok();
            let wanted = reader
                .as_ref()
                .and_then(|reader| queue.begin_read(|level| read::readable(reader, level)));
            let Some((reader, (offsets, isolation))) = reader.zip(wanted) else {
                queue.reads.notified().await;
                continue;
            };
            // Boxed, so that an idle queue does not hold the state of a read.
            let reading = Box::pin(read::read(&self.env, queue, &reader, offsets, isolation));
            let error = match reading.await {
                Ok(cache) => {
                    queue.end_read(Ok(cache));
                    // Lets the fetches have the records before the next read.
                    tokio::task::coop::consume_budget().await;
                    continue;
                }
                Err(error) => error,
            };
            let is_moved = matches!(error, ReadError::OutOfRange(_) | ReadError::NotLeader);
            if is_moved || partition.try_readable().is_err() {
                self.env.clock.sleep(MIN_BACKOFF).await;
            } else {
                self.env.warn(&queue.key, &error);
                queue.end_read(Err(match error {
                    ReadError::Damaged(_) => ResponseError::CorruptMessage,
                    _ => ResponseError::KafkaStorageError,
                }));
                self.env.clock.sleep(MAX_BACKOFF).await;
            }
            queue.end_read(Ok(None));
        }
    }

    fn observe(&self, late: Duration) -> Tick {
        let stalled = if late < STALL { Duration::ZERO } else { late };
        Tick {
            config: self.env.config(&self.queue.key.group_id),
            stalled_ms: stalled.as_millis().try_into().unwrap_or(u64::MAX),
            cache_ms: match &self.env.memory {
                memory if memory.is_wanted() => 0,
                memory if memory.is_short() => SCARCE_CACHE_MS,
                _ => CACHE_MS,
            },
        }
    }

    /// Ends with the leadership, or once no session and no dead letter is left.
    async fn tick(&self) {
        let (queue, clock) = (&self.queue, &self.env.clock);
        let (mut wait, mut check_at) = (TICK, clock.now() + CHECK_INTERVAL);
        let mut reported = queue.exhausted();
        loop {
            let due = clock.now() + wait;
            clock.sleep(wait).await;
            let left_ms = queue.tick(self.observe(clock.now().saturating_duration_since(due)));
            wait = left_ms
                .map_or(TICK, Duration::from_millis)
                .clamp(MIN_TICK, TICK);
            let exhausted = queue.exhausted();
            if let Some(((before, _), (total, newest_offset))) =
                std::mem::replace(&mut reported, exhausted).zip(exhausted)
                && total > before
            {
                tracing::warn!(group = ?quote(&queue.key.group_id), id = %self.partition.id(), records = total - before,
                    newest_offset, "a share group gave up records at its delivery limit; see `sq group describe GROUP`");
            }
            if !self.leads() || queue.close(true) {
                return;
            }
            if clock.now() >= check_at {
                check_at = clock.now() + CHECK_INTERVAL;
                queue.check_token();
            }
            // A new log start, a renewed lease or a changed setting wakes nobody.
            queue.reads.notify_one();
        }
    }
}
