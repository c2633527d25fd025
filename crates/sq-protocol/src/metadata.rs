//! A `Metadata` response in which the partitions of large topics are encoded already.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use anyhow::Result;
use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::protocol::Encodable;
use uuid::Uuid;

use super::chunks::Chunks;
use super::table::ApiId;

#[derive(Debug, Default)]
pub struct MetadataResponse {
    pub body: kafka::MetadataResponse,
    /// By topic id. Such a topic lists no partitions in `body`, and gets none if it has an error.
    pub partitions: BTreeMap<Uuid, EncodedPartitions>,
}

/// A topic's partitions, for responses of one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedPartitions {
    count: usize,
    bytes: Bytes,
}

impl EncodedPartitions {
    /// # Errors
    /// `version` is unknown.
    pub fn new(partitions: &[MetadataResponsePartition], version: i16) -> Result<Self> {
        let (count, mut bytes) = (partitions.len(), Vec::new());
        for partition in partitions {
            partition.encode(&mut bytes, version)?;
        }
        let bytes = bytes.into_boxed_slice().into();
        Ok(Self { count, bytes })
    }
}

impl MetadataResponse {
    pub(super) fn encode(mut self, out: &mut Chunks, version: i16) -> Result<()> {
        let is_flexible = ApiId::Metadata.is_flexible(version);
        // What follows the topics, and a topic's partitions: authorized operations, an error code and tagged fields.
        let tags = usize::from(is_flexible);
        let after_topics =
            4 * usize::from((8..=10).contains(&version)) + 2 * usize::from(version >= 13);
        let after_partitions = 4 * usize::from(version >= 8);

        let topics = std::mem::take(&mut self.body.topics);
        self.body.encode(out.own(), version)?;
        let rest = open_array(out.own(), after_topics + tags, topics.len(), is_flexible)?;
        for topic in topics {
            topic.encode(out.own(), version)?;
            let encoded = self.partitions.get(&topic.topic_id);
            if let Some(EncodedPartitions { count, bytes }) =
                encoded.filter(|_| topic.error_code == 0)
            {
                let rest = open_array(out.own(), after_partitions + tags, *count, is_flexible)?;
                out.put(vec![bytes.clone()]);
                out.own().put_slice(&rest);
            }
        }
        out.own().put_slice(&rest);
        Ok(())
    }
}

/// Gives `count` elements to the empty array that `rest_bytes` follow at the end of `out`, and takes those off.
fn open_array(
    out: &mut BytesMut,
    rest_bytes: usize,
    count: usize,
    is_flexible: bool,
) -> Result<Vec<u8>> {
    let (end, mut count) = (out.len() - rest_bytes, u32::try_from(count)?);
    let rest = out.get(end..).unwrap_or_default().to_vec();
    if is_flexible {
        out.truncate(end - 1);
        count += 1;
        while count >= 0x80 {
            out.put_u8((count & 0x7f) as u8 | 0x80);
            count >>= 7;
        }
        out.put_u8((count & 0x7f) as u8);
    } else {
        out.truncate(end - 4);
        out.put_u32(count);
    }
    Ok(rest)
}

impl From<kafka::MetadataResponse> for MetadataResponse {
    fn from(body: kafka::MetadataResponse) -> Self {
        let partitions = BTreeMap::new();
        Self { body, partitions }
    }
}

impl Deref for MetadataResponse {
    type Target = kafka::MetadataResponse;

    fn deref(&self) -> &Self::Target {
        &self.body
    }
}

impl DerefMut for MetadataResponse {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.body
    }
}

#[test]
fn encoded_partitions_give_the_bytes_of_the_plain_response() {
    use kafka::metadata_response::MetadataResponseTopic;

    let topic = |id: u128, count: i32| {
        let partition = |index: i32| {
            let partition = MetadataResponsePartition::default().with_partition_index(index);
            partition
                .with_leader_epoch(7)
                .with_isr_nodes(vec![index.into()])
        };
        let topic = MetadataResponseTopic::default().with_topic_id(Uuid::from_u128(id));
        topic.with_partitions((0..count).map(partition).collect())
    };
    for version in ApiId::Metadata.versions() {
        let mut topics = vec![topic(1, 127), topic(2, 3), topic(3, 0).with_error_code(29)];
        topics.extend((4..200).map(|id| topic(id, 1)));
        let (mut body, mut expected) = (
            kafka::MetadataResponse::default().with_topics(topics),
            Vec::new(),
        );
        body.encode(&mut expected, version).unwrap();

        let taken = std::mem::take(&mut body.topics[0].partitions);
        let encoded = EncodedPartitions::new(&taken, version).unwrap();
        let partitions = [1, 3]
            .map(|id| (Uuid::from_u128(id), encoded.clone()))
            .into();
        let mut out = Chunks::default();
        MetadataResponse { body, partitions }
            .encode(&mut out, version)
            .unwrap();
        assert_eq!(out.finish().concat(), expected, "{version}");
    }
}
