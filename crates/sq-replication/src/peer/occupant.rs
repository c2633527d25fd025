//! Asks who listens at an address. The inquiry is a handshake that names no broker, and the answer
//! is its refusal.

use sq_sim::Network;

use super::client::DialError;
use super::handshake::Reply;
use super::lobby::Newcomer;
use super::refusal::Kind;
use super::{Endpoint, PeerError, UNASSIGNED};

/// Who listens at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Occupant {
    /// Nobody: the connection was refused.
    Nobody,
    /// The host name does not resolve.
    Unresolved,
    /// This process.
    Myself,
    /// Another process with this broker's id.
    Twin,
    /// Another member, and whether it is connected to a twin of this process.
    Member { has_twin: bool },
    /// A member of the cluster with this id, which is not the asker's.
    Foreign(String),
    /// A broker that is not in a cluster yet.
    Newcomer(Newcomer),
}

impl Endpoint {
    /// Also learns where a member wants to be reached. Like any handshake, this shows that member's
    /// claim to the gate.
    pub(crate) async fn identify(
        &self,
        network: &dyn Network,
        address: &str,
    ) -> Result<Occupant, PeerError> {
        let Reply { refusal, claim } = match self.dial(network, address, UNASSIGNED, false).await {
            Ok((_, reply)) => reply,
            Err(DialError::Nobody(_)) => return Ok(Occupant::Nobody),
            Err(DialError::Unresolved(_)) => return Ok(Occupant::Unresolved),
            Err(DialError::Other(error)) => return Err(error),
        };
        let refusal = refusal.unwrap_or_else(|| String::new().into());
        let (id, address) = match refusal.kind {
            Kind::OtherMember(id, address) => (id, address),
            Kind::OtherCluster(id) => return Ok(Occupant::Foreign(id)),
            Kind::Newcomer(newcomer) => return Ok(Occupant::Newcomer(newcomer)),
            Kind::Other => return Err(PeerError::Refused(refusal.message)),
        };
        let own = self.local.gate.as_ref().map(|gate| gate.claim(id));
        let (own, claim) = (own.unwrap_or_default(), claim.unwrap_or_default());
        if id == self.local.id {
            let is_myself = claim.incarnation == own.incarnation;
            return Ok(if is_myself {
                Occupant::Myself
            } else {
                Occupant::Twin
            });
        }
        // A copy that is about to be refused must not take the member's address.
        if self.local.connect(id, Some(claim)).is_ok() {
            self.set_address(id, &address);
        }
        let has_twin = claim.connected.is_some() && claim.connected != own.incarnation;
        Ok(Occupant::Member { has_twin })
    }
}
