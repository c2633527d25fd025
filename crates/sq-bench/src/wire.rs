//! The requests of the benchmarks, on a blocking connection.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    MetadataRequest, MetadataResponse, ProduceRequest, ProduceResponse,
};
use kafka_protocol::protocol::Request;
pub(crate) use sq_client::request::{Isolation, topic_name};
use sq_client::{BlockingTransport, codec, request};

const CLIENT_ID: &str = "sq-bench";
/// A produce request is encoded once and sent many times, so all have one correlation id.
const PRODUCE_ID: i32 = 1;
const PRODUCE_VERSION: i16 = 8;
const FETCH_VERSION: i16 = 4;
/// Longer than the timeout of any request, so that only a broker that hangs exceeds it.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(90);
const BATCH_HEADER_BYTES: usize = 61;
/// The batch attribute of a transaction marker.
const CONTROL: i16 = 1 << 5;

/// A connection to a broker.
#[derive(Debug)]
pub(crate) struct Connection {
    transport: BlockingTransport<TcpStream>,
    correlation_id: i32,
}

impl Connection {
    pub(crate) fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&address, SOCKET_TIMEOUT)
            .with_context(|| address.to_string())?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
        Ok(Self {
            transport: BlockingTransport::new(stream),
            correlation_id: 0,
        })
    }

    /// Sends a request and waits for the response.
    pub(crate) fn call<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response> {
        self.correlation_id += 1;
        let frame = codec::encode(request, version, self.correlation_id, CLIENT_ID)?;
        let response = Bytes::copy_from_slice(self.exchange(&frame)?);
        codec::decode::<R>(response, version, self.correlation_id)
    }

    /// Sends an encoded request and waits for the response.
    pub(crate) fn exchange(&mut self, frame: &[u8]) -> Result<&[u8]> {
        self.send(frame)?;
        Ok(self.transport.receive()?)
    }

    pub(crate) fn send(&mut self, frame: &[u8]) -> Result<()> {
        Ok(self.transport.send(frame)?)
    }

    /// Creates a topic.
    pub(crate) fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        settings: &[(&str, String)],
    ) -> Result<()> {
        self.create_replicated_topic(name, partitions, 1, settings)
    }

    pub(crate) fn create_replicated_topic(
        &mut self,
        name: &str,
        partitions: i32,
        replicas: i16,
        settings: &[(&str, String)],
    ) -> Result<()> {
        let request = request::create_topic(name, partitions, replicas, settings);
        let response = self.call(&request, 4)?;
        match response.topics.first() {
            Some(topic) if topic.error_code == 0 => Ok(()),
            other => bail!("{name} was not created: {other:?}"),
        }
    }

    /// The brokers, and the leaders of the named topics.
    pub(crate) fn metadata(&mut self, topics: &[&str]) -> Result<MetadataResponse> {
        let topics = topics
            .iter()
            .map(|name| MetadataRequestTopic::default().with_name(Some(topic_name(name))));
        let request = MetadataRequest::default()
            .with_topics(Some(topics.collect()))
            .with_allow_auto_topic_creation(false);
        self.call(&request, 4)
    }

    /// Changes one setting of a topic.
    pub(crate) fn alter_topic(&mut self, name: &str, key: &str, value: &str) -> Result<()> {
        let request = request::alter_topic(name, key, value);
        match self.call(&request, 1)?.responses.first() {
            Some(response) if response.error_code == 0 => Ok(()),
            other => bail!("{key} of {name} was not set: {other:?}"),
        }
    }

    /// The offset that a partition's next record will get.
    pub(crate) fn end_offset(&mut self, topic: &str, partition: i32) -> Result<u64> {
        self.list_offset(topic, partition, request::LATEST, 2)
    }

    /// The offset below which only the bucket has a partition's records.
    pub(crate) fn local_start_offset(&mut self, topic: &str, partition: i32) -> Result<u64> {
        self.list_offset(topic, partition, request::EARLIEST_LOCAL, 8)
    }

    fn list_offset(
        &mut self,
        topic: &str,
        partition: i32,
        timestamp: i64,
        version: i16,
    ) -> Result<u64> {
        let request = request::list_offsets(topic, &[partition], timestamp);
        let response = self.call(&request, version)?;
        let answer = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .context("the response lacks the partition")?;
        ensure!(answer.error_code == 0, "no offset: {answer:?}");
        Ok(u64::try_from(answer.offset)?)
    }

    /// Sends a produce request, checks the response and returns the base offset.
    pub(crate) fn produce(&mut self, frame: &[u8]) -> Result<i64> {
        self.send(frame)?;
        self.produced()
    }

    pub(crate) fn produce_response(&mut self) -> Result<ProduceResponse> {
        let response = Bytes::copy_from_slice(self.transport.receive()?);
        codec::decode::<ProduceRequest>(response, PRODUCE_VERSION, PRODUCE_ID)
    }

    /// Reads a produce response, checks every partition, and returns the last one's base offset.
    pub(crate) fn produced(&mut self) -> Result<i64> {
        let response = self.produce_response()?;
        let mut offset = None;
        for partition in response
            .responses
            .iter()
            .flat_map(|topic| &topic.partition_responses)
        {
            ensure!(partition.error_code == 0, "not stored: {partition:?}");
            offset = Some(partition.base_offset);
        }
        offset.context("the response lacks the partition")
    }

    /// Fetches partition 0 from `offset`.
    pub(crate) fn fetch(
        &mut self,
        topic: &str,
        offset: u64,
        most: i32,
        isolation: Isolation,
    ) -> Result<Fetched> {
        self.send_fetch(topic, &[(0, offset)], most, most, isolation)?;
        self.fetched()
    }

    /// Reads the response to a fetch of one partition.
    pub(crate) fn fetched(&mut self) -> Result<Fetched> {
        let mut all = fetched(self.transport.receive()?)?;
        all.pop().context("the response lacks the partition")
    }

    /// Fetches each partition from its offset.
    pub(crate) fn fetch_partitions(
        &mut self,
        topic: &str,
        offsets: &[(i32, u64)],
        partition_max_bytes: i32,
        max_bytes: i32,
        isolation: Isolation,
    ) -> Result<Vec<Fetched>> {
        self.send_fetch(topic, offsets, partition_max_bytes, max_bytes, isolation)?;
        fetched(self.transport.receive()?)
    }

    pub(crate) fn send_fetch(
        &mut self,
        topic: &str,
        offsets: &[(i32, u64)],
        partition_max_bytes: i32,
        max_bytes: i32,
        isolation: Isolation,
    ) -> Result<()> {
        let offsets = offsets
            .iter()
            .map(|&(index, offset)| (index, offset.cast_signed()));
        let request = request::fetch(topic, offsets, partition_max_bytes, isolation)
            .with_max_wait_ms(1_000)
            .with_max_bytes(max_bytes);
        self.correlation_id += 1;
        let frame = codec::encode(&request, FETCH_VERSION, self.correlation_id, CLIENT_ID)?;
        self.send(&frame)
    }
}

