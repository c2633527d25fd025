use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use sq_protocol::batch::Marker;

use super::*;
use crate::group::TransactionalCommit;

impl World {
    fn send(&mut self, producer_id: i64, number: u32, request: OffsetCommitRequest) -> Option<E> {
        let commit = TransactionalCommit {
            knows_group_errors: false,
            producer_id,
            number,
            request,
        };
        let response = self.run(|groups, cx| groups.commit_in_transaction(cx, &commit));
        E::try_from_code(response.topics[0].partitions[0].error_code)
    }

    fn end(&mut self, producer_id: i64, number: u32, is_commit: bool) {
        let marker = Marker {
            producer_id,
            producer_epoch: 0,
            is_commit,
            number: Some(number),
        };
        self.run(|groups, cx| groups.end_transaction(cx, "g", marker, 0));
    }

    /// The stable offsets after a reload from a snapshot; -88 for an unstable one.
    fn stable_offsets(&mut self) -> Vec<i64> {
        self.reload();
        let (records, bytes) = (
            self.groups.snapshot_next(None).unwrap().1,
            self.groups.bytes(),
        );
        self.log = records.iter().map(Record::to_value).collect();
        self.reload();
        assert_eq!(self.groups.bytes(), bytes);
        let request = OffsetFetchRequestGroup::default()
            .with_group_id(wire("g").into())
            .with_topics(None);
        let topics = self
            .run(|groups, cx| groups.fetch_stable_offsets(cx, &request))
            .unwrap();
        let partitions = topics.iter().flat_map(|topic| &topic.partitions);
        partitions
            .map(|p| {
                if p.error_code == 0 {
                    p.committed_offset
                } else {
                    -i64::from(p.error_code)
                }
            })
            .collect()
    }
}

#[test]
fn late_offsets_and_repeated_markers_change_nothing() {
    let mut w = World::new();
    w.commit(&commit("t", 0, 1)).unwrap();
    w.end(7, 1, false);
    assert_eq!(
        w.send(7, 1, commit("t", 1, 9)),
        Some(E::CoordinatorLoadInProgress)
    );
    assert_eq!(w.send(7, 2, commit("t", 1, 2)), None);
    w.end(7, 1, false);
    assert_eq!((w.stable_offsets(), w.offsets()), (vec![1, -88], vec![1]));
    w.end(7, 2, true);
    assert_eq!(w.stable_offsets(), [1, 2]);
}

#[test]
fn cleared_pending_offsets_leave_the_last_commit_stable() {
    let mut w = World::new();
    w.commit(&commit("t", 0, 1)).unwrap();
    w.send(7, 1, commit("t", 0, 2));
    assert_eq!(w.stable_offsets(), [-88]);
    w.groups.clear_pending_offsets();
    let (records, bytes) = (w.groups.snapshot_next(None).unwrap().1, w.groups.bytes());
    w.log = records.iter().map(Record::to_value).collect();
    assert_eq!((w.stable_offsets(), w.groups.bytes()), (vec![1], bytes));
}

#[test]
fn the_last_commit_of_a_partition_wins_whenever_its_transaction_ends() {
    let mut w = World::new();
    w.send(7, 1, commit("t", 0, 1));
    w.send(8, 1, commit("t", 0, 2));
    w.end(8, 1, true);
    w.end(7, 1, true);
    assert_eq!(w.stable_offsets(), [2]);
    w.send(7, 2, commit("t", 0, 3));
    w.commit(&commit("t", 0, 4)).unwrap();
    assert_eq!(w.stable_offsets(), [4]);
    w.end(7, 2, true);
    assert_eq!(w.stable_offsets(), [4]);
}

#[test]
fn a_former_member_is_fenced_and_pending_offsets_keep_their_group() {
    let mut w = World::new();
    w.config.offsets_retention_ms = 600_000;
    let [member] = w.stable([join("")]);
    let by = |generation| {
        commit("t", 0, 1)
            .with_member_id(member.member_id.clone())
            .with_generation_id_or_member_epoch(generation)
    };
    assert_eq!(
        w.send(7, 1, by(member.generation_id + 1)),
        Some(E::IllegalGeneration)
    );
    assert_eq!(w.send(7, 1, by(member.generation_id)), None);
    // A producer without a consumer needs no membership.
    assert_eq!(w.send(7, 1, commit("t", 1, 2)), None);
    w.pass(7_200_000);
    assert_eq!(
        w.send(7, 1, by(member.generation_id)),
        Some(E::UnknownMemberId)
    );
    assert_eq!(
        w.run(|groups, cx| groups.delete(cx, "g")),
        Err(E::NonEmptyGroup)
    );
    w.end(7, 1, true);
    assert_eq!(w.stable_offsets(), [1, 2]);
    w.pass(7_200_000);
    assert_eq!((w.state(), w.groups.bytes()), ("Dead", 0));
}

#[test]
fn pending_offsets_and_markers_stay_within_the_memory_limit() {
    let mut w = World::new();
    w.config.memory_bytes = 100;
    w.end(7, 1, false);
    assert_eq!(w.groups.bytes(), 0);
    w.config.memory_bytes = 10_000;
    w.commit(&commit("t", 0, 1)).unwrap();
    w.end(7, 1, false);
    w.end(8, 1, false);

    w.config.memory_bytes = w.groups.bytes();
    assert_eq!(w.send(7, 2, commit("t", 0, 2)), None);
    assert_eq!(w.send(7, 2, commit("t", 0, 3)), None);
    for other in [8, 9] {
        let refused = w.send(other, 2, commit("t", 0, 4));
        assert_eq!(refused, Some(E::InvalidCommitOffsetSize));
    }
    w.end(9, 2, false);
    w.end(7, 2, true);
    assert_eq!(w.groups.bytes(), w.config.memory_bytes);
    assert_eq!(w.stable_offsets(), [3]);
}

#[test]
fn an_unrecorded_marker_stops_the_offsets_that_were_verified_before_it() {
    let mut w = World::new();
    let late = TransactionalCommit {
        knows_group_errors: false,
        producer_id: 7,
        number: 1,
        request: commit("t", 0, 1),
    };
    let check = |w: &mut World, token| w.run(|all, cx| all.check_commit_token(cx, &late, token));
    w.config.memory_bytes = 4_000;
    let token = check(&mut w, None).unwrap_err();
    w.end(8, 1, false);
    assert_eq!(check(&mut w, Some(token)), Ok(()));
    w.end(7, 1, false);
    assert_eq!((w.state(), w.log.len()), ("Dead", 0));
    let token = check(&mut w, Some(token)).unwrap_err();
    // Another coordinator may have had the marker.
    w.reload();
    assert!(check(&mut w, Some(token)).is_err());
    assert_eq!(w.send(7, 2, commit("t", 0, 1)), None);
    assert_eq!(check(&mut w, None), Ok(()));
}

#[test]
fn an_older_marker_does_not_admit_late_offsets() {
    let mut w = World::new();
    let late = TransactionalCommit {
        knows_group_errors: false,
        producer_id: 7,
        number: 2,
        request: commit("t", 0, 1),
    };
    let ample = std::mem::replace(&mut w.config.memory_bytes, 4_000);
    w.end(7, 2, false);
    assert!(w.log.is_empty());
    w.config.memory_bytes = ample;
    w.end(7, 1, false);
    assert!(w.groups.is_transactional("g"));
    assert!(
        w.run(|all, cx| all.check_commit_token(cx, &late, None))
            .is_err()
    );
}
