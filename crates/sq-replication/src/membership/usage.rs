//! Spreads each broker's [`Usage`]. A **broker** sends its own in its heartbeats, and the
//! **controller** answers with all that it knows.

use std::collections::BTreeMap;

use sq_meta::BrokerId;
use sq_sim::CollectMap;

use super::Cluster;
use super::timings::Board;
use crate::model::usage::Usage;

#[derive(Debug, Default)]
pub(super) struct Reports {
    pub(super) own: Option<Usage>,
    /// Kept when the controller changes, and for a broker that is down.
    pub(super) last: BTreeMap<u32, Usage>,
    pub(super) timings: Board,
}

impl Cluster {
    /// What each member last reported. One that is down writes and copies nothing.
    pub fn usage(&self) -> BTreeMap<BrokerId, Usage> {
        let (state, liveness) = (self.state(), self.inner.liveness.borrow().clone());
        let reports = self.inner.usage.lock();
        let all = reports.last.iter().map(|(id, usage)| {
            let (id, mut usage) = (BrokerId(*id), *usage);
            if !liveness.alive.contains(&id) {
                (usage.write_bytes_per_second, usage.copying) = (0, None);
            }
            (id, usage)
        });
        all.filter(|(id, _)| !state.is_removed(*id)).collect_map()
    }

    /// Sets what the next heartbeats report.
    pub(crate) fn report_usage(&self, usage: Usage) {
        self.inner.usage.lock().own = Some(usage);
    }
}
