//! Mirroring a scripted source, standalone and in a cluster.

mod evidence;
mod outcomes;
mod source;

use std::path::Path;

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use parking_lot::Mutex;
use source::{Log, Script, Topic};
use sq_protocol::admin::mirror::{
    Found, MirrorAction, MirrorCommand, MirrorOptions, MirrorStatus, PromotionStep,
};
use sq_protocol::batch::{BatchBuilder, Marker, Unpacked, empty_batch, unsynced_batch};
use sq_sim::FileSystem;

use super::*;
use crate::testing::batch;

const FILE: &str = "/source.properties";

struct World {
    cluster: Cluster,
    source: Arc<Mutex<Script>>,
}

impl World {
    /// The source has the topic `t` with these logs.
    async fn start(is_standalone: bool, logs: Vec<Log>) -> Self {
        let cluster = Cluster {
            is_standalone,
            settings: "mirror.quiet_ms = 2000\nmirror.topics_interval_ms = 1000\n\
                       mirror.offsets_interval_ms = 1000\nretention_check_interval_ms = 1000",
            ..Cluster::default()
        };
        // The test batches are from 1970.
        let settings = vec![("retention.ms", "1000")];
        let script = Script {
            cluster_id: "source",
            topics: [(
                "t",
                Topic {
                    id: 1,
                    logs,
                    settings,
                },
            )]
            .into(),
            ..Script::default()
        };
        let mut world = Self {
            source: source::start(&cluster.network, script).await,
            cluster,
        };
        for id in 1..=if is_standalone { 1 } else { 3 } {
            world.boot(id).await;
            let (fs, text) = (
                &world.cluster.disks[&id],
                format!("bootstrap.servers={}", source::ADDRESS),
            );
            let file = fs.create_new(Path::new(FILE)).await.unwrap();
            file.write_at(0, &[text.into()]).await.unwrap();
        }
        world
    }

    async fn boot(&mut self, id: u32) {
        self.cluster.boot(&[id]).await;
    }

    /// Kills the leader of partition 0, and starts it again.
    async fn crash(&mut self) {
        let id = self.leader(0);
        self.cluster.kill(&[id]).await;
        self.boot(id).await;
    }

    fn leader(&self, partition: i32) -> u32 {
        let leads = |id: &u32| {
            self.cluster
                .partition(*id, partition)
                .try_readable()
                .is_ok()
        };
        self.cluster.brokers.keys().copied().find(leads).unwrap()
    }

    fn partition(&self, index: i32) -> Partition {
        self.cluster.partition(self.leader(index), index)
    }

    /// The start offset, the last stable offset and the end offset.
    fn offsets(&self, index: i32) -> [u64; 3] {
        let reader = self.partition(index).try_readable().unwrap();
        let (start, end) = (reader.start_offset(), reader.high_watermark());
        [start, reader.stable_offset(start, end), end]
    }

    fn is_writable(&self) -> bool {
        let writable = |broker: &TestBroker| {
            let topics = broker.topics.current();
            topics.by_name("t").unwrap().check_writable().is_ok()
        };
        self.cluster.brokers.values().all(writable)
    }

    async fn admin<T: DeserializeOwned>(&self, action: MirrorAction) -> Result<T, String> {
        let command = AdminCommand::Mirror(MirrorCommand::Named("m".into(), action));
        self.cluster.admin(&command).await
    }

    async fn try_create(&self) -> Result<Found, String> {
        let options = MirrorOptions {
            source_config: Some(FILE.into()),
            ..MirrorOptions::default()
        };
        self.admin(MirrorAction::Create(options)).await
    }

    async fn create(&self) {
        self.try_create().await.unwrap();
        pass(3).await;
    }

    async fn status(&self) -> MirrorStatus {
        self.admin(MirrorAction::Status).await.unwrap()
    }

    async fn failure(&self) -> String {
        let status = self.status().await;
        assert_eq!(status.state, "failed", "{status:?}");
        status.topics[0].error.clone().unwrap()
    }

    async fn promote(&self, verify: bool, force: bool) -> u64 {
        let topics = Vec::new();
        let action = MirrorAction::Promote {
            topics,
            verify,
            force,
        };
        self.admin(action).await.unwrap()
    }

