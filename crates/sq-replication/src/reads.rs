//! Reads a segment from whichever replica answers.
//!
//! 1. Ask this broker's own replica, or else one that has not failed a read lately, if possible in this rack.
//! 2. Ask the next one as well if that fails, or is remote and slow. The first answer wins.
//! 3. If all report damage, catch up with the metadata: the segment may have moved.
//!
//! Rules:
//! - A sealed segment can move at any time, so report none as missing before step 3.
//!   Checked by `a_read_follows_a_segment_that_has_moved`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use sq_meta::{BrokerId, ReplicaSet};
use sq_sim::task::timeout;
use sq_storage::scheduler::IoClass;

use crate::context::Context;
use crate::model::entry::Entry;
use crate::model::health::{Condition, rank};
use crate::model::messages::{Call, Query, Read, ReplicaError, Response};
use crate::model::segment::{Location, lost_offsets};

/// How long a remote replica may take before the next one is asked too.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// How long a broker that was slow or failed is asked last.
const AVOID_FOR: Duration = Duration::from_mins(5);

impl Context {
    /// Runs a query on the nearest intact replica. Reports damage only if all replicas do.
    pub(crate) async fn query(
        self: &Arc<Self>,
        location: &Location,
        from: u64,
        query: Query,
    ) -> Result<Response, ReplicaError> {
        let call = Call::Read(Read {
            base: location.offsets.start,
            from,
            end: location.offsets.end,
            query: Some(query),
            class: IoClass::current_number(),
        });
        let result = self.ask_in_turn(location, &call).await;
        if matches!(result, Err(ReplicaError::Damaged(_)))
            && let Some(replicas) = Box::pin(self.new_replicas(location)).await?
        {
            let moved = Location {
                replicas,
                ..location.clone()
            };
            return Box::pin(self.ask_in_turn(&moved, &call)).await;
        }
        result
    }

    /// The next offset after the damaged `from` that any replica can read, or the segment's end.
    /// Every replica must answer.
    pub(crate) async fn damage_end(
        self: &Arc<Self>,
        location: &Location,
        from: u64,
    ) -> Result<u64, ReplicaError> {
        let mut end = location.offsets.end;
        let call = Call::Read(Read {
            base: location.offsets.start,
            from,
            end,
            query: Some(Query::Intact(())),
            class: IoClass::current_number(),
        });
        for broker in self.read_order(location) {
            match self.call(broker, location.key, &call).await {
                Err(ReplicaError::Damaged(_)) => {}
                response => end = response?.damage_end(from).map_or(end, |own| own.min(end)),
            }
        }
        match Box::pin(self.new_replicas(location)).await? {
            Some(_) => Err(ReplicaError::unavailable("the segment has moved")),
            None => Ok(end),
        }
    }

    /// The replicas of a sealed segment, if they have changed.
    async fn new_replicas(&self, location: &Location) -> Result<Option<ReplicaSet>, ReplicaError> {
        let listed = || {
            Some(
                location
                    .key
                    .find_sealed(&self.cluster.applied())?
                    .segment
                    .replicas
                    .clone(),
            )
        };
        // This broker deletes its own replica only after its metadata has changed.
        let is_remote = location.replicas != ReplicaSet::of(self.cluster.id());
        if is_remote && listed().as_ref() == Some(&location.replicas) {
            let caught_up = self.cluster.catch_up().await;
            caught_up.map_err(ReplicaError::unavailable)?;
        }
        Ok(listed().filter(|replicas| *replicas != location.replicas))
    }

    async fn ask_in_turn(
        self: &Arc<Self>,
        location: &Location,
        call: &Call,
    ) -> Result<Response, ReplicaError> {
        let mut replicas = self.read_order(location).into_iter().peekable();
        if replicas.len() == 0 {
            return Err(ReplicaError::Damaged(lost_offsets(&location.offsets)));
        }
        let mut failure = ReplicaError::Damaged(String::new());
        let mut note = |error| {
            if matches!(failure, ReplicaError::Damaged(_)) {
                failure = error;
            }
        };
        if let Some(me) = replicas.next_if_eq(&self.cluster.id()) {
            match self.call(me, location.key, call).await {
                Ok(response) => return Ok(response),
                Err(error) => note(error),
            }
        }
        let mut asked = FuturesUnordered::new();
        loop {
            let last = replicas.next();
            asked.extend(last.map(|b| self.call(b, location.key, call).map(move |r| (b, r))));
            let answer = if replicas.len() > 0 {
                timeout(&*self.clock, SLOW_AFTER, asked.next()).await
            } else {
                Some(asked.next().await)
            };
            let failed = match answer {
                Some(Some((_, Ok(response)))) => return Ok(response),
                Some(Some((broker, Err(error)))) => {
                    let is_damage = matches!(error, ReplicaError::Damaged(_));
                    note(error);
                    (!is_damage).then_some(broker)
                }
                Some(None) => return Err(failure),
                None => last,
            };
            let now = self.node.now();
            self.failed_reads.lock().extend(failed.map(|b| (b, now)));
        }
    }

    fn read_order(&self, location: &Location) -> Vec<BrokerId> {
        let (me, health, now) = (self.cluster.id(), self.health(), self.node.now());
        let mut replicas: Vec<_> = location.replicas.iter().collect();
        replicas
            .retain(|b| health.of(*b) != Condition::Lost || !self.cluster.applied().is_removed(*b));
        let failed = self.failed_reads.lock();
        replicas.sort_by_key(|&broker| {
            let failed_at = failed.get(&broker).filter(|at| now < **at + AVOID_FOR);
            let place = (broker != me, !health.is_alive(broker), failed_at);
            let fitness = (health.of(broker), health.is_slow_from(me, broker));
            let is_far = health.racks.between(me, broker).is_some();
            (place, fitness, is_far, rank(location.key.id, broker))
        });
        replicas
    }

    /// Reads at least one entry, starting with the one that holds `from`.
    pub(crate) async fn read(
        self: &Arc<Self>,
        location: &Location,
        from: u64,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, ReplicaError> {
        let entries = self
            .query(location, from, Query::Entries(max_bytes))
            .await?
            .entries;
        if entries
            .first()
            .is_some_and(|first| (first.offset..first.end()).contains(&from))
        {
            return Ok(entries);
        }
        Err(ReplicaError::Unavailable(format!(
            "segment {} returned no entry for offset {from}",
            location.key
        )))
    }
}
