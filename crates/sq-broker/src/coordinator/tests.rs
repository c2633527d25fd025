//! The coordinator on a simulated broker, with faults injected between it and its partition.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sq_config::GroupConfig;
use sq_coordinator::group::testing::{all_offsets, assigned, commit, join, matching, topics};
use sq_coordinator::group::{Catalog, Client};
use sq_partition::{Leadership, StoredBatch};
use sq_protocol::batch::decoding::Decoding;
use sq_roll::internal::ExpiryClock;
use sq_sim::{Clock, Keep, VirtualClock};
use tokio::sync::watch;

use super::state_log::LogPartition;
use super::*;
use crate::testing::{TestBroker, block_on, broker, disk, new_topic, pass, try_start_with};

/// Commits with 4 KB of metadata, so that snapshots come soon.
async fn store(
    coordinator: &GroupCoordinator,
    id: &str,
    partition: i32,
    offset: i64,
) -> Result<(), ResponseError> {
    let mut request = commit("t", partition, offset);
    request.group_id.0 = id.to_owned().into();
    request.topics[0].partitions[0].committed_metadata = Some("x".repeat(4_000).into());
    let queued = coordinator
        .submit(id, move |groups, cx| groups.commit(cx, 8, &request))
        .await;
    assert_eq!(
        queued.response().await?.topics[0].partitions[0].error_code,
        0
    );
    Ok(())
}

async fn stored(coordinator: &GroupCoordinator, id: &str) -> Result<Vec<i64>, ResponseError> {
    let key = id.to_owned();
    coordinator
        .submit(id, move |groups, cx| all_offsets(groups, cx, &key))
        .await
        .response()
        .await
}

struct Faulty {
    inner: Arc<dyn LogPartition>,
    leadership: watch::Sender<Leadership>,
    /// The next append fails, but is stored just before the one after it.
    delays_next: AtomicBool,
    delayed: Mutex<Option<Bytes>>,
    /// Every second append of a snapshot chunk fails.
    breaks_snapshots: AtomicBool,
    chunks: AtomicUsize,
    /// The next append blocks its task for this long.
    blocks_for: Mutex<Duration>,
    clock: VirtualClock,
    _broker: TestBroker,
}

impl LogPartition for Faulty {
    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn start_offset(&self) -> Result<u64> {
        self.inner.start_offset()
    }

    fn read(&self, offset: u64) -> BoxFuture<'_, Result<Vec<StoredBatch>>> {
        Box::pin(async move { self.inner.read(offset).await })
    }

    fn skip_damage(&self, offset: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move { self.inner.skip_damage(offset).await })
    }

    fn append(&self, batch: Bytes, expected: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            self.clock
                .advance(std::mem::take(&mut self.blocks_for.lock()));
            let delays = self.delays_next.swap(false, Relaxed);
            let earlier =
                std::mem::replace(&mut *self.delayed.lock(), delays.then(|| batch.clone()));
            if let Some(earlier) = earlier {
                self.inner.append(earlier, expected).await?;
            }
            let is_chunk = batch.len() > 100_000 && self.breaks_snapshots.load(Relaxed);
            let breaks = is_chunk && self.chunks.fetch_add(1, Relaxed) % 2 == 1;
            ensure!(!delays && !breaks, "injected failure");
            self.inner.append(batch, expected).await
        })
    }

    fn sync(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.inner.sync().await })
    }

    fn has_lease(&self) -> bool {
        true
    }

    fn delete_before(&self, offset: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.inner.delete_before(offset).await })
    }
}

impl host::Host for Arc<Faulty> {
    fn catalog(&self) -> Option<Arc<dyn Catalog>> {
        Some(Arc::new(topics()))
    }

    fn log(&self) -> Option<Vec<Arc<dyn LogPartition>>> {
        Some(vec![self.clone()])
    }

    fn create_log(&self, _: u32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(()) })
    }
}

async fn faulty() -> (GroupCoordinator, Arc<Faulty>, VirtualClock) {
    let clock = VirtualClock::new();
    let broker = broker(&disk(1).await, &clock, |_| {}).await;
    let partition = broker
        .topics
        .create(new_topic("log"))
        .await
        .unwrap()
        .partitions()[0]
        .clone();
    let leadership = *partition
        .watch_leadership()
        .wait_for(|l| l.is_serving)
        .await
        .unwrap();
    let log = Arc::new(Faulty {
        inner: Arc::new(partition),
        leadership: watch::Sender::new(leadership),
        delays_next: AtomicBool::new(false),
        delayed: Mutex::default(),
        breaks_snapshots: AtomicBool::new(false),
        chunks: AtomicUsize::new(0),
        blocks_for: Mutex::default(),
        clock: clock.clone(),
        _broker: broker,
    });
    let coordinator = GroupCoordinator::on(
        Arc::new(log.clone()),
        1,
        GroupConfig::default(),
        Arc::new(clock.clone()),
        &Decoding::default(),
        ExpiryClock::new(Arc::new(clock.clone())),
        1,
    );
    (coordinator, log, clock)
}

