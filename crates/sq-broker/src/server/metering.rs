//! Holds a connection's requests back while its client is over a quota.

use std::sync::Arc;

use parking_lot::Mutex;
use sq_protocol::message::RequestHead;
use sq_security::Principal;
use sq_sim::Instant;
use sq_util::work_timer::WorkTimer;

use crate::quota::{Meter, Quotas};

/// The meter of the client id that a connection used last.
#[derive(Default)]
pub(super) struct Metering(Mutex<Option<Arc<Meter>>>);

impl Metering {
    pub(super) fn current(&self) -> Option<Arc<Meter>> {
        self.0.lock().clone()
    }

    pub(super) fn timer(&self) -> Option<Arc<WorkTimer>> {
        self.0.lock().as_ref()?.timer().cloned()
    }

    /// Waits until a request may be read on. `start` has its header, and `length` is its size.
    pub(super) async fn admit(
        &self,
        (quotas, principal): (&Quotas, &Principal),
        (start, length): (&[u8], usize),
        arrived: Instant,
    ) {
        // Such a request ends the connection.
        let Ok(head) = RequestHead::parse(start) else {
            return;
        };
        let client_id = RequestHead::client_id(start);
        loop {
            match self.current().filter(|meter| meter.is_for(client_id)) {
                Some(meter) if meter.admit(head, length, arrived).await => return,
                _ => *self.0.lock() = Some(quotas.meter(principal, client_id)),
            }
            if self.timer().is_some() {
                // A timer starts with a poll.
                tokio::task::yield_now().await;
            }
        }
    }
}
