//! Mirrors one cluster into another while both meet faults.
//!
//! 1. The **applications** run on the source until compaction has removed records and markers.
//! 2. The **operator** creates a mirror. Faults strike both sides, and the operator makes mistakes.
//! 3. The applications stop. The operator promotes, during more faults.
//! 4. The source is shut down. Every check of the clients must pass on the copy, before and after they run there.
//!
//! One seed in four loses the source instead ([`forced`]).

mod forced;
pub(crate) mod switch;

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kafka_protocol::ResponseError;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminResponse};
use sq_protocol::admin::failure::Kind;
use sq_protocol::admin::mirror::{
    MirrorAction, MirrorCommand, MirrorOptions, MirrorStatus, PromotionStep,
};
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, Stop};

use crate::client::{Client, SEGMENT_BYTES, events, retry};
use crate::consumer::Consumer;
use crate::history::{OUTPUTS, TABLE, TRIMMED_TABLE};
use crate::host::{Layout, SOURCE_CONFIG, Turmoil};
use crate::workload::Workload;
use crate::world::World;
use crate::{applications, scenarios};

const SOURCE_HOSTS: usize = 3;
const SECOND: Duration = Duration::from_secs(1);
const SETTINGS: &str = "
mirror.quiet_ms = 1000
mirror.topics_interval_ms = 1000
mirror.offsets_interval_ms = 1000";

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let hosts = if seed % 3 == 2 { 1 } else { 3 };
    let world = &mut start(seed, hosts)?;
    if seed % 4 == 1 {
        return forced::run(world, hosts);
    }
    scenarios::start_applications(world);
    world.spawn(Workload::commit);
    let history = world.millis(5000);
    world.run_for(history)?;

    world.spawn_application(|workload, rng| operate(workload, rng, hosts));
    inject_faults(world, 10)?;
    world.workload.stopped.set(true);
    world.join("the applications and the operator to finish")?;

    let verify = world.rng.random();
    world.spawn(|_| promote(hosts, verify));
    inject_faults(world, 3)?;
    world.join("the promotion")?;

    for host in 0..SOURCE_HOSTS {
        world.crash(host, Stop::Process, Duration::MAX)?;
    }
    world.workload.move_to_mirror(hosts);
    check(world).context("after the promotion")?;
    world.workload.stopped.set(false);
    scenarios::start_applications(world);
    world.run_for(2 * SECOND)?;
    world.workload.stopped.set(true);
    world.join("the applications to finish on the copy")?;
    check(world).context("after writes to the copy")?;
    Ok(world.workload.records())
}

fn start(seed: u64, hosts: usize) -> Result<World> {
    let mut world = World::new(seed, &Layout::with_mirror(hosts), None);
    // These checks follow the metadata of a single cluster.
    world.checks_storage = false;
    world.has_applications = true;
    world.workload = Workload::new(SOURCE_HOSTS);
    for host in &world.hosts {
        let is_standalone = hosts == 1 && host.index == SOURCE_HOSTS;
        let settings = host.settings.take() + SETTINGS;
        let kept = settings
            .lines()
            .filter(|line| !(is_standalone && line.starts_with("cluster.")));
        host.settings.replace(kept.collect::<Vec<_>>().join("\n"));
    }
    world.wait_for("all brokers to start", |world| {
        world.hosts.iter().all(|host| host.broker().is_some())
    })?;
    world.run_for(SECOND / 2)?;
    world.spawn(|workload| workload.create(1, 3, SEGMENT_BYTES));
    world.spawn(applications::create);
    world.join("topic creation")?;
    Ok(world)
}

/// Leaves out the faults that destroy data or set a clock wrong, and heals at the end.
fn inject_faults(world: &mut World, count: usize) -> Result<()> {
    inject_allowed(world, count, |kind| !matches!(kind, 15 | 20 | 21))
}

fn inject_allowed(world: &mut World, count: usize, allows: fn(u32) -> bool) -> Result<()> {
    for _ in 0..count {
        let most = if world.rng.random() { 200 } else { 2000 };
        let gap = world.millis(most);
        world.run_for(gap)?;
        let victim = world.rng.random_range(0..world.hosts.len());
        world.inject_on(victim, allows)?;
    }
    world.run_for(SECOND / 2)?;
    world.heal();
    Ok(())
}

fn check(world: &mut World) -> Result<()> {
    world.spawn(|workload| workload.consume(0));
    world.spawn(Workload::verify);
    world.spawn(applications::verify);
    world.join("the final read")?;
    for table in [TABLE, TRIMMED_TABLE] {
        world
            .spawn(|workload| async move { Consumer::new(workload, table).scan().await.map(drop) });
    }
    world.join("the read of the compacted topics")
}

