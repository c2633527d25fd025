//! How long a SASL login stays in force.
//!
//! 1. The last response of a login tells the client its session's lifetime (KIP-368).
//! 2. The client may send a new `SaslHandshake` at any time, even after the session has expired. The broker answers
//!    the earlier requests, and then repeats the login.
//! 3. Any other request on an expired session closes the connection. An idle connection stays open, because clients
//!    authenticate again only when they have something to send.

use std::time::Duration;

use sq_security::Grant;
use sq_sim::Instant;

/// A completed login.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) grant: Grant,
    pub(super) expiry: Expiry,
}

/// When a session expires. The default is never.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expiry(Option<Instant>);

/// What to do with a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Serve,
    Reauthenticate,
    Close,
}

impl Expiry {
    /// A zero `lifetime` never ends.
    pub(super) fn after(lifetime: Duration, now: Instant) -> Self {
        Self((!lifetime.is_zero()).then(|| now + lifetime))
    }

    pub(super) fn admit(self, is_handshake: bool, now: impl FnOnce() -> Instant) -> Admission {
        match self.0 {
            Some(_) if is_handshake => Admission::Reauthenticate,
            Some(at) if now() >= at => Admission::Close,
            // As in Kafka, a handshake gets ILLEGAL_SASL_STATE if sessions do not expire.
            _ => Admission::Serve,
        }
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::Admission::{Close, Reauthenticate, Serve};
    use super::*;

    #[test]
    fn an_expired_session_admits_only_a_handshake() {
        let start = VirtualClock::new().now();
        for (lifetime_ms, age_ms, expected) in [
            (0, 1 << 30, [Serve, Serve]),
            (1_000, 999, [Serve, Reauthenticate]),
            (1_000, 1_000, [Close, Reauthenticate]),
        ] {
            let expiry = Expiry::after(Duration::from_millis(lifetime_ms), start);
            let now = || start + Duration::from_millis(age_ms);
            assert_eq!([false, true].map(|is| expiry.admit(is, now)), expected);
        }
    }
}
