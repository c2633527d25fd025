//! Restores of one topic into a running standalone broker and cluster.

use sq_partition::DeleteTo;
use sq_protocol::admin::restore::{
    PointFilter, Progress, RestoreCommand, RestoredTopic, TopicRestore,
};
use sq_remote::{Faults, MemoryBucket};

use super::super::*;
use crate::testing::batch;
use crate::topics::Alteration;

const RECORDS: u64 = 12;

fn slow() -> Faults {
    Faults {
        max_delay: Duration::from_secs(10),
        ..Faults::default()
    }
}

/// Partition 0 of `t` has records from 1970, and partition 1 none. All is in a manifest.
async fn backed_up(brokers: u32) -> (Cluster, MemoryBucket) {
    let bucket = MemoryBucket::new(0, Arc::new(SystemClock));
    let mut cluster = Cluster {
        settings: "retention_check_interval_ms = 1000\nremote.upload_interval_ms = 1000\n\
            remote.manifest_interval_ms = 1000\nremote.delete_delay_ms = 20000\nundo.window_ms = 0",
        bucket: Some(bucket.clone()),
        is_standalone: brokers == 1,
        ..Cluster::default()
    };
    for id in 1..=brokers {
        cluster.boot(&[id]).await;
    }
    cluster.create(2, 1, &[("segment.bytes", "4096")]).await;
    for _ in 0..RECORDS {
        cluster.append(1, 0, batch(None, 1, 1000)).await;
    }
    pass(4).await;
    (cluster, bucket)
}

fn request(name: &str) -> TopicRestore {
    TopicRestore {
        source: PointFilter {
            topic: Some("t".into()),
            ..PointFilter::default()
        },
        name: name.into(),
        allows_missing: false,
    }
}

/// The ids of the topics that have objects in the bucket.
fn stored_topics(bucket: &MemoryBucket) -> std::collections::BTreeSet<String> {
    let topic = |key: &String| Some(key.split_once("/data/")?.1.split_once('/')?.0.to_owned());
    bucket.with_objects(|all| all.keys().filter_map(topic).collect())
}

impl Cluster {
    fn controller_id(&self) -> u32 {
        let leads = |broker: &TestBroker| {
            broker
                .cluster()
                .is_none_or(sq_replication::membership::Cluster::is_controller)
        };
        *self
            .brokers
            .iter()
            .find(|(_, broker)| leads(broker))
            .unwrap()
            .0
    }

    async fn restore_call<T: DeserializeOwned>(
        &self,
        command: RestoreCommand,
    ) -> Result<T, String> {
        let request = ClusterAdminRequest::of(&AdminCommand::Restore(command));
        let response = cluster_admin::handle(
            &self.brokers[&self.controller_id()],
            &sq_security::Principal::anonymous(),
            &request,
        )
        .await;
        response.result().map_err(|error| error.to_string())
    }

    async fn start_restore(&self, request: TopicRestore) -> Result<u64, String> {
        self.restore_call(RestoreCommand::Start(request)).await
    }

    async fn await_restore(&self, id: u64) -> Result<RestoredTopic, String> {
        loop {
            match self.restore_call(RestoreCommand::Poll { id }).await? {
                Progress::Done(topic) => return Ok(topic),
                Progress::Failed(reason) => return Err(reason),
                _ => pass(1).await,
            }
        }
    }

    pub(in crate::cluster_tests) async fn restore(
        &self,
        request: TopicRestore,
    ) -> Result<RestoredTopic, String> {
        self.await_restore(self.start_restore(request).await?).await
    }

    fn leading(&self, topic: &str) -> Option<Partition> {
        self.brokers.values().find_map(|broker| {
            let partition = broker.topics.current().by_name(topic)?.partitions()[0].clone();
            partition.try_readable().is_ok().then_some(partition)
        })
    }

    /// The offsets of the records in partition 0, or `None` if there is no such topic.
    async fn offsets_of(&self, topic: &str) -> Option<Vec<u64>> {
        pass(3).await;
        self.brokers
            .values()
            .next()?
            .topics
            .current()
            .by_name(topic)?;
        let (reader, mut found) = (
            self.leading(topic).unwrap().try_readable().unwrap(),
            Vec::new(),
        );
        let mut next = reader.start_offset();
        while next < reader.high_watermark() {
            for stored in reader.read(next, 4096).await.unwrap() {
                found.extend((!stored.is_empty()).then_some(stored.base_offset));
                next = stored.end_offset;
            }
        }
        Some(found)
    }

