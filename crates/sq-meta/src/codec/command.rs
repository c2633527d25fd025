//! The parts that several operations and the snapshot share.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::{Damage, Reader, put_count, put_new_segment, put_option, put_text, put_topic_id};
use crate::ids::{BrokerId, PartitionId};
use crate::state::Broker;
use crate::state::command::{Kept, NewPartition, NewTopic, SealedBefore};

/// The shortest encoding of a segment with one replica.
const MIN_SEGMENT_LEN: usize = 8 + 1 + 4;

pub(super) fn put_head(out: &mut BytesMut, kind: u8, partition: PartitionId, epoch: Option<u32>) {
    out.put_u8(kind);
    put_topic_id(out, partition.topic);
    out.put_u32(partition.partition);
    if let Some(epoch) = epoch {
        out.put_u32(epoch);
    }
}

pub(super) fn put_broker(out: &mut BytesMut, broker: &Broker) {
    out.put_u32(broker.id.0);
    out.put_u64(broker.incarnation);
    put_text(out, &broker.host);
    out.put_u16(broker.port);
    put_option(out, broker.rack.as_deref(), put_text);
}

pub(super) fn put_configs(out: &mut BytesMut, configs: &BTreeMap<String, String>) {
    put_count(out, configs.len());
    for (key, value) in configs {
        put_text(out, key);
        put_text(out, value);
    }
}

pub(super) fn put_topic(out: &mut BytesMut, topic: &NewTopic) {
    put_topic_id(out, topic.id);
    put_text(out, topic.name.as_str());
    put_configs(out, &topic.configs);
    put_partitions(out, &topic.partitions);
}

pub(super) fn put_partitions(out: &mut BytesMut, partitions: &[NewPartition]) {
    put_count(out, partitions.len());
    for partition in partitions {
        out.put_u32(partition.leader.0);
        out.put_u64(partition.log_start);
        put_count(out, partition.sealed.len());
        for before in &partition.sealed {
            put_new_segment(out, &before.segment);
            out.put_u64(before.base);
            out.put_u64(before.end);
        }
        put_new_segment(out, &partition.active);
        out.put_u64(partition.active_base);
    }
}

pub(super) fn read_partition_id(reader: &mut Reader<'_>) -> Result<PartitionId, Damage> {
    Ok(PartitionId {
        topic: reader.topic_id()?,
        partition: reader.u32()?,
    })
}

pub(super) fn read_kept(reader: &mut Reader<'_>) -> Result<Kept, Damage> {
    Ok(Kept {
        base: reader.u64()?,
        end: reader.u64()?,
    })
}

pub(super) fn read_broker(reader: &mut Reader<'_>) -> Result<Broker, Damage> {
    Ok(Broker {
        id: BrokerId(reader.u32()?),
        incarnation: reader.u64()?,
        host: reader.text()?.to_owned(),
        port: reader.u16()?,
        rack: reader.option(|r| r.text().map(str::to_owned))?,
    })
}

pub(super) fn read_configs(reader: &mut Reader<'_>) -> Result<BTreeMap<String, String>, Damage> {
    let mut configs = BTreeMap::new();
    for _ in 0..reader.count(8)? {
        let (key, value) = (reader.text()?.to_owned(), reader.text()?.to_owned());
        if configs
            .last_key_value()
            .is_some_and(|(last, _)| *last >= key)
        {
            return Err(Damage::Content("settings are not in order"));
        }
        configs.insert(key, value);
    }
    Ok(configs)
}

pub(super) fn read_topic(reader: &mut Reader<'_>) -> Result<NewTopic, Damage> {
    Ok(NewTopic {
        id: reader.topic_id()?,
        name: reader.topic_name()?,
        configs: read_configs(reader)?,
        partitions: read_partitions(reader)?,
    })
}

pub(super) fn read_partitions(reader: &mut Reader<'_>) -> Result<Vec<NewPartition>, Damage> {
    let count = reader.count(4 + 8 + 4 + MIN_SEGMENT_LEN + 8)?;
    (0..count).map(|_| read_partition(reader)).collect()
}

fn read_partition(reader: &mut Reader<'_>) -> Result<NewPartition, Damage> {
    let leader = BrokerId(reader.u32()?);
    let log_start = reader.u64()?;
    let count = reader.count(MIN_SEGMENT_LEN + 16)?;
    let mut sealed = Vec::with_capacity(count);
    for _ in 0..count {
        sealed.push(SealedBefore {
            segment: reader.new_segment()?,
            base: reader.u64()?,
            end: reader.u64()?,
        });
    }
    Ok(NewPartition {
        leader,
        log_start,
        sealed,
        active: reader.new_segment()?,
        active_base: reader.u64()?,
    })
}
