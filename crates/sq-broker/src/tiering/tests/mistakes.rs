//! Buckets that lose objects, copies of a broker, and wrong clocks.

use std::sync::atomic::AtomicU64;

use sq_protocol::admin::backup::Standing;

use super::*;

impl Fixture {
    pub(super) async fn uploaded(seed: u64, settings: &[(&str, &str)]) -> Self {
        let mut fixture = Self::new(seed, settings).await;
        fixture.append(40).await;
        pass(6).await;
        fixture
    }

    pub(super) fn flip(&self, key: &str) {
        self.bucket.with_objects(|all| {
            let object = all.get_mut(key).unwrap();
            *object = [&[object[0] ^ 1], &object[1..]].concat().into();
        });
    }

    /// What `sq backup` last hears of the partition.
    pub(super) async fn back_up(&self, request: u64, verifies: bool) -> UploadStatus {
        for _ in 0..10 {
            self.tiering().flush(request, verifies);
            pass(1).await;
        }
        self.tiering().flush(request, verifies).led.remove(0)
    }

    pub(super) async fn restart_with(
        &mut self,
        clock: Arc<dyn Clock>,
        change: impl FnOnce(&mut Settings),
    ) {
        self.disk.process_crash();
        self.broker.close().await;
        let seed = self.rng.random();
        let started = start_with(&self.disk, Some(&self.bucket), seed, clock, change);
        self.broker = started.await.unwrap();
    }

    pub(super) fn copy_disk(&self) -> InMemoryFileSystem {
        let disk = new_disk(0);
        for path in self.disk.files() {
            let content = self.disk.read_file(&path).unwrap();
            disk.write_file(&path, content).unwrap();
        }
        disk
    }

    /// Starts a broker on a copy of the disk, with the same bucket.
    async fn copy(&self, directory_id: Option<u64>) -> Self {
        let disk = self.copy_disk();
        let identify = |settings: &mut Settings| settings.remote.directory_id = directory_id;
        let broker = start_with(
            &disk,
            Some(&self.bucket),
            99,
            Arc::new(SystemClock),
            identify,
        );
        Self {
            broker: broker.await.unwrap(),
            disk,
            bucket: self.bucket.clone(),
            written: self.written.clone(),
            rng: StdRng::seed_from_u64(99),
        }
    }

    pub(super) async fn delete_topic(&self) {
        let id = self.topic().record.id;
        self.broker.topics.delete(id).await.unwrap();
    }

    pub(super) async fn standing(&self) -> Standing {
        self.tiering().status().await.unwrap().standing
    }
}