    async fn crash_and_boot(&mut self, id: u32) {
        self.kill(&[id]).await;
        self.boot(&[id]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_was_backed_up_during_a_reassignment_returns_unpinned() {
    let (mut cluster, _bucket) = backed_up(3).await;
    cluster.kill(&[3]).await;
    assert_eq!(cluster.reassign(&[&[1, 3], &[3, 1]]).await, 0);
    pass(4).await;
    cluster.restore(request("r")).await.unwrap();
    assert_eq!(cluster.offsets_of("r").await, Some((0..RECORDS).collect()));
    let (state, topics) = (
        cluster.brokers[&1].meta.state(),
        cluster.brokers[&1].topics.current(),
    );
    let restored = topics.by_name("r").unwrap();
    assert_eq!(restored.replicas.wanted, 2);
    assert_eq!(state.assignments_of(restored.record.id).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_topic_returns_whole_takes_appends_and_outlives_its_source() {
    for brokers in [1, 3] {
        let (mut cluster, bucket) = backed_up(brokers).await;
        let topics = Arc::clone(&cluster.brokers[&1].topics);
        let old = topics.current().by_name("t").unwrap().record.id;
        let factor = topics.current().by_name("t").unwrap().replicas.wanted;
        topics.delete(old).await.unwrap();
        drop(topics);
        pass(3).await;
        let restored = cluster.restore(request("r")).await.unwrap();
        let offsets = restored
            .partitions
            .iter()
            .map(|p| p.start_offset..p.end_offset);
        assert!(offsets.eq([0..RECORDS, 0..0]));
        assert_eq!(cluster.offsets_of("r").await, Some((0..RECORDS).collect()));
        assert_eq!(
            cluster.brokers[&1]
                .topics
                .current()
                .by_name("r")
                .unwrap()
                .replicas
                .wanted,
            factor
        );
        let error = cluster.restore(request("r")).await.unwrap_err();
        assert!(error.contains("already exists"), "{error}");

        for id in 1..=brokers {
            let appended = cluster
                .leading("r")
                .unwrap()
                .append(batch(None, 1, 10))
                .await;
            assert_eq!(appended.unwrap().base_offset, RECORDS + u64::from(id) - 1);
            cluster.crash_and_boot(id).await;
        }
        // A minute of a cluster is slow to simulate.
        if brokers == 1 || sq_sim::test_scale(false, true) {
            pass(70).await;
            assert!(!stored_topics(&bucket).contains(&old.uuid().to_string()));
        }
        assert_eq!(
            cluster.offsets_of("r").await,
            Some((0..RECORDS + u64::from(brokers)).collect())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_point_undoes_a_trim_and_retention_does_not_repeat_it() {
    let (cluster, bucket) = backed_up(1).await;
    let broker = &cluster.brokers[&1];
    // The last manifest with all records has a retention that has expired them.
    bucket.with_objects(|all| {
        let (_, stored) = all
            .iter_mut()
            .rfind(|(key, _)| key.contains("/manifests/"))
            .unwrap();
        let mut manifest = sq_remote::Manifest::decode(stored).unwrap();
        let topic = broker.topics.current().by_name("t").unwrap().record.id;
        let configs = ["retention.ms", "retention.bytes"]
            .map(|key| (key.to_owned(), "1".to_owned()))
            .into();
        let alter = sq_meta::Operation::SetTopicConfigs { topic, configs };
        Arc::make_mut(&mut manifest.state).execute(&alter).unwrap();
        manifest.time_ms = 1;
        *stored = manifest.encode();
    });
    cluster
        .partition(1, 0)
        .delete_records(DeleteTo::Offset(7))
        .await
        .unwrap();
    pass(3).await;
    cluster.restore(request("newest")).await.unwrap();
    assert_eq!(
        cluster.offsets_of("newest").await,
        Some((7..RECORDS).collect())
    );

    let expire = TopicOverrides::from_pairs([("retention.ms", Some("1"))]).unwrap();
    let id = broker.topics.current().by_name("t").unwrap().record.id;
    broker
        .topics
        .alter(id, Alteration::ReplaceConfigs(expire), false)
        .await
        .unwrap();
    pass(3).await;
    let error = cluster.restore(request("early")).await.unwrap_err();
    assert!(
        error.contains("no records") && error.contains("--before"),
        "{error}"
    );
    let mut early = request("early");
    early.source.before_ms = Some(2);
    cluster.restore(early).await.unwrap();
    assert_eq!(
        cluster.offsets_of("early").await,
        Some((0..RECORDS).collect())
    );
}

#[tokio::test(start_paused = true)]
async fn a_missing_object_is_named_and_creates_no_topic_unless_allowed() {
    let (cluster, bucket) = backed_up(1).await;
    let topics = &cluster.brokers[&1].topics;
    topics
        .delete(topics.current().by_name("t").unwrap().record.id)
        .await
        .unwrap();
    let key = bucket
        .with_objects(|all| all.keys().find(|key| key.contains("/data/")).cloned())
        .unwrap();
    bucket.with_objects(|all| all.remove(&key));
    let error = cluster.restore(request("t")).await.unwrap_err();
    assert!(
        error.contains("t/0, offsets 0 to") && error.contains(&key),
        "{error}"
    );
    assert_eq!(cluster.offsets_of("t").await, None);
    let allowed = TopicRestore {
        allows_missing: true,
        ..request("t")
    };
    let lost = cluster.restore(allowed).await.unwrap().lost;
    assert_eq!(
        cluster.offsets_of("t").await,
        Some((lost[0].end_offset.unwrap()..RECORDS).collect())
    );

    let mut unknown = request("r");
    unknown.source.topic = Some("typo".into());
    for (request, reason) in [
        (unknown, "no manifest has topic \"typo\""),
        (request("a/b"), "invalid name"),
    ] {
        let error = cluster.restore(request).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn restores_are_joined_bounded_and_given_up_without_their_client() {
    let (cluster, bucket) = backed_up(1).await;
    bucket.set_faults(slow());
    let polled = cluster.start_restore(request("polled")).await.unwrap();
    assert_eq!(cluster.start_restore(request("polled")).await, Ok(polled));
    let other = TopicRestore {
        allows_missing: true,
        ..request("polled")
    };
    assert!(
        cluster
            .start_restore(other)
            .await
            .unwrap_err()
            .contains("another restore")
    );
    let left = cluster.start_restore(request("left")).await.unwrap();
    assert!(
        cluster
            .start_restore(request("third"))
            .await
            .unwrap_err()
            .contains("limit")
    );

    // It takes several delete delays.
    cluster.await_restore(polled).await.unwrap();
    assert!(
        cluster
            .await_restore(left)
            .await
            .unwrap_err()
            .contains("given up")
    );
    bucket.set_faults(Faults::default());
    pass(90).await;
    assert_eq!(
        cluster.offsets_of("polled").await,
        Some((0..RECORDS).collect())
    );
    assert_eq!(
        (
            cluster.offsets_of("left").await,
            stored_topics(&bucket).len()
        ),
        (None, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn a_name_that_is_taken_during_the_copy_is_left_alone() {
    for brokers in [1, 2] {
        let (cluster, bucket) = backed_up(brokers).await;
        bucket.set_faults(slow());
        let id = cluster.start_restore(request("r")).await.unwrap();
        pass(5).await;
        cluster.brokers[&1]
            .topics
            .create(new_topic("r"))
            .await
            .unwrap();
        assert!(
            cluster
                .await_restore(id)
                .await
                .unwrap_err()
                .contains("already exists")
        );
        assert_eq!(cluster.offsets_of("r").await, Some(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_controller_leaves_no_topic_and_a_repeat_succeeds() {
    let (mut cluster, bucket) = backed_up(3).await;
    bucket.set_faults(slow());
    let id = cluster.start_restore(request("r")).await.unwrap();
    while stored_topics(&bucket).len() < 2 {
        cluster
            .restore_call::<Progress>(RestoreCommand::Poll { id })
            .await
            .unwrap();
        pass(1).await;
    }
    cluster.crash_and_boot(cluster.controller_id()).await;
    bucket.set_faults(Faults::default());
    assert_eq!(cluster.offsets_of("r").await, None);
    cluster.restore(request("r")).await.unwrap();
    assert_eq!(cluster.offsets_of("r").await, Some((0..RECORDS).collect()));
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_write_leaves_the_whole_topic_or_none() {
    for operations in sq_sim::test_sample(7, 0..) {
        let (mut cluster, _) = backed_up(1).await;
        cluster.disks[&1].crash_after(operations);
        let id = cluster.start_restore(request("r")).await.unwrap();
        pass(1).await;
        let progress = cluster.restore_call(RestoreCommand::Poll { id }).await;
        let is_done = matches!(progress, Ok(Progress::Done(_)));
        cluster.disks[&1].power_loss(sq_sim::Keep::Mixed);
        cluster.crash_and_boot(1).await;
        if cluster.offsets_of("r").await.is_none() {
            assert!(!is_done);
            cluster.restore(request("r")).await.unwrap();
        }
        assert_eq!(cluster.offsets_of("r").await, Some((0..RECORDS).collect()));
        if is_done {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_topic_has_its_own_cleanup_policy_and_not_the_default() {
    let (cluster, _bucket) = backed_up(1).await;
    let topics = &cluster.brokers[&1].topics;
    cluster.set("topic.cleanup.policy", "compact").await;
    let table = topics.create(new_topic("table")).await.unwrap();
    let appended = table.partitions()[0].append(batch(None, 1, 10)).await;
    appended.unwrap();
    cluster.set("topic.cleanup.policy", "compact,delete").await;
    pass(4).await;
    for (source, policy) in [("t", "delete"), ("table", "compact")] {
        let mut restore = request(policy);
        restore.source.topic = Some(source.into());
        cluster.restore(restore).await.unwrap();
        assert_eq!(
            topics.current().by_name(policy).unwrap().overrides.policy(),
            policy
        );
    }
}
