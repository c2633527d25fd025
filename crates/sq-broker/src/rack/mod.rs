//! Reads within a rack (KIP-392). The leader decides what may be read, and a follower supplies the bytes.
//!
//! 1. The **leader** answers a fetch from another rack with a broker in that rack (`handlers/fetch/rack.rs`).
//! 2. That **follower** subscribes to the partition. It keeps one long poll open to each leader, however
//!    many consumers it has.
//! 3. The leader answers the poll with each partition whose offsets or open segments have changed.
//! 4. The follower reads its own replica, or else the nearest one. For `read_committed`, it asks the
//!    leader about transactions that lie before the partition's last abort.
//!
//! Invariant: a follower serves only offsets that the leader of the current epoch has named. In any doubt it
//! sends the consumer back to the leader, and never answers `OFFSET_OUT_OF_RANGE`.
//!
//! Rules:
//! - A follower never decides by its own replica what is committed, because that may hold entries that a failover
//!   drops.
//!   Checked by `a_follower_in_doubt_sends_the_consumer_to_the_leader`.

mod follower;
mod leader;
mod messages;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use sq_sim::Clock;

use crate::background::BackgroundTasks;
use crate::topics::Topics;
pub(crate) use follower::Follower;
use leader::Leader;

#[derive(Debug)]
pub(crate) struct RackReads {
    /// `None` on a standalone broker.
    pub(crate) follower: Option<Arc<Follower>>,
    /// Record bytes for consumers that named their rack: those that stayed in it, and those that did not.
    pub(crate) same_rack_bytes: AtomicU64,
    pub(crate) cross_rack_bytes: AtomicU64,
}

impl RackReads {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        clock: &Arc<dyn Clock>,
        background: &mut BackgroundTasks,
    ) -> Arc<Self> {
        let follower = topics.metadata().replicator().map(|replicator| {
            background.add(Leader::serve(topics, replicator, clock));
            let (follower, links) = Follower::new(replicator, clock);
            background.add(links);
            follower
        });
        Arc::new(Self {
            follower,
            same_rack_bytes: AtomicU64::new(0),
            cross_rack_bytes: AtomicU64::new(0),
        })
    }
}
