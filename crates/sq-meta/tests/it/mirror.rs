//! Mirrors and their promotions in the metadata.

use std::sync::Arc;

use sq_meta::codec::{operation, snapshot};
use sq_meta::{
    BrokerId, CopyFailure, CopyReport, EvidenceChange, FailureKind, Finding, Mirror, MirrorChange,
    MirrorConfig, MirrorPhase, NewPartition, Operation, PartitionEvidence, PartitionId,
    PromotionRequest, SwitchChange,
};
use uuid::Uuid;

use crate::support::{Cluster, check_feed, new_topic, segment, topic_id};

/// Returns whether the change to the mirror `m` was accepted.
fn change(cluster: &mut Cluster, change: MirrorChange) -> bool {
    let given = Operation::Mirror("m".into(), Box::new(change));
    let bytes = operation::encode(&given);
    assert_eq!(operation::decode(&bytes).unwrap(), given);
    assert!((0..bytes.len()).all(|len| operation::decode(&bytes[..len]).is_err()));
    let before = cluster.meta.clone();
    let is_accepted = cluster.meta.execute(&given).is_ok();
    assert!(is_accepted || cluster.meta == before);
    check_feed(&before, &cluster.meta);
    let stored = snapshot::encode(&cluster.meta);
    assert_eq!(snapshot::decode(&stored).unwrap(), cluster.meta);
    is_accepted
}

fn mirror(cluster: &Cluster) -> &Mirror {
    &cluster.meta.mirrors()["m"]
}

fn is_mirrored(cluster: &Cluster, topic: u128) -> bool {
    let topic = cluster.meta.topic(topic_id(topic)).unwrap();
    cluster.meta.mirror_of(topic).is_some()
}

fn create(topic: u128, name: &str) -> MirrorChange {
    let partition = NewPartition::empty(BrokerId(0), segment(topic.try_into().unwrap(), &[0]));
    MirrorChange::CreateTopic(Uuid::from_u128(9), new_topic(topic, name, vec![partition]))
}

/// A mirror of the topics 2 and 3, beside the ordinary topic 1.
fn mirroring() -> Cluster {
    let mut cluster = Cluster::new();
    let config = MirrorConfig {
        source_config: "/etc/source.properties".into(),
        source_cluster_id: "source".into(),
        excluded_groups: "test.*".into(),
        ..MirrorConfig::default()
    };
    for step in [MirrorChange::Create(config), create(2, "a"), create(3, "b")] {
        assert!(change(&mut cluster, step.clone()) && change(&mut cluster, step));
    }
    cluster
}

fn report(topic: u128, epoch: u32, report: CopyReport) -> MirrorChange {
    let (topic, partition) = (topic_id(topic), 0);
    MirrorChange::Report(PartitionId { topic, partition }, epoch, report)
}

fn promote(cluster: &mut Cluster, request: PromotionRequest) -> u64 {
    assert!(change(cluster, MirrorChange::Promote(request)));
    mirror(cluster).promotion.as_ref().unwrap().id
}

fn end(cluster: &mut Cluster, topic: u128, promotion: u64) -> bool {
    let offset = 7;
    change(
        cluster,
        report(topic, 0, CopyReport::Ended { promotion, offset }),
    )
}

fn offsets_copied(cluster: &Cluster, shard: u32) -> MirrorChange {
    let round = mirror(cluster).promotion.as_ref().unwrap().round;
    MirrorChange::OffsetsCopied(round, [shard].into())
}

#[test]
fn a_promotion_needs_every_end_and_then_every_shard() {
    let cluster = &mut mirroring();
    let id = promote(cluster, PromotionRequest::default());
    let finish = MirrorChange::Finish(id, 2);
    assert!(end(cluster, 2, id));
    assert!(!change(cluster, offsets_copied(cluster, 0)));
    assert!(!end(cluster, 3, id - 1));
    assert!(!change(cluster, report(3, 1, CopyReport::Reopened)));
    assert!(end(cluster, 3, id));
    let late = offsets_copied(cluster, 1);
    assert!(change(cluster, offsets_copied(cluster, 0)));
    assert!(!change(cluster, finish.clone()));
    // The source grows, so the offsets that were read before do not count.
    assert!(change(cluster, report(2, 0, CopyReport::Reopened)) && end(cluster, 2, id));
    assert!(!change(cluster, late));
    assert!(change(cluster, offsets_copied(cluster, 1)));
    assert!(!change(cluster, finish.clone()) && is_mirrored(cluster, 2));
    assert!(change(cluster, offsets_copied(cluster, 0)));
    assert!(change(cluster, finish.clone()) && change(cluster, finish));
    assert!(!is_mirrored(cluster, 2) && !is_mirrored(cluster, 3));
    assert!(!change(cluster, report(2, 0, CopyReport::Reopened)));
    assert!(!change(cluster, create(4, "late")));
    assert!(change(cluster, MirrorChange::SourceGrew(topic_id(2))));
    assert_eq!(mirror(cluster).topics["a"].phase, MirrorPhase::SourceGrew);
    assert!(change(cluster, MirrorChange::Delete) && cluster.meta.mirrors().is_empty());
}

