//! The audit log: one line for each administrative change, denied request and login.
//!
//! Rules:
//! - Write a line only with [`audit!`](crate::audit!), which adds who asked and from where.
//! - Pass a client's text as a string, never with `%`, so that the log quotes it as one field.
//!   Checked by `aborts_removals_and_logins_are_logged`.
//! - Anyone can cause a denial or a failure, so those lines pass a [`Limit`].
//!   Checked by `a_flood_hides_no_other_event_and_is_counted`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};

const PERIOD: Duration = Duration::from_secs(10);
const LINES_PER_PERIOD: usize = 100;

/// Writes a line at a level, for a session, with an outcome, a message and further fields.
#[macro_export]
macro_rules! audit {
    ($level:ident, $session:expr, $outcome:expr, $message:expr, $($fields:tt)+) => {{
        let session: &$crate::Session = $session;
        tracing::$level!(target: "sq_broker::audit", by = session.principal.as_str(), $($fields)+,
            peer = %session.peer, client_id = session.client_id(), outcome = $outcome, "{}", $message);
    }};
}

/// The field `resource`: a kind, and a name unless there is only one of that kind.
pub fn audit_resource(kind: &str, name: &str) -> String {
    match kind {
        "cluster" => kind.to_owned(),
        _ => format!("{kind} {}", sq_util::quote::quote(name)),
    }
}

/// Allows each distinct event once in a period, up to a number.
#[derive(Debug, Default)]
pub(crate) struct Limit(Arc<Mutex<Period>>);

#[derive(Debug, Default)]
struct Period {
    ends_at: Option<Instant>,
    seen: BTreeSet<u64>,
    left_out: u64,
    has_reporter: bool,
}

impl Limit {
    /// If the event gets a line, returns how many were left out since the last one. If no line follows within a
    /// period, one about these `events` reports that.
    pub(crate) fn admit(
        &self,
        event: impl Hash,
        events: &'static str,
        clock: &Arc<dyn Clock>,
    ) -> Option<u64> {
        let (mut hasher, now) = (DefaultHasher::new(), clock.now());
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
        if !std::mem::replace(&mut period.has_reporter, true) {
            let (shared, clock) = (Arc::clone(&self.0), Arc::clone(clock));
            sq_sim::task::spawn(async move {
                clock.sleep(PERIOD).await;
                let period = &mut *shared.lock();
                period.has_reporter = false;
                if let left_out @ 1.. = std::mem::take(&mut period.left_out) {
                    tracing::warn!(target: "sq_broker::audit", events, left_out, "the rate limit has left out lines");
                }
            });
        }
        None
    }
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn a_flood_hides_no_other_event_and_is_counted() {
    let (clock, limit): (Arc<dyn Clock>, _) = (Arc::new(sq_sim::SystemClock), Limit::default());
    let lines = |events: &mut dyn Iterator<Item = u32>| -> Vec<u64> {
        events
            .filter_map(|event| limit.admit(event, "tests", &clock))
            .collect()
    };
    assert_eq!(
        lines(&mut std::iter::repeat_n(0, 1000).chain([1])),
        [0, 999]
    );
    assert_eq!(lines(&mut (2..300)).len(), LINES_PER_PERIOD - 2);
    assert_eq!(limit.0.lock().left_out, 200);
    clock.sleep(2 * PERIOD).await;
    // They have had a line of their own.
    assert_eq!(lines(&mut (0..1)), [0]);
}
