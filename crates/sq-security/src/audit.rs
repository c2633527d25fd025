//! The audit log: one line for each administrative change, denied request and failed login.
//!
//! Rules:
//! - Write a line only with [`audit!`](crate::audit!), which adds who asked and from where.
//! - Anyone can cause a denial or a failure, so those lines pass a [`Limit`].
//!   Checked by `a_flood_hides_no_other_event_and_is_counted`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;

const PERIOD: Duration = Duration::from_secs(10);
const LINES_PER_PERIOD: usize = 100;

/// Writes a line at a level, for a session, with an outcome, a message and further fields.
#[macro_export]
macro_rules! audit {
    ($level:ident, $session:expr, $outcome:expr, $message:expr, $($fields:tt)+) => {{
        let session: &$crate::Session = $session;
        tracing::$level!(target: "sq_broker::audit", by = %session.principal, $($fields)+,
            peer = %session.peer, client_id = session.client_id(), outcome = $outcome, "{}", $message);
    }};
}

/// Allows each distinct event once in a period, up to a number.
#[derive(Debug, Default)]
pub(crate) struct Limit(Mutex<Period>);

#[derive(Debug, Default)]
struct Period {
    ends_at: Option<Instant>,
    seen: BTreeSet<u64>,
    left_out: u64,
}

impl Limit {
    /// If the event gets a line, returns how many were left out since the last one.
    pub(crate) fn admit(&self, event: impl Hash, now: Instant) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        event.hash(&mut hasher);
        let period = &mut *self.0.lock();
        if period.ends_at.is_none_or(|at| at <= now) {
            period.ends_at = Some(now + PERIOD);
            period.seen.clear();
        }
        if period.seen.len() < LINES_PER_PERIOD && period.seen.insert(hasher.finish()) {
            return Some(std::mem::take(&mut period.left_out));
        }
        period.left_out += 1;
        None
    }
}

#[test]
fn a_flood_hides_no_other_event_and_is_counted() {
    use sq_sim::{Clock, VirtualClock};

    let (clock, limit) = (VirtualClock::new(), Limit::default());
    let lines = |events: &mut dyn Iterator<Item = u32>| -> Vec<u64> {
        events
            .filter_map(|event| limit.admit(event, clock.now()))
            .collect()
    };
    assert_eq!(
        lines(&mut std::iter::repeat_n(0, 1000).chain([1])),
        [0, 999]
    );
    assert_eq!(lines(&mut (2..300)).len(), LINES_PER_PERIOD - 2);
    clock.advance(PERIOD);
    assert_eq!(lines(&mut (0..1)), [200]);
}
