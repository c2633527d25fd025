//! Applies the quotas of one user and client id to one connection.

#![expect(
    clippy::cast_precision_loss,
    reason = "the amounts of one request are far below 2^52"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sq_config::QuotaKind::{self, Fetch, Mutations, Produce, RequestTime};
use sq_protocol::message::RequestHead;
use sq_protocol::table::ApiId;
use sq_sim::{Clock, Instant};
use sq_util::work_timer::WorkTimer;
use tokio::sync::watch;

use super::bucket::{Bucket, Turn};
use super::steady::Pacing;
use super::usage::Usage;

/// The longest wait of a request whose client was not told to wait. It is below clients' request
/// timeouts, because a client that gives up sends its records again.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(20);

/// The longest wait of any request. aiokafka ignores throttle times, and gives up after 40 seconds.
const MAX_HOLD: Duration = Duration::from_secs(30);

const LATELY: Duration = Duration::from_secs(5);

/// A fetch returns at most this much of its rate, so that none starts a long debt.
const FETCH_SECONDS: f64 = 0.5;

/// The quota that an API uses besides request time.
fn kind_of(api: ApiId) -> Option<QuotaKind> {
    match api {
        ApiId::Produce => Some(Produce),
        ApiId::Fetch | ApiId::ShareFetch => Some(Fetch),
        ApiId::CreateTopics | ApiId::CreatePartitions | ApiId::DeleteTopics => Some(Mutations),
        _ => None,
    }
}

/// Whether the client understands `THROTTLING_QUOTA_EXCEEDED` (KIP-599).
fn is_refusable(api: ApiId, version: i16) -> bool {
    match api {
        ApiId::CreateTopics => version >= 6,
        ApiId::CreatePartitions => version >= 3,
        ApiId::DeleteTopics => version >= 5,
        _ => true,
    }
}

/// Valid until the quotas change or the connection uses another client id.
#[derive(Debug)]
pub(crate) struct Meter {
    pub(super) client_id: Box<[u8]>,
    /// In the order of [`QuotaKind::OF_CLIENTS`].
    pub(super) buckets: [Option<Arc<Bucket>>; 4],
    pub(super) usage: Arc<Mutex<Usage>>,
    /// Set under a quota on request time.
    pub(super) timer: Option<Arc<WorkTimer>>,
    pub(super) changes: watch::Receiver<()>,
    /// The end of the time that has been counted as throttled.
    pub(super) throttled_until: Mutex<Instant>,
    pub(super) created_at: Instant,
    pub(super) pacing: Mutex<Pacing>,
    /// The size of the next fetch, if an earlier one suggests it.
    pub(super) expected_fetch_bytes: AtomicUsize,
    pub(super) clock: Arc<dyn Clock>,
}

impl Meter {
    pub(crate) fn is_for(&self, client_id: &[u8]) -> bool {
        *self.client_id == *client_id && !self.is_outdated()
    }

    fn is_outdated(&self) -> bool {
        self.changes.has_changed().unwrap_or(false)
    }

    /// Whether a quota has lately held this connection back.
    pub(crate) fn was_throttled(&self, now: Instant) -> bool {
        let until = *self.throttled_until.lock();
        until > self.created_at && now < until + LATELY
    }

    pub(crate) fn timer(&self) -> Option<&Arc<WorkTimer>> {
        self.timer.as_ref()
    }

    fn bucket(&self, kind: QuotaKind) -> Option<&Bucket> {
        self.buckets.get(kind as usize)?.as_deref()
    }

