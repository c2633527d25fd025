//! `ClusterAdmin`: sq's own API behind `sq cluster`, `sq topic segments` and `--join`.
//!
//! Both bodies are JSON with a 4-byte length. A response is `{"Ok": …}` or `{"Err": "message"}`.

use bytes::Bytes;
use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Message, Request, VersionRange,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The API key.
pub const KEY: i16 = 29554;

#[derive(Debug, Serialize, Deserialize)]
pub enum AdminCommand {
    /// Returns [`ClusterStatus`].
    Status,
    /// Returns the broker's peer address.
    PeerAddress,
    /// Returns [`TopicSegments`].
    Segments {
        topic: String,
        partition: Option<u32>,
    },
    Drain {
        broker: u32,
        cancel: bool,
    },
    Decommission {
        broker: u32,
        force: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub standalone: bool,
    /// The broker that answered.
    pub reported_by: u32,
    pub controller: Option<u32>,
    pub term: Option<u64>,
    /// An older broker omits it, and its cluster is at level 0.
    #[serde(default)]
    pub feature_level: u32,
    /// Segments without a live replica. Unknown without a controller, and to an older broker.
    pub unavailable_segments: Option<usize>,
    /// Those whose brokers were all decommissioned.
    pub lost_segments: Option<usize>,
    /// Partitions of the transaction state log without a live leader. Unknown like those above.
    pub offline_transaction_partitions: Option<usize>,
    pub brokers: Vec<BrokerStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BrokerStatus {
    pub id: u32,
    pub address: Option<String>,
    pub peer_address: Option<String>,
    pub rack: Option<String>,
    /// `joining`, `active`, `draining` or `stopping`.
    pub state: String,
    /// Whether it reports that it cannot write or apply metadata.
    #[serde(default)]
    pub stalled: bool,
    /// This and the next two are unknown without a controller.
    pub alive: Option<bool>,
    pub voter: Option<bool>,
    pub metadata_lag: Option<u64>,
    pub leaders: u64,
    pub segments: u64,
    /// The highest feature level that it supports, if known.
    pub feature_level: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopicSegments {
    pub topic: String,
    pub partitions: Vec<PartitionSegments>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PartitionSegments {
    pub partition: u32,
    pub leader: Option<u32>,
    pub epoch: u32,
    pub log_start_offset: u64,
    pub segments: Vec<SegmentStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SegmentStatus {
    pub id: String,
    /// `archived`, `sealed`, `active` or `prepared`.
    pub state: String,
    pub base_offset: Option<u64>,
    /// Exclusive.
    pub end_offset: Option<u64>,
    pub epoch: u32,
    pub replicas: Vec<u32>,
}

/// A JSON body that follows a header of version `HEADER`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JsonBody<const HEADER: i16>(pub(crate) Bytes);

/// A `ClusterAdmin` request.
pub type ClusterAdminRequest = JsonBody<1>;
/// A `ClusterAdmin` response.
pub type ClusterAdminResponse = JsonBody<0>;

impl<const HEADER: i16> JsonBody<HEADER> {
    #[doc(hidden)]
    pub fn json(&self) -> &[u8] {
        &self.0
    }

    #[doc(hidden)]
    pub fn of(value: &impl Serialize) -> Self {
        // Serializing plain structs cannot fail.
        Self(serde_json::to_vec(value).unwrap_or_default().into())
    }
}

impl ClusterAdminResponse {
    #[doc(hidden)]
    pub fn result<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        serde_json::from_slice::<Result<T, String>>(&self.0)?.map_err(anyhow::Error::msg)
    }
}

impl<const HEADER: i16> Encodable for JsonBody<HEADER> {
    fn encode<B: ByteBufMut>(&self, buf: &mut B, _: i16) -> anyhow::Result<()> {
        buf.put_i32(self.0.len().try_into()?);
        buf.put_slice(&self.0);
        Ok(())
    }

    fn compute_size(&self, _: i16) -> anyhow::Result<usize> {
        Ok(4 + self.0.len())
    }
}

impl<const HEADER: i16> Decodable for JsonBody<HEADER> {
    fn decode<B: ByteBuf>(buf: &mut B, _: i16) -> anyhow::Result<Self> {
        let len = usize::try_from(buf.try_get_i32()?)?;
        Ok(Self(buf.try_get_bytes(len)?))
    }
}

impl<const HEADER: i16> Message for JsonBody<HEADER> {
    const VERSIONS: VersionRange = VersionRange { min: 0, max: 0 };
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}

impl<const HEADER: i16> HeaderVersion for JsonBody<HEADER> {
    fn header_version(_: i16) -> i16 {
        HEADER
    }
}

impl Request for ClusterAdminRequest {
    const KEY: i16 = KEY;
    type Response = ClusterAdminResponse;
}
