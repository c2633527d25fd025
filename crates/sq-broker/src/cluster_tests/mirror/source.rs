//! A scripted source cluster of one broker, which can serve what sq itself never would.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use kafka_protocol::messages::fetch_response::{
    AbortedTransaction, FetchableTopicResponse, PartitionData,
};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use kafka_protocol::messages::{self as kafka, ApiKey, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable};
use parking_lot::Mutex;
use sq_protocol::batch::{BatchHeader, assign};
use sq_protocol::read_frame;
use sq_sim::{Clock, Network, Stream, SystemClock};
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

use crate::handlers::text;

pub(super) const ADDRESS: &str = "127.0.0.1:9000";
const APIS: [(ApiKey, i16); 7] = [
    (ApiKey::ApiVersions, 0),
    (ApiKey::Metadata, 12),
    (ApiKey::Fetch, 13),
    (ApiKey::ListOffsets, 7),
    (ApiKey::DescribeConfigs, 4),
    (ApiKey::ListGroups, 4),
    (ApiKey::OffsetFetch, 7),
];

#[derive(Clone, Default)]
pub(super) struct Log {
    pub(super) start: i64,
    pub(super) end: i64,
    /// The first offset of an open transaction.
    pub(super) open: Option<i64>,
    /// The offsets of the aborted batches, which sq knows even without their markers.
    pub(super) aborted: Vec<i64>,
    pub(super) batches: Vec<Bytes>,
}

impl Log {
    pub(super) fn push(&mut self, batch: &Bytes) {
        let placed = Bytes::from(assign(batch, self.end, 5).concat());
        self.end = BatchHeader::parse(&placed).unwrap().last_offset() + 1;
        self.batches.push(placed);
    }

    fn read(&self, offset: i64, max_bytes: i32, is_committed: bool) -> PartitionData {
        let is_later = |batch: &&Bytes| BatchHeader::parse(batch).unwrap().last_offset() >= offset;
        let mut later: Vec<_> = self.batches.iter().filter(is_later).cloned().collect();
        let header = |batch: &Bytes| BatchHeader::parse(batch).unwrap();
        let mut aborted = Vec::new();
        if is_committed {
            later.retain(|batch| header(batch).base_offset < self.open.unwrap_or(self.end));
            let mut headers = later.iter().map(header).enumerate();
            if let Some((index, first)) =
                headers.find(|(_, h)| self.aborted.contains(&h.base_offset))
            {
                // Without a marker, a consumer would skip the producer's later batches too.
                later.truncate(index + 1);
                let listed = AbortedTransaction::default().with_first_offset(first.base_offset);
                aborted.push(listed.with_producer_id(first.producer_id.into()));
            }
        }
        let mut records = Bytes::from(later.concat());
        let first_bytes = later.first().map_or(0, Bytes::len);
        records.truncate(first_bytes.max(max_bytes.try_into().unwrap()));
        let is_in_range = (self.start..=self.end).contains(&offset);
        PartitionData::default()
            .with_error_code((!is_in_range).into())
            .with_aborted_transactions(Some(aborted))
            .with_log_start_offset(self.start)
            .with_high_watermark(self.end)
            .with_last_stable_offset(self.open.unwrap_or(self.end))
            .with_records(is_in_range.then_some(records))
    }
}

#[derive(Clone, Default)]
pub(super) struct Topic {
    pub(super) id: u128,
    pub(super) logs: Vec<Log>,
    pub(super) settings: Vec<(&'static str, &'static str)>,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub(super) struct Script {
    pub(super) cluster_id: &'static str,
    pub(super) topics: BTreeMap<&'static str, Topic>,
    /// Each group's offset in partition 0 of `t`.
    pub(super) groups: BTreeMap<&'static str, i64>,
    /// The topics and groups that the mirror's user may not describe.
    pub(super) hidden: Vec<&'static str>,
    /// A fetch for an earlier leader epoch is refused.
    pub(super) epoch: i32,
    /// Otherwise it passes for Apache Kafka.
    pub(super) is_sq: bool,
    pub(super) is_down: bool,
    /// The group coordinator is loading.
    pub(super) is_loading: bool,
    /// Fetches are refused for the quota.
    pub(super) is_throttling: bool,
}

impl Script {
    pub(super) fn log(&mut self, partition: usize) -> &mut Log {
        &mut self.topics.get_mut("t").unwrap().logs[partition]
    }

