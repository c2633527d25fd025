//! The encoding of an [`Operation`].
//!
//! ```text
//!   version = 1   1
//!   kind          1   or 44 and a second byte
//!   fields        …   in the order of the variant's; texts with their length in 4 bytes, lists with
//!                     their count in 4, replicas with theirs in 1, optional values after a 0 or 1
//! ```
//!
//! It carries no checksum: the frame that holds it does. `tests/it/operations.txt` has an example of each kind.

use bytes::{BufMut, Bytes, BytesMut};
use uuid::Uuid;

use super::command::{
    put_broker, put_configs, put_head, put_partitions, put_topic, read_broker, read_configs,
    read_kept, read_partition_id, read_partitions, read_topic,
};
use super::features::read_protection;
use super::snapshot::{put_broker_ids, read_broker_ids};
use super::{
    Damage, Reader, access, archive, claims, cuts, losses, mirror, overrides, put_bool, put_count,
    put_new_segment, put_option, put_replicas, put_text, put_topic_id, reassignment, tier, undo,
};
use crate::ids::{BrokerId, SegmentId};
use crate::state::MemberState;
use crate::state::change::Guard;
use crate::state::command::Ends;
use crate::state::operation::{MAX_BATCH_DEPTH, Operation, ProposalId};

const VERSION: u8 = 1;

const REGISTER_BROKER: u8 = 1;
const CREATE_TOPIC: u8 = 2;
const DELETE_TOPIC: u8 = 3;
const FORGET_DELETED: u8 = 4;
const ALLOCATE_PRODUCER_IDS: u8 = 5;
const SKIP_PRODUCER_IDS: u8 = 6;
const PREPARE_SEGMENT: u8 = 7;
const SEAL_SEGMENT: u8 = 8;
const ABANDON_SEGMENT: u8 = 9;
const BEGIN_UNCHECKED_FAILOVER: u8 = 10;
const ELECT_LEADER: u8 = 11;
const ADVANCE_LOG_START: u8 = 12;
const ADD_PARTITIONS: u8 = 32;
const SET_TOPIC_CONFIGS: u8 = 33;
const BEGIN_FAILOVER: u8 = 34;
const RAISE_EPOCH: u8 = 35;
const SET_LOG_START: u8 = 36;
const SET_REPLICAS: u8 = 37;
const ADD_MEMBER: u8 = 38;
const REGISTER_MEMBER: u8 = 39;
const SET_MEMBER_STATE: u8 = 40;
const BATCH: u8 = 41;
const CHANGE_ACCESS: u8 = 42;
const SET_LISTENERS: u8 = 43;
/// A second byte follows, with one of the kinds below.
const EXTENDED: u8 = 44;

const RAISE_FEATURE_LEVEL: u8 = 1;
const GUARD_TOPIC_CONFIGS: u8 = 2;
const RAISE_FIRST_EPOCH: u8 = 3;
const REPORT_PROTECTION: u8 = 4;
const ARCHIVE: u8 = 5;
const ASSIGNED: u8 = 6;
const PAUSE_BALANCING: u8 = 7;
const TIER: u8 = 8;
const BACKUPS: u8 = 9;
const ATTEMPT_CLAIM: u8 = 10;
const CONFIRM_CLAIM: u8 = 11;
const RECORD_DEFAULTS: u8 = 12;
const REPORT_DEFAULTS: u8 = 13;
const MIRROR: u8 = 14;
const OVERRIDE: u8 = 15;
const MARK_PROGRESS: u8 = 16;
const UNDO: u8 = 17;
const REASSIGN: u8 = 18;
const ASSIGNED_IN_ORDER: u8 = 19;
const RECORD_LOSS: u8 = 20;
const CUT: u8 = 21;
const GUARD_PARTITIONS: u8 = 22;

/// Encodes an operation.
pub fn encode(operation: &Operation) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    out.put_u8(VERSION);
    put(&mut out, operation);
    out.freeze()
}

