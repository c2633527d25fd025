//! Why a server refuses a handshake. A caller learns from it who listens at an address.

use prost::{Message, Oneof};
use sq_meta::BrokerId;

use super::lobby::{Intent, Newcomer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) kind: Kind,
    /// For the log.
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn other_member(address: &str, id: BrokerId, wanted: u32) -> Self {
        Self {
            kind: Kind::OtherMember(id, address.to_owned()),
            message: format!("{address} is broker {id}, not broker {wanted}"),
        }
    }

    pub(super) fn other_cluster(address: &str, id: &str, wanted: &str) -> Self {
        let wanted = wanted.escape_debug();
        Self {
            kind: Kind::OtherCluster(id.to_owned()),
            message: format!("{address} belongs to cluster {id}, not {wanted}"),
        }
    }

    pub(super) fn newcomer(address: &str, own: Newcomer) -> Self {
        Self {
            kind: Kind::Newcomer(own),
            message: format!("{address} is not in a cluster yet"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The server is this member, with this address, and the caller wanted another.
    OtherMember(BrokerId, String),
    /// The server belongs to the cluster with this id.
    OtherCluster(String),
    Newcomer(Newcomer),
    /// The server sent no kind, so it runs a version before 0.1.4.
    Older,
    Other,
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self {
            kind: Kind::Other,
            message,
        }
    }
}

#[derive(Message)]
struct Encoded {
    #[prost(oneof = "Occupant", tags = "1, 2, 3")]
    occupant: Option<Occupant>,
    #[prost(string, tag = "4")]
    address: String,
    #[prost(uint32, tag = "5")]
    intent: u32,
}

#[derive(Oneof)]
enum Occupant {
    #[prost(uint32, tag = "1")]
    Member(u32),
    #[prost(string, tag = "2")]
    Cluster(String),
    /// Its incarnation.
    #[prost(uint64, tag = "3")]
    Newcomer(u64),
}

impl Kind {
    /// Only [`Kind::Older`] is empty, because the others have a length prefix.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut encoded = Encoded::default();
        encoded.occupant = match self {
            Self::OtherMember(id, address) => {
                encoded.address.clone_from(address);
                Some(Occupant::Member(id.0))
            }
            Self::OtherCluster(id) => Some(Occupant::Cluster(id.clone())),
            Self::Newcomer(newcomer) => {
                encoded.intent = newcomer.intent as u32;
                Some(Occupant::Newcomer(newcomer.incarnation))
            }
            Self::Older => return Vec::new(),
            Self::Other => None,
        };
        encoded.encode_length_delimited_to_vec()
    }

    /// A kind of a newer broker is [`Kind::Other`]. Names are escaped for the log.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let encoded = Encoded::decode_length_delimited(bytes).unwrap_or_default();
        let mut intents = Intent::ALL.into_iter();
        let intent = intents.find(|intent| *intent as u32 == encoded.intent);
        match (encoded.occupant, intent) {
            (Some(Occupant::Member(id)), _) => {
                Self::member(id, &encoded.address.escape_debug().to_string())
            }
            (Some(Occupant::Cluster(id)), _) => Self::OtherCluster(id.escape_debug().to_string()),
            (Some(Occupant::Newcomer(incarnation)), Some(intent)) => Self::Newcomer(Newcomer {
                incarnation,
                intent,
            }),
            _ => Self::Other,
        }
    }

    /// Refuses a member without an id or an address.
    fn member(id: u32, address: &str) -> Self {
        match BrokerId(id) {
            super::UNASSIGNED => Self::Other,
            _ if address.is_empty() => Self::Other,
            id => Self::OtherMember(id, address.to_owned()),
        }
    }
}
