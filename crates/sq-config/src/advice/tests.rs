use super::*;

/// Each row is names, the setting to use, and a part of the text. No text means no advice.
type Row = (&'static str, Option<&'static str>, &'static str);

fn check(look_up: fn(&str) -> Option<Advice>, rows: &[Row]) {
    for &(names, setting, part) in rows {
        for name in names.split(' ') {
            let advice = look_up(name);
            let is_right = advice.as_ref().map_or(part.is_empty(), |advice| {
                !part.is_empty() && advice.setting == setting && advice.text.contains(part)
            });
            assert!(is_right, "{name}: {advice:?}");
        }
    }
}

#[test]
#[rustfmt::skip]
fn a_broker_setting_gets_its_equivalent_or_a_reason() {
    check(for_key, &[
        ("log.retention.hours topic.log.retention.hours LOG_RETENTION_HOURS topic.retention.hours retention.hours log.retention.hour",
            Some("topic.retention.ms"), "milliseconds, not hour"),
        ("retention.ms log.retention.ms", Some("topic.retention.ms"), "use topic.retention.ms"),
        ("topic.retention.mb", Some("topic.retention.bytes"), "bytes, not mb"),
        ("sync_interval_s", Some("sync_interval_ms"), "milliseconds, not s"),
        ("offsets.retention.minutes", Some("group.offsets_retention_ms"), "not minutes"),
        ("message.max.bytes", Some("topic.max.message.bytes"), "use"),
        ("min.insync.replicas topic.min.insync.replicas", Some("cluster.min_insync_replicas"), "use"),
        ("default.replication.factor topic.replication.factor", Some("cluster.default_replication_factor"), "use"),
        ("log.cleanup.policy cleanup.policy topic.cleanup.polcy", Some("topic.cleanup.policy"), "topic.cleanup.policy"),
        ("compression.type", Some("topic.compression.type"), "use"),
        ("topic.delete.retention.ms log.cleaner.delete.retention.ms", None, "--config delete.retention.ms="),
        ("topic.message.timestamp.before.max.ms", None, "--config message.timestamp.before.max.ms="),
        ("log.flush.interval.ms", None, "syncs every write"),
        ("num.io.threads broker.id replica.fetch.max.bytes zookeeper.session.timeout.ms", None, "not needed"),
        ("transaction.timeout.ms session.timeout.ms group.id", None, "client setting"),
        ("max.connections.per.ip", Some("limits.max_connections_per_ip"), "use"),
        ("ssl.keystore.location", None, "tls.cert_file"),
        ("datadir data_dri", Some("data_dir"), "did you mean"),
        ("authorization", Some("security.authorization"), "did you mean"),
        ("memory_bytes http.port cluster.max_insync_replicas transaction.min_timeout_ms group.min_size", None, ""),
    ]);
    check(for_variable, &[
        ("LOG_RETENTION_HOURS", Some("topic.retention.ms"), "use SQ_TOPIC_RETENTION_MS, which is in milliseconds"),
        ("LISTENER_SECURITY_PROTOCOL_MAP", Some("listener_protocols"), "use SQ_LISTENER_PROTOCOLS"),
        ("LOG LOG_FORMAT BOOTSTRAP CLIENT_TLS CLIENT_SASL_MECHANISM PROFILE", None, ""),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_topic_setting_gets_its_equivalent_or_a_reason() {
    check(for_topic, &[
        ("log.retention.hours retention.hours log.retentoin.hours", Some("retention.ms"), "milliseconds, not hours"),
        ("log.retention.ms topic.retention.ms RETENTION_MS", Some("retention.ms"), "use retention.ms"),
        ("log.roll.hours", Some("segment.ms"), "not hours"),
        ("retention.mb", Some("retention.bytes"), "bytes, not mb"),
        ("message.max.bytes", Some("max.message.bytes"), "use"),
        ("log.cleaner.min.cleanable.ratio", Some("min.cleanable.dirty.ratio"), "use"),
        ("log.flush.interval.ms", Some("flush.ms"), "use"),
        ("num.partitions partitions", None, "--partitions"),
        ("offsets.retention.minutes", None, "broker setting; in sq.toml, use group.offsets_retention_ms"),
        ("confluent.value.schema.validation", None, "no equivalent"),
        ("acks max.request.size", None, "client setting"),
        ("retension.ms retentionms", Some("retention.ms"), "did you mean"),
        ("retention segment max.insync.replicas min.message.bytes mix.compaction.lag.ms", None, ""),
        ("clean.leader.election.enable remote.log.copy remote.log.copy.enable remote.storage.disable", None, ""),
    ]);
}

#[test]
fn no_topic_setting_is_taken_for_another() {
    for setting in topic_input::names() {
        for name in [setting.to_owned(), format!("topic.{setting}")] {
            if let Some(key) = for_key(&name).unwrap().setting {
                assert!(normalize(key).ends_with(setting), "{name}: {key}");
            }
        }
    }
}
