//! Request versions that Kafka 4 removed. `kafka-protocol` cannot encode them.

use bytes::Bytes;
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest};
use tokio::io::AsyncWriteExt;

use crate::support::{Batch, Client, TestBroker, block_on};

/// An array whose only element starts with the topic name `t`.
const TOPIC: &[u8] = b"\0\0\0\x01\0\x01t";
const TIMEOUT: &[u8] = &10_000_i32.to_be_bytes();

/// Returns the response's body.
pub(crate) async fn call(client: &mut Client, api: ApiKey, version: i16, body: &[&[u8]]) -> Bytes {
    let header = [api as i16, version, 0, 7, -1].map(i16::to_be_bytes);
    let frame = [header.concat(), body.concat()].concat();
    let length = u32::try_from(frame.len()).unwrap().to_be_bytes();
    let frame = [&length, &frame[..]].concat();
    client.stream.write_all(&frame).await.unwrap();
    client.receive_frame().await.unwrap().slice(4..)
}

#[test]
fn only_what_kafka_has_removed_is_advertised_without_version_0() {
    block_on(async {
        let broker = TestBroker::start().await;
        let request = ApiVersionsRequest::default();
        let mut apis = broker.client().await.call(0, &request).await.api_keys;
        apis.retain(|api| api.min_version > 0);
        let oldest: Vec<_> = apis.iter().map(|a| (a.api_key, a.min_version)).collect();
        // Version 0 of these was a preview, which Kafka has removed.
        let shares = [76, 77, 78, 79].map(|key| (key, 1));
        assert_eq!(oldest[0], (ApiKey::Fetch as i16, 4));
        assert_eq!(oldest[1], (ApiKey::AlterReplicaLogDirs as i16, 1));
        assert_eq!(oldest[2..], shares);
        broker.stop().await;
    });
}

#[test]
fn old_versions_create_and_delete_a_topic() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        // Two partitions, one replica, no assignments and no settings.
        let shape: &[u8] = b"\0\0\0\x02\0\x01\0\0\0\0\0\0\0\0";
        for (version, validate_only, null_message) in [(0, &[][..], &[][..]), (1, &[0], &[0xff; 2])]
        {
            let body = [TOPIC, shape, TIMEOUT, validate_only];
            let created = call(&mut client, ApiKey::CreateTopics, version, &body).await;
            assert_eq!(created, [TOPIC, &[0, 0], null_message].concat());
            assert_eq!(client.describe("t").await.partitions.len(), 2);
            let deleted = call(&mut client, ApiKey::DeleteTopics, 0, &[TOPIC, TIMEOUT]).await;
            assert_eq!(deleted, [TOPIC, &[0, 0]].concat());
            assert_eq!(client.describe("t").await.error_code, 3);
        }
        broker.stop().await;
    });
}

#[test]
fn list_offsets_0_returns_the_offset_to_read_from() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client
            .append("t", Batch::of(0).at(&[2, 4, 6]).bytes())
            .await;
        let (one, partition): (&[u8], &[u8]) = (&1_i32.to_be_bytes(), &[0; 4]);
        for (time, offset) in [(-2_i64, 0_i64), (-1, 3), (0, 0), (3, 1), (7, 3)] {
            let body: [&[u8]; 6] = [&[0xff; 4], TOPIC, one, partition, &time.to_be_bytes(), one];
            let found = call(&mut client, ApiKey::ListOffsets, 0, &body).await;
            let expected = [TOPIC, one, partition, &[0, 0], one, &offset.to_be_bytes()].concat();
            assert_eq!(found, expected, "{time}");
        }
        broker.stop().await;
    });
}
