//! Request schemas: the fields of each API by version.

use super::schema::{Field, Kind, Struct};

pub(super) const fn i8(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(1))
}

pub(super) const fn boolean(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(1))
}

pub(super) const fn i16(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(2))
}

pub(super) const fn i32(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(4))
}

pub(super) const fn i64(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(8))
}

pub(super) const fn uuid(name: &'static str) -> Field {
    Field::new(name, Kind::Fixed(16))
}

pub(super) const fn text(name: &'static str) -> Field {
    Field::new(name, Kind::Text)
}

pub(super) const fn bytes(name: &'static str) -> Field {
    Field::new(name, Kind::Blob)
}

pub(super) const fn list(name: &'static str, element: &'static Kind) -> Field {
    Field::new(name, Kind::List(element))
}

pub(super) const fn plain(fields: &'static [Field]) -> Struct {
    Struct {
        fields,
        tagged: &[],
    }
}

/// An array of structures without known tagged fields.
macro_rules! structs {
    ($name:literal, $fields:expr) => {
        list($name, &Kind::Nested(&plain(&$fields)))
    };
}
pub(super) use structs;

/// The header of every request. Its tagged fields come with header version 2.
pub(super) static REQUEST_HEADER: Struct = plain(&[
    i16("request_api_key"),
    i16("request_api_version"),
    i32("correlation_id"),
    text("client_id").null_since(0),
]);

pub(super) static PRODUCE: Struct = plain(&[
    text("transactional_id").since(3).null_since(3),
    i16("acks"),
    i32("timeout_ms"),
    list(
        "topic_data",
        &Kind::Nested(&plain(&[
            text("name").until(12),
            uuid("topic_id").since(13),
            list(
                "partition_data",
                &Kind::Nested(&plain(&[i32("index"), bytes("records").null_since(0)])),
            ),
        ])),
    ),
]);

pub(super) static FETCH: Struct = Struct {
    fields: &[
        i32("replica_id").until(14),
        i32("max_wait_ms"),
        i32("min_bytes"),
        i32("max_bytes"),
        i8("isolation_level"),
        i32("session_id").since(7),
        i32("session_epoch").since(7),
        list(
            "topics",
            &Kind::Nested(&plain(&[
                text("topic").until(12),
                uuid("topic_id").since(13),
                list("partitions", &Kind::Nested(&FETCH_PARTITION)),
            ])),
        ),
        list(
            "forgotten_topics_data",
            &Kind::Nested(&plain(&[
                text("topic").until(12),
                uuid("topic_id").since(13),
                list("partitions", &Kind::Fixed(4)),
            ])),
        )
        .since(7),
        text("rack_id").since(11),
    ],
    tagged: &[
        (0, text("cluster_id").since(12).null_since(12)),
        (
            1,
            Field::new(
                "replica_state",
                Kind::Nested(&plain(&[i32("replica_id"), i64("replica_epoch")])),
            )
            .since(15),
        ),
    ],
};

static FETCH_PARTITION: Struct = Struct {
    fields: &[
        i32("partition"),
        i32("current_leader_epoch").since(9),
        i64("fetch_offset"),
        i32("last_fetched_epoch").since(12),
        i64("log_start_offset").since(5),
        i32("partition_max_bytes"),
    ],
    tagged: &[
        (0, uuid("replica_directory_id").since(17)),
        (1, i64("high_watermark").since(18)),
    ],
};

pub(super) static LIST_OFFSETS: Struct = plain(&[
    i32("replica_id"),
    i8("isolation_level").since(2),
    list(
        "topics",
        &Kind::Nested(&plain(&[
            text("name"),
            list(
                "partitions",
                &Kind::Nested(&plain(&[
                    i32("partition_index"),
                    i32("current_leader_epoch").since(4),
                    i64("timestamp"),
                    i32("max_num_offsets").until(0),
                ])),
            ),
        ])),
    ),
    i32("timeout_ms").since(10),
]);

pub(super) static METADATA: Struct = plain(&[
    list(
        "topics",
        &Kind::Nested(&plain(&[
            uuid("topic_id").since(10),
            text("name").null_since(10),
        ])),
    )
    .null_since(1),
    boolean("allow_auto_topic_creation").since(4),
    boolean("include_cluster_authorized_operations")
        .since(8)
        .until(10),
    boolean("include_topic_authorized_operations").since(8),
]);

