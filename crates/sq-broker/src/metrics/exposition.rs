//! Builds the response to one scrape.

use std::fmt;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Metric, Registry};

/// Label values are cut to this length, which fits every topic name.
const MAX_LABEL_BYTES: usize = 255;

/// Metrics in the Prometheus text format. Names gain `sq_`, and counters `_total`.
#[derive(Debug)]
pub(crate) struct Exposition(Registry);

impl Exposition {
    pub(crate) fn new() -> Self {
        Self(Registry::default())
    }

    pub(crate) fn metric(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(format!("sq_{name}"), help, metric);
    }

    /// Its name gains `process_` instead.
    pub(crate) fn process(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(format!("process_{name}"), help, metric);
    }

    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: impl TryInto<i64>) {
        self.metric(name, help, gauge(value));
    }

    pub(crate) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.metric(name, help, ConstCounter::new(value));
    }

    pub(crate) fn gauges<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl IntoIterator<Item = ([String; N], u64)>,
    ) {
        self.family(
            name,
            help,
            keys,
            rows.into_iter()
                .map(|(labels, value)| (labels, gauge(value))),
        );
    }

    pub(crate) fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl IntoIterator<Item = ([String; N], u64)>,
    ) {
        self.family(
            name,
            help,
            keys,
            rows.into_iter()
                .map(|(labels, value)| (labels, ConstCounter::new(value))),
        );
    }

    pub(crate) fn family<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        keys: [&'static str; N],
        rows: impl Iterator<Item = ([String; N], impl Metric)>,
    ) {
        let label = |values: [String; N]| keys.into_iter().zip(values.map(shorten)).collect();
        let rows: Vec<_> = rows
            .map(|(values, metric)| (label(values), metric))
            .collect();
        if !rows.is_empty() {
            self.metric(name, help, Family(rows));
        }
    }

    pub(crate) fn finish(self) -> String {
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = text::encode(&mut out, &self.0);
        to_prometheus_text(&out)
    }
}

/// The library writes `OpenMetrics`, which describes a counter without its `_total` suffix.
fn to_prometheus_text(open_metrics: &str) -> String {
    let families = open_metrics.split_inclusive("\n# HELP ").map(|family| {
        let counter = family
            .lines()
            .nth(1)
            .and_then(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"));
        match counter {
            Some(name) => family.replacen(name, &format!("{name}_total"), 2),
            None => family.to_owned(),
        }
    });
    families.collect()
}

fn gauge(value: impl TryInto<i64>) -> ConstGauge {
    ConstGauge::new(value.try_into().unwrap_or(i64::MAX))
}

/// Cuts a long value and replaces control characters. A checksum keeps such values distinct.
fn shorten(mut value: String) -> String {
    if value.len() <= MAX_LABEL_BYTES && !value.contains(char::is_control) {
        return value;
    }
    let checksum = crc32c::crc32c(value.as_bytes());
    value.truncate(value.floor_char_boundary(MAX_LABEL_BYTES));
    format!("{}~{checksum:08x}", value.replace(char::is_control, "?"))
}

#[derive(Debug)]
struct Family<M>(Vec<(Vec<(&'static str, String)>, M)>);

impl<M: EncodeMetric> EncodeMetric for Family<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        self.0
            .first()
            .map_or(MetricType::Unknown, |(_, metric)| metric.metric_type())
    }
}
