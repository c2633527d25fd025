//! Takes over a partition. `BeginFailover` has raised the epoch and named this broker the
//! **candidate**: the **controller** proposes that for a dead leader, and a leader does to hand
//! over or to lead again. The **replicas** of the open segments tell where the log ends.
//!
//! 1. Fence those replicas, so that the old leader can commit nothing more. Each reports its
//!    offsets, high watermark and state snapshot. One intact replica of each segment is enough.
//! 2. Decide. The *tail* runs from the highest offset known to be committed to the end of the
//!    longest answer. The old leader may have acknowledged any of it.
//! 3. Rebuild the state from the newest state snapshot and the readable entries after it.
//! 4. Copy the tail and a state snapshot to all replicas of a new segment.
//! 5. Commit `ElectLeader`, which seals the old segments where the tail starts and makes the new
//!    one active. The chain is unchanged until then, so any step can be repeated.
//!
//! If full disks cannot take a copy, the tail stays in the old segments and the new one starts empty.
//!
//! Invariant: every acknowledged entry keeps its offset. It is on all replicas of its segment, so
//! the answer of any intact one includes it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use sq_meta::failover::Decision;
use sq_meta::{BrokerId, Ends, NewSegment, Operation, Partition, ReplicaSet, SegmentId};
use sq_roll::{Epoch, Start};
use sq_sim::task::timeout;
use sq_storage::scheduler::IoClass;

use super::api::StateMachine;
use super::shared::Shared;
use crate::model::election::Ballot;
use crate::model::entry::{Entry, StateSnapshot};
use crate::model::health::election_count;
use crate::model::messages::{Append, Call, Prepare, Query, Read, ReplicaError};
use crate::model::segment::{Location, SegmentKey};
use crate::replica::envelope::stored_bytes;

/// How long to wait for more live replicas once the answers suffice for a decision.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);
/// The same after a restart, when the others may have to recover their replicas first.
const RECOVERY_WAIT: Duration = Duration::from_secs(10);
const READ_BYTES: u64 = 1 << 20;
/// The search for the end of damage advances by this fraction of the distance that it has covered.
const PROBE_DIVISOR: u64 = 64;

/// Replicas, by segment id and broker, whose tail cannot be read.
pub(super) type Unreadable = BTreeSet<(u64, BrokerId)>;

/// Runs the failover that `chain` nominates this broker for. Safe to repeat after any failure.
pub(super) async fn run(log: &Shared, chain: &Partition) -> Result<Start, ReplicaError> {
    // A replica whose extra entries are unreadable loses its vote. Any other intact replica holds
    // everything that was acknowledged.
    let mut unreadable = Unreadable::new();
    loop {
        let known = unreadable.len();
        let attempt = attempt(log, chain, &mut unreadable);
        match IoClass::Recovery.scope(attempt).await {
            Err(_) if unreadable.len() > known => {}
            outcome => return outcome,
        }
    }
}

async fn attempt(
    log: &Shared,
    chain: &Partition,
    unreadable: &mut Unreadable,
) -> Result<Start, ReplicaError> {
    let context = &log.context;
    let (decision, snapshot) = fence(log, chain, unreadable).await?;
    let Range {
        start: committed,
        end: next,
    } = decision.tail;
    // Where the new segment starts: at the tail, or after it if that stays in place.
    let base = decision.ends.end();
    // The permit bounds how many failovers read and hold a tail at once.
    let has_reads = snapshot.offset < next;
    let permit = if has_reads {
        Some(context.tail_copies.acquire().await)
    } else {
        None
    };
    replay(log, &*log.machine, chain, &decision, &snapshot).await?;
    // Taken before the tail is applied: the tail is uncommitted until the election, and a later
    // failover treats a snapshot's offset as committed.
    let snapshot = StateSnapshot {
        offset: committed,
        state: log.machine.snapshot(committed),
    };
    let mut tail = read_tail(log, chain, &decision, unreadable).await?;
    for entry in &tail {
        log.machine.apply(entry);
    }
    tail.retain(|entry| entry.offset >= base);
    let bytes = tail.iter().map(stored_bytes).sum();

    let (segment, config) = (place(log)?, *log.config.lock());
    let key = SegmentKey::new(log.id, chain.epoch, segment.id);
    let prepare = Call::Prepare(Prepare {
        snapshot,
        ..Prepare::default()
    });
    let append = Append {
        base,
        high_watermark: base,
        segment_bytes: config.roll.limits.cap_bytes,
        entries: tail,
        is_archive: false,
        is_only_copy: segment.replicas.len() == 1,
        sync_interval_ms: None,
    };
    let prepared = context.write_all(&segment.replicas, key, &prepare);
    if base < next {
        context.append_all(&segment.replicas, key, append).await?;
    }
    drop(permit);
    prepared.await?;

    let start = elect(log, chain, decision.ends, segment).await?;
    if committed < base {
        expose_short_replicas(log, chain, &decision);
    }
    Ok(Start {
        bytes,
        next,
        ..start
    })
}