pub(super) static FIND_COORDINATOR: Struct = plain(&[
    text("key").until(3),
    i8("key_type").since(1),
    list("coordinator_keys", &Kind::Text).since(4),
]);

pub(super) static API_VERSIONS: Struct = plain(&[
    text("client_software_name").since(3),
    text("client_software_version").since(3),
    text("cluster_id").since(5).null_since(5),
    i32("node_id").since(5),
]);

pub(super) static CREATE_TOPICS: Struct = plain(&[
    list(
        "topics",
        &Kind::Nested(&plain(&[
            text("name"),
            i32("num_partitions"),
            i16("replication_factor"),
            list(
                "assignments",
                &Kind::Nested(&plain(&[
                    i32("partition_index"),
                    list("broker_ids", &Kind::Fixed(4)),
                ])),
            ),
            list(
                "configs",
                &Kind::Nested(&plain(&[text("name"), text("value").null_since(0)])),
            ),
        ])),
    ),
    i32("timeout_ms"),
    boolean("validate_only").since(1),
]);

pub(super) static DELETE_TOPICS: Struct = plain(&[
    list(
        "topics",
        &Kind::Nested(&plain(&[text("name").null_since(6), uuid("topic_id")])),
    )
    .since(6),
    list("topic_names", &Kind::Text).until(5),
    i32("timeout_ms"),
]);

pub(super) static DELETE_RECORDS: Struct = plain(&[
    list(
        "topics",
        &Kind::Nested(&plain(&[
            text("name"),
            list(
                "partitions",
                &Kind::Nested(&plain(&[i32("partition_index"), i64("offset")])),
            ),
        ])),
    ),
    i32("timeout_ms"),
]);

pub(super) static INIT_PRODUCER_ID: Struct = plain(&[
    text("transactional_id").null_since(0),
    i32("transaction_timeout_ms"),
    i64("producer_id").since(3),
    i16("producer_epoch").since(3),
]);

pub(super) static OFFSET_FOR_LEADER_EPOCH: Struct = plain(&[
    i32("replica_id").since(3),
    list(
        "topics",
        &Kind::Nested(&plain(&[
            text("topic"),
            list(
                "partitions",
                &Kind::Nested(&plain(&[
                    i32("partition"),
                    i32("current_leader_epoch").since(2),
                    i32("leader_epoch"),
                ])),
            ),
        ])),
    ),
]);

pub(super) static DESCRIBE_CONFIGS: Struct = plain(&[
    list(
        "resources",
        &Kind::Nested(&plain(&[
            i8("resource_type"),
            text("resource_name"),
            list("configuration_keys", &Kind::Text).null_since(0),
        ])),
    ),
    boolean("include_synonyms").since(1),
    boolean("include_documentation").since(3),
]);

pub(super) static DESCRIBE_CLUSTER: Struct = plain(&[
    boolean("include_cluster_authorized_operations"),
    i8("endpoint_type").since(1),
    boolean("include_fenced_brokers").since(2),
]);

pub(super) static DESCRIBE_ROLLS: Struct = plain(&[text("topic"), i32("partition"), i32("most")]);

const GROUP_INSTANCE_ID: Field = text("group_instance_id").null_since(0);
const PARTITIONS: Field = list("partitions", &Kind::Fixed(4));
const OPTIONAL_TOPICS: Field = structs!("topics", [text("name"), PARTITIONS]).null_since(0);

pub(super) static OFFSET_COMMIT: Struct = plain(&[
    text("group_id"),
    i32("generation_id").since(1),
    text("member_id").since(1),
    GROUP_INSTANCE_ID.since(7),
    i64("retention_time_ms").since(2).until(4),
    structs!(
        "topics",
        [
            text("name").until(9),
            uuid("topic_id").since(10),
            structs!(
                "partitions",
                [
                    i32("partition_index"),
                    i64("committed_offset"),
                    i32("committed_leader_epoch").since(6),
                    i64("commit_timestamp").since(1).until(1),
                    text("committed_metadata").null_since(0)
                ]
            )
        ]
    ),
]);

