//! Aggregates the roll records of all partitions that this broker leads.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use sq_roll::{RollRecord, Trigger};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::{Exposition, latency_histogram};

const TRIGGERS: [Trigger; 4] = [Trigger::Size, Trigger::Age, Trigger::Seal, Trigger::Failure];

/// Clones share their values.
#[derive(Clone, Debug)]
pub(super) struct RollMetrics {
    by_trigger: [(Trigger, Counter); 4],
    missed: Counter,
    overrun_bytes: Counter,
    preparation: Histogram,
    slack: Histogram,
    stall: Histogram,
}

impl Default for RollMetrics {
    fn default() -> Self {
        Self {
            by_trigger: TRIGGERS.map(|trigger| (trigger, Counter::default())),
            missed: Counter::default(),
            overrun_bytes: Counter::default(),
            preparation: latency_histogram(),
            slack: Histogram::new(exponential_buckets(1024.0, 4.0, 11)),
            stall: latency_histogram(),
        }
    }
}

impl RollMetrics {
    pub(super) async fn follow(&self, records: &mut Receiver<Arc<RollRecord>>) {
        loop {
            match records.recv().await {
                Ok(record) => self.record(&record),
                Err(RecvError::Lagged(missed)) => _ = self.missed.inc_by(missed),
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn record(&self, roll: &RollRecord) {
        for (trigger, count) in &self.by_trigger {
            count.inc_by((*trigger == roll.trigger).into());
        }
        self.overrun_bytes.inc_by(roll.overrun_bytes);
        self.preparation.observe(roll.prepared_in().as_secs_f64());
        let slack = roll
            .switch
            .bytes
            .saturating_sub(roll.soft_mark.bytes + roll.overrun_bytes);
        self.slack
            .observe(u32::try_from(slack).unwrap_or(u32::MAX).into());
        if !roll.waited.is_zero() {
            self.stall.observe(roll.waited.as_secs_f64());
        }
    }

    pub(super) fn export(&self, out: &mut Exposition) {
        let known = self
            .by_trigger
            .iter()
            .map(|(trigger, count)| ([trigger_name(*trigger).to_owned()], count.get()));
        let rolls = known.chain([(["unknown".to_owned()], self.missed.get())]);
        out.counters("rolls", "Segment rolls", ["trigger"], rolls);
        out.counter(
            "roll_overrun_bytes",
            "Bytes written past the cap",
            self.overrun_bytes.get(),
        );
        out.metric(
            "roll_preparation_seconds",
            "Time to prepare a successor",
            self.preparation.clone(),
        );
        out.metric(
            "roll_slack_bytes",
            "Bytes from the soft mark to the cap",
            self.slack.clone(),
        );
        out.metric(
            "roll_stall_seconds",
            "Wait of appends, for each roll that stalled any",
            self.stall.clone(),
        );
    }
}

/// The name that `sq roll log` uses.
pub(crate) fn trigger_name(trigger: Trigger) -> &'static str {
    match trigger {
        Trigger::Size => "size",
        Trigger::Age => "age",
        Trigger::Seal => "asked",
        Trigger::Failure => "failure",
    }
}
