//! Each partition is uploaded at its own time, so a restore used to return parts of committed transactions.

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::admin::backup::Backup;
use sq_protocol::admin::restore::{PointFilter, TopicRestore, Transactions};
use sq_protocol::batch::{self, BatchBuilder};
use sq_remote::{Faults, MemoryBucket};
use sq_storage::journal::unjournaled;

use super::stores::PausedClock;
use super::*;
use crate::handlers::transaction::testing::TestProducer;
use crate::tiering::restore::Restore;

const SETTINGS: &str = "remote.upload_interval_ms = 4000
remote.manifest_interval_ms = 1000
transaction.log_partitions = 3";
const IDS: [&str; 3] = ["a", "b", "c"];
const PARTITIONS: i32 = 3;
const PLAIN: &[(&str, &str)] = &[("segment.bytes", "2048")];
const COMPACTED: &[(&str, &str)] = &[
    ("segment.bytes", "1024"),
    ("cleanup.policy", "compact"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "0"),
    ("undo.window.ms", "0"),
];

/// Its transaction `n` writes `n` to each partition, and commits `n` as its group's offset.
struct Application {
    producer: TestProducer,
    step: i32,
    /// When each commit was acknowledged.
    commits_ms: Vec<u64>,
}

struct World {
    cluster: Cluster,
    bucket: MemoryBucket,
    clock: Arc<dyn Clock>,
    applications: Vec<Application>,
    rng: StdRng,
}

/// Tries a request on every broker until one accepts it.
async fn anywhere<T>(cluster: &Cluster, request: impl AsyncFn(&TestBroker) -> Option<T>) -> T {
    for _ in 0..600 {
        for broker in cluster.brokers.values() {
            if let Some(answer) = request(broker).await {
                return answer;
            }
        }
        SystemClock.sleep(Duration::from_millis(100)).await;
    }
    panic!("no broker accepts the request");
}

/// By key, the values of a partition that a `read_committed` consumer gets.
async fn read(cluster: &Cluster, topic: &str, partition: i32) -> BTreeMap<Bytes, Vec<i64>> {
    anywhere(cluster, async |broker| {
        let partition = broker
            .topics
            .current()
            .by_name(topic)?
            .partition(partition)?
            .clone();
        let (reader, mut found) = (partition.try_readable().ok()?, BTreeMap::<_, Vec<_>>::new());
        let (mut next, end) = (reader.start_offset(), reader.high_watermark());
        assert_eq!(reader.stable_offset(next, end), end);
        while next < end {
            let batches = reader.read_annotated(next, end, 1 << 20).await.ok()?;
            next = batches.last()?.end_offset;
            for stored in batches {
                let attributes = stored.header().unwrap().attributes;
                let is_data = attributes.is_transactional() && !attributes.is_control();
                if is_data && stored.archived.unwrap().aborted_from.is_none() {
                    for record in batch::records(&stored.to_bytes(), 1 << 20).unwrap() {
                        let record = record.unwrap();
                        let value =
                            i64::from_be_bytes(record.value.unwrap()[..].try_into().unwrap());
                        found.entry(record.key.unwrap()).or_default().push(value);
                    }
                }
            }
        }
        Some(found)
    })
    .await
}

async fn offset_of(cluster: &Cluster, group: &'static str) -> i64 {
    anywhere(cluster, async |broker| {
        let request = OffsetFetchRequestGroup::default()
            .with_group_id(text(group).into())
            .with_topics(None);
        let fetch = broker.coordinator.submit(group, move |groups, cx| {
            groups.fetch_stable_offsets(cx, &request)
        });
        let topics = fetch.await.response().await.ok()?.ok()?;
        Some(
            topics
                .first()
                .map_or(0, |t| t.partitions[0].committed_offset),
        )
    })
    .await
}

/// How many transactions of each application a topic has. They must be whole.
async fn counts(cluster: &Cluster, topic: &str, is_compacted: bool) -> [i64; 3] {
    let mut all = Vec::new();
    for partition in 0..PARTITIONS {
        let mut found = read(cluster, topic, partition).await;
        all.push(IDS.map(|id| {
            let values = found.remove(id.as_bytes()).unwrap_or_default();
            let last = values.last().copied().unwrap_or(0);
            assert!(
                is_compacted || values.iter().copied().eq(1..=last),
                "{values:?}"
            );
            last
        }));
    }
    assert!(all.iter().all(|counts| *counts == all[0]), "{all:?}");
    all[0]
}

