//! The encodings of mirrors, which feature level 6 adds. A text is 4 + n bytes, and every list is sorted.
//!
//! ```text
//!   config     six texts: file, cluster id, topics, excluded topics, groups, excluded groups; bytes per second 8
//!   request    count 4, each topic name, verify 1, force 1
//!   failure    text, kind 1
//!   shards     count 4, each 4
//!   change     kind 1, then
//!     1 create, 2 alter   config
//!     3 delete, 4 pause, 5 resume
//!     6 create topic      source id 16, a topic as in `command.rs`
//!     7 adopt             topic 16, source id 16
//!     8 adopted           topic 16, empty 1
//!     9 report            topic 16, partition 4, epoch 4, kind 1, then
//!                           0 failure   1 ended: promotion 8, offset 8   2 reopened
//!    10 promote           request
//!    11 cancel            promotion 8
//!    12 offsets copied    round 8, shards
//!    13 finish            promotion 8, number of shards 4
//!    14 source grew       topic 16
//!    15 evidence          a change as in `mirror_evidence.rs` (level 12)
//!    16 fenced promotion  request (level 17)
//!    17 switch            a change as in `mirror_switch.rs` (level 17)
//!   table      count 4, each: name, id 8, config, paused 1, promoted 1, finished promotion 8,
//!              promotion 1 (+ id 8, request, round 8, shards), count 4, each topic:
//!                name, id 16, source id 16, phase 1, count 4, each partition 4 and failure,
//!                count 4, each partition 4 and final end 8
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use uuid::Uuid;

use super::archive::{put_partition_id, read_partition_id};
use super::lists::{read_map, read_set, read_string};
use super::{
    Damage, Reader, command, mirror_evidence, mirror_switch, put_bool, put_count, put_option,
    put_text, put_topic_id,
};
use crate::state::mirror::{
    CopyFailure, CopyReport, FailureKind, Mirror, MirrorChange, MirrorConfig, MirrorPhase,
    MirroredTopic, Promotion, PromotionRequest,
};

type Table = BTreeMap<String, Arc<Mirror>>;

/// By their codes.
const PHASES: [MirrorPhase; 6] = [
    MirrorPhase::Adopting,
    MirrorPhase::Copying,
    MirrorPhase::Promoted,
    MirrorPhase::SourceGrew,
    MirrorPhase::Fencing,
    MirrorPhase::Fenced,
];
const FAILURE_KINDS: [FailureKind; 3] = [
    FailureKind::Retriable,
    FailureKind::Final,
    FailureKind::SourceDeleted,
];

