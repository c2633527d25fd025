//! Share groups as a client sees them.

mod dead_letters;
mod fairness;
mod sessions;

use std::ops::RangeInclusive;

use kafka_protocol::messages::{IncrementalAlterConfigsRequest, ShareGroupHeartbeatRequest};
use sq_client::share::ShareSession;
use sq_coordinator::share::PartitionStatus;
use sq_partition::DeleteTo;
use sq_protocol::ResponseError as E;
use sq_protocol::batch::BatchBuilder;
use sq_protocol::share::{ACCEPT, RECORD_LIMIT, REJECT, RELEASE, RENEW};
use sq_remote::Faults;
use sq_security::Principal;
use uuid::Uuid;

use super::*;
use crate::testing::{Stop, batch};
use crate::wire_testing::{Client, set_quota};

const EARLIEST: &str =
    "group.share_auto_offset_reset = 'earliest'\ngroup.share_delivery_count_limit = 3
group.share_session_timeout_ms = 1000000\ncluster.slow_broker_ms = 0";

const GROUP: (i8, &str) = (32, "g");

/// First offset, last offset and delivery count.
type Run = (i64, i64, i16);

/// A member of the group `g`, connected to one broker.
struct Worker {
    client: Client,
    session: ShareSession,
    topic: Uuid,
    partitions: Vec<i32>,
    /// The partitions that its last fetch had records of, and that response's `throttle_time_ms`.
    served: Vec<i32>,
    throttle_ms: i32,
}

impl Cluster {
    /// Broker 1 leads the topic. In a cluster, broker 2 coordinates the group.
    async fn with_queue(brokers: u32, settings: &'static str, config: &[(&str, &str)]) -> Self {
        let mut cluster = Self {
            settings,
            is_standalone: brokers == 1,
            ..Self::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        let _ = cluster
            .admin::<()>(&AdminCommand::PauseBalancing { paused: true })
            .await;
        cluster.create(1, 1, config).await;
        cluster.brokers[&1].coordinator.ensure_log().await;
        pass(1).await;
        if brokers > 1 {
            let broker = &cluster.brokers[&2];
            let topic = broker
                .topics
                .current()
                .internal("groups")
                .unwrap()
                .record
                .id;
            let (id, timeout) = (
                PartitionId {
                    topic,
                    partition: 0,
                },
                Duration::from_secs(5),
            );
            assert!(
                broker
                    .replicator()
                    .unwrap()
                    .transfer(id, BrokerId(2), timeout)
                    .await
            );
        }
        cluster
    }

    async fn coordinator(&self) -> &TestBroker {
        for broker in self.brokers.values() {
            broker.coordinator.ensure_log().await;
        }
        pass(1).await;
        let id = self
            .brokers
            .values()
            .next()
            .unwrap()
            .coordinator
            .leader("g")
            .unwrap();
        &self.brokers[&id.cast_unsigned()]
    }

    fn queue_leader(&self) -> u32 {
        *self
            .brokers
            .keys()
            .find(|id| self.partition(**id, 0).try_readable().is_ok())
            .unwrap()
    }

    async fn beat(&self, member: &'static str, epoch: i32) {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(text("g").into())
            .with_member_id(member.into())
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![text("t").into()]));
        let response = Client::connect(self.coordinator().await, member)
            .call(1, &request)
            .await;
        assert_eq!(response.error_code, 0);
    }

    async fn worker(&self, member: &'static str) -> Worker {
        self.beat(member, 0).await;
        let broker = &self.brokers[&self.queue_leader()];
        Worker {
            client: Client::connect(broker, member),
            session: ShareSession::new("g", member),
            topic: broker
                .topics
                .current()
                .by_name("t")
                .unwrap()
                .record
                .id
                .uuid(),
            partitions: vec![0],
            served: Vec::new(),
            throttle_ms: 0,
        }
    }

    async fn share_status(&self) -> PartitionStatus {
        self.share_statuses().await.remove(0)
    }

    async fn share_statuses(&self) -> Vec<PartitionStatus> {
        let broker = self.coordinator().await;
        let queued = broker
            .coordinator
            .submit("g", |groups, cx| groups.share_status(cx, "g"));
        let mut all = queued.await.response().await.unwrap().unwrap();
        broker.shares.measure(vec![("g", &mut all)]).await;
        all
    }

    /// Accepted, rejected, exhausted, deleted and skipped.
    async fn finished(&self) -> [u64; 5] {
        self.share_status()
            .await
            .progress
            .counts
            .outcomes()
            .map(|(_, count)| count)
    }

    async fn reset(&self, offset: u64) -> Result<(), E> {
        let broker = self.coordinator().await;
        let topic = broker
            .topics
            .current()
            .by_name("t")
            .unwrap()
            .record
            .id
            .uuid();
        let offsets = [((topic, 0), Some(offset))].into();
        let queued = broker.coordinator.submit("g", |groups, cx| {
            groups.reset_share_offsets(cx, "g", offsets)
        });
        queued.await.response().await.unwrap()
    }

    /// Changes settings of a resource through the coordinator. `None` removes one.
    async fn set_config_as(
        &self,
        user: Principal,
        (kind, name): (i8, &str),
        edits: &[(&str, Option<&str>)],
    ) -> Result<(), E> {
        use kafka_protocol::messages::incremental_alter_configs_request::{
            AlterConfigsResource, AlterableConfig,
        };
        let configs = edits.iter().map(|(key, value)| {
            let config = AlterableConfig::default()
                .with_name(text(key))
                .with_value(value.map(text));
            config.with_config_operation(value.is_none().into())
        });
        let resource = AlterConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(name));
        let request = IncrementalAlterConfigsRequest::default()
            .with_resources(vec![resource.with_configs(configs.collect())]);
        let response = Client::connect_as(self.coordinator().await, "admin", user)
            .call(1, &request)
            .await;
        pass(3).await;
        E::try_from_code(response.responses[0].error_code).map_or(Ok(()), Err)
    }

    async fn set_config(
        &self,
        resource: (i8, &str),
        key: &str,
        value: Option<&str>,
    ) -> Result<(), E> {
        self.set_config_as(Principal::anonymous(), resource, &[(key, value)])
            .await
    }

    async fn add(&self, records: i32) {
        self.append(self.queue_leader(), 0, batch(None, records, 10))
            .await;
    }
}