#[test]
fn only_a_forced_promotion_passes_a_failure_and_a_new_one_starts_over() {
    let cluster = &mut mirroring();
    let id = promote(cluster, PromotionRequest::default());
    assert!(end(cluster, 2, id) && end(cluster, 3, id));
    let failure = CopyFailure {
        reason: "why".into(),
        kind: FailureKind::Final,
    };
    assert!(change(cluster, report(2, 0, CopyReport::Failed(failure))));
    assert!(change(cluster, MirrorChange::Resume));
    let failed = mirror(cluster).topics["a"].id;
    assert!(cluster.meta.check_may_lose(failed).is_err());
    assert!(!end(cluster, 2, id));
    let forced = PromotionRequest {
        topics: [new_topic(2, "a", vec![]).name].into(),
        force: true,
        is_fenced: false,
        verify: false,
    };
    let id = promote(cluster, forced);
    assert!(cluster.meta.check_may_lose(failed).is_ok());
    assert!(mirror(cluster).topics["b"].ends.is_empty() && !end(cluster, 3, id));
    assert!(end(cluster, 2, id) && change(cluster, MirrorChange::Finish(id, 0)));
    assert!(!is_mirrored(cluster, 2) && is_mirrored(cluster, 3));
    assert!(!change(cluster, MirrorChange::Delete));
}

#[test]
fn a_deleted_topic_is_copied_again_unless_it_was_promoted() {
    let cluster = &mut mirroring();
    let only_a = PromotionRequest {
        topics: [new_topic(2, "a", vec![]).name].into(),
        ..PromotionRequest::default()
    };
    let id = promote(cluster, only_a);
    assert!(end(cluster, 2, id) && change(cluster, MirrorChange::Finish(id, 0)));
    for topic in [2, 3].map(topic_id) {
        cluster.must(&Operation::DeleteTopic { topic });
        for broker in (0..4).map(BrokerId) {
            cluster.must(&Operation::ForgetDeleted { topic, broker });
        }
    }
    assert!(!change(cluster, create(4, "a")) && change(cluster, create(5, "b")));
}

#[test]
fn an_adopted_topic_is_given_back_unless_it_has_proved_empty() {
    let (cluster, topic) = (&mut mirroring(), topic_id(1));
    for is_empty in [false, true] {
        assert!(change(cluster, MirrorChange::Adopt(topic, Uuid::nil())));
        assert!(is_mirrored(cluster, 1));
        assert!(!change(cluster, report(1, 0, CopyReport::Reopened)));
        assert!(change(cluster, MirrorChange::Adopted(topic, is_empty)));
        assert_eq!(is_mirrored(cluster, 1), is_empty);
    }
    assert!(!change(cluster, MirrorChange::Adopted(topic, false)));
    assert!(change(cluster, MirrorChange::Pause) && !change(cluster, create(4, "c")));
    assert!(change(cluster, MirrorChange::Resume) && change(cluster, create(4, "c")));
}

#[test]
fn evidence_is_stored_only_once_reported_and_only_by_the_leader() {
    let cluster = &mut mirroring();
    let (topic, name) = (topic_id(2), new_topic(2, "a", vec![]).name);
    cluster.must(&Operation::DeleteTopic { topic: topic_id(3) });
    assert_eq!(mirror(cluster).evidence, None);
    let missed = |epoch, offsets| {
        let mut stored = PartitionEvidence {
            difference: Some("why".into()),
            ..PartitionEvidence::default()
        };
        stored.miss(&(0..5));
        stored.miss(&offsets);
        EvidenceChange::Partition(
            PartitionId {
                topic,
                partition: 0,
            },
            epoch,
            stored,
        )
    };
    let record = |cluster: &mut Cluster, new| change(cluster, MirrorChange::Evidence(new));
    let unlisted = new_topic(4, "c", vec![]).name;
    for (new, is_accepted) in [
        (missed(0, 3..9), true),
        (missed(0, 0..5), true),
        (missed(1, 9..20), false),
        (
            EvidenceChange::Begin([(name.clone(), Arc::default())].into()),
            false,
        ),
        (
            EvidenceChange::Begin([(unlisted, Arc::default())].into()),
            true,
        ),
        (
            EvidenceChange::Groups(["g".into(), "h".into()].into(), ["h".into()].into()),
            true,
        ),
        (
            EvidenceChange::GroupSettings("g".into(), [("k".into(), "v".into())].into()),
            true,
        ),
        (EvidenceChange::Complete(7), true),
    ] {
        assert_eq!(record(cluster, new), is_accepted);
    }
    let found =
        |round, text: &str| EvidenceChange::Found(round, [Finding::Note(text.into())].into());
    let id = promote(cluster, PromotionRequest::default());
    assert!(record(cluster, found(id, "outdated")) && end(cluster, 2, id));
    let round = mirror(cluster).promotion.as_ref().unwrap().round;
    assert!(!record(cluster, found(id, "late")) && record(cluster, found(round, "kept")));
    assert!(change(cluster, MirrorChange::Finish(id, 0)));
    let evidence = mirror(cluster).evidence.as_ref().unwrap();
    assert_eq!(evidence.accepted, [Finding::Note("kept".into())].into());
    assert_eq!(*evidence.groups, ["g".into()].into());
    assert_eq!(evidence.partition(&name, 0).missed, 9);
}