    async fn finish(&self, promotion: u64) -> PromotionStep {
        pass(6).await;
        self.admin(MirrorAction::Finish(promotion)).await.unwrap()
    }

    /// The group's offset and leader epoch in partition 0.
    async fn committed(&self, group: &'static str) -> (i64, i32) {
        let id = self.cluster.brokers[&1].coordinator.leader(group).unwrap();
        let coordinator = &self.cluster.brokers[&id.cast_unsigned().max(1)].coordinator;
        let request = OffsetFetchRequestGroup::default().with_topics(None);
        let request = request.with_group_id(text(group).into());
        let fetched = coordinator.submit(group, move |all, cx| all.fetch_offsets(cx, &request));
        let topics = fetched.await.response().await.unwrap().unwrap();
        let found = &topics[0].partitions[0];
        (found.committed_offset, found.committed_leader_epoch)
    }
}

fn log(start: i64, batches: &[Bytes]) -> Log {
    let mut log = Log {
        start,
        end: start,
        ..Log::default()
    };
    for batch in batches {
        log.push(batch);
    }
    log
}

fn plain(records: i32) -> Bytes {
    batch(None, records, 10)
}

fn in_transaction(producer_id: i64) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.set_producer(producer_id, 0, 0);
    builder.set_transactional();
    builder.push(1_000, Some(b"k"), Some(b"v"), &[]);
    builder.finish()
}

/// As Kafka writes it: with the same coordinator epoch in every one.
fn marker(producer_id: i64, is_commit: bool) -> Bytes {
    let (producer_epoch, number) = (0, Some(0));
    Marker {
        producer_id,
        producer_epoch,
        is_commit,
        number,
    }
    .encode(1_000)
}