#[tokio::test(start_paused = true)]
async fn local_retention_waits_until_the_bucket_returns_the_records() {
    for is_emptied in [false, true] {
        let fixture = Fixture::uploaded(1, &[]).await;
        if is_emptied {
            fixture.bucket.with_objects(BTreeMap::clear);
        } else {
            fixture.bucket.set_faults(DOWN);
        }
        fixture.alter(&[EVICT]).await;
        pass(20).await;
        assert_eq!(fixture.local().await, 0..80);
        assert_eq!(fixture.tiering().summary().failing_partitions, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_needs_the_proof_of_each_object_and_of_its_offsets() {
    let fixture = Fixture::uploaded(1, &[]).await;
    let partition = fixture.partition();
    let archive = partition.archive().unwrap();
    let retention = sq_storage::Retention {
        max_bytes: Some(0),
        max_age: None,
    };
    let planned = partition.plan_eviction(archive, retention, u64::MAX).await;
    let eviction = planned.unwrap().unwrap();
    let read_back = async |offsets: &Range<u64>| {
        let mut proofs = Vec::new();
        for object in &eviction.objects {
            let proof = fixture
                .tiering()
                .read_back(archive.view.id, object, offsets, None);
            proofs.push(proof.await.unwrap());
        }
        proofs
    };
    let mut proofs = read_back(&eviction.offsets).await;
    let of_other_offsets = read_back(&(1..eviction.offsets.end)).await;
    proofs.reverse();
    for wrong in [&[], &proofs[..], &of_other_offsets] {
        partition
            .evict(archive, &eviction, wrong)
            .await
            .unwrap_err();
    }
    proofs.reverse();
    let too_few = proofs.split_last().unwrap().1;
    partition
        .evict(archive, &eviction, too_few)
        .await
        .unwrap_err();
    assert_eq!(fixture.local().await, 0..80);

    assert!(partition.evict(archive, &eviction, &proofs).await.unwrap());
    assert_eq!(fixture.local().await.start, eviction.offsets.end);
}

#[tokio::test(start_paused = true)]
async fn local_retention_first_uploads_a_missing_or_corrupt_object_again() {
    let fixture = Fixture::uploaded(2, &[]).await;
    let keys = fixture.keys("/data/");
    fixture.flip(&keys[0]);
    fixture.bucket.with_objects(|all| all.remove(&keys[1]));
    fixture.alter(&[EVICT]).await;
    pass(10).await;
    assert!(fixture.local().await.start > fixture.tier().objects[1].end);
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_backup_uploads_missing_objects_again_and_one_that_verifies_also_corrupt_ones() {
    let mut fixture = Fixture::uploaded(3, &[]).await;
    let (keys, before) = (fixture.keys("/data/"), fixture.tier());
    fixture.bucket.with_objects(|all| all.remove(&keys[0]));
    fixture.flip(&keys[1]);
    assert_eq!(fixture.tiering().flush(1, false).led[0].uploaded, 0);
    assert_eq!(fixture.back_up(1, false).await.uploaded, 80);
    assert_ne!(fixture.tier().objects[0], before.objects[0]);
    assert_eq!(fixture.tier().objects[1], before.objects[1]);
    assert_eq!(fixture.back_up(2, true).await.uploaded, 80);
    fixture.lose_everything().await;
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn the_background_check_finds_what_no_read_does() {
    let mut fixture = Fixture::uploaded(4, &[]).await;
    fixture.flip(&fixture.keys("/data/")[1]);
    pass(45).await;
    fixture.lose_everything().await;
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn an_object_that_cannot_be_uploaded_again_fails_the_backup_until_it_is_put_back() {
    let fixture = Fixture::uploaded(5, &[EVICT]).await;
    let key = fixture.keys("/data/").remove(0);
    fixture.flip(&key);
    let status = fixture.back_up(1, true).await;
    assert_eq!((status.uploaded, status.is_checking), (0, false));
    assert!(status.lost[0].contains(&key), "{status:?}");
    assert_eq!(fixture.tiering().summary().damaged_objects, 1);
    assert!(matches!(
        fixture.try_read().await,
        Err(ReadError::Damaged(_))
    ));
    fixture.flip(&key);
    assert_eq!(fixture.back_up(2, false).await.uploaded, 80);
    assert_eq!(fixture.tiering().summary().damaged_objects, 0);
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_topic_is_compacted_and_its_backup_gets_every_tombstone_later() {
    let mut fixture = Fixture::uploaded(12, &COMPACT).await;
    let (paused, uploaded) = ([("remote.log.copy.disable", "true")], fixture.tier().end());
    fixture.alter(&[&COMPACT[..], &paused].concat()).await;
    let objects = fixture.tier().objects.clone();
    fixture.append(40).await;
    pass(10).await;
    let found = fixture.try_read().await.unwrap();
    assert!(found.len() < 40 && uploaded == 80, "{found:?}");
    assert_eq!(fixture.tier().objects, objects);
    let last_keys: BTreeMap<_, _> = fixture.written.iter().map(|(at, r)| (r.0, *at)).collect();
    assert!(
        last_keys
            .values()
            .all(|at| *at < 80 || found.contains_key(at))
    );

    fixture.alter(&COMPACT).await;
    assert_eq!(fixture.back_up(1, false).await.uploaded, 160);
    fixture.lose_everything().await;
    let restored = fixture.try_read().await.unwrap();
    assert_eq!(Fixture::table(&restored), Fixture::table(&fixture.written));
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_the_bucket_that_was_made_while_the_broker_ran_is_refused() {
    let mut fixture = Fixture::uploaded(13, &[EVICT]).await;
    let (right, copy) = (fixture.bucket.clone(), new_bucket());
    copy.with_objects(|all| *all = right.with_objects(|all| all.clone()));
    fixture.append(20).await;
    pass(6).await;
    for (bucket, standing) in [(copy, Standing::Foreign), (right, Standing::Own)] {
        fixture.bucket = bucket;
        fixture.restart_with(Arc::new(SystemClock), |_| {}).await;
        assert_eq!(fixture.standing().await, standing);
    }
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn an_object_that_lacks_records_is_replaced_before_the_brokers_delete_them() {
    let fixture = Fixture::uploaded(14, &[]).await;
    let (partition, tier) = (fixture.partition(), fixture.tier());
    let (archive, end) = (partition.archive().unwrap(), tier.objects[0].end);
    let empty = sq_meta::TierObject::empty(1, tier.sequence, 0);
    let mut upload = fixture.tiering().remote.upload(archive.view.id, empty);
    let lost = sq_replication::Entry::new(Bytes::new(), end.try_into().unwrap(), -1);
    upload.write(&[lost]).await.unwrap();
    let (epoch, object) = (archive.view.epoch(), upload.finish().await.unwrap());
    partition
        .commit_object(archive, epoch, object)
        .await
        .unwrap();
    fixture.tiering().back_up(false, "").await.unwrap();
    let error = restore(&new_disk(0), &fixture.bucket, 0).await.unwrap_err();
    assert!(
        format!("{error:#}").contains("unreadable during its upload"),
        "{error:#}"
    );
    fixture.alter(&[EVICT]).await;
    pass(10).await;
    assert!(fixture.local().await.start > end);
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_disk_deletes_nothing_that_the_running_original_needs() {
    let _no_undo = crate::testing::without_undo_window();
    let original = Fixture::uploaded(6, &[EVICT]).await;
    pass(10).await;
    let copy = original.copy(None).await;
    copy.delete_topic().await;
    pass(40).await;
    assert_eq!(original.standing().await, Standing::Superseded);
    assert!(original.tiering().summary().is_manifest_failing);
    assert!(copy.tiering().summary().is_contested);
    // Not even if it takes the bucket over.
    copy.tiering().back_up(true, "").await.unwrap();
    pass(40).await;
    original.assert_holds(0).await;

    copy.broker.close().await;
    drop(copy);
    original.tiering().back_up(true, "").await.unwrap();
    pass(40).await;
    assert_eq!(original.standing().await, Standing::Own);
    assert_eq!(original.back_up(1, true).await.uploaded, 80);
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_of_a_disk_does_not_stop_the_backups_of_the_original() {
    let mut original = Fixture::uploaded(11, &[]).await;
    let disk = original.copy_disk();
    original.append(1).await;
    pass(6).await;
    let copy = start(&disk, Some(&original.bucket), 99).await.unwrap();
    original.append(1).await;
    assert_eq!(original.back_up(1, false).await.uploaded, 84);
    assert_eq!(original.standing().await, Standing::Contested);
    assert!(copy.tiering.as_ref().unwrap().summary().is_manifest_failing);
}

#[tokio::test(start_paused = true)]
async fn a_copied_directory_deletes_nothing_until_it_takes_over() {
    let _no_undo = crate::testing::without_undo_window();
    let mut original = Fixture::uploaded(7, &[EVICT]).await;
    let identify = |settings: &mut Settings| settings.remote.directory_id = Some(1);
    original.restart_with(Arc::new(SystemClock), identify).await;
    pass(3).await;
    original.broker.close().await;
    let (keys, copy) = (original.keys("/data/"), original.copy(Some(2)).await);
    drop(original);
    copy.delete_topic().await;
    pass(60).await;
    assert_eq!(copy.keys("/data/"), keys);
    assert!(copy.tiering().summary().is_contested);
    assert!(
        restore(&new_disk(0), &copy.bucket, 0)
            .await
            .unwrap()
            .was_contested
    );
    copy.tiering().back_up(true, "").await.unwrap();
    pass(30).await;
    assert_eq!(copy.keys("/data/"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn nothing_leaves_the_bucket_while_deletions_are_paused() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::uploaded(15, &[]).await;
    let pause = format!("{DIR}/@deletions-paused");
    fixture.disk.write_file(pause, "").unwrap();
    fixture.restart_with(Arc::new(SystemClock), |_| {}).await;
    let objects = fixture.keys("/data/");
    fixture.delete_topic().await;
    pass(40).await;
    assert_eq!(fixture.keys("/data/"), objects);
}

#[tokio::test(start_paused = true)]
async fn restore_points_stay_for_the_delete_delay_and_restarts_do_not_extend_it() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::uploaded(8, &[]).await;
    // The wall clock of a paused runtime stands still, and after a restart it is all that there is.
    let clock = Arc::new(SetClock::new());
    let lengthen = |settings: &mut Settings| {
        settings.remote.delete_delay = Duration::from_mins(6);
        settings.remote.upload_interval = Duration::from_mins(1);
        settings.remote.manifest_interval = Duration::from_secs(10);
    };
    fixture.restart_with(clock.clone(), lengthen).await;
    let (objects, manifests) = (fixture.keys("/data/"), fixture.keys("/manifests/"));
    fixture.delete_topic().await;
    for minutes in [5, 10] {
        pass(5 * 60).await;
        if minutes < 6 {
            assert_eq!(fixture.keys("/data/"), objects);
            assert!(
                fixture
                    .keys("/manifests/")
                    .contains(manifests.last().unwrap())
            );
        }
        fixture.restart_with(clock.clone(), lengthen).await;
    }
    assert_eq!(fixture.keys("/data/"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_has_lost_its_bucket_setting_reports_failing_backups() {
    let fixture = Fixture::uploaded(9, &[]).await;
    let (state, mut settings) = (fixture.broker.meta.state(), Settings::default());
    assert!(Summary::without_bucket(&state, &settings).is_manifest_failing);
    assert!(!Summary::without_bucket(&MetaState::default(), &settings).is_manifest_failing);
    settings.remote.is_default = false;
    assert!(!Summary::without_bucket(&state, &settings).is_manifest_failing);
}

/// A wall clock that follows virtual time, and can be set back.
#[derive(Debug)]
struct SetClock {
    began: (sq_sim::Instant, u64),
    behind_ms: AtomicU64,
}

impl SetClock {
    fn new() -> Self {
        Self {
            began: (SystemClock.now(), SystemClock.wall_ms()),
            behind_ms: AtomicU64::new(0),
        }
    }
}

#[async_trait::async_trait]
impl Clock for SetClock {
    fn now(&self) -> sq_sim::Instant {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        let elapsed_ms = u64::try_from((self.now() - self.began.0).as_millis()).unwrap();
        self.began.1 + elapsed_ms - self.behind_ms.load(Relaxed)
    }

    async fn sleep(&self, duration: Duration) {
        SystemClock.sleep(duration).await;
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_a_slow_clock_stamped_do_not_expire_early() {
    let limits = [("retention.ms", "60000"), ("local.retention.ms", "30000")];
    let (mut fixture, clock) = (Fixture::new(10, &limits).await, Arc::new(SetClock::new()));
    fixture.restart_with(clock.clone(), |_| {}).await;
    clock.behind_ms.store(86_400_000, Relaxed);
    for _ in 0..10 {
        let mut builder = BatchBuilder::new();
        builder.push(clock.wall_ms().cast_signed(), None, Some(&[0; 500]), &[]);
        fixture.reader().await;
        fixture.partition().append(builder.finish()).await.unwrap();
    }
    clock.behind_ms.store(0, Relaxed);
    for (seconds, expected) in [(20, (0, 0)), (20, (0, 10)), (30, (10, 10))] {
        pass(seconds).await;
        let reader = fixture.reader().await;
        assert_eq!(
            (reader.start_offset(), reader.local_start_offset()),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_keeps_records_that_a_slow_clock_stamped() {
    for uploads in ["true", "false"] {
        let settings = [
            ("cleanup.policy", "compact,delete"),
            ("min.cleanable.dirty.ratio", "0"),
            ("retention.ms", "60000"),
            ("remote.storage.enable", uploads),
        ];
        let (mut fixture, clock) = (Fixture::new(10, &settings).await, Arc::new(SetClock::new()));
        fixture.restart_with(clock.clone(), |_| {}).await;
        // The second pass merges these with later records, which have the right time.
        for (behind_ms, keys) in [(30 * 86_400_000, 0..10), (0, 10..20)] {
            clock.behind_ms.store(behind_ms, Relaxed);
            for key in keys {
                let (mut builder, now_ms) = (BatchBuilder::new(), clock.wall_ms().cast_signed());
                builder.push(now_ms, Some(&[key]), Some(&[0; 500]), &[]);
                fixture.reader().await;
                fixture.partition().append(builder.finish()).await.unwrap();
            }
            pass(20).await;
        }
        fixture.restart_with(clock.clone(), |_| {}).await;
        pass(10).await;
        let reader = fixture.reader().await;
        assert!(reader.view().archive().cleaned > 10);
        assert_eq!(reader.start_offset(), 0, "{uploads}");
        pass(25).await;
        let start = reader.start_offset();
        assert!((6..=10).contains(&start), "{uploads}: {start}");
    }
}

#[tokio::test(start_paused = true)]
async fn records_from_the_future_leave_the_brokers() {
    for future in [0..1, 9..10, 0..10] {
        let limits = [("local.retention.ms", "30000")];
        let (mut fixture, clock) = (Fixture::new(10, &limits).await, Arc::new(SetClock::new()));
        fixture.restart_with(clock.clone(), |_| {}).await;
        for offset in 0..10 {
            let ahead_ms = i64::from(future.contains(&offset)) * 365 * 86_400_000;
            let (mut builder, now_ms) = (BatchBuilder::new(), clock.wall_ms().cast_signed());
            builder.push(now_ms + ahead_ms, None, Some(&[0; 500]), &[]);
            fixture.reader().await;
            fixture.partition().append(builder.finish()).await.unwrap();
        }
        for expected in [0, 10] {
            pass(20).await;
            let reader = fixture.reader().await;
            let starts = (reader.start_offset(), reader.local_start_offset());
            assert_eq!(starts, (0, expected), "{future:?}");
        }
    }
}
