//! A producer with a fixed schedule. Latency counts from a record's scheduled time, so a stall
//! shows in every record that was due during it.

use std::ops::RangeBounds;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rdkafka::message::{DeliveryResult, Message as _};
use rdkafka::producer::{BaseRecord, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext};
use sq_sim::Instant;

use crate::batch::value;
use crate::cluster::at_most;
use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::roll::RECORD_BYTES;
use crate::stats::{Summary, float};
use crate::table::{Row, Unit};
use crate::time::{now, wait_until};

/// One record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// Its scheduled time, in seconds from the start.
    pub(super) at: f64,
    /// The time until it was acknowledged or failed.
    pub(crate) latency_ms: f64,
    /// Its partition and offset; `None` if it failed.
    pub(super) position: Option<(i32, u64)>,
}

/// The start of the schedule, and a record's place in it.
type Scheduled = Box<(Instant, Duration)>;

struct Reports(Sender<Sample>);

impl ClientContext for Reports {}

impl ProducerContext for Reports {
    type DeliveryOpaque = Scheduled;

    fn delivery(&self, result: &DeliveryResult<'_>, scheduled: Scheduled) {
        let (began, at) = *scheduled;
        let message = result.as_ref().ok();
        // An error means that the job has failed and dropped the receiver.
        let _ = self.0.send(Sample {
            at: at.as_secs_f64(),
            latency_ms: now().saturating_duration_since(began + at).as_secs_f64() * 1e3,
            position: message.map(|m| (m.partition(), m.offset().cast_unsigned())),
        });
    }
}

/// Writes to its partitions in turn.
pub(crate) struct Load {
    producer: ThreadedProducer<Reports>,
    reports: Receiver<Sample>,
    topic: String,
    partitions: Vec<i32>,
    rate: u32,
}

impl Load {
    /// Returns once each partition has acknowledged a record.
    pub(crate) fn start(
        config: &ClientConfig,
        topic: &str,
        partitions: Vec<i32>,
        rate: u32,
    ) -> Result<Self> {
        let (sender, reports) = channel();
        let load = Self {
            producer: config.create_with_context(Reports(sender))?,
            reports,
            topic: topic.to_owned(),
            partitions,
            rate,
        };
        let first = load.send(load.partitions.len().try_into()?, |_| {})?;
        ensure!(failed(&first) == 0, "the first writes failed");
        Ok(load)
    }

    /// Runs for `seconds`, and calls `inject` at second `fault_at`. Its result lives until every
    /// record has an outcome. The samples are in the order of the schedule.
    pub(crate) fn run<T>(
        &self,
        seconds: u32,
        fault_at: u32,
        mut inject: impl FnMut() -> T,
    ) -> Result<Vec<Sample>> {
        let (count, mut faults) = (seconds.checked_mul(self.rate), Vec::new());
        self.send(count.context("too many records")?, |number| {
            if number == fault_at * self.rate {
                faults.push(inject());
            }
        })
    }

    fn send(&self, count: u32, mut before: impl FnMut(u32)) -> Result<Vec<Sample>> {
        let (payload, began) = (value(RECORD_BYTES), now());
        for (number, partition) in (0..count).zip(self.partitions.iter().cycle()) {
            let at = Duration::from_secs(number.into()) / self.rate;
            wait_until(began + at);
            interrupt::check()?;
            before(number);
            let record =
                BaseRecord::<[u8], [u8], _>::with_opaque_to(&self.topic, Box::new((began, at)));
            self.producer
                .send(record.partition(*partition).payload(&payload))
                .map_err(|(error, _)| error)?;
        }
        let reports = (0..count).map(|_| self.reports.recv_timeout(CLIENT_TIMEOUT));
        let samples: Result<Vec<_>, _> = reports.collect();
        let mut samples = samples.context("timed out waiting for a delivery report")?;
        samples.sort_by(|a, b| a.at.total_cmp(&b.at));
        Ok(samples)
    }
}

/// The latencies, in milliseconds, of the records that were due in these seconds.
pub(crate) fn latency(samples: &[Sample], seconds: impl RangeBounds<f64>) -> Summary {
    let due = samples.iter().filter(|sample| seconds.contains(&sample.at));
    Summary::of(due.map(|sample| sample.latency_ms))
}

pub(crate) fn failed(samples: &[Sample]) -> usize {
    samples.iter().filter(|s| s.position.is_none()).count()
}

pub(super) fn failures(name: impl Into<String>, samples: &[Sample]) -> Row {
    at_most(name, float(failed(samples) as u64), Unit::Count, 0.0)
        .note(format!("of {}", samples.len()))
}
