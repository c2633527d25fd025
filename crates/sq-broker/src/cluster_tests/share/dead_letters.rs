//! Dead-letter topics.

use kafka_protocol::messages::CreateAclsRequest;
use kafka_protocol::messages::create_acls_request::AclCreation;
use sq_protocol::batch::records;
use sq_protocol::share::GAP;

use super::*;

const NAME: &str = "errors.deadletterqueue.topic.name";
const COPY: &str = "errors.deadletterqueue.copy.record.enable";
const ENABLE: &str = "errors.deadletterqueue.group.enable";
const TOPIC: (i8, &str) = (2, "dlq.t");

impl Cluster {
    /// The group copies its records to `dlq.t`, which does not exist.
    async fn with_dead_letters(brokers: u32, settings: &'static str) -> Self {
        let cluster = Self::with_queue(brokers, settings, &[]).await;
        let edits = [(NAME, Some(TOPIC.1)), (COPY, Some("true"))];
        cluster
            .set_config_as(Principal::anonymous(), GROUP, &edits)
            .await
            .unwrap();
        cluster
    }

    /// In a cluster, the last broker leads it.
    async fn create_dead_letter_topic(&self, config: &[(&str, &str)]) {
        let (id, broker) = self.brokers.last_key_value().unwrap();
        let mut topic = new_topic(TOPIC.1);
        topic.overrides =
            TopicOverrides::from_pairs(config.iter().map(|(key, value)| (*key, Some(*value))))
                .unwrap();
        let topic = broker.topics.create(topic).await.unwrap().record.id;
        pass(1).await;
        if let Some(replicator) = broker.replicator() {
            let partition = PartitionId {
                topic,
                partition: 0,
            };
            assert!(
                replicator
                    .transfer(partition, BrokerId(*id), Duration::from_secs(5))
                    .await
            );
        }
        pass(3).await;
    }

    async fn add_values(&self, values: &[&str]) {
        let mut batch = BatchBuilder::new();
        for value in values {
            batch.push(
                1_000,
                Some(b"k"),
                Some(value.as_bytes()),
                &[("own".into(), None)],
            );
        }
        self.append(self.queue_leader(), 0, batch.finish()).await;
    }

    /// Adds a record, and has a worker reject it and leave.
    async fn reject(&self, value: &str) {
        self.add_values(&[value]).await;
        let mut worker = self.worker("a").await;
        let (offset, ..) = worker.fetch(1).await[0];
        worker.send(offset..=offset, REJECT).await.unwrap();
        self.beat("a", -1).await;
    }

    /// Each letter's key, value and header values.
    async fn letters(&self) -> Vec<String> {
        let reader = self.brokers.values().find_map(|broker| {
            broker
                .topics
                .current()
                .by_name(TOPIC.1)?
                .partition(0)?
                .try_readable()
                .ok()
        });
        let (reader, mut all) = (reader.unwrap(), Vec::new());
        while (all.len() as u64) < reader.high_watermark() {
            for batch in reader.read(all.len() as u64, 1 << 20).await.unwrap() {
                for record in records(&batch.to_bytes(), 1 << 20)
                    .unwrap()
                    .map(Result::unwrap)
                {
                    let fields = [record.key, record.value]
                        .into_iter()
                        .chain(record.headers.into_iter().map(|(_, value)| value));
                    let texts = fields.map(|field| {
                        String::from_utf8(field.unwrap_or("-".into()).into()).unwrap()
                    });
                    all.push(texts.collect::<Vec<_>>().join(" "));
                }
            }
        }
        all
    }

