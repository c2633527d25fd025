//! Mirroring another sq, which knows the outcomes of transactions whose markers are gone.

use super::*;

impl World {
    async fn from_sq(is_standalone: bool, log: Log) -> Self {
        let world = Self::start(is_standalone, vec![log]).await;
        world.source.lock().is_sq = true;
        world.create().await;
        world
    }

    /// The offsets of the batches that a `read_committed` consumer gets.
    async fn visible(&self) -> Vec<u64> {
        let (reader, stable) = (
            self.partition(0).try_readable().unwrap(),
            self.offsets(0)[1],
        );
        let (mut visible, mut next) = (Vec::new(), 0);
        while next < stable {
            for batch in reader.read_annotated(next, stable, 1 << 20).await.unwrap() {
                let is_hidden = batch.is_empty()
                    || batch.header().unwrap().attributes.is_control()
                    || batch.archived.unwrap().aborted_from.is_some();
                visible.extend((!is_hidden).then_some(batch.base_offset));
                next = batch.end_offset;
            }
        }
        visible
    }

    /// Follows the advice of a failure.
    async fn copy_again(&self) {
        assert!(
            self.failure()
                .await
                .contains("delete the topic on this cluster")
        );
        let topics = &self.cluster.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.delete(id).await.unwrap();
        pass(5).await;
    }
}

/// Compaction has removed the commit marker at offset 1.
fn compacted() -> Log {
    log(0, &[in_transaction(1), empty_batch(0, 1, 0), plain(1)])
}

fn abort_one(log: &mut Log) {
    log.aborted.push(log.end);
    log.push(&in_transaction(1));
    log.push(&marker(1, false));
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_was_compacted_or_restored_reads_the_same_in_the_copy() {
    for is_standalone in [true, false] {
        let mut source = compacted();
        abort_one(&mut source);
        // A restore has cut off the markers of the first three.
        for producer in [1, 2, 3, 2] {
            source.push(&in_transaction(producer));
        }
        source.aborted.extend([6, 7]);
        source.push(&marker(2, true));
        abort_one(&mut source);
        source.open = Some(source.end);
        source.push(&in_transaction(4));
        source.push(&plain(1));
        let mut world = World::from_sq(is_standalone, source).await;
        pass(3).await;
        world.crash().await;
        assert_eq!(world.offsets(0), [0, 12, 14]);
        assert_eq!(world.visible().await, [0, 2, 5, 8]);
        world.source.lock().log(0).push(&marker(4, true));
        world.source.lock().log(0).open = None;
        pass(2).await;
        assert_eq!(world.visible().await, [0, 2, 5, 8, 12, 13]);
        let promotion = world.promote(true, false).await;
        assert_eq!(world.finish(promotion).await, PromotionStep::Done);
    }
}

#[tokio::test(start_paused = true)]
async fn a_marker_that_is_removed_before_it_is_copied_fails_the_copy() {
    let mut source = log(0, &[in_transaction(1)]);
    source.open = Some(0);
    let world = World::from_sq(true, source).await;
    *world.source.lock().log(0) = compacted();
    abort_one(world.source.lock().log(0));
    pass(3).await;
    assert_eq!(world.offsets(0), [0, 0, 1]);
    world.copy_again().await;
    assert_eq!(world.visible().await, [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_hides_committed_records_fails_a_verified_promotion() {
    for (abort, expected) in [
        ("never", "open transaction at offset 0"),
        ("before", "offset 0 has another outcome"),
        ("during", "offset 0 has another outcome"),
    ] {
        // Version 0.1.2 copied such a topic as if it were Kafka's.
        let mut world = World::start(true, vec![compacted()]).await;
        if abort == "before" {
            abort_one(world.source.lock().log(0));
        }
        world.create().await;
        assert!(!world.visible().await.contains(&0));
        world.source.lock().is_sq = true;
        world.source.lock().is_throttling = true;
        world.crash().await;
        let promotion = world.promote(true, false).await;
        world.source.lock().is_throttling = false;
        pass(3).await;
        if abort == "during" {
            abort_one(world.source.lock().log(0));
        }
        let step = world.finish(promotion).await;
        assert!(
            matches!(&step, PromotionStep::Failed(why) if why.contains(expected)),
            "{step:?}"
        );
        world
            .admin::<bool>(MirrorAction::Cancel(promotion))
            .await
            .unwrap();
        world.copy_again().await;
        assert_eq!(world.visible().await, [0, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_compacted_copy_may_lack_a_committed_value_only_if_a_later_one_replaces_it() {
    for is_replaced in [true, false] {
        let mut source = compacted();
        abort_one(&mut source);
        if is_replaced {
            source.push(&in_transaction(1));
            source.push(&marker(1, true));
        }
        let mut thinned = source.clone();
        thinned.batches.remove(0);
        let world = World::from_sq(true, thinned).await;
        world.source.lock().topics.get_mut("t").unwrap().settings =
            vec![("cleanup.policy", "compact")];
        *world.source.lock().log(0) = source;
        pass(3).await;
        let promotion = world.promote(true, false).await;
        let step = world.finish(promotion).await;
        assert_eq!(step == PromotionStep::Done, is_replaced, "{step:?}");
        assert!(
            is_replaced
                || world
                    .failure()
                    .await
                    .contains("lacks the source's committed record at offset 0")
        );
    }
}
