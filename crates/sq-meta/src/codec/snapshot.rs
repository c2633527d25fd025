//! The snapshot format. The lowest version whose tables can hold the state is written.
//!
//! ```text
//!   0  magic "SQMS"          4
//!   4  version = 1 to 19     2
//!   6  zero                  2
//!   8  revision              8
//!  16  next producer id      8
//!  24  brokers               4   then for each, sorted by id: id 4, incarnation 8, host 4 + n,
//!                                port 2, rack 1 (+ 4 + n)
//!   …  topics                4   then for each, sorted by id: id 16, name 4 + n, settings 4, each key
//!                                4 + n and value 4 + n sorted by key, partitions 4, for each:
//!        epoch               4
//!        elected             1
//!        leader              4
//!        log start           8
//!        attempt             4
//!        sealed segments     4   then for each: segment, base 8, end 8
//!        active              segment, base 8
//!        prepared            1 (+ segment)
//!      a segment is: id 8, replicas 1 + 4 n, predecessor 1 (+ 8), writer epoch 4
//!   …  being deleted         4   then for each, sorted by id: id 16, name 4 + n, holders 4 + 4 n sorted
//!   …  members (v2)          4   then for each, sorted by id: id 4, directory 16, address 4 + n, state 1
//!   …  last proposals (v2)   4   then for each, sorted by broker: broker 4, session 8, sequence 8
//!   …  access (v3)           4   then the decoy key, credentials and ACLs, sorted, as in `access.rs`
//!   …  listeners (v3)            for each member: count 4, each name 4 + n and address 4 + n, sorted
//!   …  features (v4)             as in `features.rs`
//!   …  archives (v5)             as in `archive.rs`
//!   …  placement (v6)            as in `placement.rs`
//!   …  lineage (v6)              as in `lineage.rs`
//!   …  tiers (v7)                as in `tier.rs`
//!   …  claims (v8)               as in `claims.rs`
//!   …  defaults (v8)         4   then each key 4 + n and value 4 + n, sorted by key
//!   …  reports (v8)          4   then for each, sorted by broker: broker 4, defaults as above
//!   …  mirrors (v9)              as in `mirror.rs`
//!   …  overrides (v10)           as in `overrides.rs`
//!   …  undo (v11)                as in `undo.rs`
//!   …  evidence (v12)            as in `mirror_evidence.rs`
//!   …  reassignments (v13)       as in `reassignment.rs`
//!   …  notes (v14)               as in `undo.rs`
//!   …  losses (v15)              as in `losses.rs`
//!   …  deletion times (v16)      as in `undo.rs`
//!   …  returns (v17)             as in `returns.rs`
//!   …  cuts (v18)                as in `cuts.rs`
//!   …  switches (v19)            as in `mirror_switch.rs`
//!   …  CRC-32 of all before  4   ends the snapshot
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{put_broker, put_configs, read_broker, read_configs};
use super::operation::{put_member_state, put_proposal_id, read_member_state, read_proposal_id};
use super::{
    Damage, Reader, access, archive, claims, cuts, features, lineage, losses, mirror,
    mirror_evidence, mirror_switch, overrides, placement, put_bool, put_count, put_option,
    put_replicas, put_text, put_topic_id, reassignment, returns, tier, undo,
};
use crate::ids::{BrokerId, SegmentId};
use crate::state::change::PLACEMENT_LEVEL;
use crate::state::claims::Claims;
use crate::state::cuts::Cuts;
use crate::state::lineage::Lineage;
use crate::state::overrides::Overrides;
use crate::state::placement::Placement;
use crate::state::tier::Backups;
use crate::state::undo::Undo;
use crate::state::{
    AccessControl, ActiveSegment, Broker, Deleted, Features, Member, MetaState, Partition,
    SealedSegment, Segment, Topic,
};

