//! The messages of share groups whose newest versions `kafka-protocol` lacks: those with lock renewal
//! (KIP-1222), record limits (KIP-1206) and lag (KIP-1226). Their unchanged parts are that crate's.

use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
pub use kafka_protocol::messages::share_acknowledge_response::ShareAcknowledgeTopicResponse;
pub use kafka_protocol::messages::share_fetch_request::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic,
};
pub use kafka_protocol::messages::share_fetch_response::{
    AcquiredRecords, NodeEndpoint, PartitionData, ShareFetchableTopicResponse,
};
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use crate::wire::{self, apis, borrowed, structures};

/// The session epochs that open and close a share session.
pub const OPEN_SESSION: i32 = 0;
pub const CLOSE_SESSION: i32 = -1;

/// The acquire mode in which `max_records` is exact. The other rounds it up to the end of a batch.
pub const RECORD_LIMIT: i8 = 1;

/// Acknowledgement types.
pub const GAP: i8 = 0;
pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// sq's tagged field of `DescribeShareGroupOffsets`. In a request it asks for the same field in each
/// partition, which then has the partition's whole status as JSON.
pub const STATUS_TAG: u32 = u16::from_be_bytes(*b"sq") as u32;

borrowed! {
    FetchTopic = 1, ForgottenTopic = 1, ShareFetchableTopicResponse = 1, NodeEndpoint = 1,
    ShareAcknowledgeTopicResponse = 1, DescribeShareGroupOffsetsRequestGroup = 0
}

// Each field has its type, and the first version that has it.
structures! {
    ShareFetchRequest {
        group_id: Option<StrBytes> = 0,
        member_id: Option<StrBytes> = 0,
        share_session_epoch: i32 = 0,
        max_wait_ms: i32 = 0,
        min_bytes: i32 = 0,
        max_bytes: i32 = 0,
        max_records: i32 = 0,
        batch_size: i32 = 0,
        share_acquire_mode: i8 = 2,
        is_renew_ack: bool = 2,
        topics: Vec<FetchTopic> = 0,
        forgotten_topics_data: Vec<ForgottenTopic> = 0,
    }
    ShareFetchResponse {
        throttle_time_ms: i32 = 0,
        error_code: i16 = 0,
        error_message: Option<StrBytes> = 0,
        acquisition_lock_timeout_ms: i32 = 0,
        responses: Vec<ShareFetchableTopicResponse> = 0,
        node_endpoints: Vec<NodeEndpoint> = 0,
    }
    ShareAcknowledgeRequest {
        group_id: Option<StrBytes> = 0,
        member_id: Option<StrBytes> = 0,
        share_session_epoch: i32 = 0,
        is_renew_ack: bool = 2,
        topics: Vec<FetchTopic> = 0,
    }
    ShareAcknowledgeResponse {
        throttle_time_ms: i32 = 0,
        error_code: i16 = 0,
        error_message: Option<StrBytes> = 0,
        acquisition_lock_timeout_ms: i32 = 2,
        responses: Vec<ShareAcknowledgeTopicResponse> = 0,
        node_endpoints: Vec<NodeEndpoint> = 0,
    }
    DescribeShareGroupOffsetsRequest {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup> = 0,
    }
    DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32 = 0,
        groups: Vec<GroupOffsets> = 0,
    }
    GroupOffsets {
        group_id: StrBytes = 0,
        topics: Vec<TopicOffsets> = 0,
        error_code: i16 = 0,
        error_message: Option<StrBytes> = 0,
    }
    TopicOffsets {
        topic_name: StrBytes = 0,
        topic_id: Uuid = 0,
        partitions: Vec<PartitionOffset> = 0,
    }
    PartitionOffset {
        partition_index: i32 = 0,
        start_offset: i64 = 0,
        leader_epoch: i32 = 0,
        lag: i64 = 1,
        error_code: i16 = 0,
        error_message: Option<StrBytes> = 0,
    }
}

apis! {
    78, 1..=2: ShareFetchRequest => ShareFetchResponse;
    79, 1..=2: ShareAcknowledgeRequest => ShareAcknowledgeResponse;
    90, 0..=1: DescribeShareGroupOffsetsRequest => DescribeShareGroupOffsetsResponse;
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kafka_protocol::messages as kafka;
    use kafka_protocol::protocol::{Decodable, Encodable};

    use super::*;

    fn encoded(message: &impl Encodable, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes, version).unwrap();
        assert_eq!(message.compute_size(version).unwrap(), bytes.len());
        bytes.freeze()
    }

    fn request() -> ShareFetchRequest {
        let batch = AcknowledgementBatch::default().with_acknowledge_types(vec![RENEW; 200]);
        let partition = FetchPartition::default().with_acknowledgement_batches(vec![batch]);
        ShareFetchRequest {
            group_id: Some(StrBytes::from_string("g".repeat(300))),
            max_records: 7,
            share_acquire_mode: RECORD_LIMIT,
            is_renew_ack: true,
            topics: vec![FetchTopic::default().with_partitions(vec![partition])],
            tags: [(STATUS_TAG, Bytes::from_static(b"x"))].into(),
            ..ShareFetchRequest::default()
        }
    }

    #[test]
    fn version_1_is_that_of_the_crate() {
        let bytes = encoded(&request(), 1);
        let theirs = kafka::ShareFetchRequest::decode(&mut bytes.clone(), 1).unwrap();
        assert_eq!((theirs.max_records, &theirs.topics), (7, &request().topics));
        assert_eq!(encoded(&theirs, 1), bytes);
    }

    #[test]
    fn version_2_round_trips_and_no_prefix_decodes() {
        let bytes = encoded(&request(), 2);
        let decode = |end| ShareFetchRequest::decode(&mut bytes.slice(..end), 2).ok();
        assert_eq!(decode(bytes.len()), Some(request()));
        assert!((0..bytes.len()).all(|end| decode(end).is_none()));
    }
}