#[expect(clippy::too_many_lines, reason = "one arm for each operation")]
fn put(out: &mut BytesMut, operation: &Operation) {
    match operation {
        Operation::RegisterBroker(broker) => {
            out.put_u8(REGISTER_BROKER);
            put_broker(out, broker);
        }
        Operation::AddMember {
            directory,
            peer_address,
        } => {
            out.put_u8(ADD_MEMBER);
            out.put_u128(directory.as_u128());
            put_text(out, peer_address);
        }
        Operation::RegisterMember {
            broker,
            directory,
            peer_address,
        } => {
            out.put_u8(REGISTER_MEMBER);
            put_broker(out, broker);
            out.put_u128(directory.as_u128());
            put_text(out, peer_address);
        }
        Operation::SetMemberState {
            broker,
            state,
            force,
        } => {
            out.put_u8(SET_MEMBER_STATE);
            out.put_u32(broker.0);
            put_member_state(out, *state);
            put_bool(out, *force);
        }
        Operation::SetListeners { broker, listeners } => {
            out.put_u8(SET_LISTENERS);
            out.put_u32(broker.0);
            put_configs(out, listeners);
        }
        Operation::ReportProtection {
            broker,
            protection,
            force,
        } => {
            out.put_slice(&[EXTENDED, REPORT_PROTECTION]);
            out.put_u32(broker.0);
            out.put_u8(*protection as u8);
            put_bool(out, *force);
        }
        Operation::MarkProgress { broker, stored } => {
            out.put_slice(&[EXTENDED, MARK_PROGRESS]);
            out.put_u32(broker.0);
            out.put_u64(*stored);
        }
        Operation::RaiseFeatureLevel {
            level,
            supported_by,
        } => {
            out.put_slice(&[EXTENDED, RAISE_FEATURE_LEVEL]);
            out.put_u32(*level);
            put_broker_ids(out, supported_by);
        }
        Operation::CreateTopic(topic) => {
            out.put_u8(CREATE_TOPIC);
            put_topic(out, topic);
        }
        Operation::AddPartitions {
            topic,
            first_index,
            partitions,
        } => {
            out.put_u8(ADD_PARTITIONS);
            put_topic_id(out, *topic);
            out.put_u32(*first_index);
            put_partitions(out, partitions);
        }
        Operation::SetTopicConfigs { topic, configs } => {
            out.put_u8(SET_TOPIC_CONFIGS);
            put_topic_id(out, *topic);
            put_configs(out, configs);
        }
        Operation::DeleteTopic { topic } => {
            out.put_u8(DELETE_TOPIC);
            put_topic_id(out, *topic);
        }
        Operation::ForgetDeleted { topic, broker } => {
            out.put_u8(FORGET_DELETED);
            put_topic_id(out, *topic);
            out.put_u32(broker.0);
        }
        Operation::Undo(change) => {
            out.put_slice(&[EXTENDED, UNDO]);
            undo::put_change(out, change);
        }
        Operation::Mirror(name, change) => {
            out.put_slice(&[EXTENDED, MIRROR]);
            put_text(out, name);
            mirror::put_change(out, change);
        }
        Operation::PrepareSegment {
            partition,
            epoch,
            predecessor,
            attempt,
            successor,
        } => {
            put_head(out, PREPARE_SEGMENT, *partition, Some(*epoch));
            out.put_u64(predecessor.0);
            out.put_u32(*attempt);
            put_new_segment(out, successor);
        }
        Operation::SealSegment {
            partition,
            epoch,
            segment,
            end,
            successor,
        } => {
            put_head(out, SEAL_SEGMENT, *partition, Some(*epoch));
            out.put_u64(segment.0);
            out.put_u64(*end);
            out.put_u64(successor.0);
        }
        Operation::AbandonSegment {
            partition,
            epoch,
            segment,
        } => {
            put_head(out, ABANDON_SEGMENT, *partition, Some(*epoch));
            out.put_u64(segment.0);
        }
        Operation::AdvanceLogStart {
            partition,
            epoch,
            log_start,
        } => {
            put_head(out, ADVANCE_LOG_START, *partition, Some(*epoch));
            out.put_u64(*log_start);
        }
        Operation::SetLogStart {
            partition,
            epoch,
            log_start,
        } => {
            put_head(out, SET_LOG_START, *partition, Some(*epoch));
            out.put_u64(*log_start);
        }
        Operation::SetReplicas {
            partition,
            segment,
            expected,
            replicas,
        } => {
            put_head(out, SET_REPLICAS, *partition, None);
            out.put_u64(segment.0);
            put_replicas(out, expected);
            put_replicas(out, replicas);
        }
        Operation::Archive {
            partition,
            epoch,
            change,
        } => {
            out.put_slice(&[EXTENDED, ARCHIVE]);
            archive::put_partition_id(out, *partition);
            out.put_u32(*epoch);
            archive::put_change(out, change);
        }
        Operation::RecordLoss(partition, loss) => {
            out.put_slice(&[EXTENDED, RECORD_LOSS]);
            archive::put_partition_id(out, *partition);
            losses::put_loss(out, loss);
        }
        Operation::BeginFailover {
            partition,
            expected_epoch,
            candidate,
        } => {
            put_head(out, BEGIN_FAILOVER, *partition, Some(*expected_epoch));
            out.put_u32(candidate.0);
        }
        Operation::BeginUncheckedFailover { partition } => {
            put_head(out, BEGIN_UNCHECKED_FAILOVER, *partition, None);
        }
        Operation::ElectLeader {
            partition,
            epoch,
            leader,
            ends,
            segment,
        } => {
            put_head(out, ELECT_LEADER, *partition, Some(*epoch));
            out.put_u32(leader.0);
            out.put_u64(ends.active_end);
            put_option(out, ends.successor, |out, kept| {
                out.put_u64(kept.base);
                out.put_u64(kept.end);
            });
            put_new_segment(out, segment);
        }
        Operation::RaiseEpoch { partition, epoch } => {
            put_head(out, RAISE_EPOCH, *partition, Some(*epoch));
        }
        Operation::RaiseFirstEpoch(epoch) => {
            out.put_slice(&[EXTENDED, RAISE_FIRST_EPOCH]);
            out.put_u32(*epoch);
        }
        Operation::Assigned(assigned) => {
            out.put_slice(&[EXTENDED, ASSIGNED]);
            put(out, assigned);
        }
        Operation::AssignedInOrder(given, assigned) => {
            out.put_slice(&[EXTENDED, ASSIGNED_IN_ORDER]);
            reassignment::put_assignments(out, given);
            put(out, assigned);
        }
        Operation::Reassign(topic, change) => {
            out.put_slice(&[EXTENDED, REASSIGN]);
            put_topic_id(out, *topic);
            reassignment::put_change(out, change);
        }
        Operation::PauseBalancing(paused) => {
            out.put_slice(&[EXTENDED, PAUSE_BALANCING]);
            put_bool(out, *paused);
        }
        Operation::Tier {
            partition,
            epoch,
            change,
        } => {
            out.put_slice(&[EXTENDED, TIER]);
            archive::put_partition_id(out, *partition);
            out.put_u32(*epoch);
            tier::put_change(out, change);
        }
        Operation::Backups(backups) => {
            out.put_slice(&[EXTENDED, BACKUPS]);
            tier::put_backups(out, *backups);
        }
        Operation::AttemptClaim(claim) => {
            out.put_slice(&[EXTENDED, ATTEMPT_CLAIM]);
            claims::put_claim(out, *claim);
        }
        Operation::ConfirmClaim(claim) => {
            out.put_slice(&[EXTENDED, CONFIRM_CLAIM]);
            claims::put_claim(out, *claim);
        }
        Operation::Cut(change) => {
            out.put_slice(&[EXTENDED, CUT]);
            cuts::put_change(out, *change);
        }
        Operation::RecordDefaults(defaults) => {
            out.put_slice(&[EXTENDED, RECORD_DEFAULTS]);
            put_configs(out, defaults);
        }
        Operation::ReportDefaults { broker, values } => {
            out.put_slice(&[EXTENDED, REPORT_DEFAULTS]);
            out.put_u32(broker.0);
            put_configs(out, values);
        }
        Operation::Override(change) => {
            out.put_slice(&[EXTENDED, OVERRIDE]);
            overrides::put_change(out, change);
        }
        Operation::ChangeAccess(changes) => {
            out.put_u8(CHANGE_ACCESS);
            access::put_changes(out, changes);
        }
        Operation::AllocateProducerIds { count } => {
            out.put_u8(ALLOCATE_PRODUCER_IDS);
            out.put_u32(*count);
        }
        Operation::SkipProducerIds { below } => {
            out.put_u8(SKIP_PRODUCER_IDS);
            out.put_i64(*below);
        }
        Operation::Batch(operations) => {
            out.put_u8(BATCH);
            put_count(out, operations.len());
            for operation in operations {
                put(out, operation);
            }
        }
        Operation::Guarded(Guard::TopicConfigs { topic, expected }, guarded) => {
            out.put_slice(&[EXTENDED, GUARD_TOPIC_CONFIGS]);
            put_topic_id(out, *topic);
            put_configs(out, expected);
            put(out, guarded);
        }
        Operation::Guarded(Guard::Partitions { owner, at_most }, guarded) => {
            out.put_slice(&[EXTENDED, GUARD_PARTITIONS]);
            put_option(out, owner.as_deref(), put_text);
            out.put_u64(*at_most);
            put(out, guarded);
        }
    }
}