/// A summary of one partition of a fetch response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fetched {
    pub(crate) partition: i32,
    pub(crate) bytes: u64,
    /// Records for the application: markers and compacted offsets are not counted.
    pub(crate) records: u64,
    /// The last batch's end offset; `None` without batches.
    pub(crate) next_offset: Option<u64>,
}

/// Parses the batch headers of a version 4 fetch response for one topic.
fn fetched(mut answer: &[u8]) -> Result<Vec<Fetched>> {
    let from = &mut answer;
    let _correlation_id = from.try_get_i32()?;
    let _throttle_time_ms = from.try_get_i32()?;
    ensure!(from.try_get_i32()? == 1, "expected one topic");
    let name = usize::try_from(from.try_get_i16()?)?;
    *from = from.get(name..).context("no name")?;
    let partitions = from.try_get_i32()?;
    (0..partitions).map(|_| fetched_partition(from)).collect()
}

fn fetched_partition(from: &mut &[u8]) -> Result<Fetched> {
    let partition = from.try_get_i32()?;
    let code = from.try_get_i16()?;
    if let Some(error) = ResponseError::try_from_code(code) {
        return Err(error).context(format!("fetch failed with error {code}"));
    }
    let _high_watermark = from.try_get_i64()?;
    let _last_stable_offset = from.try_get_i64()?;
    let aborted = from.try_get_i32()?;
    ensure!(aborted <= 0, "unexpected aborted transactions");
    let length = usize::try_from(from.try_get_i32()?.max(0))?;
    let batches = batches(from.split_off(..length).context("no batches")?)?;
    Ok(Fetched {
        partition,
        bytes: length as u64,
        records: batches.iter().map(|batch| batch.data_records).sum(),
        next_offset: batches
            .last()
            .map(|batch| batch.base_offset + batch.records),
    })
}

