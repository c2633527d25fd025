//! sq-roll's `RollingLog`, used from tasks, beside the `Log` that it wraps, used from threads.

use std::sync::Arc;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use sq_roll::RollingLog;

use super::Bench;
use super::subject::{Subject, callers};
use crate::stats::{median, per_second};
use crate::table::{Row, Table, Unit};
use crate::time::now;

const CALLERS: [usize; 3] = [1, 8, 64];
pub(super) const STEPS: u64 = CALLERS.len() as u64;

/// Records per second.
struct Round {
    plain: f64,
    appends: f64,
    reads: f64,
}

pub(super) fn run(bench: &Bench, table: &mut Table) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    for count in CALLERS {
        let round = |_| {
            bench.run.step(format!("RollingLog, {count} at a time"));
            let dir = bench.dir("plain")?;
            let plain = Subject::Sq.open(dir.path())?;
            let plain = callers(&*plain, count, &bench.value, bench.time)?;
            runtime.block_on(append_and_read(bench, count, plain))
        };
        let rounds: Vec<Round> = (0..bench.rounds).map(round).collect::<Result<_>>()?;
        let of = |figure: fn(&Round) -> f64| median(rounds.iter().map(figure));
        table.push(
            Row::new(format!("RollingLog vs Log, {count} at a time"))
                .beside(of(|round| round.plain), Unit::PerSecond)
                .figure(of(|round| round.appends), Unit::PerSecond)
                .ratio(of(|round| round.appends / round.plain)),
        );
        table.push(
            Row::new("... reading those records").figure(of(|round| round.reads), Unit::PerSecond),
        );
    }
    Ok(())
}

async fn append_and_read(bench: &Bench, tasks: usize, plain: f64) -> Result<Round> {
    let dir = bench.dir("rolling")?;
    let (log, began) = (Arc::new(RollingLog::open(dir.path()).await?), now());
    let start_task = |_| {
        let (log, value, time) = (Arc::clone(&log), bench.value.clone(), bench.time);
        sq_sim::task::spawn(async move {
            loop {
                log.append(&value).await?;
                if now() - began >= time {
                    return anyhow::Ok(());
                }
            }
        })
    };
    for ended in try_join_all((0..tasks).map(start_task)).await? {
        ended?;
    }
    let (records, written_at) = (log.reader().end_offset(), now());
    let mut tail = log.tail(0);
    for offset in 0..records {
        let read = tail.next().await?.map(|entry| entry.offset);
        ensure!(read == Some(offset), "nothing at offset {offset}");
    }
    let reads = per_second(records, now() - written_at);
    if let Some(log) = Arc::into_inner(log) {
        log.close().await?;
    }
    Ok(Round {
        plain,
        appends: per_second(records, written_at - began),
        reads,
    })
}
