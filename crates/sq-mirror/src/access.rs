//! Follows the users, ACLs and quotas of a source that is an sq cluster.
//!
//! Rules:
//! - Remove only what the source has had, so that the standby keeps what is its own. An entry is therefore recorded as followed
//!   before it is added, and forgotten after it is removed.
//!   Checked by `the_standby_follows_grants_and_revocations_and_keeps_its_own`.
//! - Between two commits, nobody may do what neither side allows.
//!   Checked by `denials_come_first_and_go_last`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use siphasher::sip::SipHasher13;
use sq_meta::codec::operation;
use sq_meta::{
    AccessChange, MetaState, Mirror, MirrorConfig, Operation, OverrideChange, Scope, SwitchChange,
};
use sq_protocol::admin::mirror::mirrors_command;

use crate::context::{Context, Env};
use crate::source::Source;

const ENTRIES_PER_COMMIT: usize = 500;
/// As many as a cluster can hold of all three kinds.
const MAX_FOLLOWED: usize = 500_000;

/// A credential, an ACL or the quotas of one entity, as the change that sets it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Entry {
    Access(AccessChange),
    Quota(OverrideChange),
}

/// By a hash of what each is for, which does not change with its value.
type Entries = BTreeMap<u64, Entry>;

impl Entry {
    fn operation(self) -> Operation {
        match self {
            Self::Access(change) => Operation::ChangeAccess(vec![change]),
            Self::Quota(change) => change.into(),
        }
    }

    fn removal(&self) -> Self {
        let mut removal = self.clone();
        match &mut removal {
            Self::Access(AccessChange::SetCredential { credential, .. }) => *credential = None,
            Self::Access(AccessChange::AddAcl(acl)) => {
                return Self::Access(AccessChange::RemoveAcl(acl.clone()));
            }
            Self::Access(_) => {}
            Self::Quota(quota) => {
                quota.unset = std::mem::take(&mut quota.set).into_keys().collect();
            }
        }
        removal
    }

    fn key(&self) -> u64 {
        let subject = match self {
            Self::Quota(quota) => Self::Quota(OverrideChange::new(quota.scope.clone())),
            Self::Access(_) => self.removal(),
        };
        SipHasher13::new().hash(&operation::encode(&subject.operation()))
    }

    /// A change that takes rights away comes before one that gives any.
    fn rank(&self) -> u8 {
        match self {
            Self::Access(AccessChange::AddAcl(acl)) if !acl.allows => 0,
            Self::Access(AccessChange::RemoveAcl(acl)) if !acl.allows => 4,
            Self::Access(AccessChange::RemoveAcl(_)) => 1,
            Self::Access(AccessChange::AddAcl(_)) => 3,
            _ => 2,
        }
    }

    /// A super user's password stays with its cluster, and so does the secret for unknown users.
    fn is_shared(&self, super_users: &[String]) -> bool {
        match self {
            Self::Access(AccessChange::SetCredential { user, .. }) => {
                !super_users.contains(&format!("User:{user}"))
            }
            Self::Access(change) => matches!(change, AccessChange::AddAcl(_)),
            Self::Quota(quota) => matches!(quota.scope, Scope::Client(..) | Scope::Address(_)),
        }
    }
}

fn shared(all: impl Iterator<Item = Entry>, super_users: &[String]) -> Entries {
    let all = all.filter(|entry| entry.is_shared(super_users));
    all.map(|entry| (entry.key(), entry)).collect()
}

fn stored(state: &MetaState, super_users: &[String]) -> Entries {
    let quotas = state.overrides().quotas().iter().map(|(scope, values)| {
        Entry::Quota(OverrideChange {
            set: values.clone(),
            ..OverrideChange::new(scope.clone())
        })
    });
    let access = state.access().to_changes().into_iter().map(Entry::Access);
    shared(access.chain(quotas), super_users)
}

/// The source's side.
pub(crate) async fn export(env: &Env) -> Result<String> {
    // Anyone could ask for the password verifiers.
    let super_users = env.host.super_users();
    let super_users = super_users.context("it shares no users without security.authorization")?;
    env.host.await_committed().await?;
    let all = stored(&env.state(), &super_users).into_values();
    let batch = Operation::Batch(all.map(Entry::operation).collect());
    Ok(BASE64_STANDARD.encode(operation::encode(&batch)))
}