/// Chooses the replicas of the segment with which this broker would begin to lead.
pub(super) fn place(log: &Shared) -> Result<NewSegment, ReplicaError> {
    let id = SegmentId(log.context.segment_ids.draw());
    let count = election_count(log.config.lock().replicas);
    let replicas = log
        .place(id, count)
        .ok_or_else(|| ReplicaError::unavailable("too few healthy brokers for a new segment"))?;
    Ok(NewSegment { id, replicas })
}

/// Commits `ElectLeader`. Returns the start of `segment`, as if that were empty.
pub(super) async fn elect(
    log: &Shared,
    chain: &Partition,
    ends: Ends,
    segment: NewSegment,
) -> Result<Start, ReplicaError> {
    let (context, id) = (&log.context, segment.id);
    let elect = Operation::ElectLeader {
        partition: log.id,
        epoch: chain.epoch,
        leader: context.cluster.id(),
        ends,
        segment,
    };
    let proposed = context.cluster.propose(elect).await;
    // A retried proposal is rejected although it took effect, so the state decides.
    if log
        .chain()
        .is_some_and(|chain| chain.active.segment.id == id)
    {
        let id = sq_roll::SegmentId(id.0);
        return Ok(Start::empty(Epoch(chain.epoch), id, ends.end()));
    }
    Err(proposed.map_or_else(ReplicaError::unavailable, |_| {
        ReplicaError::unavailable("a newer election has completed")
    }))
}

/// Reads the end of each segment that was sealed in place from all its replicas. One that lacks it
/// counts as damaged from then on, so that repair copies it.
fn expose_short_replicas(log: &Shared, chain: &Partition, decision: &Decision) {
    let sealed = open_segments(log, chain, decision, decision.tail.end).into_iter();
    for (location, _) in sealed.filter(|(location, _)| !location.offsets.is_empty()) {
        let Range { start: base, end } = location.offsets;
        let read = Call::Read(Read {
            base,
            from: end - 1,
            end,
            query: Some(Query::Entries(1)),
            class: IoClass::Recovery as u32,
        });
        let replies = log
            .context
            .broadcast(&location.replicas, location.key, &read);
        sq_sim::task::spawn(join_all(replies.into_iter().map(|(_, reply)| reply)));
    }
}

/// Fences the replicas of the open segments. Returns the decision and the newest state snapshot.
async fn fence(
    log: &Shared,
    chain: &Partition,
    unreadable: &Unreadable,
) -> Result<(Decision, StateSnapshot), ReplicaError> {
    let context = &log.context;
    let health = context.health();
    let mut replies = FuturesUnordered::new();
    let mut awaited = 0;
    for segment in chain.open_segments() {
        let key = SegmentKey::of(log.id, segment);
        for (broker, reply) in context.broadcast(&segment.replicas, key, &Call::Fence(chain.epoch))
        {
            awaited += usize::from(health.is_alive(broker));
            replies.push(async move { (key.id, broker, reply.await) });
        }
    }
    let (mut ballot, mut failures) = (Ballot::default(), Vec::new());
    loop {
        let decision = ballot.decide(chain);
        // One answer may suffice, but a longer one exposes a replica that silently lost its tail.
        let wait = if ballot.rests_on_recovered_replicas() {
            RECOVERY_WAIT
        } else {
            STRAGGLER_WAIT
        };
        let reply = match &decision {
            Ok(_) if awaited == 0 => None,
            Ok(_) => timeout(&*context.clock, wait, replies.next())
                .await
                .flatten(),
            Err(_) => replies.next().await,
        };
        let Some((segment, broker, reply)) = reply else {
            let undecided =
                |error| ReplicaError::Unavailable(format!("{error} ({})", failures.join("; ")));
            let decision = if has_no_space(log) {
                ballot.decide_in_place(chain)
            } else {
                decision
            };
            return Ok((decision.map_err(undecided)?, ballot.snapshot));
        };
        awaited -= usize::from(health.is_alive(broker));
        match reply {
            Ok(_) if unreadable.contains(&(segment, broker)) => {
                failures.push(format!("broker {broker}: its tail is damaged"));
            }
            Ok(response) => {
                if response.extent.is_some_and(|extent| extent.is_unverified) {
                    failures.push(format!("broker {broker}: its replica may be short"));
                }
                ballot.record(chain, segment, broker, response);
            }
            Err(error @ ReplicaError::Fenced(_)) => return Err(error),
            Err(error) => failures.push(format!("broker {broker}: {error}")),
        }
    }
}

