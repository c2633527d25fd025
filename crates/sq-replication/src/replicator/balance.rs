//! Evens out disk use. The **controller** plans, and each **target** broker copies.
//!
//! 1. The controller sees from the heartbeats that two disks are too far apart, while no broker is
//!    restarting or repairing.
//! 2. It asks every broker for the sizes of its replicas, and plans moves from them and the metadata.
//! 3. It sends each target its moves: small segments in groups, and large ones one at a time.
//! 4. The target checks the move, copies the segment and commits `SetReplicas`. Garbage collection
//!    then deletes the replaced replica.
//!
//! Invariant: a plan is only advice. The target checks it against its own metadata, and
//! `SetReplicas` is a compare-and-set, so a stale plan or a second controller costs one copy at most.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use sq_meta::{BrokerId, MetaState};
use sq_sim::CollectMap;
use sq_sim::task::timeout;
use tokio_util::sync::CancellationToken;

use super::registry::Balancing;
use super::repair::Repair;
use super::sizes;
use crate::context::Context;
use crate::model::balance::{self, Disk, Movable, plan, uneven_pairs};
use crate::model::health::Condition;
use crate::model::leadership::partitions;
use crate::model::messages::{Call, ReplicaError, Response};
use crate::model::segment::SegmentKey;
use crate::model::usage::Reason;
use crate::replica::work::due_segments;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a round in which nothing moved.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Added for each segment that such a round looked at, which keeps its cost a small share.
const PAUSE_PER_SEGMENT: Duration = Duration::from_micros(200);
const SIZES_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits of the moves that a target gets together.
const GROUP_MOVES: usize = 64;
const GROUP_BYTES: u64 = 8 << 20;

enum Round {
    Moved,
    /// None of this many segments can move.
    Settled(usize),
}

type Sizes = BTreeMap<BrokerId, BTreeMap<SegmentKey, u64>>;

pub(super) async fn balance_disks(context: Arc<Context>) {
    // What the last plan without moves was made from.
    let mut settled = None;
    loop {
        wait(&context, INTERVAL).await;
        while let Some(disks) = uneven_disks(&context) {
            // Free space changes all the time, so only a larger change of the room counts.
            let state_of = |disk: &Disk| (disk.stored, disk.room.checked_ilog2());
            let stored: Vec<_> = disks.iter().map(state_of).collect();
            let inputs = Some((
                context.cluster.applied().revision(),
                context.health(),
                stored,
            ));
            if settled == inputs {
                break;
            }
            let segments = match Box::pin(round(&context, disks)).await {
                Ok(Round::Moved) => {
                    settled = None;
                    continue;
                }
                Ok(Round::Settled(segments)) => {
                    if std::mem::replace(&mut settled, inputs).is_none() {
                        tracing::info!(
                            "the disks stay uneven: racks, assignments or segment sizes allow no further move"
                        );
                    }
                    segments
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot balance disks; will retry");
                    0
                }
            };
            let pause = PAUSE_PER_SEGMENT * u32::try_from(segments).unwrap_or(u32::MAX);
            wait(&context, RETRY_AFTER + pause).await;
        }
    }
}