const MAGIC: &[u8; 4] = b"SQMS";
const STANDALONE_VERSION: u16 = 1;
const CLUSTER_VERSION: u16 = 2;
const SECURITY_VERSION: u16 = 3;
const FEATURES_VERSION: u16 = 4;
const ARCHIVE_VERSION: u16 = 5;
const PLACEMENT_VERSION: u16 = 6;
const TIER_VERSION: u16 = 7;
const EVIDENCE_VERSION: u16 = 8;
const MIRROR_VERSION: u16 = 9;
const OVERRIDES_VERSION: u16 = 10;
const UNDO_VERSION: u16 = 11;
const RECONCILE_VERSION: u16 = 12;
const REASSIGNMENT_VERSION: u16 = 13;
const NOTES_VERSION: u16 = 14;
const LOSSES_VERSION: u16 = 15;
const TIMES_VERSION: u16 = 16;
const RETURNS_VERSION: u16 = 17;
const CUTS_VERSION: u16 = 18;
const SWITCH_VERSION: u16 = 19;
/// The newest version that [`decode`] reads.
pub const NEWEST_VERSION: u16 = SWITCH_VERSION;
const CRC_LEN: usize = 4;

/// The shortest encoding of a segment.
pub(super) const MIN_SEGMENT_LEN: usize = 8 + 1 + 4 + 1 + 4;
const MIN_PARTITION_LEN: usize = 4 + 1 + 4 + 8 + 4 + 4 + MIN_SEGMENT_LEN + 8 + 1;

/// Encodes a snapshot.
pub fn encode(state: &MetaState) -> Bytes {
    let mut out = BytesMut::with_capacity(1 << 12);
    put_state(&mut out, state, &mut |_| {});
    let crc = crc32fast::hash(&out);
    out.put_u32(crc);
    out.freeze()
}

/// The length of what [`encode`] returns, without the memory for it. Visits the whole state.
pub fn encoded_len(state: &MetaState) -> usize {
    let (mut out, mut drained) = (BytesMut::new(), 0);
    put_state(&mut out, state, &mut |out| {
        drained += out.len();
        out.clear();
    });
    drained + out.len() + CRC_LEN
}

/// Called after each row of a large table. It may empty the buffer.
pub(super) type Drain<'a> = &'a mut dyn FnMut(&mut BytesMut);

fn put_state(out: &mut BytesMut, state: &MetaState, drain: Drain<'_>) {
    let version = version_for(state);
    out.put_slice(MAGIC);
    out.put_u16(version);
    out.put_u16(0);
    out.put_u64(state.revision);
    out.put_i64(state.next_producer_id);
    put_count(out, state.brokers.len());
    for broker in state.brokers.values() {
        put_broker(out, broker);
    }
    put_count(out, state.topics.len());
    for topic in state.topics.values() {
        put_topic(out, topic, drain);
    }
    put_count(out, state.deleted.len());
    for (id, deleted) in &state.deleted {
        put_topic_id(out, *id);
        put_text(out, deleted.name.as_str());
        put_broker_ids(out, &deleted.holders);
    }
    if version >= CLUSTER_VERSION {
        put_cluster_tables(out, state);
    }
    if version >= SECURITY_VERSION {
        access::put_changes(out, &state.access.to_changes());
        for member in state.members() {
            put_configs(out, &member.listeners);
        }
    }
    if version >= FEATURES_VERSION {
        features::put_table(out, &state.features);
    }
    if version >= ARCHIVE_VERSION {
        archive::put_table(out, &state.archives, drain);
    }
    if version >= PLACEMENT_VERSION {
        placement::put_table(out, &state.placement);
        lineage::put_table(out, &state.lineage);
    }
    if version >= TIER_VERSION {
        tier::put_table(out, state, drain);
    }
    if version >= EVIDENCE_VERSION {
        claims::put_table(out, &state.claims);
        put_configs(out, &state.defaults);
        put_count(out, state.reported_defaults.len());
        for (broker, values) in &state.reported_defaults {
            out.put_u32(broker.0);
            put_configs(out, values);
        }
    }
    if version >= MIRROR_VERSION {
        mirror::put_table(out, &state.mirrors);
    }
    if version >= OVERRIDES_VERSION {
        overrides::put_table(out, &state.overrides, drain);
    }
    if version >= UNDO_VERSION {
        undo::put_table(out, &state.undo, drain);
    }
    if version >= RECONCILE_VERSION {
        mirror_evidence::put_table(out, &state.mirrors);
    }
    if version >= REASSIGNMENT_VERSION {
        reassignment::put_table(out, &state.placement);
    }
    if version >= NOTES_VERSION {
        undo::put_notes(out, &state.undo);
    }
    if version >= LOSSES_VERSION {
        losses::put_table(out, &state.losses, drain);
    }
    if version >= TIMES_VERSION {
        undo::put_times(out, &state.undo, drain);
    }
    if version >= RETURNS_VERSION {
        returns::put_table(out, state, drain);
    }
    if version >= CUTS_VERSION {
        cuts::put_table(out, &state.cuts, drain);
    }
    if version >= SWITCH_VERSION {
        mirror_switch::put_table(out, &state.mirrors);
    }
}

