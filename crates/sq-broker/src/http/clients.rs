//! One broker's part of the console's list of clients.

use std::cmp::Reverse;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::quota::{ClientReport, Quotas};

const MAX_CLIENTS: usize = 1_000;
pub(super) const MAX_ADDRESSES: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) clients: Vec<ClientReport>,
    /// Those with the most connections.
    pub(super) addresses: Vec<(IpAddr, usize)>,
}

/// Throttled clients come first, then the busiest.
pub(super) fn weight(client: &ClientReport) -> (bool, u64, u64) {
    let rate = client.per_second;
    let bytes = rate.produced_bytes.saturating_add(rate.fetched_bytes);
    (client.is_throttled, bytes, rate.requests)
}

/// `filter` is in lower case.
pub(super) fn list(quotas: &Quotas, filter: &str) -> Listing {
    let mut clients = quotas.clients();
    clients.retain(|client| {
        let mut names = client.client_id.iter().chain([&client.user]);
        names.any(|name| name.to_lowercase().contains(filter))
    });
    clients.sort_by_key(|client| Reverse(weight(client)));
    clients.truncate(MAX_CLIENTS);
    Listing {
        clients,
        addresses: quotas.addresses(MAX_ADDRESSES),
    }
}