    fn visible<'a>(
        &self,
        names: impl Iterator<Item = &'a &'static str>,
    ) -> impl Iterator<Item = &'static str> {
        names.copied().filter(|name| !self.hidden.contains(name))
    }

    fn committed(&self, group: &str) -> kafka::OffsetFetchResponse {
        let response = kafka::OffsetFetchResponse::default();
        if self.hidden.contains(&group) {
            return response.with_error_code(30);
        }
        let topics = self.groups.get(group).map(|offset| {
            let partition = OffsetFetchResponsePartition::default()
                .with_committed_offset(*offset)
                .with_committed_leader_epoch(5);
            let topic = OffsetFetchResponseTopic::default().with_name(text("t").into());
            topic.with_partitions(vec![partition])
        });
        response.with_topics(topics.into_iter().collect())
    }

    fn metadata(&self, request: &kafka::MetadataRequest) -> kafka::MetadataResponse {
        let asked = request.topics.as_ref().map(|topics| {
            let names = topics.iter().map(|t| t.name.as_ref().unwrap().as_str());
            names.collect::<Vec<_>>()
        });
        let names = asked.unwrap_or_else(|| self.visible(self.topics.keys()).collect());
        let topics = names.into_iter().map(|name| {
            let described = MetadataResponseTopic::default().with_name(Some(text(name).into()));
            if self.hidden.contains(&name) {
                return described.with_error_code(29);
            }
            let Some(topic) = self.topics.get(name) else {
                return described.with_error_code(3);
            };
            let partitions = (0..).take(topic.logs.len()).map(|index| {
                MetadataResponsePartition::default()
                    .with_partition_index(index)
                    .with_leader_epoch(self.epoch)
            });
            described
                .with_topic_id(Uuid::from_u128(topic.id))
                .with_partitions(partitions.collect())
        });
        let broker = MetadataResponseBroker::default().with_host(text("127.0.0.1"));
        kafka::MetadataResponse::default()
            .with_cluster_id(Some(text(self.cluster_id)))
            .with_brokers(vec![broker.with_port(9000)])
            .with_topics(topics.collect())
    }

    fn fetch(&self, request: &kafka::FetchRequest) -> kafka::FetchResponse {
        let topics = request.topics.iter().map(|asked| {
            let topic = self
                .topics
                .values()
                .find(|t| t.id == asked.topic_id.as_u128());
            let partitions = asked.partitions.iter().map(|p| {
                let log = topic.and_then(|t| t.logs.get(usize::try_from(p.partition).unwrap()));
                match log {
                    None => PartitionData::default().with_error_code(100),
                    Some(_) if p.current_leader_epoch != self.epoch => {
                        PartitionData::default().with_error_code(74)
                    }
                    Some(log) => log.read(
                        p.fetch_offset,
                        p.partition_max_bytes,
                        request.isolation_level == 1,
                    ),
                }
                .with_partition_index(p.partition)
            });
            FetchableTopicResponse::default()
                .with_topic_id(asked.topic_id)
                .with_partitions(partitions.collect())
        });
        kafka::FetchResponse::default().with_responses(topics.collect())
    }

    fn offsets(&self, request: &kafka::ListOffsetsRequest) -> kafka::ListOffsetsResponse {
        let topics = request.topics.iter().map(|asked| {
            let partitions = asked.partitions.iter().map(|p| {
                let index = usize::try_from(p.partition_index).unwrap();
                let log = &self.topics[asked.name.as_str()].logs[index];
                ListOffsetsPartitionResponse::default()
                    .with_partition_index(p.partition_index)
                    .with_offset(if p.timestamp == -2 {
                        log.start
                    } else {
                        log.end
                    })
            });
            ListOffsetsTopicResponse::default()
                .with_name(asked.name.clone())
                .with_partitions(partitions.collect())
        });
        kafka::ListOffsetsResponse::default().with_topics(topics.collect())
    }

    fn settings(&self, request: &kafka::DescribeConfigsRequest) -> kafka::DescribeConfigsResponse {
        let results = request.resources.iter().map(|asked| {
            let settings = self.topics[asked.resource_name.as_str()].settings.iter();
            let settings = settings.map(|(name, value)| {
                DescribeConfigsResourceResult::default()
                    .with_name(text(name))
                    .with_value(Some(text(value)))
            });
            DescribeConfigsResult::default()
                .with_resource_name(asked.resource_name.clone())
                .with_configs(settings.collect())
        });
        kafka::DescribeConfigsResponse::default().with_results(results.collect())
    }

    /// Returns false for a fetch that has nothing to report.
    fn answer(&self, key: ApiKey, version: i16, mut body: Bytes, out: &mut BytesMut) -> bool {
        macro_rules! request {
            () => {
                &Decodable::decode(&mut body, version).unwrap()
            };
        }
        match key {
            ApiKey::ApiVersions => {
                let api = |(key, max): (ApiKey, i16)| {
                    let api = ApiVersion::default().with_api_key(key as i16);
                    api.with_max_version(max)
                };
                let response = kafka::ApiVersionsResponse::default();
                let tokens = (!self.is_sq).then_some((ApiKey::CreateDelegationToken, 3));
                let apis = APIS.into_iter().chain(tokens).map(api);
                response.with_api_keys(apis.collect()).encode(out, version)
            }
            ApiKey::Metadata => self.metadata(request!()).encode(out, version),
            ApiKey::ListOffsets => self.offsets(request!()).encode(out, version),
            ApiKey::DescribeConfigs => self.settings(request!()).encode(out, version),
            ApiKey::Fetch if self.is_throttling => {
                (kafka::FetchResponse::default().with_throttle_time_ms(500)).encode(out, version)
            }
            ApiKey::Fetch => {
                let response = self.fetch(request!());
                response.encode(out, version).unwrap();
                let mut all = response.responses.iter().flat_map(|t| &t.partitions);
                return all.any(|p| p.error_code != 0 || p.records != Some(Bytes::new()));
            }
            ApiKey::ListGroups if self.is_loading => {
                (kafka::ListGroupsResponse::default().with_error_code(14)).encode(out, version)
            }
            ApiKey::ListGroups => {
                let listed = |id| ListedGroup::default().with_group_id(text(id).into());
                let groups = self.visible(self.groups.keys()).map(listed).collect();
                (kafka::ListGroupsResponse::default().with_groups(groups)).encode(out, version)
            }
            _ => {
                let request: &kafka::OffsetFetchRequest = request!();
                self.committed(&request.group_id).encode(out, version)
            }
        }
        .unwrap();
        true
    }
}

