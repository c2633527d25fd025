//! What Kafka's broker settings correspond to in sq.

use Equivalent::{Key, Note, PerTopic, Scaled};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Equivalent {
    /// A key with the same meaning and values.
    Key(&'static str),
    /// A key in milliseconds, and the unit of Kafka's setting.
    Scaled(&'static str, &'static str),
    /// A topic setting that has no broker-wide default.
    PerTopic(&'static str),
    /// What to do instead, or why nothing is needed.
    Note(&'static str),
}

impl Equivalent {
    pub(super) fn key(self) -> Option<&'static str> {
        match self {
            Key(key) | Scaled(key, _) => Some(key),
            PerTopic(_) | Note(_) => None,
        }
    }
}

const IDS: Equivalent = Note("not needed: sq assigns broker ids itself");
const JOIN: Equivalent = Note("use cluster.join, with the addresses of other brokers");
const PEERS: Equivalent = Note(
    "brokers connect to each other's cluster.peer_listen, secured by cluster.secret_file and cluster.tls.*",
);
const THREADS: Equivalent = Note("not needed: sq sizes its thread pools itself");
const SOCKETS: Equivalent = Note("sq has no equivalent and needs no socket tuning");
const FLUSH: Equivalent = Note(
    "not needed: sq syncs every write before it acknowledges it, unless sync_interval_ms relaxes that",
);
const STATE_LOGS: Equivalent = Note(
    "not needed: sq manages the replicas and segments of its group and transaction logs itself",
);
const FILES: Equivalent = Note("not needed: it tunes Kafka's files, and sq has its own format");
const LEADERS: Equivalent = Note("not needed: the controller balances leaders by itself");
const BUCKET: Equivalent = Note("sq needs no plugin for tiered storage; set remote.url");
const PEM: Equivalent = Note("use tls.cert_file and tls.key_file, with unencrypted PEM files");
const CA: Equivalent = Note("use tls.ca_file, with a PEM file");
const LEVEL: Equivalent =
    Note("not needed: a cluster raises its feature level once every broker is upgraded");

/// Of several settings for one key, the first takes precedence, as in Kafka.
#[rustfmt::skip]
pub(super) const SETTINGS: &[(&str, Equivalent)] = &[
    ("advertised.host.name", Note("use advertise, with HOST:PORT")),
    ("advertised.listeners", Key("advertised_listeners")),
    ("advertised.port", Note("use advertise, with HOST:PORT")),
    ("allow.everyone.if.no.acl.found", Note("sq has no equivalent: security.authorization denies whatever no ACL allows")),
    ("authorizer.class.name", Note("use security.authorization = true")),
    ("auto.create.topics.enable", Key("auto_create_topics")),
    ("auto.leader.rebalance.enable", LEADERS),
    ("background.threads", THREADS),
    ("broker.id", IDS),
    ("broker.rack", Key("cluster.rack")),
    ("cluster.id", Note("not needed: a new cluster generates its id")),
    ("compression.type", PerTopic("compression.type")),
    ("connections.max.idle.ms", Note("sq has no equivalent: it closes a connection that is idle for 10 minutes")),
    ("connections.max.reauth.ms", Key("security.session_lifetime_ms")),
    ("controlled.shutdown.enable", Note("not needed: a stopping broker always hands over its partitions")),
    ("controller.listener.names", PEERS),
    ("controller.quorum.bootstrap.servers", JOIN),
    ("controller.quorum.voters", JOIN),
    ("default.replication.factor", Key("cluster.default_replication_factor")),
    ("delete.topic.enable", Note("sq has no equivalent; deny the delete operation with an ACL")),
    ("fetch.max.bytes", Key("limits.max_fetch_bytes")),
    ("group.coordinator.rebalance.protocols", Note("not needed: the classic, consumer and share protocols are always on")),
    ("group.share.max.size", Note("use group.max_size, which applies to all groups")),
    ("host.name", Note("use listen, with HOST:PORT")),
    ("inter.broker.listener.name", PEERS),
    ("inter.broker.protocol.version", LEVEL),
    ("listener.security.protocol.map", Key("listener_protocols")),
    ("listeners", Key("listeners")),
    ("log.cleaner.backoff.ms", Key("compaction.check_interval_ms")),
    ("log.cleaner.dedupe.buffer.size", Key("compaction.memory_bytes")),
    ("log.cleaner.delete.retention.ms", PerTopic("delete.retention.ms")),
    ("log.cleaner.enable", Note("not needed: sq compacts every topic whose cleanup.policy has compact")),
    ("log.cleaner.io.max.bytes.per.second", Key("compaction.bytes_per_second")),
    ("log.cleaner.max.compaction.lag.ms", PerTopic("max.compaction.lag.ms")),
    ("log.cleaner.min.cleanable.ratio", PerTopic("min.cleanable.dirty.ratio")),
    ("log.cleaner.min.compaction.lag.ms", PerTopic("min.compaction.lag.ms")),
    ("log.cleaner.threads", THREADS),
    ("log.cleanup.policy", PerTopic("cleanup.policy")),
    ("log.dirs", Key("data_dir")),
    ("log.dir", Key("data_dir")),
    ("log.flush.interval.messages", FLUSH),
    ("log.flush.interval.ms", FLUSH),
    ("log.local.retention.bytes", Key("topic.local.retention.bytes")),
    ("log.local.retention.ms", Key("topic.local.retention.ms")),
    ("log.message.format.version", Note("not needed: sq has one message format")),
    ("log.message.timestamp.after.max.ms", Key("topic.message.timestamp.after.max.ms")),
    ("log.message.timestamp.before.max.ms", PerTopic("message.timestamp.before.max.ms")),
    ("log.message.timestamp.difference.max.ms", PerTopic("message.timestamp.difference.max.ms")),
    ("log.message.timestamp.type", PerTopic("message.timestamp.type")),
    ("log.preallocate", FILES),
    ("log.retention.bytes", Key("topic.retention.bytes")),
    ("log.retention.check.interval.ms", Key("retention_check_interval_ms")),
    ("log.retention.ms", Key("topic.retention.ms")),
    ("log.retention.minutes", Scaled("topic.retention.ms", "minutes")),
    ("log.retention.hours", Scaled("topic.retention.ms", "hours")),
    ("log.roll.ms", Key("topic.segment.ms")),
    ("log.roll.hours", Scaled("topic.segment.ms", "hours")),
    ("log.segment.bytes", Key("topic.segment.bytes")),
    ("log.segment.delete.delay.ms", FILES),
    ("max.connection.creation.rate", Key("limits.max_connection_rate")),
    ("max.connections", Key("limits.max_connections")),
    ("max.connections.per.ip", Key("limits.max_connections_per_ip")),
    ("max.connections.per.ip.overrides", Key("limits.max_connections_per_ip_overrides")),
    ("message.max.bytes", Key("topic.max.message.bytes")),
    ("metadata.log.dir", Note("not needed: the metadata is in data_dir")),
    ("metric.reporters", Note("use http.listen, which serves Prometheus metrics")),
    ("min.insync.replicas", Key("cluster.min_insync_replicas")),
    ("node.id", IDS),
    ("num.io.threads", THREADS),
    ("num.network.threads", THREADS),
    ("num.partitions", Key("default_partitions")),
    ("num.recovery.threads.per.data.dir", THREADS),
    ("num.replica.fetchers", THREADS),
    ("offset.metadata.max.bytes", Key("group.offset_metadata_max_bytes")),
    ("offsets.retention.check.interval.ms", Note("not needed: sq checks for expired offsets at least every 10 minutes")),
    ("offsets.retention.minutes", Scaled("group.offsets_retention_ms", "minutes")),
    ("offsets.topic.num.partitions", Key("group.log_partitions")),
    ("offsets.topic.replication.factor", STATE_LOGS),
    ("port", Note("use listen, with HOST:PORT")),
    ("process.roles", Note("not needed: every broker serves clients and can be the controller")),
    ("producer.id.expiration.ms", Key("producer_id_expiry_ms")),
    ("queued.max.request.bytes", Key("limits.node_in_flight_bytes")),
    ("queued.max.requests", Note("sq limits bytes instead of requests, with limits.node_in_flight_bytes")),
    ("remote.log.storage.system.enable", BUCKET),
    ("replica.selector.class", Note("not needed: a consumer with client.rack reads within its rack, unless cluster.rack_local_reads is false")),
    ("sasl.enabled.mechanisms", Key("security.sasl_mechanisms")),
    ("sasl.mechanism.inter.broker.protocol", PEERS),
    ("sasl.oauthbearer.expected.audience", Key("security.oauth.audience")),
    ("sasl.oauthbearer.expected.issuer", Key("security.oauth.issuer")),
    ("sasl.oauthbearer.jwks.endpoint.refresh.ms", Key("security.oauth.jwks_refresh_ms")),
    ("sasl.oauthbearer.jwks.endpoint.url", Key("security.oauth.jwks_url")),
    ("sasl.oauthbearer.sub.claim.name", Key("security.oauth.principal_claim")),
    ("security.inter.broker.protocol", PEERS),
    ("socket.receive.buffer.bytes", SOCKETS),
    ("socket.request.max.bytes", Key("limits.max_frame_bytes")),
    ("socket.send.buffer.bytes", SOCKETS),
    ("ssl.client.auth", Key("tls.client_auth")),
    ("ssl.principal.mapping.rules", Note("sq has no equivalent: the principal is the certificate's whole subject")),
    ("super.users", Key("security.super_users")),
    ("transaction.max.timeout.ms", Key("transaction.max_timeout_ms")),
    ("transaction.state.log.min.isr", STATE_LOGS),
    ("transaction.state.log.num.partitions", Key("transaction.log_partitions")),
    ("transaction.state.log.replication.factor", STATE_LOGS),
    ("transactional.id.expiration.ms", Key("transaction.id_expiry_ms")),
    ("unclean.leader.election.enable", Note("not needed: a replica that lacks acknowledged records never becomes leader")),
    ("zookeeper.connect", Note("not needed: sq keeps its own metadata; brokers find each other through cluster.join")),
];

/// The beginnings of other names. The first match counts.
#[rustfmt::skip]
const FAMILIES: &[(&str, Equivalent)] = &[
    ("broker.id.", IDS),
    ("confluent.", Note("sq has no equivalent of Confluent's settings")),
    ("controller.", Note("not needed: every broker can be the controller, and the quorum needs no tuning")),
    ("delegation.token.", Note("sq has no delegation tokens")),
    ("group.consumer.max.", Note("sq has no equivalent: whoever may alter a group's settings may choose any value")),
    ("group.consumer.min.", Note("sq has no equivalent: whoever may alter a group's settings may choose any value")),
    ("group.share.", Note("sq has no equivalent; [group] has the settings of share groups")),
    ("leader.imbalance.", LEADERS),
    ("listener.name.", Note("listeners share the settings in [tls] and [security]; add users with `sq user add`")),
    ("log.cleaner.", Note("sq has no equivalent; [compaction] has its limits on compaction")),
    ("log.flush.", FLUSH),
    ("log.index.", FILES),
    ("log.roll.jitter.", FILES),
    ("offsets.topic.", STATE_LOGS),
    ("quota.", Note("not needed: quotas allow a burst of one second; set them with `sq quota set`")),
    ("remote.log.manager.", BUCKET),
    ("remote.log.metadata.", BUCKET),
    ("remote.log.storage.", BUCKET),
    ("replica.", Note("not needed: the leader sends each write to the replicas, and replaces one that fails")),
    ("sasl.jaas.", Note("add users with `sq user add`")),
    ("sasl.kerberos.", Note("sq does not support Kerberos")),
    ("sasl.oauthbearer.", Note("sq has no equivalent; [security.oauth] has its settings for tokens")),
    ("share.", Note("not needed: the state of share groups is in the group state log")),
    ("ssl.key.", PEM),
    ("ssl.keystore.", PEM),
    ("ssl.truststore.", CA),
    ("ssl.", Note("sq has no equivalent: it offers TLS 1.2 and 1.3, and [tls] names its certificates")),
    ("transaction.state.log.", STATE_LOGS),
    ("zookeeper.", Note("not needed: sq keeps its own metadata")),
];

/// Settings of producers and consumers, which are often mistaken for the broker's.
const CLIENT: &[&str] = &[
    "acks",
    "auto.commit.interval.ms",
    "auto.offset.reset",
    "batch.size",
    "bootstrap.servers",
    "buffer.memory",
    "client.id",
    "delivery.timeout.ms",
    "enable.auto.commit",
    "enable.idempotence",
    "fetch.max.wait.ms",
    "fetch.min.bytes",
    "group.id",
    "group.instance.id",
    "group.protocol",
    "heartbeat.interval.ms",
    "isolation.level",
    "linger.ms",
    "max.partition.fetch.bytes",
    "max.poll.interval.ms",
    "max.poll.records",
    "max.request.size",
    "request.timeout.ms",
    "retries",
    "sasl.mechanism",
    "security.protocol",
    "session.timeout.ms",
    "transaction.timeout.ms",
    "transactional.id",
];

/// The position of a setting in [`SETTINGS`].
pub(super) fn rank(name: &str) -> Option<usize> {
    SETTINGS.iter().position(|(kafka, _)| *kafka == name)
}

/// Takes a name in lower case, with dots.
pub(super) fn find(name: &str) -> Option<Equivalent> {
    let exact = SETTINGS.iter().find(|(kafka, _)| *kafka == name);
    let client = CLIENT.contains(&name).then_some(Note(
        "it is a client setting; set it in the producer or consumer",
    ));
    let family = || FAMILIES.iter().find(|(start, _)| name.starts_with(start));
    let equivalent = |(_, equivalent): &(_, Equivalent)| *equivalent;
    exact
        .map(equivalent)
        .or(client)
        .or_else(|| family().map(equivalent))
}

#[test]
fn every_equivalent_exists() {
    for (_, equivalent) in SETTINGS {
        if let Some(key) = equivalent.key() {
            assert_eq!(super::keys::find(key).map(|key| key.name), Some(key));
        }
        if let PerTopic(name) = equivalent {
            assert!(super::topic_input::names().any(|known| known == *name));
            assert!(super::keys::find(&format!("topic.{name}")).is_none());
        }
    }
}
