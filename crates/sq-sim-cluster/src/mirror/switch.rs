//! Switches from one cluster to the other and back, while both meet faults.
//!
//! 1. **Writers** try both clusters all the time, with and without transactions.
//! 2. The **operator** follows [`next_step`], and sometimes cancels and starts over. In every second seed, one of the two switches
//!    comes after the loss of the primary and a forced promotion.
//! 3. Every acknowledged, committed record must be in the final log, or after a forced promotion in a diverged topic.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use sq_protocol::admin::failure::Kind;
use sq_protocol::admin::mirror::{MirrorAction, MirrorStatus, PromotionStep};
use sq_protocol::admin::switch::{Step, SwitchState, next_step};
use sq_protocol::batch::{BatchBuilder, BatchHeader, Marker, records, split};
use sq_sim::{Clock, Stop};

use super::{Operator, SECOND, SOURCE_HOSTS, create, forced, inject_allowed, start};
use crate::client::{Client, Session, TopicPartition, Version, events, retry};
use crate::host::{SOURCE_CONFIG, Turmoil};
use crate::world::World;

const PLAIN: TopicPartition = events(0);
const TRANSACTIONAL: [TopicPartition; 2] = [
    TopicPartition::new("ledger", 0),
    TopicPartition::new("ledger", 1),
];

/// One of the two clusters.
struct Side {
    hosts: Range<usize>,
    may_write: Cell<bool>,
    /// Whether its writers have stopped, as if they had moved.
    is_silent: Cell<bool>,
}

#[derive(Default)]
struct Ledger {
    acknowledged: RefCell<BTreeMap<TopicPartition, BTreeSet<Bytes>>>,
    next_value: Cell<u64>,
    plain_end: Cell<i64>,
    /// The group's offset in the last transaction that was acknowledged.
    committed: Cell<i64>,
    was_forced: Cell<bool>,
    is_over: Cell<bool>,
}

/// A side, the other one, and what clients were told.
#[derive(Clone)]
struct View(Rc<Side>, Rc<Side>, Rc<Ledger>);

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let hosts = if seed % 3 == 2 { 1 } else { 3 };
    let world = &mut start(seed, hosts)?;
    let [east, west] = [0..SOURCE_HOSTS, SOURCE_HOSTS..SOURCE_HOSTS + hosts].map(|hosts| {
        Rc::new(Side {
            may_write: Cell::new(hosts.start == 0),
            is_silent: Cell::new(false),
            hosts,
        })
    });
    let there = View(east, west, Rc::default());
    world.spawn(|_| set_up(there.clone()));
    world.join("the creation of the mirror")?;
    let legs = [there.clone(), there.reversed()];
    for (view, version) in legs.iter().zip([Version::V1, Version::V2]) {
        world.spawn(|_| write(view.clone()));
        world.spawn_application(|_, rng| transact(view.clone(), rng, version));
    }
    for (leg, view) in (0..).zip(&legs) {
        inject_faults(world, 2)?;
        if seed % 4 == 2 * leg + 1 {
            lose_primary(world, view)?;
        }
        let is_done = Rc::new(Cell::new(false));
        world.spawn_application(|_, rng| switch(view.clone(), rng, Rc::clone(&is_done)));
        inject_faults(world, 5)?;
        world.wait_for("the switch", |_| is_done.get())?;
        view.0.is_silent.set(false);
        world.run_for(2 * SECOND)?;
    }
    there.2.is_over.set(true);
    world.join("the writers to finish")?;
    world.spawn(|_| check(there.clone()));
    world.join("the final read")?;
    Ok(there.2.acknowledged.borrow().values().flatten().count())
}

/// A deletion of records would look like a loss.
fn inject_faults(world: &mut World, count: usize) -> Result<()> {
    inject_allowed(world, count, |kind| !matches!(kind, 14 | 15 | 20 | 21))
}

impl Side {
    fn client(&self) -> Client {
        let mut client = Client::new(self.hosts.len(), 0);
        client.first_host = self.hosts.start;
        client
    }

    fn operator(&self) -> Operator {
        Operator::on(self.hosts.clone())
    }
}

impl View {
    fn reversed(&self) -> Self {
        Self(Rc::clone(&self.1), Rc::clone(&self.0), Rc::clone(&self.2))
    }

    fn batch(&self, session: Option<&Session>) -> (Bytes, Bytes) {
        let number = self.2.next_value.replace(self.2.next_value.get() + 1);
        let (value, mut batch) = (Bytes::from(number.to_string()), BatchBuilder::new());
        if let Some(session) = session {
            batch.set_producer(session.producer_id, session.epoch, 0);
            batch.set_transactional();
        }
        batch.push(Turmoil.wall_ms().cast_signed(), None, Some(&value), &[]);
        (value, batch.finish())
    }

    /// This side has acknowledged a write. It `was_allowed` to when the write was sent.
    fn note_write(&self, was_allowed: bool) -> Result<()> {
        ensure!(
            was_allowed || self.0.may_write.get(),
            "safety: the standby on hosts {:?} took a write",
            self.0.hosts
        );
        Ok(())
    }

