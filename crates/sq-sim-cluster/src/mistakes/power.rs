//! Crashes, power cuts and failed write-backs while producers write to a topic with `write.caching=true`.
//!
//! 1. Two **producers** note each acknowledged record with its offset and time.
//! 2. Brokers stop, crash or lose power, one or several at once. Before that, their disks may fail for a while, and the
//!    **operator** may change the setting.
//! 3. A **reader** must pass the whole log. A record may be missing only if all its replicas lost power just after it
//!    was acknowledged, and its offset must then be unused. The other topics must be whole.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, Effect, Errno, Fault, Keep, OpKind, Stop, SyncFailure};

use super::brokers::{BACKOFF, Brokers};
use super::commands::Command;
use super::ledger::Excused;
use super::operator::{Operator, Shape};
use crate::client::TopicPartition;
use crate::consumer::unpack;
use crate::host::Turmoil;
use crate::trace::now;

const CLICKS: TopicPartition = TopicPartition::new("clicks", 0);
const SHAPES: [Shape; 4] = [
    Shape::Cluster,
    Shape::Standalone,
    Shape::Cluster,
    Shape::SoleMember,
];
const EVENTS: usize = 5;
/// The sync interval, with time for the sync.
const UNSYNCED_FOR: Duration = Duration::from_millis(1200);
const REWRITTEN_AFTER: Duration = Duration::from_secs(5);
/// An acknowledgement may be on its way when the power fails.
const IN_FLIGHT_FOR: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Traffic {
    sent: Cell<usize>,
    acknowledged: RefCell<BTreeMap<i64, (Bytes, Duration)>>,
    is_over: Cell<bool>,
}

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let shape = SHAPES.get(usize::try_from(seed)? % SHAPES.len());
    let mut operator = Operator::new(seed, *shape.context("no shape")?, false)?;
    operator.begin()?;
    operator.run(Command::Create(CLICKS))?;
    set_caching(&mut operator, true)?;
    let traffic = Rc::new(Traffic::default());
    for _ in 0..2 {
        let brokers = Brokers::new(&operator.machines(operator.hosts.clone()));
        let producing = produce(brokers, Rc::clone(&traffic));
        operator.world.spawn(|_| producing);
    }
    let (mut is_caching, mut at_risk) = (true, Vec::new());
    for _ in 0..EVENTS {
        wait_for_progress(&mut operator, &traffic)?;
        if operator.rng.random_ratio(1, 3) {
            fail_disks(&mut operator)?;
            wait_for_progress(&mut operator, &traffic)?;
        }
        if operator.rng.random_ratio(1, 5) {
            is_caching = !is_caching;
            set_caching(&mut operator, is_caching)?;
        }
        let pause = operator.world.millis(1500);
        operator.world.run_for(2 * IN_FLIGHT_FOR + pause)?;
        let risk = now().saturating_sub(UNSYNCED_FOR)..now() + IN_FLIGHT_FOR;
        if strike(&mut operator)? && (is_caching || pause < UNSYNCED_FOR) {
            at_risk.push(risk);
        }
    }
    wait_for_progress(&mut operator, &traffic)?;
    traffic.is_over.set(true);
    operator.world.join("the producers")?;
    let acknowledged = traffic.acknowledged.take();
    let stored = operator.client(async |mut brokers| read(&mut brokers).await)?;
    check(&acknowledged, &stored, &at_risk)?;
    operator.read(Excused::NONE)?;
    let hosts = operator.machines(operator.hosts.clone());
    operator.world.wait_for("every replica's repair", |_| {
        let brokers = hosts.iter().filter_map(|host| host.broker());
        let mut all = brokers.filter_map(|broker| broker.replicator().cloned());
        all.all(|replicator| replicator.unverified_replicas() + replicator.damaged_replicas() == 0)
    })?;
    Ok(acknowledged.len())
}

fn set_caching(operator: &mut Operator, is_on: bool) -> Result<()> {
    operator.run(Command::Alter(CLICKS, "write.caching", is_on.to_string()))
}

/// Has some disks fail one sync or all, for up to four seconds. As on Linux, the pages are then clean and may be dropped.
fn fail_disks(operator: &mut Operator) -> Result<()> {
    let hosts = match operator.rng.random_range(0..3) {
        0 => operator.some_hosts(),
        _ => operator.hosts.clone(),
    };
    let (hosts, rng) = (operator.machines(hosts), &mut operator.rng);
    let failure = *SyncFailure::ALL.choose(rng).context("no failure")?;
    let times = *[1, 3, u64::MAX].choose(rng).context("no count")?;
    let fails_writes = rng.random_ratio(1, 3);
    tracing::info!(
        ?failure,
        times,
        fails_writes,
        "failing {} disks",
        hosts.len()
    );
    for host in &hosts {
        let disk = host.disk.borrow();
        disk.inject(Fault::new(Effect::FailSync(failure)).times(times));
        if fails_writes {
            let refusal = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
            disk.inject(refusal.times(times));
        }
    }
    for _ in 0..2 {
        let pause = operator.world.millis(2000);
        operator.world.run_for(pause)?;
        for host in &hosts {
            host.disk.borrow().evict_clean_pages();
        }
    }
    tracing::info!("healing the disks");
    for host in &hosts {
        host.disk.borrow().clear_faults();
    }
    // A replica tries its rewrite again within this time, and until then has records only in memory.
    operator.world.run_for(REWRITTEN_AFTER)
}