pub(super) static OFFSET_FETCH: Struct = plain(&[
    text("group_id").until(7),
    OPTIONAL_TOPICS.until(7),
    structs!(
        "groups",
        [
            text("group_id"),
            text("member_id").since(9).null_since(9),
            i32("member_epoch").since(9),
            OPTIONAL_TOPICS.until(9),
            structs!("topics", [uuid("topic_id"), PARTITIONS])
                .since(10)
                .null_since(10)
        ]
    )
    .since(8),
    boolean("require_stable").since(7),
]);

pub(super) static JOIN_GROUP: Struct = plain(&[
    text("group_id"),
    i32("session_timeout_ms"),
    i32("rebalance_timeout_ms").since(1),
    text("member_id"),
    GROUP_INSTANCE_ID.since(5),
    text("protocol_type"),
    structs!("protocols", [text("name"), bytes("metadata")]),
    text("reason").since(8).null_since(8),
]);

pub(super) static HEARTBEAT: Struct = plain(&[
    text("group_id"),
    i32("generation_id"),
    text("member_id"),
    GROUP_INSTANCE_ID.since(3),
]);

pub(super) static LEAVE_GROUP: Struct = plain(&[
    text("group_id"),
    text("member_id").until(2),
    structs!(
        "members",
        [
            text("member_id"),
            GROUP_INSTANCE_ID,
            text("reason").since(5).null_since(5)
        ]
    )
    .since(3),
]);

pub(super) static SYNC_GROUP: Struct = plain(&[
    text("group_id"),
    i32("generation_id"),
    text("member_id"),
    GROUP_INSTANCE_ID.since(3),
    text("protocol_type").since(5).null_since(5),
    text("protocol_name").since(5).null_since(5),
    structs!("assignments", [text("member_id"), bytes("assignment")]),
]);

pub(super) static DESCRIBE_GROUPS: Struct = plain(&[
    list("groups", &Kind::Text),
    boolean("include_authorized_operations").since(3),
]);

pub(super) static LIST_GROUPS: Struct = plain(&[
    list("states_filter", &Kind::Text).since(4),
    list("types_filter", &Kind::Text).since(5),
]);

pub(super) static DELETE_GROUPS: Struct = plain(&[list("groups_names", &Kind::Text)]);

pub(super) static OFFSET_DELETE: Struct = plain(&[
    text("group_id"),
    structs!("topics", [text("name"), PARTITIONS]),
]);

pub(super) static CONSUMER_GROUP_HEARTBEAT: Struct = plain(&[
    text("group_id"),
    text("member_id"),
    i32("member_epoch"),
    text("instance_id").null_since(0),
    text("rack_id").null_since(0),
    i32("rebalance_timeout_ms"),
    list("subscribed_topic_names", &Kind::Text).null_since(0),
    text("subscribed_topic_regex").since(1).null_since(1),
    text("server_assignor").null_since(0),
    structs!("topic_partitions", [uuid("topic_id"), PARTITIONS]).null_since(0),
]);

pub(super) static CONSUMER_GROUP_DESCRIBE: Struct = plain(&[
    list("group_ids", &Kind::Text),
    boolean("include_authorized_operations"),
]);

pub(super) static CREATE_PARTITIONS: Struct = plain(&[
    structs!(
        "topics",
        [
            text("name"),
            i32("count"),
            structs!("assignments", [list("broker_ids", &Kind::Fixed(4))]).null_since(0)
        ]
    ),
    i32("timeout_ms"),
    boolean("validate_only"),
]);

pub(super) static ALTER_CONFIGS: Struct = plain(&[
    structs!(
        "resources",
        [
            i8("resource_type"),
            text("resource_name"),
            structs!("configs", [text("name"), text("value").null_since(0)])
        ]
    ),
    boolean("validate_only"),
]);

pub(super) static INCREMENTAL_ALTER_CONFIGS: Struct = plain(&[
    structs!(
        "resources",
        [
            i8("resource_type"),
            text("resource_name"),
            structs!(
                "configs",
                [
                    text("name"),
                    i8("config_operation"),
                    text("value").null_since(0)
                ]
            )
        ]
    ),
    boolean("validate_only"),
]);

pub(super) static DESCRIBE_QUORUM: Struct = plain(&[structs!(
    "topics",
    [
        text("topic_name"),
        structs!("partitions", [i32("partition_index")])
    ]
)]);

pub(super) static CLUSTER_ADMIN: Struct = plain(&[bytes("command")]);

