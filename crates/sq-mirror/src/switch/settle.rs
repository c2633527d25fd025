//! Makes the ends and the committed offsets of fenced topics final.
//!
//! Rules:
//! - Every live broker stops one kind of writer before any stops the next. A produce request can add a partition to a transaction,
//!   and a transaction's end commits offsets.
//!   Checked by the simulation's `switch` scenario.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;
use sq_meta::{MirrorPhase, SwitchChange};

use super::topics_in;
use crate::context::Context;
use crate::filter::Filter;
use crate::host::{GroupFilter, Shards};
use crate::peers::{self, Query, Writer};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After this long the operator is told what the switch waits for.
const PATIENCE_MS: u64 = 2_000;

pub(crate) async fn run(cx: &Context) -> Result<()> {
    let topics = topics_in(cx, |phase| phase == MirrorPhase::Fencing)?;
    for writer in [Writer::Producers, Writer::Transactions, Writer::Groups] {
        let deadline_ms = cx.env.now_ms() + PATIENCE_MS;
        while let Err(error) = stop_everywhere(cx, writer).await {
            ensure!(cx.env.now_ms() < deadline_ms, error);
            cx.env.clock.sleep(RETRY_INTERVAL).await;
        }
    }
    let ids: Vec<_> = topics.iter().map(|(_, id)| *id).collect();
    let (all_ends, mut changes) = (peers::end_offsets(&cx.env, &ids, true).await, Vec::new());
    for ((name, id), ends) in topics.into_iter().zip(all_ends) {
        ensure!(ends.are_all, "a leader of {name} does not answer");
        changes.push(SwitchChange::Settled(id, ends.known).into());
    }
    cx.propose_all(changes).await
}

async fn stop_everywhere(cx: &Context, writer: Writer) -> Result<()> {
    let query = Query::Stop(cx.name.clone(), writer);
    let mut all = Shards::default();
    for (broker, answer) in peers::ask_all(&cx.env, &query, stop(cx, writer)).await {
        match answer {
            Some(Some(Shards { count, led })) => {
                all.count = all.count.max(count);
                all.led.extend(led);
            }
            Some(None) => bail!("broker {broker} has writes under way, or no quorum"),
            None => bail!("broker {broker} does not answer"),
        }
    }
    let is_done = (0..all.count).all(|shard| all.led.contains(&shard));
    match writer {
        Writer::Transactions if !is_done => bail!("transactions are being ended"),
        Writer::Groups if !is_done => bail!("a group coordinator is not ready"),
        _ => Ok(()),
    }
}

/// Returns the shards of the writer's state log in which that is done. `None` if this broker is not ready.
pub(crate) async fn stop(cx: &Context, writer: Writer) -> Option<Shards> {
    let host = &cx.env.host;
    host.await_committed().await.ok()?;
    let topics = topics_in(cx, MirrorPhase::is_fenced).ok()?;
    let ids: Arc<BTreeSet<_>> = Arc::new(topics.iter().map(|(_, id)| id.uuid()).collect());
    let has_no_writes = topics.iter().all(|(_, id)| host.has_no_writes(*id));
    match writer {
        _ if !has_no_writes => None,
        Writer::Producers => Some(Shards::default()),
        Writer::Transactions => host.abort_transactions(ids).await.ok(),
        Writer::Groups => {
            let filter = Filter::of_groups(&cx.mirror().ok()?.config).ok()?;
            let selects: GroupFilter = Arc::new(move |id| filter.selects(id));
            let shards = host.shards().await.ok()?;
            let hand_over = |shard: &u32| {
                host.hand_over_offsets(*shard, Arc::clone(&ids), Arc::clone(&selects))
            };
            try_join_all(shards.led.iter().map(hand_over)).await.ok()?;
            Some(shards)
        }
    }
}
