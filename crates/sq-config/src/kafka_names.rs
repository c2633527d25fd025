//! Broker settings under Kafka's names, for `DescribeConfigs`.

use sq_storage::SyncPolicy;

use super::ConfigType::{self, Boolean, Int, List, Long};
use super::Settings;

/// Name, type, description and value.
pub type Row = (
    &'static str,
    ConfigType,
    &'static str,
    fn(&Settings) -> String,
);

const TEXT: ConfigType = ConfigType::String;
const NO_LIMIT: u32 = i32::MAX.unsigned_abs();

#[rustfmt::skip]
pub const BROKER: &[Row] = &[
    ("auto.create.topics.enable", Boolean, "Whether topics are created on first use.", |s| s.config.auto_create_topics.to_string()),
    ("broker.rack", TEXT, "The broker's failure domain.", |s| s.cluster.rack.clone().unwrap_or_default()),
    ("compression.type", TEXT, "Default codec of stored batches.", |_| "producer".into()),
    ("connections.max.reauth.ms", Long, "Lifetime of a SASL session; 0 for no limit.", |s| s.security.session_lifetime.as_millis().to_string()),
    ("delete.topic.enable", Boolean, "Whether topics can be deleted.", |_| "true".into()),
    ("fetch.max.bytes", Int, "Largest fetch response.", |s| s.config.limits.max_fetch_bytes.to_string()),
    ("group.initial.rebalance.delay.ms", Int, "How long a new group waits for more members.", |s| s.group.initial_rebalance_delay_ms.to_string()),
    ("group.max.session.timeout.ms", Int, "Longest allowed session timeout.", |s| s.group.max_session_timeout_ms.to_string()),
    ("group.max.size", Int, "Maximum members of a group.", |s| s.group.max_size.to_string()),
    ("group.min.session.timeout.ms", Int, "Shortest allowed session timeout.", |s| s.group.min_session_timeout_ms.to_string()),
    ("listener.security.protocol.map", TEXT, "Security protocol of each listener.", listener_protocols),
    ("log.cleaner.io.max.bytes.per.second", Long, "Bytes that compaction reads and writes; 0 for no limit.", |s| s.compaction.bytes_per_second.to_string()),
    ("log.cleanup.policy", List, "Default cleanup policy.", |_| "delete".into()),
    ("log.dirs", List, "The data directory.", |s| s.config.data_dir.display().to_string()),
    ("log.flush.interval.ms", Long, "Maximum time from acknowledgement to sync.", flush_interval_ms),
    ("log.local.retention.bytes", Long, "Default of local.retention.bytes.", |s| s.remote.local_retention_bytes.to_string()),
    ("log.local.retention.ms", Long, "Default of local.retention.ms.", |s| s.remote.local_retention_ms.to_string()),
    ("log.message.timestamp.type", TEXT, "Default timestamp type.", |_| "CreateTime".into()),
    ("log.retention.check.interval.ms", Long, "Interval between retention checks.", |s| s.config.retention_check_interval.as_millis().to_string()),
    ("log.retention.hours", Int, "log.retention.ms in whole hours.", |s| s.config.topic.retention_ms.map_or("-1".into(), |ms| (ms / 3_600_000).to_string())),
    ("max.connection.creation.rate", Int, "Maximum new connections per second.", |s| s.connections.rate.unwrap_or(NO_LIMIT).to_string()),
    ("max.connections", Int, "Maximum number of client connections.", |s| s.config.limits.max_connections.to_string()),
    ("max.connections.per.ip", Int, "Maximum connections from one address.", |s| s.connections.per_ip.unwrap_or(NO_LIMIT as usize).to_string()),
    ("max.connections.per.ip.overrides", TEXT, "Maximum connections from particular addresses.", |s| s.text("limits.max_connections_per_ip_overrides").unwrap_or_default()),
    ("num.partitions", Int, "Default partition count.", |s| s.config.default_partitions.to_string()),
    ("offsets.retention.minutes", Int, "How long unused offsets are kept.", |s| (s.group.offsets_retention_ms / 60_000).to_string()),
    ("producer.id.expiration.ms", Int, "How long an idle producer's state is kept.", |s| s.config.producer_id_expiry.as_millis().to_string()),
    ("queued.max.request.bytes", Long, "Request bytes in flight.", |s| s.config.limits.node_in_flight_bytes.to_string()),
    ("remote.log.storage.system.enable", Boolean, "Whether the broker has a bucket.", |s| s.remote.url.is_some().to_string()),
    ("socket.request.max.bytes", Int, "Largest request.", |s| s.config.limits.max_frame_bytes.to_string()),
    ("transaction.max.timeout.ms", Int, "Longest allowed transaction timeout.", |s| s.transaction.max_timeout_ms.to_string()),
    ("transactional.id.expiration.ms", Long, "How long an unused transactional id is kept.", |s| s.transaction.id_expiry_ms.to_string()),
    ("unclean.leader.election.enable", Boolean, "Whether a lagging replica may become leader.", |_| "false".into()),
];