/// Whether no leader could copy the tail, according to the answers to the fence.
fn has_no_space(log: &Shared) -> bool {
    let (context, count) = (&log.context, log.config.lock().replicas);
    context.refresh_health();
    let (me, health) = (context.cluster.id(), context.health());
    health.is_out_of_space(me, election_count(count)) && !health.should_hand_over(me, count)
}

/// The old open segments up to `end`, each with the brokers known to hold all of it.
fn open_segments<'a>(
    log: &Shared,
    chain: &Partition,
    decision: &'a Decision,
    end: u64,
) -> Vec<(Location, &'a [BrokerId])> {
    let switch = decision.successor_from.unwrap_or(end).min(end);
    let active = Location::new(log.id, &chain.active.segment, chain.active.base..switch);
    let successor = chain.prepared.iter().map(|segment| {
        (
            Location::new(log.id, segment, switch..end),
            &*decision.successor_holders,
        )
    });
    [(active, &*decision.active_holders)]
        .into_iter()
        .chain(successor)
        .collect()
}

/// Brings `machine` to the last offset known to be committed.
pub(super) async fn replay(
    log: &Shared,
    machine: &dyn StateMachine,
    chain: &Partition,
    decision: &Decision,
    snapshot: &StateSnapshot,
) -> Result<(), ReplicaError> {
    let restored = if machine.restore(&snapshot.state) {
        snapshot.offset
    } else {
        0
    };
    let mut next = restored.max(chain.log_start);
    let sealed = chain.sealed.iter().filter(|sealed| sealed.end > next);
    let mut locations: Vec<_> = sealed
        .map(|sealed| Location::sealed(log.id, sealed))
        .collect();
    locations.extend(
        open_segments(log, chain, decision, decision.tail.start)
            .into_iter()
            .map(|(location, _)| location),
    );
    for location in locations {
        while next < location.offsets.end {
            let entries = read_past_damage(log, &location, next).await?;
            let end = location.offsets.end;
            let offsets = next..entries.first().map_or(end, |first| first.offset);
            if !offsets.is_empty() {
                tracing::error!(segment = %location.key, ?offsets, "no intact replica; retries of the batches at these offsets may be stored twice");
            }
            for entry in &entries {
                machine.apply(entry);
            }
            next = entries.last().map_or(end, Entry::end);
        }
    }
    Ok(())
}

/// The first readable entries from `from` on. Empty if there are none.
pub(super) async fn read_past_damage(
    log: &Shared,
    location: &Location,
    from: u64,
) -> Result<Vec<Entry>, ReplicaError> {
    let read = async |offset, bytes| match log.context.read(location, offset, bytes).await {
        Err(ReplicaError::Damaged(_)) => Ok(Vec::new()),
        entries => entries,
    };
    let (mut probe, mut entries) = (from, Vec::new());
    while entries.is_empty() && probe < location.offsets.end {
        entries = read(probe, READ_BYTES).await?;
        // The last offset is always tried, or a step could pass all the entries after the damage.
        let next = probe + 1 + (probe - from) / PROBE_DIVISOR;
        probe = next.min(location.offsets.end - 1).max(probe + 1);
    }
    // The last step may have passed readable entries.
    while let Some(first) = entries.first().filter(|first| first.offset > from) {
        match read(first.offset - 1, 1).await? {
            earlier if earlier.is_empty() => break,
            earlier => entries = earlier,
        }
    }
    Ok(entries)
}

/// Reads the entries that the old leader may or may not have acknowledged.
pub(super) async fn read_tail(
    log: &Shared,
    chain: &Partition,
    decision: &Decision,
    unreadable: &mut Unreadable,
) -> Result<Vec<Entry>, ReplicaError> {
    let (mut tail, mut next) = (Vec::new(), decision.tail.start);
    for (location, holders) in open_segments(log, chain, decision, decision.tail.end) {
        while next < location.offsets.end {
            // Shorter replicas come last: they would take this read as proof of damage.
            let replicas = ReplicaSet::new(holders).map_err(ReplicaError::unavailable)?;
            let entries = match log
                .context
                .read(
                    &Location {
                        replicas,
                        ..location.clone()
                    },
                    next,
                    READ_BYTES,
                )
                .await
            {
                Err(ReplicaError::Damaged(_)) => {
                    let fallback = log.context.read(&location, next, READ_BYTES).await;
                    fallback.inspect_err(|_| {
                        unreadable.extend(holders.iter().map(|broker| (location.key.id, *broker)));
                    })?
                }
                entries => entries?,
            };
            next = entries.last().map_or(next, Entry::end);
            tail.extend(entries);
        }
    }
    Ok(tail)
}