impl World {
    async fn new(brokers: u32, config: &[(&str, &str)], seed: u64) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(PausedClock(SystemClock.now()));
        let bucket = MemoryBucket::new(seed, Arc::clone(&clock));
        let mut cluster = Cluster {
            settings: SETTINGS,
            bucket: Some(bucket.clone()),
            is_standalone: brokers == 1,
            clock: Some(Arc::clone(&clock)),
            ..Cluster::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        cluster.create(PARTITIONS.cast_unsigned(), 1, config).await;
        let mut applications = Vec::new();
        for id in IDS {
            applications.push(Application {
                producer: anywhere(&cluster, async |b| TestProducer::init(b, id).await).await,
                step: 0,
                commits_ms: Vec::new(),
            });
        }
        Self {
            cluster,
            bucket,
            clock,
            applications,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// One request of an application, and plain records that make partition 0 upload often.
    async fn step(&mut self) {
        let application = &mut self.applications[self.rng.random_range(0..IDS.len())];
        let (cluster, producer, step) = (&self.cluster, &application.producer, application.step);
        let number = i64::try_from(application.commits_ms.len()).unwrap() + 1;
        if (0..PARTITIONS).contains(&step) {
            anywhere(cluster, async |b| producer.write(b, step, number).await).await;
        } else if step == PARTITIONS {
            anywhere(cluster, async |b| producer.send_offset(b, number).await).await;
        } else {
            let is_commit = self.rng.random_ratio(5, 6);
            let next = anywhere(cluster, async |b| producer.end(b, is_commit).await).await;
            application.producer = next;
            application
                .commits_ms
                .extend(is_commit.then(|| self.clock.wall_ms()));
        }
        application.step = (step + 1) % (PARTITIONS + 2);
        let mut filler = BatchBuilder::new();
        filler.push(0, Some(b"filler"), Some(&[0; 200]), &[]);
        let filler = filler.finish();
        for id in cluster.brokers.keys() {
            cluster.partition(*id, 0).append(filler.clone()).await.ok();
        }
        SystemClock.sleep(Duration::from_millis(50)).await;
    }

    async fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.step().await;
        }
    }

    fn controller(&self) -> u32 {
        let leads = |b: &TestBroker| {
            b.cluster()
                .is_none_or(sq_replication::membership::Cluster::is_controller)
        };
        *self
            .cluster
            .brokers
            .iter()
            .find(|(_, b)| leads(b))
            .unwrap()
            .0
    }

    fn committed_before(&self, time_ms: u64) -> [i64; 3] {
        [0, 1, 2].map(|index| {
            let commits = &self.applications[index].commits_ms;
            commits
                .partition_point(|ms| *ms < time_ms)
                .try_into()
                .unwrap()
        })
    }

    /// Restores a manifest into a new broker, and says from when its transactions are, if it has any.
    async fn start_restored(&self, manifest: Option<u64>) -> Option<(Cluster, u64)> {
        let bucket = MemoryBucket::new(0, Arc::clone(&self.clock));
        let objects = self.bucket.with_objects(|all| all.clone());
        bucket.with_objects(|all| *all = objects);
        let disk = InMemoryFileSystem::with_clock(0, Arc::clone(&self.clock));
        let restore = Restore {
            fs: unjournaled(Arc::new(disk.for_this_process())),
            clock: Arc::clone(&self.clock),
            bucket: Arc::new(bucket.clone()),
            cluster_id: None,
            manifest,
            allows_missing: false,
        };
        let restoring = restore.run(DIR.as_ref(), StdRng::seed_from_u64(0), &|_, _| {});
        let time_ms = match Box::pin(restoring).await.unwrap().transactions {
            Transactions::CommittedBeforeMs(time_ms) => time_ms,
            Transactions::Unused => return None,
            Transactions::MayBePartial => panic!("manifest {manifest:?} has no cut"),
        };
        let mut restored = Cluster {
            disks: [(1, disk)].into(),
            bucket: Some(bucket),
            is_standalone: true,
            clock: Some(Arc::clone(&self.clock)),
            ..Cluster::default()
        };
        restored.launch(&[1]).await;
        Some((restored, time_ms))
    }

    /// Checks a restore, and returns how many transactions it has.
    async fn restore(&self, manifest: Option<u64>, is_compacted: bool) -> Option<[i64; 3]> {
        let (mut restored, time_ms) = self.start_restored(manifest).await?;
        let (counts, promised) = (
            counts(&restored, "t", is_compacted).await,
            self.committed_before(time_ms),
        );
        for ((id, count), promised) in IDS.into_iter().zip(counts).zip(promised) {
            assert_eq!(offset_of(&restored, id).await, count, "{manifest:?}");
            assert!(count >= promised, "{manifest:?}: {count} of {promised}");
        }
        restored.brokers.remove(&1).unwrap().close().await;
        Some(counts)
    }

    /// Does what `sq backup` does, while the applications go on.
    async fn back_up(&mut self) {
        let write = AdminCommand::WriteManifest { take_over: false };
        let request = self.cluster.admin::<Backup>(&write).await.unwrap().manifest;
        let (mut wanted, mut done) = (1, std::collections::BTreeSet::new());
        while done.len() < wanted {
            for broker in self.cluster.brokers.values() {
                let uploads = broker.tiering.as_ref().unwrap().flush(request, false);
                wanted = uploads.topics.iter().map(|(_, n)| *n as usize).sum();
                let led = uploads
                    .led
                    .into_iter()
                    .filter(|s| s.uploaded >= s.acknowledged);
                done.extend(led.map(|status| (status.topic, status.partition)));
            }
            self.step().await;
        }
        self.cluster.admin::<Backup>(&write).await.unwrap();
    }

