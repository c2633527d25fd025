//! The encodings of switches and of followed access (feature level 17). A text is 4 + n bytes, and every list is sorted.
//!
//! ```text
//!   offsets    count 4, each partition 4 and offset 8
//!   keys       count 4, each 8
//!   change     kind 1, then
//!     1 fence           config as in `mirror.rs`, the source's mirror, count 4, each topic 16
//!     2 settled         topic 16, offsets
//!     3 release         topic 16
//!     4 rejoin          topic 16, source id 16
//!     5 diverge         topic 16, new name, offsets
//!     6 fork            topic 16, partition 4, epoch 4, offset 8
//!     7 follow access   1
//!     8 followed        keys to add, keys to remove
//!   table      for each mirror: the source's mirror 1 (+ text), followed 1 (+ keys), fenced 1 if it has a promotion,
//!              count 4, each diverged topic 16, name and offsets; then the forks of each of its topics as offsets
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::archive::{put_partition_id, read_partition_id};
use super::lists::{read_map, read_set, read_string};
use super::mirror::{put_config, put_offsets, read_config, read_offsets, read_uuid};
use super::{Damage, Reader, put_bool, put_count, put_option, put_text, put_topic_id};
use crate::state::mirror::Mirror;
use crate::state::mirror_switch::{Diverged, SwitchChange};

pub(super) fn put_change(out: &mut BytesMut, change: &SwitchChange) {
    match change {
        SwitchChange::Fence(config, other, topics) => {
            out.put_u8(1);
            put_config(out, config);
            put_text(out, other);
            put_count(out, topics.len());
            for topic in topics {
                put_topic_id(out, *topic);
            }
        }
        SwitchChange::Settled(topic, ends) => {
            out.put_u8(2);
            put_topic_id(out, *topic);
            put_offsets(out, ends);
        }
        SwitchChange::Release(topic) => {
            out.put_u8(3);
            put_topic_id(out, *topic);
        }
        SwitchChange::Rejoin(topic, source_id) => {
            out.put_u8(4);
            put_topic_id(out, *topic);
            out.put_u128(source_id.as_u128());
        }
        SwitchChange::Diverge(topic, name, forks) => {
            out.put_u8(5);
            put_topic_id(out, *topic);
            put_text(out, name.as_str());
            put_offsets(out, forks);
        }
        SwitchChange::Fork(partition, epoch, offset) => {
            out.put_u8(6);
            put_partition_id(out, *partition);
            out.put_u32(*epoch);
            out.put_u64(*offset);
        }
        SwitchChange::FollowAccess(follows) => {
            out.put_u8(7);
            put_bool(out, *follows);
        }
        SwitchChange::Followed(added, removed) => {
            out.put_u8(8);
            put_keys(out, added);
            put_keys(out, removed);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<SwitchChange, Damage> {
    Ok(match reader.u8()? {
        1 => SwitchChange::Fence(
            read_config(reader)?,
            read_string(reader)?,
            read_set(reader, Reader::topic_id)?,
        ),
        2 => SwitchChange::Settled(reader.topic_id()?, read_offsets(reader)?),
        3 => SwitchChange::Release(reader.topic_id()?),
        4 => SwitchChange::Rejoin(reader.topic_id()?, read_uuid(reader)?),
        5 => SwitchChange::Diverge(
            reader.topic_id()?,
            reader.topic_name()?,
            read_offsets(reader)?,
        ),
        6 => SwitchChange::Fork(read_partition_id(reader)?, reader.u32()?, reader.u64()?),
        7 => SwitchChange::FollowAccess(reader.bool()?),
        8 => SwitchChange::Followed(read_keys(reader)?, read_keys(reader)?),
        _ => return Err(Damage::Content("unknown step of a switch")),
    })
}

pub(super) fn put_table(out: &mut BytesMut, mirrors: &BTreeMap<String, Arc<Mirror>>) {
    for mirror in mirrors.values() {
        put_option(out, mirror.reverses.as_deref(), put_text);
        put_option(out, mirror.followed_access.as_deref(), put_keys);
        if let Some(promotion) = &mirror.promotion {
            put_bool(out, promotion.request.is_fenced);
        }
        put_count(out, mirror.diverged.len());
        for (id, diverged) in &mirror.diverged {
            put_topic_id(out, *id);
            put_text(out, diverged.name.as_str());
            put_offsets(out, &diverged.forks);
        }
        for topic in mirror.topics.values() {
            put_offsets(out, &topic.forks);
        }
    }
}

pub(super) fn read_table(
    reader: &mut Reader<'_>,
    mirrors: &mut BTreeMap<String, Arc<Mirror>>,
) -> Result<(), Damage> {
    for mirror in mirrors.values_mut().map(Arc::make_mut) {
        mirror.reverses = reader.option(read_string)?;
        mirror.followed_access = reader.option(read_keys)?.map(Arc::new);
        if let Some(promotion) = &mut mirror.promotion {
            promotion.request.is_fenced = reader.bool()?;
        }
        mirror.diverged = read_map(reader, Reader::topic_id, |reader| {
            Ok(Arc::new(Diverged {
                name: reader.topic_name()?,
                forks: read_offsets(reader)?,
            }))
        })?;
        for topic in mirror.topics.values_mut() {
            Arc::make_mut(topic).forks = read_offsets(reader)?;
        }
    }
    Ok(())
}

fn put_keys(out: &mut BytesMut, keys: &BTreeSet<u64>) {
    put_count(out, keys.len());
    for key in keys {
        out.put_u64(*key);
    }
}

fn read_keys(reader: &mut Reader<'_>) -> Result<BTreeSet<u64>, Damage> {
    read_set(reader, Reader::u64)
}
