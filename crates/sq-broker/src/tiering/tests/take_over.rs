//! Take-overs after a return to a disk snapshot.

use sq_protocol::admin::backup::{Standing, TakeOver};

use super::*;

impl Fixture {
    async fn snapshot(&self) -> InMemoryFileSystem {
        self.partition().sync().await.unwrap();
        self.copy_disk()
    }

    async fn roll_back(&mut self, snapshot: InMemoryFileSystem) {
        self.broker.close().await;
        self.disk = snapshot;
        self.restart_with(Arc::new(SystemClock), |_| {}).await;
        self.reader().await;
        assert_eq!(self.standing().await, Standing::Superseded);
    }

    async fn assert_refused(&self, reason: &str) {
        let keys = self.keys("");
        let error = self
            .tiering()
            .back_up(true, "")
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(reason) && error.contains("`sq restore`"),
            "{error}"
        );
        pass(20).await;
        assert_eq!(self.keys(""), keys);
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_were_merged_since_the_snapshot_stay_restorable() {
    let mut fixture = Fixture::uploaded(1, &[EVICT]).await;
    let (snapshot, first) = (fixture.snapshot().await, fixture.keys("/data/").remove(0));
    fixture.alter(&[("segment.bytes", "1000000")]).await;
    for _ in 0..10 {
        fixture.append(1).await;
        pass(3).await;
    }
    pass(30).await;
    assert!(!fixture.keys("/data/").contains(&first));
    fixture.roll_back(snapshot).await;
    for _ in 0..2 {
        fixture.assert_refused("lacks objects of t/0").await;
        fixture.restart_with(Arc::new(SystemClock), |_| {}).await;
    }
    fixture.lose_everything().await;
    assert_eq!(fixture.written.len(), 100);
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn newer_records_are_given_up_only_on_request_even_if_their_offsets_were_reused() {
    for has_manifests in [true, false] {
        let mut fixture = Fixture::uploaded(2, &[]).await;
        let snapshot = fixture.snapshot().await;
        fixture.append(2).await;
        pass(6).await;
        fixture.roll_back(snapshot).await;
        for key in fixture
            .keys("/manifests/")
            .iter()
            .filter(|_| !has_manifests)
        {
            fixture.flip(key);
        }
        for _ in 0..2 {
            fixture
                .assert_refused("t/0: the bucket has records from offset 80")
                .await;
            fixture.append(3).await;
        }
        fixture
            .tiering()
            .write_backup(Some(TakeOver::AcceptDataLoss), "")
            .await
            .unwrap();
        assert_eq!(fixture.back_up(1, true).await.uploaded, 92);
        fixture.lose_everything().await;
        fixture.assert_holds(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_newer_topic_prevents_a_take_over_unless_it_was_deleted() {
    for is_deleted in [false, true] {
        let mut fixture = Fixture::uploaded(3, &[]).await;
        let (snapshot, topics) = (fixture.snapshot().await, Arc::clone(&fixture.broker.topics));
        topics.create(new_topic("u")).await.unwrap();
        let topic = Arc::clone(topics.current().by_name("u").unwrap());
        topic.partitions()[0].wait_readable().await.unwrap();
        topic.partitions()[0]
            .append(crate::testing::batch(None, 1, 10))
            .await
            .unwrap();
        pass(6).await;
        if is_deleted {
            topics.delete(topic.record.id).await.unwrap();
            pass(3).await;
        }
        fixture.roll_back(snapshot).await;
        if is_deleted {
            fixture.tiering().back_up(true, "").await.unwrap();
            continue;
        }
        fixture.assert_refused("u/0: only the bucket has").await;
        for key in fixture.keys("/manifests/") {
            fixture.flip(&key);
        }
        fixture.assert_refused("no intact manifest").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_has_every_record_takes_over() {
    for settings in [&[EVICT][..], &COMPACT] {
        let mut fixture = Fixture::uploaded(4, settings).await;
        fixture.append(20).await;
        let snapshot = fixture.snapshot().await;
        pass(30).await;
        fixture.roll_back(snapshot).await;
        assert!(fixture.tier().end() < 120);
        for _ in 0..2 {
            fixture.tiering().back_up(true, "").await.unwrap();
        }
        assert_eq!(fixture.back_up(1, true).await.uploaded, 120);
        pass(30).await;
        fixture.lose_everything().await;
        let found = fixture.try_read().await.unwrap();
        assert_eq!(Fixture::table(&found), Fixture::table(&fixture.written));
    }
}

#[tokio::test(start_paused = true)]
async fn the_shorter_retention_of_a_snapshot_deletes_nothing_from_the_bucket() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::uploaded(5, &[("retention.bytes", "16000")]).await;
    let snapshot = fixture.snapshot().await;
    fixture.alter(&[]).await;
    pass(6).await;
    fixture.roll_back(snapshot).await;
    fixture.append(60).await;
    pass(6).await;
    assert!(fixture.tier().start > 0);
    fixture.assert_refused("another retention").await;
}

#[tokio::test(start_paused = true)]
async fn a_trim_on_the_snapshot_gives_up_only_records_that_it_had() {
    for has_newer in [false, true] {
        let mut fixture = Fixture::uploaded(6, &[]).await;
        fixture.append(2).await;
        let snapshot = fixture.snapshot().await;
        fixture.append(has_newer.into()).await;
        pass(6).await;
        fixture.roll_back(snapshot).await;
        fixture.append(5).await;
        let start = DeleteTo::Offset(if has_newer { 90 } else { 82 });
        fixture.partition().delete_records(start).await.unwrap();
        if has_newer {
            fixture.assert_refused("below offset 86").await;
        } else {
            fixture.tiering().back_up(true, "").await.unwrap();
        }
    }
}