/// A batch's position and header fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchAt {
    pub(crate) position: usize,
    pub(crate) base_offset: u64,
    /// The number of offsets that the batch spans.
    pub(crate) records: u64,
    /// The records that it still holds; 0 for a marker.
    data_records: u64,
}

/// The batches in a fetch response.
pub(crate) fn batches(bytes: &[u8]) -> Result<Vec<BatchAt>> {
    let mut batches = Vec::new();
    let mut position = 0;
    while let Some(mut header) = bytes
        .get(position..)
        .filter(|rest| rest.len() >= BATCH_HEADER_BYTES)
    {
        let base_offset = u64::try_from(header.try_get_i64()?)?;
        let length = usize::try_from(header.try_get_i32()?)?;
        // Kafka cuts off the last batch at the fetch limit.
        if header.len() < length {
            break;
        }
        header.advance(9);
        let is_marker = header.try_get_i16()? & CONTROL != 0;
        let records = u64::try_from(header.try_get_i32()?)? + 1;
        header.advance(30);
        let count = u64::try_from(header.try_get_i32()?)?;
        batches.push(BatchAt {
            position,
            base_offset,
            records,
            data_records: if is_marker { 0 } else { count },
        });
        position += 12 + length;
    }
    Ok(batches)
}

/// A produce request for one batch to partition 0, acknowledged by all replicas.
pub(crate) fn produce_frame(topic: &str, batch: Bytes) -> Result<BytesMut> {
    produce_frame_for(topic, &[0], batch)
}

/// A produce request with the same batch for each of `partitions`.
pub(crate) fn produce_frame_for(topic: &str, partitions: &[i32], batch: Bytes) -> Result<BytesMut> {
    let request = request::produce(topic, partitions, batch).with_timeout_ms(60_000);
    codec::encode(&request, PRODUCE_VERSION, PRODUCE_ID, CLIENT_ID)
}

#[cfg(test)]
mod tests {
    use super::{Fetched, batches, fetched};
    use bytes::{BufMut as _, Bytes, BytesMut};
    use kafka_protocol::messages::FetchResponse;
    use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
    use kafka_protocol::protocol::Encodable as _;

    #[test]
    fn the_next_offset_follows_the_last_batch() {
        let batches = [
            crate::batch::batch(&[b"a", b"b", b"c"]).unwrap(),
            crate::batch::batch(&[b"d", b"e"]).unwrap(),
        ];
        let mut records = BytesMut::new();
        for (base, batch) in [7_u64, 10].into_iter().zip(batches) {
            records.put_u64(base);
            records.put_slice(&batch[8..]);
        }
        let bytes = records.len() as u64;
        let partition = PartitionData::default().with_records(Some(records.freeze()));
        let empty = PartitionData::default().with_partition_index(3);
        let topic = FetchableTopicResponse::default().with_partitions(vec![partition, empty]);
        let response = FetchResponse::default().with_responses(vec![topic]);
        let mut answer = BytesMut::new();
        answer.put_i32(1);
        response.encode(&mut answer, super::FETCH_VERSION).unwrap();
        let next_offset = Some(12);
        assert_eq!(
            fetched(&answer).unwrap(),
            [
                Fetched {
                    partition: 0,
                    bytes,
                    records: 5,
                    next_offset
                },
                Fetched {
                    partition: 3,
                    bytes: 0,
                    records: 0,
                    next_offset: None
                }
            ]
        );
        let cut = Bytes::copy_from_slice(&answer[..40]);
        fetched(&cut).unwrap_err();
    }

    #[test]
    fn a_truncated_last_batch_is_ignored() {
        let batch = crate::batch::batch(&[b"a", b"b"]).unwrap();
        let two = [&batch[..], &batch[..]].concat();
        assert_eq!(batches(&two).unwrap().len(), 2);
        assert_eq!(batches(&two[..two.len() - 1]).unwrap().len(), 1);
    }

    #[test]
    fn gaps_and_markers_are_not_counted_as_records() {
        let mut thinned = crate::batch::batch(&[b"a", b"b"]).unwrap().to_vec();
        // The low bytes of the last offset delta and of the attributes.
        thinned[26] = 9;
        let mut marker = crate::batch::batch(&[b"c"]).unwrap().to_vec();
        marker[22] = 0x30;
        let parsed = batches(&[thinned, marker].concat()).unwrap();
        let counts: Vec<_> = parsed.iter().map(|b| (b.records, b.data_records)).collect();
        assert_eq!(counts, [(10, 2), (1, 0)]);
    }
}