pub(super) fn put_change(out: &mut BytesMut, change: &MirrorChange) {
    match change {
        MirrorChange::Create(config) => {
            out.put_u8(1);
            put_config(out, config);
        }
        MirrorChange::Alter(config) => {
            out.put_u8(2);
            put_config(out, config);
        }
        MirrorChange::Delete => out.put_u8(3),
        MirrorChange::Pause => out.put_u8(4),
        MirrorChange::Resume => out.put_u8(5),
        MirrorChange::CreateTopic(source_id, topic) => {
            out.put_u8(6);
            out.put_u128(source_id.as_u128());
            command::put_topic(out, topic);
        }
        MirrorChange::Adopt(topic, source_id) => {
            out.put_u8(7);
            put_topic_id(out, *topic);
            out.put_u128(source_id.as_u128());
        }
        MirrorChange::Adopted(topic, is_empty) => {
            out.put_u8(8);
            put_topic_id(out, *topic);
            put_bool(out, *is_empty);
        }
        MirrorChange::Report(partition, epoch, report) => {
            out.put_u8(9);
            put_partition_id(out, *partition);
            out.put_u32(*epoch);
            put_report(out, report);
        }
        MirrorChange::Promote(request) => {
            out.put_u8(if request.is_fenced { 16 } else { 10 });
            put_request(out, request);
        }
        MirrorChange::Cancel(promotion) => {
            out.put_u8(11);
            out.put_u64(*promotion);
        }
        MirrorChange::OffsetsCopied(round, shards) => {
            out.put_u8(12);
            out.put_u64(*round);
            put_shards(out, shards);
        }
        MirrorChange::Finish(promotion, shards) => {
            out.put_u8(13);
            out.put_u64(*promotion);
            out.put_u32(*shards);
        }
        MirrorChange::SourceGrew(topic) => {
            out.put_u8(14);
            put_topic_id(out, *topic);
        }
        MirrorChange::Evidence(change) => {
            out.put_u8(15);
            mirror_evidence::put_change(out, change);
        }
        MirrorChange::Switch(change) => {
            out.put_u8(17);
            mirror_switch::put_change(out, change);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<MirrorChange, Damage> {
    Ok(match reader.u8()? {
        1 => MirrorChange::Create(read_config(reader)?),
        2 => MirrorChange::Alter(read_config(reader)?),
        3 => MirrorChange::Delete,
        4 => MirrorChange::Pause,
        5 => MirrorChange::Resume,
        6 => MirrorChange::CreateTopic(read_uuid(reader)?, command::read_topic(reader)?),
        7 => MirrorChange::Adopt(reader.topic_id()?, read_uuid(reader)?),
        8 => MirrorChange::Adopted(reader.topic_id()?, reader.bool()?),
        9 => MirrorChange::Report(
            read_partition_id(reader)?,
            reader.u32()?,
            read_report(reader)?,
        ),
        10 => MirrorChange::Promote(read_request(reader)?),
        11 => MirrorChange::Cancel(reader.u64()?),
        12 => MirrorChange::OffsetsCopied(reader.u64()?, read_set(reader, Reader::u32)?),
        13 => MirrorChange::Finish(reader.u64()?, reader.u32()?),
        14 => MirrorChange::SourceGrew(reader.topic_id()?),
        15 => MirrorChange::Evidence(mirror_evidence::read_change(reader)?),
        16 => MirrorChange::Promote(PromotionRequest {
            is_fenced: true,
            ..read_request(reader)?
        }),
        17 => MirrorChange::Switch(mirror_switch::read_change(reader)?),
        _ => return Err(Damage::Content("unknown kind of change to a mirror")),
    })
}

fn put_failure(out: &mut BytesMut, failure: &CopyFailure) {
    put_text(out, &failure.reason);
    out.put_u8(failure.kind as u8);
}

fn read_failure(reader: &mut Reader<'_>) -> Result<CopyFailure, Damage> {
    let unknown = Damage::Content("unknown kind of failure of a copy");
    Ok(CopyFailure {
        reason: read_string(reader)?,
        kind: *FAILURE_KINDS
            .get(usize::from(reader.u8()?))
            .ok_or(unknown)?,
    })
}

fn put_report(out: &mut BytesMut, report: &CopyReport) {
    match report {
        CopyReport::Failed(failure) => {
            out.put_u8(0);
            put_failure(out, failure);
        }
        CopyReport::Ended { promotion, offset } => {
            out.put_u8(1);
            out.put_u64(*promotion);
            out.put_u64(*offset);
        }
        CopyReport::Reopened => out.put_u8(2),
    }
}

fn read_report(reader: &mut Reader<'_>) -> Result<CopyReport, Damage> {
    Ok(match reader.u8()? {
        0 => CopyReport::Failed(read_failure(reader)?),
        1 => CopyReport::Ended {
            promotion: reader.u64()?,
            offset: reader.u64()?,
        },
        2 => CopyReport::Reopened,
        _ => return Err(Damage::Content("unknown report of a mirrored partition")),
    })
}

pub(super) fn put_config(out: &mut BytesMut, config: &MirrorConfig) {
    put_text(out, &config.source_config);
    put_text(out, &config.source_cluster_id);
    put_text(out, &config.topics);
    put_text(out, &config.excluded_topics);
    put_text(out, &config.groups);
    put_text(out, &config.excluded_groups);
    out.put_u64(config.bytes_per_second);
}

pub(super) fn read_config(reader: &mut Reader<'_>) -> Result<MirrorConfig, Damage> {
    Ok(MirrorConfig {
        source_config: read_string(reader)?,
        source_cluster_id: read_string(reader)?,
        topics: read_string(reader)?,
        excluded_topics: read_string(reader)?,
        groups: read_string(reader)?,
        excluded_groups: read_string(reader)?,
        bytes_per_second: reader.u64()?,
    })
}

fn put_request(out: &mut BytesMut, request: &PromotionRequest) {
    put_count(out, request.topics.len());
    for name in &request.topics {
        put_text(out, name.as_str());
    }
    put_bool(out, request.verify);
    put_bool(out, request.force);
}

fn read_request(reader: &mut Reader<'_>) -> Result<PromotionRequest, Damage> {
    Ok(PromotionRequest {
        topics: read_set(reader, Reader::topic_name)?,
        verify: reader.bool()?,
        force: reader.bool()?,
        is_fenced: false,
    })
}

fn put_shards(out: &mut BytesMut, shards: &BTreeSet<u32>) {
    put_count(out, shards.len());
    for shard in shards {
        out.put_u32(*shard);
    }
}

pub(super) fn put_table(out: &mut BytesMut, table: &Table) {
    put_count(out, table.len());
    for (name, mirror) in table {
        put_text(out, name);
        out.put_u64(mirror.id);
        put_config(out, &mirror.config);
        put_bool(out, mirror.is_paused);
        put_bool(out, mirror.is_promoted);
        out.put_u64(mirror.finished_promotion);
        put_option(out, mirror.promotion.as_ref(), |out, promotion| {
            out.put_u64(promotion.id);
            put_request(out, &promotion.request);
            out.put_u64(promotion.round);
            put_shards(out, &promotion.shards);
        });
        put_count(out, mirror.topics.len());
        for (name, topic) in &mirror.topics {
            put_text(out, name.as_str());
            put_topic(out, topic);
        }
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Table, Damage> {
    read_map(reader, read_string, |reader| {
        Ok(Arc::new(Mirror {
            id: reader.u64()?,
            config: read_config(reader)?,
            is_paused: reader.bool()?,
            is_promoted: reader.bool()?,
            finished_promotion: reader.u64()?,
            promotion: reader.option(|reader| {
                Ok(Promotion {
                    id: reader.u64()?,
                    request: read_request(reader)?,
                    round: reader.u64()?,
                    shards: read_set(reader, Reader::u32)?,
                })
            })?,
            topics: read_map(reader, Reader::topic_name, read_topic)?,
            ..Mirror::default()
        }))
    })
}

fn put_topic(out: &mut BytesMut, topic: &MirroredTopic) {
    put_topic_id(out, topic.id);
    out.put_u128(topic.source_id.as_u128());
    out.put_u8(topic.phase as u8);
    put_count(out, topic.failures.len());
    for (partition, failure) in &topic.failures {
        out.put_u32(*partition);
        put_failure(out, failure);
    }
    put_offsets(out, &topic.ends);
}

pub(super) fn put_offsets(out: &mut BytesMut, offsets: &BTreeMap<u32, u64>) {
    put_count(out, offsets.len());
    for (partition, offset) in offsets {
        out.put_u32(*partition);
        out.put_u64(*offset);
    }
}

pub(super) fn read_offsets(reader: &mut Reader<'_>) -> Result<BTreeMap<u32, u64>, Damage> {
    read_map(reader, Reader::u32, Reader::u64)
}

fn read_topic(reader: &mut Reader<'_>) -> Result<Arc<MirroredTopic>, Damage> {
    let unknown = Damage::Content("unknown phase of a mirrored topic");
    Ok(Arc::new(MirroredTopic {
        id: reader.topic_id()?,
        source_id: read_uuid(reader)?,
        phase: *PHASES.get(usize::from(reader.u8()?)).ok_or(unknown)?,
        failures: read_map(reader, Reader::u32, read_failure)?,
        ends: read_offsets(reader)?,
        forks: BTreeMap::new(),
    }))
}

pub(super) fn read_uuid(reader: &mut Reader<'_>) -> Result<Uuid, Damage> {
    reader.u128().map(Uuid::from_u128)
}
