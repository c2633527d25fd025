//! A producer that writes the same batch to every partition of its own topic.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{BrokerId, DeleteTopicsRequest};
use sq_sim::{Clock as _, SystemClock};

use super::{RECORD_BYTES, REQUEST_RECORDS};
use crate::batch::{keyed_batch, value};
use crate::cluster::brokers::retry;
use crate::stats::Latencies;
use crate::wire::{Connection, produce_frame_for, topic_name};

const RETENTION: Duration = Duration::from_hours(24);

/// The topic and the requests of a [`Producer`].
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) partitions: u32,
    pub(crate) replicas: i16,
    pub(crate) batch_records: u32,
    pub(crate) segment_bytes: u64,
    pub(crate) is_cached: bool,
}

impl Load {
    /// One record per request, to one partition.
    pub(crate) const SINGLE: Self = Self {
        partitions: 1,
        replicas: 1,
        batch_records: 1,
        segment_bytes: 1 << 30,
        is_cached: false,
    };

    /// [`REQUEST_RECORDS`] spread evenly, and at least one per partition.
    pub(crate) fn wide(partitions: u32) -> Self {
        Self {
            partitions,
            batch_records: REQUEST_RECORDS.div_ceil(partitions),
            ..Self::SINGLE
        }
    }
}

/// Deletes its topic when dropped.
pub(crate) struct Producer {
    pub(crate) topic: String,
    admin: Connection,
    pub(crate) batch: Bytes,
    pub(crate) load: Load,
    /// A connection and a request for each leader.
    leaders: Vec<(Connection, BytesMut)>,
}

pub(crate) fn resolve(address: &str) -> Result<SocketAddr> {
    let first = address.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    first.with_context(|| format!("{address} has no address"))
}

impl Producer {
    /// Creates a topic and returns once every partition has acknowledged a write.
    pub(crate) fn start(address: SocketAddr, load: Load) -> Result<Self> {
        let topic = format!("sq-bench-{}-{}", load.partitions, SystemClock.wall_ms());
        Self::start_as(topic, address, load)
    }

    /// Like [`Self::start`], with the name of the topic. It fails if that topic exists.
    pub(crate) fn start_as(topic: String, address: SocketAddr, load: Load) -> Result<Self> {
        let mut settings = vec![
            // Jobs read back from offset 0, and a topic that is left behind should not keep its records forever.
            ("retention.ms", RETENTION.as_millis().to_string()),
            ("min.insync.replicas", (load.replicas / 2 + 1).to_string()),
            ("segment.bytes", load.segment_bytes.to_string()),
        ];
        settings.extend(load.is_cached.then(|| ("write.caching", "true".to_owned())));
        let mut admin = Connection::open(address)?;
        admin.create_replicated_topic(
            &topic,
            load.partitions.try_into()?,
            load.replicas,
            &settings,
        )?;
        let value = Bytes::from(value(RECORD_BYTES));
        let records = (0..load.batch_records).map(|_| (None, value.clone()));
        // After an old timestamp, another client's first record would make Kafka roll the segment.
        let batch = keyed_batch(records, SystemClock.wall_ms().try_into()?)?;
        let mut producer = Self {
            topic,
            admin,
            batch,
            load,
            leaders: Vec::new(),
        };
        retry(|| {
            producer.connect()?;
            producer.send()
        })?;
        Ok(producer)
    }

    /// Looks up the leaders and connects to them.
    pub(crate) fn connect(&mut self) -> Result<()> {
        let leaders = self.find_leaders()?;
        self.leaders.clear();
        for (address, partitions) in leaders {
            let frame = produce_frame_for(&self.topic, &partitions, self.batch.clone())?;
            self.leaders.push((Connection::open(address)?, frame));
        }
        Ok(())
    }

    /// Each leader's address and partitions.
    pub(crate) fn find_leaders(&mut self) -> Result<Vec<(SocketAddr, Vec<i32>)>> {
        let metadata = self.admin.metadata(&[&self.topic])?;
        let mut by_leader = BTreeMap::<BrokerId, Vec<_>>::new();
        for partition in metadata.topics.iter().flat_map(|topic| &topic.partitions) {
            let led = by_leader.entry(partition.leader_id).or_default();
            led.push(partition.partition_index);
        }
        let known = by_leader.values().flatten().count();
        ensure!(
            known == self.load.partitions as usize,
            "only {known} partitions exist"
        );
        let locate = |(id, partitions): (BrokerId, _)| {
            let leader = metadata.brokers.iter().find(|broker| broker.node_id == id);
            let leader = leader.context("a partition has no leader")?;
            Ok((
                resolve(&format!("{}:{}", leader.host, leader.port))?,
                partitions,
            ))
        };
        by_leader.into_iter().map(locate).collect()
    }

    /// The connection to the leader of a topic with one partition, and that topic.
    pub(crate) fn leader(&mut self) -> Result<(&mut Connection, &str)> {
        let (connection, _) = self.leaders.first_mut().context("not connected")?;
        Ok((connection, &self.topic))
    }

    /// Sends a request to each leader and waits for all. Returns one of the base offsets.
    pub(crate) fn send(&mut self) -> Result<i64> {
        for (connection, frame) in &mut self.leaders {
            connection.send(frame)?;
        }
        let mut leaders = self.leaders.iter_mut();
        leaders.try_fold(0, |_, (connection, _)| connection.produced())
    }

    /// Sends in a closed loop.
    pub(crate) fn send_for(&mut self, duration: Duration) -> Result<Latencies> {
        let mut latencies = Latencies::new()?;
        latencies.record_for(duration, || self.send().map(drop))?;
        Ok(latencies)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // The job may have killed the broker.
        let _ = delete_topic(&mut self.admin, &self.topic);
    }
}

/// Succeeds if the topic does not exist.
pub(crate) fn delete_topic(admin: &mut Connection, topic: &str) -> Result<()> {
    let request = DeleteTopicsRequest::default()
        .with_topic_names(vec![topic_name(topic)])
        .with_timeout_ms(60_000);
    let response = admin.call(&request, 3)?;
    let code = response.responses.first().context("no answer")?.error_code;
    match ResponseError::try_from_code(code) {
        None | Some(ResponseError::UnknownTopicOrPartition) => Ok(()),
        Some(error) => Err(error.into()),
    }
}