const RELOAD: Duration = Duration::from_secs(2);

#[test]
fn commits_survive_power_loss_and_the_log_stays_bounded() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        // Each start needs its own seed, or segment ids repeat.
        let start = |seed| try_start_with(&fs, seed, Arc::new(clock.clone()), |_| {});
        let mut node = start(0).await.unwrap();
        node.topics
            .create(crate::topics::NewTopic {
                partitions: 2,
                ..new_topic("t")
            })
            .await
            .unwrap();
        store(&node.coordinator, "g", 1, 7).await.unwrap();
        for offset in 1..=600 {
            store(&node.coordinator, "g", 0, offset).await.unwrap();
            if offset % 100 == 0 {
                fs.power_loss(Keep::None);
                node = start(offset.cast_unsigned()).await.unwrap();
                assert_eq!(stored(&node.coordinator, "g").await.unwrap(), [offset, 7]);
            }
        }
        for partition in node
            .topics
            .current()
            .internal("groups")
            .unwrap()
            .partitions()
        {
            let reader = partition.wait_readable().await.unwrap();
            assert!(reader.high_watermark() - reader.start_offset() < 150);
        }
    });
}

#[test]
fn offsets_expire_on_time_despite_clock_jumps() {
    block_on(async {
        let (coordinator, _log, clock) = faulty().await;
        let now_ms = clock.wall_ms();
        for (group, wall_ms) in [("behind", now_ms / 2), ("ahead", now_ms * 2)] {
            clock.set_wall_ms(wall_ms);
            store(&coordinator, group, 0, 7).await.unwrap();
        }
        // Offsets are kept for a week.
        for (days, expected) in [(1, &[7][..]), (5, &[7]), (3, &[])] {
            clock.advance(Duration::from_hours(24 * days));
            pass(&clock, Duration::from_secs(2)).await;
            for group in ["behind", "ahead"] {
                assert_eq!(stored(&coordinator, group).await.unwrap(), expected);
            }
        }
    });
}

#[test]
fn a_partial_snapshot_loses_nothing() {
    block_on(async {
        let (coordinator, log, clock) = faulty().await;
        log.breaks_snapshots.store(true, Relaxed);
        for id in 0..80 {
            store(&coordinator, &id.to_string(), 0, id).await.unwrap();
        }
        while store(&coordinator, "g", 0, 0).await.is_ok() {}
        assert_eq!(
            (log.chunks.load(Relaxed), log.start_offset().unwrap()),
            (2, 0)
        );
        log.breaks_snapshots.store(false, Relaxed);
        pass(&clock, RELOAD).await;
        store(&coordinator, "g", 0, 0).await.unwrap();
        pass(&clock, RELOAD).await;
        assert!(log.start_offset().unwrap() > 80);
        log.leadership
            .send_modify(|leadership| leadership.epoch += 1);
        pass(&clock, RELOAD).await;
        for id in 0..80 {
            assert_eq!(stored(&coordinator, &id.to_string()).await.unwrap(), [id]);
        }
    });
}

#[test]
fn an_append_with_an_unknown_outcome_reloads_the_shard() {
    block_on(async {
        let (coordinator, log, clock) = faulty().await;
        store(&coordinator, "g", 0, 1).await.unwrap();
        log.delays_next.store(true, Relaxed);
        for offset in [2, 3] {
            assert_eq!(
                store(&coordinator, "g", 0, offset).await,
                Err(ResponseError::NotCoordinator)
            );
            pass(&clock, RELOAD).await;
            assert_eq!(stored(&coordinator, "g").await.unwrap(), [offset - 1]);
        }
        store(&coordinator, "g", 0, 4).await.unwrap();
    });
}

#[test]
fn a_slow_sync_does_not_postpone_timeouts() {
    block_on(async {
        let (coordinator, log, clock) = faulty().await;
        let state = async || coordinator.list().await.unwrap()[0].group_state.to_string();
        // A static member's join is stored, and starts its session of 10 s.
        *log.blocks_for.lock() = Duration::from_secs(4);
        let joined = coordinator.submit_job("g", |shard, reply| {
            let request = join("").with_group_instance_id(Some("i".into()));
            shard.join(&Client::default(), &request, reply);
        });
        let joined = joined.await;
        pass(&clock, Duration::from_secs(1)).await;
        assert_eq!(joined.response().await.unwrap().error_code, 0);
        pass(&clock, Duration::from_secs(5)).await;
        assert_eq!(state().await, "CompletingRebalance");
        pass(&clock, Duration::from_secs(2)).await;
        assert_eq!(state().await, "Empty");
    });
}

