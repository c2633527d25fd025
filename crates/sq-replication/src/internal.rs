//! Items that other sq crates need. They are not part of the public API and may change.

pub use crate::archive::{ArchiveStore, Sweeper};
pub use crate::log::reader::LiveSegment;
pub use crate::log::recovery::{Recovery, RecoveryError};
pub use crate::membership::admission::Exclusion;
pub use crate::membership::features::FeatureUnavailable;
pub use crate::membership::incidents::Incidents;
pub use crate::membership::old_log::newer_logs;
pub use crate::membership::recovery::{QuorumRecoveryError, RecoveryPlan};
pub use crate::membership::stall::{
    JOURNAL_PROBE_FILE, PROBE_BYTES, PROBE_FILE, PendingWrite, Writes, write_probe_of,
};
pub use crate::membership::upgrade::{DirectoryLevel, FinalizeError, Release, Unversioned};
pub use crate::membership::watchdog::Stall;
pub use crate::model::committed::CommittedLog;
pub use crate::model::racks::Racks;
pub use crate::model::reassignment::Obstacle;
pub use crate::model::slow::{Slowness, Stage};
pub use crate::model::usage::{Copying, Reason, Usage};
pub use crate::replica::staging::staged_offsets;
pub use crate::replica::unlisted::{
    Pending, count_set_aside, set_aside_unassigned, unlisted_replicas,
};
pub use crate::replicator::BackgroundRates;
pub use crate::replicator::services::{Codec, QUERY_TAG, Service, Services, Unanswered};

pub use crate::model::usage::Shortfall;
