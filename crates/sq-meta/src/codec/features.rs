//! The encodings that feature level 1 adds.
//!
//! ```text
//!   change     kind 1, then
//!     1 raise feature level   level 4, count 4, each broker 4, sorted
//!     2 topic configs guard   topic 16, settings, then the guarded operation
//!     3 raise first epoch     epoch 4
//!     4 report protection     broker 4, protection 1, force 1
//!     5 archive (level 2)     topic 16, partition 4, epoch 4, then a change as in `archive.rs`
//!     6 assigned (level 3)    the operation
//!     7 pause balancing       paused 1 (level 3)
//!     8 tier (level 4)        topic 16, partition 4, epoch 4, then a change as in `tier.rs`
//!     9 backups (level 4)     as in `tier.rs`
//!    10 attempt claim (level 5)   a claim as in `claims.rs`
//!    11 confirm claim (level 5)   a claim
//!    12 record defaults (level 5) settings
//!    13 report defaults (level 5) broker 4, settings
//!    14 mirror (level 6)      name 4 + n, then a change as in `mirror.rs`
//!    15 override (level 7)    a change as in `overrides.rs`
//!    16 mark progress         broker 4, stored marks 8 (level 3)
//!    17 undo (level 11)       a change as in `undo.rs`
//!    18 reassign (level 13)   topic 16, then a change as in `reassignment.rs`
//!    19 assigned in order     count 4, each assignment as in `reassignment.rs`, then the operation (level 13)
//!    20 record loss           topic 16, partition 4, then a loss as in `losses.rs` (level 17)
//!    21 cut (level 17)        a change as in `cuts.rs`
//!   table      level 4, first epoch 4, required protection 1, count 4, each broker 4 and protection 1, sorted
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::command::{put_configs, read_configs};
use super::snapshot::{insert, put_broker_ids, read_broker_ids};
use super::{
    Damage, Reader, archive, claims, cuts, losses, mirror, operation, overrides, put_bool,
    put_count, put_text, put_topic_id, reassignment, tier, undo,
};
use crate::ids::BrokerId;
use crate::state::Features;
use crate::state::change::{Change, Guard, Protection};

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

#[expect(clippy::too_many_lines, reason = "one arm for each change")]
pub(super) fn put_change(out: &mut BytesMut, change: &Change) {
    match change {
        Change::RaiseFeatureLevel {
            level,
            supported_by,
        } => {
            out.put_u8(RAISE_FEATURE_LEVEL);
            out.put_u32(*level);
            put_broker_ids(out, supported_by);
        }
        Change::Guarded(Guard::TopicConfigs { topic, expected }, guarded) => {
            out.put_u8(GUARD_TOPIC_CONFIGS);
            put_topic_id(out, *topic);
            put_configs(out, expected);
            operation::put(out, guarded);
        }
        Change::RaiseFirstEpoch(epoch) => {
            out.put_u8(RAISE_FIRST_EPOCH);
            out.put_u32(*epoch);
        }
        Change::ReportProtection {
            broker,
            protection,
            force,
        } => {
            out.put_u8(REPORT_PROTECTION);
            out.put_u32(broker.0);
            out.put_u8(*protection as u8);
            put_bool(out, *force);
        }
        Change::Archive {
            partition,
            epoch,
            change,
        } => {
            out.put_u8(ARCHIVE);
            archive::put_partition_id(out, *partition);
            out.put_u32(*epoch);
            archive::put_change(out, change);
        }
        Change::Assigned(assigned) => {
            out.put_u8(ASSIGNED);
            operation::put(out, assigned);
        }
        Change::AssignedInOrder(given, assigned) => {
            out.put_u8(ASSIGNED_IN_ORDER);
            reassignment::put_assignments(out, given);
            operation::put(out, assigned);
        }
        Change::Reassign(topic, change) => {
            out.put_u8(REASSIGN);
            put_topic_id(out, *topic);
            reassignment::put_change(out, change);
        }
        Change::MarkProgress { broker, stored } => {
            out.put_u8(MARK_PROGRESS);
            out.put_u32(broker.0);
            out.put_u64(*stored);
        }
        Change::Tier {
            partition,
            epoch,
            change,
        } => {
            out.put_u8(TIER);
            archive::put_partition_id(out, *partition);
            out.put_u32(*epoch);
            tier::put_change(out, change);
        }
        Change::Backups(backups) => {
            out.put_u8(BACKUPS);
            tier::put_backups(out, *backups);
        }
        Change::AttemptClaim(claim) => {
            out.put_u8(ATTEMPT_CLAIM);
            claims::put_claim(out, *claim);
        }
        Change::ConfirmClaim(claim) => {
            out.put_u8(CONFIRM_CLAIM);
            claims::put_claim(out, *claim);
        }
        Change::RecordDefaults(defaults) => {
            out.put_u8(RECORD_DEFAULTS);
            put_configs(out, defaults);
        }
        Change::ReportDefaults { broker, values } => {
            out.put_u8(REPORT_DEFAULTS);
            out.put_u32(broker.0);
            put_configs(out, values);
        }
        Change::RecordLoss(partition, loss) => {
            out.put_u8(RECORD_LOSS);
            archive::put_partition_id(out, *partition);
            losses::put_loss(out, loss);
        }
        Change::Cut(change) => {
            out.put_u8(CUT);
            cuts::put_change(out, *change);
        }
        Change::PauseBalancing(paused) => {
            out.put_u8(PAUSE_BALANCING);
            put_bool(out, *paused);
        }
        Change::Mirror(name, change) => {
            out.put_u8(MIRROR);
            put_text(out, name);
            mirror::put_change(out, change);
        }
        Change::Undo(change) => {
            out.put_u8(UNDO);
            undo::put_change(out, change);
        }
        Change::Override(change) => {
            out.put_u8(OVERRIDE);
            overrides::put_change(out, change);
        }
    }
}

