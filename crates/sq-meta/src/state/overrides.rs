//! Settings that were changed at run time, and quotas. The brokers interpret their keys and values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};

use super::MetaState;
use crate::ids::BrokerId;

/// Values by key.
pub type Values = BTreeMap<String, String>;

type Table = BTreeMap<Scope, Values>;

/// One part of a quota's entity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntityName {
    /// Each one that has no quota of its own.
    Default,
    /// The one with this name.
    Named(String),
}

/// What a set of values applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The settings of all brokers.
    Cluster,
    /// The settings of one broker.
    Broker(BrokerId),
    /// The settings of a group.
    Group(String),
    /// The quotas of a user, of a client id, or of both together.
    Client(Option<EntityName>, Option<EntityName>),
    /// The quotas of an IP address.
    Address(EntityName),
}

impl Scope {
    fn has_quotas(&self) -> bool {
        matches!(self, Self::Client(..) | Self::Address(_))
    }
}

/// Names are quoted and escaped.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |kind: &str, name: &EntityName| match name {
            EntityName::Default => format!("default {kind}"),
            EntityName::Named(name) => format!("{kind} {name:?}"),
        };
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Broker(id) => write!(f, "broker {id}"),
            Self::Group(id) => write!(f, "group {id:?}"),
            Self::Client(user, client_id) => {
                let user = user.iter().map(|name| part("user", name));
                let parts = user.chain(client_id.iter().map(|name| part("client id", name)));
                f.write_str(&parts.collect::<Vec<_>>().join(" and "))
            }
            Self::Address(address) => f.write_str(&part("address", address)),
        }
    }
}

/// An idempotent change to the values of one scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverrideChange {
    /// The scope.
    pub scope: Scope,
    /// The keys to remove first.
    pub unset: BTreeSet<String>,
    /// The values to set.
    pub set: Values,
}

impl OverrideChange {
    /// A change that does nothing yet.
    pub fn new(scope: Scope) -> Self {
        Self {
            scope,
            unset: BTreeSet::new(),
            set: Values::new(),
        }
    }

    /// The values of the scope after the change.
    pub fn applied_to(&self, before: &Values) -> Values {
        let mut after = before.clone();
        after.retain(|key, _| !self.unset.contains(key));
        after.extend(self.set.clone());
        after
    }
}

/// Equal to another only if the table has not changed between them. Holding it causes no copy of the table.
#[derive(Clone, Debug, Default)]
pub struct TableVersion(Weak<Table>);

impl PartialEq for TableVersion {
    fn eq(&self, other: &Self) -> bool {
        // `Arc::make_mut` leaves an allocation that has weak references.
        self.0.ptr_eq(&other.0)
    }
}

/// The values of every scope that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    settings: Arc<Table>,
    quotas: Arc<Table>,
}

impl Overrides {
    /// The values of a scope, which may be none.
    pub fn of(&self, scope: &Scope) -> &Values {
        static NONE: Values = Values::new();
        let table = if scope.has_quotas() {
            &self.quotas
        } else {
            &self.settings
        };
        table.get(scope).unwrap_or(&NONE)
    }

    /// The scopes that have settings.
    pub fn settings(&self) -> &BTreeMap<Scope, Values> {
        &self.settings
    }

    /// The scopes that have quotas.
    pub fn quotas(&self) -> &BTreeMap<Scope, Values> {
        &self.quotas
    }

    /// Identifies the current quotas.
    pub fn quotas_version(&self) -> TableVersion {
        TableVersion(Arc::downgrade(&self.quotas))
    }

    /// Applies a change, and returns whether it had an effect.
    pub(crate) fn apply(&mut self, change: &OverrideChange) -> bool {
        let before = self.of(&change.scope);
        let after = change.applied_to(before);
        if after == *before {
            return false;
        }
        let table = Arc::make_mut(if change.scope.has_quotas() {
            &mut self.quotas
        } else {
            &mut self.settings
        });
        if after.is_empty() {
            table.remove(&change.scope);
        } else {
            table.insert(change.scope.clone(), after);
        }
        true
    }
}

impl MetaState {
    /// The dynamic settings and the quotas.
    pub fn overrides(&self) -> &Overrides {
        &self.overrides
    }
}