    fn acknowledge(&self, partition: TopicPartition, value: Bytes) {
        let mut all = self.2.acknowledged.borrow_mut();
        all.entry(partition).or_default().insert(value);
    }
}

async fn set_up(view: View) -> Result<()> {
    let mut client = view.0.client();
    retry!(client.create_topic(TRANSACTIONAL[0].topic, 2, 3, &[]));
    view.1.operator().repeat(create).await.map(drop)
}

async fn write(view: View) -> Result<()> {
    let mut client = view.0.client();
    while !view.2.is_over.get() {
        Turmoil.sleep(SECOND / 25).await;
        if view.0.is_silent.get() {
            continue;
        }
        let ((value, batch), was_allowed) = (view.batch(None), view.0.may_write.get());
        match client.produce(PLAIN, batch).await {
            Ok(offset) => {
                view.note_write(was_allowed)?;
                view.acknowledge(PLAIN, value);
                view.2.plain_end.set(offset + 1);
            }
            // A refusal is final only for this record.
            Err(error) => drop(client.recover(error).await),
        }
    }
    Ok(())
}

async fn transact(view: View, mut rng: StdRng, version: Version) -> Result<()> {
    let mut client = view.0.client();
    retry!(client.find_transaction_coordinator());
    let mut session = Session {
        version,
        transactional_id: "ledger".into(),
        // So long that no timeout ends an abandoned transaction.
        timeout_ms: 600_000,
        producer_id: -1,
        epoch: -1,
    };
    while !view.2.is_over.get() {
        Turmoil.sleep(SECOND / 10).await;
        let is_abandoned = rng.random_ratio(1, 4);
        if !view.0.is_silent.get()
            && let Ok(outcome) =
                transaction(&view, &mut client, session.clone(), is_abandoned).await
        {
            outcome?;
        }
        if is_abandoned {
            Turmoil.sleep(SECOND).await;
        }
    }
    // Ends the last one.
    retry!(client.init_producer(&mut session));
    Ok(())
}

/// The outer error is a broker's refusal, and the inner one a violation.
async fn transaction(
    view: &View,
    client: &mut Client,
    mut session: Session,
    is_abandoned: bool,
) -> Result<Result<()>> {
    retry!(client.init_producer(&mut session));
    let (expected, mut values) = (view.2.committed.get(), Vec::new());
    for partition in TRANSACTIONAL {
        let (value, batch) = view.batch(Some(&session));
        if session.version == Version::V1 {
            retry!(client.add_partition(&session, partition));
        }
        retry!(client.produce_in(&session, partition, batch.clone()));
        values.push((partition, value));
    }
    if is_abandoned {
        return Ok(Ok(()));
    }
    let (stable, offset) = (stable_offset(view).await?, view.2.plain_end.get());
    if stable < expected && !view.2.was_forced.get() {
        let lost =
            anyhow::anyhow!("safety: offset {expected} was committed, but the group has {stable}");
        return Ok(Err(lost));
    }
    if session.version == Version::V1 {
        retry!(client.add_offsets(&session));
    }
    let mut group = view.0.client();
    retry!(group.commit_in(&session, offset));
    retry!(client.end(&mut session, true));
    view.2.committed.update(|before| before.max(offset));
    for (partition, value) in values {
        view.acknowledge(partition, value);
    }
    Ok(Ok(()))
}

async fn stable_offset(view: &View) -> Result<i64> {
    let mut client = view.0.client();
    // A commit proves that this coordinator is current.
    retry!(client.commit("last", 0));
    Ok(retry!(client.stable_offset()))
}

/// The primary is down for a while. Its writers go on afterwards, unless they have moved.
fn lose_primary(world: &mut World, view: &View) -> Result<()> {
    let View(primary, standby, ledger) = view;
    if world.rng.random() {
        primary.is_silent.set(true);
        world.run_for(3 * SECOND)?;
    }
    for host in primary.hosts.clone() {
        world.crash(host, Stop::Process, 6 * SECOND)?;
    }
    standby.may_write.set(true);
    ledger.was_forced.set(true);
    let is_done = Rc::new(Cell::new(false));
    let (operator, flag) = (standby.operator(), Rc::clone(&is_done));
    world.spawn(|_| async move { forced::force(operator).await.map(|()| flag.set(true)) });
    inject_faults(world, 2)?;
    world.wait_for("the forced promotion", |_| is_done.get())
}

async fn describe(operator: &mut Operator) -> Result<Option<SwitchState>> {
    operator
        .repeat(|| MirrorAction::DescribeSwitch)
        .await?
        .result()
}

