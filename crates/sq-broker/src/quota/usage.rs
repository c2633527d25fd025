//! What each client has used, with or without a quota.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sq_sim::Instant;

/// A rate covers the current step and the one before it.
const STEP: Duration = Duration::from_secs(10);

/// How long a client without connections stays listed, so that a scrape sees it.
const KEEP: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Amounts {
    pub(crate) requests: u64,
    pub(crate) produced_bytes: u64,
    pub(crate) fetched_bytes: u64,
    /// Summed over connections.
    pub(crate) throttled_us: u64,
}

impl Amounts {
    pub(crate) fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            requests: with(self.requests, other.requests),
            produced_bytes: with(self.produced_bytes, other.produced_bytes),
            fetched_bytes: with(self.fetched_bytes, other.fetched_bytes),
            throttled_us: with(self.throttled_us, other.throttled_us),
        }
    }
}

/// One user and client id on one broker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClientReport {
    pub(crate) user: String,
    /// `None` for those beyond the limit on listed clients.
    pub(crate) client_id: Option<String>,
    pub(crate) totals: Amounts,
    pub(crate) per_second: Amounts,
    pub(crate) is_throttled: bool,
}

#[derive(Debug)]
pub(super) struct Usage {
    totals: Amounts,
    /// The starts of the previous step and the current one, with the totals at those times.
    steps: [(Instant, Amounts); 2],
    active_at: Instant,
    throttled_until: Option<Instant>,
}

impl Usage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            totals: Amounts::default(),
            steps: [(now, Amounts::default()); 2],
            active_at: now,
            throttled_until: None,
        }
    }

    fn advance(&mut self, now: Instant) {
        let [_, current] = self.steps;
        if now >= current.0 + 2 * STEP {
            self.steps = [(now, self.totals); 2];
        } else if now >= current.0 + STEP {
            self.steps = [current, (now, self.totals)];
        }
    }

    /// The totals, to add to.
    pub(super) fn at(&mut self, now: Instant) -> &mut Amounts {
        self.advance(now);
        self.active_at = now;
        &mut self.totals
    }

    pub(super) fn throttle(&mut self, time: Duration, until: Instant, now: Instant) {
        self.at(now).throttled_us += u64::try_from(time.as_micros()).unwrap_or(0);
        self.throttled_until = self.throttled_until.max(Some(until));
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        now >= self.active_at + KEEP
    }

    pub(super) fn report(&mut self, key: &(String, Option<String>), now: Instant) -> ClientReport {
        self.advance(now);
        let [(since, before), _] = self.steps;
        // The burst that follows a pause is no rate yet.
        let elapsed = now.saturating_duration_since(since).max(STEP / 2);
        let ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let rate = |total: u64, before: u64| (total - before).saturating_mul(1000).div_ceil(ms);
        ClientReport {
            user: key.0.clone(),
            client_id: key.1.clone(),
            totals: self.totals,
            per_second: self.totals.combine(before, rate),
            is_throttled: self.throttled_until.is_some_and(|until| now < until + STEP),
        }
    }
}