    async fn assert_blocked(&self, cause: &str) {
        pass(3).await;
        let status = self.share_status().await;
        let error = status.dead_letter_error.unwrap_or_default();
        assert!(error.contains(cause), "{cause}: {error}");
        assert_eq!(
            (
                status.progress.dead_letters(),
                status.backlog.unwrap().records
            ),
            (1, 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_and_exhausted_records_get_dead_letters() {
    for brokers in [1, 3] {
        let cluster = Cluster::with_dead_letters(brokers, EARLIEST).await;
        cluster
            .create_dead_letter_topic(&[(ENABLE, "true"), ("max.message.bytes", "400")])
            .await;
        cluster
            .add_values(&["a", "b", "c", &"large".repeat(50), "e", "f"])
            .await;
        let mut worker = cluster.worker("a").await;
        worker.fetch(9).await;
        for (offsets, kind) in [
            (0..=0, ACCEPT),
            (1..=1, GAP),
            (2..=4, REJECT),
            (5..=5, RELEASE),
        ] {
            worker.send(offsets, kind).await.unwrap();
        }
        for delivery in [2, 3] {
            assert_eq!(worker.fetch(1).await, [(5, 5, delivery)]);
            pass(31).await;
        }
        let expected = [
            "k c t 0 2 g 1 Offset rejected by client.",
            "- - t 0 3 g 1 Offset rejected by client.",
            "k e t 0 4 g 1 Offset rejected by client.",
            "k f t 0 5 g 3 Offset delivery count exceeded the threshold.",
        ];
        assert_eq!(cluster.letters().await, expected);
        assert_eq!(cluster.finished().await, [1, 4, 1, 0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_waits_until_its_topic_can_take_the_dead_letter() {
    let cluster = Cluster::with_dead_letters(1, EARLIEST).await;
    cluster.set_config(GROUP, COPY, None).await.unwrap();
    cluster.reject("a").await;
    cluster.assert_blocked("does not exist").await;
    cluster
        .create_dead_letter_topic(&[("max.message.bytes", "100"), ("cleanup.policy", "compact")])
        .await;
    for (cause, key, value) in [
        ("takes no dead letters", ENABLE, "true"),
        ("raise max.message.bytes", "max.message.bytes", "1000"),
        ("is compacted", "cleanup.policy", "delete"),
    ] {
        cluster.assert_blocked(cause).await;
        cluster.set_config(TOPIC, key, Some(value)).await.unwrap();
    }
    assert_eq!(
        cluster.letters().await,
        ["- - t 0 0 g 1 Offset rejected by client."]
    );

    cluster
        .set_config(GROUP, NAME, Some("other"))
        .await
        .unwrap();
    cluster.reject("b").await;
    cluster.assert_blocked("does not start with").await;
    cluster.set_config(GROUP, NAME, None).await.unwrap();
    assert_eq!(
        (cluster.finished().await[1], cluster.letters().await.len()),
        (2, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn dead_letters_outlast_a_crash_and_need_no_consumer() {
    for brokers in [1, 3] {
        let settings = "group.share_auto_offset_reset = 'earliest'\nsync_interval_ms = 600000\ncluster.slow_broker_ms = 0";
        let mut cluster = Cluster::with_dead_letters(brokers, settings).await;
        cluster.reject("a").await;
        cluster.kill(&[1]).await;
        if brokers == 1 {
            cluster.boot(&[1]).await;
        }
        cluster
            .set_config(
                (4, ""),
                "errors.deadletterqueue.auto.create.topics.enable",
                Some("true"),
            )
            .await
            .unwrap();
        pass(15).await;
        assert_eq!(
            cluster.letters().await,
            ["k a t 0 0 g 1 Offset rejected by client."]
        );
        assert_eq!(cluster.finished().await, [0, 1, 0, 0, 0]);
        assert!(
            cluster
                .brokers
                .values()
                .all(|broker| broker.shares.loaded() == 0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_is_not_finished_while_its_dead_letter_is_not_synced() {
    use sq_sim::{Fault, OpKind, PathPattern};
    let settings = "group.share_auto_offset_reset = 'earliest'\nsync_interval_ms = 600000\njournal.enabled = false";
    let mut cluster = Cluster::with_dead_letters(1, settings).await;
    cluster.create_dead_letter_topic(&[(ENABLE, "true")]).await;
    let hung = Fault::delay(Duration::from_mins(1))
        .on(&[OpKind::SyncData])
        .always();
    cluster.disks[&1].inject(hung.path(PathPattern::Contains("/dlq.t/".into())));
    cluster.reject("a").await;
    pass(15).await;
    cluster.assert_blocked("timed out").await;
    Stop::Power(sq_sim::Keep::None).strike(&cluster.disks[&1]);
    cluster.disks[&1].clear_faults();
    cluster.kill(&[1]).await;
    cluster.boot(&[1]).await;
    pass(10).await;
    // The append that timed out may have been stored too.
    let mut letters = cluster.letters().await;
    letters.dedup();
    assert_eq!(letters, ["k a t 0 0 g 1 Offset rejected by client."]);
}

#[tokio::test(start_paused = true)]
async fn a_group_setting_gives_no_access_to_a_topic() {
    let settings = "group.share_auto_offset_reset = 'earliest'
security.authorization = true\nsecurity.super_users = ['User:ANONYMOUS']";
    let cluster = Cluster::with_dead_letters(1, settings).await;
    cluster.create_dead_letter_topic(&[(ENABLE, "true")]).await;
    let allow = async |kind, name, operation| {
        let acl = AclCreation::default()
            .with_resource_type(kind)
            .with_resource_name(text(name))
            .with_resource_pattern_type(3)
            .with_principal(text("User:u"))
            .with_host(text("*"))
            .with_operation(operation)
            .with_permission_type(3);
        let request = CreateAclsRequest::default().with_creations(vec![acl]);
        let response = Client::connect(&cluster.brokers[&1], "admin")
            .call(2, &request)
            .await;
        assert_eq!(response.results[0].error_code, 0);
    };
    let set = async |key, value| {
        cluster
            .set_config_as(Principal::user("u"), GROUP, &[(key, value)])
            .await
    };
    let (read, write, alter_configs) = (3, 4, 11);
    allow(3, "g", alter_configs).await;
    for (key, value) in [(NAME, TOPIC.1), (COPY, "true")] {
        assert_eq!(
            set(key, Some(value)).await,
            Err(E::TopicAuthorizationFailed)
        );
    }
    allow(2, TOPIC.1, write).await;
    set(NAME, Some(TOPIC.1)).await.unwrap();
    set(sq_config::DeadLetterConfig::SET_BY_KEY, None)
        .await
        .unwrap();
    cluster.reject("secret").await;
    cluster.assert_blocked("may not read topic \"t\"").await;
    allow(2, "t", read).await;
    pass(3).await;
    assert_eq!(
        cluster.letters().await,
        ["k secret t 0 0 g 1 Offset rejected by client."]
    );
}
