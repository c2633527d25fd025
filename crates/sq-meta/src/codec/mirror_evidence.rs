//! The encodings of what mirrors have followed and missed (feature level 12). A text is 4 + n bytes, and every list is sorted.
//!
//! ```text
//!   partition  counted 8, missed 8, in doubt 1, difference 1 (+ text)
//!   topics     count 4, each: name, unknown start 1, forced 1, count 4, each index 4 and partition
//!   groups     count 4, each id
//!   findings   count 4, each: note 1, text
//!   change     kind 1, then
//!     1 begin            topics
//!     2 partition        topic 16, index 4, epoch 4, partition
//!     3 groups           groups to add, groups to remove
//!     4 group settings   id, count 4, each key and value
//!     5 complete         time 8
//!     6 found            round 8, findings
//!   table      for each mirror: 1 (+ complete at 8, topics, groups, count 4, each group's id and settings, round 8,
//!              findings, accepted findings)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sq_storage::TopicName;

use super::archive::{put_partition_id, read_partition_id};
use super::command::{put_configs, read_configs};
use super::lists::{read_map, read_set, read_string};
use super::{Damage, Reader, put_bool, put_count, put_option, put_text};
use crate::state::mirror::Mirror;
use crate::state::mirror_evidence::{
    Evidence, EvidenceChange, Finding, PartitionEvidence, TopicEvidence,
};

type Topics = BTreeMap<TopicName, Arc<TopicEvidence>>;

pub(super) fn put_change(out: &mut BytesMut, change: &EvidenceChange) {
    match change {
        EvidenceChange::Begin(topics) => {
            out.put_u8(1);
            put_topics(out, topics);
        }
        EvidenceChange::Partition(id, epoch, partition) => {
            out.put_u8(2);
            put_partition_id(out, *id);
            out.put_u32(*epoch);
            put_partition(out, partition);
        }
        EvidenceChange::Groups(added, removed) => {
            out.put_u8(3);
            put_groups(out, added);
            put_groups(out, removed);
        }
        EvidenceChange::GroupSettings(id, values) => {
            out.put_u8(4);
            put_text(out, id);
            put_configs(out, values);
        }
        EvidenceChange::Complete(at_ms) => {
            out.put_u8(5);
            out.put_u64(*at_ms);
        }
        EvidenceChange::Found(round, findings) => {
            out.put_u8(6);
            out.put_u64(*round);
            put_findings(out, findings);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<EvidenceChange, Damage> {
    Ok(match reader.u8()? {
        1 => EvidenceChange::Begin(read_topics(reader)?),
        2 => EvidenceChange::Partition(
            read_partition_id(reader)?,
            reader.u32()?,
            read_partition(reader)?,
        ),
        3 => EvidenceChange::Groups(
            read_set(reader, read_string)?,
            read_set(reader, read_string)?,
        ),
        4 => EvidenceChange::GroupSettings(read_string(reader)?, read_configs(reader)?),
        5 => EvidenceChange::Complete(reader.u64()?),
        6 => EvidenceChange::Found(reader.u64()?, read_set(reader, read_finding)?),
        _ => return Err(Damage::Content("unknown change to a mirror's evidence")),
    })
}

pub(super) fn put_table(out: &mut BytesMut, mirrors: &BTreeMap<String, Arc<Mirror>>) {
    for mirror in mirrors.values() {
        put_option(out, mirror.evidence.as_deref(), |out, evidence| {
            out.put_u64(evidence.complete_at_ms);
            put_topics(out, &evidence.topics);
            put_groups(out, &evidence.groups);
            put_count(out, evidence.group_settings.len());
            for (id, values) in evidence.group_settings.iter() {
                put_text(out, id);
                put_configs(out, values);
            }
            out.put_u64(evidence.round);
            put_findings(out, &evidence.findings);
            put_findings(out, &evidence.accepted);
        });
    }
}

pub(super) fn read_table(
    reader: &mut Reader<'_>,
    mirrors: &mut BTreeMap<String, Arc<Mirror>>,
) -> Result<(), Damage> {
    for mirror in mirrors.values_mut() {
        Arc::make_mut(mirror).evidence = reader.option(|reader| {
            Ok(Arc::new(Evidence {
                complete_at_ms: reader.u64()?,
                topics: read_topics(reader)?,
                groups: Arc::new(read_set(reader, read_string)?),
                group_settings: Arc::new(read_map(reader, read_string, read_configs)?),
                round: reader.u64()?,
                findings: read_set(reader, read_finding)?,
                accepted: read_set(reader, read_finding)?,
            }))
        })?;
    }
    Ok(())
}

fn put_topics(out: &mut BytesMut, topics: &Topics) {
    put_count(out, topics.len());
    for (name, topic) in topics {
        put_text(out, name.as_str());
        put_bool(out, topic.has_unknown_start);
        put_bool(out, topic.is_forced);
        put_count(out, topic.partitions.len());
        for (index, partition) in &topic.partitions {
            out.put_u32(*index);
            put_partition(out, partition);
        }
    }
}

fn read_topics(reader: &mut Reader<'_>) -> Result<Topics, Damage> {
    read_map(reader, Reader::topic_name, |reader| {
        Ok(Arc::new(TopicEvidence {
            has_unknown_start: reader.bool()?,
            is_forced: reader.bool()?,
            partitions: read_map(reader, Reader::u32, read_partition)?,
        }))
    })
}

fn put_partition(out: &mut BytesMut, partition: &PartitionEvidence) {
    out.put_u64(partition.counted);
    out.put_u64(partition.missed);
    put_bool(out, partition.is_in_doubt);
    put_option(out, partition.difference.as_deref(), put_text);
}

fn read_partition(reader: &mut Reader<'_>) -> Result<PartitionEvidence, Damage> {
    Ok(PartitionEvidence {
        counted: reader.u64()?,
        missed: reader.u64()?,
        is_in_doubt: reader.bool()?,
        difference: reader.option(read_string)?,
    })
}

fn put_groups(out: &mut BytesMut, groups: &BTreeSet<String>) {
    put_count(out, groups.len());
    for id in groups {
        put_text(out, id);
    }
}

fn put_findings(out: &mut BytesMut, findings: &BTreeSet<Finding>) {
    put_count(out, findings.len());
    for finding in findings {
        let (Finding::Difference(text) | Finding::Note(text)) = finding;
        put_bool(out, matches!(finding, Finding::Note(_)));
        put_text(out, text);
    }
}

fn read_finding(reader: &mut Reader<'_>) -> Result<Finding, Damage> {
    Ok(if reader.bool()? {
        Finding::Note(read_string(reader)?)
    } else {
        Finding::Difference(read_string(reader)?)
    })
}
