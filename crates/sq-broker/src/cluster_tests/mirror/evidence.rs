//! What a promotion finds when the copy and the source disagree.

use sq_config::{ConfigEdit, EditKind};

use super::*;
use crate::topics::{AlterError, Alteration};

impl World {
    /// The differences for which a promotion is refused. It goes on, and the id is returned too.
    async fn differences(&self, verify: bool) -> (u64, Vec<String>) {
        let promotion = self.promote(verify, false).await;
        pass(10).await;
        match self
            .admin::<PromotionStep>(MirrorAction::Finish(promotion))
            .await
        {
            Err(reason) if reason.starts_with("the copy differs") => {
                assert!(!self.is_writable());
                (
                    promotion,
                    reason
                        .lines()
                        .skip(1)
                        .map(|line| line.trim().into())
                        .collect(),
                )
            }
            step => panic!("{step:?}"),
        }
    }

    async fn accept(&self, promotion: u64) -> MirrorStatus {
        let step: PromotionStep = self.admin(MirrorAction::Accept(promotion)).await.unwrap();
        assert!(
            step == PromotionStep::Done && self.is_writable(),
            "{step:?}"
        );
        self.status().await
    }

    async fn set_paused(&self, is_paused: bool) {
        let action = if is_paused {
            MirrorAction::Pause
        } else {
            MirrorAction::Resume
        };
        self.admin::<()>(action).await.unwrap();
        pass(3).await;
    }

    pub(super) fn add_topic(&self, name: &'static str, id: u128, log: Log) {
        let (logs, settings) = (vec![log], Vec::new());
        self.source
            .lock()
            .topics
            .insert(name, Topic { id, logs, settings });
    }
}

fn keyed(key: &str, value: Option<&str>) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(1_000, Some(key.as_bytes()), value.map(str::as_bytes), &[]);
    builder.finish()
}