fn version_for(state: &MetaState) -> u16 {
    let has_listeners = state.members().any(|member| !member.listeners.is_empty());
    let has_defaults = !state.defaults.is_empty() || !state.reported_defaults.is_empty();
    // An older version would restore such an ACL and never match it, even if it denies.
    let has_cidr_hosts = state.access.acls().any(|acl| acl.host.contains('/'));
    if state.mirrors.values().any(|m| m.needs_switch_table()) {
        SWITCH_VERSION
    } else if state.cuts != Cuts::default() {
        CUTS_VERSION
    } else if !state.returns.is_empty() {
        RETURNS_VERSION
    } else if state.undo.has_times() {
        TIMES_VERSION
    } else if !state.losses.is_empty() {
        LOSSES_VERSION
    } else if state.undo.has_notes() {
        NOTES_VERSION
    } else if reassignment::needs_table(&state.placement) || has_cidr_hosts {
        REASSIGNMENT_VERSION
    } else if state.mirrors.values().any(|m| m.evidence.is_some()) {
        RECONCILE_VERSION
    } else if state.undo != Undo::default() {
        UNDO_VERSION
    } else if state.overrides != Overrides::default() {
        OVERRIDES_VERSION
    } else if !state.mirrors.is_empty() {
        MIRROR_VERSION
    } else if state.claims != Claims::default() || has_defaults {
        EVIDENCE_VERSION
    } else if !state.tiers.is_empty() || state.backups != Backups::default() {
        TIER_VERSION
    } else if state.features.level >= PLACEMENT_LEVEL
        || state.placement != Placement::default()
        || state.lineage != Lineage::default()
    {
        PLACEMENT_VERSION
    } else if !state.archives.is_empty() {
        ARCHIVE_VERSION
    } else if state.features != Features::default() {
        FEATURES_VERSION
    } else if *state.access != AccessControl::default() || has_listeners {
        SECURITY_VERSION
    } else if state.members.is_empty() && state.last_proposals.is_empty() {
        STANDALONE_VERSION
    } else {
        CLUSTER_VERSION
    }
}

fn put_cluster_tables(out: &mut BytesMut, state: &MetaState) {
    put_count(out, state.members.len());
    for member in state.members.values() {
        out.put_u32(member.id.0);
        out.put_u128(member.directory.as_u128());
        put_text(out, &member.peer_address);
        put_member_state(out, member.state);
    }
    put_count(out, state.last_proposals.len());
    for id in state.last_proposals.values() {
        put_proposal_id(out, *id);
    }
}

fn read_cluster_tables(reader: &mut Reader<'_>, state: &mut MetaState) -> Result<(), Damage> {
    for _ in 0..reader.count(4 + 16 + 4 + 1)? {
        let member = Member {
            id: BrokerId(reader.u32()?),
            directory: uuid::Uuid::from_u128(reader.u128()?),
            peer_address: reader.text()?.to_owned(),
            state: read_member_state(reader)?,
            listeners: BTreeMap::new(),
        };
        insert(&mut state.members, member.id, Arc::new(member))?;
    }
    for _ in 0..reader.count(4 + 8 + 8)? {
        let id = read_proposal_id(reader)?;
        insert(&mut state.last_proposals, id.broker, id)?;
    }
    Ok(())
}

fn put_topic(out: &mut BytesMut, topic: &Topic, drain: Drain<'_>) {
    put_topic_id(out, topic.id);
    put_text(out, topic.name.as_str());
    put_configs(out, &topic.configs);
    put_count(out, topic.partitions.len());
    for partition in &topic.partitions {
        put_partition(out, partition);
        drain(out);
    }
}

