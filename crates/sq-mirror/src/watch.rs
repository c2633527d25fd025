//! Watches the source of promoted topics for producers that have not moved.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::metadata_response::{
    MetadataResponsePartition, MetadataResponseTopic,
};
use sq_client::request::LATEST;
use sq_meta::{Mirror, MirrorChange, MirrorPhase, MirroredTopic, TopicId};
use sq_protocol::batch::Marker;

use crate::context::Context;
use crate::copy::batch;
use crate::copy::fetch::{IDS_SINCE, MAX_WAIT_MS, refusal};
use crate::source::Source;

/// Enough for several hundred markers.
const FETCH_BYTES: i32 = 64 << 10;

/// By partition, the end of the offsets without records that follow the copy. The source may delete them later.
pub(crate) type MarkerEnds = BTreeMap<(TopicId, i32), u64>;

/// Records the topics to whose name somebody has written. Fails unless it has seen all the others.
pub(crate) async fn look(
    cx: &Context,
    source: &mut Source,
    markers: &mut MarkerEnds,
) -> Result<()> {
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
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let Some(&end) = ends.get(&(name.to_owned(), index)) else {
                outcome = outcome.and(Err(anyhow!(
                    "the source reports no end offset for {name}/{index}"
                )));
                continue;
            };
            match is_written(source, markers, listed, (topic, partition), end).await {
                Ok(true) => {
                    tracing::error!(
                        mirror = cx.name,
                        topic = name,
                        partition = index,
                        source_end = end,
                        "the source has records that the promoted topic lacks; stop its producers"
                    );
                    grown.insert(listed.id);
                    break;
                }
                Ok(false) => {}
                Err(error) => {
                    outcome = outcome.and(Err(error.context(format!("{name}/{index}"))));
                    break;
                }
            }
        }
    }
    let changes = grown.into_iter().map(MirrorChange::SourceGrew);
    cx.propose_all(changes.collect()).await.and(outcome)
}

/// Abort markers do not count, because a stopped producer's empty transaction can time out after the promotion. Nor do the
/// offsets that a source with write caching skips after a power cut.
async fn is_written(
    source: &mut Source,
    markers: &mut MarkerEnds,
    listed: &MirroredTopic,
    (topic, partition): (&MetadataResponseTopic, &MetadataResponsePartition),
    end: u64,
) -> Result<bool> {
    let index = partition.partition_index;
    let final_end = *listed.ends.get(&index.cast_unsigned()).unwrap_or(&0);
    let is_recreated = if listed.source_id.is_nil() || topic.topic_id.is_nil() {
        end < final_end
    } else {
        listed.source_id != topic.topic_id
    };
    if is_recreated {
        return Ok(end > 0);
    }
    let mut next = final_end.max(*markers.get(&(listed.id, index)).unwrap_or(&0));
    while next < end {
        let data = fetch(source, topic, partition, next).await?;
        let Some(after) = skip_harmless(data, next)? else {
            return Ok(true);
        };
        next = after;
        markers.insert((listed.id, index), next);
    }
    Ok(false)
}

/// The end of the abort markers and skipped offsets at `from`. `None` if that offset has anything else, or is unreadable.
fn skip_harmless(data: PartitionData, from: u64) -> Result<Option<u64>> {
    match ResponseError::try_from_code(data.error_code) {
        None => {}
        Some(
            ResponseError::OffsetOutOfRange
            | ResponseError::CorruptMessage
            | ResponseError::TopicAuthorizationFailed,
        ) => return Ok(None),
        Some(_) => return Err(refusal(data.error_code)),
    }
    let Ok((batches, covered)) = batch::parse(data.records.unwrap_or_default(), from) else {
        return Ok(None);
    };
    ensure!(
        covered > from,
        "the source returns nothing at offset {from}"
    );
    let mut end = from;
    for batch in batches {
        let is_abort = Marker::parse(&batch.bytes).is_some_and(|marker| !marker.is_commit);
        if batch.offsets.start > end || !(is_abort || batch.is_unsynced_gap()) {
            break;
        }
        end = batch.offsets.end;
    }
    Ok((end > from).then_some(end))
}

async fn fetch(
    source: &mut Source,
    topic: &MetadataResponseTopic,
    partition: &MetadataResponsePartition,
    offset: u64,
) -> Result<PartitionData> {
    let link = source.link(partition.leader_id.0)?;
    let highest = link.connect().await?.highest::<FetchRequest>();
    let asked = FetchPartition::default()
        .with_partition(partition.partition_index)
        .with_current_leader_epoch(partition.leader_epoch)
        .with_fetch_offset(offset.cast_signed())
        .with_partition_max_bytes(FETCH_BYTES);
    let asked = FetchTopic::default().with_partitions(vec![asked]);
    let (version, asked) = if highest >= Some(IDS_SINCE) && !topic.topic_id.is_nil() {
        (IDS_SINCE, asked.with_topic_id(topic.topic_id))
    } else {
        (
            IDS_SINCE - 1,
            asked.with_topic(topic.name.clone().unwrap_or_default()),
        )
    };
    let request = FetchRequest::default()
        .with_max_wait_ms(MAX_WAIT_MS)
        .with_min_bytes(1)
        .with_max_bytes(FETCH_BYTES)
        .with_topics(vec![asked]);
    let response = link.call_up_to(version, &request).await?;
    sq_client::check("the source", response.error_code, None)?;
    let mut answers = response.responses.into_iter().flat_map(|t| t.partitions);
    answers
        .next()
        .context("the source's answer leaves the partition out")
}
