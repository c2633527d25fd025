//! The record of the settings that decide deletions.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::codec::{operation, snapshot};
use sq_meta::{BrokerId, MetaState, Operation, PAUSES_DELETIONS, Rejection};
use uuid::Uuid;

use crate::support::broker;

const KEY: &str = "topic.retention.ms";

fn values(value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(KEY.to_owned(), value.to_owned())])
}

fn execute(state: &mut MetaState, change: Operation) -> Result<(), Rejection> {
    let operation = change;
    let decoded = operation::decode(&operation::encode(&operation));
    assert_eq!(decoded.as_ref(), Ok(&operation));
    let outcome = state.execute(&operation).map(drop);
    assert_eq!(
        snapshot::decode(&snapshot::encode(state)).as_ref(),
        Ok(&*state)
    );
    outcome
}

/// Returns the recorded value afterwards.
fn report(state: &mut MetaState, broker: u32, value: &str) -> String {
    let (broker, values) = (BrokerId(broker), values(value));
    execute(state, Operation::ReportDefaults { broker, values }).unwrap();
    state.defaults()[KEY].clone()
}

#[test]
fn the_record_keeps_the_most_that_any_broker_reports() {
    let mut state = MetaState::default();
    assert_eq!(report(&mut state, 1, "900"), "900");
    assert_eq!(report(&mut state, 2, "-1"), "-1");
    assert_eq!(report(&mut state, 3, "1000"), "-1");
    let revision = state.revision();
    for (broker, value) in [(1, "900"), (2, "-1"), (3, "1000")] {
        assert!(state.has_reported(BrokerId(broker), &values(value)));
        assert_eq!(report(&mut state, broker, value), "-1");
    }
    assert_eq!(state.revision(), revision);
    assert_eq!(report(&mut state, 2, "5"), "1000");
    assert_eq!(report(&mut state, 3, "5"), "900");
}

#[test]
fn a_pause_lasts_until_the_next_report_and_is_not_recorded() {
    let (mut state, broker, mut values) = (MetaState::default(), BrokerId(1), values("5"));
    values.insert(PAUSES_DELETIONS.to_owned(), "1".to_owned());
    execute(&mut state, Operation::ReportDefaults { broker, values }).unwrap();
    report(&mut state, 2, "5");
    assert!(state.brokers_pausing_deletions().eq([broker]));
    assert_eq!(state.defaults().len(), 1);
    report(&mut state, 1, "5");
    assert_eq!(state.brokers_pausing_deletions().count(), 0);
}

#[test]
fn a_report_leaves_other_keys_of_a_restored_record() {
    let mut state = MetaState::default();
    let mut restored = values("-1");
    restored.insert("other".to_owned(), "7".to_owned());
    execute(&mut state, Operation::RecordDefaults(restored)).unwrap();
    assert_eq!(report(&mut state, 1, "5"), "5");
    assert_eq!(state.defaults()["other"], "7");
}

#[test]
fn the_report_of_a_removed_member_stops_counting() {
    let mut state = MetaState::default();
    for id in 1..=2 {
        let (directory, peer_address) = (Uuid::from_u128(id.into()), format!("peer-{id}:1"));
        if id > 1 {
            let peer_address = peer_address.clone();
            let add = Operation::AddMember {
                directory,
                peer_address,
            };
            state.execute(&add).unwrap();
        }
        let register = Operation::RegisterMember {
            broker: broker(id),
            directory,
            peer_address,
        };
        state.execute(&register).unwrap();
    }
    report(&mut state, 1, "5");
    report(&mut state, 2, "-1");
    let lost = BTreeSet::from([BrokerId(2)]);
    let mut state = state.recovered(BrokerId(1), &lost, 0).unwrap();
    assert_eq!(state.defaults()[KEY], "-1");
    let (broker, values) = (BrokerId(2), values("9"));
    let refused = execute(&mut state, Operation::ReportDefaults { broker, values });
    assert_eq!(refused, Err(Rejection::MemberRemoved(broker)));
    assert_eq!(report(&mut state, 1, "5"), "5");
}

#[test]
fn earlier_releases_show_their_protection_by_what_they_store() {
    use sq_meta::{AccessChange, Acl, Operation, PROTECTION, Protection};

    let mut state = MetaState::default();
    assert_eq!(state.past_protection(), Protection::None);
    let acl = Acl {
        principal: "User:a".into(),
        resource_type: 2,
        name: "t".into(),
        is_prefix: false,
        host: "*".into(),
        operation: 3,
        allows: true,
    };
    let added = Operation::ChangeAccess(vec![AccessChange::AddAcl(acl)]);
    state.execute(&added).unwrap();
    assert_eq!(state.past_protection(), Protection::Authorization);
    let open = [(PROTECTION.to_owned(), "0".to_owned())].into();
    state.execute(&Operation::RecordDefaults(open)).unwrap();
    assert_eq!(state.past_protection(), Protection::None);
}