/// Decodes an operation.
///
/// # Errors
/// [`Damage`] if the bytes are not exactly one operation.
pub fn decode(bytes: &[u8]) -> Result<Operation, Damage> {
    let mut reader = Reader::new(bytes);
    let version = reader.u8()?;
    if version != VERSION {
        return Err(Damage::Version(version.into()));
    }
    let operation = read(&mut reader, MAX_BATCH_DEPTH)?;
    reader.end()?;
    Ok(operation)
}

#[expect(clippy::too_many_lines, reason = "one arm for each operation")]
fn read(reader: &mut Reader<'_>, depth: usize) -> Result<Operation, Damage> {
    Ok(match reader.u8()? {
        REGISTER_BROKER => Operation::RegisterBroker(read_broker(reader)?),
        CREATE_TOPIC => Operation::CreateTopic(read_topic(reader)?),
        DELETE_TOPIC => Operation::DeleteTopic {
            topic: reader.topic_id()?,
        },
        FORGET_DELETED => Operation::ForgetDeleted {
            topic: reader.topic_id()?,
            broker: BrokerId(reader.u32()?),
        },
        ALLOCATE_PRODUCER_IDS => Operation::AllocateProducerIds {
            count: reader.u32()?,
        },
        SKIP_PRODUCER_IDS => Operation::SkipProducerIds {
            below: reader.i64()?,
        },
        PREPARE_SEGMENT => Operation::PrepareSegment {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            predecessor: SegmentId(reader.u64()?),
            attempt: reader.u32()?,
            successor: reader.new_segment()?,
        },
        SEAL_SEGMENT => Operation::SealSegment {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            segment: SegmentId(reader.u64()?),
            end: reader.u64()?,
            successor: SegmentId(reader.u64()?),
        },
        ABANDON_SEGMENT => Operation::AbandonSegment {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            segment: SegmentId(reader.u64()?),
        },
        BEGIN_UNCHECKED_FAILOVER => Operation::BeginUncheckedFailover {
            partition: read_partition_id(reader)?,
        },
        ELECT_LEADER => Operation::ElectLeader {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            leader: BrokerId(reader.u32()?),
            ends: Ends {
                active_end: reader.u64()?,
                successor: reader.option(read_kept)?,
            },
            segment: reader.new_segment()?,
        },
        ADVANCE_LOG_START => Operation::AdvanceLogStart {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            log_start: reader.u64()?,
        },
        ADD_PARTITIONS => Operation::AddPartitions {
            topic: reader.topic_id()?,
            first_index: reader.u32()?,
            partitions: read_partitions(reader)?,
        },
        SET_TOPIC_CONFIGS => Operation::SetTopicConfigs {
            topic: reader.topic_id()?,
            configs: read_configs(reader)?,
        },
        BEGIN_FAILOVER => Operation::BeginFailover {
            partition: read_partition_id(reader)?,
            expected_epoch: reader.u32()?,
            candidate: BrokerId(reader.u32()?),
        },
        RAISE_EPOCH => Operation::RaiseEpoch {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
        },
        SET_LOG_START => Operation::SetLogStart {
            partition: read_partition_id(reader)?,
            epoch: reader.u32()?,
            log_start: reader.u64()?,
        },
        SET_REPLICAS => Operation::SetReplicas {
            partition: read_partition_id(reader)?,
            segment: SegmentId(reader.u64()?),
            expected: reader.replicas()?,
            replicas: reader.replicas()?,
        },
        ADD_MEMBER => Operation::AddMember {
            directory: Uuid::from_u128(reader.u128()?),
            peer_address: reader.text()?.to_owned(),
        },
        REGISTER_MEMBER => Operation::RegisterMember {
            broker: read_broker(reader)?,
            directory: Uuid::from_u128(reader.u128()?),
            peer_address: reader.text()?.to_owned(),
        },
        SET_MEMBER_STATE => Operation::SetMemberState {
            broker: BrokerId(reader.u32()?),
            state: read_member_state(reader)?,
            force: reader.bool()?,
        },
        CHANGE_ACCESS => Operation::ChangeAccess(access::read_changes(reader)?),
        SET_LISTENERS => Operation::SetListeners {
            broker: BrokerId(reader.u32()?),
            listeners: read_configs(reader)?,
        },
        EXTENDED => read_extended(reader, depth)?,
        BATCH if depth == 0 => return Err(Damage::Content("batches are nested too deeply")),
        BATCH => {
            let operations = (0..reader.count(3)?).map(|_| read(reader, depth - 1));
            Operation::Batch(operations.collect::<Result<_, _>>()?)
        }
        _ => return Err(Damage::Content("unknown command type")),
    })
}