pub(super) static ELECT_LEADERS: Struct = plain(&[
    i8("election_type").since(1),
    OPTIONAL_TOPICS,
    i32("timeout_ms"),
]);

pub(super) static ALTER_REPLICA_LOG_DIRS: Struct = plain(&[structs!(
    "dirs",
    [text("path"), structs!("topics", [text("name"), PARTITIONS])]
)]);

pub(super) static DESCRIBE_LOG_DIRS: Struct = plain(&[OPTIONAL_TOPICS]);

pub(super) static DESCRIBE_TOPIC_PARTITIONS: Struct = plain(&[
    structs!("topics", [text("name")]),
    i32("response_partition_limit"),
    Field::new(
        "cursor",
        Kind::Nested(&plain(&[text("topic_name"), i32("partition_index")])),
    )
    .null_since(0),
]);

pub(super) static SASL_HANDSHAKE: Struct = plain(&[text("mechanism")]);

pub(super) static SASL_AUTHENTICATE: Struct = plain(&[bytes("auth_bytes")]);

pub(super) static DESCRIBE_ACLS: Struct = plain(&[
    i8("resource_type_filter"),
    text("resource_name_filter").null_since(0),
    i8("pattern_type_filter").since(1),
    text("principal_filter").null_since(0),
    text("host_filter").null_since(0),
    i8("operation"),
    i8("permission_type"),
]);

pub(super) static DELETE_ACLS: Struct = plain(&[list("filters", &Kind::Nested(&DESCRIBE_ACLS))]);

pub(super) static CREATE_ACLS: Struct = plain(&[structs!(
    "creations",
    [
        i8("resource_type"),
        text("resource_name"),
        i8("resource_pattern_type").since(1),
        text("principal"),
        text("host"),
        i8("operation"),
        i8("permission_type")
    ]
)]);

pub(super) static DESCRIBE_USER_SCRAM_CREDENTIALS: Struct =
    plain(&[structs!("users", [text("name")]).null_since(0)]);

pub(super) static ALTER_USER_SCRAM_CREDENTIALS: Struct = plain(&[
    structs!("deletions", [text("name"), i8("mechanism")]),
    structs!(
        "upsertions",
        [
            text("name"),
            i8("mechanism"),
            i32("iterations"),
            bytes("salt"),
            bytes("salted_password")
        ]
    ),
]);

pub(super) static ALTER_PARTITION_REASSIGNMENTS: Struct = plain(&[
    i32("timeout_ms"),
    boolean("allow_replication_factor_change").since(1),
    structs!(
        "topics",
        [
            text("name"),
            structs!(
                "partitions",
                [
                    i32("partition_index"),
                    list("replicas", &Kind::Fixed(4)).null_since(0)
                ]
            )
        ]
    ),
]);

pub(super) static LIST_PARTITION_REASSIGNMENTS: Struct =
    plain(&[i32("timeout_ms"), OPTIONAL_TOPICS]);

pub(super) static DESCRIBE_CLIENT_QUOTAS: Struct = plain(&[
    structs!(
        "components",
        [
            text("entity_type"),
            i8("match_type"),
            text("match").null_since(0)
        ]
    ),
    boolean("strict"),
]);

pub(super) static ALTER_CLIENT_QUOTAS: Struct = plain(&[
    structs!(
        "entries",
        [
            structs!(
                "entity",
                [text("entity_type"), text("entity_name").null_since(0)]
            ),
            structs!("ops", [text("key"), i64("value"), boolean("remove")])
        ]
    ),
    boolean("validate_only"),
]);

pub(super) static LIST_CONFIG_RESOURCES: Struct =
    plain(&[list("resource_types", &Kind::Fixed(1)).since(1)]);

/// A topic name and partition indexes.
static TOPIC_PARTITIONS: Kind =
    Kind::Nested(&plain(&[text("name"), list("partitions", &Kind::Fixed(4))]));

pub(super) static ADD_PARTITIONS_TO_TXN: Struct = plain(&[
    text("transactional_id"),
    i64("producer_id"),
    i16("producer_epoch"),
    list("topics", &TOPIC_PARTITIONS),
]);

pub(super) static ADD_OFFSETS_TO_TXN: Struct = plain(&[
    text("transactional_id"),
    i64("producer_id"),
    i16("producer_epoch"),
    text("group_id"),
]);

