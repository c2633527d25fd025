//! The newest request versions. The comparison with Kafka has more cases.

use kafka_protocol::messages::ApiKey;

use crate::old_versions::call;
use crate::support::{Batch, Client, TestBroker, block_on, name, produce};

const UNKNOWN_TOPIC_ID: i16 = 100;

/// Produces, commits offset 7 and fetches that offset. Returns the three error codes and the offset.
async fn use_id(client: &mut Client, id: uuid::Uuid) -> ([i16; 3], i64) {
    use kafka_protocol::messages::{OffsetCommitResponse, OffsetFetchResponse};
    use kafka_protocol::protocol::Decodable;

    let mut request = produce("", 0, -1, Batch::of(1).bytes());
    request.topic_data[0].topic_id = id;
    let produced = client.call(13, &request).await.responses.remove(0);
    // Each body starts with the header's tagged fields.
    let (topic, none) = (
        [&[2], &id.as_bytes()[..], &[2, 0, 0, 0, 0]].concat(),
        [0xff; 4],
    );
    let body: [&[u8]; 7] = [
        b"\0\x02g",
        &none,
        &[1, 0],
        &topic,
        &7_i64.to_be_bytes(),
        &none,
        &[0; 4],
    ];
    let mut bytes = call(client, ApiKey::OffsetCommit, 10, &body)
        .await
        .slice(1..);
    let committed = &OffsetCommitResponse::decode(&mut bytes, 10).unwrap().topics[0];
    let body: [&[u8]; 4] = [b"\0\x02\x02g\0", &none, &topic, &[0; 4]];
    let mut bytes = call(client, ApiKey::OffsetFetch, 10, &body)
        .await
        .slice(1..);
    let fetched = &OffsetFetchResponse::decode(&mut bytes, 10).unwrap().groups[0].topics[0];
    assert_eq!(
        [produced.topic_id, committed.topic_id, fetched.topic_id],
        [id; 3]
    );
    let codes = [
        produced.partition_responses[0].error_code,
        committed.partitions[0].error_code,
        fetched.partitions[0].error_code,
    ];
    (codes, fetched.partitions[0].committed_offset)
}

#[test]
fn the_id_of_a_deleted_topic_does_not_reach_its_successor() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let old = client.describe("t").await.topic_id;
        assert_eq!(use_id(&mut client, old).await, ([0; 3], 7));
        let delete = kafka_protocol::messages::DeleteTopicsRequest::default()
            .with_topic_names(vec![name("t")])
            .with_timeout_ms(10_000);
        client.call(1, &delete).await;
        assert_eq!(client.create("t", 1, &[]).await, 0);
        for id in [old, uuid::Uuid::nil()] {
            assert_eq!(use_id(&mut client, id).await, ([UNKNOWN_TOPIC_ID; 3], -1));
        }
        assert_eq!(client.end("t").await, 0);
        let new = client.describe("t").await.topic_id;
        assert_eq!(use_id(&mut client, new).await, ([0; 3], 7));
        broker.stop().await;
    });
}
