//! Sends a consumer to a replica in its rack, and keeps one that comes back without records.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use parking_lot::Mutex;
use sq_meta::PartitionId;
use sq_sim::Instant;

use super::request::FetchTarget;
use crate::broker::Broker;

/// A consumer that asks for the same offset within this time could not read from the replica.
const RETURN_TIME: Duration = Duration::from_mins(1);
/// The leader then serves it for this long. The time doubles with each return.
const FIRST_STAY: Duration = Duration::from_secs(1);
const MAX_STAY: Duration = Duration::from_mins(5);

/// Where a consumer is, as this broker sees it.
#[derive(Debug, Default)]
pub(super) struct Locality {
    /// Whether the consumer is in this broker's rack. `None` unless both name one.
    pub(super) is_same_rack: Option<bool>,
    /// Whether this broker serves it partitions that others lead.
    pub(super) may_follow: bool,
    /// The consumer's rack and listener, if it should read from a broker there.
    elsewhere: Option<(String, Option<String>)>,
}

impl Locality {
    pub(super) fn of(broker: &Broker, request: &FetchRequest, listener: Option<&str>) -> Self {
        let rack = request.rack_id.as_str();
        let is_consumer = request.replica_id.0 < 0 && request.replica_state.replica_id.0 < 0;
        if rack.is_empty() || !is_consumer {
            return Self::default();
        }
        let is_same_rack = broker.settings.cluster.rack.as_ref().map(|own| own == rack);
        let is_enabled = broker.setting(|settings| settings.cluster.rack_local_reads)
            && broker.meta.of_cluster(|cluster| {
                let state = cluster.applied();
                let is_in_rack =
                    |b: &std::sync::Arc<sq_meta::Broker>| b.rack.as_deref() == Some(rack);
                state.brokers().any(is_in_rack)
            });
        let is_elsewhere = is_enabled && is_same_rack != Some(true);
        Self {
            is_same_rack,
            may_follow: is_enabled && !is_elsewhere,
            elsewhere: is_elsewhere.then(|| (rack.to_owned(), listener.map(str::to_owned))),
        }
    }

    /// The broker that the consumer should read a partition from, if not this one, which leads it.
    pub(super) fn preferred_replica(
        &self,
        broker: &Broker,
        redirects: &Redirects,
        wanted: &FetchTarget,
    ) -> Option<Redirect> {
        let (rack, listener) = self.elsewhere.as_ref()?;
        // Only the leader can check the epoch of the consumer's last record.
        let partition = wanted
            .partition()
            .filter(|_| wanted.asked.last_epoch <= 0)?;
        let redirect = Redirect {
            broker: partition.replica_in_rack(rack)?.0.cast_signed(),
            partition: wanted.id()?,
            offset: wanted.asked.offset,
        };
        broker.advertised_address(redirect.broker, listener.as_deref())?;
        redirects
            .allows(&redirect, broker.clock.now())
            .then_some(redirect)
    }

    /// Names the leader to a consumer that this follower cannot serve. After an error, older versions of
    /// librdkafka would stay here for five minutes.
    pub(super) fn way_back(&self, wanted: &FetchTarget) -> Option<Redirect> {
        let partition = wanted
            .partition()
            .filter(|_| self.is_same_rack == Some(true))?;
        Some(Redirect {
            broker: partition.other_leader()?.0.cast_signed(),
            partition: wanted.id()?,
            offset: wanted.asked.offset,
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Redirect {
    pub(super) broker: i32,
    partition: PartitionId,
    offset: i64,
}

#[derive(Clone, Copy, Debug)]
struct Visit {
    /// The offset at which the consumer was sent away; `None` while it stays.
    offset: Option<i64>,
    until: Instant,
    /// How long it stays after its next return.
    stay: Duration,
}

/// A connection's latest redirects. Without them, a consumer would get no records if it ignored the
/// redirect, could not reach the replica, or needed what only the leader can serve.
#[derive(Debug, Default)]
pub(super) struct Redirects(Mutex<BTreeMap<PartitionId, Visit>>);

impl Redirects {
    fn allows(&self, redirect: &Redirect, now: Instant) -> bool {
        let mut visits = self.0.lock();
        let Some(visit) = visits.get_mut(&redirect.partition) else {
            return true;
        };
        match visit.offset {
            None => now >= visit.until,
            Some(offset) if offset == redirect.offset && now < visit.until => {
                (visit.offset, visit.until) = (None, now + visit.stay);
                visit.stay = (visit.stay * 2).min(MAX_STAY);
                false
            }
            Some(_) => visits.remove(&redirect.partition).is_some(),
        }
    }

    /// Records the redirects of a response.
    pub(super) fn record(&self, redirects: &[Redirect], now: Instant) {
        let mut visits = self.0.lock();
        visits.retain(|_, visit| now < visit.until + MAX_STAY);
        for redirect in redirects {
            let stay = visits.get(&redirect.partition).map(|visit| visit.stay);
            let visit = Visit {
                offset: Some(redirect.offset),
                until: now + RETURN_TIME,
                stay: stay.unwrap_or(FIRST_STAY),
            };
            visits.insert(redirect.partition, visit);
        }
    }
}