/// Sleeps for `duration`, or until an operator pauses or resumes balancing.
async fn wait(context: &Context, duration: Duration) {
    let was_paused = context.cluster.applied().is_balancing_paused();
    let mut metadata = context.cluster.watch();
    let switched = async {
        let switched = metadata.wait_for(|state| state.is_balancing_paused() != was_paused);
        if switched.await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    timeout(&*context.clock, duration, switched).await;
}

/// Whether this broker may move segments now.
fn is_allowed(context: &Context) -> bool {
    let (state, health) = (context.cluster.applied(), context.health());
    let is_returning = |c: &Condition| matches!(c, Condition::Stopping | Condition::Down);
    context.cluster.is_controller()
        && health.in_session
        && !state.is_balancing_paused()
        && !health.brokers.values().any(is_returning)
}

/// The disks that take part, as the heartbeats describe them, if it is time for a round.
fn uneven_disks(context: &Context) -> Option<Vec<Disk>> {
    if !is_allowed(context) {
        return None;
    }
    let (health, reports) = (context.health(), context.disks());
    let disks = balance::disks(&health, &reports);
    let mut copies = (health.brokers.keys()).filter_map(|broker| reports.of(*broker).copying);
    if copies.any(|copy| copy.reason() != Reason::Balance) {
        return None;
    }
    uneven_pairs(&disks).next().map(|_| disks)
}

/// Makes one plan and carries it out.
///
/// # Errors
/// A broker did not answer, or no move succeeded.
async fn round(context: &Arc<Context>, mut disks: Vec<Disk>) -> Result<Round, ReplicaError> {
    // The last round's moves were committed by other brokers.
    let caught_up = context.cluster.catch_up().await;
    caught_up.map_err(ReplicaError::unavailable)?;
    let (state, health) = (context.cluster.applied().keep(), context.health());
    let sizes = disks.iter().map(|disk| async {
        let keys = listed_on(&state, disk.broker);
        let sizes = sizes::ask(context, disk.broker, &keys, SIZES_TIMEOUT)
            .await?
            .into_iter();
        Ok::<_, ReplicaError>((
            disk.broker,
            sizes.map(|size| (size.key, size.value)).collect_map(),
        ))
    });
    let sizes: Sizes = try_join_all(sizes).await?.into_iter().collect_map();
    let (keys, segments) = take_stock(&state, &sizes, &mut disks);
    drop((state, sizes));

    let mut by_target = BTreeMap::<_, Vec<_>>::new();
    for step in plan(&health.racks, disks, &segments) {
        let moves = by_target.entry(step.to).or_default();
        let segment = keys.get(step.segment).zip(segments.get(step.segment));
        moves.extend(segment.map(|(key, segment)| Order {
            key: *key,
            from: step.from,
            bytes: segment.bytes,
        }));
    }
    let targets = by_target
        .into_iter()
        .map(|(to, moves)| send_moves(context, to, moves));
    let outcome = join_all(targets).await.into_iter().reduce(Result::or);
    Ok(outcome
        .transpose()?
        .map_or(Round::Settled(keys.len()), |_| Round::Moved))
}

/// One move of a target.
struct Order {
    key: SegmentKey,
    from: BrokerId,
    bytes: u64,
}

/// Succeeds if any move does.
async fn send_moves(
    context: &Arc<Context>,
    to: BrokerId,
    moves: Vec<Order>,
) -> Result<Response, ReplicaError> {
    let mut outcome = Err(ReplicaError::unavailable("the cluster has changed"));
    let mut moves = moves.into_iter().peekable();
    while moves.peek().is_some() && is_allowed(context) {
        let (mut calls, mut room) = (Vec::new(), GROUP_BYTES);
        while calls.len() < GROUP_MOVES
            && let Some(order) = moves.next_if(|order| calls.is_empty() || order.bytes <= room)
        {
            room = room.saturating_sub(order.bytes);
            calls.push(context.call(to, order.key, &Call::Replace(order.from.0)));
        }
        for answer in join_all(calls).await {
            outcome = outcome.or(answer);
        }
    }
    outcome
}

fn listed_on(state: &MetaState, broker: BrokerId) -> Vec<SegmentKey> {
    let mut keys = Vec::new();
    for (id, chain) in partitions(state) {
        let sealed = due_segments(state, id, 0).map(|sealed| &sealed.segment);
        let held = sealed
            .chain(chain.open_segments())
            .filter(|s| s.replicas.contains(broker));
        keys.extend(held.map(|segment| SegmentKey::of(id, segment)));
    }
    keys
}

/// Sets what each disk stores by the metadata, and lists the segments that may move.
///
/// The newest come first, because retention keeps them longest. A partition's last one, which
/// consumers may still be reading, and those with a single replica come last.
fn take_stock(
    state: &MetaState,
    sizes: &Sizes,
    disks: &mut [Disk],
) -> (Vec<SegmentKey>, Vec<Movable>) {
    let (mut stored, mut movable) = (BTreeMap::<_, u64>::new(), Vec::new());
    for (id, chain) in partitions(state) {
        let open = chain.open_segments().map(|segment| (segment, None));
        let archived: Vec<_> = state.archived(id).collect();
        let sealed = chain.sealed.iter().rev().chain(archived.into_iter().rev());
        let sealed = sealed
            .zip(0_usize..)
            .map(|(s, age)| (&s.segment, Some(age)));
        for (segment, age) in open.chain(sealed) {
            let (key, replicas) = (SegmentKey::of(id, segment), &segment.replicas);
            let size = |broker| sizes.get(&broker)?.get(&key).copied();
            for broker in replicas.iter() {
                let stored = stored.entry(broker).or_default();
                *stored = stored.saturating_add(size(broker).unwrap_or(0));
            }
            // Without a size from every replica, the segment is left to repair.
            let bytes = replicas.iter().map(size).min().flatten();
            let is_free = state.assignment(id).is_none();
            if let Some((age, bytes)) = age.zip(bytes).filter(|_| is_free) {
                let replicas = replicas.clone();
                let order = (replicas.len() == 1, age == 0, age);
                movable.push((order, key, Movable { replicas, bytes }));
            }
        }
    }
    for disk in disks {
        disk.stored = stored.get(&disk.broker).copied().unwrap_or(0);
    }
    movable.sort_by_key(|(order, ..)| *order);
    movable
        .into_iter()
        .map(|(_, key, segment)| (key, segment))
        .unzip()
}

/// This broker's side of the balancer's calls.
pub(super) fn serve(repair: &Arc<Repair>, stop: CancellationToken) -> Balancing {
    let repair = Arc::downgrade(repair);
    let answer = |amounts| Response {
        amounts,
        ..Response::default()
    };
    Box::new(move |key, call| {
        if !matches!(call, Call::Sizes(_) | Call::Rates(()) | Call::Replace(_)) {
            return None;
        }
        let (repair, stop, call) = (repair.upgrade(), stop.clone(), call.clone());
        let reply = async move {
            let repair = repair?;
            let is_measured = repair.is_measured.load(Ordering::Relaxed);
            Some(match call {
                Call::Rates(()) => Ok(answer(repair.logs.rates())),
                Call::Sizes(keys) if is_measured => Ok(answer(sizes::answer(&repair.store, keys))),
                Call::Replace(from) => {
                    let replacing = Box::pin(repair.replace(key, BrokerId(from)));
                    let replaced = stop.run_until_cancelled(replacing).await?;
                    replaced.map(|()| Response::default())
                }
                _ => return None,
            })
        };
        let unavailable = || {
            Err(ReplicaError::unavailable(
                "the broker is starting or stopping",
            ))
        };
        Some(Box::pin(
            async move { reply.await.unwrap_or_else(unavailable) },
        ))
    })
}