/// Stops some brokers and starts them again. Returns whether all replicas of an open segment lost power.
fn strike(operator: &mut Operator) -> Result<bool> {
    let hosts = operator.machines(operator.hosts.clone());
    if operator.rng.random_ratio(1, 5) {
        let some = operator.some_hosts();
        operator.restart(some)?;
        return operator.wait_for_brokers().map(|()| false);
    }
    let states = hosts
        .iter()
        .filter_map(|host| Some(host.cluster()?.state()));
    let state = states.max_by_key(|state| state.revision());
    let mut unpowered = Vec::new();
    let spares_some: bool = operator.rng.random();
    for host in &hosts {
        let keep = [Keep::None, Keep::Prefix, Keep::Mixed].choose(&mut operator.rng);
        let stop = match operator.rng.random_range(0..4) {
            0 if spares_some => continue,
            1 if spares_some => Stop::Process,
            _ => Stop::Power(*keep.context("no fate")?),
        };
        unpowered.extend((stop != Stop::Process).then_some(&host.name));
        let down_for = operator.world.millis(2000);
        operator.world.crash(host.index, stop, down_for)?;
    }
    let is_lossy = state.map_or(!unpowered.is_empty(), |state| {
        let topics = state.topics().filter(|t| t.name.as_str() == CLICKS.topic);
        let chains = topics.flat_map(|topic| &topic.partitions);
        let mut open = chains.flat_map(|chain| chain.open_segments());
        let is_unpowered = |id| {
            state
                .broker(id)
                .is_some_and(|b| unpowered.contains(&&b.host))
        };
        open.any(|segment| segment.replicas.iter().all(is_unpowered))
    });
    operator.wait_for_brokers().map(|()| is_lossy)
}

fn wait_for_progress(operator: &mut Operator, traffic: &Traffic) -> Result<()> {
    let count = || traffic.acknowledged.borrow().len();
    let goal = count() + 10;
    let has_gone_on = |_: &_| count() >= goal;
    operator
        .world
        .wait_for("the producers to go on", has_gone_on)
}

async fn produce(mut brokers: Brokers, traffic: Rc<Traffic>) -> Result<()> {
    while !traffic.is_over.get() {
        let value = Bytes::from(traffic.sent.replace(traffic.sent.get() + 1).to_string());
        let mut batch = BatchBuilder::new();
        batch.push(Turmoil.wall_ms().cast_signed(), None, Some(&value), &[]);
        let batch = batch.finish();
        let produced = brokers.any(async |c| c.produce(CLICKS, batch.clone()).await);
        let Ok(offset) = produced.await else {
            Turmoil.sleep(BACKOFF).await;
            continue;
        };
        let earlier = (traffic.acknowledged.borrow_mut()).insert(offset, (value, now()));
        ensure!(
            earlier.is_none(),
            "safety: offset {offset} of {CLICKS} was acknowledged twice"
        );
        Turmoil.sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

async fn read(brokers: &mut Brokers) -> Result<BTreeMap<i64, Option<Bytes>>> {
    let (mut values, mut position) = (BTreeMap::new(), 0);
    loop {
        let fetch = brokers.retry(async |c| c.fetch_committed(CLICKS, position, 1 << 20).await);
        let answer = fetch.await;
        let answer =
            answer.with_context(|| format!("safety: {CLICKS}:{position} cannot be read"))?;
        for fetched in unpack(CLICKS, &answer)? {
            position = fetched.header.last_offset() + 1;
            values.extend(fetched.records.into_iter().map(|r| (r.offset, r.value)));
        }
        if position >= answer.high_watermark {
            return Ok(values);
        }
    }
}

fn check(
    acknowledged: &BTreeMap<i64, (Bytes, Duration)>,
    stored: &BTreeMap<i64, Option<Bytes>>,
    at_risk: &[Range<Duration>],
) -> Result<()> {
    for (offset, (value, at)) in acknowledged {
        match stored.get(offset) {
            Some(found) => ensure!(
                found.as_ref() == Some(value),
                "safety: offset {offset} of {CLICKS} has another record"
            ),
            None => ensure!(
                at_risk.iter().any(|times| times.contains(at)),
                "safety: offset {offset} of {CLICKS}, acknowledged at {at:?}, is lost"
            ),
        }
    }
    Ok(())
}
