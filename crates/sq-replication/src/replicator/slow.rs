//! Runs the controller's search for slow brokers and links, which `model/slow.rs` describes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::CollectMap;

use crate::context::Context;
use crate::membership::Cluster;
use crate::model::slow::links::LinkJudge;
use crate::model::slow::{Judge, Sample, Slowness, Stage};
use crate::model::usage::Usage;

/// The load of copying a replica, which the reported write rate leaves out: twice the default rate.
const COPY_BYTES_PER_SECOND: u64 = 128 << 20;
/// As long as the window in which a broker is judged.
const RECENTLY_BUSY: Duration = Duration::from_secs(8);

pub(super) async fn find_slow_brokers(context: Arc<Context>, threshold: Duration) {
    let (cluster, mut judge) = (&context.cluster, None);
    loop {
        context.clock.sleep(Duration::from_secs(1)).await;
        if !cluster.is_controller() {
            judge = None;
        } else if threshold.is_zero() {
            cluster.publish_verdicts(&BTreeMap::new());
            cluster.publish_link_verdicts(&BTreeMap::new());
        } else {
            let (judge, links) = judge.get_or_insert_with(|| {
                (
                    Judge::new(threshold, cluster.verdicts()),
                    LinkJudge::new(threshold, cluster.link_verdicts()),
                )
            });
            let samples = samples(cluster);
            judge_links(cluster, links, &samples);
            let before = judge.verdicts.clone();
            judge.tick(&samples, &context.health().racks);
            let state = cluster.applied();
            judge.verdicts.retain(|id, _| !state.is_removed(*id));
            cluster.publish_verdicts(&judge.verdicts);
            for (broker, verdict) in &judge.verdicts {
                if before.get(broker).map(Slowness::stage) != Some(verdict.stage()) {
                    log_change(*broker, verdict);
                }
            }
        }
    }
}

fn judge_links(cluster: &Cluster, judge: &mut LinkJudge, samples: &BTreeMap<BrokerId, Sample>) {
    let (before, state) = (judge.verdicts.clone(), cluster.applied());
    judge.tick(samples);
    judge
        .verdicts
        .retain(|(a, b), _| !state.is_removed(*a) && !state.is_removed(*b));
    cluster.publish_link_verdicts(&judge.verdicts);
    for (link @ (broker, peer), verdict) in &judge.verdicts {
        match (
            before.get(link).is_some_and(Slowness::is_slow),
            verdict.is_slow(),
        ) {
            (false, true) => tracing::warn!(
                %broker,
                %peer,
                link_ms = verdict.link_us / 1000,
                detour_ms = verdict.others_us / 1000,
                "link between two brokers is slow; moving replication off it"
            ),
            (true, false) => tracing::info!(%broker, %peer, "link is no longer slow"),
            _ => {}
        }
    }
}

fn samples(cluster: &Cluster) -> BTreeMap<BrokerId, Sample> {
    let (state, usage) = (cluster.applied(), cluster.usage());
    let liveness = cluster.liveness().borrow().clone();
    let reports = cluster.reported_timings().into_iter();
    let reports = reports.filter(|(id, _)| liveness.alive.contains(id));
    let samples = reports.filter_map(|(id, timings)| {
        let sample = Sample {
            incarnation: state.broker(id)?.incarnation,
            timings,
            write_bytes_per_second: usage.get(&id).map_or(0, load),
            is_busy: cluster.since_busy(id) < RECENTLY_BUSY,
        };
        Some((id, sample))
    });
    samples.collect_map()
}

fn load(usage: &Usage) -> u64 {
    let copied = usage.copying.map_or(0, |_| COPY_BYTES_PER_SECOND);
    usage.write_bytes_per_second.saturating_add(copied)
}

fn log_change(broker: BrokerId, verdict: &Slowness) {
    match verdict.stage() {
        Stage::Slow | Stage::LeftOut if verdict.pauses > 0 => tracing::warn!(
            %broker,
            source = verdict.pause_source(),
            pauses = verdict.pauses,
            pause_ms = verdict.pause_us / 1000,
            left_out = verdict.stage() == Stage::LeftOut,
            "broker is slow because it keeps pausing; moving its active segments and leaderships to other brokers"
        ),
        Stage::Slow | Stage::LeftOut => tracing::warn!(
            %broker,
            disk_ms = verdict.disk_us / 1000,
            link_ms = verdict.link_us / 1000,
            other_brokers_ms = verdict.others_us / 1000,
            left_out = verdict.stage() == Stage::LeftOut,
            "broker is slow; moving its active segments and leaderships to other brokers"
        ),
        Stage::Returning => tracing::info!(%broker, "slow broker gets new segments again"),
        Stage::Normal => tracing::info!(%broker, "slow broker may lead partitions again"),
    }
}
