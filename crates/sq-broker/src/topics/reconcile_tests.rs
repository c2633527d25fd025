use std::time::Duration;

use sq_meta::Operation;
use sq_sim::{Keep, VirtualClock};

use super::tests::{append, append_to, new_topic};
use super::{Alteration, TopicId, TopicOverrides, TopicRecord};
use crate::testing::{block_on, broker, disk};

#[test]
fn reconcile_applies_changes_made_elsewhere() {
    block_on(async {
        let broker = broker(&disk(1).await, &VirtualClock::new(), |c| {
            c.topic.segment_bytes = 1 << 20;
        })
        .await;
        let topics = &broker.topics;
        let deleted = topics.create(new_topic("deleted")).await.unwrap();
        let altered = topics.create(new_topic("altered")).await.unwrap();
        append(&altered, 20).await.unwrap();
        let created = TopicRecord {
            name: new_topic("created").name,
            id: TopicId::from_random(7),
            partitions: 1,
            configs: [].into(),
        };
        let configs = [("retention.ms".into(), "5".into())].into();
        topics.meta.create_topic(created).await.unwrap();
        topics.meta.delete_topic(deleted.record.id).await.unwrap();
        topics
            .meta
            .propose(Operation::SetTopicConfigs {
                topic: altered.record.id,
                configs,
            })
            .await
            .unwrap();

        topics.reconcile().await;
        let map = topics.current();
        assert!(deleted.is_closed() && map.by_name("deleted").is_none());
        assert_eq!(
            append(map.by_name("created").unwrap(), 20).await.unwrap(),
            0
        );
        let altered = map.by_name("altered").unwrap();
        assert_eq!(altered.config.retention_ms, Some(5));
        assert_eq!(append(altered, 20).await.unwrap(), 1);
        broker.close().await;
    });
}

#[test]
fn reconcile_survives_an_overflow_of_the_feed() {
    block_on(async {
        let broker = broker(&disk(1).await, &VirtualClock::new(), |c| {
            c.topic.segment_bytes = 1 << 20;
        })
        .await;
        let topics = &broker.topics;
        let mut ids = Vec::new();
        for name in ["early", "busy"] {
            ids.push(topics.create(new_topic(name)).await.unwrap().record.id);
        }
        let set = |topic, ms: u32| Operation::SetTopicConfigs {
            topic,
            configs: [("retention.ms".into(), ms.to_string())].into(),
        };
        let all = (0..5000).map(|ms| set(ids[usize::from(ms > 0)], ms + 1));
        let batch = Operation::Batch(all.collect());
        topics.meta.propose(batch).await.unwrap();

        topics.create(new_topic("last")).await.unwrap();
        let map = topics.current();
        let retention = |id| map.by_id(id).unwrap().config.retention_ms;
        assert_eq!(
            (retention(ids[0]), retention(ids[1])),
            (Some(1), Some(5000))
        );
        assert_eq!(map.partitions(), 3 * u64::from(new_topic("t").partitions));
        broker.close().await;
    });
}

#[test]
fn added_partitions_and_flushed_records_survive_a_power_loss() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let first = broker(&fs, &clock, |c| {
            c.sync_interval = Some(Duration::from_hours(1));
        })
        .await;
        let mut topic = new_topic("t");
        topic.overrides = TopicOverrides::from_pairs([
            ("flush.messages", Some("1")),
            ("segment.bytes", Some("65536")),
        ])
        .unwrap();
        let id = first.topics.create(topic).await.unwrap().record.id;
        first
            .topics
            .alter(id, Alteration::PartitionCount(3, Vec::new()), false)
            .await
            .unwrap();
        append_to(&first.topics.current().by_id(id).unwrap().partitions[2], 20)
            .await
            .unwrap();
        fs.power_loss(Keep::None);
        let second = broker(&fs, &clock, |c| c.topic.segment_bytes = 1 << 20).await;
        assert_eq!(
            append_to(
                &second.topics.current().by_id(id).unwrap().partitions[2],
                20
            )
            .await
            .unwrap(),
            1
        );
    });
}

#[test]
fn an_internal_topic_is_hidden_and_avoids_user_topics() {
    block_on(async {
        let broker = broker(&disk(1).await, &VirtualClock::new(), |c| {
            c.topic.segment_bytes = 1 << 20;
        })
        .await;
        broker.topics.create(new_topic("__sq_x")).await.unwrap();
        let create = || {
            broker
                .topics
                .create_internal("x", 1, TopicOverrides::default())
        };
        let id = create().await.unwrap().record.id;
        assert_eq!(create().await.unwrap().record.id, id);
        let map = broker.topics.current();
        assert_eq!(map.internal("x").unwrap().record.name.as_str(), "__sq_x_");
        assert!(map.by_name("__sq_x_").is_none() && map.by_id(id).is_none());
        assert_eq!(map.iter().count(), 1);
        broker.topics.delete(id).await.unwrap_err();
        broker.close().await;
    });
}