#[test]
fn a_fenced_topic_rejoins_or_is_renamed_only_once_it_has_settled() {
    let cluster = &mut Cluster::new();
    let switch = |cluster: &mut Cluster, step| change(cluster, MirrorChange::Switch(step));
    let (id, old_name) = (
        topic_id(1),
        cluster.meta.topic(topic_id(1)).unwrap().name.clone(),
    );
    let fence = |other: &str| {
        let topics = [id].into();
        SwitchChange::Fence(MirrorConfig::default(), other.into(), topics)
    };
    let settled = || SwitchChange::Settled(id, [(0, 7)].into());
    let diverge =
        |name| SwitchChange::Diverge(id, new_topic(9, name, vec![]).name, [(0, 5)].into());
    assert!(switch(cluster, fence("east")) && switch(cluster, fence("east")));
    assert!(is_mirrored(cluster, 1) && mirror(cluster).is_paused);
    for early in [
        fence("other"),
        SwitchChange::Rejoin(id, Uuid::from_u128(9)),
        diverge("kept"),
    ] {
        assert!(!switch(cluster, early));
    }
    assert!(!change(cluster, MirrorChange::Delete));
    assert!(switch(cluster, SwitchChange::Release(id)) && !is_mirrored(cluster, 1));
    assert!(switch(cluster, fence("east")) && switch(cluster, settled()));

    let fenced = cluster.meta.clone();
    assert!(switch(
        cluster,
        SwitchChange::Rejoin(id, Uuid::from_u128(9))
    ));
    assert_eq!(
        mirror(cluster).topics[&old_name].phase,
        MirrorPhase::Copying
    );
    for late in [SwitchChange::Release(id), settled(), diverge("kept")] {
        assert!(!switch(cluster, late));
    }

    cluster.meta = fenced;
    assert!(!switch(cluster, diverge(old_name.as_str())));
    assert!(switch(cluster, diverge("kept")) && switch(cluster, diverge("kept")));
    assert_eq!(cluster.meta.topic(id).unwrap().name.as_str(), "kept");
    assert!(cluster.meta.undo().topics.is_empty() && !is_mirrored(cluster, 1));
    assert_eq!(mirror(cluster).diverged[&id].name, old_name);
}

#[test]
fn a_fenced_promotion_leaves_out_a_later_topic_and_waits_for_no_deleted_one() {
    let cluster = &mut mirroring();
    let deleted = CopyFailure {
        reason: "deleted".into(),
        kind: FailureKind::SourceDeleted,
    };
    let (topic, partition) = (topic_id(2), 0);
    for step in [
        report(3, 0, CopyReport::Failed(deleted)),
        MirrorChange::Switch(SwitchChange::Fork(PartitionId { topic, partition }, 0, 4)),
        MirrorChange::Switch(SwitchChange::FollowAccess(true)),
        MirrorChange::Switch(SwitchChange::Followed([1, 2].into(), [1].into())),
    ] {
        assert!(change(cluster, step));
    }
    assert_eq!(mirror(cluster).followed_access, Some(Arc::new([2].into())));
    let request = PromotionRequest {
        topics: mirror(cluster).topics.keys().cloned().collect(),
        is_fenced: true,
        ..PromotionRequest::default()
    };
    let id = promote(cluster, request);
    assert!(mirror(cluster).topics["a"].forks.is_empty());
    assert!(change(cluster, create(4, "c")) && end(cluster, 2, id) && end(cluster, 3, id));
    assert!(change(cluster, MirrorChange::Finish(id, 0)));
    assert!(!is_mirrored(cluster, 3) && is_mirrored(cluster, 4) && !mirror(cluster).is_promoted);
}