pub(super) async fn start(network: &dyn Network, script: Script) -> Arc<Mutex<Script>> {
    let (mut listener, script) = (
        network.listen(ADDRESS).await.unwrap(),
        Arc::new(script.into()),
    );
    let shared = Arc::clone(&script);
    sq_sim::task::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            sq_sim::task::spawn(serve(stream, Arc::clone(&shared)));
        }
    });
    script
}

async fn serve(mut stream: Box<dyn Stream>, script: Arc<Mutex<Script>>) -> Option<()> {
    let mut buffer = BytesMut::new();
    loop {
        let mut body = read_frame(&mut stream, &mut buffer, 1 << 20).await.ok()??;
        let (key, version) = (body.slice(..2).get_i16(), body.slice(2..4).get_i16());
        let key = ApiKey::try_from(key).unwrap();
        let header = RequestHeader::decode(&mut body, key.request_header_version(version)).unwrap();
        let header = ResponseHeader::default().with_correlation_id(header.correlation_id);
        let mut out = BytesMut::new();
        for _ in 0..2 {
            out.clear();
            (header.encode(&mut out, key.response_header_version(version))).unwrap();
            if script.lock().answer(key, version, body.clone(), &mut out) {
                break;
            }
            SystemClock.sleep(Duration::from_millis(250)).await;
        }
        (!script.lock().is_down).then_some(())?;
        stream.write_u32(out.len().try_into().unwrap()).await.ok()?;
        stream.write_all(&out).await.ok()?;
    }
}