/// Makes the view's second side the primary.
async fn switch(view: View, mut rng: StdRng, is_done: Rc<Cell<bool>>) -> Result<()> {
    let (mut old, mut new) = (view.0.operator(), view.1.operator());
    let mut cancels = rng.random_range(0..3);
    loop {
        let (theirs, ours) = (describe(&mut new).await?, describe(&mut old).await?);
        let step = next_step(new.1, theirs.as_ref(), ours.as_ref());
        let step = step.map_err(|obstacle| anyhow::anyhow!("safety: {obstacle:?}"))?;
        tracing::info!("the switch is at {step:?}");
        if matches!(step, Step::Promote | Step::Finish(_)) && cancels > 0 && rng.random() {
            cancels -= 1;
            if let Some((id, _)) = theirs.and_then(|mirror| mirror.promotion) {
                new.send(MirrorAction::Cancel(id)).await?;
            }
            old.send(MirrorAction::Release).await?;
            Turmoil.sleep(SECOND / 2).await;
            continue;
        }
        let fence = MirrorAction::Fence {
            source_config: SOURCE_CONFIG.into(),
            other: new.1.into(),
            dry_run: false,
        };
        let delete_topics = false;
        match step {
            Step::Fence => drop(old.send(fence).await?),
            Step::Settle => drop(old.send(MirrorAction::Settle).await?),
            Step::Promote => drop(new.send(MirrorAction::PromoteFenced).await?),
            Step::Wait(_) => {}
            Step::Finish(id) => finish(&view, &mut new, id).await?,
            Step::Rejoin => {
                view.0.may_write.set(false);
                old.send(MirrorAction::Rejoin).await?;
            }
            Step::Delete => drop(new.send(MirrorAction::Delete { delete_topics }).await?),
            Step::Resume => drop(old.send(MirrorAction::Resume).await?),
            Step::Done => break,
        }
        Turmoil.sleep(SECOND / 10).await;
    }
    let status: MirrorStatus = old.repeat(|| MirrorAction::Status).await?.result()?;
    ensure!(
        status.diverged.is_empty() || view.2.was_forced.get(),
        "safety: a planned switch copies topics again: {:?}",
        status.diverged
    );
    is_done.set(true);
    Ok(())
}

async fn finish(view: &View, new: &mut Operator, id: u64) -> Result<()> {
    // From now on the promotion may happen. If it is cancelled, a write on both sides shows as a lost record.
    view.1.may_write.set(true);
    let Some(response) = new.send(MirrorAction::Finish(id)).await? else {
        return Ok(());
    };
    match response.result::<PromotionStep>() {
        Ok(PromotionStep::Done) => view.0.may_write.set(false),
        Ok(_) => {}
        Err(error) if Kind::of(&error) != Kind::CopyDiffers => return Err(error),
        // A fault may keep the source from serving a group for too long, but nothing else differs.
        Err(error) if error.to_string().contains("cannot be compared") => {
            new.send(MirrorAction::Cancel(id)).await?;
        }
        Err(error) => bail!("safety: {error}"),
    }
    Ok(())
}

/// The first side is the primary again.
async fn check(view: View) -> Result<()> {
    let acknowledged = view.2.acknowledged.borrow().clone();
    ensure!(acknowledged.len() == 3, "a writer never got through");
    for (partition, mut missing) in acknowledged {
        let log = read(&view.0, partition).await?;
        while read(&view.1, partition).await? != log {
            Turmoil.sleep(SECOND / 2).await;
        }
        missing.retain(|value| !log.contains(value));
        let kept = match partition.topic {
            "ledger" => "ledger.diverged",
            _ => "events.diverged",
        };
        for side in [&view.0, &view.1]
            .into_iter()
            .filter(|_| view.2.was_forced.get())
        {
            let mut client = side.client();
            if retry!(client.metadata(None))
                .iter()
                .any(|topic| topic == kept)
            {
                let diverged = read(side, TopicPartition::new(kept, partition.index)).await?;
                missing.retain(|value| !diverged.contains(value));
            }
        }
        ensure!(
            missing.is_empty(),
            "safety: {partition} has lost {missing:?}"
        );
    }
    Ok(())
}

/// The committed values of a partition.
async fn read(side: &Side, partition: TopicPartition) -> Result<BTreeSet<Bytes>> {
    let (mut client, mut values, mut next) = (side.client(), BTreeSet::new(), 0);
    loop {
        let answer = retry!(client.fetch_committed(partition, next, 1 << 20));
        let mut aborted = answer.aborted_transactions.unwrap_or_default();
        for batch in split(answer.records.unwrap_or_default()) {
            let header = BatchHeader::parse(&batch).context("no header")?;
            let own = aborted.iter().position(|each| {
                each.producer_id.0 == header.producer_id && each.first_offset <= header.base_offset
            });
            match (Marker::parse(&batch), own) {
                (Some(_), Some(at)) => drop(aborted.remove(at)),
                (None, None) => {
                    for record in records(&batch, usize::MAX)? {
                        values.extend(record?.value);
                    }
                }
                _ => {}
            }
            next = header.last_offset() + 1;
        }
        if next >= answer.high_watermark {
            return Ok(values);
        }
    }
}