#[tokio::test(start_paused = true)]
async fn missed_records_outlast_a_crash_and_need_consent() {
    for is_standalone in [true, false] {
        // What the source deleted before the mirror began does not count.
        let logs = vec![log(0, &[plain(2)]), Log::default(), log(90, &[])];
        let mut world = World::start(is_standalone, logs).await;
        world.create().await;
        world.set_paused(true).await;
        world.source.lock().topics.get_mut("t").unwrap().logs =
            [5, 10, 100, 20].map(|start| log(start, &[plain(1)])).into();
        world.add_topic("new", 2, log(7, &[plain(1)]));
        world.set_paused(false).await;
        world.crash().await;
        let (promotion, differences) = world.differences(false).await;
        let expected = [
            "new: the source deleted 7 offsets before they were copied",
            "t: the source deleted 43 offsets before they were copied",
        ];
        assert_eq!(differences, expected);
        let status = world.accept(promotion).await;
        assert_eq!(status.accepted_differences, expected);
        assert_eq!(status.totals.missed_records, 50);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_key_or_an_aborted_record_that_only_the_copy_has_is_a_difference() {
    let value = || keyed("k", Some("v"));
    // The first record, what follows the gap, the source's delete.retention.ms, and whether the keys agree.
    for (first, later, retention_ms, agrees) in [
        (value(), vec![keyed("other", Some("v"))], "86400000", false),
        (value(), vec![keyed("other", Some("v"))], "1000", false),
        (in_transaction(1), vec![marker(1, true)], "86400000", false),
        (value(), vec![value()], "1000", true),
    ] {
        let world = World::start(true, vec![log(0, &[first])]).await;
        world.source.lock().topics.get_mut("t").unwrap().settings = vec![
            ("cleanup.policy", "compact"),
            ("min.compaction.lag.ms", "1000000000000000"),
            ("delete.retention.ms", retention_ms),
        ];
        world.create().await;
        world.source.lock().is_throttling = true;
        pass(2).await;
        *world.source.lock().log(0) = Log {
            start: 0,
            ..log(2, &later)
        };
        world.source.lock().is_throttling = false;
        pass(2).await;
        // A copy that was later than the setting allows is verified without being asked.
        let verify = retention_ms != "1000";
        if agrees {
            let promotion = world.promote(verify, false).await;
            assert_eq!(world.finish(promotion).await, PromotionStep::Done);
            continue;
        }
        for verify in [verify, false] {
            let (_, differences) = world.differences(verify).await;
            assert!(
                matches!(&*differences, [one] if one.starts_with("t/0: the copy has a record at offset 0 that the source has removed")),
                "{differences:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn groups_that_are_hidden_or_deleted_are_named_and_none_resumes_beyond_the_end() {
    for is_standalone in [true, false] {
        let mut world = World::start(is_standalone, vec![log(0, &[plain(9)])]).await;
        world.source.lock().groups =
            [("hidden", 1), ("deleted", 2), ("beyond", 50), ("same", 3)].into();
        world.create().await;
        world.source.lock().groups.remove("deleted");
        world.source.lock().hidden.push("hidden");
        world.crash().await;
        pass(3).await;
        assert_eq!(
            world.status().await.groups.unknown,
            ["hidden".into()].into()
        );
        let (promotion, differences) = world.differences(false).await;
        let [deleted, hidden] = &*differences else {
            panic!("{differences:?}");
        };
        assert!(
            deleted
                .starts_with("group \"deleted\" in t/0: it is at 2 here, and the source no longer"),
            "{deleted}"
        );
        assert!(
            hidden.starts_with("group \"hidden\" cannot be compared: the source's user needs"),
            "{hidden}"
        );
        let notes = world.accept(promotion).await.promotion_notes;
        assert_eq!(
            notes,
            [
                "group \"beyond\" in t/0: its offset 50 is beyond the source's end, so it resumes at 9"
            ]
        );
        assert_eq!(
            [
                world.committed("beyond").await.0,
                world.committed("deleted").await.0
            ],
            [9, 2]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_hidden_topic_whose_copy_was_deleted_and_an_earlier_start_are_differences() {
    let world = World::start(true, vec![log(0, &[plain(2), plain(2)])]).await;
    world.cluster.set("undo.window_ms", "0").await;
    world.add_topic("u", 2, log(0, &[plain(1)]));
    world.create().await;
    world.source.lock().hidden.push("u");
    world.source.lock().log(0).start = 2;
    let topics = &world.cluster.brokers[&1].topics;
    let id = topics.current().by_name("u").unwrap().record.id;
    topics.delete(id).await.unwrap();
    pass(2).await;
    world.source.lock().log(0).start = 0;
    let (_, differences) = world.differences(false).await;
    let [start, hidden] = &*differences else {
        panic!("{differences:?}");
    };
    assert!(
        start.starts_with("t/0: the copy starts at offset 2, and the source at 0"),
        "{start}"
    );
    assert!(hidden.starts_with("u: there is no copy"), "{hidden}");
}

#[tokio::test(start_paused = true)]
async fn a_copy_refuses_what_its_mirror_owns_until_it_is_promoted() {
    let world = World::start(true, vec![log(0, &[plain(1)])]).await;
    world.create().await;
    let topics = &world.cluster.brokers[&1].topics;
    let id = topics.current().by_name("t").unwrap().record.id;
    let set = |name: &str, value: &str| {
        let (name, kind) = (name.to_owned(), EditKind::Set(value.to_owned()));
        Alteration::EditConfigs(vec![ConfigEdit { name, kind }])
    };
    let refused = || {
        [
            set("cleanup.policy", "compact"),
            set("retention.ms", "5"),
            set("remote.log.delete.on.disable", "true"),
            Alteration::ReplaceConfigs(sq_config::TopicOverrides::default()),
            Alteration::PartitionCount(2, Vec::new()),
        ]
    };
    for alteration in refused() {
        let outcome = topics.alter(id, alteration, false).await;
        assert!(
            matches!(outcome, Err(AlterError::Mirrored { .. })),
            "{outcome:?}"
        );
    }
    for (name, value) in [
        ("retention.ms", "1000"),
        ("cleanup.policy", "delete"),
        ("undo.window.ms", "0"),
    ] {
        topics.alter(id, set(name, value), false).await.unwrap();
    }
    let promotion = world.promote(false, false).await;
    assert_eq!(world.finish(promotion).await, PromotionStep::Done);
    for alteration in refused() {
        topics.alter(id, alteration, true).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_falls_back_to_offsets_whose_outputs_were_copied() {
    for (is_standalone, is_output_open) in [(true, true), (true, false), (false, false)] {
        let mut world =
            World::start(is_standalone, vec![log(0, &[plain(9)]), Log::default()]).await;
        world.source.lock().groups.insert("g", 4);
        world.create().await;
        let complete_by_ms = SystemClock.wall_ms() + 1_000;
        {
            let source = &mut *world.source.lock();
            source.is_throttling = !is_output_open;
            source.log(1).open = is_output_open.then_some(0);
            source.log(1).push(&in_transaction(1));
            source.groups.insert("g", 9);
        }
        pass(5).await;
        assert_eq!(world.committed("g").await.0, 9);
        world.source.lock().is_down = true;
        world.crash().await;
        let complete_at_ms = world.status().await.complete_at_ms.unwrap();
        assert!(complete_at_ms <= complete_by_ms);
        let rewinds = MirrorAction::Rewinds { topics: Vec::new() };
        let rewinds: Vec<String> = world.admin(rewinds).await.unwrap();
        assert_eq!(world.committed("g").await.0, 9);
        let promotion = world.promote(false, true).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        assert_eq!(world.committed("g").await.0, 4);
        let status = world.status().await;
        assert_eq!(
            status.promotion_notes,
            ["group \"g\" in t/0: it was ahead of the copy, so it goes back from 9 to 4"]
        );
        assert_eq!(
            (status.totals.copied_percent, rewinds),
            (None, status.promotion_notes)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_has_failed_or_is_skipped_moves_no_group_back() {
    type Change = fn(&World);
    let changes: [Change; 3] = [
        |world| world.add_topic("u", 3, log(0, &[plain(7)])),
        |world| world.add_topic("u", 2, log(0, &[batch(None, 1, 11), plain(7)])),
        |world| world.add_topic("not a name", 4, log(0, &[plain(7)])),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let world = World::start(case < 2, vec![log(0, &[plain(9)])]).await;
        world.add_topic("u", 2, log(0, &[plain(1)]));
        world.source.lock().groups.insert("g", 4);
        world.create().await;
        world.source.lock().epoch += 1;
        change(&world);
        pass(5).await;
        let status = world.status().await;
        assert!(
            status.state == "failed" || !status.skipped_topics.is_empty(),
            "{status:?}"
        );
        world.source.lock().groups.insert("g", 9);
        pass(5).await;
        world.source.lock().is_down = true;
        let promotion = world.promote(false, true).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        assert_eq!(world.committed("g").await.0, 9, "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_markers_of_a_forced_promotion_hide_no_record_of_the_source() {
    for is_standalone in [true, false] {
        let batches = [plain(3), in_transaction(1), in_transaction(2)];
        let mut world = World::start(is_standalone, vec![log(0, &batches)]).await;
        world.source.lock().log(0).open = Some(3);
        world.create().await;
        world.source.lock().is_down = true;
        assert_eq!(
            world.status().await.topics[0].partitions[0].open_from,
            Some(3)
        );
        // The second attempt finds no open transaction.
        world.promote(false, true).await;
        pass(2).await;
        world.crash().await;
        let promotion = world.promote(false, true).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        world.source.lock().log(0).push(&plain(1));
        world.source.lock().is_down = false;
        pass(5).await;
        let status = world.status().await;
        let end = status.topics[0].partitions[0].end_offset;
        assert_eq!(
            (&*status.state, end, world.offsets(0)[2]),
            ("source-grew", Some(5), 7)
        );
        assert!(status.accepted_differences[0].contains("open from offset 3 on"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lag_that_cannot_be_known_is_not_shown() {
    let mut world = World::start(true, vec![log(0, &[plain(1)])]).await;
    world.source.lock().groups.insert("g", 1);
    world.create().await;
    assert_eq!(world.status().await.totals.lag_records, Some(0));
    world.set_paused(true).await;
    let totals = world.status().await.totals;
    assert_eq!((totals.lag_records, totals.copied_percent), (None, None));
    world.source.lock().is_down = true;
    world.set_paused(false).await;
    world.crash().await;
    pass(1).await;
    let status = world.status().await;
    assert_eq!(
        (status.totals.lag_records, status.groups.unknown),
        (None, ["g".into()].into())
    );
    assert_eq!(
        world.cluster.brokers[&1].mirrors.gauges()[0].unknown_partitions,
        1
    );
}

#[tokio::test(start_paused = true)]
async fn the_watch_reports_a_topic_that_is_written_anew_and_when_it_cannot_look() {
    type Change = fn(&mut Script);
    let world = World::start(true, vec![log(0, &[plain(5)])]).await;
    world.create().await;
    let promotion = world.promote(false, false).await;
    assert_eq!(world.finish(promotion).await, PromotionStep::Done);
    world.set_paused(true).await;
    let changes: [(Change, bool); 4] = [
        (|s| s.hidden.push("t"), true),
        (|s| s.hidden.clear(), false),
        (|s| s.is_down = true, true),
        (|s| (s.is_down, s.topics) = (false, [].into()), false),
    ];
    for (change, is_blind) in changes {
        change(&mut world.source.lock());
        pass(3).await;
        let status = world.status().await;
        let is_reported = status
            .errors
            .iter()
            .any(|e| e.contains("cannot watch the source"));
        let is_failing = world.cluster.brokers[&1].mirrors.gauges()[0].is_failing;
        assert_eq!(
            (&*status.topics[0].state, is_reported, is_failing),
            ("promoted", is_blind, is_blind)
        );
    }
    world.add_topic("t", 7, log(0, &[plain(1)]));
    pass(3).await;
    assert_eq!(world.status().await.state, "source-grew");
}

#[tokio::test(start_paused = true)]
async fn the_watch_ignores_only_abort_markers() {
    let writes: [fn(&mut Log); 5] = [
        |log| log.push(&plain(1)),
        |log| log.push(&in_transaction(1)),
        |log| log.push(&marker(1, true)),
        // Compaction, and then retention, has removed what was written.
        |log| log.end += 1,
        |log| log.start = log.end,
    ];
    for (case, write) in writes.into_iter().enumerate() {
        let world = World::start(case > 0, vec![log(0, &[plain(5)])]).await;
        world.create().await;
        let promotion = world.promote(false, false).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        // More than one fetch returns.
        for producer in 0..2000 {
            world.source.lock().log(0).push(&marker(producer, false));
        }
        for start in [0, 2005] {
            world.source.lock().log(0).start = start;
            pass(3).await;
            let status = world.status().await;
            assert_eq!((&*status.state, status.errors), ("promoted", vec![]));
        }
        world.source.lock().log(0).push(&marker(1, false));
        write(world.source.lock().log(0));
        world.source.lock().log(0).push(&marker(1, false));
        pass(3).await;
        assert_eq!(world.status().await.state, "source-grew", "case {case}");
    }
}
