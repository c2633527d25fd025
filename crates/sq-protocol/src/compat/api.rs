//! The core APIs of release 0.1.0. The others of that release are in [`extended`](super::extended).

use std::ops::RangeInclusive;

use super::request::RequestBody;
use super::response::ResponseBody;
use crate::newest;
use crate::table::{AnyRequest, AnyResponse, ApiId};

/// A core API. The discriminant is its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(i16)]
pub enum Api {
    /// Appends record batches.
    Produce = 0,
    /// Reads record batches.
    Fetch = 1,
    /// Looks up offsets: first, last, by timestamp.
    ListOffsets = 2,
    /// Brokers, topics, partitions and their leaders.
    Metadata = 3,
    /// Finds the coordinator of a group or transaction.
    FindCoordinator = 10,
    /// Lists the supported APIs and versions.
    ApiVersions = 18,
    /// Creates topics.
    CreateTopics = 19,
    /// Deletes topics.
    DeleteTopics = 20,
    /// Deletes the records below an offset.
    DeleteRecords = 21,
    /// Allocates producer ids.
    InitProducerId = 22,
    /// Looks up where a leader epoch ends.
    OffsetForLeaderEpoch = 23,
    /// Settings of topics and brokers.
    DescribeConfigs = 32,
    /// The cluster's id and brokers.
    DescribeCluster = 60,
    /// A partition's recent rolls. Specific to sq: see [`rolls`](crate::rolls).
    DescribeRolls = i16::from_be_bytes(*b"sq"),
}

impl Api {
    /// Every API, in the order of their keys.
    pub const ALL: [Self; 14] = [
        Self::Produce,
        Self::Fetch,
        Self::ListOffsets,
        Self::Metadata,
        Self::FindCoordinator,
        Self::ApiVersions,
        Self::CreateTopics,
        Self::DeleteTopics,
        Self::DeleteRecords,
        Self::InitProducerId,
        Self::OffsetForLeaderEpoch,
        Self::DescribeConfigs,
        Self::DescribeCluster,
        Self::DescribeRolls,
    ];

    /// The core API with this key.
    pub fn from_key(key: i16) -> Option<Self> {
        Self::ALL.into_iter().find(|api| api.key() == key)
    }

    /// Whether Kafka defines the API. Others are not advertised.
    pub const fn is_kafkas(self) -> bool {
        self.id().is_advertised()
    }

    /// The key on the wire.
    pub const fn key(self) -> i16 {
        self as i16
    }

    /// The versions that [`decode`](super::request::decode) accepts. The broker also takes older and newer
    /// versions of some APIs.
    pub const fn served(self) -> RangeInclusive<i16> {
        super::released_versions(self.id())
    }

    /// The versions that [`api_versions`](super::response::api_versions) lists.
    ///
    /// These are the supported versions plus Produce 0 to 2, which are answered `UNSUPPORTED_VERSION`:
    /// librdkafka sends everything uncompressed to a broker whose lowest Produce is above 0, and
    /// Apache Kafka advertises 0 for the same reason (KIP-896).
    pub const fn advertised(self) -> RangeInclusive<i16> {
        match self {
            Self::Produce => 0..=*self.served().end(),
            _ => self.served(),
        }
    }

    /// The first version with compact lengths and tagged fields, in header and body (KIP-482).
    pub const fn flexible_from(self) -> i16 {
        self.id().flexible_from()
    }

    /// Whether a request's header ends in tagged fields (request header version 2).
    pub const fn flexible_request_header(self, version: i16) -> bool {
        self.id().is_flexible(version)
    }

    /// Whether a response's header ends in tagged fields (response header version 1).
    ///
    /// Never for `ApiVersions`, whose response a client must be able to read before it knows which
    /// version the broker answered in (KIP-511).
    pub const fn flexible_response_header(self, version: i16) -> bool {
        self.id().has_flexible_response_header(version)
    }
}

macro_rules! conversions {
    ($($name:ident)*) => {
        impl Api {
            pub(super) const fn id(self) -> ApiId {
                match self { $(Self::$name => ApiId::$name,)* }
            }
        }

        impl RequestBody {
            pub(super) fn from_table(request: AnyRequest) -> Option<Self> {
                match request { $(AnyRequest::$name(body) => Some(Self::$name(body.into())),)* _ => None }
            }

            #[doc(hidden)]
            pub fn into_table(self) -> AnyRequest {
                match self { $(Self::$name(body) => AnyRequest::$name(body.into()),)* }
            }
        }

        impl ResponseBody {
            /// The API this answers.
            pub fn api(&self) -> Api {
                match self { $(Self::$name(_) => Api::$name,)* }
            }

            #[doc(hidden)]
            pub fn from_table(response: AnyResponse) -> Option<Self> {
                match response { $(AnyResponse::$name(body) => Some(Self::$name(body.into())),)* _ => None }
            }

            pub(super) fn into_table(self) -> AnyResponse {
                match self { $(Self::$name(body) => AnyResponse::$name(body.into()),)* }
            }
        }
    };
}

conversions! {
    Produce Fetch ListOffsets Metadata FindCoordinator ApiVersions CreateTopics DeleteTopics DeleteRecords
    InitProducerId OffsetForLeaderEpoch DescribeConfigs DescribeCluster DescribeRolls
}

impl From<newest::ApiVersionsRequest> for kafka_protocol::messages::ApiVersionsRequest {
    fn from(request: newest::ApiVersionsRequest) -> Self {
        request.body
    }
}

impl std::fmt::Display for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::Api;
    use kafka_protocol::messages::ApiKey;

    #[test]
    fn keys_match_the_table() {
        for api in Api::ALL {
            assert_eq!(api.key(), api.id().key(), "{api}");
            assert_eq!(Api::from_key(api.key()), Some(api));
        }
        assert!(Api::ALL.is_sorted());
    }

    #[test]
    fn the_describe_rolls_key_is_outside_kafkas_range() {
        assert!(ApiKey::try_from(Api::DescribeRolls.key()).is_err());
        let highest = ApiKey::iter().map(|key| key as i16).max();
        assert!(highest.unwrap() < Api::DescribeRolls.key() / 2);
    }

    #[test]
    fn versions_used_by_common_clients_are_served() {
        for (api, versions) in [
            (Api::Produce, [3, 11]),
            (Api::Fetch, [4, 17]),
            (Api::Metadata, [4, 12]),
            (Api::ListOffsets, [1, 10]),
            (Api::ApiVersions, [0, 4]),
            (Api::InitProducerId, [0, 5]),
            // The version that librdkafka uses, and the oldest that the Java consumer does.
            (Api::OffsetForLeaderEpoch, [2, 3]),
        ] {
            assert!(versions.iter().all(|v| api.served().contains(v)), "{api}");
        }
        // librdkafka enables lz4 only if FindCoordinator 0 is advertised.
        assert!(Api::FindCoordinator.advertised().contains(&0));
    }

    #[test]
    fn produce_is_advertised_from_0_so_that_librdkafka_compresses() {
        // librdkafka silently disables compression unless Produce version 0 is advertised.
        assert_eq!(*Api::Produce.advertised().start(), 0);
        assert_eq!(*Api::Produce.served().start(), 3);
        for api in Api::ALL.into_iter().filter(|api| *api != Api::Produce) {
            assert_eq!(api.advertised(), api.served());
        }
    }
}
