//! Recognizes a Kafka `server.properties` and names the matching sq keys.

use std::fmt::Write as _;

use sq_util::quote::quote;

use super::{ConfigError, keys};

/// Kafka's name, sq's key, and the unit to append to the value.
#[rustfmt::skip]
const EQUIVALENTS: &[(&str, &str, &str)] = &[
    ("advertised.listeners", "advertised_listeners", ""),
    ("auto.create.topics.enable", "auto_create_topics", ""),
    ("broker.rack", "cluster.rack", ""),
    ("connections.max.reauth.ms", "security.session_lifetime_ms", ""),
    ("fetch.max.bytes", "limits.max_fetch_bytes", ""),
    ("listener.security.protocol.map", "listener_protocols", ""),
    ("listeners", "listeners", ""),
    ("log.cleaner.backoff.ms", "compaction.check_interval_ms", ""),
    ("log.cleaner.dedupe.buffer.size", "compaction.memory_bytes", ""),
    ("log.dir", "data_dir", ""),
    ("log.dirs", "data_dir", ""),
    ("log.flush.interval.ms", "sync_interval_ms", ""),
    ("log.message.timestamp.after.max.ms", "topic.message.timestamp.after.max.ms", ""),
    ("log.retention.bytes", "topic.retention.bytes", ""),
    ("log.retention.check.interval.ms", "retention_check_interval_ms", ""),
    ("log.retention.hours", "topic.retention.ms", "h"),
    ("log.retention.minutes", "topic.retention.ms", "min"),
    ("log.retention.ms", "topic.retention.ms", ""),
    ("log.roll.hours", "topic.segment.ms", "h"),
    ("log.roll.ms", "topic.segment.ms", ""),
    ("log.segment.bytes", "topic.segment.bytes", ""),
    ("max.connections", "limits.max_connections", ""),
    ("message.max.bytes", "topic.max.message.bytes", ""),
    ("num.partitions", "default_partitions", ""),
    ("offset.metadata.max.bytes", "group.offset_metadata_max_bytes", ""),
    ("offsets.retention.minutes", "group.offsets_retention_ms", "min"),
    ("offsets.topic.num.partitions", "group.log_partitions", ""),
    ("producer.id.expiration.ms", "producer_id_expiry_ms", ""),
    ("queued.max.request.bytes", "limits.node_in_flight_bytes", ""),
    ("sasl.enabled.mechanisms", "security.sasl_mechanisms", ""),
    ("socket.request.max.bytes", "limits.max_frame_bytes", ""),
    ("ssl.client.auth", "tls.client_auth", ""),
    ("super.users", "security.super_users", ""),
    ("transaction.max.timeout.ms", "transaction.max_timeout_ms", ""),
    ("transaction.state.log.num.partitions", "transaction.log_partitions", ""),
    ("transactional.id.expiration.ms", "transaction.id_expiry_ms", ""),
];

/// Settings whose values do not carry over, and their replacements.
const REPLACEMENTS: &[(&str, &str)] = &[
    ("authorizer.class.name", "security.authorization = true"),
    ("controller.quorum.bootstrap.servers", "cluster.join"),
    ("controller.quorum.voters", "cluster.join"),
    (
        "ssl.keystore.location",
        "tls.cert_file and tls.key_file (PEM)",
    ),
    ("ssl.truststore.location", "tls.ca_file (PEM)"),
];

/// Prefixes of other names that identify a Kafka file.
const MARKERS: [&str; 7] = [
    "broker.id",
    "node.id",
    "process.roles",
    "controller.",
    "zookeeper.",
    "num.",
    "default.replication.",
];

pub(super) fn equivalent(name: &str) -> Option<(&'static str, &'static str)> {
    let found = EQUIVALENTS.iter().find(|(kafka, ..)| *kafka == name);
    found.map(|(_, key, unit)| (*key, *unit))
}

/// The error for `text`, if it is a Kafka file.
pub(super) fn recognize(text: &str) -> Option<ConfigError> {
    let lines = text.lines().map(str::trim);
    if lines.clone().any(|line| line.starts_with('[')) {
        return None;
    }
    let pairs: Vec<_> = lines
        .filter(|line| !line.starts_with(['#', '!']))
        .filter_map(|line| line.split_once(['=', ':']))
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect();
    let is_kafka = |(name, value): &(&str, &str)| {
        !value.starts_with(['"', '\'', '[', '{'])
            && (equivalent(name).is_some() || MARKERS.iter().any(|marker| name.starts_with(marker)))
    };
    pairs.iter().any(is_kafka).then(|| ConfigError::Syntax {
        reason: translate(&pairs),
    })
}

fn translate(pairs: &[(&str, &str)]) -> String {
    let mut message =
        "this looks like a Kafka server.properties file. sq reads TOML and has its own keys:"
            .to_owned();
    let mut others = Vec::new();
    for &(name, value) in pairs {
        if let Some((_, keys)) = REPLACEMENTS.iter().find(|(kafka, _)| *kafka == name) {
            let _ = write!(message, "\n  # {name}: use {keys}");
            continue;
        }
        let same = keys::find(name).filter(|_| name.starts_with("group."));
        let Some((key, unit)) = equivalent(name).or(same.map(|key| (key.name, ""))) else {
            // The value may be a password.
            others.push(quote(name).escape_debug().to_string());
            continue;
        };
        let (first, note) = value
            .split_once(',')
            .filter(|_| key == "data_dir")
            .map_or((value, ""), |(first, _)| (first, ", first entry"));
        // sq has no controller listener; it would become another client listener.
        let entries = first
            .split(',')
            .filter(|entry| !entry.trim().starts_with("CONTROLLER:"));
        let value = entries.collect::<Vec<_>>().join(",") + if first == "-1" { "" } else { unit };
        let _ = write!(message, "\n  {key} = {value:?}  # {name}{note}");
    }
    if !others.is_empty() {
        let _ = write!(message, "\nNot translated: {}", others.join(", "));
    }
    message + "\n`sq config show` lists every key."
}

#[test]
fn every_equivalent_is_a_key() {
    for (_, key, _) in EQUIVALENTS {
        assert_eq!(keys::find(key).map(|key| key.name), Some(*key));
    }
}
