//! One sq broker of a trial.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::plan::{Event, Plan};
use crate::broker::{ANY_PORT, Broker, create_dir, free_address};
use crate::disk::set::Disks;
use crate::metrics::{self, Metrics};

/// sq's defaults that a slowdown scales, so that they keep their proportion to the disk.
const RATES_MIB: [(&str, u32); 3] = [
    ("cluster.repair_bytes_per_second", 64),
    ("cluster.balance_bytes_per_second", 32),
    ("compaction.bytes_per_second", 64),
];
const SLOW_BROKER_MS: u32 = 20;

pub(super) struct SqNode {
    /// `None` while it is stopped.
    process: Option<Broker>,
    binary: PathBuf,
    dir: PathBuf,
    settings: String,
    pub(super) address: SocketAddr,
    http: SocketAddr,
}

impl SqNode {
    /// Starts the broker with this index on an empty directory in `parent`.
    pub(super) fn start(
        plan: &Plan,
        binary: &Path,
        parent: &Path,
        disks: Option<&Disks>,
        index: usize,
        flags: &[&str],
    ) -> Result<Self> {
        let dir = parent.join(format!("sq-{index}"));
        let http = free_address()?;
        let bucket = match disks.filter(|_| plan.has_bucket_on_disk) {
            Some(disks) => disks.mount_point(0)?.join("bucket"),
            None => parent.join("bucket"),
        };
        let mut lines = settings(plan, &bucket)?;
        lines.push(format!("http.listen = \"{http}\""));
        create_dir(&dir)?;
        if let Some(disks) = disks {
            disks.place_data(index, &dir.join("data"))?;
            lines.push(disks.place_journal(index, binary, &dir.join("data"))?);
        }
        let settings = lines.join("\n");
        let process = Broker::start_on(binary, &dir, &settings, ANY_PORT, flags)?;
        Ok(Self {
            address: process.address(),
            process: Some(process),
            binary: binary.to_owned(),
            dir,
            settings,
            http,
        })
    }

    pub(super) fn metrics(&self) -> Result<Metrics> {
        Metrics::scrape(self.http)
    }

    pub(super) fn is_ready(&self) -> bool {
        metrics::get(self.http, "/readyz").is_ok()
    }

    pub(super) fn is_safe_to_stop(&self) -> bool {
        metrics::get(self.http, "/safe-to-stop").is_ok()
    }

    pub(super) fn stop(&mut self) -> Result<()> {
        self.process.take().context("the broker is stopped")?.stop()
    }

    pub(super) fn start_again(&mut self) -> Result<()> {
        let listen = self.address.to_string();
        let process = Broker::start_on(&self.binary, &self.dir, &self.settings, &listen, &[])?;
        self.process = Some(process);
        Ok(())
    }
}

/// The lines of a broker's configuration. The plan's own replace those with the same key.
fn settings(plan: &Plan, bucket: &Path) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    if plan.is_cluster() {
        lines.push(format!("cluster.peer_delay_ms = {}", plan.peer_delay_ms));
    }
    if matches!(
        plan.event,
        Event::Replay | Event::Upload | Event::Compaction | Event::Repair | Event::Balance
    ) {
        // The old records were written seconds ago, and would otherwise be read from memory.
        lines.push(format!("limits.tail_cache_bytes = {}", 2 << 20));
    }
    match plan.event {
        Event::Upload => lines.extend([
            // A JSON string is also a TOML string.
            format!("remote.url = {}", serde_json::to_string(bucket)?),
            "topic.remote.storage.enable = false".to_owned(),
        ]),
        Event::Compaction => lines.extend([
            "compaction.check_interval_ms = 200".to_owned(),
            // A topic that becomes compacted would otherwise wait for the undo window.
            "undo.window_ms = 0".to_owned(),
        ]),
        Event::Retention => lines.extend([
            "retention_check_interval_ms = 500".to_owned(),
            "undo.window_ms = 0".to_owned(),
        ]),
        _ => {}
    }
    let factor = plan.slowdown.get();
    if factor > 1 {
        lines.extend(RATES_MIB.map(|(key, mib)| format!("{key} = {}", (mib << 20) / factor)));
        lines.push(format!(
            "cluster.slow_broker_ms = {}",
            SLOW_BROKER_MS * factor
        ));
    }
    let key = |line: &str| line.split_once('=').map(|(key, _)| key.trim().to_owned());
    lines.retain(|line| plan.settings.iter().all(|own| key(own) != key(line)));
    lines.extend(plan.settings.iter().cloned());
    Ok(lines)
}
