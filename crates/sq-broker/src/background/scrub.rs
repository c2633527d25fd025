//! Periodically reads every segment to detect corruption.

use std::collections::HashSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_config::ScrubConfig;
use sq_partition::PartitionId;
use sq_sim::Clock;
use sq_storage::{Damage, Scrub, ScrubFinding, ScrubTotals};

use crate::topics::Topics;

/// The first scrub starts early, so that a broker that restarts daily is still scrubbed.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

pub(super) async fn run(
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    config: ScrubConfig,
    reported: Arc<AtomicU64>,
) {
    let mut findings = Findings {
        reported,
        ..Findings::default()
    };
    let Some(bytes_per_second) = config.bytes_per_second else {
        return;
    };
    let scrub = Scrub::new(Arc::clone(&clock), bytes_per_second);
    let mut pause = config.pause.min(FIRST_SCRUB_WITHIN);
    loop {
        clock.sleep(pause).await;
        pause = config.pause;
        let mut totals = ScrubTotals::default();
        let Some(current) = topics.upgrade().map(|topics| topics.current()) else {
            return;
        };
        for topic in current.all() {
            for partition in topic.partitions() {
                let Ok(reader) = partition.reader_now() else {
                    continue;
                };
                let mut found = Vec::new();
                let checking = scrub.check(&reader, |finding| found.push(finding));
                let checked = sq_sim::task::isolate(checking).await.unwrap_or_default();
                if partition.reader_now().is_err() {
                    // The files may have been deleted with the partition.
                    continue;
                }
                for finding in found {
                    findings.report(partition.id(), finding);
                }
                totals.segments += checked.segments;
                totals.bytes += checked.bytes;
                totals.findings += checked.findings;
            }
        }
        if let Some(metadata) = topics.upgrade().map(|topics| topics.metadata().clone())
            && let Ok(Some(sweeper)) = metadata.sweeper().await
        {
            let found = Box::pin(sweeper.scrub(&scrub, || metadata.applied().keep())).await;
            findings.reported.fetch_add(found, Ordering::Relaxed);
        }
        findings.before = std::mem::take(&mut findings.now);
        tracing::info!(
            segments = totals.segments,
            bytes = totals.bytes,
            findings = totals.findings,
            "scrub finished"
        );
    }
}

/// Findings of the previous and the current pass, so that each is logged once.
#[derive(Debug, Default)]
struct Findings {
    before: HashSet<Location>,
    now: HashSet<Location>,
    reported: Arc<AtomicU64>,
}

/// A file and, unless it is unreadable, the damaged position and offsets.
type Location = (PathBuf, Option<(u64, Range<u64>)>);

impl Findings {
    fn report(&mut self, id: &PartitionId, finding: ScrubFinding) {
        let location = match &finding {
            ScrubFinding::Damage(damage) => {
                let within = (damage.position, damage.offsets.clone());
                (damage.path.clone(), Some(within))
            }
            ScrubFinding::Unreadable { path, .. } => (path.clone(), None),
        };
        let is_known = self.before.contains(&location);
        if !self.now.insert(location) || is_known {
            return;
        }
        self.reported.fetch_add(1, Ordering::Relaxed);
        match finding {
            ScrubFinding::Damage(Damage {
                path,
                position,
                offsets,
                reason,
                evidence,
            }) => {
                let path = path.display();
                tracing::error!(%id, %path, position, ?offsets, %reason, %evidence,
                    "scrub found corrupt records; restore the segment from a backup, or give them up with `sq topic skip-damage`. Other offsets are still served");
            }
            ScrubFinding::Unreadable { path, source } => {
                let path = path.display();
                tracing::error!(%id, %path, error = %source, "a segment could not be read");
            }
        }
    }
}
