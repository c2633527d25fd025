//! User credentials and access control lists. The broker interprets their numeric codes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, Weak};

use super::MetaState;

/// An access control entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    /// The principal that the entry applies to.
    pub principal: String,
    /// The resource name, or a prefix of it.
    pub name: String,
    /// Whether `name` is a prefix.
    pub is_prefix: bool,
    /// The kind of resource.
    pub resource_type: i8,
    /// The client host that the entry applies to.
    pub host: String,
    /// The operation.
    pub operation: i8,
    /// Whether the operation is allowed or denied.
    pub allows: bool,
}

/// A salted password verifier (RFC 5802). `Debug` omits the salt and keys.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The PBKDF2 iteration count.
    pub iterations: u32,
    /// The PBKDF2 salt.
    pub salt: Vec<u8>,
    /// Verifies the client's proof.
    pub stored_key: Vec<u8>,
    /// Signs the server's response.
    pub server_key: Vec<u8>,
}

/// The secret from which brokers derive stable salts for unknown users. `Debug` omits it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DecoyKey(pub u128);

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").finish_non_exhaustive()
    }
}

impl fmt::Debug for DecoyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DecoyKey").finish_non_exhaustive()
    }
}

/// An idempotent change to [`AccessControl`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Sets the decoy key unless there is one.
    InitDecoyKey(DecoyKey),
    /// Sets or removes a credential.
    SetCredential {
        /// The user name.
        user: String,
        /// The hash mechanism.
        mechanism: i8,
        /// `None` removes the credential.
        credential: Option<Credential>,
    },
    /// Adds an ACL.
    AddAcl(Acl),
    /// Removes an ACL.
    RemoveAcl(Acl),
}

type AclsByName = BTreeMap<String, BTreeSet<Acl>>;
type AclsByPrincipal = BTreeMap<String, Arc<AclsByName>>;

/// Equal to another only if no ACL has changed between them. Holding it causes no copy of the ACLs.
#[derive(Clone, Debug)]
pub struct AclVersion(Weak<AclsByPrincipal>);

impl PartialEq for AclVersion {
    fn eq(&self, other: &Self) -> bool {
        // `Arc::make_mut` leaves an allocation that has weak references.
        self.0.ptr_eq(&other.0)
    }
}

/// All credentials and ACLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessControl {
    decoy_key: Option<DecoyKey>,
    credentials: Arc<BTreeMap<(String, i8), Credential>>,
    acls: Arc<AclsByPrincipal>,
    acl_count: usize,
}

impl AccessControl {
    /// The decoy key, once it is set.
    pub fn decoy_key(&self) -> Option<DecoyKey> {
        self.decoy_key
    }

    /// The credentials by user name and mechanism.
    pub fn credentials(&self) -> &BTreeMap<(String, i8), Credential> {
        &self.credentials
    }

    /// All ACLs, sorted.
    pub fn acls(&self) -> impl Iterator<Item = &Acl> {
        self.acls
            .values()
            .flat_map(|by_name| by_name.values().flatten())
    }

    /// The number of ACLs.
    pub fn acl_count(&self) -> usize {
        self.acl_count
    }

    /// Identifies the current ACLs.
    pub fn acl_version(&self) -> AclVersion {
        AclVersion(Arc::downgrade(&self.acls))
    }

    /// The ACLs of one principal.
    pub fn acls_of(&self, principal: &str) -> impl Iterator<Item = &Acl> {
        self.acls
            .get(principal)
            .into_iter()
            .flat_map(|by_name| by_name.values().flatten())
    }

    /// A principal's literal ACLs with this name, and prefixed ACLs that cover it.
    pub fn acls_covering<'a>(
        &'a self,
        principal: &str,
        name: &'a str,
    ) -> impl Iterator<Item = &'a Acl> {
        let by_name = self.acls.get(principal);
        let mut upper = Bound::Included(name);
        let prefixes = std::iter::from_fn(move || {
            loop {
                let (key, acls) = by_name?
                    .range::<str, _>((Bound::Unbounded, upper))
                    .next_back()?;
                if name.starts_with(key.as_str()) {
                    upper = Bound::Excluded(key.as_str());
                    return Some(acls);
                }
                // No prefix of the name sorts between this key and the part that they share.
                let shared = key
                    .bytes()
                    .zip(name.bytes())
                    .take_while(|(a, b)| a == b)
                    .count();
                upper = Bound::Included(name.get(..name.floor_char_boundary(shared))?);
            }
        });
        prefixes
            .flatten()
            .filter(move |acl| acl.is_prefix || acl.name == name)
    }

    /// Applies a change and returns whether it had an effect.
    pub fn apply(&mut self, change: &AccessChange) -> bool {
        match change {
            AccessChange::InitDecoyKey(key) => {
                self.decoy_key.is_none() && self.decoy_key.replace(*key).is_none()
            }
            AccessChange::SetCredential {
                user,
                mechanism,
                credential,
            } => {
                let (all, key) = (
                    Arc::make_mut(&mut self.credentials),
                    (user.clone(), *mechanism),
                );
                let old = match credential {
                    Some(credential) => all.insert(key, credential.clone()),
                    None => all.remove(&key),
                };
                old != *credential
            }
            AccessChange::AddAcl(acl) => self.edit_acls(acl, |acls| acls.insert(acl.clone())),
            AccessChange::RemoveAcl(acl) => self.edit_acls(acl, |acls| acls.remove(acl)),
        }
    }

    fn edit_acls(&mut self, acl: &Acl, edit: impl FnOnce(&mut BTreeSet<Acl>) -> bool) -> bool {
        let all = Arc::make_mut(&mut self.acls);
        let by_name = Arc::make_mut(all.entry(acl.principal.clone()).or_default());
        let acls = by_name.entry(acl.name.clone()).or_default();
        self.acl_count -= acls.len();
        let changed = edit(acls);
        self.acl_count += acls.len();
        if acls.is_empty() {
            by_name.remove(&acl.name);
        }
        if by_name.is_empty() {
            all.remove(&acl.principal);
        }
        changed
    }

    /// The changes that rebuild this state, in canonical order.
    pub fn to_changes(&self) -> Vec<AccessChange> {
        let credentials = self
            .credentials
            .iter()
            .map(
                |((user, mechanism), credential)| AccessChange::SetCredential {
                    user: user.clone(),
                    mechanism: *mechanism,
                    credential: Some(credential.clone()),
                },
            );
        let key = self.decoy_key.map(AccessChange::InitDecoyKey);
        key.into_iter()
            .chain(credentials)
            .chain(self.acls().cloned().map(AccessChange::AddAcl))
            .collect()
    }
}

impl MetaState {
    /// The credentials and ACLs. The allocation is shared between revisions until they change.
    pub fn access(&self) -> &Arc<AccessControl> {
        &self.access
    }

    pub(super) fn change_access(&mut self, changes: &[AccessChange]) {
        let access = Arc::make_mut(&mut self.access);
        let effective = changes.iter().filter(|change| access.apply(change)).count();
        self.revision += u64::from(effective > 0);
    }
}