pub(crate) async fn read(
    cx: &Context,
    source: &mut Source,
    config: &MirrorConfig,
) -> Result<Entries> {
    let super_users = cx.env.host.super_users();
    let super_users = super_users.context("following access needs security.authorization here")?;
    let export = source.admin(&cx.env, config, mirrors_command::ExportAccess {});
    let export = export
        .await
        .context("cannot read the users, ACLs and quotas")?;
    let Operation::Batch(operations) = operation::decode(&BASE64_STANDARD.decode(export)?)? else {
        bail!("the source's users, ACLs and quotas are malformed");
    };
    let entries = operations.into_iter().flat_map(|each| match each {
        Operation::ChangeAccess(changes) => changes.into_iter().map(Entry::Access).collect(),
        Operation::Override(change) => vec![Entry::Quota(*change)],
        _ => Vec::new(),
    });
    let entries = shared(entries, &super_users);
    ensure!(
        entries.len() <= MAX_FOLLOWED,
        "a mirror follows at most {MAX_FOLLOWED} credentials, ACLs and quotas"
    );
    Ok(entries)
}

/// The changes that make `ours` agree with `theirs`, in a safe order.
fn changes(theirs: &Entries, ours: &Entries, followed: &BTreeSet<u64>) -> Vec<Entry> {
    let revoked = followed.iter().filter(|key| !theirs.contains_key(key));
    let revoked = revoked.filter_map(|key| Some(ours.get(key)?.removal()));
    let changed = theirs
        .iter()
        .filter(|(key, new)| ours.get(key) != Some(new));
    let changed = changed.map(|(key, new)| match (new, ours.get(key)) {
        (Entry::Quota(new), Some(Entry::Quota(old))) => Entry::Quota(OverrideChange {
            unset: old.set.keys().cloned().collect(),
            ..new.clone()
        }),
        _ => new.clone(),
    });
    let mut all: Vec<_> = revoked.chain(changed).collect();
    all.sort_by_key(Entry::rank);
    all
}

/// Does nothing unless the mirror follows access. Any broker may do this at any time.
pub(crate) async fn follow(cx: &Context, source: &mut Source) -> Result<()> {
    let mirror = Mirror::clone(&*cx.mirror()?);
    let Some(followed) = mirror.followed_access.filter(|_| !mirror.is_promoted) else {
        return Ok(());
    };
    let theirs = read(cx, source, &mirror.config).await?;
    let ours = stored(
        &cx.env.state(),
        &cx.env.host.super_users().unwrap_or_default(),
    );
    let keys: BTreeSet<_> = theirs.keys().copied().collect();
    if !keys.is_subset(&followed) {
        let added = SwitchChange::Followed(&keys - &followed, BTreeSet::new());
        cx.propose(added.into()).await?;
    }
    let changes = changes(&theirs, &ours, &followed);
    for chunk in changes.chunks(ENTRIES_PER_COMMIT) {
        let batch = Operation::Batch(chunk.iter().cloned().map(Entry::operation).collect());
        cx.env.host.propose(batch).await?;
        for change in chunk {
            tracing::info!(target: "sq_broker::audit", mirror = cx.name, ?change, "followed a change of access");
        }
    }
    if !followed.is_subset(&keys) {
        let removed = SwitchChange::Followed(BTreeSet::new(), &*followed - &keys);
        cx.propose(removed.into()).await?;
    }
    Ok(())
}

#[test]
fn denials_come_first_and_go_last() {
    let acl = |name: &str, allows| sq_meta::Acl {
        principal: "User:a".into(),
        name: name.into(),
        is_prefix: false,
        resource_type: 2,
        host: "*".into(),
        operation: 3,
        allows,
    };
    let add = |name, allows| Entry::Access(AccessChange::AddAcl(acl(name, allows)));
    let side = |name| shared([add(name, true), add(name, false)].into_iter(), &[]);
    let (theirs, ours) = (side("new"), side("old"));
    let expected = [
        add("new", false),
        add("old", true).removal(),
        add("new", true),
        add("old", false).removal(),
    ];
    assert_eq!(
        changes(&theirs, &ours, &ours.keys().copied().collect()),
        expected
    );
    assert_eq!(changes(&theirs, &ours, &BTreeSet::new()).len(), 2);
}