/// The dynamic keys that Kafka has no name for.
#[rustfmt::skip]
pub const OWN: &[Row] = &[
    ("cluster.balance_bytes_per_second", Long, "The rate of copies that balance the disks.", |s| s.cluster.balance_bytes_per_second.to_string()),
    ("cluster.rack_local_reads", Boolean, "Whether consumers with client.rack read within their rack.", |s| s.cluster.rack_local_reads.to_string()),
    ("cluster.repair_bytes_per_second", Long, "The rate of copies that restore replicas.", |s| s.cluster.repair_bytes_per_second.to_string()),
    ("log_level", TEXT, "What is logged; empty for what SQ_LOG says.", |s| s.text("log_level").unwrap_or_default()),
    ("remote.scrub_bytes_per_second", Long, "The rate at which objects are checked; 0 for never.", |s| s.remote.scrub_bytes_per_second.to_string()),
    ("remote.upload_bytes_per_second", Long, "The rate of uploads; 0 for no limit.", |s| s.remote.upload_bytes_per_second.to_string()),
    ("scrub.bytes_per_second", Long, "The rate at which segments are checked; 0 for never.", |s| s.text("scrub.bytes_per_second").unwrap_or_default()),
];

/// The defaults of a group's settings, whose own names lack the prefix.
#[rustfmt::skip]
pub const GROUP: &[Row] = &[
    ("group.consumer.heartbeat.interval.ms", Int, "Heartbeat interval of KIP-848 members.", |s| s.group.consumer_heartbeat_interval_ms.to_string()),
    ("group.consumer.session.timeout.ms", Int, "Session timeout of KIP-848 members.", |s| s.group.consumer_session_timeout_ms.to_string()),
    ("group.share.auto.offset.reset", TEXT, "Where a share group starts in a partition.", |s| s.text("group.share_auto_offset_reset").unwrap_or_default()),
    ("group.share.delivery.count.limit", Int, "Deliveries after which a share group gives a record up.", |s| s.group.share.delivery_count_limit.to_string()),
    ("group.share.heartbeat.interval.ms", Int, "Heartbeat interval of share group members.", |s| s.group.share.heartbeat_interval_ms.to_string()),
    ("group.share.isolation.level", TEXT, "Whether a share group reads only committed transactions.", |s| s.text("group.share_isolation_level").unwrap_or_default()),
    ("group.share.partition.max.record.locks", Int, "Records that a share group may have in flight in a partition.", |s| s.group.share.partition_max_record_locks.to_string()),
    ("group.share.record.lock.duration.ms", Int, "How long a share consumer may hold a record.", |s| s.group.share.record_lock_duration_ms.to_string()),
    ("group.share.renew.acknowledge.enable", Boolean, "Whether share consumers may renew their locks.", |s| s.group.share.renew_acknowledge_enable.to_string()),
    ("group.share.session.timeout.ms", Int, "Session timeout of share group members.", |s| s.group.share.session_timeout_ms.to_string()),
];

fn listener_protocols(settings: &Settings) -> String {
    if settings.listeners.is_empty() {
        return "PLAINTEXT:PLAINTEXT".into();
    }
    let entries = settings
        .listeners
        .iter()
        .map(|listener| format!("{}:{}", listener.name, listener.protocol));
    entries.collect::<Vec<_>>().join(",")
}

fn flush_interval_ms(settings: &Settings) -> String {
    let SyncPolicy::Every(interval) = settings.config.sync else {
        return "0".into();
    };
    interval.as_millis().to_string()
}

#[test]
fn the_protocol_map_lists_every_listener() {
    let map = |text| listener_protocols(&Settings::from_toml(text).unwrap());
    assert_eq!(map(""), "PLAINTEXT:PLAINTEXT");
    let two = "listeners = 'IN://a:1,SSL://a:2'\nlistener_protocols = 'IN:SASL_SSL'";
    assert_eq!(map(two), "IN:SASL_SSL,SSL:SSL");
}
