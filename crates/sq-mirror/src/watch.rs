//! Watches the source of promoted topics for producers that have not moved.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use kafka_protocol::ResponseError;
use sq_meta::internal::{Mirror, MirrorChange, MirrorPhase, MirroredTopic};
use uuid::Uuid;

use crate::context::Context;
use crate::source::{LATEST, Source};

/// Records the topics to whose name somebody has written. Fails unless it has seen all the others.
pub(crate) async fn look(cx: &Context, source: &mut Source) -> Result<()> {
    let mirror = Mirror::clone(&*cx.mirror()?);
    let watched = mirror
        .topics
        .iter()
        .filter(|(_, t)| t.phase == MirrorPhase::Promoted);
    let watched: Vec<_> = watched.collect();
    if watched.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = watched.iter().map(|(name, _)| name.as_str()).collect();
    let topics = source.topics(&cx.env, &mirror.config, Some(&names)).await?;
    let (ends, mut outcome) = source.offsets(&topics, LATEST).await;
    let mut grown = BTreeSet::new();
    for topic in &topics {
        let name = topic.name.as_ref().map_or("", |name| name.as_str());
        let listed = mirror
            .topics
            .get(name)
            .filter(|t| t.phase == MirrorPhase::Promoted);
        let is_deleted = topic.error_code == ResponseError::UnknownTopicOrPartition.code();
        let Some(listed) = listed.filter(|_| !is_deleted) else {
            continue;
        };
        if topic.error_code == ResponseError::TopicAuthorizationFailed.code() {
            outcome = Err(anyhow!(
                "the source's user needs the Describe permission on {name}"
            ));
        }
        outcome = outcome.and(sq_client::check(name, topic.error_code, None));
        for partition in topic.partitions.iter().map(|p| p.partition_index) {
            match ends.get(&(name.to_owned(), partition)) {
                Some(end) if is_written(listed, topic.topic_id, partition, *end) => {
                    tracing::error!(
                        mirror = cx.name,
                        topic = name,
                        partition,
                        source_end = end,
                        "the source has records that the promoted topic lacks; stop its producers"
                    );
                    grown.insert(listed.id);
                }
                Some(_) => {}
                None => {
                    outcome = outcome.and(Err(anyhow!(
                        "the source reports no end offset for {name}/{partition}"
                    )));
                }
            }
        }
    }
    let changes = grown.into_iter().map(MirrorChange::SourceGrew);
    cx.propose_all(changes.collect()).await.and(outcome)
}

/// A producer may have created the topic anew.
fn is_written(listed: &MirroredTopic, source_id: Uuid, partition: i32, end: u64) -> bool {
    let final_end = listed
        .ends
        .get(&partition.cast_unsigned())
        .map_or(0, |end| *end);
    if listed.source_id.is_nil() || source_id.is_nil() {
        end > 0 && end != final_end
    } else if listed.source_id == source_id {
        end > final_end
    } else {
        end > 0
    }
}
