//! Finds the quota that applies to a client, and who shares it.

use std::net::IpAddr;

use sq_config::QuotaKind;
use sq_meta::{EntityName, Overrides, Scope};
use sq_util::quote::quote;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Named,
    Default,
    Absent,
}

/// The entities of a user and a client id, in Kafka's order of precedence.
const PRECEDENCE: [(Part, Part); 8] = {
    use Part::{Absent, Default, Named};
    [
        (Named, Named),
        (Named, Default),
        (Named, Absent),
        (Default, Named),
        (Default, Default),
        (Default, Absent),
        (Absent, Named),
        (Absent, Default),
    ]
};

impl Part {
    fn of(self, name: &str) -> Option<EntityName> {
        match self {
            Self::Named => Some(EntityName::Named(name.to_owned())),
            Self::Default => Some(EntityName::Default),
            Self::Absent => None,
        }
    }

    /// A default gives each name a balance of its own. Clients choose their ids, so those are cut short.
    fn key(self, name: &str) -> (Self, Option<String>) {
        (self, (self != Self::Absent).then(|| quote(name)))
    }
}

/// Names a balance. A new rate makes a new one, without the old debt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BucketKey {
    kind: QuotaKind,
    rate_bits: u64,
    user: (Part, Option<String>),
    /// Or the address.
    client_id: (Part, Option<String>),
}

impl BucketKey {
    /// `None` if the client has no such quota.
    pub(super) fn of_client(
        overrides: &Overrides,
        kind: QuotaKind,
        (user, client_id): (&str, &str),
    ) -> Option<Self> {
        PRECEDENCE.into_iter().find_map(|(by_user, by_id)| {
            let scope = Scope::Client(by_user.of(user), by_id.of(client_id));
            Some(Self {
                kind,
                rate_bits: rate(overrides, &scope, kind)?.to_bits(),
                user: by_user.key(user),
                client_id: by_id.key(client_id),
            })
        })
    }

    pub(super) fn of_address(overrides: &Overrides, address: IpAddr) -> Option<Self> {
        let (kind, address) = (QuotaKind::Connections, address.to_string());
        [Part::Named, Part::Default].into_iter().find_map(|part| {
            let scope = Scope::Address(part.of(&address)?);
            Some(Self {
                kind,
                rate_bits: rate(overrides, &scope, kind)?.to_bits(),
                user: (Part::Absent, None),
                client_id: part.key(&address),
            })
        })
    }

    pub(super) fn per_second(&self) -> f64 {
        f64::from_bits(self.rate_bits)
    }

    /// The balance that a user's client ids share, once there are too many.
    pub(super) fn shared(mut self) -> Self {
        if self.client_id.0 == Part::Default {
            self.client_id.1 = None;
        }
        self
    }
}

fn rate(overrides: &Overrides, scope: &Scope, kind: QuotaKind) -> Option<f64> {
    let stored = overrides.of(scope).get(kind.name())?;
    kind.check(stored.parse().ok()?).ok()
}
