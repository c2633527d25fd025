//! Follows the journal and the rolls of an sq broker.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Result;

use crate::broker::read_log;
use crate::metrics::Metrics;

pub(super) struct Monitor {
    pub(super) http: SocketAddr,
    /// The directory with its log output.
    pub(super) dir: PathBuf,
}

impl Monitor {
    /// The finished journal checkpoints. Polling the log, unlike the metrics, costs the broker nothing.
    pub(super) fn checkpoints(&self) -> Result<usize> {
        Ok(read_log(&self.dir)?.matches("checkpoint finished").count())
    }

    /// The bytes that await a journal checkpoint.
    pub(super) fn journal_bytes(&self) -> Result<f64> {
        self.metric("sq_journal_used_bytes")
    }

    pub(super) fn failure_rolls(&self) -> Result<f64> {
        self.metric("sq_rolls_total{trigger=\"failure\"}")
    }

    /// A series is missing without a journal, or before the first such roll.
    fn metric(&self, name: &str) -> Result<f64> {
        Ok(Metrics::scrape(self.http)?.get(name).unwrap_or(0.0))
    }
}
