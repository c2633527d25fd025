//! Schemas of the responses that a broker reads from another cluster.

use super::schema::{Field, Kind, Struct};
use super::schemas::{boolean, bytes, i8, i16, i32, i64, list, plain, structs, text, uuid};
use super::table::ApiId;

/// The schema of an API's response, and the highest version that it describes.
pub(super) fn of(api: ApiId) -> Option<(&'static Struct, i16)> {
    Some(match api {
        ApiId::Fetch => (&FETCH, 13),
        ApiId::ListOffsets => (&LIST_OFFSETS, 7),
        ApiId::Metadata => (&METADATA, 12),
        ApiId::OffsetFetch => (&OFFSET_FETCH, 7),
        ApiId::ListGroups => (&LIST_GROUPS, 4),
        ApiId::SaslHandshake => (&SASL_HANDSHAKE, 1),
        ApiId::ApiVersions => (&API_VERSIONS, 0),
        ApiId::DescribeConfigs => (&DESCRIBE_CONFIGS, 4),
        ApiId::SaslAuthenticate => (&SASL_AUTHENTICATE, 2),
        ApiId::ListConfigResources => (&LIST_CONFIG_RESOURCES, 1),
        ApiId::DescribeShareGroupOffsets => (&SHARE_GROUP_OFFSETS, 1),
        ApiId::ClusterAdmin => (&CLUSTER_ADMIN, 1),
        _ => return None,
    })
}

static CLUSTER_ADMIN: Struct = plain(&[bytes("result")]);

pub(super) static HEADER: Struct = plain(&[i32("correlation_id")]);

const fn ids(name: &'static str) -> Field {
    list(name, &Kind::Fixed(4))
}

static FETCH: Struct = plain(&[
    i32("throttle_time_ms"),
    i16("error_code").since(7),
    i32("session_id").since(7),
    structs!(
        "responses",
        [
            text("topic").until(12),
            uuid("topic_id").since(13),
            list("partitions", &Kind::Nested(&FETCHED_PARTITION)),
        ]
    ),
]);

static FETCHED_PARTITION: Struct = Struct {
    fields: &[
        i32("partition_index"),
        i16("error_code"),
        i64("high_watermark"),
        i64("last_stable_offset"),
        i64("log_start_offset").since(5),
        structs!(
            "aborted_transactions",
            [i64("producer_id"), i64("first_offset")]
        )
        .null_since(0),
        i32("preferred_read_replica").since(11),
        bytes("records").null_since(0),
    ],
    tagged: &[
        (0, Field::new("diverging_epoch", Kind::Nested(&EPOCH_END))),
        (1, Field::new("current_leader", Kind::Nested(&LEADER))),
        (2, Field::new("snapshot_id", Kind::Nested(&SNAPSHOT_ID))),
    ],
};

static EPOCH_END: Struct = plain(&[i32("epoch"), i64("end_offset")]);
static LEADER: Struct = plain(&[i32("leader_id"), i32("leader_epoch")]);
static SNAPSHOT_ID: Struct = plain(&[i64("end_offset"), i32("epoch")]);

static LIST_OFFSETS: Struct = plain(&[
    i32("throttle_time_ms").since(2),
    structs!(
        "topics",
        [
            text("name"),
            structs!(
                "partitions",
                [
                    i32("partition_index"),
                    i16("error_code"),
                    i64("timestamp"),
                    i64("offset"),
                    i32("leader_epoch").since(4),
                ]
            ),
        ]
    ),
]);

static METADATA: Struct = plain(&[
    i32("throttle_time_ms").since(3),
    structs!(
        "brokers",
        [
            i32("node_id"),
            text("host"),
            i32("port"),
            text("rack").since(1).null_since(1),
        ]
    ),
    text("cluster_id").since(2).null_since(2),
    i32("controller_id").since(1),
    structs!(
        "topics",
        [
            i16("error_code"),
            text("name").null_since(12),
            uuid("topic_id").since(10),
            boolean("is_internal").since(1),
            structs!(
                "partitions",
                [
                    i16("error_code"),
                    i32("partition_index"),
                    i32("leader_id"),
                    i32("leader_epoch").since(7),
                    ids("replica_nodes"),
                    ids("isr_nodes"),
                    ids("offline_replicas").since(5),
                ]
            ),
            i32("topic_authorized_operations").since(8),
        ]
    ),
    i32("cluster_authorized_operations").since(8).until(10),
]);

static OFFSET_FETCH: Struct = plain(&[
    i32("throttle_time_ms").since(3),
    structs!(
        "topics",
        [
            text("name"),
            structs!(
                "partitions",
                [
                    i32("partition_index"),
                    i64("committed_offset"),
                    i32("committed_leader_epoch").since(5),
                    text("metadata").null_since(0),
                    i16("error_code"),
                ]
            ),
        ]
    ),
    i16("error_code").since(2),
]);

static LIST_GROUPS: Struct = plain(&[
    i32("throttle_time_ms").since(1),
    i16("error_code"),
    structs!(
        "groups",
        [
            text("group_id"),
            text("protocol_type"),
            text("group_state").since(4),
        ]
    ),
]);

static LIST_CONFIG_RESOURCES: Struct = plain(&[
    i32("throttle_time_ms"),
    i16("error_code"),
    structs!(
        "config_resources",
        [text("resource_name"), i8("resource_type").since(1)]
    ),
]);

static SHARE_GROUP_OFFSETS: Struct = plain(&[
    i32("throttle_time_ms"),
    structs!(
        "groups",
        [
            text("group_id"),
            structs!(
                "topics",
                [
                    text("topic_name"),
                    uuid("topic_id"),
                    structs!(
                        "partitions",
                        [
                            i32("partition_index"),
                            i64("start_offset"),
                            i32("leader_epoch"),
                            i64("lag").since(1),
                            i16("error_code"),
                            text("error_message").null_since(0),
                        ]
                    ),
                ]
            ),
            i16("error_code"),
            text("error_message").null_since(0),
        ]
    ),
]);

static SASL_HANDSHAKE: Struct = plain(&[i16("error_code"), list("mechanisms", &Kind::Text)]);

static API_VERSIONS: Struct = plain(&[
    i16("error_code"),
    structs!(
        "api_keys",
        [i16("api_key"), i16("min_version"), i16("max_version")]
    ),
]);

static DESCRIBE_CONFIGS: Struct = plain(&[
    i32("throttle_time_ms"),
    structs!(
        "results",
        [
            i16("error_code"),
            text("error_message").null_since(0),
            i8("resource_type"),
            text("resource_name"),
            structs!(
                "configs",
                [
                    text("name"),
                    text("value").null_since(0),
                    boolean("read_only"),
                    i8("config_source"),
                    boolean("is_sensitive"),
                    structs!(
                        "synonyms",
                        [text("name"), text("value").null_since(0), i8("source")]
                    ),
                    i8("config_type").since(3),
                    text("documentation").since(3).null_since(3),
                ]
            ),
        ]
    ),
]);

static SASL_AUTHENTICATE: Struct = plain(&[
    i16("error_code"),
    text("error_message").null_since(0),
    bytes("auth_bytes"),
    i64("session_lifetime_ms").since(1),
]);
