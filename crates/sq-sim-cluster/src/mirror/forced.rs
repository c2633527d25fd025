//! Loses the source while the copy of an application's output is behind.
//!
//! 1. A **worker** writes a large result for each input record, and then commits the input's offset. Faults strike both sides.
//! 2. The **operator** waits until the copy is complete, and then limits its rate, so that the results fall behind.
//! 3. The source stops for good. The operator forces the promotion, during more faults.
//! 4. The group must resume at or before the first input whose result is missing, and not before the copy was complete.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use sq_protocol::admin::mirror::{MirrorAction, MirrorOptions, MirrorStatus, PromotionStep};
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, Stop};

use super::{Operator, SECOND, SOURCE_HOSTS, create, inject_faults};
use crate::client::{TopicPartition, events, retry};
use crate::host::Turmoil;
use crate::workload::Workload;
use crate::world::World;

const RESULTS: TopicPartition = TopicPartition::new("results", 0);
const GROUP: &str = "worker";
const RESULT_BYTES: usize = 4_000;

#[derive(Default)]
struct Work {
    /// The offset of each input's result.
    results: RefCell<Vec<i64>>,
    committed: Cell<i64>,
    /// A commit that the source had when the copy was complete.
    copied: Cell<i64>,
    is_over: Cell<bool>,
}

/// Returns the number of results.
pub(super) fn run(world: &mut World, hosts: usize) -> Result<usize> {
    let work = Rc::new(Work::default());
    world.spawn(|workload| process(workload, Rc::clone(&work)));
    world.spawn(|_| async move { Operator::new(hosts).repeat(create).await.map(drop) });
    inject_faults(world, 6)?;
    world.spawn(|_| fall_behind(hosts, Rc::clone(&work)));
    world.join("the results to fall behind")?;

    for host in 0..SOURCE_HOSTS {
        world.crash(host, Stop::Process, Duration::MAX)?;
    }
    world.spawn(|_| force(Operator::new(hosts)));
    for _ in 0..2 {
        let (gap, down_for) = (world.millis(1500), world.millis(2000));
        world.run_for(gap)?;
        let victim = SOURCE_HOSTS + world.rng.random_range(0..hosts);
        world.crash(victim, Stop::Process, down_for)?;
    }
    world.join("the forced promotion")?;
    world.workload.move_to_mirror(hosts);
    world.spawn(|workload| check(workload, Rc::clone(&work)));
    world.join("the check of the group")?;
    Ok(work.results.borrow().len())
}

async fn process(workload: Rc<Workload>, work: Rc<Work>) -> Result<()> {
    let mut client = workload.client();
    retry!(client.create_topic(RESULTS.topic, 1, 3, &[]));
    let batch = |bytes| {
        let mut batch = BatchBuilder::new();
        batch.push(
            Turmoil.wall_ms().cast_signed(),
            None,
            Some(&vec![0; bytes]),
            &[],
        );
        batch.finish()
    };
    while !work.is_over.get() {
        // A retry may have written the input twice.
        let input = retry!(client.produce(events(0), batch(1)));
        let result = retry!(client.produce(RESULTS, batch(RESULT_BYTES)));
        work.results
            .borrow_mut()
            .resize(usize::try_from(input)? + 1, result);
        retry!(client.commit(GROUP, input + 1));
        work.committed.set(input + 1);
        Turmoil.sleep(SECOND / 10).await;
    }
    Ok(())
}

async fn fall_behind(hosts: usize, work: Rc<Work>) -> Result<()> {
    let mut operator = Operator::new(hosts);
    while work.committed.get() == 0 {
        Turmoil.sleep(SECOND / 10).await;
    }
    // A pass that is under way may have read the offsets earlier, so the copy must be complete twice.
    work.copied.set(work.committed.get());
    for _ in 0..2 {
        let now_ms = Some(Turmoil.wall_ms());
        while status(&mut operator).await?.complete_at_ms <= now_ms {
            Turmoil.sleep(SECOND / 4).await;
        }
    }
    let limit = || MirrorOptions {
        bytes_per_second: Some(RESULT_BYTES as u64 * 2),
        ..MirrorOptions::default()
    };
    operator.repeat(|| MirrorAction::Alter(limit())).await?;
    Turmoil.sleep(6 * SECOND).await;
    work.is_over.set(true);
    Ok(())
}

async fn status(operator: &mut Operator) -> Result<MirrorStatus> {
    operator.repeat(|| MirrorAction::Status).await?.result()
}

pub(super) async fn force(mut operator: Operator) -> Result<()> {
    let start = || MirrorAction::Promote {
        topics: Vec::new(),
        verify: false,
        force: true,
    };
    // An earlier command that got no answer may still take effect, and end this promotion.
    loop {
        let id = operator.repeat(start).await?.result()?;
        loop {
            match operator
                .repeat(|| MirrorAction::Finish(id))
                .await?
                .result()?
            {
                PromotionStep::Done => return Ok(()),
                PromotionStep::Failed(_) => break,
                PromotionStep::Waiting(_) => Turmoil.sleep(SECOND / 4).await,
            }
        }
    }
}

async fn check(workload: Rc<Workload>, work: Rc<Work>) -> Result<()> {
    let mut client = workload.client();
    let inputs = retry!(client.fetch_committed(events(0), 0, 1)).high_watermark;
    let results = retry!(client.fetch_committed(RESULTS, 0, 1)).high_watermark;
    retry!(client.commit("last", 0));
    let offset = retry!(client.committed(GROUP)).context("safety: the group has no offset")?;
    let copied = work
        .results
        .borrow()
        .partition_point(|result| *result < results);
    let safe = inputs.min(copied.try_into()?);
    ensure!(
        (work.copied.get()..=safe).contains(&offset),
        "safety: the group resumes at {offset}; it had {} when the copy was complete, and {safe} inputs have their results",
        work.copied.get()
    );
    Ok(())
}
