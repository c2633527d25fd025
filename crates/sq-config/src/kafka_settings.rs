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
const KEYSTORE: Equivalent = Note(
    "use tls.cert_file, with its passwords in tls.cert_password_file and tls.key_password_file",
);
const CA: Equivalent = Note("use tls.ca_file, with its password in tls.ca_password_file");
const LEVEL: Equivalent =
    Note("not needed: a cluster raises its feature level once every broker is upgraded");

/// The settings that no key declares as its Kafka name.
#[rustfmt::skip]
const SETTINGS: &[(&str, Equivalent)] = &[
    ("advertised.host.name", Note("use advertise, with HOST:PORT")),
    ("advertised.port", Note("use advertise, with HOST:PORT")),
    ("allow.everyone.if.no.acl.found", Note("sq has no equivalent: security.authorization denies whatever no ACL allows")),
    ("authorizer.class.name", Note("use security.authorization = true")),
    ("auto.leader.rebalance.enable", LEADERS),
    ("background.threads", THREADS),
    ("broker.id", IDS),
    ("cluster.id", Note("not needed: a new cluster generates its id")),
    ("connections.max.idle.ms", Note("sq has no equivalent: it closes a connection that is idle for 10 minutes")),
    ("controlled.shutdown.enable", Note("not needed: a stopping broker always hands over its partitions")),
    ("controller.listener.names", PEERS),
    ("controller.quorum.bootstrap.servers", JOIN),
    ("controller.quorum.voters", JOIN),
    ("group.coordinator.rebalance.protocols", Note("not needed: the classic, consumer and share protocols are always on")),
    ("group.share.max.size", Note("use group.max_size, which applies to all groups")),
    ("host.name", Note("use listen, with HOST:PORT")),
    ("inter.broker.listener.name", PEERS),
    ("inter.broker.protocol.version", LEVEL),
    ("log.cleaner.delete.retention.ms", PerTopic("delete.retention.ms")),
    ("log.cleaner.enable", Note("not needed: sq compacts every topic whose cleanup.policy has compact")),
    ("log.cleaner.max.compaction.lag.ms", PerTopic("max.compaction.lag.ms")),
    ("log.cleaner.min.cleanable.ratio", PerTopic("min.cleanable.dirty.ratio")),
    ("log.cleaner.min.compaction.lag.ms", PerTopic("min.compaction.lag.ms")),
    ("log.cleaner.threads", THREADS),
    ("log.dir", Key("data_dir")),
    ("log.flush.interval.messages", FLUSH),
    ("log.flush.interval.ms", FLUSH),
    ("log.message.format.version", Note("not needed: sq has one message format")),
    ("log.message.timestamp.before.max.ms", PerTopic("message.timestamp.before.max.ms")),
    ("log.message.timestamp.difference.max.ms", PerTopic("message.timestamp.difference.max.ms")),
    ("log.preallocate", FILES),
    ("log.retention.minutes", Scaled("topic.retention.ms", "minutes")),
    ("log.retention.hours", Scaled("topic.retention.ms", "hours")),
    ("log.roll.hours", Scaled("topic.segment.ms", "hours")),
    ("log.segment.delete.delay.ms", FILES),
    ("metadata.log.dir", Note("not needed: the metadata is in data_dir")),
    ("metric.reporters", Note("use http.listen, which serves Prometheus metrics")),
    ("node.id", IDS),
    ("num.io.threads", THREADS),
    ("num.network.threads", THREADS),
    ("num.recovery.threads.per.data.dir", THREADS),
    ("num.replica.fetchers", THREADS),
    ("offsets.retention.check.interval.ms", Note("not needed: sq checks for expired offsets at least every 10 minutes")),
    ("offsets.retention.minutes", Scaled("group.offsets_retention_ms", "minutes")),
    ("offsets.topic.replication.factor", STATE_LOGS),
    ("port", Note("use listen, with HOST:PORT")),
    ("process.roles", Note("not needed: every broker serves clients and can be the controller")),
    ("queued.max.requests", Note("sq limits bytes instead of requests, with limits.node_in_flight_bytes")),
    ("remote.log.storage.system.enable", BUCKET),
    ("replica.selector.class", Note("not needed: a consumer with client.rack reads within its rack, unless cluster.rack_local_reads is false")),
    ("sasl.mechanism.inter.broker.protocol", PEERS),
    ("security.inter.broker.protocol", PEERS),
    ("socket.receive.buffer.bytes", SOCKETS),
    ("socket.send.buffer.bytes", SOCKETS),
    ("transaction.state.log.min.isr", STATE_LOGS),
    ("transaction.state.log.replication.factor", STATE_LOGS),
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
    ("listener.name.", Note("a listener's own certificates go in [tls.listener], and listeners share [security]; add users with `sq user add`")),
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
    ("ssl.key.", KEYSTORE),
    ("ssl.keystore.", KEYSTORE),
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

/// Of several settings for one key, the first takes precedence, as in Kafka.
pub(super) fn all() -> impl Iterator<Item = (&'static str, Equivalent)> {
    let declared = super::keys::all().filter_map(|key| Some((key.kafka_name?, Key(key.name))));
    // Kafka's group settings are valid spellings of sq's keys, so they need no translation.
    declared
        .filter(|(name, _)| !name.starts_with("group."))
        .chain(SETTINGS.iter().copied())
}

/// The position of a setting in [`all`].
pub(super) fn rank(name: &str) -> Option<usize> {
    all().position(|(kafka, _)| kafka == name)
}

/// Takes a name in lower case, with dots.
pub(super) fn find(name: &str) -> Option<Equivalent> {
    let exact = all().find(|(kafka, _)| *kafka == name);
    let client = CLIENT.contains(&name).then_some(Note(
        "it is a client setting; set it in the producer or consumer",
    ));
    let family = || FAMILIES.iter().find(|(start, _)| name.starts_with(start));
    exact
        .map(|(_, equivalent)| equivalent)
        .or(client)
        .or_else(|| family().map(|(_, equivalent)| *equivalent))
}

#[test]
fn no_name_is_declared_twice() {
    for (position, (name, _)) in all().enumerate() {
        assert_eq!(rank(name), Some(position), "{name}");
    }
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