#[test]
fn losing_leadership_fails_held_requests_and_frees_the_shard() {
    block_on(async {
        let (coordinator, log, _clock) = faulty().await;
        let held = coordinator
            .submit_job("g", |shard, reply| {
                shard.join(&Client::default(), &join(""), reply);
            })
            .await;
        assert_eq!(coordinator.list().await.unwrap().len(), 1);
        log.leadership
            .send_modify(|l| (l.leader, l.is_serving) = (Some(2), false));
        assert_eq!(held.response().await, Err(ResponseError::NotCoordinator));
        assert_eq!(
            stored(&coordinator, "g").await,
            Err(ResponseError::NotCoordinator)
        );
        assert_eq!(
            (coordinator.leader("g"), coordinator.list().await),
            (Some(2), Ok(vec![]))
        );
        assert_eq!(coordinator.env.used_bytes.load(Relaxed), 0);
    });
}

#[test]
fn a_damaged_log_loads_only_on_request_and_is_then_repaired() {
    let _direct = crate::testing::without_forced_journal();
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let start = |seed| try_start_with(&fs, seed, Arc::new(clock.clone()), |_| {});
        let node = start(0).await.unwrap();
        node.topics.create(new_topic("t")).await.unwrap();
        for offset in 1..=3 {
            store(&node.coordinator, "g", 0, offset).await.unwrap();
        }
        let joined = node.coordinator.submit_job("g", |shard, reply| {
            let request = join("").with_rebalance_timeout_ms(0);
            shard.join(
                &Client::default(),
                &request.with_group_instance_id(Some("i".into())),
                reply,
            );
        });
        joined.await.response().await.unwrap();
        fs.power_loss(Keep::None);
        let partition = crc32c::crc32c(b"g") % GroupConfig::default().log_partitions;
        let segment = format!("/data/__sq_groups/{partition}/{:020}.wal", 0);
        // This byte is in the second commit.
        fs.flip_bit(segment, 6_000, 0).unwrap();

        let node = start(1).await.unwrap();
        assert_eq!(
            stored(&node.coordinator, "g").await,
            Err(ResponseError::CoordinatorNotAvailable)
        );
        let config = GroupConfig {
            skip_damaged_records: true,
            ..GroupConfig::default()
        };
        let skipping = GroupCoordinator::start(
            &node.topics,
            &node.security,
            1,
            config,
            Arc::new(clock.clone()),
            &node.decoding,
            1,
        );
        assert_eq!(stored(&skipping, "g").await.unwrap(), [3]);
        pass(&clock, RELOAD).await;

        fs.power_loss(Keep::None);
        let node = start(2).await.unwrap();
        assert_eq!(stored(&node.coordinator, "g").await.unwrap(), [3]);
        assert_eq!(
            &*node.coordinator.list().await.unwrap()[0].group_state,
            "Empty"
        );
    });
}

#[test]
fn groups_are_served_while_a_pattern_is_matched() {
    block_on(async {
        let (coordinator, log, clock) = faulty().await;
        let heartbeat = async |epoch, pattern| {
            let request = matching("a", "t").with_member_epoch(epoch);
            let client = Client::default();
            let queued = coordinator.submit("g", move |groups, cx| {
                groups.consumer_heartbeat(cx, &client, &request, &pattern)
            });
            assigned(&queued.await.response().await.unwrap().unwrap())
        };
        let before = heartbeat(0, coordinator.check_pattern(Some("t")).await).await;
        assert_eq!(before.as_ref().unwrap().len(), 4);

        // The job of a request, and that of the reload, last until this is dropped.
        let stall = coordinator.env.shared.matcher.stall();
        let mut checking = std::pin::pin!(coordinator.check_pattern(Some("u")));
        assert!(futures_util::FutureExt::now_or_never(&mut checking).is_none());
        log.leadership.send_modify(|l| l.epoch += 1);
        pass(&clock, RELOAD).await;
        store(&coordinator, "other", 0, 1).await.unwrap();
        assert_eq!(heartbeat(1, None).await, before);
        drop(stall);
        assert_eq!(checking.await.unwrap().unwrap().topics.len(), 1);
    });
}