    /// Waits until a request of `bytes` may start, and charges it. Returns false, without a charge,
    /// if the quotas have changed meanwhile. One that `is_exempt` does not wait.
    pub(crate) async fn admit(
        &self,
        head: RequestHead,
        bytes: usize,
        arrived: Instant,
        is_exempt: bool,
    ) -> bool {
        self.charge_time();
        let own = kind_of(head.api).filter(|kind| match kind {
            Mutations => !is_refusable(head.api, head.version),
            kind => *kind == Produce,
        });
        // Only a produce request knows its cost in advance.
        let produced = if head.api == ApiId::Produce { bytes } else { 0 };
        let paced = self.buckets.get(Produce as usize).and_then(Option::as_ref);
        let paced = paced.filter(|_| produced > 0);
        if paced.is_some() && !self.wait_out_pause(arrived).await {
            return false;
        }
        for (kind, amount) in [(Some(RequestTime), 0.0), (own, produced as f64)] {
            let Some(bucket) = kind
                .filter(|_| !is_exempt)
                .and_then(|kind| self.bucket(kind))
            else {
                continue;
            };
            if !bucket.try_charge(amount, self.clock.now()) {
                let _turn = Box::pin(self.wait(bucket, amount, arrived)).await;
                if self.is_outdated() {
                    return false;
                }
                bucket.charge(amount, self.clock.now());
            }
            self.throttle(bucket);
        }
        if let Some(bucket) = paced {
            let (now, mut pacing) = (self.clock.now(), self.pacing.lock());
            // Each connection's meter holds the bucket.
            let connections = Arc::strong_count(bucket) as f64;
            pacing.charge(&mut bucket.steady.lock(), produced as f64, connections, now);
            if pacing.paused_until > now {
                self.count_throttled(now, pacing.paused_until);
            }
        }
        let mut usage = self.usage.lock();
        let totals = usage.at(arrived);
        totals.requests += 1;
        totals.produced_bytes += produced as u64;
        true
    }

    /// Holds a steady producer that has not paused by itself. Returns false if the quotas change.
    async fn wait_out_pause(&self, arrived: Instant) -> bool {
        let throttled_until = *self.throttled_until.lock();
        self.pacing.lock().arrive(arrived, throttled_until);
        let pause = self.pause().min(MAX_HOLD);
        if !pause.is_zero() {
            let mut changes = self.changes.clone();
            Box::pin(sq_sim::task::timeout(
                &*self.clock,
                pause,
                changes.changed(),
            ))
            .await;
        }
        !self.is_outdated()
    }

    fn pause(&self) -> Duration {
        let until = self.pacing.lock().paused_until;
        until.saturating_duration_since(self.clock.now())
    }

    /// `None` if the wait ended early.
    async fn wait<'a>(
        &self,
        bucket: &'a Bucket,
        amount: f64,
        arrived: Instant,
    ) -> Option<Turn<'a>> {
        let deadline = (*self.throttled_until.lock()).clamp(arrived + MAX_WAIT, arrived + MAX_HOLD);
        let (mut changes, began) = (self.changes.clone(), self.clock.now());
        let turn = tokio::select! {
            biased;
            Ok(()) = changes.changed() => None,
            turn = bucket.turn(amount, &*self.clock) => Some(turn),
            () = self.clock.sleep(deadline.saturating_duration_since(began)) => None,
        };
        self.count_throttled(began, self.clock.now());
        turn
    }

    fn charge_time(&self) {
        if let Some((timer, bucket)) = self.timer.as_ref().zip(self.bucket(RequestTime)) {
            bucket.charge(timer.take().as_secs_f64() * 100.0, self.clock.now());
        }
    }

    /// The time for which a bucket's debt holds the connection back.
    fn throttle(&self, bucket: &Bucket) -> Duration {
        let now = self.clock.now();
        let time = bucket.debt(now);
        if !time.is_zero() {
            self.count_throttled(now, now + time);
        }
        time
    }

    fn count_throttled(&self, from: Instant, to: Instant) {
        let mut until = self.throttled_until.lock();
        let time = to.saturating_duration_since(from.max(*until));
        *until = to.max(*until);
        self.usage.lock().throttle(time, to, self.clock.now());
    }

    /// The `throttle_time_ms` of a response that is about to be sent.
    pub(crate) fn throttle_time_ms(&self, api: ApiId) -> i32 {
        self.charge_time();
        let kinds = [Some(RequestTime), kind_of(api)].into_iter().flatten();
        let times = kinds.filter_map(|kind| Some(self.throttle(self.bucket(kind)?)));
        let paced = self.bucket(Produce).filter(|_| api == ApiId::Produce);
        let times = times.chain(paced.map(|_| self.pause()));
        let micros = times.max().unwrap_or_default().as_micros();
        i32::try_from(micros.div_ceil(1000)).unwrap_or(i32::MAX)
    }

    /// Charges partitions that are about to be created or deleted. Returns false, without a charge, if
    /// they are to be refused.
    pub(crate) fn admit_partitions(&self, count: usize, (api, version): (ApiId, i16)) -> bool {
        self.bucket(Mutations).is_none_or(|bucket| {
            if is_refusable(api, version) {
                return bucket.try_charge(count as f64, self.clock.now());
            }
            bucket.charge(count as f64, self.clock.now());
            true
        })
    }
}