pub(super) static END_TXN: Struct = plain(&[
    text("transactional_id"),
    i64("producer_id"),
    i16("producer_epoch"),
    boolean("committed"),
]);

pub(super) static WRITE_TXN_MARKERS: Struct = plain(&[structs!(
    "markers",
    [
        i64("producer_id"),
        i16("producer_epoch"),
        boolean("transaction_result"),
        list("topics", &TOPIC_PARTITIONS),
        i32("coordinator_epoch"),
        i8("transaction_version").since(2),
    ]
)]);

pub(super) static TXN_OFFSET_COMMIT: Struct = plain(&[
    text("transactional_id"),
    text("group_id"),
    i64("producer_id"),
    i16("producer_epoch"),
    i32("generation_id").since(3),
    text("member_id").since(3),
    text("group_instance_id").since(3).null_since(3),
    structs!(
        "topics",
        [
            text("name").until(5),
            uuid("topic_id").since(6),
            structs!(
                "partitions",
                [
                    i32("partition_index"),
                    i64("committed_offset"),
                    i32("committed_leader_epoch").since(2),
                    text("committed_metadata").null_since(0),
                ]
            ),
        ]
    ),
]);

pub(super) static DESCRIBE_PRODUCERS: Struct = plain(&[list("topics", &TOPIC_PARTITIONS)]);

pub(super) static DESCRIBE_TRANSACTIONS: Struct = plain(&[list("transactional_ids", &Kind::Text)]);

pub(super) static LIST_TRANSACTIONS: Struct = plain(&[
    list("state_filters", &Kind::Text),
    list("producer_id_filters", &Kind::Fixed(8)),
    i64("duration_filter").since(1),
    text("transactional_id_pattern").since(2).null_since(2),
]);

pub(super) static SHARE_GROUP_HEARTBEAT: Struct = plain(&[
    text("group_id"),
    text("member_id"),
    i32("member_epoch"),
    text("rack_id").null_since(0),
    list("subscribed_topic_names", &Kind::Text).null_since(0),
]);

pub(super) static SHARE_GROUP_DESCRIBE: Struct = plain(&[
    list("group_ids", &Kind::Text),
    boolean("include_authorized_operations"),
]);

static ACKNOWLEDGED_TOPIC: Kind = Kind::Nested(&plain(&[
    uuid("topic_id"),
    structs!(
        "partitions",
        [
            i32("partition_index"),
            structs!(
                "acknowledgement_batches",
                [
                    i64("first_offset"),
                    i64("last_offset"),
                    // An array of single bytes, which need not count as elements.
                    bytes("acknowledge_types"),
                ]
            ),
        ]
    ),
]));

pub(super) static SHARE_FETCH: Struct = plain(&[
    text("group_id").null_since(0),
    text("member_id").null_since(0),
    i32("share_session_epoch"),
    i32("max_wait_ms"),
    i32("min_bytes"),
    i32("max_bytes"),
    i32("max_records"),
    i32("batch_size"),
    i8("share_acquire_mode").since(2),
    boolean("is_renew_ack").since(2),
    list("topics", &ACKNOWLEDGED_TOPIC),
    structs!(
        "forgotten_topics_data",
        [uuid("topic_id"), list("partitions", &Kind::Fixed(4))]
    ),
]);

pub(super) static SHARE_ACKNOWLEDGE: Struct = plain(&[
    text("group_id").null_since(0),
    text("member_id").null_since(0),
    i32("share_session_epoch"),
    boolean("is_renew_ack").since(2),
    list("topics", &ACKNOWLEDGED_TOPIC),
]);

pub(super) static DESCRIBE_SHARE_GROUP_OFFSETS: Struct = plain(&[structs!(
    "groups",
    [
        text("group_id"),
        list("topics", &TOPIC_PARTITIONS).null_since(0)
    ]
)]);

pub(super) static ALTER_SHARE_GROUP_OFFSETS: Struct = plain(&[
    text("group_id"),
    structs!(
        "topics",
        [
            text("topic_name"),
            structs!("partitions", [i32("partition_index"), i64("start_offset")])
        ]
    ),
]);

pub(super) static DELETE_SHARE_GROUP_OFFSETS: Struct =
    plain(&[text("group_id"), structs!("topics", [text("topic_name")])]);