    fn age(&self) -> Duration {
        let ages = self.cluster.brokers.values();
        let ages = ages.map(|broker| broker.tiering.as_ref().unwrap().summary().restore_point_age);
        ages.max().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn every_restore_point_has_each_transaction_whole_or_not_at_all() {
    let cases = [(1, PLAIN), (3, COMPACTED), (3, PLAIN), (1, COMPACTED)];
    let cases = cases.into_iter().cycle().take(sq_sim::test_scale(2, 40));
    for (seed, (brokers, config)) in (0..).zip(cases) {
        let mut world = World::new(brokers, config, seed).await;
        world.bucket.set_faults(Faults {
            max_delay: Duration::from_millis(100),
            ..Faults::default()
        });
        for round in 0..3 {
            let steps = world.rng.random_range(60..120);
            world.run(steps).await;
            if round == 1 {
                let id = world.controller();
                world.cluster.kill(&[id]).await;
                if brokers > 1 {
                    world.run(40).await;
                }
                world.cluster.boot(&[id]).await;
            } else if brokers > 1 {
                let to = world.rng.random_range(1..=brokers);
                world.cluster.transfer(round, to).await;
            }
        }
        world.run(100).await;
        world.bucket.set_faults(Faults::default());
        let remote = &world.cluster.brokers[&1].tiering.as_ref().unwrap().remote;
        let mut seen = std::collections::BTreeSet::new();
        for number in sq_sim::test_sample(5, remote.manifests().await.unwrap()) {
            seen.extend(Box::pin(world.restore(Some(number), config == COMPACTED)).await);
        }
        assert!(seen.len() > 1, "seed {seed}: {seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_beside_producers_has_every_earlier_transaction() {
    for brokers in [1, 3] {
        let mut world = World::new(brokers, PLAIN, 1).await;
        for _ in 0..3 {
            world.run(30).await;
            let earlier = world.committed_before(u64::MAX);
            world.back_up().await;
            let counts = Box::pin(world.restore(None, false)).await.unwrap();
            assert!(counts.iter().zip(earlier).all(|(has, needs)| *has >= needs));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_topic_has_whole_transactions_and_keeps_them_in_the_next_backup() {
    let mut world = World::new(1, COMPACTED, 2).await;
    for name in ["u", "v", "w"] {
        world.run(130).await;
        let mut request = TopicRestore {
            source: PointFilter {
                topic: Some("t".into()),
                ..PointFilter::default()
            },
            name: name.into(),
            allows_missing: false,
        };
        world.cluster.restore(request.clone()).await.unwrap();
        pass(1).await;
        let restored = counts(&world.cluster, name, true).await;
        assert!(restored.iter().sum::<i64>() > 0);
        let write = AdminCommand::WriteManifest { take_over: false };
        world.cluster.admin::<Backup>(&write).await.unwrap();
        (request.source.topic, request.name) = (Some(name.into()), name.repeat(2));
        world.cluster.restore(request).await.unwrap();
        assert_eq!(
            counts(&world.cluster, &name.repeat(2), true).await,
            restored
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_age_of_the_restore_point_grows_while_a_transaction_holds_back_the_cut() {
    let mut world = World::new(1, PLAIN, 3).await;
    world.run(100).await;
    let open = anywhere(&world.cluster, async |b| {
        TestProducer::init(b, "open").await
    })
    .await;
    anywhere(&world.cluster, async |b| open.write(b, 2, 0).await).await;
    let opened_ms = world.clock.wall_ms();
    world.run(400).await;
    let age = world.age();
    assert!(age >= Duration::from_millis(world.clock.wall_ms() - opened_ms - 100));
    anywhere(&world.cluster, async |b| open.end(b, false).await).await;
    while world.applications.iter().any(|a| a.step > 0) {
        world.step().await;
    }
    pass(15).await;
    assert_eq!(world.age(), Duration::ZERO);
    let counts = Box::pin(world.restore(None, false)).await;
    assert_eq!(counts, Some(world.committed_before(u64::MAX)));
}

#[tokio::test(start_paused = true)]
async fn a_group_that_goes_back_finds_the_records_that_were_trimmed_since() {
    let mut world = World::new(1, PLAIN, 4).await;
    world.run(100).await;
    world.back_up().await;
    world.run(45).await;
    let consumed = world.committed_before(u64::MAX).into_iter().min().unwrap();
    let to = sq_partition::DeleteTo::Offset(consumed.cast_unsigned());
    let partition = world.cluster.partition(1, 0);
    partition
        .hide_records(to, sq_meta::Cause::Request)
        .await
        .unwrap();
    let write = AdminCommand::WriteManifest { take_over: false };
    world.cluster.admin::<Backup>(&write).await.unwrap();
    let (restored, _) = Box::pin(world.start_restored(None)).await.unwrap();
    let mut lowest = i64::MAX;
    for id in IDS {
        lowest = lowest.min(offset_of(&restored, id).await);
    }
    assert!((1..consumed).contains(&lowest), "{lowest} of {consumed}");
    let reader = restored.partition(1, 0).wait_readable().await.unwrap();
    assert_eq!(reader.start_offset(), lowest.cast_unsigned());
}
