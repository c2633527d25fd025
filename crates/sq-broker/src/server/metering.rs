//! Holds a connection's requests back while its client is over a quota.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use sq_protocol::message::RequestHead;
use sq_protocol::table::ApiId;
use sq_security::Principal;
use sq_sim::Instant;
use sq_util::work_timer::WorkTimer;

use crate::quota::{Meter, Quotas};

/// So that a wrong quota can be removed, a connection may begin with a few of these without waiting.
const EXEMPT_APIS: [ApiId; 3] = [
    ApiId::ApiVersions,
    ApiId::DescribeClientQuotas,
    ApiId::AlterClientQuotas,
];
const MAX_EXEMPT_REQUESTS: u64 = 4;

#[derive(Default)]
pub(super) struct Metering {
    /// That of the client id that the connection used last.
    meter: Mutex<Option<Arc<Meter>>>,
    exempt_requests: AtomicU64,
}

impl Metering {
    pub(super) fn current(&self) -> Option<Arc<Meter>> {
        self.meter.lock().clone()
    }

    pub(super) fn timer(&self) -> Option<Arc<WorkTimer>> {
        self.meter.lock().as_ref()?.timer().cloned()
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
        let is_exempt = EXEMPT_APIS.contains(&head.api)
            && self.exempt_requests.fetch_add(1, Relaxed) < MAX_EXEMPT_REQUESTS;
        loop {
            match self.current().filter(|meter| meter.is_for(client_id)) {
                Some(meter) if meter.admit(head, length, arrived, is_exempt).await => return,
                _ => *self.meter.lock() = Some(quotas.meter(principal, client_id)),
            }
            if self.timer().is_some() {
                // A timer starts with a poll.
                sq_sim::rounds::yield_now().await;
            }
        }
    }
}
