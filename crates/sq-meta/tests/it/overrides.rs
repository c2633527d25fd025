//! Dynamic settings and quotas in the metadata.

use sq_meta::codec::{operation, snapshot};
use sq_meta::{BrokerId, EntityName, Operation, OverrideChange, Scope};

use crate::support::{Cluster, check_feed};

#[test]
fn every_scope_survives_the_log_and_a_snapshot_and_leaves_nothing_when_emptied() {
    let named = || EntityName::Named("näme".into());
    let scopes = [
        Scope::Cluster,
        Scope::Broker(BrokerId(1)),
        Scope::Group("g".into()),
        Scope::Client(Some(named()), None),
        Scope::Client(None, Some(EntityName::Default)),
        Scope::Client(Some(EntityName::Default), Some(named())),
        Scope::Address(named()),
    ];
    let mut meta = Cluster::new().meta;
    let empty = snapshot::encode(&meta);
    for is_setting in [true, false] {
        for scope in &scopes {
            let mut change = OverrideChange::new(scope.clone());
            change.unset.insert("key".into());
            change
                .set
                .extend(is_setting.then(|| ("key".into(), "1".into())));
            let (given, before) = (Operation::from(change.clone()), meta.clone());
            let bytes = operation::encode(&given);
            assert_eq!(operation::decode(&bytes).unwrap(), given);
            assert!((0..bytes.len()).all(|len| operation::decode(&bytes[..len]).is_err()));
            meta.execute(&given).unwrap();
            check_feed(&before, &meta);
            assert_eq!(*meta.overrides().of(scope), change.set);
            assert_eq!(snapshot::decode(&snapshot::encode(&meta)).unwrap(), meta);
        }
    }
    // A release that does not know overrides can read it again.
    assert_eq!(snapshot::encode(&meta)[..6], empty[..6]);
}