impl Worker {
    async fn try_fetch(&mut self, max_records: i32, wait_ms: i32) -> Result<Vec<Run>, E> {
        let wanted = self
            .partitions
            .iter()
            .map(|index| (self.topic, *index))
            .collect();
        let mut request = self.session.fetch(&wanted, max_records, wait_ms);
        request.share_acquire_mode = RECORD_LIMIT;
        let response = self.client.call(2, &request).await;
        E::try_from_code(response.error_code).map_or(Ok(()), Err)?;
        let mut runs = Vec::new();
        (self.served, self.throttle_ms) = (Vec::new(), response.throttle_time_ms);
        for data in response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions)
        {
            E::try_from_code(data.error_code).map_or(Ok(()), Err)?;
            assert_eq!(data.acknowledge_error_code, 0);
            self.served
                .extend(data.acquired_records.first().map(|_| data.partition_index));
            runs.extend(
                data.acquired_records
                    .iter()
                    .map(|r| (r.first_offset, r.last_offset, r.delivery_count)),
            );
        }
        Ok(runs)
    }

    async fn fetch(&mut self, max_records: i32) -> Vec<Run> {
        self.try_fetch(max_records, 3_000).await.unwrap()
    }

    async fn send(&mut self, offsets: RangeInclusive<i64>, kind: i8) -> Result<(), E> {
        self.session.acknowledge((self.topic, 0), offsets, kind);
        let response = self.client.call(2, &self.session.commit(false)).await;
        E::try_from_code(response.error_code).map_or(Ok(()), Err)?;
        E::try_from_code(response.responses[0].partitions[0].error_code).map_or(Ok(()), Err)
    }

    /// Accepts records until none come, and returns their offsets.
    async fn drain(&mut self) -> Vec<i64> {
        let mut all = Vec::new();
        while let runs @ [_, ..] = &self.fetch(5_000).await[..] {
            for &(first, last, _) in runs {
                self.session
                    .acknowledge((self.topic, 0), first..=last, ACCEPT);
                all.extend(first..=last);
            }
        }
        all
    }
}