fn put_partition(out: &mut BytesMut, partition: &Partition) {
    out.put_u32(partition.epoch);
    put_bool(out, partition.elected);
    out.put_u32(partition.leader.0);
    out.put_u64(partition.log_start);
    out.put_u32(partition.attempt);
    put_count(out, partition.sealed.len());
    for sealed in &partition.sealed {
        put_segment(out, &sealed.segment);
        out.put_u64(sealed.base);
        out.put_u64(sealed.end);
    }
    put_segment(out, &partition.active.segment);
    out.put_u64(partition.active.base);
    put_option(out, partition.prepared.as_ref(), put_segment);
}

pub(super) fn put_segment(out: &mut BytesMut, segment: &Segment) {
    out.put_u64(segment.id.0);
    put_replicas(out, &segment.replicas);
    put_option(out, segment.predecessor, |out, id| out.put_u64(id.0));
    out.put_u32(segment.writer_epoch);
}

/// Decodes and [validates](MetaState::validate) a snapshot.
///
/// # Errors
/// [`Damage`] for a flipped bit, a wrong length, or a state that no commands can produce.
pub fn decode(bytes: &[u8]) -> Result<MetaState, Damage> {
    let (content, crc) = bytes
        .split_last_chunk::<CRC_LEN>()
        .ok_or(Damage::TooShort)?;
    let mut reader = Reader::new(content);
    if reader.bytes(MAGIC.len())? != MAGIC {
        return Err(Damage::Magic);
    }
    let version = reader.u16()?;
    if !matches!(version, STANDALONE_VERSION..=NEWEST_VERSION) {
        return Err(Damage::Version(version));
    }
    let (stored, computed) = (u32::from_be_bytes(*crc), crc32fast::hash(content));
    if stored != computed {
        return Err(Damage::Checksum { stored, computed });
    }
    if reader.u16()? != 0 {
        return Err(Damage::Content("a reserved field is not zero"));
    }
    let mut state = read_state(&mut reader)?;
    if version >= CLUSTER_VERSION {
        read_cluster_tables(&mut reader, &mut state)?;
    }
    if version >= SECURITY_VERSION {
        state.access = Arc::new(access::read_state(&mut reader)?);
        for member in state.members.values_mut() {
            Arc::make_mut(member).listeners = read_configs(&mut reader)?;
        }
    }
    if version >= FEATURES_VERSION {
        state.features = features::read_table(&mut reader)?;
    }
    if version >= ARCHIVE_VERSION {
        state.archives = archive::read_table(&mut reader)?;
    }
    if version >= PLACEMENT_VERSION {
        state.placement = placement::read_table(&mut reader)?;
        state.lineage = lineage::read_table(&mut reader)?;
    }
    if version >= TIER_VERSION {
        tier::read_table(&mut reader, &mut state)?;
    }
    if version >= EVIDENCE_VERSION {
        state.claims = claims::read_table(&mut reader)?;
        state.defaults = read_configs(&mut reader)?;
        for _ in 0..reader.count(4 + 4)? {
            let (broker, values) = (BrokerId(reader.u32()?), read_configs(&mut reader)?);
            insert(&mut state.reported_defaults, broker, values)?;
        }
    }
    if version >= MIRROR_VERSION {
        state.mirrors = mirror::read_table(&mut reader)?;
    }
    if version >= OVERRIDES_VERSION {
        state.overrides = overrides::read_table(&mut reader)?;
    }
    if version >= UNDO_VERSION {
        state.undo = undo::read_table(&mut reader)?;
    }
    if version >= RECONCILE_VERSION {
        mirror_evidence::read_table(&mut reader, &mut state.mirrors)?;
    }
    if version >= REASSIGNMENT_VERSION {
        reassignment::read_table(&mut reader, &mut state.placement)?;
    }
    if version >= NOTES_VERSION {
        undo::read_notes(&mut reader, &mut state.undo)?;
    }
    if version >= LOSSES_VERSION {
        state.losses = Arc::new(losses::read_table(&mut reader)?);
    }
    if version >= TIMES_VERSION {
        undo::read_times(&mut reader, &mut state.undo)?;
    }
    if version >= RETURNS_VERSION {
        returns::read_table(&mut reader, &mut state)?;
    }
    if version >= CUTS_VERSION {
        state.cuts = cuts::read_table(&mut reader)?;
    }
    if version >= SWITCH_VERSION {
        mirror_switch::read_table(&mut reader, &mut state.mirrors)?;
    }
    if version != version_for(&state) {
        return Err(Damage::Content(
            "the tables that the snapshot version adds are empty",
        ));
    }
    reader.end()?;
    state
        .validate()
        .map_err(|violation| Damage::Content(violation.broken))?;
    Ok(state)
}