pub(super) fn read_change(reader: &mut Reader<'_>, depth: usize) -> Result<Change, Damage> {
    Ok(match reader.u8()? {
        RAISE_FEATURE_LEVEL => Change::RaiseFeatureLevel {
            level: reader.u32()?,
            supported_by: read_broker_ids(reader)?,
        },
        GUARD_TOPIC_CONFIGS | ASSIGNED | ASSIGNED_IN_ORDER if depth == 0 => {
            return Err(Damage::Content("guards are nested too deeply"));
        }
        GUARD_TOPIC_CONFIGS => {
            let guard = Guard::TopicConfigs {
                topic: reader.topic_id()?,
                expected: read_configs(reader)?,
            };
            Change::Guarded(guard, Box::new(operation::read(reader, depth - 1)?))
        }
        RAISE_FIRST_EPOCH => Change::RaiseFirstEpoch(reader.u32()?),
        REPORT_PROTECTION => Change::ReportProtection {
            broker: BrokerId(reader.u32()?),
            protection: read_protection(reader)?,
            force: reader.bool()?,
        },
        ARCHIVE => Change::Archive {
            partition: archive::read_partition_id(reader)?,
            epoch: reader.u32()?,
            change: archive::read_change(reader)?,
        },
        ASSIGNED => Change::Assigned(Box::new(operation::read(reader, depth - 1)?)),
        ASSIGNED_IN_ORDER => Change::AssignedInOrder(
            reassignment::read_assignments(reader)?,
            Box::new(operation::read(reader, depth - 1)?),
        ),
        REASSIGN => Change::Reassign(
            reader.topic_id()?,
            Box::new(reassignment::read_change(reader)?),
        ),
        MARK_PROGRESS => Change::MarkProgress {
            broker: BrokerId(reader.u32()?),
            stored: reader.u64()?,
        },
        TIER => Change::Tier {
            partition: archive::read_partition_id(reader)?,
            epoch: reader.u32()?,
            change: tier::read_change(reader)?,
        },
        BACKUPS => Change::Backups(tier::read_backups(reader)?),
        ATTEMPT_CLAIM => Change::AttemptClaim(claims::read_claim(reader)?),
        CONFIRM_CLAIM => Change::ConfirmClaim(claims::read_claim(reader)?),
        RECORD_DEFAULTS => Change::RecordDefaults(read_configs(reader)?),
        REPORT_DEFAULTS => Change::ReportDefaults {
            broker: BrokerId(reader.u32()?),
            values: read_configs(reader)?,
        },
        RECORD_LOSS => Change::RecordLoss(
            archive::read_partition_id(reader)?,
            losses::read_loss(reader)?,
        ),
        CUT => Change::Cut(cuts::read_change(reader)?),
        PAUSE_BALANCING => Change::PauseBalancing(reader.bool()?),
        MIRROR => Change::Mirror(
            reader.text()?.to_owned(),
            Box::new(mirror::read_change(reader)?),
        ),
        UNDO => Change::Undo(Box::new(undo::read_change(reader)?)),
        OVERRIDE => Change::Override(Box::new(overrides::read_change(reader)?)),
        _ => return Err(Damage::Content("unknown kind of change")),
    })
}

pub(super) fn put_table(out: &mut BytesMut, features: &Features) {
    out.put_u32(features.level);
    out.put_u32(features.first_epoch);
    out.put_u8(features.required_protection as u8);
    put_count(out, features.protections.len());
    for (broker, protection) in &features.protections {
        out.put_u32(broker.0);
        out.put_u8(*protection as u8);
    }
}

pub(super) fn read_table(reader: &mut Reader<'_>) -> Result<Features, Damage> {
    let mut features = Features {
        level: reader.u32()?,
        first_epoch: reader.u32()?,
        required_protection: read_protection(reader)?,
        protections: BTreeMap::new(),
    };
    for _ in 0..reader.count(4 + 1)? {
        let broker = BrokerId(reader.u32()?);
        insert(&mut features.protections, broker, read_protection(reader)?)?;
    }
    Ok(features)
}

fn read_protection(reader: &mut Reader<'_>) -> Result<Protection, Damage> {
    Protection::from_code(reader.u8()?.into()).ok_or(Damage::Content("unknown protection"))
}
