//! The metrics of the broker's memory limits.

use sq_util::budget::Budget;
use sq_util::listing_memory::Listing;

use crate::background::producers;
use crate::broker::Broker;
use crate::metrics::Exposition;

pub(super) fn export(broker: &Broker, out: &mut Exposition) {
    let (settings, listings) = (&broker.settings, broker.request_memory.listings());
    let usage = |budget: &Budget| (budget.used_bytes(), budget.total_bytes());
    let producer_bytes = producers::used_bytes(&broker.topics.current());
    let cache = broker.topics.tail_cache();
    let mut pools = vec![
        (
            "transactions",
            (
                broker.transactions.used_bytes(),
                settings.transaction.memory_bytes,
            ),
        ),
        (
            "groups",
            (broker.coordinator.used_bytes(), settings.group.memory_bytes),
        ),
        ("producers", (producer_bytes, settings.producer_state_bytes)),
        ("fetches", usage(&broker.fetch_memory)),
        ("fetch_sessions", usage(&broker.fetch_session_memory)),
        ("share_sessions", usage(&broker.shares.memory)),
        ("client_listings", usage(listings.pool(Listing::Client))),
        ("admin_listings", usage(listings.pool(Listing::Admin))),
        ("tail_cache", (cache.held_bytes(), cache.max_bytes())),
    ];
    if let Some(limit) = settings.partition_memory_bytes {
        let used = usize::try_from(broker.topics.partition_bytes()).unwrap_or(usize::MAX);
        pools.push(("partitions", (used, limit)));
    }
    out.gauges(
        "memory_used_bytes",
        "Estimated memory that counts toward a limit",
        ["pool"],
        pools
            .iter()
            .map(|&(name, (used, _))| ([name.to_owned()], used as u64)),
    );
    out.gauges(
        "memory_limit_bytes",
        "The limit on a pool's memory",
        ["pool"],
        pools
            .iter()
            .map(|&(name, (_, limit))| ([name.to_owned()], limit as u64)),
    );
    let (evictions, idle) = broker.transactions.evictions();
    out.counter(
        "transactional_id_evictions",
        "Idle transactional ids that were removed to free memory",
        evictions,
    );
    out.gauge(
        "transactional_id_evicted_idle_seconds",
        "How long the last evicted transactional id had been idle",
        idle.as_secs(),
    );
}
