//! Share groups: their members, and the progress that the coordinator stores.

use kafka_protocol::messages::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

use super::*;
use crate::share::{Answer, Key, Progress, Request, Store};

impl World {
    pub(super) fn share_beat(&mut self, id: &str, epoch: i32) -> ShareGroupHeartbeatResponse {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(wire("g").into())
            .with_member_id(wire(id))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names((epoch == 0).then(|| vec![wire("t").into()]));
        let response =
            self.run(|groups, cx| groups.share_heartbeat(cx, &Client::default(), &request));
        response.unwrap_or_else(Into::into)
    }

    fn load(&mut self, partition: TopicPartition) -> Result<Answer, E> {
        self.run(|groups, cx| groups.serve_share(cx, Request::Load(Key::new("g", partition))))
    }

    fn store(&mut self, (token, sequence): (u64, u64), offset: u64) -> Result<(), E> {
        let mut progress = Progress::default();
        progress.reset(offset);
        let (key, progress) = (Key::new("g", (T, 0)), Some(progress));
        let request = Request::Store(Store {
            key,
            token,
            sequence,
            progress,
        });
        self.run(|groups, cx| groups.serve_share(cx, request))
            .map(drop)
    }

    fn starts(&mut self) -> Vec<u64> {
        let all = self
            .run(|groups, cx| groups.share_status(cx, "g"))
            .unwrap_or_default();
        all.iter().map(|status| status.progress.start()).collect()
    }

    fn reset(&mut self, offset: u64) -> Result<(), E> {
        self.run(|groups, cx| groups.reset_share_offsets(cx, "g", [((T, 0), Some(offset))].into()))
    }
}

fn partitions(response: &ShareGroupHeartbeatResponse) -> Option<usize> {
    Some(
        response.assignment.as_ref()?.topic_partitions[0]
            .partitions
            .len(),
    )
}

#[test]
fn an_assignment_is_sent_when_it_changes_or_may_have_been_lost() {
    let mut w = World::new();
    let first = w.share_beat("a", 0);
    assert_eq!(
        (partitions(&first), partitions(&w.share_beat("b", 0))),
        (Some(4), Some(4))
    );
    let writes = w.log.len();
    assert_eq!(
        (
            partitions(&w.share_beat("a", first.member_epoch)),
            w.log.len()
        ),
        (None, writes)
    );
    w.topics[0].partitions = 6;
    assert_eq!(partitions(&w.share_beat("a", first.member_epoch)), Some(6));
    let again = w.share_beat("a", first.member_epoch);
    assert_eq!(partitions(&again), Some(6));
    w.reload();
    assert_eq!(
        w.share_beat("a", 99).error_code,
        E::FencedMemberEpoch.code()
    );
    assert_eq!(partitions(&w.share_beat("a", again.member_epoch)), Some(6));
    w.pass(45_000);
    assert_eq!(w.state(), "Empty");
    assert_eq!(
        w.share_beat("a", again.member_epoch).error_code,
        E::UnknownMemberId.code()
    );
}

#[test]
fn only_the_last_load_writes_and_no_delayed_write_undoes_a_later_one() {
    let mut w = World::new();
    w.share_beat("a", 0);
    assert_eq!(w.load((U, 0)), Err(E::UnknownMemberId));
    let old = w.load((T, 0)).unwrap().token;
    w.store((old, 2), 20).unwrap();
    w.reload();
    w.store((old, 1), 10).unwrap();
    let new = w.load((T, 0)).unwrap();
    assert_eq!(new.progress.unwrap().start(), 20);
    assert_eq!(w.store((old, 3), 30), Err(E::FencedStateEpoch));
    w.store((new.token, 1), 21).unwrap();
    assert_eq!((w.reset(5), w.starts()), (Err(E::NonEmptyGroup), vec![21]));
    w.share_beat("a", -1);
    w.reset(5).unwrap();
    assert_eq!(
        (w.store((new.token, 2), 22), w.starts()),
        (Err(E::FencedStateEpoch), vec![5])
    );
}

#[test]
fn progress_outlasts_any_idle_time_but_not_its_topic() {
    let mut w = World::new();
    w.reset(7).unwrap();
    w.pass(2 * w.config.offsets_retention_ms);
    w.log = w
        .groups
        .snapshot_next(None)
        .unwrap()
        .1
        .iter()
        .map(Record::to_value)
        .collect();
    w.reload();
    assert_eq!(w.starts(), [7]);
    w.topics.remove(0);
    w.pass(600_000);
    assert_eq!((w.state(), w.groups.bytes()), ("Dead", 0));
}

#[test]
fn a_partition_that_is_added_later_starts_at_its_beginning() {
    let mut w = World::new();
    w.share_beat("a", 0);
    assert_eq!(w.load((T, 1)).unwrap().progress, None);
    w.topics[0].partitions = 6;
    let starts = [4, 0, 5, 3].map(|index| w.load((T, index)).unwrap().progress.map(|p| p.start()));
    assert_eq!(starts, [Some(0), None, Some(0), None]);
}

#[test]
fn an_id_belongs_to_one_kind_of_group() {
    let mut w = World::new();
    w.reset(7).unwrap();
    let committed = w.run(|groups, cx| groups.commit(cx, 9, &commit("t", 0, 1)));
    assert_eq!(
        committed.topics[0].partitions[0].error_code,
        E::GroupIdNotFound.code()
    );
    let ticket = w.join(3, &join(""));
    assert_eq!(
        w.joins[&ticket].error_code,
        E::InconsistentGroupProtocol.code()
    );
    let request = subscribe("c", &["t"]);
    assert!(
        w.run(|groups, cx| groups.consumer_heartbeat(cx, &Client::default(), &request, &None))
            .is_err()
    );
    let copied = [((T, 0), (1, String::new()))].into();
    assert_eq!(
        w.run(|groups, cx| groups.copy_offsets(cx, "g", copied)),
        Ok(false)
    );
    assert_eq!(w.starts(), [7]);

    w.run(|groups, cx| groups.delete(cx, "g")).unwrap();
    w.run(|groups, cx| groups.commit(cx, 9, &commit("t", 0, 1)));
    assert_eq!(w.share_beat("a", 0).error_code, E::GroupIdNotFound.code());
    assert_eq!(w.reset(7), Err(E::GroupIdNotFound));
}

#[test]
fn a_restore_lowers_the_progress_to_the_restored_log() {
    let mut w = World::new();
    w.share_beat("a", 0);
    let token = w.load((T, 0)).unwrap().token;
    w.store((token, 1), 20).unwrap();
    let (_, values) = w.groups.offsets_page(None).unwrap();
    let mut record = Record::from_value(&values[0]).unwrap();
    assert_eq!(
        (values.len(), record.restore(0, None, |_, _| Some(15))),
        (1, (1, 1))
    );
    w.log = vec![record.to_value()];
    w.reload();
    assert_eq!((w.starts(), w.state()), (vec![15], "Empty"));
    assert_eq!(w.store((token, 2), 30), Err(E::FencedStateEpoch));
}

#[test]
fn members_and_partitions_count_against_the_memory() {
    let mut w = World::new();
    w.share_beat("a", 0);
    w.config.memory_bytes = w.groups.bytes() + 600;
    assert_eq!(
        w.share_beat("b", 0).error_code,
        E::GroupMaxSizeReached.code()
    );
    w.load((T, 0)).unwrap();
    assert_eq!(w.load((T, 1)), Err(E::GroupMaxSizeReached));
    w.load((T, 0)).unwrap();
}
