//! Reads this broker's unverified replicas up to their sealed ends. One that falls short counts as
//! damaged, and stays unverified until repair has replaced it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use sq_meta::BrokerId;
use sq_storage::scheduler::IoClass;

use super::{INTERVAL, Repair};
use crate::model::messages::{Call, Query, Read, ReplicaError};
use crate::model::segment::{Location, SegmentKey};
use crate::replica::Replicas;
use crate::replica::work::due_segments;
use crate::replicator::Replicator;

const CONCURRENT_READS: usize = 8;
const READ_BYTES: u64 = 1 << 20;
/// A pass begins no replica after this long, so that old segments do not hold up newly sealed ones.
const PASS_TIME: Duration = Duration::from_secs(10);
/// A replica is copied again after this many passes with an I/O error.
const MAX_FAILURES: u32 = 10;

impl Replicator {
    /// The number of local replicas that may lack acknowledged entries. It rises only during the start-up search.
    pub fn unverified_replicas(&self) -> usize {
        self.store.unverified_count()
    }

    /// That number for each broker that has last reported any.
    pub fn unverified_by_broker(&self) -> BTreeMap<BrokerId, usize> {
        self.context.unverified_by_broker()
    }
}

impl Repair {
    pub(in crate::replicator) async fn verify_replicas(self: Arc<Self>) {
        let mut failures = BTreeMap::<SegmentKey, u32>::new();
        let repair = &*self;
        while !self.is_measured.load(Relaxed) || self.store.unverified_count() > 0 {
            let sealed = self.sealed_unverified().await;
            let until = self.context.node.now() + PASS_TIME;
            let mut sealed = sealed.into_iter();
            let due =
                std::iter::from_fn(|| sealed.next().filter(|_| self.context.node.now() < until));
            let verify =
                |location: Location| async move { (location.key, repair.verify(&location).await) };
            let mut results = stream::iter(due)
                .map(verify)
                .buffer_unordered(CONCURRENT_READS);
            while let Some((key, result)) = results.next().await {
                if let Err(error @ ReplicaError::Unavailable(_)) = result {
                    let count = failures.entry(key).or_default();
                    *count += 1;
                    if *count >= MAX_FAILURES {
                        tracing::error!(segment = %key, %error, "cannot verify a replica; it will be repaired from a peer, if it has one");
                        self.store.set_unreadable(key);
                    }
                }
            }
            self.context.clock.sleep(INTERVAL).await;
        }
    }

    /// The replicas to read. Each partition's newest come first, since those are the likely short ones.
    async fn sealed_unverified(&self) -> Vec<Location> {
        let mut all = Vec::new();
        for id in self.store.unverified_partitions() {
            tokio::task::consume_budget().await;
            let state = self.context.cluster.applied();
            let segments: Vec<_> = due_segments(&state, id, 0).collect();
            for (age, sealed) in segments.into_iter().rev().enumerate() {
                let location = Location::sealed(id, sealed);
                if !self.store.is_unverified(location.key) {
                    continue;
                }
                // Repair never replaces these, and no other replica can go in their favour.
                let is_beyond_repair = location.offsets.is_empty()
                    || location.replicas.len() == 1
                    || !location.replicas.contains(self.context.cluster.id());
                if self.store.is_damaged(location.key) == Some(false) {
                    all.push((age, location));
                } else if is_beyond_repair {
                    self.store.unmark(location.key);
                }
            }
        }
        all.sort_by_key(|(age, _)| *age);
        all.into_iter().map(|(_, location)| location).collect()
    }

    /// After the loss of a journal it reads every entry, because an interrupted checkpoint or a partial replay can
    /// leave holes.
    async fn verify(&self, location: &Location) -> Result<(), ReplicaError> {
        let me = self.context.cluster.id();
        let mut read = Read {
            base: location.offsets.start,
            from: location.offsets.start,
            end: location.offsets.end,
            query: Some(Query::Entries(READ_BYTES)),
            class: IoClass::Repair as u32,
        };
        if self.store.may_lack_only_tail(location.key) {
            read.from = read.from.max(read.end.saturating_sub(1));
        }
        while read.from < read.end {
            let reply = Arc::clone(&self.store).call(me, location.key, Call::Read(read));
            let entries = reply.await?.entries;
            let empty = || ReplicaError::unavailable("a read returned no entry");
            read.from = entries.last().ok_or_else(empty)?.end();
            let bytes = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            let rate = || self.rates.borrow().repair;
            self.window.pace(&self.context, bytes, rate).await;
        }
        self.store.set_verified(location.key).await
    }
}
