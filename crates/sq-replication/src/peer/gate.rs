//! Lets the control plane refuse a connection between two authenticated members.

use std::fmt::Debug;

use prost::Message;
use sq_meta::BrokerId;

use super::Processes;

/// What one side of a handshake knows about the other.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Claim {
    /// The broker that makes the claim.
    #[prost(uint32, tag = "1")]
    pub(crate) from: u32,
    /// How many quorum recoveries it knows of.
    #[prost(uint32, tag = "2")]
    pub(crate) recoveries: u32,
    /// The broker whose metadata the last one kept.
    #[prost(uint32, tag = "3")]
    pub(crate) recovered_from: u32,
    /// How many progress marks the receiver has committed since.
    #[prost(uint64, tag = "4")]
    pub(crate) marks: u64,
    /// Whether that recovery gave the receiver up.
    #[prost(bool, tag = "5")]
    pub(crate) is_lost: bool,
    /// The incarnation that makes the claim.
    #[prost(fixed64, optional, tag = "6")]
    pub(crate) incarnation: Option<u64>,
    /// The incarnation of the receiver's broker id that it has connections with.
    #[prost(fixed64, optional, tag = "7")]
    pub(crate) connected: Option<u64>,
    /// An incarnation of that id whose successor has registered.
    #[prost(fixed64, optional, tag = "8")]
    pub(crate) replaced: Option<u64>,
    /// Whether it has completed its start. Versions up to 0.1.4 do not say.
    #[prost(bool, optional, tag = "9")]
    pub(crate) is_started: Option<bool>,
}

impl Claim {
    /// The claim of a broker that sent none.
    pub(crate) fn empty(from: BrokerId) -> Self {
        Self {
            from: from.0,
            ..Self::default()
        }
    }
}

/// Makes this broker's claims and judges those of its peers.
pub(crate) trait Gate: Debug + Send + Sync {
    fn claim(&self, about: BrokerId) -> Claim;

    /// Returns the reason if this broker must not exchange requests with the claim's sender.
    fn admit(&self, claim: Claim) -> Result<(), String>;

    fn processes(&self) -> &Processes;
}
