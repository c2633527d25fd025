//! Request counts, sizes and latencies by API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use sq_protocol::table::ApiId;
use sq_sim::CollectMap;

use super::{Exposition, latency_histogram};

/// A request that has been read and not yet answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestStart {
    api_key: i16,
    bytes: usize,
    at: Duration,
}

impl RequestStart {
    pub(super) fn new(frame: &[u8], at: Duration) -> Option<Self> {
        Some(Self {
            api_key: i16::from_be_bytes(*frame.first_chunk()?),
            bytes: frame.len(),
            at,
        })
    }

    pub(super) fn is_fetch(self) -> bool {
        self.api_key == ApiId::Fetch.key()
    }
}

#[derive(Debug)]
pub(super) struct RequestMetrics {
    apis: BTreeMap<i16, ApiMetrics>,
    /// Each open connection holds a reference.
    pub(super) connections: Arc<()>,
}

#[derive(Debug)]
struct ApiMetrics {
    name: String,
    requests: Counter,
    request_bytes: Counter,
    response_bytes: Counter,
    duration: Histogram,
    /// By code.
    errors: Mutex<BTreeMap<i16, u64>>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        let new = |name| ApiMetrics {
            name,
            requests: Counter::default(),
            request_bytes: Counter::default(),
            response_bytes: Counter::default(),
            duration: latency_histogram(),
            errors: Mutex::default(),
        };
        Self {
            apis: ApiId::ALL
                .iter()
                .map(|api| (api.key(), new(format!("{api:?}"))))
                .collect_map(),
            connections: Arc::default(),
        }
    }
}

impl RequestMetrics {
    pub(super) fn record(&self, start: RequestStart, now: Duration, response_bytes: usize) {
        if let Some(api) = self.apis.get(&start.api_key) {
            api.requests.inc();
            api.request_bytes.inc_by(start.bytes as u64);
            api.response_bytes.inc_by(response_bytes as u64);
            api.duration
                .observe(now.saturating_sub(start.at).as_secs_f64());
        }
    }

    pub(super) fn count_error(&self, api: ApiId, code: i16) {
        if let Some(api) = self.apis.get(&api.key()) {
            *api.errors.lock().entry(code).or_default() += 1;
        }
    }

    pub(super) fn export(&self, out: &mut Exposition) {
        let used = || self.apis.values().filter(|api| api.requests.get() > 0);
        let rows = |counter: fn(&ApiMetrics) -> &Counter| {
            used().map(move |api| ([api.name.clone()], counter(api).get()))
        };
        out.counters(
            "requests",
            "Requests answered",
            ["api"],
            rows(|api| &api.requests),
        );
        out.counters(
            "request_bytes",
            "Bytes received",
            ["api"],
            rows(|api| &api.request_bytes),
        );
        out.counters(
            "response_bytes",
            "Bytes sent",
            ["api"],
            rows(|api| &api.response_bytes),
        );
        let errors = self.apis.values().flat_map(|api| {
            let counts = api.errors.lock().clone().into_iter();
            counts.filter_map(|(code, count)| {
                Some((
                    [
                        api.name.clone(),
                        format!("{:?}", ResponseError::try_from_code(code)?),
                    ],
                    count,
                ))
            })
        });
        out.counters(
            "request_errors",
            "Error codes in responses",
            ["api", "error"],
            errors,
        );
        let durations = used().map(|api| ([api.name.clone()], api.duration.clone()));
        out.family(
            "request_duration_seconds",
            "Time from request read to response ready",
            ["api"],
            durations,
        );
        out.gauge(
            "connections",
            "Open client connections",
            Arc::strong_count(&self.connections) - 1,
        );
    }
}