#[tokio::test(start_paused = true)]
async fn every_record_ends_in_one_counted_outcome() {
    for brokers in [1, 3] {
        let cluster = Cluster::with_queue(brokers, EARLIEST, &[]).await;
        cluster.add(10).await;
        let (mut a, mut b) = (cluster.worker("a").await, cluster.worker("b").await);
        assert_eq!(
            (a.fetch(6).await, b.fetch(2).await),
            (vec![(0, 5, 1)], vec![(6, 7, 1)])
        );
        assert_eq!(b.send(5..=6, ACCEPT).await, Err(E::InvalidRecordState));
        for (offsets, kind) in [(0..=1, ACCEPT), (2..=2, REJECT), (3..=4, RELEASE)] {
            a.send(offsets, kind).await.unwrap();
        }
        let backlog = cluster.share_status().await.backlog.unwrap();
        assert_eq!(
            (backlog.records, backlog.in_flight, backlog.end),
            (7, 3, 10)
        );
        assert_eq!(b.fetch(9).await, [(3, 4, 2), (8, 9, 1)]);
        pass(20).await;
        a.send(5..=5, RENEW).await.unwrap();
        pass(20).await;
        assert_eq!(b.send(6..=6, ACCEPT).await, Err(E::InvalidRecordState));
        a.send(5..=5, ACCEPT).await.unwrap();
        // A last delivery comes alone, so that a record that kills its consumer takes no other along.
        assert_eq!(
            (a.fetch(9).await, a.fetch(9).await),
            (vec![(3, 3, 3)], vec![])
        );
        drop(a);
        assert_eq!(b.drain().await, [4, 6, 7, 8, 9]);
        assert_eq!(cluster.finished().await, [8, 1, 1, 0, 0]);
        let status = cluster.share_status().await;
        assert_eq!(
            (
                status.progress.exhausted[0].first,
                status.progress.counts.redeliveries
            ),
            (3, 8)
        );
        assert_eq!(status.backlog.unwrap().oldest_age_ms, Some(0));
        drop(b);
        pass(3).await;
        let broker = &cluster.brokers[&1];
        let memories = [&broker.fetch_memory, &broker.shares.memory];
        assert!(
            memories
                .iter()
                .all(|memory| memory.free_bytes() == memory.total_bytes())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_hangs_blocks_no_other() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(10_000).await;
    let (mut hung, mut other) = (cluster.worker("a").await, cluster.worker("b").await);
    assert_eq!(
        (hung.fetch(10_000).await, hung.fetch(10_000).await),
        (vec![(0, 999, 1)], vec![])
    );
    assert_eq!(other.drain().await, (1_000..10_000).collect::<Vec<_>>());
    pass(30).await;
    assert_eq!(other.drain().await, (0..1_000).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn waiting_consumers_take_turns_and_wake_at_once() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    let mut waiting = Vec::new();
    for member in ["a", "b", "c"] {
        let mut worker = cluster.worker(member).await;
        waiting.push(tokio::spawn(async move {
            (worker.try_fetch(1, 20_000).await, worker)
        }));
    }
    pass(1).await;
    cluster.add(3).await;
    let (began, results) = (
        SystemClock.now(),
        futures_util::future::join_all(waiting).await,
    );
    let runs = results
        .iter()
        .map(|result| result.as_ref().unwrap().0.clone().unwrap());
    assert_eq!(
        runs.collect::<Vec<_>>().concat(),
        [(0, 0, 1), (1, 1, 1), (2, 2, 1)]
    );
    assert_eq!(SystemClock.now(), began);
}

#[tokio::test(start_paused = true)]
async fn an_acceptance_survives_a_power_loss_and_a_lost_tail_hides_no_new_record() {
    let settings = "group.share_auto_offset_reset = 'earliest'\nsync_interval_ms = 600000\njournal.enabled = false";
    let mut cluster = Cluster::with_queue(1, settings, &[]).await;
    cluster.add(4).await;
    cluster.partition(1, 0).sync().await.unwrap();
    let mut worker = cluster.worker("a").await;
    // No time passes from here on, since an idle partition syncs.
    cluster.add(4).await;
    assert_eq!(worker.fetch(8).await, [(0, 7, 1)]);
    worker.send(1..=7, ACCEPT).await.unwrap();
    Stop::Power(sq_sim::Keep::None).strike(&cluster.disks[&1]);
    drop(worker);
    cluster.kill(&[1]).await;
    cluster.boot(&[1]).await;
    let end = 4 + sq_storage::wal::MAX_UNSYNCED_OFFSETS;
    assert_eq!(cluster.append(1, 0, batch(None, 6, 10)).await, end);
    let new = end.cast_signed()..end.cast_signed() + 6;
    let expected: Vec<_> = [0].into_iter().chain(new).collect();
    assert_eq!(cluster.worker("a").await.drain().await, expected);
}

#[tokio::test(start_paused = true)]
async fn locks_outlast_the_coordinator_but_not_the_leader() {
    let mut cluster = Cluster::with_queue(3, EARLIEST, &[]).await;
    cluster.add(6).await;
    let mut worker = cluster.worker("a").await;
    assert_eq!(worker.fetch(6).await, [(0, 5, 1)]);
    let (accepted, ()) = tokio::join!(worker.send(0..=1, ACCEPT), cluster.kill(&[2]));
    assert_eq!(accepted.and(worker.send(3..=3, ACCEPT).await), Ok(()));
    cluster.boot(&[2]).await;
    cluster.kill(&[1]).await;
    assert_eq!(
        cluster.worker("a").await.fetch(6).await,
        [(2, 2, 1), (4, 5, 1)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_only_for_an_old_one_that_may_still_deliver() {
    let mut cluster = Cluster::with_queue(3, EARLIEST, &[]).await;
    cluster.add(1).await;
    let mut old = cluster.worker("a").await;
    old.fetch(1).await;
    cluster.transfer(0, 3).await;
    assert_eq!(old.send(0..=0, ACCEPT).await, Err(E::NotLeaderOrFollower));
    assert_eq!(old.try_fetch(1, 500).await, Err(E::NotLeaderOrFollower));
    let mut moved = cluster.worker("a").await;
    assert_eq!(moved.try_fetch(1, 200).await, Ok(vec![(0, 0, 1)]));
    // Without a coordinator, the leader cannot store that it has stopped.
    cluster.kill(&[2, 3]).await;
    cluster.boot(&[2]).await;
    let mut worker = cluster.worker("a").await;
    assert_eq!(worker.try_fetch(1, 1_900).await, Ok(vec![]));
    assert_eq!(worker.try_fetch(1, 200).await, Ok(vec![(0, 0, 1)]));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_confirmed_or_delivered_while_the_progress_cannot_be_stored() {
    use sq_sim::{Effect, Errno, Fault, OpKind};
    let cluster = Cluster::with_queue(
        1,
        "journal.enabled = false\ngroup.share_auto_offset_reset = 'earliest'",
        &[],
    )
    .await;
    cluster.add(4).await;
    let mut worker = cluster.worker("a").await;
    worker.fetch(2).await;
    let fault = Fault::new(Effect::Fail(Errno::Io))
        .on(&[OpKind::SyncData])
        .always();
    cluster.disks[&1].inject(fault);
    assert_eq!(worker.send(0..=1, ACCEPT).await, Err(E::RequestTimedOut));
    assert_eq!(worker.fetch(2).await, []);
    cluster.disks[&1].clear_faults();
    pass(20).await;
    assert_eq!(worker.drain().await, [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_reset_reaches_a_leader_that_has_the_partition_loaded() {
    for brokers in [1, 3] {
        let cluster = Cluster::with_queue(brokers, EARLIEST, &[]).await;
        cluster.add(5).await;
        let mut stale = cluster.worker("a").await;
        stale.drain().await;
        assert_eq!(cluster.reset(3).await, Err(E::NonEmptyGroup));
        cluster.beat("a", -1).await;
        cluster.reset(3).await.unwrap();
        let mut new = cluster.worker("b").await;
        assert_eq!(new.drain().await, [3, 4]);
        // Without a new session, the periodic check finds it.
        cluster.beat("b", -1).await;
        cluster.reset(1).await.unwrap();
        cluster.beat("b", 0).await;
        pass(11).await;
        assert_eq!(new.drain().await, [1, 2, 3, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_starts_where_its_setting_says() {
    let by_duration = "group.share_auto_offset_reset = 'by_duration:PT1H'";
    for (settings, expected) in [("", &[][..]), (by_duration, &[1, 2])] {
        let mut cluster = Cluster::with_queue(1, settings, &[]).await;
        let mut records = BatchBuilder::new();
        for minutes in [70, 50, 0] {
            records.push(
                SystemClock.wall_ms().cast_signed() - minutes * 60_000,
                None,
                None,
                &[],
            );
        }
        cluster.append(1, 0, records.finish()).await;
        assert_eq!(cluster.worker("a").await.drain().await, expected);
        // The start was stored before anything was acknowledged.
        cluster.kill(&[1]).await;
        cluster.boot(&[1]).await;
        cluster.add(1).await;
        assert_eq!(cluster.worker("a").await.drain().await, [3]);
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_and_compacted_offsets_are_counted_and_never_delivered() {
    let config = [
        ("cleanup.policy", "compact,delete"),
        ("max.compaction.lag.ms", "1"),
        ("segment.bytes", "4096"),
    ];
    for brokers in [1, 3] {
        let cluster = Cluster::with_queue(brokers, EARLIEST, &config).await;
        for keys in ["ab", "xcxd", "xx", "ex"] {
            let mut records = BatchBuilder::new();
            for key in keys.bytes() {
                records.push(
                    SystemClock.wall_ms().cast_signed() - 60_000,
                    Some(&[key]),
                    Some(&[0; 2_000]),
                    &[],
                );
            }
            cluster.append(1, 0, records.finish()).await;
        }
        pass(15).await;
        let mut worker = cluster.worker("a").await;
        assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
        cluster
            .partition(1, 0)
            .delete_records(DeleteTo::Offset(2))
            .await
            .unwrap();
        worker.send(0..=0, RELEASE).await.unwrap();
        assert_eq!(worker.drain().await, [3, 5, 8, 9]);
        assert_eq!(cluster.finished().await, [4, 0, 0, 6, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn records_come_from_a_slow_bucket_without_delaying_another_partition() {
    for brokers in [1, 2] {
        let (cluster, bucket) = tiering::tiered(brokers).await;
        cluster.reset(0).await.unwrap();
        let mut worker = cluster.worker("a").await;
        bucket.set_faults(Faults {
            max_delay: Duration::from_secs(20),
            ..Faults::default()
        });
        worker.partitions.push(1);
        assert_eq!(worker.try_fetch(9, 50).await, Ok(vec![]));
        cluster.append(1, 1, batch(None, 1, 10)).await;
        assert_eq!(worker.try_fetch(9, 50).await, Ok(vec![(0, 0, 1)]));
        bucket.set_faults(Faults::default());
        worker.partitions.pop();
        pass(20).await;
        assert_eq!(worker.drain().await, (0..10).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn consumers_keep_to_their_quota() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    let size = batch(None, 1, 1_000).len();
    for _ in 0..600 {
        cluster.append(1, 0, batch(None, 1, 1_000)).await;
    }
    set_quota(&cluster.brokers[&1], "consumer_byte_rate", Some(10_000.0)).await;
    let mut worker = cluster.worker("flood").await;
    let (end, mut records) = (SystemClock.now() + Duration::from_secs(30), 0);
    while SystemClock.now() < end {
        for (first, last, _) in worker.fetch(500).await {
            worker
                .session
                .acknowledge((worker.topic, 0), first..=last, ACCEPT);
            records += (first..=last).count();
        }
    }
    assert!((records * size).abs_diff(300_000) < 30_000, "{records}");
}

#[tokio::test(start_paused = true)]
async fn a_throttled_fetch_ends_when_the_quota_changes() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    for _ in 0..2 {
        cluster.append(1, 0, batch(None, 1, 20_000)).await;
    }
    set_quota(&cluster.brokers[&1], "consumer_byte_rate", Some(1_000.0)).await;
    let mut worker = cluster.worker("flood").await;
    assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
    let lifted = async {
        pass(1).await;
        set_quota(&cluster.brokers[&1], "consumer_byte_rate", None).await;
    };
    assert_eq!(tokio::join!(worker.fetch(1), lifted).0, []);
    assert_eq!(worker.fetch(1).await, [(1, 1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_long_job_keeps_its_idle_connection() {
    let settings =
        "group.share_auto_offset_reset = 'earliest'\ngroup.share_record_lock_duration_ms = 1800000";
    let cluster = Cluster::with_queue(1, settings, &[]).await;
    cluster.add(1).await;
    let mut worker = cluster.worker("a").await;
    assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
    pass(660).await;
    assert_eq!(worker.send(0..=0, ACCEPT).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_stop_of_the_broker_uses_up_no_delivery() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(1).await;
    for _ in 0..2 {
        let mut worker = cluster.worker("a").await;
        assert_eq!(worker.fetch(1).await, [(0, 0, 1)]);
        worker.client.stop.send_replace(true);
    }
}

#[tokio::test(start_paused = true)]
async fn one_connection_cannot_use_up_the_memory_of_sessions() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    let mut worker = cluster.worker("a").await;
    worker.partitions = (0..12_000).collect();
    assert_eq!(
        worker.try_fetch(1, 0).await,
        Err(E::UnknownTopicOrPartition)
    );
    worker.session = ShareSession::new("g", "b");
    assert_eq!(
        worker.try_fetch(1, 0).await,
        Err(E::ShareSessionLimitReached)
    );
}

#[tokio::test(start_paused = true)]
async fn a_session_that_cannot_grow_finishes_its_records() {
    let cluster = Cluster::with_queue(1, EARLIEST, &[]).await;
    cluster.add(3).await;
    let mut worker = cluster.worker("a").await;
    assert_eq!(worker.fetch(2).await, [(0, 1, 1)]);
    let memory = &cluster.brokers[&1].shares.memory;
    let rest = memory.try_take(memory.free_bytes());
    worker.partitions.push(1);
    worker.session.acknowledge((worker.topic, 0), 0..=0, ACCEPT);
    assert_eq!(worker.fetch(1).await, []);
    assert_eq!(worker.send(1..=1, ACCEPT).await, Ok(()));
    assert_eq!(
        worker.try_fetch(1, 0).await,
        Err(E::ShareSessionLimitReached)
    );
    drop(rest);
    assert_eq!(cluster.worker("a").await.fetch(9).await, [(2, 2, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_large_batches_leaves_half_of_the_fetch_memory() {
    let mut cluster = Cluster {
        settings: "group.share_auto_offset_reset = 'earliest'
limits.fetch_memory_bytes = 400000\nlimits.max_fetch_bytes = 400000",
        is_standalone: true,
        ..Cluster::default()
    };
    cluster.boot(&[1]).await;
    cluster.create(24, 1, &[]).await;
    for partition in 0..24 {
        cluster.append(1, partition, batch(None, 1, 40_000)).await;
    }
    let (mut worker, memory) = (cluster.worker("a").await, &cluster.brokers[&1].fetch_memory);
    worker.partitions = (0..24).collect();
    let mut delivered = 0;
    for _ in 0..60 {
        delivered += worker.try_fetch(1, 0).await.unwrap().len();
        SystemClock.sleep(Duration::from_millis(100)).await;
        assert!(memory.used_bytes() <= 200_000 && !memory.is_wanted());
    }
    assert_eq!(delivered, 24);
    // A batch that is larger than the whole memory is still delivered.
    cluster.append(1, 0, batch(None, 1, 500_000)).await;
    assert_eq!(worker.fetch(1).await, [(1, 1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_user_that_holds_every_pool_stops_no_other() {
    use futures_util::FutureExt;
    use sq_util::request_memory::SMALL_BYTES;

    for brokers in [1, 3] {
        let cluster = Cluster::with_queue(brokers, EARLIEST, &[]).await;
        cluster.add(1).await;
        let (mut worker, broker) = (cluster.worker("a").await, &cluster.brokers[&1]);
        let pools = [
            &broker.shares.memory,
            &broker.fetch_memory,
            &broker.fetch_session_memory,
        ];
        let mut held =
            Vec::from(pools.map(|pool| pool.of("User:large").try_take(usize::MAX).unwrap()));
        worker.client = Client::connect_as(broker, "a", Principal::user("large"));
        assert_eq!(
            worker.try_fetch(1, 0).await,
            Err(E::ShareSessionLimitReached)
        );
        let requests = broker.request_memory.of("User:large");
        held.push(requests.take_for_elements(usize::MAX).await);
        held.extend(std::iter::from_fn(|| {
            let mut more = MemoryPermit::nothing();
            requests
                .grow(&SystemClock, &mut more, SMALL_BYTES, SMALL_BYTES)
                .now_or_never()?;
            Some(more)
        }));
        let mut other = cluster.worker("b").await;
        assert_eq!(other.fetch(1).await, [(0, 0, 1)]);
        let topic = FetchTopic::default()
            .with_topic(text("t").into())
            .with_partitions(vec![
                FetchPartition::default().with_partition_max_bytes(1 << 20),
            ]);
        let request = FetchRequest::default()
            .with_session_epoch(0)
            .with_topics(vec![topic]);
        let response = other.client.call(12, &request).await;
        let records = response.responses[0].partitions[0].records.as_ref();
        assert!(response.session_id != 0 && !records.unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlog_includes_partitions_that_were_never_fetched() {
    let by_duration = "group.share_auto_offset_reset = 'by_duration:PT1H'";
    for (settings, expected) in [
        ("", &[0, 3][..]),
        (EARLIEST, &[3, 3, 3]),
        (by_duration, &[1, 1, 3]),
    ] {
        let mut cluster = Cluster {
            settings,
            is_standalone: true,
            ..Cluster::default()
        };
        cluster.boot(&[1]).await;
        cluster.create(2, 1, &[]).await;
        let fill = async |partition| {
            cluster.append(1, partition, batch(None, 2, 10)).await;
            let mut recent = BatchBuilder::new();
            recent.push(SystemClock.wall_ms().cast_signed(), None, None, &[]);
            cluster.append(1, partition, recent.finish()).await;
        };
        fill(0).await;
        fill(1).await;
        // The group fetches only partition 0, and stops before partition 2 is added.
        cluster.worker("a").await.fetch(1).await;
        cluster.beat("a", -1).await;
        let topics = &cluster.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        topics
            .alter(
                id,
                crate::topics::Alteration::PartitionCount(3, Vec::new()),
                false,
            )
            .await
            .unwrap();
        fill(2).await;
        let all = cluster.share_statuses().await;
        let backlogs: Vec<_> = all
            .iter()
            .map(|status| status.backlog.unwrap().records)
            .collect();
        assert_eq!(backlogs, expected, "{settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn settings_outside_their_bounds_are_refused() {
    let cluster = Cluster::with_queue(1, "", &[]).await;
    for (resource, key, value, expected) in [
        (
            GROUP,
            "share.heartbeat.interval.ms",
            "1",
            Err(E::InvalidConfig),
        ),
        (
            GROUP,
            "consumer.session.timeout.ms",
            "100",
            Err(E::InvalidConfig),
        ),
        (
            (4, ""),
            "group.share.heartbeat.interval.ms",
            "1",
            Err(E::InvalidConfig),
        ),
        (GROUP, "share.heartbeat.interval.ms", "15000", Ok(())),
        (
            GROUP,
            "share.session.timeout.ms",
            "15000",
            Err(E::InvalidConfig),
        ),
        (
            GROUP,
            "errors.deadletterqueue.topic.name",
            "__x",
            Err(E::InvalidConfig),
        ),
    ] {
        assert_eq!(
            cluster.set_config(resource, key, Some(value)).await,
            expected,
            "{key}={value}"
        );
    }
}