/// A fetch learns its cost only once it has read.
impl Meter {
    /// `None` without a quota on fetched bytes.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rate is positive, and the cast saturates"
    )]
    pub(crate) fn max_fetch_bytes(&self) -> Option<usize> {
        let per_second = self.bucket(Fetch)?.balance.lock().per_second();
        Some((per_second * FETCH_SECONDS).ceil() as usize)
    }

    /// Charges fetched bytes. Returns false, without a charge, if there is a debt. With 0, it tells
    /// whether a read is worth starting.
    pub(crate) fn try_fetch(&self, bytes: usize) -> bool {
        let is_charged = self.bucket(Fetch).is_none_or(|bucket| {
            let (now, expected) = (self.clock.now(), &self.expected_fetch_bytes);
            if bytes == 0 {
                let amount = expected.load(Relaxed) as f64;
                return bucket.balance.lock().debt(amount, now).is_zero();
            }
            let is_charged = bucket.try_charge(bytes as f64, now);
            expected.store(if is_charged { 0 } else { bytes }, Relaxed);
            is_charged
        });
        if is_charged {
            self.count_fetched(bytes);
        }
        is_charged
    }

    /// Waits until the debt is paid. `None` if the wait ended early.
    pub(crate) async fn fetch_turn(&self) -> Option<Turn<'_>> {
        let expected = self.expected_fetch_bytes.load(Relaxed) as f64;
        self.wait(self.bucket(Fetch)?, expected, self.clock.now())
            .await
    }

    /// Whether a turn has read so much that it must wait for a debt that a smaller read is spared.
    pub(crate) fn defers_fetch(&self, bytes: usize) -> bool {
        let is_deferred = self.bucket(Fetch).is_some_and(|bucket| {
            let (balance, now) = (bucket.balance.lock(), self.clock.now());
            balance.debt(bytes as f64, now) > balance.debt(0.0, now)
        });
        if is_deferred {
            self.expected_fetch_bytes.store(bytes, Relaxed);
        }
        is_deferred
    }

    /// Charges the bytes that were read in a turn.
    pub(crate) fn end_fetch_turn(&self, bytes: usize, _turn: Turn<'_>) {
        self.charge_fetch(bytes);
        self.expected_fetch_bytes.store(0, Relaxed);
    }

    /// Charges fetched bytes, whatever the debt. The next fetch waits as one of that size would.
    pub(crate) fn charge_fetch(&self, bytes: usize) {
        if let Some(bucket) = self.bucket(Fetch) {
            bucket.charge(bytes as f64, self.clock.now());
            if bytes > 0 {
                self.expected_fetch_bytes.store(bytes, Relaxed);
            }
        }
        self.count_fetched(bytes);
    }

    fn count_fetched(&self, bytes: usize) {
        if bytes > 0 {
            self.usage.lock().at(self.clock.now()).fetched_bytes += bytes as u64;
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.charge_time();
    }
}
