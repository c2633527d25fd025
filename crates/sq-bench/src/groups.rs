//! Consumer groups: time to the first record, commit cost, idle cost and state log growth.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    DescribeGroupsRequest, GroupId, OffsetCommitRequest, OffsetFetchRequest, TopicName,
};
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::broker::{self, Broker};
use crate::stats::{Latencies, float, median};
use crate::table::{Row, Table, Target, Unit};
use crate::time::now;
use crate::wire::{Connection, produce_frame};
use crate::{batch, librdkafka, machine, run};

const TOPIC: &str = "t";
const GROUP: &str = "commits";
const ROUNDS: usize = 5;
const IDLE_MEMBERS: usize = 100;
const COMMITTERS: u64 = 50;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Commits in the growth job, which compares this number with a tenth of it.
    #[arg(long, default_value_t = 1_000_000)]
    commits: u64,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    machine::allow_open_files()?;
    let (sq, run) = args.broker.begin(4)?;
    let mut table = Table::new("Consumer groups");
    let broker = start(&sq, &run.dir().join("latency"))?;
    let frame = produce_frame(TOPIC, batch::batch(&[&batch::value(100)])?)?;
    run.step("first record");
    table.push(first_record(&broker, &frame)?);
    run.step("commit");
    table.push(commit_cost(&broker, &frame)?);
    run.step("idle members");
    table.push(idle_cost(&broker)?);
    broker.kill()?;
    run.step("growth");
    let few = growth(&sq, &run.dir().join("few"), args.commits / 10)?;
    let many = growth(&sq, &run.dir().join("many"), args.commits)?;
    for (job, many, few, unit) in [
        ("disk", many.0, few.0, Unit::Mebibytes),
        ("restart", many.1, few.1, Unit::Milliseconds),
    ] {
        let row = Row::new(format!("{job} after {} commits", args.commits));
        table.push(
            row.figure(many, unit)
                .beside(few, unit)
                .ratio(many / few)
                .note("beside a tenth of the commits"),
        );
    }
    run::print(&table, &run.finish()?)
}

fn start(sq: &Path, dir: &Path) -> Result<Broker> {
    let broker = Broker::start(sq, dir)?;
    Connection::open(broker.address())?.create_topic(TOPIC, 1, &[])?;
    Ok(broker)
}

fn subscribe(broker: &Broker, group: &str, topic: &str) -> Result<BaseConsumer> {
    let mut config = librdkafka::config(&broker.address().to_string());
    let consumer: BaseConsumer = config
        .set("group.id", group)
        .set("auto.offset.reset", "earliest")
        .create()?;
    consumer.subscribe(&[topic])?;
    Ok(consumer)
}

fn commit(connection: &mut Connection) -> Result<()> {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(1);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(TOPIC.into()))
        .with_partitions(vec![partition]);
    let request = OffsetCommitRequest::default()
        .with_group_id(GroupId(GROUP.into()))
        .with_topics(vec![topic]);
    let response = connection.call(&request, 7)?;
    let partition = response
        .topics
        .first()
        .and_then(|topic| topic.partitions.first());
    ensure!(
        partition.is_some_and(|p| p.error_code == 0),
        "commit failed: {response:?}"
    );
    Ok(())
}

fn first_record(broker: &Broker, frame: &[u8]) -> Result<Row> {
    Connection::open(broker.address())?.produce(frame)?;
    let begun = now();
    let consumer = subscribe(broker, "first", TOPIC)?;
    // A poll also returns early for a rebalance event.
    (0..300)
        .find_map(|_| consumer.poll(Duration::from_millis(100)))
        .context("no record within 30 s")??;
    let ms = (now() - begun).as_secs_f64() * 1e3;
    let row = Row::new("first record of a new group").figure(ms, Unit::Milliseconds);
    Ok(row
        .judge(ms, Unit::Milliseconds, Target::AtMost(1e3))
        .note("librdkafka; includes creating the state log"))
}