/// A client of one side, and the name of that side's mirror.
struct Operator(Client, &'static str);

impl Operator {
    /// On the second cluster.
    fn new(hosts: usize) -> Self {
        Self::on(SOURCE_HOSTS..SOURCE_HOSTS + hosts)
    }

    fn on(hosts: Range<usize>) -> Self {
        let mut client = Client::new(hosts.len(), 0);
        (client.first_host, client.timeout) = (hosts.start, 5 * SECOND);
        Self(client, if hosts.start == 0 { "new" } else { "old" })
    }

    /// Returns `None`, and moves on to another broker, unless the command succeeds.
    async fn send(&mut self, action: MirrorAction) -> Result<Option<ClusterAdminResponse>> {
        let command = AdminCommand::Mirror(MirrorCommand::Named(self.1.into(), action));
        tracing::info!("the operator sends {command:?}");
        let response = self.0.admin(&command).await;
        let refusal = |response: ClusterAdminResponse| match response.failure() {
            Some(failure) if failure.kind != Kind::CopyDiffers => Err(failure.into()),
            _ => Ok(response),
        };
        match response.and_then(refusal) {
            Ok(response) => return Ok(Some(response)),
            Err(error) => self.0.recover(error).await?,
        }
        Turmoil.sleep(SECOND / 10).await;
        Ok(None)
    }

    async fn repeat(&mut self, action: impl Fn() -> MirrorAction) -> Result<ClusterAdminResponse> {
        loop {
            if let Some(response) = self.send(action()).await? {
                return Ok(response);
            }
        }
    }

    /// The mirror must refuse a producer, whatever else goes wrong.
    async fn produce(&mut self) -> Result<()> {
        let mut batch = BatchBuilder::new();
        batch.push(Turmoil.wall_ms().cast_signed(), None, Some(b"early"), &[]);
        let answer = self.0.produce(events(0), batch.finish()).await;
        let error = answer.err().context("safety: the mirror took a write")?;
        if error.downcast_ref() == Some(&ResponseError::PolicyViolation) {
            return Ok(());
        }
        self.0.recover(error).await
    }
}

fn create() -> MirrorAction {
    MirrorAction::Create(MirrorOptions {
        source_config: Some(SOURCE_CONFIG.into()),
        ..MirrorOptions::default()
    })
}

fn start_promotion(verify: bool) -> MirrorAction {
    let (topics, force) = (Vec::new(), false);
    MirrorAction::Promote {
        topics,
        verify,
        force,
    }
}

/// Creates the mirror, and then makes mistakes on both sides until the applications stop.
async fn operate(workload: Rc<Workload>, mut rng: StdRng, hosts: usize) -> Result<()> {
    let (mut source, mut operator) = (workload.client(), Operator::new(hosts));
    // With the applications' short setting, any fault would fail the copy of a table.
    for table in [TABLE, TRIMMED_TABLE] {
        retry!(source.alter_topic(table, "delete.retention.ms", "86400000"));
    }
    operator.repeat(create).await?;
    while !workload.stopped.get() {
        Turmoil
            .sleep(Duration::from_millis(rng.random_range(0..2000)))
            .await;
        let action = match rng.random_range(0..12) {
            0 => create(),
            1 => MirrorAction::Pause,
            2 | 3 => MirrorAction::Resume,
            4 => start_promotion(rng.random()),
            5 => MirrorAction::Delete {
                delete_topics: false,
            },
            6 if rng.random_ratio(1, 3) => {
                let delete = || MirrorAction::Delete {
                    delete_topics: true,
                };
                operator.send(delete()).await?;
                operator.repeat(create).await?;
                continue;
            }
            7 => {
                let topics = [events(0), OUTPUTS[0], TABLE, TRIMMED_TABLE];
                let topic = *topics.choose(&mut rng).context("no topic")?;
                tracing::info!("the operator deletes the copy of {topic}");
                let client = &mut operator.0;
                retry!(client.delete_topic(topic));
                continue;
            }
            8 => {
                let count = rng.random_range(3..6);
                retry!(source.create_partitions(OUTPUTS[0], count));
                continue;
            }
            _ => {
                operator.produce().await?;
                continue;
            }
        };
        operator.send(action).await?;
    }
    Ok(())
}

async fn promote(hosts: usize, verify: bool) -> Result<()> {
    let mut operator = Operator::new(hosts);
    // An earlier command that got no answer may still take effect, and end this promotion.
    'start: loop {
        operator.repeat(create).await?;
        operator.repeat(|| MirrorAction::Resume).await?;
        let Some(started) = operator.send(start_promotion(verify)).await? else {
            continue;
        };
        let id = started.result()?;
        let mut finish: fn(u64) -> MirrorAction = MirrorAction::Finish;
        loop {
            match operator.repeat(|| finish(id)).await?.result() {
                Ok(PromotionStep::Done) => break 'start,
                Ok(PromotionStep::Failed(reason)) if reason.starts_with("the copy has failed") => {
                    bail!("safety: {reason}")
                }
                // A fault may keep the source from serving a group for too long, but nothing else differs.
                Err(error) if Kind::of(&error) == Kind::CopyDiffers => {
                    let reason = error.to_string();
                    // The applications delete records that a paused or deleted copy has yet to get.
                    let mut differences = reason
                        .lines()
                        .skip(1)
                        .filter(|line| !line.contains("before they were copied"));
                    match differences.next() {
                        None => finish = MirrorAction::Accept,
                        Some(line) if line.contains("cannot be compared") => break,
                        Some(line) => bail!("safety: {line}"),
                    }
                }
                Err(error) => return Err(error),
                Ok(PromotionStep::Failed(_)) => break,
                Ok(PromotionStep::Waiting(reasons)) => {
                    tracing::info!("the promotion waits: {reasons:?}");
                }
            }
            Turmoil.sleep(SECOND / 4).await;
        }
    }
    let status: MirrorStatus = operator.repeat(|| MirrorAction::Status).await?.result()?;
    ensure!(
        status.state == "promoted" && status.topics.len() == 4,
        "safety: the promotion left {status:?}"
    );
    Ok(())
}