fn read_state(reader: &mut Reader<'_>) -> Result<MetaState, Damage> {
    let revision = reader.u64()?;
    let next_producer_id = reader.i64()?;
    let mut brokers: BTreeMap<BrokerId, Arc<Broker>> = BTreeMap::new();
    for _ in 0..reader.count(4 + 8 + 4 + 2 + 1)? {
        let broker = read_broker(reader)?;
        insert(&mut brokers, broker.id, Arc::new(broker))?;
    }
    let mut topics = BTreeMap::new();
    for _ in 0..reader.count(16 + 4 + 4 + 4)? {
        let topic = read_topic(reader)?;
        insert(&mut topics, topic.id, Arc::new(topic))?;
    }
    let mut deleted = BTreeMap::new();
    for _ in 0..reader.count(16 + 4 + 4)? {
        let (id, name) = (reader.topic_id()?, reader.topic_name()?);
        let holders = read_broker_ids(reader)?;
        insert(&mut deleted, id, Deleted { name, holders })?;
    }
    Ok(MetaState::from_parts(
        revision,
        next_producer_id,
        brokers,
        topics,
        deleted,
    ))
}

/// Inserts an entry, requiring strictly ascending keys.
pub(super) fn insert<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V) -> Result<(), Damage> {
    if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
        return Err(Damage::Content("entries are not in order"));
    }
    map.insert(key, value);
    Ok(())
}

pub(super) fn put_broker_ids(out: &mut BytesMut, ids: &BTreeSet<BrokerId>) {
    put_count(out, ids.len());
    for id in ids {
        out.put_u32(id.0);
    }
}

pub(super) fn read_broker_ids(reader: &mut Reader<'_>) -> Result<BTreeSet<BrokerId>, Damage> {
    let mut ids = BTreeSet::new();
    for _ in 0..reader.count(4)? {
        let id = BrokerId(reader.u32()?);
        if ids.last().is_some_and(|last| *last >= id) {
            return Err(Damage::Content("entries are not in order"));
        }
        ids.insert(id);
    }
    Ok(ids)
}

fn read_topic(reader: &mut Reader<'_>) -> Result<Topic, Damage> {
    let (id, name) = (reader.topic_id()?, reader.topic_name()?);
    let configs = read_configs(reader)?;
    let count = reader.count(MIN_PARTITION_LEN)?;
    let mut partitions = Vec::with_capacity(count);
    for _ in 0..count {
        partitions.push(Arc::new(read_partition(reader)?));
    }
    Ok(Topic {
        id,
        name,
        configs,
        partitions,
    })
}

fn read_partition(reader: &mut Reader<'_>) -> Result<Partition, Damage> {
    let epoch = reader.u32()?;
    let elected = reader.bool()?;
    let leader = BrokerId(reader.u32()?);
    let log_start = reader.u64()?;
    let attempt = reader.u32()?;
    let count = reader.count(MIN_SEGMENT_LEN + 16)?;
    let mut sealed = VecDeque::with_capacity(count);
    for _ in 0..count {
        sealed.push_back(SealedSegment {
            segment: read_segment(reader)?,
            base: reader.u64()?,
            end: reader.u64()?,
        });
    }
    Ok(Partition {
        epoch,
        elected,
        leader,
        log_start,
        sealed,
        active: ActiveSegment {
            segment: read_segment(reader)?,
            base: reader.u64()?,
        },
        prepared: reader.option(read_segment)?,
        attempt,
    })
}

pub(super) fn read_segment(reader: &mut Reader<'_>) -> Result<Segment, Damage> {
    Ok(Segment {
        id: SegmentId(reader.u64()?),
        replicas: reader.replicas()?,
        predecessor: reader.option(|r| r.u64().map(SegmentId))?,
        writer_epoch: reader.u32()?,
    })
}
