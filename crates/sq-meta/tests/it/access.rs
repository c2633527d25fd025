//! Credentials and ACLs in the state, the log and snapshots.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_meta::codec::{operation, snapshot};
use sq_meta::{AccessChange, AccessControl, Acl, Credential, DecoyKey, MetaState, Operation};

fn name(rng: &mut StdRng) -> String {
    (0..rng.random_range(0..5))
        .map(|_| ['a', 'ä', 'ö'][rng.random_range(0..3)])
        .collect()
}

fn acl(name: String, is_prefix: bool) -> Acl {
    Acl {
        principal: "p".into(),
        name,
        is_prefix,
        resource_type: 2,
        host: "*".into(),
        operation: 3,
        allows: true,
    }
}

#[test]
fn indexed_lookup_matches_a_scan() {
    let mut rng = StdRng::seed_from_u64(1);
    let (mut access, mut model) = (AccessControl::default(), BTreeSet::new());
    for _ in 0..2_000 {
        let acl = acl(name(&mut rng), rng.random());
        let (changed, change) = if rng.random() {
            (model.insert(acl.clone()), AccessChange::AddAcl(acl))
        } else {
            (model.remove(&acl), AccessChange::RemoveAcl(acl))
        };
        assert_eq!(access.apply(&change), changed);
        let name = name(&mut rng);
        let covers = |acl: &&Acl| acl.name == name || acl.is_prefix && name.starts_with(&acl.name);
        let found: BTreeSet<_> = access.acls_covering("p", &name).collect();
        assert_eq!(found, model.iter().filter(covers).collect());
        assert_eq!(access.acls_covering("q", &name).count(), 0);
    }
}

#[test]
fn encodings_round_trip_and_detect_damage() {
    let credential = Credential {
        iterations: 4096,
        salt: vec![77],
        stored_key: vec![77; 2],
        server_key: vec![77; 3],
    };
    let set = |mechanism, credential| AccessChange::SetCredential {
        user: "u".into(),
        mechanism,
        credential,
    };
    let change = Operation::ChangeAccess(vec![
        AccessChange::AddAcl(acl("a".into(), true)),
        AccessChange::RemoveAcl(acl("b".into(), false)),
        AccessChange::InitDecoyKey(DecoyKey(77)),
        AccessChange::InitDecoyKey(DecoyKey(1)),
        set(1, Some(credential)),
        set(2, None),
    ]);
    let bytes = operation::encode(&change);
    assert_eq!(operation::decode(&bytes).unwrap(), change);
    assert!((0..bytes.len()).all(|len| operation::decode(&bytes[..len]).is_err()));

    let mut state = MetaState::default();
    for _ in 0..2 {
        state.execute(&change).unwrap();
        assert_eq!(
            (state.revision(), state.access().decoy_key()),
            (1, Some(DecoyKey(77)))
        );
    }
    assert!(!format!("{state:?} {change:?}").contains("77"));
    let bytes = snapshot::encode(&state);
    assert_eq!(snapshot::decode(&bytes).unwrap(), state);
    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert!(snapshot::decode(&flipped).is_err() && snapshot::decode(&bytes[..at]).is_err());
    }
}

#[test]
fn a_cidr_host_needs_snapshot_version_13() {
    let (mut state, mut denied) = (MetaState::default(), acl("t".into(), false));
    (denied.host, denied.allows) = ("10.0.0.0/8".into(), false);
    let add = Operation::ChangeAccess(vec![AccessChange::AddAcl(denied)]);
    state.execute(&add).unwrap();
    let bytes = snapshot::encode(&state);
    assert_eq!((bytes[5], snapshot::decode(&bytes)), (13, Ok(state)));
}
