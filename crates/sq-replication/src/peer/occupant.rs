//! Asks who listens at an address. The inquiry is a handshake that names no broker, and the answer
//! is its refusal.

use sq_sim::Network;

use super::client::DialError;
use super::handshake::Reply;
use super::lobby::Newcomer;
use super::refusal::Kind;
use super::{Claim, Endpoint, PeerError, UNASSIGNED};

/// Addresses, and who listens at each.
pub(crate) type Found = Vec<(String, Result<Occupant, PeerError>)>;

/// The address of a broker that cannot share a cluster with this one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the broker at {} runs a version before 0.1.4, which cannot share a cluster with this version. Either upgrade \
     every broker to 0.1.4 first, one at a time, or stop all brokers once and start them with this version",
    .0.escape_debug()
)]
pub struct OlderBroker(pub(crate) String);

impl OlderBroker {
    /// Fails with the first one among the answers of some addresses.
    pub(crate) fn check(found: &Found) -> Result<(), Self> {
        let older = found
            .iter()
            .find(|(_, found)| *found == Ok(Occupant::Older));
        older.map_or(Ok(()), |(address, _)| Err(Self(address.clone())))
    }
}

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
    /// Another member, whether it is connected to a twin of this process, and [`Claim::is_started`].
    Member {
        has_twin: bool,
        is_started: Option<bool>,
    },
    /// A broker of a version before 0.1.4.
    Older,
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
            Kind::Older => return Ok(Occupant::Older),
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
        Ok(Occupant::Member {
            has_twin,
            is_started: claim.is_started,
        })
    }

    /// Fails if the member that made `claim` runs a version before 0.1.4. Those differ from 0.1.4 only in
    /// their refusals, so it takes an inquiry. One that gets no answer proves nothing.
    pub(super) async fn refuse_older(
        &self,
        address: &str,
        claim: Option<Claim>,
    ) -> Result<(), PeerError> {
        if self.local.gate.is_none() || claim.is_some_and(|claim| claim.is_started.is_some()) {
            return Ok(());
        }
        let inquiry = Box::pin(self.dial(&*self.local.network, address, UNASSIGNED, false));
        match inquiry.await.ok().and_then(|(_, reply)| reply.refusal) {
            Some(refusal) if refusal.kind == Kind::Older => Err(PeerError::Refused(
                OlderBroker(address.to_owned()).to_string(),
            )),
            _ => Ok(()),
        }
    }
}