#[tokio::test(start_paused = true)]
async fn offsets_gaps_and_transactions_survive_the_copy_and_a_crash() {
    const FAR: u64 = 10_000_000_000;
    for is_standalone in [true, false] {
        let thinned = Unpacked::new(plain(3), 1 << 20).unwrap();
        let thinned = thinned.retain(|r| r.offset == 0).unwrap().unwrap().batch;
        let mut first = log(
            0,
            &[
                in_transaction(1),
                marker(1, true),
                in_transaction(1),
                thinned,
            ],
        );
        first.end += 10;
        for batch in [
            empty_batch(0, 2, 0),
            marker(1, false),
            in_transaction(2),
            plain(1),
        ] {
            first.push(&batch);
        }
        let mut second = log(FAR.cast_signed(), &[plain(5)]);
        second.start += 2;
        let mut world = World::start(is_standalone, vec![first, second]).await;
        world.create().await;
        for _ in 0..2 {
            assert_eq!(world.offsets(0), [0, 19, 21]);
            assert_eq!(world.offsets(1), [FAR + 2, FAR + 5, FAR + 5]);
            let reader = world.partition(0).try_readable().unwrap();
            let mut batches = reader.read(0, 1 << 20).await.unwrap();
            batches.retain(|batch| batch.base_offset < 19);
            let ends: Vec<_> = batches.iter().map(|batch| batch.end_offset).collect();
            assert_eq!(ends, [1, 2, 3, 6, 18, 19]);
            let aborted = reader.aborted_in(0, &batches).unwrap();
            assert_eq!(
                aborted.iter().map(|a| a.first_offset).collect::<Vec<_>>(),
                [2]
            );
            // A consumer inside the thinned batch must get a record.
            assert_eq!(
                reader.read(4, 1).await.unwrap().last().unwrap().end_offset,
                19
            );
            world.crash().await;
        }
        world.source.lock().log(0).push(&marker(2, true));
        pass(2).await;
        assert_eq!(world.offsets(0), [0, 22, 22]);
        let status = world.status().await;
        assert_eq!(
            (&*status.state, status.totals.lag_records),
            ("copying", Some(0))
        );
        assert!(status.errors.is_empty() && !world.is_writable());
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_the_source_deleted_first_are_counted_and_hold_no_transaction_open() {
    for is_standalone in [true, false] {
        let world = World::start(is_standalone, vec![log(0, &[in_transaction(1)])]).await;
        world.create().await;
        *world.source.lock().log(0) = log(8, &[plain(2)]);
        pass(3).await;
        assert_eq!(world.offsets(0), [8, 10, 10]);
        assert_eq!(world.status().await.totals.missed_records, 7);
        let reader = world.partition(0).try_readable().unwrap();
        let batches = reader.read(8, 1).await.unwrap();
        assert_eq!(reader.aborted_in(8, &batches), Some(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_that_has_changed_fails_the_copy_and_deletes_nothing() {
    type Change = fn(&mut Script);
    let changes: [(Change, &str); 5] = [
        (
            |s| *s.log(0) = log(0, &[plain(2)]),
            "ends at offset 2, before the copy's end at 4",
        ),
        (
            |s| *s.log(0) = log(0, &[plain(2), batch(None, 2, 11), plain(9)]),
            "other records than the copy at offset 2",
        ),
        (|s| s.topics.get_mut("t").unwrap().id = 2, "created anew"),
        (|s| s.cluster_id = "other", "now cluster \"other\""),
        (
            |s| s.log(0).push(&[&plain(1)[..70], &[9; 8]].concat().into()),
            "offset 4 cannot be copied",
        ),
    ];
    for (change, expected) in changes {
        let mut world = World::start(true, vec![log(0, &[plain(2), plain(2)])]).await;
        world.create().await;
        world.source.lock().epoch += 1;
        change(&mut world.source.lock());
        pass(40).await;
        world.crash().await;
        let failure = world.failure().await;
        assert!(failure.contains(expected), "{failure}");
        assert_eq!(world.offsets(0), [0, 4, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_copy_starts_over_and_a_silent_source_only_delays_it() {
    let world = World::start(true, vec![log(0, &[plain(4)])]).await;
    world.create().await;
    world.source.lock().is_down = true;
    pass(30).await;
    let status = world.status().await;
    assert_eq!((&*status.state, status.errors.len()), ("copying", 2));
    assert!(status.totals.lag_ms > Some(29_000) && world.offsets(0) == [0, 4, 4]);
    *world.source.lock().log(0) = log(0, &[plain(3)]);
    world.source.lock().is_down = false;
    pass(45).await;
    assert!(
        world
            .failure()
            .await
            .contains("delete the topic on this cluster")
    );
    let topics = &world.cluster.brokers[&1].topics;
    let id = topics.current().by_name("t").unwrap().record.id;
    topics.delete(id).await.unwrap();
    pass(3).await;
    assert_eq!(
        (&*world.status().await.state, world.offsets(0)),
        ("copying", [0, 3, 3])
    );
}

#[tokio::test(start_paused = true)]
async fn a_copy_goes_on_when_its_deleted_source_returns() {
    for (is_standalone, is_created_again) in [(true, false), (true, true), (false, true)] {
        let mut world = World::start(is_standalone, vec![log(0, &[plain(4)])]).await;
        world.create().await;
        let mut old = world.source.lock().topics.remove("t").unwrap();
        if is_created_again {
            world.add_topic("t", 2, log(0, &[plain(9)]));
        }
        pass(20).await;
        let error = world.status().await.topics[0].error.clone().unwrap();
        assert!(error.contains("goes on if the source undoes"), "{error}");
        if is_created_again {
            world.crash().await;
            pass(6).await;
        }
        old.logs[0].push(&plain(1));
        world.source.lock().topics.insert("t", old);
        pass(10).await;
        let state = world.status().await.state;
        assert_eq!((&*state, world.offsets(0)), ("copying", [0, 5, 5]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_the_source_deletes_fails_nothing_until_it_is_created_anew() {
    for is_standalone in [true, false] {
        let world = World::start(is_standalone, vec![log(0, &[plain(4)])]).await;
        world.add_topic("scratch", 2, log(0, &[plain(1)]));
        world.create().await;
        let observe = async || {
            pass(30).await;
            let status = world.status().await;
            let gauges = &world.cluster.brokers[&1].mirrors.gauges()[0];
            let numbers = [gauges.failed_partitions, gauges.deleted_topics];
            (status.state, status.topics[0].state.clone(), numbers)
        };
        world.source.lock().topics.remove("scratch");
        let deleted = ("copying".into(), "source-deleted".into(), [0, 1]);
        assert_eq!(observe().await, deleted);
        assert_eq!(world.status().await.totals.lag_ms, Some(0));
        world.add_topic("scratch", 3, log(0, &[plain(1)]));
        assert_eq!(observe().await, ("failed".into(), "failed".into(), [1, 0]));

        world.source.lock().topics.remove("scratch");
        world.admin::<()>(MirrorAction::Resume).await.unwrap();
        assert_eq!(observe().await, deleted);
        let promotion = world.promote(false, false).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        let status = world.status().await;
        assert!(status.promotion_notes[0].starts_with("scratch: the source has deleted it"));
        assert_eq!(status.topics[0].partitions[0].end_offset, Some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_return_at_the_source_return_in_the_copy_if_it_had_them() {
    for is_standalone in [true, false] {
        let world = World::start(is_standalone, vec![log(3, &[plain(2), plain(2)])]).await;
        world.create().await;
        for (theirs, ours) in [(7, 7), (5, 5), (0, 3), (5, 5)] {
            world.source.lock().log(0).start = theirs;
            pass(3).await;
            assert_eq!(world.offsets(0), [ours, 7, 7]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_topics_partitions_and_settings_are_followed_unless_paused() {
    let world = World::start(false, vec![log(0, &[plain(1)])]).await;
    world.create().await;
    world.admin::<()>(MirrorAction::Pause).await.unwrap();
    pass(1).await;
    {
        let topics = &mut world.source.lock().topics;
        let topic = topics.get_mut("t").unwrap();
        topic.logs = vec![log(0, &[plain(1), plain(1)]), log(0, &[plain(7)])];
        topic.settings = vec![("cleanup.policy", "compact"), ("vendor.x", "1")];
        let logs = vec![Log::default()];
        topics.insert(
            "u",
            Topic {
                id: 2,
                logs,
                settings: Vec::new(),
            },
        );
    }
    pass(5).await;
    assert_eq!(
        (world.status().await.totals.partitions, world.offsets(0)[2]),
        (1, 1)
    );
    world.admin::<()>(MirrorAction::Resume).await.unwrap();
    pass(5).await;
    assert_eq!([world.offsets(0)[2], world.offsets(1)[2]], [2, 7]);
    let status = world.status().await;
    assert_eq!(
        (status.topics.len(), status.skipped_settings),
        (2, ["vendor.x".into()].into())
    );
    let topics = world.cluster.brokers[&2].topics.current();
    let topic = topics.by_name("t").unwrap();
    assert!(topic.compaction.is_some() && topic.replicas.wanted == 3);
}

#[tokio::test(start_paused = true)]
async fn a_copy_can_be_reassigned_and_goes_on_copying() {
    let world = World::start(false, vec![log(0, &[plain(1)])]).await;
    world.create().await;
    let target = world.leader(0) % 3 + 1;
    assert_eq!(world.cluster.reassign(&[&[target.cast_signed()]]).await, 0);
    {
        let topics = &mut world.source.lock().topics;
        let topic = topics.get_mut("t").unwrap();
        topic.logs = vec![log(0, &[plain(1), plain(1)])];
        topic.settings = vec![("retention.ms", "2000")];
    }
    pass(5).await;
    world.cluster.finish_on(&[target]).await;
    assert_eq!(world.offsets(0), [0, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn creation_waits_for_a_coordinator_that_is_loading() {
    let world = World::start(true, vec![Log::default()]).await;
    world.source.lock().groups.insert("g", 0);
    world.source.lock().is_loading = true;
    let load = async {
        pass(2).await;
        world.source.lock().is_loading = false;
    };
    let (found, ()) = tokio::join!(world.try_create(), load);
    assert_eq!(found.unwrap().groups, 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_topic_without_records_is_taken_over() {
    let world = World::start(false, vec![log(5, &[plain(1)]), Log::default()]).await;
    world.cluster.create(1, 2, &[]).await;
    world.cluster.append(2, 0, plain(1)).await;
    let refusal = world.try_create().await.unwrap_err();
    assert!(
        refusal.contains("t: a topic of this name has had records here"),
        "{refusal}"
    );
    assert!(
        world.is_writable()
            && world
                .admin::<MirrorStatus>(MirrorAction::Status)
                .await
                .is_err()
    );
    let topics = &world.cluster.brokers[&1].topics;
    let id = topics.current().by_name("t").unwrap().record.id;
    topics.delete(id).await.unwrap();
    world.cluster.create(1, 2, &[]).await;
    world.create().await;
    assert_eq!([world.offsets(0), world.offsets(1)], [[5, 6, 6], [0; 3]]);
    assert!(!world.is_writable());
}

#[tokio::test(start_paused = true)]
async fn a_promotion_waits_for_the_source_and_survives_crashes() {
    for is_standalone in [true, false] {
        let mut world = World::start(is_standalone, vec![log(0, &[in_transaction(1)])]).await;
        world.source.lock().log(0).open = Some(0);
        world.source.lock().groups.insert("g", 0);
        world.create().await;
        let promotion = world.promote(true, false).await;
        let waiting = vec!["t/0: the source has an open transaction".to_owned()];
        assert_eq!(
            world.finish(promotion).await,
            PromotionStep::Waiting(waiting)
        );
        world.crash().await;
        world.source.lock().log(0).open = None;
        // Each write comes after the leader has recorded its final end.
        for batch in [marker(1, true), plain(3)] {
            world.source.lock().log(0).push(&batch);
            let end = world.source.lock().log(0).end;
            world.source.lock().groups.insert("g", end);
            pass(6).await;
            assert!(!world.is_writable());
        }
        world.crash().await;
        for _ in 0..2 {
            assert_eq!(world.finish(promotion).await, PromotionStep::Done);
            assert!(world.is_writable());
        }
        assert_eq!(world.committed("g").await, (5, -1));
        let status = world.status().await;
        assert_eq!(
            (&*status.state, status.groups.copied.len()),
            ("promoted", 0)
        );
        world.source.lock().log(0).push(&plain(1));
        pass(3).await;
        assert_eq!(world.status().await.state, "source-grew");
        // Retention is the topic's own again.
        assert_eq!(world.offsets(0), [5, 5, 5]);
    }
}

#[tokio::test(start_paused = true)]
async fn offsets_that_the_source_skips_count_as_neither_speed_nor_records() {
    let skipped = || unsynced_batch(0, 1 << 20, 0);
    let world = World::start(true, vec![log(0, &[plain(1)])]).await;
    world.create().await;
    world.source.lock().log(0).push(&skipped());
    pass(1).await;
    let status = world.status().await;
    let copy = &status.topics[0].partitions[0];
    assert_eq!(copy.end_offset, Some(1 + (1 << 20)));
    assert_eq!(
        (
            copy.lag_records,
            copy.missed_records,
            copy.records_per_second
        ),
        (Some(0), 0, 0)
    );
    let promotion = world.promote(false, false).await;
    assert_eq!(world.finish(promotion).await, PromotionStep::Done);
    for (batch, expected) in [(skipped(), "promoted"), (plain(1), "source-grew")] {
        world.source.lock().log(0).push(&batch);
        pass(3).await;
        assert_eq!(world.status().await.state, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_verified_promotion_finds_an_earlier_difference() {
    let mut world = World::start(true, vec![log(0, &[plain(1), plain(2)])]).await;
    world.create().await;
    *world.source.lock().log(0) = log(0, &[batch(None, 1, 11), plain(2)]);
    let unverified = world.promote(false, false).await;
    pass(6).await;
    assert_eq!(world.status().await.state, "promoting");
    assert!(
        !world
            .admin::<bool>(MirrorAction::Cancel(unverified))
            .await
            .unwrap()
    );
    let verified = world.promote(true, false).await;
    let PromotionStep::Failed(reason) = world.finish(verified).await else {
        panic!("the difference was not found");
    };
    assert!(
        reason.contains("other records than the copy at offset 0"),
        "{reason}"
    );
    // Without the promotion, a restarted leader would compare only the last batch.
    world
        .admin::<bool>(MirrorAction::Cancel(verified))
        .await
        .unwrap();
    world.crash().await;
    world.admin::<()>(MirrorAction::Resume).await.unwrap();
    pass(3).await;
    assert!(world.failure().await.contains("other records"));
}

#[tokio::test(start_paused = true)]
async fn a_promotion_waits_for_writes_that_a_throttled_leader_has_not_seen() {
    let world = World::start(true, vec![log(0, &[plain(1)])]).await;
    world.create().await;
    let promotion = world.promote(false, false).await;
    pass(6).await;
    world.source.lock().is_throttling = true;
    pass(1).await;
    world.source.lock().log(0).push(&plain(1));
    let waiting = vec!["t/0: the source has received writes".to_owned()];
    assert_eq!(
        world.finish(promotion).await,
        PromotionStep::Waiting(waiting)
    );
    assert_eq!(world.status().await.topics[0].error, None);
    world.source.lock().is_throttling = false;
    assert_eq!(world.finish(promotion).await, PromotionStep::Done);
    assert_eq!(world.offsets(0)[2], 2);
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_aborts_transactions_and_lowers_offsets() {
    for is_standalone in [true, false] {
        let producer_id = SystemClock.wall_ms().cast_signed() * 1000 + 3_600_000_000;
        let logs = vec![log(0, &[plain(1), in_transaction(producer_id)])];
        let world = World::start(is_standalone, logs).await;
        world.source.lock().groups.insert("g", 50);
        world.create().await;
        assert_eq!(world.committed("g").await, (50, -1));
        // A consumer that is ahead of the copy waits for it.
        if world.leader(0) == 1 {
            assert_eq!(
                world.cluster.consumer().fetch(10, &[(0, 50)]).await,
                [[0; 0]]
            );
        }
        world.source.lock().is_down = true;
        let promotion = world.promote(false, true).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
        assert_eq!(
            (world.offsets(0)[1], world.committed("g").await),
            (3, (0, -1))
        );
        assert!(world.cluster.brokers[&1].meta.state().next_producer_id() > producer_id);
    }
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_holds_and_gives_an_estimate() {
    let batches = vec![batch(None, 1, 930); 400];
    let world = World::start(true, vec![log(0, &batches)]).await;
    let options = MirrorOptions {
        source_config: Some(FILE.into()),
        bytes_per_second: Some(20_000),
        ..MirrorOptions::default()
    };
    world
        .admin::<Found>(MirrorAction::Create(options))
        .await
        .unwrap();
    pass(10).await;
    let totals = world.status().await.totals;
    assert!(
        (30..=52).contains(&totals.copied_percent.unwrap()),
        "{totals:?}"
    );
    assert!(
        (8_000..25_000).contains(&totals.remaining_ms.unwrap()),
        "{totals:?}"
    );
    let unlimited = MirrorOptions {
        bytes_per_second: Some(0),
        ..MirrorOptions::default()
    };
    world
        .admin::<Option<Found>>(MirrorAction::Alter(unlimited))
        .await
        .unwrap();
    pass(1).await;
    assert_eq!(world.offsets(0)[2], 400);
}

#[tokio::test(start_paused = true)]
async fn a_copy_takes_no_default_of_its_own_cluster() {
    for is_adopted in [false, true] {
        let world = World::start(true, vec![log(0, &[plain(3)])]).await;
        let (cluster, timestamps) = (&world.cluster, ("message.timestamp.type", "CreateTime"));
        world
            .source
            .lock()
            .topics
            .get_mut("t")
            .unwrap()
            .settings
            .push(timestamps);
        cluster.set("topic.cleanup.policy", "compact").await;
        cluster
            .set("topic.message.timestamp.type", "LogAppendTime")
            .await;
        if is_adopted {
            cluster.create(1, 1, &[]).await;
        }
        world.create().await;
        pass(3).await;
        assert_eq!(world.offsets(0), [0, 3, 3]);
        let topics = cluster.brokers[&1].topics.current();
        let copy = topics.by_name("t").unwrap();
        assert_eq!(
            [copy.overrides.policy(), copy.overrides.inherited_policy()],
            ["delete"; 2]
        );
        assert_eq!(copy.timestamp_type, sq_config::TimestampType::CreateTime);
    }
}
