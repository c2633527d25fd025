//! The metrics of clients: their connections, their logins, and what they use.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;

use super::Scrape;
use crate::http::clients::MAX_ADDRESSES;
use crate::quota::{Amounts, Closure};

/// Series per metric. Clients choose their ids, and the busiest are those that matter.
const MAX_CLIENTS: usize = 100;

impl Scrape<'_> {
    pub(super) fn connections(&mut self) {
        let (broker, out) = (self.broker, &mut self.out);
        out.gauge(
            "max_connections",
            "The limit on client connections",
            broker.setting(|s| s.limits.max_connections),
        );
        out.counters(
            "limited_connections",
            "Connections refused or closed for a limit",
            ["reason"],
            Closure::ALL.map(|why| ([why.label().to_owned()], broker.quotas.closures(why))),
        );
        out.counter(
            "fetch_same_rack_bytes",
            "Bytes that consumers with a rack got from a replica in that rack",
            broker.racks.same_rack_bytes.load(Relaxed),
        );
        out.counter(
            "fetch_cross_rack_bytes",
            "Bytes that crossed racks on their way to a consumer with a rack",
            broker.racks.cross_rack_bytes.load(Relaxed),
        );
        if let Some(status) = broker.security.key_status() {
            out.gauge("oauth_keys", "Usable keys of the OAuth issuer", status.keys);
            out.gauge(
                "oauth_keys_failing",
                "Whether the last read of the OAuth issuer's keys failed",
                u8::from(status.is_failing),
            );
        }
    }

    pub(super) fn clients(&mut self) {
        let (broker, out) = (self.broker, &mut self.out);
        let max_series = broker.settings.http.max_series;
        let addresses = broker.quotas.addresses(MAX_ADDRESSES.min(max_series));
        out.gauges(
            "address_connections",
            "Connections of the addresses that have the most",
            ["address"],
            (addresses.into_iter()).map(|(ip, count)| ([ip.to_string()], count as u64)),
        );
        let mut software: Vec<_> = broker.quotas.software().into_iter().collect();
        software.sort_by_key(|(_, count)| Reverse(*count));
        software.truncate(MAX_CLIENTS.min(max_series));
        let help = "Connections of the client libraries that have the most";
        out.gauges(
            "client_software_connections",
            help,
            ["name", "version"],
            software,
        );
        // The clients beyond the limit on listed ones are counted under an empty id.
        let mut all = BTreeMap::<_, [Amounts; 2]>::new();
        for client in broker.quotas.clients() {
            let labels = [client.user, client.client_id.unwrap_or_default()];
            let [rate, total] = all.entry(labels).or_default();
            *rate = rate.combine(client.per_second, u64::saturating_add);
            *total = total.combine(client.totals, u64::saturating_add);
        }
        let busiest = |of: fn(&Amounts) -> u64| {
            let used = all.iter().filter(|(_, [_, total])| of(total) > 0);
            let mut used: Vec<_> = used.collect();
            used.sort_by_key(|(_, [rate, total])| Reverse((of(rate), of(total))));
            let kept = used.into_iter().take(MAX_CLIENTS.min(max_series));
            kept.map(move |(labels, [_, total])| (labels.clone(), of(total)))
        };
        let keys = ["user", "client_id"];
        let help = "Requests of the busiest clients";
        out.counters("client_requests", help, keys, busiest(|a| a.requests));
        let help = "Bytes of produce requests, of the busiest clients";
        out.counters(
            "client_produced_bytes",
            help,
            keys,
            busiest(|a| a.produced_bytes),
        );
        let help = "Bytes of fetched records, of the busiest clients";
        out.counters(
            "client_fetched_bytes",
            help,
            keys,
            busiest(|a| a.fetched_bytes),
        );
        let seconds = |micros| ConstCounter::new(Duration::from_micros(micros).as_secs_f64());
        out.family(
            "client_throttled_seconds",
            "Time that quotas held the most throttled clients back, summed over their connections",
            keys,
            busiest(|a| a.throttled_us).map(|(labels, micros)| (labels, seconds(micros))),
        );
    }
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Clients in each metric", MAX_CLIENTS);
}