fn read_extended(reader: &mut Reader<'_>, depth: usize) -> Result<Operation, Damage> {
    Ok(match reader.u8()? {
        RAISE_FEATURE_LEVEL => Operation::RaiseFeatureLevel {
            level: reader.u32()?,
            supported_by: read_broker_ids(reader)?,
        },
        GUARD_TOPIC_CONFIGS | GUARD_PARTITIONS | ASSIGNED | ASSIGNED_IN_ORDER if depth == 0 => {
            return Err(Damage::Content("guards are nested too deeply"));
        }
        GUARD_TOPIC_CONFIGS => {
            let guard = Guard::TopicConfigs {
                topic: reader.topic_id()?,
                expected: read_configs(reader)?,
            };
            Operation::Guarded(guard, Box::new(read(reader, depth - 1)?))
        }
        GUARD_PARTITIONS => {
            let guard = Guard::Partitions {
                owner: reader.option(|reader| reader.text().map(str::to_owned))?,
                at_most: reader.u64()?,
            };
            Operation::Guarded(guard, Box::new(read(reader, depth - 1)?))
        }
        RAISE_FIRST_EPOCH => Operation::RaiseFirstEpoch(reader.u32()?),
        REPORT_PROTECTION => Operation::ReportProtection {
            broker: BrokerId(reader.u32()?),
            protection: read_protection(reader)?,
            force: reader.bool()?,
        },
        ARCHIVE => Operation::Archive {
            partition: archive::read_partition_id(reader)?,
            epoch: reader.u32()?,
            change: archive::read_change(reader)?,
        },
        ASSIGNED => Operation::Assigned(Box::new(read(reader, depth - 1)?)),
        ASSIGNED_IN_ORDER => Operation::AssignedInOrder(
            reassignment::read_assignments(reader)?,
            Box::new(read(reader, depth - 1)?),
        ),
        REASSIGN => Operation::Reassign(
            reader.topic_id()?,
            Box::new(reassignment::read_change(reader)?),
        ),
        MARK_PROGRESS => Operation::MarkProgress {
            broker: BrokerId(reader.u32()?),
            stored: reader.u64()?,
        },
        TIER => Operation::Tier {
            partition: archive::read_partition_id(reader)?,
            epoch: reader.u32()?,
            change: tier::read_change(reader)?,
        },
        BACKUPS => Operation::Backups(tier::read_backups(reader)?),
        ATTEMPT_CLAIM => Operation::AttemptClaim(claims::read_claim(reader)?),
        CONFIRM_CLAIM => Operation::ConfirmClaim(claims::read_claim(reader)?),
        RECORD_DEFAULTS => Operation::RecordDefaults(read_configs(reader)?),
        REPORT_DEFAULTS => Operation::ReportDefaults {
            broker: BrokerId(reader.u32()?),
            values: read_configs(reader)?,
        },
        RECORD_LOSS => Operation::RecordLoss(
            archive::read_partition_id(reader)?,
            losses::read_loss(reader)?,
        ),
        CUT => Operation::Cut(cuts::read_change(reader)?),
        PAUSE_BALANCING => Operation::PauseBalancing(reader.bool()?),
        MIRROR => Operation::Mirror(
            reader.text()?.to_owned(),
            Box::new(mirror::read_change(reader)?),
        ),
        UNDO => Operation::Undo(Box::new(undo::read_change(reader)?)),
        OVERRIDE => Operation::Override(Box::new(overrides::read_change(reader)?)),
        _ => return Err(Damage::Content("unknown kind of change")),
    })
}

pub(super) fn put_member_state(out: &mut BytesMut, state: MemberState) {
    out.put_u8(match state {
        MemberState::Active => 0,
        MemberState::Draining => 1,
        MemberState::Removed => 2,
    });
}

pub(super) fn read_member_state(reader: &mut Reader<'_>) -> Result<MemberState, Damage> {
    match reader.u8()? {
        0 => Ok(MemberState::Active),
        1 => Ok(MemberState::Draining),
        2 => Ok(MemberState::Removed),
        _ => Err(Damage::Content("unknown member state")),
    }
}

pub(crate) fn put_proposal_id(out: &mut BytesMut, id: ProposalId) {
    out.put_u32(id.broker.0);
    out.put_u64(id.session);
    out.put_u64(id.sequence);
}

pub(crate) fn read_proposal_id(reader: &mut Reader<'_>) -> Result<ProposalId, Damage> {
    Ok(ProposalId {
        broker: BrokerId(reader.u32()?),
        session: reader.u64()?,
        sequence: reader.u64()?,
    })
}
