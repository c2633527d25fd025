//! Measurements taken as events happen. All other metrics are read at scrape time.

pub(crate) mod certificates;
mod disk;
mod exposition;
pub(crate) mod io;
pub(crate) mod mirrors;
mod requests;
mod rolls;
pub(crate) mod tasks;
pub(crate) mod throughput;
mod timeline;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use sq_meta::{PartitionId, TopicId};
use sq_protocol::table::{AnyResponse, ApiId};
use sq_roll::Node;
use sq_sim::{Clock, task};

pub(crate) use disk::{DiskMetrics, MeteredFileSystem};
pub(crate) use exposition::Exposition;
pub(crate) use requests::RequestStart;
pub(crate) use rolls::trigger_name;
pub(crate) use timeline::Bucket;

use requests::RequestMetrics;
use rolls::RollMetrics;
use sq_config::HttpSettings;
use throughput::{Throughput, Traffic};
use timeline::Timelines;

/// A broker's recorded metrics. They exist only while `http.listen` is set.
#[derive(Debug)]
pub(crate) struct Metrics {
    node: Node,
    /// The Unix time of the start.
    pub(crate) started_ms: u64,
    requests: RequestMetrics,
    rolls: RollMetrics,
    produce: Mutex<ProduceMetrics>,
}

#[derive(Debug, Default)]
struct ProduceMetrics {
    records: u64,
    bytes: u64,
    errors: BTreeMap<i16, u64>,
    timelines: Timelines,
    /// Also counts fetched bytes. It is here so that a batch takes one lock.
    throughput: Throughput,
}

/// The destination and size of a produced batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSize {
    pub(crate) partition: PartitionId,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl Metrics {
    pub(crate) fn start(
        settings: &HttpSettings,
        node: &Node,
        clock: &Arc<dyn Clock>,
    ) -> Option<Arc<Self>> {
        settings.listen.as_ref()?;
        let rolls = RollMetrics::default();
        let (recorder, mut records) = (rolls.clone(), node.subscribe());
        let mut restarts = task::Restarts::new(clock, "roll_metrics");
        task::spawn(async move {
            while restarts
                .run(task::boxed(recorder.follow(&mut records)))
                .await
                .is_none()
            {}
        });
        Some(Arc::new(Self {
            node: node.clone(),
            started_ms: clock.wall_ms(),
            requests: RequestMetrics::default(),
            rolls,
            produce: Mutex::default(),
        }))
    }

    /// The time on the clock of roll records.
    pub(crate) fn now(&self) -> Duration {
        self.node.now()
    }

    pub(crate) fn start_request(&self, frame: &[u8]) -> Option<RequestStart> {
        RequestStart::new(frame, self.now())
    }

    pub(crate) fn finish_request(&self, start: RequestStart, response_bytes: usize) {
        let now = self.now();
        self.requests.record(start, now, response_bytes);
        if start.is_fetch() {
            let traffic = [0, 0, response_bytes as u64];
            self.produce.lock().throughput.record(None, now, traffic);
        }
    }

    pub(crate) fn count_errors(&self, api: ApiId, response: &AnyResponse) {
        response.for_each_error(&mut |code| self.requests.count_error(api, code));
    }

    /// Counts a client connection until the result is dropped.
    pub(crate) fn track_connection(&self) -> Arc<()> {
        Arc::clone(&self.requests.connections)
    }

    pub(crate) fn batch_acknowledged(&self, batch: BatchSize, arrived: Duration) {
        let (now, mut produce) = (self.now(), self.produce.lock());
        produce.records += batch.records;
        produce.bytes += batch.bytes;
        let (topic, traffic) = (batch.partition.topic, [batch.records, batch.bytes, 0]);
        produce.throughput.record(Some(topic), now, traffic);
        produce
            .timelines
            .record(batch.partition, now, now.saturating_sub(arrived));
    }

    pub(crate) fn batch_rejected(&self, error: ResponseError) {
        *self.produce.lock().errors.entry(error.code()).or_default() += 1;
    }

    /// A partition's recent latencies. Starts recording them if necessary.
    pub(crate) fn timeline(&self, partition: PartitionId) -> Vec<Bucket> {
        self.produce.lock().timelines.view(partition, self.now())
    }

    /// The recent traffic of a topic or of this broker, newest first.
    pub(crate) fn throughput(&self, topic: Option<TopicId>) -> Vec<Traffic> {
        self.produce.lock().throughput.view(topic, self.now())
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        self.requests.export(out);
        self.rolls.export(out);
        out.gauge(
            "roll_preparations_queued",
            "Successors waiting to be created",
            self.node.preparations().1,
        );
        out.gauge(
            "uptime_seconds",
            "Time since start-up",
            self.now().as_secs(),
        );
        let produce = self.produce.lock();
        out.counter("produced_records", "Records acknowledged", produce.records);
        out.counter("produced_bytes", "Batch bytes acknowledged", produce.bytes);
        let errors = produce.errors.iter().filter_map(|(code, count)| {
            Some((
                [format!("{:?}", ResponseError::try_from_code(*code)?)],
                *count,
            ))
        });
        out.counters("produce_errors", "Batches rejected", ["error"], errors);
    }
}

fn latency_histogram() -> Histogram {
    Histogram::new([
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        10.0, 30.0,
    ])
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