fn commit_cost(broker: &Broker, frame: &[u8]) -> Result<Row> {
    let mean_us = |work: &mut dyn FnMut() -> Result<()>| -> Result<f64> {
        let mut latencies = Latencies::new()?;
        latencies.record_for(Duration::from_millis(500), work)?;
        Ok(1e6 / latencies.per_second())
    };
    let mut connection = Connection::open(broker.address())?;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let produce = mean_us(&mut || connection.produce(frame).map(drop))?;
        rounds.push((mean_us(&mut || commit(&mut connection))?, produce));
    }
    Ok(Row::new("commit, mean")
        .figure(median(rounds.iter().map(|r| r.0)), Unit::Microseconds)
        .beside(median(rounds.iter().map(|r| r.1)), Unit::Microseconds)
        .judge(
            median(rounds.iter().map(|r| r.0 / r.1)),
            Unit::Times,
            Target::AtMost(1.5),
        )
        .note("beside a one-record produce"))
}

fn idle_cost(broker: &Broker) -> Result<Row> {
    let mut connection = Connection::open(broker.address())?;
    connection.create_topic("idle", 1, &[])?;
    let members = (0..IDLE_MEMBERS).map(|_| subscribe(broker, "idle", "idle"));
    let members = members.collect::<Result<Vec<_>>>()?;
    let poll_each = |ms| {
        members
            .iter()
            .try_for_each(|member| member.poll(Duration::from_millis(ms)).transpose().map(drop))
    };
    let describe = DescribeGroupsRequest::default().with_groups(vec![GroupId("idle".into())]);
    let deadline = now() + Duration::from_mins(1);
    loop {
        let groups = connection.call(&describe, 0)?.groups;
        poll_each(5)?;
        if groups
            .iter()
            .any(|g| &*g.group_state == "Stable" && g.members.len() == IDLE_MEMBERS)
        {
            break;
        }
        ensure!(now() < deadline, "the group did not become stable");
    }
    let (begun, before) = (now(), broker.pid().cpu_time()?);
    poll_each(120)?;
    let ms = broker
        .pid()
        .cpu_time()?
        .saturating_sub(before)
        .div_duration_f64(now() - begun)
        * 1e3;
    // Closing a consumer blocks for a while.
    std::thread::scope(|scope| {
        for member in members {
            scope.spawn(move || drop(member));
        }
    });
    let row = Row::new(format!(
        "broker CPU per second, {IDLE_MEMBERS} idle members"
    ))
    .figure(ms, Unit::Milliseconds);
    Ok(row
        .judge(ms, Unit::Milliseconds, Target::AtMost(10.0))
        .note("librdkafka; one partition"))
}

/// The data directory's size in MiB, and the milliseconds from a restart to a fetched offset.
fn growth(sq: &Path, dir: &Path, commits: u64) -> Result<(f64, f64)> {
    let mut broker = start(sq, dir)?;
    let address = broker.address();
    let committer = || {
        let mut connection = Connection::open(address)?;
        (0..commits.div_ceil(COMMITTERS)).try_for_each(|_| commit(&mut connection))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..COMMITTERS).map(|_| scope.spawn(committer)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a committer panicked")?)
    })?;
    let disk_mib = float(size(dir) - size(&dir.join("@reserve"))) / float(1 << 20);
    let fetch = OffsetFetchRequest::default()
        .with_group_id(GroupId(GROUP.into()))
        .with_topics(None);
    let mut restarts = Vec::new();
    for _ in 0..ROUNDS {
        broker.kill()?;
        let begun = now();
        broker = Broker::start(sq, dir)?;
        let response = Connection::open(broker.address())?.call(&fetch, 7)?;
        restarts.push((now() - begun).as_secs_f64() * 1e3);
        ensure!(
            response.topics.len() == 1,
            "no committed offset: {response:?}"
        );
    }
    Ok((disk_mib, median(restarts)))
}

fn size(path: &Path) -> u64 {
    match machine::files(path) {
        Ok(entries) => entries.iter().map(|entry| size(entry)).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
    }
}
